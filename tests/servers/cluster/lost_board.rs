//! A board that is cut off is fenced, loses its leases, and is marked as not ready in Kubernetes.
//!
//! The test takes the role of K3s: it stores objects as an API server does, and writes the files of
//! the handover.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message;

use k3s_server::k3s::generated_config::lease_policy::{self, OperatorArguments};

use crate::support::cluster::Cluster;
use crate::support::lan::{Lan, inside};
use crate::support::machine::{Machine, until};
use crate::support::process::CommandResult;
use k3s_server::k3s::objects::schema::{KubernetesLease, LeaseSpec, NodeObject, Pod, ReplicaSet};
use k3s_server::k3s::objects::{Object, stored};

const LEASE: &str = "/registry/leases/kube-system/kube-controller-manager";

/// An outage of the datastore that is longer than the time after which a board counts as lost.
const DATASTORE_OUTAGE: Duration = Duration::from_secs(10);

fn encoded(object: &impl Message) -> Vec<u8> {
    let mut value = b"k8s\0".to_vec();
    prost::encoding::bytes::encode(2, &object.encode_to_vec(), &mut value);
    value
}

fn lease(holder: &str) -> Vec<u8> {
    encoded(&KubernetesLease { spec: LeaseSpec { holder: holder.to_owned(), seconds: 45 } })
}

/// Stores a Node and one pod of a Deployment for each board, from objects that a real K3s wrote.
fn store_apps(machine: &Machine) {
    let (mut node, mut pod) =
        (NodeObject::read(stored::NODE).unwrap(), Pod::read(stored::POD).unwrap());
    let set = pod.path_of(&pod.controller().unwrap().name);
    store(machine, &format!("{}{set}", ReplicaSet::PREFIX), stored::REPLICA_SET);
    store(machine, "/registry/minions/pi-2", stored::NODE);

    // Only a pod with Kubernetes' default tolerations is deleted early.
    for toleration in &mut pod.spec.tolerations {
        toleration.seconds = Some(300);
    }
    store(machine, "/registry/pods/default/on-pi-2", &encoded(&pod));

    for name in ["pi-1", "pi-3"] {
        (node.metadata.name, pod.spec.node_name) = (name.to_owned(), name.to_owned());
        store(machine, &format!("/registry/minions/{name}"), &encoded(&node));
        store(machine, &format!("/registry/pods/default/on-{name}"), &encoded(&pod));
    }
}

fn read<T: Object>(machine: &Machine, path: &str) -> T {
    until(path, || {
        let (_, output) = machine.etcdctl(&["get", &format!("{}{path}", T::PREFIX), "-w", "json"]);
        let output: serde_json::Value = serde_json::from_str(&output).unwrap_or_default();
        output["kvs"][0]["value"].as_str().and_then(|it| T::read(&STANDARD.decode(it).ok()?))
    })
}

/// Runs `etcdctl` with this standard input, and returns whether it succeeded.
fn feed(machine: &Machine, arguments: &[&str], input: &[u8]) -> bool {
    let file = machine.dir.join("input");
    fs::write(&file, input).unwrap();
    let mut command = Command::new("etcdctl");
    command.env_clear().env("ETCDCTL_API", "3");
    command.args(machine.endpoint().etcdctl_flags()).args(arguments);
    let mut command = inside(machine.place.unwrap().router, &command);
    CommandResult::of(command.stdin(fs::File::open(file).unwrap())).status == 0
}

fn store(machine: &Machine, key: &str, value: &[u8]) {
    until(key, || feed(machine, &["put", key], value));
}

fn has(machine: &Machine, key: &str, text: &str) -> bool {
    until(key, || machine.kv().value(key)).contains(text)
}

/// Creates an object with the transaction that an API server uses, and returns whether it
/// succeeded.
fn creates(machine: &Machine, name: &str) -> bool {
    let key = format!("/registry/configmaps/default/{name}");
    let txn = format!("mod(\"{key}\") = \"0\"\n\nput {key} made\n\n\n");
    feed(machine, &["txn", "--command-timeout=3s"], txn.as_bytes())
}

fn handover_directory(machine: &Machine) -> PathBuf {
    machine.dir.join("k3s-server-handover")
}

/// Records a new run of K3s, as K3s' unit does before each start.
fn k3s_starts(machine: &Machine, run: u32) {
    let path = handover_directory(machine).join("k3s.run");
    drop(fs::remove_file(&path));
    symlink(run.to_string(), path).unwrap();
}

fn cluster(lan: &Lan) -> Cluster {
    Cluster::with(3, "", |machine| {
        let at = machine.name["pi-".len()..].parse::<usize>().unwrap() - 1;
        (machine.address, machine.place) = (lan.address(at), Some(lan.place(at)));
        let (own, handover) = (machine.dir.join("k3s-server"), handover_directory(machine));
        [&own, &handover].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
        lease_policy::publish(
            &handover,
            Some(&OperatorArguments::default().terms(&machine.name, &machine.name)),
        )
        .unwrap();
        // The fence must not expire during the test, however slow the machine is.
        machine.environment.push(("K3S_SERVER_TEST_FENCE_EXTENSION", "86400"));
        machine.environment.push(("RUNTIME_DIRECTORY", own.display().to_string().leak()));
    })
}

#[test]
fn as_root_lost_board_is_fenced_until_its_k3s_has_ended() {
    let mut lan = Lan::new(3);
    let mut cluster = cluster(&lan);
    let first = &cluster.machines[0];
    store(first, LEASE, &lease("pi-2_a"));
    store(first, "/registry/leases/kube-node-lease/pi-2", &lease("pi-2"));
    store_apps(first);
    let pod = |machine: &Machine, node| read::<Pod>(machine, &format!("default/on-{node}"));
    let is_marked = |machine: &Machine| !read::<NodeObject>(machine, "pi-2").spec.taints.is_empty();

    cluster.machines[1].kill();
    std::thread::sleep(DATASTORE_OUTAGE);
    cluster.machines[1].up();
    let [first, lost, _] = &cluster.machines[..] else { unreachable!() };
    assert!(has(first, LEASE, "pi-2_a"), "only its datastore was away");
    assert!(!is_marked(first) && pod(first, "pi-2").is_ready());
    until("a write of its K3s", || creates(lost, "before"));

    lan.isolate(1);
    until("the lease is released", || !has(first, LEASE, "pi-2_a"));
    until("its pod is deleted", || pod(first, "pi-2").metadata.deletion_timestamp.is_some());
    assert!(is_marked(first) && !pod(first, "pi-2").is_ready() && pod(first, "pi-3").is_ready());

    lan.heal();
    store(lost, "of-its-datastore", b"1");
    until("a write of another K3s", || creates(first, "other"));
    let fence = format!("/k3s-server/fence/{:x}", lost.id());
    let is_fenced = || !first.ctl(&["get", &fence, "--consistency=s"]).is_empty();
    assert!(!creates(lost, "fenced") && is_fenced());

    let mut runs = 0..;
    until("the fence is lifted after its K3s has ended", || {
        k3s_starts(lost, runs.next().unwrap());
        !is_fenced()
    });
    until("a write of its next K3s", || creates(lost, "after"));

    store(lost, "/registry/leases/kube-node-lease/pi-2", &lease("pi-2"));
    until("the mark ends with the kubelet's report", || !is_marked(first));

    store(lost, LEASE, &lease("pi-2_b"));
    until("a K3s that has ended loses its lease", || {
        k3s_starts(lost, runs.next().unwrap());
        !has(first, LEASE, "pi-2_b")
    });
}
