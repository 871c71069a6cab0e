//! A large datastore under the unit's memory limit: lists, watches, a backup, a new member, an
//! import, a restore and a bulk delete. Also a burst of large objects on a slow card.
//!
//! `make test-memory` fills the whole quota. `make test` stores just enough that a response which
//! is built in memory would exceed [`LIST_MIB_MAX`].

use std::cell::RefCell;
use std::fs;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use k3s_server::limits::{MEMORY_MAX, QUOTA_BACKEND_BYTES};
use k3s_server::proto::etcdserverpb as pb;
use k3s_server::proto::mvccpb::{Event, KeyValue};
use k3s_server::testkit::Random;
use pb::kv_client::KvClient;
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::cgroup::Cgroup;
use crate::support::cluster::Cluster;
use crate::support::load::alone;
use crate::support::machine::Machine;
use crate::support::process::{CommandResult, behind};
use crate::support::wait::{until, until_within};

/// The variable with which `make test-memory` asks for the whole quota.
const FULL_QUOTA: &str = "FULL_QUOTA";

/// The limit of the anonymous memory while the server reads.
const LIST_MIB_MAX: u64 = 150;

/// The allocator's settings in the unit.
const MALLOC: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "131072"), ("MALLOC_TRIM_THRESHOLD_", "131072")];

const PREFIX: &str = "/registry/secrets/";
const END: &str = "/registry/secrets0";

/// The size of the API server's pages.
const PAGE_KEYS: i64 = 10_000;

/// The most keys that one write reads or deletes. A write must be applied within the request
/// timeout, which is too short for millions of keys. So many small objects still exceed
/// [`LIST_MIB_MAX`].
const WRITE_KEYS_MAX: usize = 200_000;

/// The objects in the datastore.
#[derive(Clone, Copy)]
struct Objects {
    count: usize,
    value_bytes: usize,
}

impl Objects {
    /// Returns objects of `bytes` in all, or of the whole quota if that is requested.
    fn new(bytes: usize, value_bytes: usize) -> Self {
        // The store's records and two copies of the key.
        const OVERHEAD_BYTES: usize = 152;
        let full = std::env::var_os(FULL_QUOTA).map(|_| QUOTA_BACKEND_BYTES as usize - (2 << 20));
        Self { count: full.unwrap_or(bytes) / (value_bytes + OVERHEAD_BYTES), value_bytes }
    }

    fn key(number: usize) -> Bytes {
        format!("{PREFIX}{number:08}").into()
    }

    /// Returns a value that names its key. Three quarters of it compress well.
    fn value(self, number: usize) -> Bytes {
        let mut value = Self::key(number).to_vec();
        value.extend(Random::new(number as u64).noise(self.value_bytes.min(4_096) / 4));
        value.resize(self.value_bytes.min(4_096), b' ');
        let mut value = value.repeat(self.value_bytes.div_ceil(value.len()));
        value.truncate(self.value_bytes);
        value.into()
    }

    /// Asserts that these are the objects from number `first` on, and returns the next number.
    fn check<'a>(self, first: usize, kvs: impl IntoIterator<Item = &'a KeyValue>) -> usize {
        kvs.into_iter().fold(first, |number, kv| {
            assert_eq!((&kv.key, kv.value.len()), (&Self::key(number), self.value_bytes));
            assert!(kv.value.starts_with(&kv.key), "{:?} has another key's value", kv.key);
            number + 1
        })
    }
}

/// The cgroup of one board.
struct Board(Cgroup);

impl Board {
    fn of(machine: &mut Machine) -> Self {
        let cgroup = Cgroup::with_memory_limit(MEMORY_MAX);
        machine.shell = Some(cgroup.enter().leak());
        machine.environment.extend(MALLOC);
        Self(cgroup)
    }

    /// Runs a command of k3s-server in the cgroup.
    fn run(&self, machine: &Machine, arguments: &[&str]) {
        let script = format!("{}\nexec \"$0\" \"$@\"", self.0.enter());
        let mut command = behind(&["/bin/sh", "-c", &script], &machine.program(arguments));
        let ran = CommandResult::of(command.envs(MALLOC));
        assert_eq!(ran.status, 0, "{}", ran.output());
    }

    /// Asserts that the kernel has killed nothing, and returns the anonymous memory of a step in
    /// MiB.
    fn survived(&self, step: &str) -> u64 {
        let mib = self.0.take_anonymous_peak() >> 20;
        println!("{step}: {mib} MiB of anonymous memory");
        assert_eq!(self.0.kills(), 0, "{step}");
        assert_ne!(mib, 0, "{step}: nothing ran in the cgroup");
        mib
    }

    fn has_read(&self, step: &str) {
        assert!(self.survived(step) <= LIST_MIB_MAX, "{step}");
    }
}

