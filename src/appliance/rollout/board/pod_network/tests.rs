//! Tests the probe and its decisions in network namespaces that are connected as flannel connects
//! boards: a bridge for the pods, VXLAN between the boards, and address translation for a Service.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sched::unshare;
use serde_json::{Value as Json, json};

use super::*;
use crate::rollout::board::network_check;
use crate::rollout::record::check::{Baseline, Before, ChangeKind, CheckResult};
use k3s_server_k3s::test_pod::LABEL;

const RESOLV_CONF: &str =
    "search kube-system.svc.cluster.local svc.cluster.local\nnameserver 10.43.0.10";

/// The board under test, and the two others.
const OWN: usize = 1;
const OTHERS: [usize; 2] = [2, 3];

/// The harms of an update, as a hook of nftables and the packets that it drops.
const OVERLAY: [&str; 2] = ["input", "udp dport 8472"];
const SERVICES: [&str; 2] = ["prerouting", "ip daddr 10.43.0.0/16"];
const FORWARD: [&str; 2] = ["forward", "oifname flannel.1"];
const UDP: [&str; 2] = ["prerouting", "iifname flannel.1 meta l4proto udp"];
const LARGE: [&str; 2] = ["input", "udp dport 8472 meta length > 1000"];
const LARGE_OUTGOING: [&str; 2] = ["output", "udp dport 8472 meta length >= 1500"];
const EVERYTHING: [&str; 2] = ["prerouting", ""];

fn new_namespace() -> PodNamespace {
    let create = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        File::open("/proc/thread-self/ns/net").unwrap()
    };
    let namespace = thread::spawn(create).join().unwrap();
    PodNamespace { namespace, resolver: Resolver::parse(RESOLV_CONF) }
}

fn path_of(namespace: &PodNamespace) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.namespace.as_raw_fd())
}

