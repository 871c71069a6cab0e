//! The life of a cluster whose cards all get the same configuration file.

use crate::home::{self, BOARDS, CONFIG, SERVERS, WORKER, until};
use crate::scene::Scene;
use crate::system::host::Host;

/// Checks the cluster that [`home::Home::bootstrap`] has formed without a command on any board.
pub fn first_day(scene: &mut Scene<'_>) {
    assert_eq!(scene.first_notifications, [], "a healthy first boot sends no notification");
    scene.expect_notifications(&[]);
    let file = |at: usize| scene.host(at).run(&["cat", CONFIG]);
    assert!(SERVERS.iter().all(|at| file(*at) == file(0)));
    assert_eq!(file(WORKER).replace("agent: true\n", ""), file(0));
    // A K3s that finds the lock of another takes it after 20 seconds, and creates other CAs.
    let journals = SERVERS.map(|at| scene.host(at).shell("journalctl -o cat -u k3s")).concat();
    assert!(!journals.contains("waiting for data to be populated"), "two K3s started at once");
    let authority = |at| scene.host(at).shell("cat /var/lib/rancher/k3s/server/tls/client-ca.crt");
    assert!(SERVERS.iter().all(|at| authority(*at) == authority(0)));
    // The clients of every event use the cluster address.
    let page = format!("curl --fail --silent http://{}:2381/", home::CLUSTER_ADDRESS);
    until("the status page shows every board", || {
        let (_, page) = scene.host(WORKER).command(&["sh", "-c", &page]);
        BOARDS.iter().all(|board| page.contains(board))
    });
    scene.run(&["notify", "test"]);
    assert!(
        scene.host(0).value("/registry/secrets/kube-system/k3s-serving").starts_with("k8s:enc:")
    );

    scene.lab.hosts.iter().for_each(remove_upgrade_window);
}

/// Takes [`home::upgrade_window`] out of a board's file.
pub fn remove_upgrade_window(host: &Host) {
    host.shell(&format!("sed -i /^auto-upgrade:/d {CONFIG} && systemctl restart k3s-server"));
}

/// The card of the server that has bootstrapped the cluster dies. The worker boots meanwhile.
pub fn dead_first_card(scene: &mut Scene<'_>) {
    let file = scene.host(0).run(&["cat", CONFIG]);
    for at in [0, WORKER] {
        scene.may_delete(&["web", "files", "db", "job", "bare"], at);
        scene.cut_power(at);
    }
    scene.expect_notifications(&["server-away", "worker-away"]);
    scene.wait_for_headline("attention");
    // A worker with a new card knows no server but those in its file.
    for (at, lines) in [(WORKER, "agent: true\n"), (0, "")] {
        scene.new_card(at);
        home::start_with(scene.host(at), &format!("{file}{lines}"));
        home::wait_for_k3s(scene.host(at), at);
    }
    scene.note_duration();
}
