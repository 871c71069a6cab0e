//! Measures the datastore's use of its quota, and which kinds of object take the space.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use super::checks::quota::{GrowthTracker, QuotaUsage};
use k3s_server_base::env::threads::blocking;
use k3s_server_base::formatting::one_line;
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, Quota};
use k3s_server_store::mvcc::{KeyRange, ReadTxn, StoreError, StoreView as _};

/// The time after which the kinds are measured again, unless the size changes earlier.
const SCAN_INTERVAL: Duration = Duration::from_hours(1);

/// The number of objects of a kind that are all read. Beyond it, the share that is read falls, so
/// that a scan reads a few thousand values of a million.
const EXACT_OBJECTS: u64 = 256;

/// The number of kinds that are told apart, and that are named.
const KINDS_MAX: usize = 1_024;
const KINDS_SHOWN: usize = 3;

const OTHER: &str = "other keys";
const HISTORY: &str = "old revisions that are not compacted yet";

/// The state of the quota check.
#[derive(Debug, Default)]
pub(super) struct QuotaWatch {
    growth: GrowthTracker,
    /// The time of the last scan, and the datastore's size then.
    scanned: Option<(Instant, u64)>,
    largest: Vec<(String, u64)>,
}

impl QuotaWatch {
    /// Returns the usage if it is worth a warning. Only then does this read from the card.
    pub(super) fn check(&mut self, node: &Node, config: &Config) -> Option<QuotaUsage> {
        let Quota::Bytes(quota) = config.etcd.quota else { return None };
        let now = node.env().clock.now();
        let bytes = node.store().size().ok()?.in_use;
        let usage = self.growth.update(now, bytes, quota)?;
        let is_recent = |(at, then): (Instant, u64)| {
            now < at + SCAN_INTERVAL && then.abs_diff(bytes) < quota / 20
        };
        if !self.scanned.is_some_and(is_recent) {
            self.scanned = Some((now, bytes));
            // The store reports its own damage, and the warning is useful without the kinds.
            self.largest = blocking(|| largest(&node.store().read()?, bytes)).unwrap_or_default();
        }
        Some(QuotaUsage { largest: self.largest.clone(), ..usage })
    }
}

/// Returns the name under which `kubectl get` lists the object with this key, or the first part of
/// a key that is not Kubernetes'.
fn kind_of(key: &[u8]) -> String {
    let key = String::from_utf8_lossy(key);
    match key.splitn(5, '/').collect::<Vec<_>>().as_slice() {
        ["", "registry", "minions", ..] => "nodes".to_owned(),
        ["", "registry", "services", "endpoints", _] => "endpoints".to_owned(),
        ["", "registry", group, resource, _] if group.contains('.') => {
            format!("{resource}.{group}")
        }
        ["", "registry", resource, _, ..] => (*resource).to_owned(),
        ["", first, _, ..] => format!("keys under /{first}/"),
        _ => OTHER.to_owned(),
    }
}

/// Estimates the size of each kind, and returns the largest. `in_use` includes the history.
fn largest(view: &ReadTxn, in_use: u64) -> Result<Vec<(String, u64)>, StoreError> {
    #[derive(Default)]
    struct Tally {
        objects: u64,
        bytes: u64,
        /// The size of the object that was read last, which stands for those that are skipped.
        sample: u64,
        next_sample: u64,
    }

    let mut kinds = BTreeMap::<String, Tally>::new();
    view.visit(&KeyRange::From(vec![0].into()), view.revision(), &mut |key, entry| {
        let mut kind = kind_of(key);
        if kinds.len() >= KINDS_MAX && !kinds.contains_key(&kind) {
            kind = OTHER.to_owned();
        }

        let tally = kinds.entry(kind).or_default();
        if tally.objects >= tally.next_sample {
            tally.sample = view.with_value(key, entry, |stored| stored.encoded_len() as u64)?;
            tally.next_sample = tally.objects + 1 + tally.objects / EXACT_OBJECTS;
        }
        tally.objects += 1;
        tally.bytes += tally.sample;
        Ok(ControlFlow::Continue(()))
    })?;

    let mut sizes: Vec<_> = kinds.iter().map(|(kind, it)| (one_line(kind), it.bytes)).collect();
    let current: u64 = sizes.iter().map(|(_, bytes)| bytes).sum();
    sizes.push((HISTORY.to_owned(), in_use.saturating_sub(current)));

    sizes.retain(|(_, bytes)| in_use / 20 < *bytes);
    sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    sizes.truncate(KINDS_SHOWN);
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_have_the_names_that_kubectl_accepts() {
        for (key, kind) in [
            ("/registry/secrets/default/sh.helm.release.v1.app.v7", "secrets"),
            ("/registry/namespaces/a.b", "namespaces"),
            ("/registry/minions/pi-1", "nodes"),
            ("/registry/services/specs/default/web", "services"),
            ("/registry/services/endpoints/default/web", "endpoints"),
            ("/registry/longhorn.io/volumes/longhorn-system/one", "volumes.longhorn.io"),
            ("/registry/cert-manager.io/clusterissuers/one", "clusterissuers.cert-manager.io"),
            ("/app/1", "keys under /app/"),
            ("compact_rev_key", OTHER),
        ] {
            assert_eq!(kind_of(key.as_bytes()), kind);
        }
    }
}
