//! The datastore's leader loses power while clients write through the other servers.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::api::{Addresses, Api};
use crate::home::{BOARDS, SERVERS};
use crate::scene::Scene;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LABELLED: &str = "/api/v1/namespaces/default/configmaps?labelSelector=event=dead-leader";

const WRITES_PER_SERVER: u32 = 300;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const POWER_CUT_AFTER: Duration = Duration::from_secs(3);

/// Longer than the 34 s after which the API server gives up on a write by itself.
const WRITE_TIMEOUT: Duration = Duration::from_secs(40);

/// Creates objects and never retries, as Helm does. A creation that was applied twice would fail.
pub fn dead_leader(scene: &mut Scene<'_>) {
    let leader = leader(scene);
    let followers: Vec<_> = SERVERS.into_iter().filter(|at| *at != leader).collect();

    let errors: Vec<String> = thread::scope(|scope| {
        let mut writers = Vec::new();
        for at in followers {
            let addresses = Addresses::default();
            addresses.set(vec![scene.host(at).parts.address.clone()]);
            let api = Api::with_timeout(scene.host(at), addresses, WRITE_TIMEOUT);
            writers.push(scope.spawn(move || create_objects(&api, BOARDS[at])));
        }

        thread::sleep(POWER_CUT_AFTER);
        scene.cut_power(leader);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });

    let writes = 2 * WRITES_PER_SERVER as usize;
    scene.note(format!("{} of {writes} creations failed", errors.len()));
    scene.may_delete(&["web"], leader);
    scene.power_on(leader);
    assert_eq!(errors.first(), None);
    assert_eq!(scene.api.list(LABELLED).len(), writes);
    scene.api.must("DELETE", LABELLED, &json!({}));
}

fn leader(scene: &Scene<'_>) -> usize {
    let status = scene.host(0).status().json;
    let is_leader = |at: &usize| status["cluster"]["boards"][*at]["role"] == "leader";
    SERVERS.into_iter().find(is_leader).unwrap_or_else(|| panic!("no leader in {status}"))
}

/// Starts the creations at a fixed rate, however long each takes. Returns their errors.
fn create_objects(api: &Api, prefix: &str) -> Vec<String> {
    let began = Instant::now();
    thread::scope(|scope| {
        let mut calls = Vec::new();
        for number in 0..WRITES_PER_SERVER {
            thread::sleep((WRITE_INTERVAL * number).saturating_sub(began.elapsed()));
            let metadata = json!({ "name": format!("{prefix}-{number}"), "labels": { "event": "dead-leader" } });
            let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata });
            calls.push(scope.spawn(move || api.call("POST", CONFIG_MAPS, &object)));
        }
        calls.into_iter().filter_map(|call| call.join().unwrap().err()).collect()
    })
}
