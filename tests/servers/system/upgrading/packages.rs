//! Tests of `upgrade` with the hosts' real apt and dpkg: from a repository, from a file, and on a
//! schedule.

use k3s_server::versions::{FORMAT_HOLD_KEY, PRETEND};

use super::k3s::{PATCH, program, version};
use super::repository::{Repository, checksum, package};
use crate::support::events::{EventId, Marker};
use crate::support::fixes::quoted;
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::journal::logged;
use crate::system::rollouts::{
    cluster, follow, progress, set_step_timeout, status, succeeds, wait_until_healthy,
};
use crate::system::scenario::CONFIG;

/// Returns the version and state of the package `app`.
pub(super) fn installed(host: &Host) -> String {
    host.command(&["dpkg-query", "-Wf", "${Version} ${db:Status-Status}", "app"]).1
}

pub(super) fn install_first(hosts: &[Host]) {
    for host in hosts {
        host.write("/root/first.deb", package("app", 1, &[]));
        host.run(&["dpkg", "--install", "/root/first.deb"]);
    }
}

/// Lines for a maintainer script that waits until the test provides its exit status.
const WAIT_FOR_TEST: &str = "touch /run/asks; until [ -s /run/answer ]; do sleep 0.2; done
    answer=$(cat /run/answer); rm /run/asks /run/answer; exit $answer";

/// Waits until dpkg is blocked on exactly one host, and returns that host's index.
fn wait_for_blocked_host(hosts: &[Host]) -> usize {
    let mut found = Vec::new();
    until("dpkg is at work", || {
        let is_blocked = |at: &usize| hosts[*at].command(&["test", "-e", "/run/asks"]).0 == 0;
        found = (0..hosts.len()).filter(is_blocked).collect();
        !found.is_empty()
    });
    assert_eq!(found.len(), 1, "one board at a time");
    found[0]
}

fn answer(host: &Host, status: u8) {
    host.write("/run/answer", status.to_string());
    until("the script ends", || host.command(&["test", "-e", "/run/answer"]).0 != 0);
}

fn has_next_format(hosts: &[Host]) -> bool {
    hosts.iter().any(|host| {
        // The journal of every boot: these hosts lose power and reboot.
        let field = EventId::FormatRaised.journal_field();
        !host.shell(&format!("journalctl --sync; journalctl -q -o cat {field}")).is_empty()
    })
}

#[test]
fn data_format_rises_only_after_an_interrupted_upgrade_has_finished() {
    let mut lab = cluster(3, 0);
    let repository = Repository::of(&lab.hosts);
    install_first(&lab.hosts);
    // The package acts like a k3s-server release with a new data format.
    let restarts = format!(
        "echo {PRETEND}=next >/etc/default/k3s-server; systemctl try-restart {UNIT}\n{WAIT_FOR_TEST}"
    );
    repository.publish("app", 2, &[("postinst", &restarts)]);

    let output = succeeds(&lab.hosts[0], &["upgrade", "--no-wait"]);
    assert!(output.contains("pre-upgrade-pi-1-"), "{output}");
    let mut last = 0;
    for status in [0, 0, 1] {
        last = wait_for_blocked_host(&lab.hosts);
        answer(&lab.hosts[last], status);
    }
    let other = (last + 1) % 3;
    let (code, output) = follow(&lab.hosts[other], &["rollout", "status", "--watch"]);
    assert!(code == 1 && output.contains("error processing package app"), "{output}");
    assert_eq!(installed(&lab.hosts[last]), "2 half-configured");
    assert_eq!(installed(&lab.hosts[other]), "2 installed");

    // The next version fixes the package. The power fails while it is unpacked.
    let cut_once = format!("[ ! -e /cut ] || exit 0; touch /cut; {WAIT_FOR_TEST}");
    let scripts = [("preinst", cut_once.as_str()), ("postinst", "touch /run/reboot-required")];
    repository.publish("app", 3, &scripts);
    succeeds(&lab.hosts[other], &["rollout", "resume", "--no-wait"]);
    assert_eq!(wait_for_blocked_host(&lab.hosts), last);
    answer(&lab.hosts[last], 1);
    until("dpkg unpacks", || lab.hosts[last].command(&["test", "-e", "/cut"]).0 == 0);
    let host = &mut lab.hosts[last];
    host.power_cut();
    host.switch_on();
    host.wait_for_shutdown();
    assert_eq!(lab.hosts[other].value(&format!("/drained/pi-{}", last + 1)), "yes");
    lab.hosts.swap(last, 0);
    assert!(!has_next_format(&lab.hosts[1..]), "the format must not rise during the rollout");

    lab.hosts[0].switch_on();
    lab.hosts[0].booted();
    succeeds(&lab.hosts[1], &["rollout", "status", "--watch"]);
    assert_eq!(installed(&lab.hosts[0]), "3 installed");
    assert_eq!(lab.hosts[0].shell("dpkg --audit"), "");
    until("the format rises", || has_next_format(&lab.hosts));
    assert_eq!(lab.hosts[1].value(FORMAT_HOLD_KEY), "");
}