async fn kv(machine: &Machine) -> KvClient<Channel> {
    KvClient::new(machine.channel().await).max_decoding_message_size(usize::MAX)
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: PREFIX.into(), range_end: END.into(), ..Default::default() }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) });
    pb::TxnRequest { success: success.collect(), ..Default::default() }
}

/// Writes the objects in order, and returns the revision.
async fn fill(machine: &Machine, objects: Objects) -> i64 {
    let (mut kv, mut revision) = (kv(machine).await, 0);
    let together = (1_000_000 / objects.value_bytes).clamp(1, 128);
    for first in (0..objects.count).step_by(together) {
        let puts = (first..objects.count.min(first + together)).map(|number| {
            let (key, value) = (Objects::key(number), objects.value(number));
            Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
        });
        revision = kv.txn(txn(puts)).await.unwrap().into_inner().header.unwrap().revision;
    }
    revision
}

/// Lists all objects as the API server does when it starts.
async fn list_in_pages(machine: &Machine, objects: Objects) {
    let (mut kv, mut listed) = (kv(machine).await, 0);
    let mut request = pb::RangeRequest { limit: PAGE_KEYS, ..all() };
    while listed < objects.count {
        let page = kv.range(request.clone()).await.unwrap().into_inner();
        let left = objects.count - listed;
        assert_eq!(page.kvs.len(), left.min(PAGE_KEYS as usize));
        assert_eq!((page.count, page.more), (left as i64, page.kvs.len() < left));
        listed = objects.check(listed, &page.kvs);
        request.key = Objects::key(listed);
        request.revision = page.header.unwrap().revision;
    }
}

/// Starts a watch with previous values, as the API server does.
async fn watch(machine: &Machine, start_revision: i64) -> Streaming<pb::WatchResponse> {
    let pb::RangeRequest { key, range_end, .. } = all();
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client =
        WatchClient::new(machine.channel().await).max_decoding_message_size(usize::MAX);
    client.watch(stream::iter([create]).chain(stream::pending())).await.unwrap().into_inner()
}

/// Receives one event for each object, and checks the key-value that `pick` selects.
async fn receive(
    mut watch: Streaming<pb::WatchResponse>,
    objects: Objects,
    pick: fn(&Event) -> &Option<KeyValue>,
) {
    let mut received = 0;
    while received < objects.count {
        let events = watch.message().await.unwrap().unwrap().events;
        received =
            objects.check(received, events.iter().map(|event| pick(event).as_ref().unwrap()));
    }
}

/// Deletes all objects through `machine`: the first half one by one if they are large, and the rest
/// with ranges that return them.
async fn delete_all(machine: &Machine, objects: Objects) {
    let mut kv = kv(machine).await;
    let singles = if objects.value_bytes < 100_000 { 0 } else { objects.count / 2 };
    for number in 0..singles {
        let key = Objects::key(number);
        kv.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await.unwrap();
    }
    for first in (singles..objects.count).step_by(WRITE_KEYS_MAX) {
        let end = objects.count.min(first + WRITE_KEYS_MAX);
        let (key, range_end) = (Objects::key(first), Objects::key(end));
        let deleted = kv.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: true });
        assert_eq!(objects.check(first, &deleted.await.unwrap().into_inner().prev_kvs), end);
    }
}

/// Lists the objects with one range in a transaction that also writes.
async fn list_in_a_write(machine: &Machine, objects: Objects) {
    let count = objects.count.min(WRITE_KEYS_MAX);
    let range = pb::RangeRequest { range_end: Objects::key(count), ..all() };
    let put = pb::PutRequest { key: "other".into(), ..Default::default() };
    let request = txn([Request::RequestPut(put), Request::RequestRange(range)]);
    let mut done = kv(machine).await.txn(request).await.unwrap().into_inner();
    let Some(Response::ResponseRange(range)) = done.responses.remove(1).response else {
        panic!("the second response is no range")
    };
    assert_eq!(objects.check(0, &range.kvs), count);
}

/// Makes a backup, and returns its path.
fn back_up(machine: &Machine, to: &Path) -> String {
    machine.run(&["etcd-snapshot", "save"]);
    let made = fs::read_dir(machine.db_dir().join("backups")).unwrap().map(Result::unwrap);
    let mut made = made.filter(|file| file.file_name().to_string_lossy().starts_with("on-demand"));
    fs::rename(made.next().unwrap().path(), to).unwrap();
    to.to_str().unwrap().to_owned()
}

/// Turns the backup into a new datastore with this command, and checks that it has every object.
async fn load(command: &[&str], objects: Objects) {
    // The cgroup is declared first, so that it is removed after the server has ended.
    let board;
    // An import refuses data that would nearly fill the quota.
    let quota = format!("etcd-arg: [quota-backend-bytes={}]\n", 2 * QUOTA_BACKEND_BYTES);
    let mut machine = Machine::configured("pi-1", &format!("token: a-long-random-text\n{quota}"));
    machine.set(&format!("data-dir: {}\n", machine.dir.join("k3s").display()));
    board = Board::of(&mut machine);
    board.run(&machine, command);
    machine.up();
    let count = pb::RangeRequest { count_only: true, ..all() };
    let found = kv(&machine).await.range(count).await.unwrap().into_inner();
    assert_eq!(found.count, objects.count as i64);
    board.survived(command[0]);
    machine.stop();
}

