//! Fuzzes `wal verify` and `wal dump` with the damaged log of a stopped node.

use std::fs;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use k3s_server::command::Command;
use k3s_server::env::host;
use k3s_server::mvcc::{DrainOn, Store};
use k3s_server::proto::etcdserverpb as pb;
use k3s_server::raft::storage::checkpoint::CheckpointPolicy;
use k3s_server::raft::transport::NoPeers;
use k3s_server::raft::{Member, Node, NodeOptions, NodeParts};
use k3s_server::testkit::wait;
use k3s_server::types::{ByteCount, ClusterId, NodeId};
use k3s_server::wal::format::BLOCK;
use k3s_server::wal::{self, Wal};
use k3s_server::{data_dir, mvcc};

use super::memory::Files;
use super::wal::{archive, unpack};

/// The number of blocks in a slot, which is enough for all frames of the seed log.
const SLOT_BLOCKS: usize = 64;

/// Returns the log of a real node as two seeds: one plain, and one whose checksums are recomputed
/// after mutation.
pub fn seeds() -> Vec<Vec<u8>> {
    static LOG: OnceLock<Files> = OnceLock::new();
    let log = LOG.get_or_init(|| wait(write_real_log()));
    vec![archive(log, 0), archive(log, 1)]
}

async fn write_real_log() -> Files {
    let dir = tempfile::tempdir().unwrap();
    let env = host::env();
    let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    let store = Store::open(&env, &dir.path().join("state.redb"), &options).unwrap();
    let identity = wal::LogIdentity { cluster: ClusterId::new(0xc1), node: NodeId::new(0x11) };
    let options = wal::WalOptions {
        segment_bytes: (SLOT_BLOCKS * BLOCK) as u64,
        slots_min: 1,
        ..wal::WalOptions::default()
    };
    let log = dir.path().join("wal");
    let (wal, _, writer) = Wal::open(&env, &log, identity, options).await.unwrap();
    writer.spawn_thread().unwrap();
    let member = Member { id: identity.node, name: "pi-1".to_owned(), ..Member::default() };
    let parts = NodeParts {
        env,
        cluster: identity.cluster,
        member: member.clone(),
        wal,
        store,
        followers: vec![],
        transport: Arc::new(NoPeers),
        led_to: None,
    };
    let second = Duration::from_secs(1);
    let checkpoint =
        CheckpointPolicy { interval: 300 * second, log_bytes: ByteCount::new(1 << 24) };
    let options = NodeOptions {
        heartbeat: second / 2,
        election_min: 2 * second,
        election_max: 4 * second,
        learner_silent_max: k3s_server::limits::LEARNER_SILENT_MAX,
        checkpoint,
    };
    let node = Node::start(parts, &options).await.unwrap();
    node.bootstrap(&member).await.unwrap();
    node.elect_if_alone().await.unwrap();
    for n in 0..20_u8 {
        let put = pb::PutRequest {
            key: Bytes::from(vec![b'k', n % 5]),
            value: Bytes::from(vec![n; 100]),
            ..Default::default()
        };
        node.propose(Command::Put(put), Instant::now() + 20 * second).await.unwrap();
    }
    node.stop().await.unwrap();
    drop(node);
    let name = |path: &Path| Path::new("wal").join(path.file_name().unwrap());
    let files = fs::read_dir(&log).unwrap().map(|entry| entry.unwrap().path());
    files.map(|path| (name(&path), fs::read(&path).unwrap())).collect()
}

/// Checks that both commands produce output or an error, and that neither changes the directory.
pub fn run(input: &[u8]) {
    let files = unpack(input, SLOT_BLOCKS);
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("wal")).unwrap();
    for (path, bytes) in &files {
        fs::write(dir.path().join(path), bytes).unwrap();
    }
    for json in [false, true] {
        let mut out = Vec::new();
        let verified = data_dir::verify(dir.path(), json, &mut out);
        assert!(verified.is_err() || !out.is_empty(), "verify printed nothing");
        let mut out = Vec::new();
        let dumped = data_dir::dump(dir.path(), json, &mut out);
        if let Err(error) = &dumped {
            assert!(!error.to_string().is_empty());
        }
        if json {
            for line in out.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                drop(serde_json::from_slice::<serde_json::Value>(line).expect("a line of JSON"));
            }
        }
    }
    for (path, bytes) in &files {
        assert!(fs::read(dir.path().join(path)).unwrap() == *bytes, "inspection changed the log");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "inspection left a file behind");
}
