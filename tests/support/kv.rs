//! A blocking etcd client inside the test process, for writes, reads and polling.
//!
//! It costs far less than starting `etcdctl`, and follows the same rules: it waits for a
//! connection, verifies the server's name, repeats a read that the server refuses as unavailable,
//! and never repeats a write.

use std::fs::File;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use k3s_server::proto::etcdserverpb as pb;
use nix::sched::{CloneFlags, setns};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{Endpoint, client, wait};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const BACKOFF: Duration = Duration::from_millis(25);
const READ_ATTEMPTS: u32 = 100;

/// A client of one server. Each request uses a new connection.
#[derive(Clone, Debug)]
pub struct Kv {
    pub endpoint: Endpoint,
    /// A process in whose network namespace the client runs.
    pub network: Option<u32>,
}

impl Kv {
    pub fn put(&self, key: &str, value: &str) -> Result<(), String> {
        self.put_bytes(key, value.as_bytes())
    }

    pub fn put_bytes(&self, key: &str, value: &[u8]) -> Result<(), String> {
        let value = Bytes::copy_from_slice(value);
        let request = pb::PutRequest { key: bytes(key), value, ..Default::default() };
        self.send(1, async |channel| KvClient::new(channel).put(request.clone()).await).map(drop)
    }

    /// Deletes a key, and returns the revision after that. Repeating it does no harm.
    pub fn delete(&self, key: &str) -> Result<i64, String> {
        let request = pb::DeleteRangeRequest { key: bytes(key), ..Default::default() };
        let delete = async |channel| KvClient::new(channel).delete_range(request.clone()).await;
        Ok(self.send(READ_ATTEMPTS, delete)?.header.map_or(0, |header| header.revision))
    }

    /// Reads a key linearizably. Returns its trimmed value, or an empty string if it is missing.
    pub fn value(&self, key: &str) -> Result<String, String> {
        let request = pb::RangeRequest { key: bytes(key), ..Default::default() };
        let read = async |channel| KvClient::new(channel).range(request.clone()).await;
        let found = self.send(READ_ATTEMPTS, read)?.kvs.pop().unwrap_or_default();
        let value = String::from_utf8_lossy(&found.value).trim().to_owned();
        wait::observed(&key, &value);
        Ok(value)
    }

    pub fn status(&self) -> Result<pb::StatusResponse, String> {
        self.send(READ_ATTEMPTS, async |channel| {
            MaintenanceClient::new(channel).status(pb::StatusRequest::default()).await
        })
    }

    /// Returns whether the server responds and reports itself as the leader.
    pub fn leads(&self) -> bool {
        self.status().is_ok_and(|it| it.header.is_some_and(|own| own.member_id == it.leader))
    }

    pub fn members(&self) -> Result<Vec<pb::Member>, String> {
        let response = self.send(READ_ATTEMPTS, async |channel| {
            ClusterClient::new(channel).member_list(pb::MemberListRequest::default()).await
        });
        Ok(response?.members)
    }

    /// Sends a request from a new thread, because the caller may be inside a tokio runtime, and
    /// must stay in its own network namespace.
    fn send<T: Send>(
        &self,
        attempts: u32,
        request: impl AsyncFn(Channel) -> Result<Response<T>, Status> + Send,
    ) -> Result<T, String> {
        let work = move || {
            if let Some(pid) = self.network {
                let network = File::open(format!("/proc/{pid}/ns/net")).unwrap();
                setns(network, CloneFlags::CLONE_NEWNET).unwrap();
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let result = tokio::time::timeout(REQUEST_TIMEOUT, self.repeat(attempts, request));
                result.await.unwrap_or_else(|_| Err(format!("no response in {REQUEST_TIMEOUT:?}")))
            })
        };
        let result = thread::scope(|scope| scope.spawn(work).join().unwrap());
        result.inspect_err(|error| wait::observed(&self.endpoint.address, error))
    }

    async fn repeat<T>(
        &self,
        mut attempts: u32,
        request: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, String> {
        let mut channel = self.connect().await?;
        loop {
            attempts -= 1;
            let status = match request(channel.clone()).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            // tonic reports a broken connection with several codes, but always with a source.
            let is_broken = std::error::Error::source(&status).is_some();
            if attempts == 0 || !(is_broken || status.code() == Code::Unavailable) {
                return Err(status.to_string());
            }
            tokio::time::sleep(BACKOFF).await;
            if is_broken {
                channel = self.connect().await?;
            }
        }
    }

    async fn connect(&self) -> Result<Channel, String> {
        let began = Instant::now();
        loop {
            match client::verified_channel(&self.endpoint).await {
                Ok(channel) => return Ok(channel),
                Err(_) if began.elapsed() < CONNECT_TIMEOUT => {
                    tokio::time::sleep(4 * BACKOFF).await
                }
                Err(error) => return Err(format!("cannot connect: {error:?}")),
            }
        }
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