#[test]
fn hung_update_can_be_aborted_and_a_deadly_one_outlasts_a_restore() {
    let mut lab = cluster(1, 1);
    let repository = Repository::of(&lab.hosts);
    install_first(&lab.hosts);
    repository.publish("app", 2, &[("postinst", WAIT_FOR_TEST)]);
    let server = &lab.hosts[0];
    succeeds(server, &["upgrade", "--no-wait"]);
    assert_eq!(wait_for_blocked_host(&lab.hosts), 0);

    succeeds(server, &["rollout", "abort-job"]);

    until("the rollout stops", || status(server)["rollout"]["state"] == "stopped");
    assert_eq!(installed(server), "2 half-configured");
    server.write("/run/answer", "0");
    succeeds(server, &["rollout", "resume", "--no-wait"]);
    until("the installation is finished", || installed(server) == "2 installed");

    assert_eq!(wait_for_blocked_host(&lab.hosts), 1);
    lab.hosts[1].power_cut();
    let server = &lab.hosts[0];
    until("the server suspects the update", || {
        server.command(&["grep", "pi-2", "/var/lib/k3s-server/suspect-upgrades.json"]).0 == 0
    });

    server.shell("k3s-server restore --yes $(find /var/lib/k3s-server -name 'pre-upgrade-*' | sort | head -n 1)");

    until("the restored cluster watches the worker's step", || {
        let record = server.value("/k3s-server/rollout");
        let record: serde_json::Value = serde_json::from_str(&record).unwrap_or_default();
        record["backlog"]["watched"].to_string().contains("pi-2")
    });
    assert_eq!(status(server)["rollout"]["state"], "cancelled");
}

#[test]
fn file_reaches_only_boards_where_root_has_trusted_the_key() {
    let lab = cluster(2, 1);
    let [first, second, worker] = &lab.hosts[..] else { unreachable!("three hosts") };
    install_first(&lab.hosts);
    let next = package("app", 2, &[]);
    second.write("/root/next.deb", &next);
    second.write("/root/older.deb", package("app", 0, &[]));
    let refused = |arguments: &[&str], data: &str| {
        let (code, output) = follow(second, &[&["upgrade", "--deb"], arguments].concat());
        assert!(code == 1 && output.contains(data), "{output}");
        output
    };
    assert!(refused(&["/etc/hostname"], "/etc/hostname").contains("Copying"));
    // The untrusted key, which is checked later, is not the reason.
    assert!(!refused(&["/root/older.deb"], "version").contains("upgrade trust"));
    refused(&["/root/next.deb", "--sha256", &"0".repeat(64)], &checksum(&next));
    let output = refused(&["/root/next.deb"], "pi-1");
    assert_eq!(second.shell("ls -A /var/lib/k3s-server-upgrade/files"), "");
    assert!(status(second)["rollout"].is_null());
    let as_daemon = "runuser -u k3s-server -- cat /var/lib/k3s-server-upgrade/key";
    assert!(second.command(&["sh", "-c", as_daemon]).1.contains("Permission denied"));

    let trust = quoted(&output, "k3s-server upgrade trust");
    first.shell(&format!("{trust}; {trust}"));
    let (mut code, mut output) = (0, String::new());
    until("pi-1 reports the key", || {
        (code, output) =
            follow(second, &["upgrade", "--deb", "/root/next.deb", "--sha256", &checksum(&next)]);
        !status(second)["rollout"].is_null()
    });
    assert_eq!(code, 1, "{output}");
    crate::system::rollouts::assert_stopped(second, &["pi-3", "k3s-server upgrade trust"]);
    assert_eq!([first, second].map(installed), ["2 installed"; 2]);
    assert_eq!(installed(worker), "1 installed");

    assert!(succeeds(second, &["upgrade", "trust"]).contains(trust));
    worker.shell(trust);
    succeeds(first, &["rollout", "resume"]);
    assert_eq!(installed(worker), "2 installed");

    second.write("/root/k3s", program(PATCH, true));
    succeeds(second, &["upgrade", "--k3s", "/root/k3s"]);
    for host in &lab.hosts {
        assert_eq!(version(host), PATCH);
        assert_eq!(host.shell("ls -A /var/lib/k3s-server-upgrade/files | wc -l"), "1\n");
    }
}

