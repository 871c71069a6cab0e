//! Plain writes and reads, in a closed loop with a number of clients or in an open loop at a fixed
//! rate.

use std::time::{Duration, Instant};

use etcd_client::{Client, GetOptions};
use tokio::task::JoinSet;

use super::{Random, Recorder, histogram};
use crate::sys;

/// The number of keys that the clients write.
pub const KEYS: u64 = 10_000;
const PREFIX: &str = "/bench/";

/// Returns the key with this number.
pub fn key(number: u64) -> String {
    format!("{PREFIX}{number:012}")
}

/// Runs `clients` clients for `length`. Each writes values of `size` bytes, and starts a write as
/// soon as its previous one has finished.
pub async fn closed_loop(
    connections: &[Client],
    clients: usize,
    size: usize,
    length: Duration,
) -> Recorder {
    let recorder = Recorder::new();
    let mut tasks = JoinSet::new();
    for number in 0..clients {
        let client = connections[number % connections.len()].clone();
        tasks.spawn(write_repeatedly(client, recorder.clone(), number as u64 + 1, size));
    }
    recorder.run_for(length).await;
    tasks.join_all().await;
    recorder
}

async fn write_repeatedly(client: Client, recorder: Recorder, seed: u64, size: usize) {
    let mut random = Random::new(seed);
    let mut client = client.kv_client();
    while recorder.should_continue() {
        let key = key(random.next() % KEYS);
        let bytes = key.len() + size;
        let value = random.noise(size);
        let begin = Instant::now();
        match client.put(key, value, None).await {
            Ok(_) => recorder.succeeded("put", begin.elapsed(), bytes),
            Err(error) => {
                recorder.failed(&error);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Starts `rate` writes a second regardless of their results, round-robin over the connections. A
/// latency counts from when the write was due. Writes through connection `n` are recorded as
/// `put-n`.
pub async fn open_loop(connections: &[Client], rate: f64, length: Duration) -> Recorder {
    let recorder = Recorder::new().with_points();
    write_steadily(connections, rate, length, recorder.clone()).await;
    recorder
}

/// Writes like [`open_loop`] until the recorder is stopped or `length` has passed.
pub async fn write_steadily(
    connections: &[Client],
    rate: f64,
    length: Duration,
    recorder: Recorder,
) {
    let begin = Instant::now();
    let mut random = Random::new(1);
    let mut tasks = JoinSet::new();
    for number in 0.. {
        let due = begin + Duration::from_secs_f64(f64::from(number) / rate);
        if due > begin + length || !recorder.should_continue() {
            break;
        }
        // Tokio's sleeps end up to a millisecond late, which is half of what an isolated write
        // takes.
        tokio::time::sleep_until((due - Duration::from_millis(2)).into()).await;
        tokio::task::block_in_place(|| sys::sleep_until(due));
        let index = number as usize % connections.len();
        let mut client = connections[index].kv_client();
        let (key, value) = (key(random.next() % KEYS), random.noise(256));
        let recorder = recorder.clone();
        tasks.spawn(async move {
            let bytes = key.len() + value.len();
            match client.put(key, value, None).await {
                Ok(_) => recorder.succeeded(&format!("put-{index}"), due.elapsed(), bytes),
                Err(error) => recorder.failed(&error),
            }
        });
        while tasks.try_join_next().is_some() {}
    }
    tasks.join_all().await;
}

/// Returns the median latency of a call that needs neither a card nor another server. That is the
/// share of the network, TLS and gRPC in an isolated write.
pub async fn bare_call(
    connection: &Client,
    interval: Duration,
    length: Duration,
) -> Result<Duration, etcd_client::Error> {
    let mut client = connection.kv_client();
    let mut latencies = histogram();
    let begin = Instant::now();
    while begin.elapsed() < length {
        tokio::time::sleep_until((begin + interval * latencies.len() as u32).into()).await;
        let sent_at = Instant::now();
        client.get("nothing", Some(GetOptions::new().with_serializable())).await?;
        latencies.saturating_record(sent_at.elapsed().as_micros() as u64);
    }
    Ok(Duration::from_micros(latencies.value_at_quantile(0.5)))
}

/// Runs clients whose calls are one third writes and two thirds reads of every kind.
pub async fn mixed(connections: &[Client], clients: usize, length: Duration) -> Recorder {
    let recorder = Recorder::new();
    let mut tasks = JoinSet::new();
    for number in 0..clients {
        let client = connections[number % connections.len()].clone();
        tasks.spawn(run_mixed_client(client, recorder.clone(), number as u64 + 1));
    }
    recorder.run_for(length).await;
    tasks.join_all().await;
    recorder
}

async fn run_mixed_client(client: Client, recorder: Recorder, seed: u64) {
    let mut random = Random::new(seed);
    let mut client = client.kv_client();
    while recorder.should_continue() {
        let key = key(random.next() % KEYS);
        let choice = random.fraction();
        let begin = Instant::now();
        let (operation, bytes, done) = if choice < 0.05 {
            let options = GetOptions::new().with_prefix().with_limit(500);
            ("read-list", 0, client.get(PREFIX, Some(options)).await.map(drop))
        } else if choice < 0.35 {
            let options = GetOptions::new().with_serializable();
            ("read-serializable", 0, client.get(key, Some(options)).await.map(drop))
        } else if choice < 0.70 {
            ("read", 0, client.get(key, None).await.map(drop))
        } else {
            let bytes = key.len() + 256;
            ("put", bytes, client.put(key, random.object(256), None).await.map(drop))
        };
        match done {
            Ok(()) => recorder.succeeded(operation, begin.elapsed(), bytes),
            Err(error) => recorder.failed(&error),
        }
    }
}

/// Lists all keys with their values as `kubectl` does: in pages of 500, at the revision of the first.
pub async fn list_in_pages(connection: &Client) -> Result<(), etcd_client::Error> {
    let mut client = connection.kv_client();
    let mut start = Vec::from(PREFIX);
    let mut revision = None;
    loop {
        let options = GetOptions::new().with_range(key(KEYS)).with_limit(500);
        let page = client.get(start, Some(options.with_revision(revision.unwrap_or(0)))).await?;
        let Some(last) = page.kvs().last().filter(|_| page.more()) else { return Ok(()) };
        start = [last.key(), &[0]].concat();
        revision = revision.or(page.header().map(etcd_client::ResponseHeader::revision));
    }
}

/// Writes `count` new keys of `size` bytes as fast as possible.
pub async fn fill(connections: &[Client], count: u64, size: usize) -> Recorder {
    fill_with(connections, count, move |random| random.noise(size)).await
}

/// Writes `count` new keys with the values that `value` makes, as fast as possible.
pub async fn fill_with(
    connections: &[Client],
    count: u64,
    value: impl Fn(&mut Random) -> Vec<u8> + Copy + Send + 'static,
) -> Recorder {
    let recorder = Recorder::new();
    let mut tasks = JoinSet::new();
    let clients = 64;
    for number in 0..clients {
        let mut client = connections[number as usize % connections.len()].kv_client();
        let recorder = recorder.clone();
        tasks.spawn(async move {
            let mut random = Random::new(number + 1);
            for index in (number..count).step_by(clients as usize) {
                let value = value(&mut random);
                let (begin, size) = (Instant::now(), value.len());
                match client.put(key(index), value, None).await {
                    Ok(_) => recorder.succeeded("put", begin.elapsed(), size),
                    Err(error) => recorder.failed(&error),
                }
            }
        });
    }
    tasks.join_all().await;
    recorder
}