fn shell(namespace: &PodNamespace, script: &str) {
    let output =
        namespace.run(|| Command::new("sh").args(["-ec", script]).output().unwrap()).unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Three boards. The first has the test pod, and one has the DNS pod.
struct Lab {
    _switch: PodNamespace,
    boards: Vec<PodNamespace>,
    pod: PodNamespace,
    dns_pod: PodNamespace,
    objects: Vec<Json>,
    kubelets: Vec<Child>,
    directory: tempfile::TempDir,
}

impl Lab {
    fn with_dns_on(dns_board: usize) -> Self {
        let switch = new_namespace();
        shell(&switch, "ip link add switch up type bridge");
        let boards: Vec<_> = (1..=3).map(|number| new_board(&switch, number, dns_board)).collect();

        let mut objects: Vec<_> = (1..=3).map(node).collect();
        objects.push(dns_pod(dns_board));
        let mut lab = Self {
            _switch: switch,
            pod: new_pod(&boards[OWN - 1], OWN, 7),
            dns_pod: new_pod(&boards[dns_board - 1], dns_board, 53),
            boards,
            objects,
            kubelets: Vec::new(),
            directory: tempfile::tempdir().unwrap(),
        };
        serve_dns(&lab.dns_pod);
        lab.start_kubelets();
        lab
    }

    fn board(&self, number: usize) -> &PodNamespace {
        &self.boards[number - 1]
    }

    /// Starts TLS servers. Their certificate is long, because OpenSSL before 3.5 lacks ML-KEM.
    fn start_kubelets(&mut self) {
        let file = self.directory.path().join("kubelet.pem").display().to_string();
        shell(
            &self.pod,
            &format!(
                "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pi \
                 -addext nsComment={} -keyout {file} -out {file}",
                "x".repeat(800)
            ),
        );

        for number in OTHERS {
            let mut server = Command::new("openssl");
            server.args(["s_server", "-www", "-accept", "0.0.0.0:10250", "-cert", &file]);
            server.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            let child = self.board(number).run(|| server.spawn().unwrap()).unwrap();
            self.kubelets.push(child);

            let address = kubelet([127, 0, 0, 1].into());
            let is_listening = || {
                thread::sleep(Duration::from_millis(50));
                TcpStream::connect(address).is_ok()
            };
            assert!(self.board(number).run(|| (0..1200).any(|_| is_listening())).unwrap());
        }
    }

    fn observe(&self, wanted: NetworkTests) -> Network {
        let has_flannel = true;
        let targets = Targets::of(&self.objects, "pi-1", has_flannel);
        self.board(OWN).run(|| probe(Ok(&self.pod), &targets, wanted)).unwrap().unwrap()
    }

    /// Returns the result of an update of the first board, during which `change` happens.
    fn check_around(mut self, change: impl FnOnce(&mut Self)) -> CheckResult {
        let before = Baseline {
            change: ChangeKind::Apt,
            node: Before::Worked,
            pod: Before::Worked,
            add_ons: None,
            nodes: Some(["pi-1".to_owned()].into()),
            failing_add_ons: [].into(),
            network: self.observe(NetworkTests::ALL).as_baseline(),
        };
        assert_eq!(before.network.peers.len(), OTHERS.len());

        change(&mut self);
        let after = self.observe(NetworkTests::after(&before.network));
        network_check::compare(&before, &Ok(after))
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for kubelet in &mut self.kubelets {
            drop(kubelet.kill().and_then(|()| kubelet.wait()));
        }
    }
}

fn new_board(switch: &PodNamespace, number: usize, dns_board: usize) -> PodNamespace {
    let board = new_namespace();
    let cable = format!("type veth peer name eth0 netns {}", path_of(&board));
    shell(switch, &format!("ip link add port{number} up master switch {cable}"));

    let mut script = format!(
        "echo 1 >/proc/sys/net/ipv4/ip_forward
         ip link set lo up; ip link set eth0 up; ip address add 192.0.2.{number}/24 dev eth0
         ip link add cni0 up mtu 1450 type bridge; ip address add 10.42.{number}.1/24 dev cni0
         ip link add flannel.1 up address 02:00:00:00:00:0{number} type vxlan id 1 dev eth0 dstport 8472
         ip address add 10.42.{number}.0/32 dev flannel.1
         nft 'table ip services {{
             chain in {{ type nat hook prerouting priority -100; ip daddr 10.43.0.10 dnat to 10.42.{dns_board}.53; }}
             chain out {{ type nat hook postrouting priority 100; ct status dnat oifname cni0 masquerade; }}
         }}'"
    );
    for peer in (1..=3).filter(|peer| *peer != number) {
        script = format!(
            "{script}
             ip neighbour add 10.42.{peer}.0 lladdr 02:00:00:00:00:0{peer} dev flannel.1
             bridge fdb add 02:00:00:00:00:0{peer} dev flannel.1 dst 192.0.2.{peer}
             ip route add 10.42.{peer}.0/24 via 10.42.{peer}.0 dev flannel.1 onlink"
        );
    }
    shell(&board, &script);
    board
}

fn new_pod(board: &PodNamespace, number: usize, host: u8) -> PodNamespace {
    let pod = new_namespace();
    let cable = format!("type veth peer name eth0 mtu 1450 netns {}", path_of(&pod));
    shell(board, &format!("ip link add veth{host} up mtu 1450 master cni0 {cable}"));
    shell(
        &pod,
        &format!(
            "ip link set eth0 up; ip address add 10.42.{number}.{host}/24 dev eth0
             ip route add default via 10.42.{number}.1"
        ),
    );
    pod
}

/// Answers every query with a header that announces one record, until the test program ends.
fn serve_dns(pod: &PodNamespace) {
    let respond = |header: &mut [u8]| {
        header[2] |= 0x80;
        header[7] = 1;
    };

    let udp = pod.run(|| UdpSocket::bind("0.0.0.0:53").unwrap()).unwrap();
    thread::spawn(move || {
        let mut message = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut message) {
            respond(&mut message);
            drop(udp.send_to(&message[..length], client));
        }
    });

    let tcp = pod.run(|| TcpListener::bind("0.0.0.0:53").unwrap()).unwrap();
    thread::spawn(move || {
        for mut stream in tcp.incoming().flatten() {
            let mut message = [0; 512];
            let length = stream.read(&mut message).unwrap_or_default();
            respond(&mut message[2..]);
            drop(stream.write_all(&message[..length]));
        }
    });
}

fn drop_packets(namespace: &PodNamespace, [hook, packets]: [&str; 2]) {
    let chain = format!("type filter hook {hook} priority -300; {packets} drop;");
    shell(namespace, &format!("nft 'table ip harm {{ chain {hook} {{ {chain} }}; }}'"));
}