#[test]
fn auto_upgrade_begins_once_per_window_outlasts_an_outage_and_respects_a_downgrade() {
    let lab = cluster(1, 0);
    let (host, repository) = (&lab.hosts[0], Repository::of(&lab.hosts));
    install_first(&lab.hosts);
    let names = ["unused", "linux-image-1.1.0-1", "linux-image-1.2.0-1", "linux-image-1.3.0-1"];
    for (version, name) in (1..).zip(names) {
        host.write("/root/unused.deb", package(name, version, &[]));
        host.shell(&format!("dpkg --install /root/unused.deb; apt-mark auto {name}"));
    }
    // The host counts as booted with these kernels.
    host.run(&["rm", "/run/k3s-server-booted-with"]);
    repository.release(PATCH, &program(PATCH, true));
    repository.put("channels/v1.36", format!("{PATCH}\n"));
    let (opened, mirror) = (host.shell("date -ud '1 hour ago' '+%a %R'"), &repository.url);
    let keys = format!("auto-upgrade: {} UTC\nk3s-mirror: {mirror}\n", opened.trim());
    host.write(CONFIG, host.shell(&format!("cat {CONFIG}")) + &keys);
    host.write("/etc/default/k3s-server", "K3S_SERVER_TEST_CLOCK_SETTLE=0\n");
    set_step_timeout(host, UNIT, 30);

    host.run(&["systemctl", "restart", UNIT]);

    // The repository has no package list yet.
    until("the upgrade stops", || status(host)["rollout"]["will_retry"] == true);
    repository.publish("app", 2, &[]);
    until("the upgrade is retried", || status(host)["rollout"]["will_retry"] == false);
    succeeds(host, &["rollout", "status", "--watch"]);
    assert_eq!((installed(host).as_str(), version(host).as_str()), ("2 installed", PATCH));
    host.shell("cd /opt; ls unused linux-image-1.3.0-1; test ! -e linux-image-1.1.0-1");

    // The window is still open. A second upgrade would be in the way of this rollout, or follow it.
    host.run(&["systemctl", "restart", UNIT]);
    wait_until_healthy(host, 1);
    succeeds(host, &["restart"]);
    assert_eq!(logged(host, EventId::AutoUpgradeBegun).len(), 1);

    assert_downgrades_last_until_the_next_patch(host, &repository);
}

/// Continues with a server that has installed [`PATCH`] in a window that is still open.
fn assert_downgrades_last_until_the_next_patch(host: &Host, repository: &Repository) {
    const EARLIER: &str = "v1.36.2+k3s1";
    const NEXT_PATCH: &str = "v1.36.5+k3s1";
    set_step_timeout(host, UNIT, 600);
    repository.release(EARLIER, &program(EARLIER, true));

    assert!(succeeds(host, &["upgrade", "--k3s", EARLIER]).contains(PATCH));
    host.shell("k3s-server restore --yes $(find /var/lib/k3s-server -name 'pre-upgrade-*' | sort | head -n 1)");
    run_window(host, repository, 3);
    assert_eq!(version(host), EARLIER);
    let schedule = &host.status().json["cluster"]["auto_upgrade"];
    assert_eq!(schedule["withdrawn_k3s"], PATCH);
    assert!(schedule["next_window_local"].as_str().unwrap().ends_with(" UTC"), "{schedule}");

    succeeds(host, &["upgrade", "--k3s", PATCH]);
    assert_eq!(version(host), PATCH);

    // A binary that is replaced by hand counts even before K3s has restarted.
    fake::install(host, program(EARLIER, true));
    run_window(host, repository, 4);
    assert!(host.shell("k3s --version").contains(EARLIER));

    repository.release(NEXT_PATCH, &program(NEXT_PATCH, true));
    repository.put("channels/v1.36", NEXT_PATCH);
    run_window(host, repository, 5);
    assert_eq!(version(host), NEXT_PATCH);
}

/// Makes the server forget that it has used the open window, and waits for the end of the next
/// upgrade, which must install this version of `app`.
fn run_window(host: &Host, repository: &Repository, app: u32) {
    repository.publish("app", app, &[]);
    host.run(&["systemctl", "restart", UNIT]);
    wait_until_healthy(host, 1);
    host.ctl(&["del", "/k3s-server/auto-upgrade"]);

    until("apt's update is installed", || installed(host) == format!("{app} installed"));
    succeeds(host, &["rollout", "status", "--watch"]);
}

