//! The API servers list more Secrets at their start than the datastore may hold in memory.

use std::thread;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k3s_server::testkit::Random;
use serde_json::json;

use crate::home::SERVERS;
use crate::scene::Scene;
use crate::system::host::Host;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// The Secrets take 420 MB together, which is more than the unit's `MemoryMax`.
const COUNT: usize = 420;
const SECRET_BYTES: usize = 1_000_000;

/// The limit of a datastore's anonymous memory during the lists.
const MIB_MAX: u64 = 150;

fn datastore_pid(host: &Host) -> String {
    host.shell("systemctl show -P MainPID k3s-server").trim().to_owned()
}

/// Restarts K3s, and returns the most anonymous memory that the datastore had meanwhile, in MiB.
fn peak_during_restart(host: &Host) -> u64 {
    let pid = datastore_pid(host);
    let peak = thread::scope(|scope| {
        let restart = scope.spawn(|| {
            host.shell("systemctl restart k3s && kubectl get secret large-0 -o name");
        });
        let mut peak = 0;
        while !restart.is_finished() {
            let kib = host.shell(&format!("awk '/^RssAnon:/ {{ print $2 }}' /proc/{pid}/status"));
            peak = peak.max(kib.trim().parse::<u64>().unwrap() >> 10);
            thread::sleep(Duration::from_millis(200));
        }
        peak
    });
    assert_eq!(datastore_pid(host), pid, "the datastore of {} has restarted", host.name());
    peak
}

pub fn large_lists(scene: &mut Scene<'_>) {
    let data = STANDARD.encode(Random::new(1).noise(SECRET_BYTES));
    for number in 0..COUNT {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": { "name": format!("large-{number}") },
            "data": { "value": data },
        });
        scene.api.apply(SECRETS, &secret);
    }

    let peaks = thread::scope(|scope| {
        let hosts = SERVERS.map(|at| scene.host(at));
        hosts.map(|host| scope.spawn(|| peak_during_restart(host))).map(|one| one.join().unwrap())
    });

    scene.note(format!("the datastores took {peaks:?} MiB of anonymous memory"));
    assert!(peaks.iter().all(|peak| *peak <= MIB_MAX), "{peaks:?}");
    (0..COUNT).for_each(|number| scene.api.delete(SECRETS, &format!("large-{number}")));
}