fn node(number: usize) -> Json {
    json!({
        "kind": "Node",
        "metadata": {
            "name": format!("pi-{number}"),
            "annotations": { "flannel.alpha.coreos.com/backend-type": "vxlan" },
        },
        "spec": { "podCIDR": format!("10.42.{number}.0/24") },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": format!("192.0.2.{number}") }],
            "conditions": [{ "type": "Ready", "status": "True" }],
        },
    })
}

fn dns_pod(number: usize) -> Json {
    json!({
        "kind": "Pod",
        "metadata": { "labels": { "k8s-app": "kube-dns" } },
        "spec": { "nodeName": format!("pi-{number}") },
        "status": {
            "hostIP": format!("192.0.2.{number}"),
            "podIP": format!("10.42.{number}.53"),
            "conditions": [{ "type": "Ready", "status": "True" }],
        },
    })
}

fn policy(selector: &Json, direction: &str) -> Json {
    json!({ "kind": "NetworkPolicy", "spec": { "podSelector": selector, "policyTypes": [direction] } })
}

fn policy_that_allows(selector: &Json, egress_rule: &Json) -> Json {
    let mut policy = policy(selector, "Egress");
    policy["spec"]["egress"] = json!([egress_rule]);
    policy
}

fn of_test_pod() -> Json {
    json!({ "matchExpressions": [{ "key": LABEL, "operator": "Exists" }] })
}

fn is_harmed(result: &CheckResult) -> bool {
    matches!(result, CheckResult::Harmed(_))
}

#[test]
#[ignore = "needs root: make test-system"]
fn each_harm_is_found_except_lost_udp_on_the_board_of_the_dns_pod() {
    let harms = [OVERLAY, SERVICES, FORWARD, UDP, LARGE, LARGE_OUTGOING];
    for dns_board in [OWN, OTHERS[0]] {
        concurrently(&harms, |harm| {
            let lab = Lab::with_dns_on(dns_board);
            let result = lab.check_around(|lab| drop_packets(lab.board(OWN), *harm));
            let is_hidden = *harm == UDP && dns_board == OWN;
            assert_eq!(is_harmed(&result), !is_hidden, "{harm:?}, DNS on {dns_board}: {result:?}");
        });
    }
}

#[test]
#[ignore = "needs root: make test-system"]
fn fault_of_another_board_or_of_its_dns_pod_is_no_harm() {
    let faults: [fn(&mut Lab); 7] = [
        |_| (),
        |lab| drop_packets(lab.board(OTHERS[0]), EVERYTHING),
        |lab| OTHERS.iter().for_each(|number| drop_packets(lab.board(*number), EVERYTHING)),
        |lab| drop_packets(lab.board(OTHERS[0]), OVERLAY),
        |lab| drop_packets(lab.board(OTHERS[0]), FORWARD),
        |lab| drop_packets(&lab.dns_pod, EVERYTHING),
        |lab| {
            lab.objects.push(policy(&json!({}), "Egress"));
            drop_packets(&lab.pod, EVERYTHING);
        },
    ];

    let results = concurrently(&faults, |fault| Lab::with_dns_on(OTHERS[0]).check_around(fault));
    assert!(results.iter().all(|result| *result == CheckResult::Passed), "{results:?}");
}

#[test]
#[ignore = "needs root: make test-system"]
fn broken_tunnel_is_found_although_a_policy_isolates_the_test_pod() {
    let mut lab = Lab::with_dns_on(OTHERS[0]);
    lab.objects.push(policy(&json!({}), "Egress"));
    assert!(is_harmed(&lab.check_around(|lab| drop_packets(lab.board(OWN), OVERLAY))));
}

#[test]
#[ignore = "needs root: make test-system"]
fn policy_that_allows_the_test_pod_brings_its_tests_back() {
    let mut lab = Lab::with_dns_on(OTHERS[0]);
    lab.objects.push(policy(&json!({}), "Egress"));
    assert_eq!(lab.observe(NetworkTests::ALL).obstacle, Some(PodObstacle::NetworkPolicy));

    lab.objects.push(policy_that_allows(&of_test_pod(), &json!({})));
    assert!(is_harmed(&lab.check_around(|lab| drop_packets(lab.board(OWN), FORWARD))));
}