#[test]
fn upgrade_needs_space_passes_a_closed_repository_and_boots_the_operators_kernel() {
    let mut lab = cluster(1, 0);
    let vendor = Repository::unknown_to(&lab.hosts);
    let system = Repository::of(&lab.hosts);
    let host = &lab.hosts[0];
    let install = |name: &str, scripts: &[(&str, &str)]| {
        host.write("/root/own.deb", package(name, 1, scripts));
        host.command(&["dpkg", "--install", "/root/own.deb"]);
    };
    for name in ["app", "tool", "linux-image-9.1.0-1"] {
        install(name, &[]);
    }

    // The vendor closes its repository while apt's list offers an update from it.
    host.write(
        "/etc/apt/sources.list.d/vendor.list",
        format!("deb [trusted=yes] {}/ ./\n", vendor.url),
    );
    system.publish("app", 2, &[]);
    vendor.publish("tool", 2, &[]);
    host.run(&["apt-get", "update"]);
    std::fs::remove_dir_all(vendor.directory()).unwrap();

    // The system's repository is reachable only through the proxy.
    host.write("/etc/apt/sources.list", "deb [trusted=yes] http://system.invalid/ ./\n");
    let proxy = format!("HTTP_PROXY={}\nNO_PROXY={}\n", system.url, host.parts.address);
    host.write("/etc/default/k3s-server", proxy);

    host.shell("mkdir -p /boot/firmware; mount -t tmpfs -o size=1m full /boot/firmware");
    let (code, output) = follow(host, &["upgrade"]);
    assert!(code == 1 && output.contains("/boot/firmware"), "{output}");
    assert_eq!(installed(host), "1 installed");
    host.run(&["umount", "/boot/firmware"]);
    succeeds(host, &["rollout", "cancel"]);

    install("raspi-firmware", &[("postinst", "test -e /corrected")]);
    let (code, output) = follow(host, &["reboot"]);
    assert!(code == 1 && output.contains("raspi-firmware"), "{output}");
    host.shell(&format!("touch /corrected; {}", quoted(&output, "dpkg")));
    // Only the kernel is left to need a reboot.
    host.run(&["dpkg", "--purge", "raspi-firmware"]);
    succeeds(host, &["rollout", "cancel"]);

    succeeds(host, &["upgrade", "--no-wait"]);
    let host = &mut lab.hosts[0];
    host.wait_for_shutdown();
    host.switch_on();
    host.booted();

    assert_eq!([installed(host), host.shell("head -c 1 /opt/tool")], ["2 installed", "1"]);
    until("the repository is named", || {
        let status = host.status();
        status.condition("repository-failing").is_some_and(|it| it.sentence.contains(&vendor.url))
    });
}

#[test]
fn worker_that_is_off_or_hangs_holds_up_no_server() {
    let lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let repository = Repository::of(&lab.hosts);
    install_first(&lab.hosts);
    repository.publish(
        "app",
        2,
        &[("postinst", "[ ! -e /hangs ] || { touch /run/asks; sleep 900; }")],
    );
    let fix_of = |id: &str| until(id, || Some(server.status().condition(id)?.remedy.clone()));

    worker.shell(&format!("touch /hangs; systemctl stop {UNIT}"));
    let forget = fix_of("worker-away");
    assert_eq!(quoted(&forget, "k3s-server rollout"), "k3s-server rollout forget pi-2");
    assert!(succeeds(server, &["upgrade"]).contains("pi-2"));
    assert!(progress(server).ends_with("done 1/1"));
    assert_eq!([server, worker].map(installed), ["2 installed", "1 installed"]);
    assert_eq!(follow(server, &["restart", "pi-2"]).0, 1);

    // The worker catches up by itself, and its installation hangs.
    worker.run(&["systemctl", "start", UNIT]);
    assert_eq!(wait_for_blocked_host(&lab.hosts), 1);
    succeeds(server, &["rollout", "cancel"]);
    succeeds(server, &["restart", "pi-1"]);

    worker.shell(quoted(&fix_of("job-stuck"), "k3s-server rollout"));
    worker.run(&["rm", "/hangs"]);
    server.shell(quoted(&fix_of("upgrade-barred"), "k3s-server upgrade"));

    assert_eq!(installed(worker), "2 installed");
    until("the conditions end", || {
        let status = server.status();
        !["job-stuck", "upgrade-barred", "upgrade-missed"].iter().any(|id| status.has(id))
    });
}
