//! Tests that a running node applies a token rotation from the log.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{AuthorityHash, Token, rotation};
use crate::pki::{CertificateOwner, Names, Pki};
use k3s_server_base::env::{BoxFuture, Env, host};
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::testkit::{FaultDisk, SeededEntropy};
use k3s_server_base::types::{ByteCount, ClusterId, NodeId};
use k3s_server_raft::storage::checkpoint::CheckpointPolicy;
use k3s_server_raft::test_network::TestNetwork;
use k3s_server_raft::{Member, Node, NodeOptions, NodeParts};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{self, DrainOn, Store};
use k3s_server_store::wal::{self, Wal};

const DIR: &str = "/data";
const SECOND: Duration = Duration::from_secs(1);
const OWNER: CertificateOwner =
    CertificateOwner { cluster: ClusterId::new(0xc1), node: NodeId::new(1) };

async fn single_voter(env: &Env) -> Node {
    let CertificateOwner { cluster, node } = OWNER;
    let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Task };
    let store = Store::open(env, &Path::new(DIR).join("state.redb"), &options).unwrap();
    let options = wal::WalOptions {
        segment_bytes: 256 << 10,
        slots_min: 2,
        slots_max: 4,
        fill_pause: Duration::ZERO,
        ..wal::WalOptions::default()
    };
    let (identity, log) = (wal::LogIdentity { cluster, node }, Path::new(DIR).join("wal"));
    let (wal, _, writer) = Wal::open(env, &log, identity, options).await.unwrap();
    tokio::spawn(writer.run());
    store.settled().await.unwrap();
    let member = Member { id: node, name: "pi-1".into(), ..Member::default() };
    let parts = NodeParts {
        env: env.clone(),
        cluster,
        member: member.clone(),
        wal,
        store,
        followers: vec![],
        transport: TestNetwork::new(7).transport(node),
        led_to: None,
    };
    let options = NodeOptions {
        heartbeat: SECOND / 2,
        election_min: SECOND,
        election_max: SECOND * 3 / 2,
        learner_silent_max: limits::LEARNER_SILENT_MAX,
        checkpoint: CheckpointPolicy {
            interval: limits::CHECKPOINT_INTERVAL,
            log_bytes: ByteCount::new(limits::CHECKPOINT_LOG_BYTES),
        },
    };
    let node = Node::start(parts, &options).await.unwrap();
    node.bootstrap(&member).await.unwrap();
    node.elect_if_alone().await.unwrap();
    node
}

async fn put(node: &Node, key: &'static [u8], value: Vec<u8>) {
    let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    let deadline = (tokio::time::Instant::now() + 10 * SECOND).into_std();
    node.propose(Command::Put(request), deadline).await.unwrap();
}

/// Only the log advances here, and that does not wake a receiver of the node's status.
#[tokio::test(start_paused = true)]
async fn server_that_starts_with_unapplied_entries_applies_a_rotation() {
    let disk = FaultDisk::with_dir(Path::new(DIR));
    let entropy = Arc::new(SeededEntropy::new(1));
    let env = Env { disk: Arc::new(disk.clone()), entropy, ..host::env() };
    let node = single_voter(&env).await;
    put(&node, b"a", b"0".into()).await;
    let tls = Path::new(DIR).join("tls");
    let (pki, _) = Pki::establish(&env, &tls, OWNER, &Names::loopback()).await.unwrap();
    let [old, new] = ["the-first-password", "the-second-password"]
        .map(|text| Token::parse(text).unwrap().password);
    let authority = AuthorityHash::of(pki.authority_pem().as_bytes());
    let key = pki.authority_key_pem().unwrap().unwrap();
    let sealed = rotation::seal(&*env.entropy, &key, authority, &new);
    let current = rotation::Current::new(old);
    let follower = rotation::Follower { dir: DIR.into(), pki, current: current.clone() };

    disk.set_sync_delay(Some(Arc::new(|_: &Path| -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(SECOND))
    })));
    let starts = async {
        tokio::time::sleep(SECOND / 2).await;
        assert!(node.status().applied < node.status().last_index);
        tokio::spawn(follower.follow(node.clone()));
    };
    tokio::join!(put(&node, b"a", b"1".into()), starts);
    put(&node, rotation::KEY, sealed).await;

    tokio::time::sleep(30 * SECOND).await;
    assert!(current.password().equals(&new));
}

#[tokio::test(start_paused = true)]
async fn full_card_ends_the_previous_token_at_once_and_stores_the_new_one_later() {
    let dir = Path::new(DIR);
    let disk = FaultDisk::with_dir(dir);
    let env = disk.env();
    let node = single_voter(&env).await;
    let (pki, _) = Pki::establish(&env, &dir.join("tls"), OWNER, &Names::loopback()).await.unwrap();
    let authority = AuthorityHash::of(pki.authority_pem().as_bytes());
    let old = super::establish(&env, dir, None, authority).await.unwrap().password;
    let new = Token::parse("the-second-password").unwrap().password;
    let key = pki.authority_key_pem().unwrap().unwrap();
    put(&node, rotation::KEY, rotation::seal(&*env.entropy, &key, authority, &new)).await;
    tokio::time::sleep(10 * SECOND).await;
    let stored = || super::load(&env, dir).unwrap().unwrap().password;

    disk.set_free(0);
    let current = rotation::Current::new(old.clone());
    let follower = rotation::Follower { dir: DIR.into(), pki, current: current.clone() };
    tokio::spawn(follower.follow(node.clone()));
    tokio::time::sleep(10 * SECOND).await;
    assert!(current.password().equals(&new));
    assert!(stored().equals(&old));

    disk.set_free(1 << 20);
    tokio::time::sleep(10 * SECOND).await;
    assert!(stored().equals(&new));
    assert!(super::former(&env, dir)[0].equals(&old));
}
