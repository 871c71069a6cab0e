//! A file system that fills up under a running server, and one that becomes read-only.
//!
//! The tests use a real ext4 on a loop device, because a fake would not reproduce delayed
//! allocation and write-back errors.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use k3s_server::proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;
use prost::Message;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::Options;
use crate::support::client;
use crate::support::events::EventId;
use crate::support::load::alone;
use crate::support::machine::Machine;
use crate::support::require;

/// The timeout for the server to notice a change of the free space.
const TIMEOUT: Duration = Duration::from_secs(30);

const VALUE_BYTES: usize = 256 << 10;

/// A file system on a loop device.
struct Card {
    dir: tempfile::TempDir,
    mounted: bool,
}

/// Enough for the log, the ballast, and the free space that the server requires.
const CARD_BYTES: u64 = 320 << 20;

impl Card {
    fn make() -> Result<Self, String> {
        require::root();
        let mut card = Self { dir: tempfile::tempdir().unwrap(), mounted: false };
        let image = card.dir.path().join("card.img");
        fs::File::create(&image).unwrap().set_len(CARD_BYTES).unwrap();
        run("mkfs.ext4", &["-q", "-F", "-m", "0", text(&image)])?;
        fs::create_dir(card.mount_point()).unwrap();
        run("mount", &["-o", "loop,noatime", text(&image), text(&card.mount_point())])?;
        card.mounted = true;
        Ok(card)
    }

    fn mount_point(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }
}

