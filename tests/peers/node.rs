//! A minimal peer with real certificates and a real port, whose [`RequestHandler`] records and echoes
//! requests.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::StreamExt;
use k3s_server::env::{BoxFuture, Env, host};
use k3s_server::listen::{InboundPeers, Listeners, Security};
use k3s_server::metrics::{Metrics, Versions};
use k3s_server::peers::{self, CallMetadata, CallingPeer, PeerStatus, PeerStatuses, Peers};
use k3s_server::pki::{CertificateOwner, Names, Pki, Port};
use k3s_server::raft::Member;
use k3s_server::raft::transport::{
    BoxStream, CallError, Method, Refused, RequestHandler, StreamMethod,
};
use k3s_server::types::{ClusterId, NodeId};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;

pub const CLUSTER: ClusterId = ClusterId::new(0xc1);

/// The timeout of a call that is expected to complete.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);

pub fn id(number: u64) -> NodeId {
    NodeId::new(number)
}

/// The files of a cluster, in one directory per node.
pub struct Cluster {
    dir: tempfile::TempDir,
    pub env: Env,
}

impl Cluster {
    pub fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), env: host::env() }
    }

    /// Returns the certificates of a node. All nodes share one CA.
    pub async fn pki(&self, number: u64) -> Pki {
        self.pki_at(&self.env, number).await
    }

    pub async fn pki_at(&self, env: &Env, number: u64) -> Pki {
        let authority = self.dir.path().join("authority");
        let tls = self.dir.path().join(number.to_string());
        if !authority.exists() {
            establish(env, &authority, 0xffff).await;
        }
        std::fs::create_dir_all(&tls).unwrap();
        for file in ["ca.crt", "ca.key"] {
            std::fs::copy(authority.join(file), tls.join(file)).unwrap();
        }
        establish(env, &tls, number).await
    }

    pub async fn node(&self, number: u64) -> Node {
        self.node_on(number, "127.0.0.1:0").await
    }

    pub async fn node_on(&self, number: u64, address: &str) -> Node {
        Node::start(self.pki(number).await, &self.env, address.parse().unwrap()).await
    }
}

async fn establish(env: &Env, tls: &Path, number: u64) -> Pki {
    let owner = CertificateOwner { cluster: CLUSTER, node: id(number) };
    Pki::establish(env, tls, owner, &Names::loopback()).await.unwrap().0
}

/// A running node.
pub struct Node {
    pub id: NodeId,
    pub pki: Pki,
    pub peers: Peers,
    pub address: SocketAddr,
    pub echo: Arc<Echo>,
    pub status: Arc<Mutex<PeerStatus>>,
    pub metrics: Metrics,
    _stop: oneshot::Sender<()>,
    serving: JoinHandle<()>,
}

impl Node {
    pub async fn start(pki: Pki, env: &Env, address: SocketAddr) -> Self {
        let call_metadata = CallMetadata::new(CLUSTER, 1, &*env.entropy);
        Self::start_as(pki, env, address, call_metadata).await
    }

    pub async fn start_as(
        pki: Pki,
        env: &Env,
        address: SocketAddr,
        call_metadata: CallMetadata,
    ) -> Self {
        let id = pki.identity(k3s_server::pki::CertificateRole::Peer).node;
        let listeners = Listeners::bind(&[address], Security::ClosedUntilTls, "peers");
        let listeners = listeners.unwrap();
        let address = listeners.addresses().unwrap()[0];
        let member = member(id, &[address]);
        let peers = Peers::new(pki.clone(), call_metadata, &member, Arc::clone(&env.entropy));
        let echo = Arc::new(Echo::default());
        let status = Arc::new(Mutex::new(PeerStatus::Member));
        let versions = Versions { server: "3.6.5", cluster: "3.6", daemon: "0.1.0" };
        let metrics = Metrics::new(versions, SystemTime::UNIX_EPOCH);
        let acceptors = InboundPeers {
            nodes: pki.accept(Port::Peers).unwrap(),
            joiners: pki.accept(Port::Join).unwrap(),
        };
        let incoming = listeners.accept_peers(acceptors, metrics.connections.clone());
        let (stop, stopped) = oneshot::channel::<()>();
        let statuses: Arc<dyn PeerStatuses> = {
            let status = Arc::clone(&status);
            let echo = Arc::clone(&echo);
            Arc::new(move |caller: &CallingPeer| {
                echo.callers.lock().unwrap().push(caller.clone());
                status.lock().unwrap().clone()
            })
        };
        let serving = {
            let (peers, answer) = (peers.clone(), Arc::clone(&echo) as Arc<dyn RequestHandler>);
            tokio::spawn(async move {
                let stopped = async {
                    drop(stopped.await);
                    peers.close();
                    std::future::pending::<()>().await;
                };
                let join = crate::listeners::join_routes();
                let nodes = peers::serve(&peers, answer, statuses, incoming.nodes);
                let joiners =
                    peers::serve_join(join, incoming.joiners, Box::pin(std::future::pending()));
                tokio::select! {
                    ended = nodes => ended.unwrap(),
                    ended = joiners => ended.unwrap(),
                    () = stopped => {}
                }
            })
        };
        Self { id, pki, peers, address, echo, status, metrics, _stop: stop, serving }
    }

