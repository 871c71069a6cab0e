//! Tests of `curl …/install.sh | sh` on bare hosts. The output of `packaging/repository` is served
//! on the hosts' network.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::sync::OnceLock;
use std::thread;

use tempfile::TempDir;

use super::journal::wait_for;
use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::expect_fix;
use crate::system::host::{Host, UNIT};
use crate::system::k3s::{K3S, property, ready};
use crate::system::lab::Lab;
use crate::system::layout::root;
use crate::system::package;
use crate::system::rollouts::{TURN, WRAPPER, set_step_timeout, succeeds, wait_until_healthy};
use crate::system::scenario::CONFIG;
use crate::system::upgrading::repository::Repository;

const RELEASE: &str = "v1.36.4+k3s1";
const TOKEN: &str = "K3S_TOKEN='a-long-\"random\"-$text' INSTALL_K3S_CHANNEL=stable";

/// A script that lists every file that the installation could write, and the units' processes. The
/// fake K3s creates no node password, so each handover briefly leaves a note in /etc/rancher/node.
const STATE: &str = "
    find /etc /usr/bin /usr/local /var/lib/dpkg/status /var/lib/apt/lists \\
        -path /etc/rancher/node -prune -o -type f -printf '%p %i %T@\\n'
    ls /var/cache
    systemctl show -p MainPID k3s-server.service k3s.service k3s-agent.service";

/// A package repository with its web server and the signing keys `old` and `new`.
struct Publisher {
    site: Repository,
    home: TempDir,
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Publisher {
    /// Publishes release 1, signed with the old key, and a fake K3s.
    fn of(hosts: &[Host]) -> Self {
        static FIRST: OnceLock<Vec<u8>> = OnceLock::new();
        let publisher = Self { site: Repository::unknown_to(hosts), home: TempDir::new().unwrap() };
        let keys = "trap 'gpgconf --kill gpg-agent' EXIT; for name in old new; do
                gpg --batch --passphrase '' --quick-generate-key $name ed25519 sign never
                gpg --export-secret-keys =$name >$name
            done; cat old new >both";
        let home = publisher.home.path();
        run(Command::new("sh").args(["-ec", keys]).env("GNUPGHOME", home).current_dir(home));
        let first = FIRST.get_or_init(|| fs::read(package::build(&hosts[0], "1")).unwrap());
        fs::write(home.join("k3s-server.deb"), first).unwrap();
        run(Command::new(root().join("packaging/board/build")).arg(home));
        publisher.publish("old");
        let wrapper =
            WRAPPER.replace("\nexec ", &format!("\n{}={RELEASE} exec ", fake_k3s::VERSION));
        publisher.site.release(RELEASE, &wrapper);
        publisher.site.put("channels/stable", RELEASE);
        for host in hosts {
            [UNIT, TURN].into_iter().for_each(|unit| set_step_timeout(host, unit, 600));
        }
        publisher
    }

    fn publish(&self, key: &str) {
        let mut command = Command::new("sh");
        command.args(["-c", "packaging/repository \"$0\" \"$1\"/*.deb"]).current_dir(root());
        command.args([self.site.directory(), self.home.path()]);
        command.env("SIGNING_KEY", self.home.path().join(key));
        run(command.env("REPOSITORY_URL", &self.site.url));
    }

    /// Returns the command line from K3s' manual, pointed at this repository and its K3s mirror.
    fn line(&self, variables: &str, arguments: &str) -> String {
        let url = &self.site.url;
        format!("curl -sfL {url}/install.sh | {variables} sh -s - {arguments} --k3s-mirror {url}")
    }
}

/// Runs `act` and asserts that the host has not changed.
fn unchanged<T>(host: &Host, act: impl FnOnce() -> T) -> T {
    let state = || host.shell(STATE).lines().map(str::to_owned).collect::<BTreeSet<_>>();
    let (before, done, after) = (state(), act(), state());
    let changed: Vec<_> = before.symmetric_difference(&after).collect();
    assert!(changed.is_empty(), "{}: {changed:#?}", host.name());
    done
}

/// Returns the output of a command line that must fail and change nothing.
fn refused(host: &Host, line: &str) -> String {
    let (status, output) = unchanged(host, || host.command(&["sh", "-c", line]));
    assert_ne!(status, 0, "{line}: {output}");
    output
}

#[test]
fn cluster_installed_by_the_script_gets_the_next_release_and_key() {
    let lab = Lab::boot_bare(4);
    let (hosts, publisher) = (&lab.hosts, Publisher::of(&lab.hosts));
    let first = format!("https://{}:6443", hosts[0].parts.address);
    let lines = [
        publisher.line(TOKEN, "server --cluster-init"),
        publisher.line(TOKEN, &format!("server --server {first}")),
        publisher.line(&format!("{TOKEN} INSTALL_K3S_EXEC='server --server {first}'"), ""),
        publisher.line(&format!("{TOKEN} K3S_URL={first} INSTALL_K3S_VERSION={RELEASE}"), ""),
    ];
    // As on Raspberry Pi OS, the second host is installed by an account that may use sudo.
    hosts[1].shell("useradd owner; echo 'owner ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/owner");
    hosts[1].write("/etc/hosts", "127.0.0.1 localhost pi-2\n");
    let install = |at: usize| {
        let account = if at == 1 { "owner" } else { "root" };
        hosts[at].run(&["runuser", "-u", account, "--", "sh", "-c", &lines[at]])
    };

    install(0);
    thread::scope(|scope| (1..4).for_each(|at| drop(scope.spawn(move || install(at)))));

    wait_until_healthy(&hosts[0], 4);
    assert_eq!(hosts[1].ctl(&["member", "list"]).lines().count(), 3);
    hosts[..3].iter().for_each(|host| ready(host, K3S));
    ready(&hosts[3], "k3s-agent.service");
    assert_eq!(hosts[1].shell(&format!("stat -c '%U:%G %a' {CONFIG}")), "root:k3s-server 640\n");
    hosts[0].put("kept", "1");

    for at in [0, 3] {
        unchanged(&hosts[at], || install(at));
    }

    fs::copy(package::build(&hosts[0], "2"), publisher.home.path().join("k3s-server.deb")).unwrap();
    publisher.publish("both");
    succeeds(&hosts[0], &["upgrade", "--no-wait"]);
    // The timeout only ends a rollout that hangs.
    hosts[0].shell("timeout 900 k3s-server rollout status --watch");
    publisher.publish("new");
    for host in hosts {
        assert_eq!(host.run(&["dpkg-query", "-Wf", "${Version}", "k3s-server"]), "2");
        host.shell("apt-get update --error-on=any");
    }
    assert_eq!(hosts[2].value("kept"), "1");
}

#[test]
fn failed_installation_changes_nothing() {
    let lab = Lab::boot_bare(1);
    let (host, publisher) = (&lab.hosts[0], Publisher::of(&lab.hosts));
    let (site, good) = (&publisher.site, publisher.line(TOKEN, "server --cluster-init"));

    // Truncate the script after every line, and at each of its last bytes. `sh -x` marks what it
    // runs.
    host.shell(&format!("curl -sfL {}/install.sh >/root/whole", site.url));
    let cuts = "cd /root; for n in $(seq $(($(wc -l <whole) - 1))); do head -n $n whole | sh -x || true; done
                for n in $(seq 2 30); do head -c -$n whole | sh -x || true; done";
    let output = host.shell(cuts);
    assert!(output.contains("Syntax error") && !output.contains("+ "), "{output}");

    let output = refused(host, &publisher.line("K3S_TOKEN=SECRET", "server --cluster-init"));
    assert!(output.contains("token") && !output.contains("SECRET"), "{output}");
    let output = refused(host, &publisher.line(&format!("{TOKEN} INSTALL_K3S_NAME=a"), "server"));
    assert_mentions(&output, &["INSTALL_K3S_NAME", "fix: "]);

    // One byte of the package is corrupt.
    let path = site.directory().join("apt/k3s-server_1_all.deb");
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, bytes).unwrap();
    assert!(refused(host, &good).contains("Hash Sum mismatch"));

