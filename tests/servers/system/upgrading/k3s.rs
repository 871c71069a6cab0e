//! Tests of `upgrade --k3s` from a mirror: refused version steps, and releases that never become
//! ready.

use k3s_server::k3s::install::release::Architecture;

use super::repository::Repository;
use crate::support::events::contains_all;
use crate::system::host::{Host, until};
use crate::system::k3s::{K3S, property};
use crate::system::rollouts::{TURN, cluster, follow, set_step_timeout, succeeds};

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