    /// Returns the member record that other nodes have for this node.
    pub fn member(&self) -> Member {
        member(self.id, &[self.address])
    }

    /// Stops the node as a power cut would, without notifying its peers. The port is free
    /// afterwards.
    pub async fn kill(self) -> Pki {
        // Each connection runs in its own task, which ends when its peer is forgotten.
        for other in 0..100 {
            self.peers.forget(id(other));
        }
        self.serving.abort();
        drop(self.serving.await);
        self.pki
    }
}

pub fn member(id: NodeId, addresses: &[SocketAddr]) -> Member {
    Member {
        id,
        // An empty name, so that nothing is resolved.
        name: String::new(),
        peer_urls: addresses.iter().map(|address| format!("https://{address}")).collect(),
        ..Member::default()
    }
}

/// A service that echoes requests. A test can make it refuse calls or stop reading.
pub struct Echo {
    pub calls: Mutex<Vec<(NodeId, Method, Bytes)>>,
    pub callers: Mutex<Vec<CallingPeer>>,
    /// If set, the response to every call.
    pub refusal: Mutex<Option<Refused>>,
    /// Notified when a [`HANG`] call arrives.
    pub waiting: Notify,
    /// Streams are read only while this is true.
    pub reads: watch::Sender<bool>,
    /// The byte count and result of each request stream that has ended.
    pub ends: watch::Sender<Vec<(u64, Result<(), CallError>)>>,
    pub taken: watch::Sender<u64>,
}

impl Default for Echo {
    fn default() -> Self {
        Self {
            calls: Mutex::default(),
            callers: Mutex::default(),
            refusal: Mutex::default(),
            waiting: Notify::new(),
            reads: watch::Sender::new(true),
            ends: watch::Sender::default(),
            taken: watch::Sender::default(),
        }
    }
}

impl Echo {
    /// Waits until a stream has ended.
    pub async fn ended(&self) -> (u64, Result<(), CallError>) {
        let mut ends = self.ends.subscribe();
        let ends = tokio::time::timeout(CALL_TIMEOUT, ends.wait_for(|ends| !ends.is_empty())).await;
        ends.expect("the stream ends").unwrap().last().unwrap().clone()
    }
}

/// The one method that never gets a response.
pub const HANG: Method = Method::ReadIndex;

impl RequestHandler for Echo {
    fn handle_call(
        &self,
        from: NodeId,
        method: Method,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        self.calls.lock().unwrap().push((from, method, request.clone()));
        let refusal = self.refusal.lock().unwrap().clone();
        if let Some(refusal) = refusal {
            return Box::pin(async move { Err(refusal) });
        }
        if method == HANG {
            self.waiting.notify_one();
            return Box::pin(std::future::pending());
        }
        Box::pin(async move { Ok(request) })
    }

    /// Echoes each message of an `Append` stream. Both kinds of stream get a final reply with the
    /// byte count.
    fn handle_stream(
        &self,
        _from: NodeId,
        method: StreamMethod,
        requests: BoxStream<Result<Bytes, CallError>>,
    ) -> BoxStream<Result<Bytes, Refused>> {
        let (ends, taken) = (self.ends.clone(), self.taken.clone());
        let state = (requests, self.reads.subscribe(), 0_u64, false);
        let replies = futures_util::stream::unfold(state, move |state| {
            let (ends, taken) = (ends.clone(), taken.clone());
            async move {
                let (mut requests, mut reads, mut bytes, over) = state;
                if over {
                    return None;
                }
                loop {
                    reads.wait_for(|reads| *reads).await.ok()?;
                    match requests.next().await {
                        Some(Ok(body)) => {
                            bytes += body.len() as u64;
                            taken.send_modify(|taken| *taken += body.len() as u64);
                            if method == StreamMethod::Append {
                                return Some((Ok(body), (requests, reads, bytes, false)));
                            }
                        }
                        Some(Err(error)) => {
                            ends.send_modify(|ends| ends.push((bytes, Err(error))));
                            return None;
                        }
                        None => {
                            ends.send_modify(|ends| ends.push((bytes, Ok(()))));
                            let reply = Bytes::from(bytes.to_string());
                            return Some((Ok(reply), (requests, reads, bytes, true)));
                        }
                    }
                }
            }
        });
        Box::pin(replies)
    }
}
