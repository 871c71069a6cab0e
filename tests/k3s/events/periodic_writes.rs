//! Finds the keys that an idle cluster writes periodically. Each such write costs an fsync on every
//! card, unless the datastore knows it as a renewal.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use k3s_server::command::is_lease_key;
use serde_json::Value as Json;

use crate::api::items;
use crate::system::host::Host;

/// A kind of key is periodic if it is written in each of this many parts of the observation.
const PARTS: u32 = 4;

/// Every kubelet updates its Node's status every five minutes, which is no renewal.
const NODES: &str = "/registry/minions/";

/// The writes of one kind of key, such as `/registry/leases/`.
#[derive(Debug, Default)]
pub struct Writes {
    pub count: u64,
    parts: u32,
}

/// Observes the datastore for `length`, and returns its writes by the kind of key.
pub fn observe(server: &Host, length: Duration) -> BTreeMap<String, Writes> {
    let mut writes = BTreeMap::<String, Writes>::new();
    let mut before = versions(server);

    for _ in 0..PARTS {
        thread::sleep(length / PARTS);
        let after = versions(server);
        for (kind, count) in counts_by_kind(&before, &after) {
            let of_kind = writes.entry(kind).or_default();
            of_kind.count += count;
            of_kind.parts += 1;
        }
        before = after;
    }

    writes
}

/// Fails if a kind of key is written periodically, and the datastore treats it as urgent.
pub fn assert_all_known(writes: &BTreeMap<String, Writes>) {
    assert_eq!(writes["/registry/leases/"].parts, PARTS, "the renewals were not observed");

    for (kind, of_kind) in writes {
        let is_known = is_lease_key(kind.as_bytes()) || kind == NODES;
        assert!(is_known || of_kind.parts < PARTS, "{kind} is written periodically: {writes:#?}");
    }
}

/// Returns how often each key has been written since its creation.
fn versions(server: &Host) -> BTreeMap<String, u64> {
    let listing = server.ctl(&["get", "", "--prefix", "--keys-only", "--write-out=json"]);
    let listing: Json = serde_json::from_str(&listing).unwrap();

    let mut versions = BTreeMap::new();
    for entry in items(&listing["kvs"]) {
        let key = BASE64_STANDARD.decode(entry["key"].as_str().unwrap()).unwrap();
        versions.insert(String::from_utf8(key).unwrap(), entry["version"].as_u64().unwrap());
    }
    versions
}

fn counts_by_kind(
    before: &BTreeMap<String, u64>,
    after: &BTreeMap<String, u64>,
) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for (key, &version) in after {
        // The version of a key that was created again starts anew.
        let previous = before.get(key).copied().unwrap_or(0);
        let count = version.checked_sub(previous).unwrap_or(version);

        if count > 0 {
            let kind = key.split_inclusive('/').take(3).collect();
            *counts.entry(kind).or_default() += count;
        }
    }
    counts
}
