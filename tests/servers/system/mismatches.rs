//! A wrong configuration fails the unit once, without restarts, and the journal has all details.

use crate::support::events::EventId;
use crate::system::host::{LONG, UNIT};
use crate::system::scenario::{CONFIG, cluster};

#[test]
fn differing_flag_fails_the_unit_once_with_status_78() {
    let lab = cluster();
    let host = &lab.hosts[2];
    let right = host.shell(&format!("cat {CONFIG}"));
    host.put("before", "1");
    host.run(&["systemctl", "stop", UNIT]);
    host.write(CONFIG, format!("{right}service-cidr: 10.99.0.0/16\ndisable: traefik\n"));

    let (status, _) = host.command(&["systemctl", "start", UNIT]);
    assert_ne!(status, 0, "it started");
    // A unit that waits for a restart would be "activating".
    assert_eq!(host.property("ActiveState"), "failed");
    assert_eq!(host.property("ExecMainStatus"), "78");
    assert_eq!(host.property("NRestarts"), "0");
    host.run(&["journalctl", "--sync"]);
    let (_, shown) = host.command(&["systemctl", "status", "--no-pager", "--full", UNIT]);
    assert!(shown.contains("status=78/CONFIG"), "{shown}");
    let journal = host.journal();
    for part in ["10.43.0.0/16", "traefik", "config.yaml:4:10", "fix: "] {
        assert!(shown.contains(part), "no {part:?} in\n{shown}");
        assert!(journal.contains(part), "no {part:?} in\n{journal}");
    }
    assert_eq!(super::journal::logged(host, EventId::FlagsMismatch).len(), 2, "{journal}");
    for part in ["10.99.0.0/16", "config.yaml:3:15"] {
        assert!(journal.contains(part), "no {part:?} in\n{journal}");
    }

    // The other servers keep serving, and correcting the file is enough.
    lab.hosts[0].put("meanwhile", "2");
    host.write(CONFIG, &right);
    let limit = LONG.as_secs().to_string();
    host.run(&["timeout", &limit, "systemctl", "start", UNIT]);
    assert_eq!((host.value("before"), host.value("meanwhile")), ("1".to_owned(), "2".to_owned()));
}

#[test]
fn invalid_file_fails_the_unit_once_with_status_78() {
    let lab = crate::system::lab::Lab::boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, "cluster-init: true\ncluster-cidr: 10.42.0.0/33\nno-such-key: 1\n");
    let (status, _) = host.command(&["systemctl", "start", UNIT]);
    assert_ne!(status, 0, "it started");
    assert_eq!(
        (host.property("ActiveState").as_str(), host.property("ExecMainStatus").as_str()),
        ("failed", "78")
    );
    assert_eq!(host.property("NRestarts"), "0");
    let journal = host.journal();
    assert!(journal.contains("config.yaml:2:"), "{journal}");
    host.shell("test ! -e /var/lib/k3s-server/node.json");
}