#[test]
#[ignore = "needs root: make test-system"]
fn harm_that_makes_every_other_node_unready_is_found_but_boards_that_are_off_are_none() {
    const NEW_CONNECTIONS: [&str; 2] = ["prerouting", "tcp flags == syn"];
    let result_with_unready_peers = |fault: fn(&Lab)| {
        Lab::with_dns_on(OWN).check_around(|lab| {
            fault(lab);
            for number in OTHERS {
                lab.objects[number - 1]["status"]["conditions"][0]["status"] = "Unknown".into();
            }
        })
    };

    let cut_off = result_with_unready_peers(|lab| {
        drop_packets(lab.board(OWN), OVERLAY);
        drop_packets(lab.board(OWN), NEW_CONNECTIONS);
    });
    assert!(is_harmed(&cut_off), "{cut_off:?}");

    let off = result_with_unready_peers(|lab| {
        OTHERS.iter().for_each(|number| drop_packets(lab.board(*number), EVERYTHING));
    });
    assert_eq!(off, CheckResult::Passed);
}

#[test]
fn peers_are_the_other_nodes_at_their_address_in_the_tunnel_if_there_is_one() {
    let mut objects = [1, 2].map(node);
    objects[1]["status"]["conditions"][0]["status"] = "Unknown".into();

    for (has_flannel, target) in [(true, [10, 42, 2, 0]), (false, [192, 0, 2, 2])] {
        let expected = Peer { host: [192, 0, 2, 2].into(), target: target.into() };
        assert_eq!(Targets::of(&objects, "pi-1", has_flannel).peers, [expected]);
    }
}

#[test]
fn peer_with_both_families_is_tested_over_ipv4() {
    let mut objects = [1, 2].map(node);
    objects[1]["spec"] =
        json!({ "podCIDR": "fd42:0:0:2::/64", "podCIDRs": ["fd42:0:0:2::/64", "10.42.2.0/24"] });

    let has_flannel = true;
    let peers = Targets::of(&objects, "pi-1", has_flannel).peers;
    assert_eq!(peers[0].target.to_string(), "10.42.2.0");
}

#[test]
fn only_a_ready_dns_pod_that_stays_is_asked() {
    let mut objects = [1, 2, 2, 2].map(dns_pod);
    objects[1]["status"]["conditions"][0]["status"] = "False".into();
    objects[2]["metadata"]["deletionTimestamp"] = "2027-01-01T00:00:00Z".into();
    objects[3]["metadata"]["labels"]["k8s-app"] = "shop".into();

    let has_flannel = true;
    let dns_pods = Targets::of(&objects, "pi-1", has_flannel).dns_pods;
    assert!(matches!(&dns_pods[..], [only] if only.is_local), "{dns_pods:?}");
}

#[test]
fn policy_restricts_the_test_pod_only_if_it_selects_it_for_egress() {
    let rule = |operator| json!({ "matchExpressions": [{ "key": "app", "operator": operator }] });
    for (selector, direction, expected) in [
        (json!({}), "Egress", true),
        (rule("DoesNotExist"), "Egress", true),
        (of_test_pod(), "Egress", true),
        (
            json!({ "matchExpressions": [{ "key": LABEL, "operator": "DoesNotExist" }] }),
            "Egress",
            false,
        ),
        (json!({}), "Ingress", false),
        (rule("Exists"), "Egress", false),
        (json!({ "matchLabels": { "app": "dns" } }), "Egress", false),
    ] {
        let has_flannel = true;
        let targets = Targets::of(&[policy(&selector, direction)], "pi-1", has_flannel);
        assert_eq!(targets.restricts_test_pod, expected, "{selector} {direction}");
    }
}

#[test]
fn only_a_rule_that_allows_the_test_pod_all_egress_lifts_a_default_deny() {
    for (selector, rule, is_restricted) in [
        (of_test_pod(), json!({}), false),
        (json!({}), json!({ "to": [] }), false),
        (of_test_pod(), json!({ "ports": [{ "port": 53 }] }), true),
        (of_test_pod(), json!({ "to": [{ "podSelector": {} }] }), true),
        (json!({ "matchLabels": { "k8s-app": "kube-dns" } }), json!({}), true),
    ] {
        let policies = [policy(&json!({}), "Egress"), policy_that_allows(&selector, &rule)];
        let has_flannel = true;
        let targets = Targets::of(&policies, "pi-1", has_flannel);
        assert_eq!(targets.restricts_test_pod, is_restricted, "{selector} {rule}");
    }
}