impl Drop for Card {
    fn drop(&mut self) {
        if self.mounted {
            // The server may not have exited completely yet.
            let unmounted = run("umount", &["--lazy", text(&self.mount_point())]);
            if !std::thread::panicking() {
                unmounted.expect("a card that stays mounted fills /tmp");
            }
        }
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn run(program: &str, arguments: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

/// Configures a server with its data on the card, and with the log and ballast sizes of a release.
fn on(card: &Card) -> Machine {
    let mut server = Machine::like_etcd(&Options::default());
    server.insert(card.mount_point().join("db"));
    server.real_timings = true;
    server
}

async fn put(channel: &Channel, key: u32) -> Result<(), Status> {
    let value = vec![key as u8; VALUE_BYTES].into();
    let put = pb::PutRequest { key: name(key), value, ..Default::default() };
    client::call(channel, "/etcdserverpb.KV/Put", put.encode_to_vec().into()).await.map(drop)
}

async fn small_put(channel: &Channel) -> Result<(), Status> {
    let put = pb::PutRequest { key: Bytes::from_static(b"small"), ..Default::default() };
    client::call(channel, "/etcdserverpb.KV/Put", put.encode_to_vec().into()).await.map(drop)
}

async fn delete(channel: &Channel, key: u32) -> Result<(), Status> {
    let delete = pb::DeleteRangeRequest { key: name(key), ..Default::default() };
    let path = "/etcdserverpb.KV/DeleteRange";
    client::call(channel, path, delete.encode_to_vec().into()).await.map(drop)
}

fn name(key: u32) -> Bytes {
    format!("key-{key:06}").into()
}

/// Returns whether the key exists with its expected value.
async fn has(channel: &Channel, key: u32) -> bool {
    let get = pb::RangeRequest { key: name(key), ..Default::default() };
    let path = "/etcdserverpb.KV/Range";
    let found = client::call(channel, path, get.encode_to_vec().into()).await.unwrap();
    let found = pb::RangeResponse::decode(found).unwrap();
    found.kvs.len() == 1 && found.kvs[0].value == vec![key as u8; VALUE_BYTES]
}

/// Fills the file system until at most `leave` bytes are free, including space that the server
/// releases meanwhile.
fn fill(card: &Card, leave: u64) -> PathBuf {
    let path = card.mount_point().join("filler");
    let mut file = fs::File::create(&path).unwrap();
    let chunk = vec![7; 256 << 10];
    let free = || {
        let found = statvfs(&card.mount_point()).unwrap();
        found.blocks_available() * found.fragment_size()
    };
    while leave < free() && file.write_all(&chunk).is_ok() {}
    // With delayed allocation, an error may appear only at write-back.
    drop(run("sync", &["-f", text(&card.mount_point())]));
    path
}

async fn twenty_keys(channel: &Channel) -> Vec<u32> {
    for key in 0..20 {
        put(channel, key).await.unwrap();
    }
    (0..20).collect()
}

/// Starts a server on the card, checks that it has all these keys, and stops it.
async fn has_all(card: &Card, kept: &[u32]) {
    let mut server = on(card).started();
    let channel = server.channel().await;
    for key in kept {
        assert!(has(&channel, *key).await, "{key} was acknowledged and is gone");
    }
    drop(channel);
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_nearly_full_disk_refuses_writes_until_space_is_freed() {
    alone();
    let card = Card::make().expect("a file system on a loop device");
    let mut server = on(&card).started();
    let channel = server.channel().await;
    let mut kept = twenty_keys(&channel).await;

    let filler = fill(&card, 16 << 20);
    let deadline = Instant::now() + TIMEOUT;
    let refused = loop {
        // The puts are small, so that the remaining space lasts until the server checks it.
        match small_put(&channel).await {
            Ok(()) => assert!(Instant::now() < deadline, "16 MiB are enough for a server"),
            Err(status) => break status,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };

    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}: {}", server.printed());
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    all_are_refused_at_once(&channel).await;
    for key in &kept {
        assert!(has(&channel, *key).await, "{key} was acknowledged and is gone");
    }
    // Deletes are still accepted, because they free space.
    delete(&channel, kept.remove(0)).await.unwrap();

    // Writes work again once there is free space and the alarm is disarmed, as with etcd.
    fs::remove_file(filler).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    let next = kept.last().unwrap() + 1;
    while let Err(status) = disarm_and_put(&channel, next).await {
        assert!(Instant::now() < deadline, "{status}: {}", server.printed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    kept.push(next);

    drop(channel);
    server.stop();
    has_all(&card, &kept).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_full_disk_gets_the_unused_space_of_the_state_file_back() {
    alone();
    let card = Card::make().expect("a file system on a loop device");
    let mut server = on(&card).started();
    let channel = server.channel().await;
    let mut kv = pb::kv_client::KvClient::new(channel.clone());
    // The value does not compress, so each revision takes its size on the card.
    let value = k3s_server::testkit::Random::new(1).noise(1_000_000).into();
    let large = pb::PutRequest { key: "large".into(), value, ..Default::default() };
    let mut revision = 0;
    for _ in 0..115 {
        revision = kv.put(large.clone()).await.unwrap().into_inner().header.unwrap().revision;
    }
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    // A stop writes all buffered pages, so that the file grows no further.
    server.stop();
    server.up();
    let channel = server.channel().await;

    fill(&card, 24 << 20);

    let state = server.db_dir().join("state.redb");
    server.wait_until("defragments", |_| fs::metadata(&state).unwrap().len() < 16 << 20);
    let deadline = Instant::now() + TIMEOUT;
    while let Err(status) = small_put(&channel).await {
        assert!(Instant::now() < deadline, "{status}: {}", server.printed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    server.stop();
}

/// Without a free block, acknowledged writes cannot move from the log to the state. The server may
/// exit, but it must not lose them.
#[tokio::test(flavor = "multi_thread")]
async fn as_root_card_without_a_single_free_block_loses_nothing() {
    alone();
    let card = Card::make().expect("a file system on a loop device");
    let mut server = on(&card).started();
    let channel = server.channel().await;
    let mut kept = twenty_keys(&channel).await;

    let filler = fill(&card, 0);
    // Puts must be refused before the alarm has passed through the log. Otherwise they fill the log
    // and time out.
    let refused = keep_putting(&channel, &mut kept).await;
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}: {}", server.printed());
    all_are_refused_at_once(&channel).await;
    let deadline = Instant::now() + TIMEOUT;
    while server.logged(EventId::Stopping).is_empty() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    server.signal(Signal::SIGTERM);
    let (status, printed) = server.ended();
    assert!(!printed.contains("panicked"), "{printed}");
    if status != 0 {
        assert_eq!(status, 1, "{printed}");
        for words in ["No space left on device", "fix: "] {
            assert!(printed.contains(words), "expected {words:?} in:\n{printed}");
        }
    }
    fs::remove_file(filler).unwrap();
    has_all(&card, &kept).await;
}

/// Sends many large puts at once. Each must be refused without waiting for the disk.
async fn all_are_refused_at_once(channel: &Channel) {
    const AT_ONCE: Duration = Duration::from_secs(3);
    let puts = (0..32).map(|key| tokio::time::timeout(AT_ONCE, put(channel, 1_000 + key)));
    for refused in futures_util::future::join_all(puts).await {
        let refused = refused.expect("a put waits for a full card").unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    }
}

/// Sends puts until the server refuses one, and returns that status.
async fn keep_putting(channel: &Channel, kept: &mut Vec<u32>) -> Status {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let key = kept.last().unwrap() + 1;
        match put(channel, key).await {
            Ok(()) => kept.push(key),
            Err(status) => return status,
        }
        assert!(Instant::now() < deadline, "{} writes of 256 KiB on a full card", kept.len());
    }
}

async fn disarm_and_put(channel: &Channel, key: u32) -> Result<(), Status> {
    const DEACTIVATE: i32 = 2;
    const NOSPACE: i32 = 1;
    let disarm = pb::AlarmRequest { action: DEACTIVATE, member_id: 0, alarm: NOSPACE };
    let path = "/etcdserverpb.Maintenance/Alarm";
    client::call(channel, path, disarm.encode_to_vec().into()).await?;
    put(channel, key).await
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_card_that_is_read_only_is_named() {
    let card = Card::make().expect("a file system on a loop device");
    let mut server = on(&card).started();
    let channel = server.channel().await;
    put(&channel, 1).await.unwrap();
    server.stop();

    run("mount", &["-o", "remount,ro", text(&card.mount_point())]).unwrap();
    let refused = server.try_start(&[]);
    let printed = refused.output();
    assert_eq!(refused.status, 1, "{printed}");
    for words in ["Read-only file system", "fix: ", text(&card.mount_point())] {
        assert!(printed.contains(words), "expected {words:?} in:\n{printed}");
    }
    assert!(!printed.contains("panicked"), "{printed}");

    run("mount", &["-o", "remount,rw", text(&card.mount_point())]).unwrap();
    let mut server = on(&card).started();
    assert!(has(&server.channel().await, 1).await);
    server.stop();
}
