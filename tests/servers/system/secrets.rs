//! Secrets on an installed board. `security::canary` covers the server's own process and data.

use k3s_server::config::keys::KEYS;

use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, ready};
use crate::system::lab::Lab;
use crate::system::rollouts::{TURN, WRAPPER, set_step_timeout, succeeds, wait_until_healthy};
use crate::system::scenario::CONFIG;

/// The text that every secret contains.
const MARKER: &str = "q7zmarker";

/// A port of the host on which nothing listens, so that every use of a secret ends in an error.
const CLOSED: &str = "127.0.0.1:9";

/// The commands whose output an operator may paste into a forum. Some of them fail.
const COMMANDS: [&str; 12] = [
    "k3s-server check",
    "k3s-server config show --all",
    "k3s-server notify test",
    "k3s-server etcd-snapshot ls",
    "k3s-server status",
    "k3s-server status -o json",
    "k3s-server rollout status -o json",
    "busctl introspect --full io.k3s.Server1 /io/k3s/Server1",
    "systemctl show 'k3s*'",
    "busybox wget -O- http://127.0.0.1:2381/ http://127.0.0.1:2381/metrics",
    "cat /proc/[0-9]*/cmdline",
    "journalctl --all -o verbose",
];

/// Returns a configuration with the marker in every secret key that a server accepts.
fn file_with_markers() -> String {
    let mut file = format!(
        "cluster-init: true\netcd-s3: true\netcd-s3-endpoint: {CLOSED}\netcd-s3-bucket: home\n\
         kube-apiserver-arg: [oidc-client-secret={MARKER}]\n"
    );

    for name in KEYS.iter().filter(|key| key.is_secret()).map(|key| key.name) {
        let secret = format!("{MARKER}-of-{name}");
        let value = match name {
            "datastore-endpoint" => continue,
            "etcd-s3-proxy" => format!("http://user:{secret}@{CLOSED}"),
            "vpn-auth" => format!("name=tailscale,joinKey={secret}"),
            _ if name.ends_with("-url") => format!("http://{CLOSED}/{secret}"),
            _ => secret,
        };
        file += &format!("{name}: \"{value}\"\n");
    }
    file
}

/// Lists the files in which an account without privileges finds the marker.
fn readable_files_with_marker(host: &Host) -> String {
    // Root lists the files, because a name may be guessed in a directory that cannot be listed.
    host.shell(&format!(
        "find /boot /dev/shm /etc /run /tmp /var -type f -perm -o=r -print0 2>/dev/null |
         setpriv --reuid=65534 --regid=65534 --clear-groups xargs -0 grep -sl {MARKER} || true"
    ))
}

#[track_caller]
fn assert_no_marker(source: &str, output: &str) {
    let leaks: Vec<_> = output.lines().filter(|line| line.contains(MARKER)).collect();
    assert!(!output.is_empty() && leaks.is_empty(), "{source}: {leaks:#?}");
}

#[test]
fn no_output_and_no_file_that_every_user_can_read_has_a_secret() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    fake::install(host, WRAPPER);
    set_step_timeout(host, TURN, 600);

    // An editor leaves both files readable, until the next boot runs systemd-tmpfiles.
    let variables = "/etc/default/k3s-server";
    host.write(
        variables,
        format!("K3S_SERVER_LOG=debug\nHTTPS_PROXY=http://user:{MARKER}@{CLOSED}\n"),
    );
    host.write(CONFIG, file_with_markers());
    host.run(&["chmod", "644", CONFIG, variables]);
    assert_eq!(readable_files_with_marker(host).lines().count(), 2);
    host.run(&["systemd-tmpfiles", "--create", "k3s-server.conf"]);

    host.run(&["systemctl", "enable", "--now", "--quiet", UNIT]);
    ready(host, K3S);
    wait_until_healthy(host, 1);

    host.write("/root/kept.yaml", file_with_markers().replace("-of-etcd-s3", "-new-of-etcd-s3"));
    assert_no_marker(
        "config apply",
        &succeeds(host, &["config", "apply", "--yes", "/root/kept.yaml"]),
    );

    for command in COMMANDS {
        let (status, output) = host.command(&["sh", "-c", command]);
        assert!(status <= 1, "{command}: {output}");
        assert_no_marker(command, &output);
    }
    assert_eq!(readable_files_with_marker(host), "");
}

#[test]
fn notice_on_missing_updates_ends_with_its_cause_or_when_silenced() {
    const OVERDUE: &str = "updates-overdue";

    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    host.write("/etc/systemd/system-preset/10-k3s-server-first-boot.preset", "");
    // The image was baked today, from a base with old packages.
    host.shell(
        "touch -d '61 days ago' /var/lib/dpkg/info/*.list
         touch /var/lib/dpkg/status",
    );

    restart_with_silenced(host, OVERDUE);
    until("the notice is silenced", || {
        host.status().json["cluster"]["silenced"].to_string().contains(OVERDUE)
    });
    assert!(!host.status().has(OVERDUE));

    // A file may still name a notice that no longer exists.
    restart_with_silenced(host, "backup-secrets-readable");
    host.run(&["k3s-server", "check"]);
    until("the notice", || host.status().has(OVERDUE));

    host.run(&["touch", "/var/lib/dpkg/info/base-files.list"]);
    until("no notice", || !host.status().has(OVERDUE));
}

fn restart_with_silenced(host: &Host, id: &str) {
    host.write(CONFIG, format!("cluster-init: true\nsilence-notices: [{id}]\n"));
    host.run(&["systemctl", "restart", UNIT]);
}