    // The repository is signed with a key that the script does not trust.
    let script = fs::read(site.directory().join("install.sh")).unwrap();
    publisher.publish("new");
    site.put("install.sh", script);
    assert!(refused(host, &good).contains("not signed"));
}

#[test]
fn script_does_not_override_an_existing_configuration() {
    let lab = Lab::boot_bare(1);
    let (host, publisher) = (&lab.hosts[0], Publisher::of(&lab.hosts));
    host.shell("mount -t tmpfs model /sys/firmware");
    host.write("/sys/firmware/devicetree/base/model", "Raspberry Pi 5 Model B Rev 1.0\0");

    let output =
        host.command(&["sh", "-c", &publisher.line("INSTALL_K3S_VERSION=v1.99.0+k3s1", "")]).1;
    assert!(output.contains("404") && output.contains("k3s-server k3s install"), "{output}");
    host.shell(&format!("dpkg --status k3s-server-board; test ! -e {CONFIG}"));
    host.write("/root/k3s", WRAPPER);
    host.shell("k3s-server k3s install --file /root/k3s");
    let line = |arguments| {
        publisher.line("INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true", arguments)
    };

    for (file, text) in [
        ("/etc/rancher/k3s/config.yaml", "datastore-endpoint: https://10.88.0.9:2379\n"),
        ("/boot/firmware/k3s-server.yaml", "token: a-long-secret-text\n"),
    ] {
        host.write(file, text);
        let output = refused(host, &line("server"));
        assert!(output.contains(file) && output.contains("fix: "), "{output}");
        host.run(&["rm", file]);
    }
    let output = host.shell(&line("server --token a-long-secret-text --server https://10.88.0.9"));
    assert!(output.contains("sudo reboot") && !host.is_active(), "{output}");

    let corrected = line("--token a-long-secret-text").replace("START=true", "START=false");
    let output = refused(host, &corrected.replace("secret", "other"));
    assert_mentions(&output, &["token"]);
    expect_fix(&output, &[CONFIG]);
    host.run(&["systemctl", "start", "--no-block", UNIT]);
    wait_for(host, EventId::Joining, &[]);
    host.run(&["rm", CONFIG]);
    host.shell(&corrected);
    ready(host, K3S);
}

#[test]
fn script_refuses_a_host_with_a_running_k3s() {
    let lab = Lab::boot_bare(1);
    let (host, publisher) = (&lab.hosts[0], Publisher::of(&lab.hosts));
    host.write("/usr/local/bin/k3s", "#!/bin/sh\nexec sleep infinity\n");
    host.write(
        "/etc/systemd/system/k3s.service",
        "[Service]\nExecStart=/usr/local/bin/k3s server\n",
    );
    host.shell("chmod 755 /usr/local/bin/k3s; systemctl daemon-reload; systemctl start k3s");
    let running = property(host, K3S, "MainPID");

    let output = refused(host, &publisher.line(TOKEN, "server --cluster-init"));

    assert_mentions(&output, &["k3s.service", "sh -s - packages"]);
    host.shell(&format!("curl -sfL {}/install.sh | sh -s - packages", publisher.site.url));
    host.shell("k3s-server help import; dpkg -L k3s-server | grep doc/k3s-server/docs/import.md");
    assert_eq!((property(host, K3S, "MainPID"), host.is_active()), (running, false));
}
