//! Cuts the power of all servers under load, and counts the acknowledged writes that are lost.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::{Duration, Instant};

use etcd_client::{KeyValue, KvClient};
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::load::{Random, updates};
use crate::measures::Measures;
use crate::sys;

type Failure = Box<dyn Error>;

const CLIENTS: usize = 16;
/// The time for which the clients write before the power is cut.
const LENGTH: Duration = Duration::from_secs(8);
/// The timeout of client calls, which is longer than any stall.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// For each key, the acknowledged revisions and the times at which the client received them.
type Receipts = BTreeMap<String, Vec<(i64, Instant)>>;

/// Counts the `acknowledged` writes before the cut, and those of them that are `lost`.
pub async fn measure(cluster: &mut Cluster) -> Result<Measures, Failure> {
    cluster.wait_until_quiet().await?;
    cluster.slow(true)?;
    let mut clients = JoinSet::new();
    for (number, client) in cluster.connections(CLIENTS, CALL_TIMEOUT).await?.iter().enumerate() {
        clients.spawn(update_until_failure(client.kv_client(), number));
    }
    tokio::time::sleep(LENGTH).await;

    // Cut the cards first, so that a flush in progress does not complete.
    let cut = Instant::now();
    cluster.media.iter().try_for_each(|medium| medium.cut_power())?;
    (0..cluster.len()).for_each(|index| cluster.end(index, sys::SIGKILL));
    let receipts: Receipts = clients.join_all().await.into_iter().flatten().collect();
    cluster.slow(false)?;
    for index in 0..cluster.len() {
        cluster.media[index].restore_power()?;
        cluster.launch(index)?;
    }
    cluster.wait_until_serves(0).await?;

    let mut client = cluster.connect(0, CALL_TIMEOUT).await?;
    let (mut acknowledged, mut lost) = (0, 0);
    for (key, receipts) in receipts {
        let found = client.get(key, None).await?.kvs().first().map_or(0, KeyValue::mod_revision);
        acknowledged += newer_than(0, &receipts, cut);
        lost += newer_than(found, &receipts, cut);
    }
    if acknowledged == 0 {
        return Err("no write was acknowledged before the power cut".into());
    }
    Ok([("acknowledged".into(), acknowledged as f64), ("lost".into(), lost as f64)].into())
}

/// Sums the results of several cuts. A median would hide a loss in one of them.
pub fn total(cuts: &[Measures]) -> Measures {
    let mut total = Measures::from([("cuts".into(), cuts.len() as f64)]);
    for (name, value) in cuts.iter().flatten() {
        *total.entry(name.clone()).or_default() += value;
    }
    total
}

/// Counts the acknowledged revisions after `found`. A process outlives its card for a moment, and
/// responses from that time do not count.
fn newer_than(found: i64, receipts: &[(i64, Instant)], cut: Instant) -> usize {
    receipts
        .iter()
        .filter(|(revision, received_at)| found < *revision && *received_at < cut)
        .count()
}

async fn update_until_failure(mut client: KvClient, number: usize) -> Receipts {
    let (mut random, mut receipts) = (Random::new(number as u64 + 1), Receipts::new());
    for object in (0..updates::OBJECTS).cycle() {
        let key = updates::key(number, object);
        let of_key = receipts.entry(key.clone()).or_default();
        let before = of_key.last().map_or(0, |(revision, _)| *revision);
        match updates::replace(&mut client, &key, random.object(1_024), before).await {
            Ok(Ok(revision)) => of_key.push((revision, Instant::now())),
            _ => break,
        }
    }
    receipts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_writes_are_acknowledged_before_the_cut_and_missing_after_it() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let receipts = [(3, at(1)), (8, at(2)), (12, at(3)), (15, at(5))];
        for (found, lost) in [(0, 3), (3, 2), (12, 0), (20, 0)] {
            assert_eq!(
                newer_than(found, &receipts, at(4)),
                lost,
                "with revision {found} in the store"
            );
        }
    }
}