async fn serves_within_the_limit(objects: Objects) {
    let (first, second);
    let mut cluster = Cluster::empty();
    let dir = tempfile::tempdir().unwrap();
    let machine = cluster.add();
    first = Board::of(machine);
    machine.configure("cluster-init: true\ntoken: a-long-random-text\n");
    machine.up();
    let filled = fill(machine, objects).await;
    first.survived("fill");

    join_all([(); 3].map(|()| list_in_pages(machine, objects))).await;
    first.has_read("three lists in pages");
    list_in_a_write(machine, objects).await;
    first.has_read("a list without a limit in a transaction");
    receive(watch(machine, 1).await, objects, |event| &event.kv).await;
    first.has_read("a watch that catches up");
    let backup = back_up(machine, &dir.path().join("backup.db"));
    first.has_read("a backup");

    cluster.add();
    let [machine, joining] = &mut cluster.machines[..] else { unreachable!() };
    second = Board::of(joining);
    joining.configure(&joining.joining(machine));
    joining.start();
    until_within(Duration::from_hours(1), "the new member is ready", || {
        joining.has_ended() || joining.get("/readyz").starts_with("HTTP/1.1 200")
    });
    first.survived("sending to a new member");
    second.survived("a new member");

    let live = receive(watch(joining, filled + 1).await, objects, |event| &event.prev_kv);
    tokio::join!(live, delete_all(joining, objects));
    receive(watch(machine, filled + 1).await, objects, |event| &event.prev_kv).await;
    first.survived("deletes with previous values on the leader");
    second.survived("deletes with previous values on the follower");
    let token = format!("--token={}", cluster.machines[0].token());
    cluster.stop();

    load(&["import", &backup, &token], objects).await;
    load(&["restore", &backup, "--yes", &token], objects).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_large_objects_are_served_within_the_memory_limit() {
    alone();
    serves_within_the_limit(Objects::new(140 << 20, 1_000_000)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_small_objects_are_served_within_the_memory_limit() {
    alone();
    serves_within_the_limit(Objects::new(24 << 20, 1_000)).await;
}

/// The limit of the anonymous memory while entries wait for a card.
const BACKLOG_MIB_MAX: u64 = 150;

/// A burst that exceeds [`BACKLOG_MIB_MAX`]. It compresses so well that it causes no checkpoint, and
/// stays in the log.
const BURST: Objects = Objects { count: 144, value_bytes: 1_400_000 };

/// A tracer that delays the system calls of one of a server's threads, until it is dropped.
struct SlowThread(Child);

impl SlowThread {
    fn of(machine: &Machine, name: &str, calls: &str, delay: Duration) -> Self {
        let threads = fs::read_dir(format!("/proc/{}/task", machine.pid())).unwrap();
        let read = |thread: &Path, file| fs::read_to_string(thread.join(file)).unwrap_or_default();
        let mut threads = threads.map(|thread| thread.unwrap().path());
        let thread = threads.find(|thread| read(thread, "comm").trim() == name).expect(name);
        let mut strace = Command::new("strace");
        strace.args(["-qq", "-o", "/dev/null", "-p"]).arg(thread.file_name().unwrap());
        strace.arg(format!("--inject={calls}:delay_enter={}", delay.as_micros()));
        let slow = Self(strace.spawn().expect("strace"));
        until("strace has attached", || !read(&thread, "status").contains("TracerPid:\t0\n"));
        slow
    }
}

impl Drop for SlowThread {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_entries_that_wait_to_be_applied_take_bounded_memory() {
    let boards = RefCell::new(Vec::new());
    let mut cluster = Cluster::with(2, "", |machine| boards.borrow_mut().push(Board::of(machine)));
    let leader = cluster.leader();
    let survived = |step| boards.borrow()[1 - leader].survived(step);
    cluster.machines.swap(0, leader);
    let [leader, follower] = &mut cluster.machines[..] else { unreachable!() };

    let stall = SlowThread::of(follower, "state-drain", "pwrite64", Duration::from_hours(1));
    let revision = fill(leader, BURST).await;
    assert!(survived("a follower whose state is stalled") <= BACKLOG_MIB_MAX);
    assert!(follower.status().await.header.unwrap().revision < revision / 2);

    follower.signal(nix::sys::signal::Signal::SIGKILL);
    drop(stall);
    follower.ended();
    follower.up();
    assert!(survived("the replay at a start") <= BACKLOG_MIB_MAX);
    list_in_pages(follower, BURST).await;
}
