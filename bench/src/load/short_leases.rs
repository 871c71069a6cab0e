//! Simulates load balancers that hold a Lease of a few seconds, and counts their late renewals.

use std::time::{Duration, Instant};

use etcd_client::Client;
use tokio::task::JoinSet;

use super::kubernetes::Object;
use super::{Random, Recorder};
use crate::measures::Measures;

/// The timings of a leader election with client-go.
#[derive(Clone, Copy)]
pub struct Election {
    lease_seconds: u8,
    /// The time after which the holder gives up, unless its renewal has succeeded.
    renew_deadline: Duration,
    /// The time from the end of one renewal to the start of the next.
    retry_period: Duration,
}

/// The example in the manual of Cilium's L2 announcements.
const CILIUM_EXAMPLE: Election = Election {
    lease_seconds: 3,
    renew_deadline: Duration::from_secs(1),
    retry_period: Duration::from_millis(200),
};

const CILIUM_DEFAULT: Election = Election {
    lease_seconds: 15,
    renew_deadline: Duration::from_secs(5),
    retry_period: Duration::from_secs(2),
};

pub const KUBE_VIP: Election = Election {
    lease_seconds: 5,
    renew_deadline: Duration::from_secs(3),
    retry_period: Duration::from_secs(1),
};

pub const ALL: [Election; 3] = [CILIUM_EXAMPLE, KUBE_VIP, CILIUM_DEFAULT];

/// The size of a Lease's metadata, most of which are its managed fields.
const METADATA_BYTES: usize = 400;

impl Election {
    fn operation(self) -> String {
        format!("lease_{}s", self.lease_seconds)
    }

    /// Returns the Lease as the API server stores it, as far as its duration is concerned.
    fn stored_lease(self, random: &mut Random) -> Vec<u8> {
        let metadata = field(1, &random.object(METADATA_BYTES));
        let spec = field(2, &[&field(1, b"holder")[..], &[0x10, self.lease_seconds]].concat());
        [&b"k8s\0"[..], &field(2, &[metadata, spec].concat())].concat()
    }
}

/// Encodes a protobuf field that has a length.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    let mut length = content.len();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
    bytes.extend_from_slice(content);
    bytes
}

/// Starts the holder of each election, which runs until the recorder stops it.
pub fn spawn(elections: &[Election], connections: &[Client], recorder: &Recorder) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for (election, client) in elections.iter().zip(connections.iter().cycle()) {
        tasks.spawn(hold(*election, client.clone(), recorder.clone()));
    }
    tasks
}

async fn hold(election: Election, client: Client, recorder: Recorder) {
    let mut client = client.kv_client();
    let mut random = Random::new(election.lease_seconds.into());
    let operation = election.operation();
    let mut lease = Object::new(format!("/registry/leases/kube-system/{operation}"), 0);

    while recorder.pause_until(Instant::now() + election.retry_period).await {
        let value = election.stored_lease(&mut random);
        lease.write(&mut client, &recorder, &operation, value, None).await;
    }
}

/// Returns the number of renewals of each lease, how many of them were late, and their latencies.
pub fn measures(recorder: &Recorder) -> Measures {
    let tally = recorder.tally();
    let mut measures = Measures::new();

    for election in ALL {
        let operation = election.operation();
        let Some(latencies) = tally.latencies.get(&operation) else { continue };
        let in_time = latencies.count_between(0, election.renew_deadline.as_micros() as u64);
        for (name, value) in [
            ("renewals", latencies.len() as f64),
            ("late", (latencies.len() - in_time) as f64),
            ("p50_ms", latencies.value_at_quantile(0.5) as f64 / 1e3),
            ("max_ms", latencies.max() as f64 / 1e3),
        ] {
            measures.insert(format!("{operation}_{name}"), value);
        }
    }
    measures
}
