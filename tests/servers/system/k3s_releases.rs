//! Tests of K3s releases that are newer than the cluster's data, or than our table of keys.

use k3s_server::k3s::objects::stored;

use crate::support::events::assert_mentions;
use crate::support::fixes::{expect_fix, quoted};
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, TOKEN, boot, journal, property, ready};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;
use crate::system::upgrading::repository::Repository;

const AGENT: &str = "k3s-agent.service";
const DROPIN: &str = "/etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml";

/// The release in the Node [`stored::NODE`].
const OF_BACKUP: &str = "v1.36.3+k3s1";
const STABLE: &str = "v1.39.0+k3s1";

/// Returns the release of the K3s that runs, after it has become ready.
fn running_release(host: &Host) -> String {
    ready(host, K3S);
    let variables = host.shell(&format!("cat /proc/{}/environ", property(host, K3S, "MainPID")));
    let prefix = format!("{}=", fake_k3s::VERSION);
    variables.split('\0').find_map(|it| it.strip_prefix(&prefix)).unwrap().to_owned()
}

/// Returns the last fix that K3s' unit has logged about `subject`, once there is one.
fn logged_fix(host: &Host, subject: &str) -> String {
    let fix = || {
        let log = journal(host, K3S);
        let (_, rest) = log.rsplit_once(" is not started")?;
        let line = rest.lines().find(|line| line.contains("fix: ") && line.contains(subject))?;
        Some(line.to_owned())
    };
    until("K3s is refused", || fix().is_some());
    fix().unwrap()
}

/// Creates a cluster with [`OF_BACKUP`] on one host, and an empty one with [`STABLE`] on the other,
/// which gets the first one's backup as /root/backup.
fn lost_and_new_cluster(install_flags: &str) -> (Lab, Repository) {
    let lab = Lab::boot(2);
    let [lost, new] = &lab.hosts[..] else { unreachable!("two hosts") };
    let mirror = Repository::unknown_to(&lab.hosts);
    for release in [OF_BACKUP, STABLE] {
        mirror.release(release, &fake::release(release));
    }

    for (host, stable, flags) in [(lost, OF_BACKUP, ""), (new, STABLE, install_flags)] {
        mirror.put("channels/stable", stable);
        host.write(CONFIG, format!("cluster-init: true\n{TOKEN}k3s-mirror: {}\n", mirror.url));
        host.shell(&format!("k3s-server k3s install {flags}"));
        assert_eq!(running_release(host), stable);
        // The fake has no kubelet, whose files show that K3s has joined.
        host.write("/var/lib/rancher/k3s/agent/client-ca.crt", "");
    }

    lost.write("/root/node", stored::NODE);
    lost.shell(
        "tls=/var/lib/k3s-server/tls; etcdctl --command-timeout=60s --cacert=$tls/ca.crt \
         --cert=$tls/client.crt --key=$tls/client.key put /registry/minions/pi-2 </root/node",
    );
    let backup = lost.shell(
        "k3s-server etcd-snapshot save >/dev/null 2>&1; base64 /var/lib/k3s-server/backups/on-demand-*",
    );
    new.write("/root/backup.txt", backup);
    new.shell("base64 -d /root/backup.txt >/root/backup");
    (lab, mirror)
}

#[test]
fn new_card_takes_the_release_of_a_restored_backup_and_keeps_it_after_losing_its_binary() {
    let (lab, _mirror) = lost_and_new_cluster("");
    let host = &lab.hosts[1];

    let output = host.shell("k3s-server restore --yes /root/backup");

    assert_mentions(&output, &[OF_BACKUP, STABLE]);
    until("K3s is replaced", || host.run(&["k3s", "--version"]).contains(OF_BACKUP));
    assert_eq!(running_release(host), OF_BACKUP);

    host.shell("rm /usr/local/bin/k3s && k3s-server k3s install --no-start");
    assert!(host.run(&["k3s", "--version"]).contains(OF_BACKUP));
}

#[test]
fn named_release_does_not_start_on_data_that_is_two_minor_versions_older() {
    let (lab, _mirror) = lost_and_new_cluster(&format!("--version {STABLE}"));
    let host = &lab.hosts[1];

    host.shell("k3s-server restore --yes /root/backup");

    let fix = logged_fix(host, OF_BACKUP);
    host.shell("test ! -e /var/lib/rancher/k3s/server/cred/passwd");
    until("the board is reported", || host.status().has("k3s-versions-mixed"));
    host.shell(quoted(&fix, "k3s-server k3s install"));
    assert_eq!(running_release(host), OF_BACKUP);
}

#[test]
fn keys_reach_k3s_exactly_if_it_knows_them() {
    let lab = boot(2);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    for host in &lab.hosts {
        host.write(fake::FLAGS_FILE, "fast-start\n");
    }
    let install = "INSTALL_K3S_SKIP_DOWNLOAD=true k3s-server install server --cluster-init";

    let (status, output) = server.command(&["sh", "-c", &format!("{install} --slow-start")]);
    assert!(status == 64 && output.contains("--slow-start"), "{output}");
    server.shell(&format!("test ! -e {CONFIG}; {install} --fast-start"));
    assert!(server.run(&["cat", DROPIN]).contains("fast-start: \"true\""));

    let file = server.shell("k3s-server config new-board --worker");
    worker.write(CONFIG, file + "apiserver-lb-policy: first\nnode-lable: a=b\n");
    worker.run(&["systemctl", "start", UNIT]);
    ready(worker, AGENT);
    let dropin = worker.run(&["cat", DROPIN]);
    assert!(dropin.contains("fast-start") && !dropin.contains("lb-policy"), "{dropin}");

    let report = worker.run(&["k3s-server", "check"]);
    let findings = ["note: fast-start", "warning: apiserver-lb-policy", "unknown key `node-lable`"];
    assert_mentions(&report, &findings);
    assert!(!report.contains("unknown key `fast-start`"), "{report}");

    let apply = format!("sed /fast-start/s/true/false/ {CONFIG} | k3s-server config apply --yes -");
    let (status, output) = server.command(&["sh", "-c", &apply]);
    assert!(status == 78 && output.contains("fast-start"), "{output}");
    expect_fix(&output, &["k3s-server restart"]);
}

#[test]
fn server_with_another_vxlan_port_is_refused_at_first_and_reported_later() {
    const PORT: &str = "K3S_FLANNEL_VXLAN_PORT=4789";
    const VARIABLES: &str = "/etc/systemd/system/k3s.service.env";
    let lab = boot(2);
    let [first, second] = &lab.hosts[..] else { unreachable!("two hosts") };
    first
        .shell(&format!("{PORT} INSTALL_K3S_SKIP_DOWNLOAD=true k3s-server install --cluster-init"));
    // The daemon reports the result of a handover at intervals, and at once when it starts.
    first.run(&["systemctl", "restart", UNIT]);
    until("the first server is healthy", || first.command(&["k3s-server", "status"]).0 == 0);

    let file = first.shell("k3s-server config new-board");
    assert_mentions(&file, &[PORT, VARIABLES]);
    second.write(CONFIG, file);
    second.run(&["systemctl", "start", UNIT]);

    let fix = logged_fix(second, PORT);
    assert_mentions(&fix, &[VARIABLES]);
    second.write(VARIABLES, format!("{PORT}\n"));
    second.shell(quoted(&fix, "systemctl"));
    ready(second, K3S);

    second.shell(&format!("rm {VARIABLES}; systemctl restart k3s"));
    until("the difference is reported", || {
        first.status().condition("settings-differ").is_some_and(|it| it.remedy.contains(VARIABLES))
    });
}
