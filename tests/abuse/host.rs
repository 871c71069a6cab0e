//! A server under abuse, and a well-behaved client that records its acknowledged writes.

use std::collections::BTreeMap;
use std::time::Duration;

use k3s_server::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use tonic::transport::Channel;

use crate::support::events::EventId;
use crate::support::machine::Machine;
use crate::support::{Endpoint, Options};

/// The time limit of the well-behaved client's requests.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);

/// The memory limit under any abuse. An idle server of this build uses 30 MiB.
const RSS_MIB_MAX: u64 = 192;

pub struct Host {
    machine: Machine,
    endpoint: Endpoint,
    channel: Channel,
    written: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Host {
    /// Starts a server with plain HTTP/2, for tests that are not about TLS.
    pub async fn plain() -> Self {
        Self::start(&Options::default()).await
    }

    /// Starts a server with TLS, as in production.
    pub async fn with_tls() -> Self {
        Self::start(&Options { tls: true, ..Options::default() }).await
    }

    /// Starts a server. This blocks the test's thread on purpose: the kernel kills a server when
    /// the thread that started it ends.
    pub async fn start(options: &Options) -> Self {
        let machine = Machine::like_etcd(options).started();
        let (endpoint, channel) = (machine.endpoint(), machine.channel().await);
        let mut host = Self { machine, endpoint, channel, written: BTreeMap::new() };
        host.write("before", "any abuse").await;
        host
    }

    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Writes a key, and records it for the later checks.
    pub async fn write(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        let (key, value) = (key.into(), value.into());
        let put = pb::PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..Default::default()
        };
        let answer = tokio::time::timeout(RESPONSE_TIME_MAX, self.kv().put(put)).await;
        answer.expect("an answer in time").expect("an ordinary put");
        self.written.insert(key, value);
    }

    /// Asserts that the server accepts writes, has every acknowledged write, stays within its
    /// memory limit, and has not panicked.
    pub async fn assert_healthy(&mut self) {
        self.write(format!("after-{}", self.written.len()), "abuse").await;
        self.has_everything().await;
        let rss = self.rss_mib();
        assert!(rss <= RSS_MIB_MAX, "{rss} MiB, expected at most {RSS_MIB_MAX}");
        self.has_not_panicked();
    }

    async fn has_everything(&self) {
        for (key, value) in &self.written {
            let range = pb::RangeRequest { key: key.clone().into(), ..Default::default() };
            let answer = tokio::time::timeout(RESPONSE_TIME_MAX, self.kv().range(range)).await;
            let found = answer.expect("an answer in time").expect("an ordinary get").into_inner();
            let found: Vec<_> = found.kvs.iter().map(|kv| &kv.value[..]).collect();
            assert!(found == [&value[..]], "lost {}", key.escape_ascii());
        }
    }

    /// Runs a future while the server's process is stopped, as it would be on an overloaded board.
    pub async fn frozen<T>(&self, meanwhile: impl Future<Output = T>) -> T {
        self.machine.pause();
        let result = meanwhile.await;
        self.machine.resume();
        result
    }

    /// Waits until the server has logged an event that contains all of `data`.
    pub fn wait_for(&mut self, event: EventId, data: &[&str]) {
        self.machine.wait_for_with(event, data);
    }

    /// Kills and restarts the server, and checks that it has every acknowledged write.
    pub async fn survives_a_kill(mut self) {
        self.has_not_panicked();
        self.machine.kill();
        self.machine.up();
        self.channel = self.machine.channel().await;
        self.has_everything().await;
        self.stops().await;
    }

    /// Stops the server, which must exit with status 0.
    pub async fn stops(mut self) {
        drop(self.channel);
        self.machine.stop();
    }

    pub fn rss_mib(&self) -> u64 {
        self.machine.usage().rss_kib / 1024
    }

    fn has_not_panicked(&self) {
        let printed = self.machine.printed();
        assert!(!printed.contains("panicked"), "{printed}");
    }
}
