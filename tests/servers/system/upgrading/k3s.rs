//! Tests of `upgrade --k3s` from a mirror: refused version steps, and releases that never become
//! ready. Also tests boards whose K3s differs from the cluster's.

use k3s_server::k3s::release::Architecture;

use super::repository::Repository;
use crate::support::events::contains_all;
use crate::support::fixes::quoted;
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, TOKEN, journal, property, ready};
use crate::system::lab::Lab;
use crate::system::rollouts::{TURN, cluster, follow, set_step_timeout, succeeds};
use crate::system::scenario::CONFIG;

const AGENT: &str = "k3s-agent.service";
const FIRST: &str = "v1.36.3+k3s1";
pub const PATCH: &str = "v1.36.4+k3s1";
const MINOR: &str = "v1.37.0+k3s1";

/// Returns a fake K3s of this version.
pub fn program(version: &str, gets_ready: bool) -> String {
    let start = if gets_ready { "/usr/local/lib/fake-k3s \"$@\"" } else { "sleep infinity" };
    format!(
        "#!/bin/sh\ncase $1 in\n--version) exec echo 'k3s version {version} (0)' ;;\n\
         server | agent) echo {version} >/run/started; exec {start} ;;\nesac\n"
    )
}

/// Returns the version of the installed binary.
fn in_place(host: &Host) -> String {
    host.shell("k3s --version | cut -d' ' -f3").trim().to_owned()
}

/// Returns the version that was started last, which must be the installed one.
pub fn version(host: &Host) -> String {
    assert_eq!(host.shell("cat /run/started").trim(), in_place(host));
    in_place(host)
}

#[test]
fn failed_k3s_upgrade_is_rolled_back_only_for_a_patch_release() {
    let lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let repository = Repository::of(&lab.hosts);
    for host in &lab.hosts {
        host.write(
            "/etc/k3s/config.yaml.d/mirror.yaml",
            format!("k3s-mirror: {}\n", repository.url),
        );
    }
    let fails = |arguments: &[&str], data: &[&str]| {
        let (code, output) = follow(server, arguments);
        assert!(code == 1 && contains_all(&output, data), "{output}");
    };
    fails(&["upgrade", "--k3s", "v1.38.0+k3s1"], &[FIRST, "v1.38.0+k3s1"]);
    assert_eq!(server.shell("find /var/lib/k3s-server -name 'pre-upgrade*'"), "");

    repository.release(PATCH, &program(PATCH, true));
    repository.put(&format!("{PATCH}/{}", Architecture::own().unwrap().file), "#!/bin/sh\n");
    fails(&["upgrade", "--k3s", PATCH], &[&super::repository::checksum("#!/bin/sh\n")]);

    repository.release(PATCH, &program(PATCH, false));
    set_step_timeout(server, TURN, 3);
    fails(&["rollout", "resume"], &["pi-1", K3S]);
    assert_eq!([server, worker].map(in_place), [FIRST; 2]);
    until("the previous K3s runs", || property(server, K3S, "ActiveState") == "active");

    repository.release(PATCH, &program(PATCH, true));
    set_step_timeout(server, TURN, 600);
    succeeds(server, &["rollout", "resume"]);
    assert_eq!([server, worker].map(version), [PATCH; 2]);
    server.shell("test ! -e /usr/local/bin/.k3s.former");

    repository.release(MINOR, &program(MINOR, false));
    set_step_timeout(server, TURN, 3);
    fails(&["upgrade", "--k3s", MINOR], &[MINOR, PATCH, ".k3s.former"]);
    assert_eq!([server, worker].map(in_place), [MINOR, PATCH]);
    succeeds(server, &["rollout", "cancel"]);
    succeeds(server, &["k3s", "install", "--file", "/usr/local/bin/.k3s.former", "--replace"]);
    assert_eq!(in_place(server), PATCH);
}

#[test]
fn end_of_support_is_silenced_by_its_key_and_ended_by_its_command() {
    const ENDING: &str = "k3s-end-of-support";
    const JUNE_15_2027: u64 = 1_813_017_600;
    let lab = cluster(1, 0);
    let (server, repository) = (&lab.hosts[0], Repository::of(&lab.hosts));
    repository.release(MINOR, &program(MINOR, true));
    repository.put("channels/v1.37", MINOR);
    server
        .write("/etc/default/k3s-server", format!("K3S_SERVER_TEST_SUPPORT_CLOCK={JUNE_15_2027}"));
    let restart_with = |line: &str| {
        let lines = format!("k3s-mirror: {}\n{line}\n", repository.url);
        server.write("/etc/k3s/config.yaml.d/test.yaml", lines);
        server.run(&["systemctl", "restart", UNIT]);
    };
    let is_well = || server.status().cluster.is_some_and(|it| it.well);

    restart_with("");
    let warning = until("the warning", || server.status().condition(ENDING).cloned());
    restart_with(quoted(&warning.remedy, "warn-"));
    until("the warning is silenced", is_well);
    restart_with("");
    until("the warning returns", || server.status().has(ENDING));
    server.shell(quoted(&warning.remedy, "k3s-server upgrade"));

    assert_eq!(version(server), MINOR);
    until("the warning ends", is_well);
}

#[test]
fn new_boards_get_the_version_of_the_cluster_and_an_unsupported_k3s_is_not_started() {
    const MIXED: &str = "k3s-versions-mixed";
    let lab = Lab::boot(3);
    let [first, second, worker] = &lab.hosts[..] else { unreachable!("three hosts") };
    let repository = Repository::unknown_to(&lab.hosts);
    repository.release(MINOR, &program(MINOR, true));
    let install = |host: &Host, version: &str, flags: &str| {
        host.write("/root/k3s", program(version, true));
        host.shell(&format!("k3s-server k3s install --file /root/k3s --replace {flags}"));
    };
    let joins = format!("server: https://{}:6443\n", first.parts.address);
    for (host, version, start) in [
        (first, MINOR, "cluster-init: true\n".to_owned()),
        (second, FIRST, joins.clone()),
        (worker, FIRST, joins + "agent: true\n"),
    ] {
        fake::install(host, "");
        set_step_timeout(host, UNIT, 600);
        host.write(CONFIG, format!("{start}{TOKEN}k3s-mirror: {}\n", repository.url));
        install(host, version, "");
    }
    assert_eq!([first, second, worker].map(version), [MINOR; 3]);

    // The operator names these versions, so they are not replaced.
    for (host, unit, version) in [(second, K3S, "v1.35.9+k3s1"), (worker, AGENT, "v1.38.0+k3s1")] {
        install(host, version, &format!("--version {version} --wait 0"));
        until("K3s is refused", || journal(host, unit).contains(version));
        assert_eq!(host.shell("cat /run/started").trim(), MINOR);
        host.run(&["systemctl", "start", TURN]);
        let remedy = || Some(first.status().condition(MIXED)?.remedy.clone());
        until("the board is reported", || remedy().is_some_and(|it| it.ends_with(host.name())));
        host.shell(remedy().unwrap().split('`').nth(1).unwrap());
        ready(host, unit);
        until("the condition has ended", || !first.status().has(MIXED));
    }
}
