//! A man in the middle between a server and a joiner. The attacker has its own CA and can reach the
//! real server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use k3s_server::env::host;
use k3s_server::join::pake;
use k3s_server::listen::{InboundPeers, Listeners, Security};
use k3s_server::metrics::{Metrics, Versions};
use k3s_server::peers;
use k3s_server::pki::{self, CertificateOwner, ChannelBinding, Names, Pki, Port};
use k3s_server::proto::node::join_client::JoinClient;
use k3s_server::proto::node::join_server::{Join, JoinServer};
use k3s_server::proto::node::{
    BeginReply, BeginRequest, FinishReply, FinishRequest, IntroduceReply, IntroduceRequest,
};
use k3s_server::token::{AuthorityHash, Token};
use k3s_server::types::{ClusterId, NodeId};
use prost::Message;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

/// The attacker's strategy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attack {
    /// Records the TCP stream.
    Wiretap,
    /// Terminates TLS on both sides and relays every byte.
    Relay,
    /// Presents its own CA and guesses the password.
    Guess,
    /// Presents its own CA and relays the password exchange, message by message.
    RelayExchange,
}

/// A running attacker, which stops on drop.
pub struct Attacker {
    captured: Arc<Mutex<Vec<u8>>>,
    tasks: Vec<JoinHandle<()>>,
    _dir: tempfile::TempDir,
}

impl Drop for Attacker {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Attacker {
    /// Listens on `at` and intercepts connections to `server`.
    pub async fn start(attack: Attack, at: Ipv4Addr, server: String, cluster: ClusterId) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let env = host::env();
        let owner = CertificateOwner { cluster, node: NodeId::new(0xbad) };
        let pki = Pki::establish(&env, dir.path(), owner, &Names::loopback()).await.unwrap().0;
        let captured = Arc::new(Mutex::new(Vec::new()));
        let address = SocketAddr::new(IpAddr::V4(at), 2380);
        let task = match attack {
            Attack::Wiretap | Attack::Relay => {
                let listener = TcpListener::bind(address).await.unwrap();
                let tls = (attack == Attack::Relay).then(|| pki.accept(Port::Join).unwrap());
                tokio::spawn(between(listener, tls, server, Arc::clone(&captured)))
            }
            Attack::Guess | Attack::RelayExchange => {
                let impostor =
                    Impostor { attack, pki: pki.clone(), server, captured: captured.clone() };
                let impostor = Routes::new(JoinServer::new(impostor));
                let listeners = Listeners::bind(&[address], Security::ClosedUntilTls, "the middle");
                let versions = Versions { server: "", cluster: "", daemon: "" };
                let metrics = Metrics::new(versions, std::time::SystemTime::UNIX_EPOCH);
                let acceptors = InboundPeers {
                    nodes: pki.accept(Port::Peers).unwrap(),
                    joiners: pki.accept(Port::Join).unwrap(),
                };
                let incoming = listeners.unwrap().accept_peers(acceptors, metrics.connections);
                tokio::spawn(async move {
                    let _nodes = incoming.nodes;
                    let served = peers::serve_join(
                        impostor,
                        incoming.joiners,
                        Box::pin(std::future::pending()),
                    );
                    served.await.unwrap();
                })
            }
        };
        Self { captured, tasks: vec![task], _dir: dir }
    }

    /// Returns everything that the attacker saw in both directions, decrypted where it could be.
    pub fn captured(&self) -> Vec<u8> {
        self.captured.lock().unwrap().clone()
    }
}

/// Relays connections and records their bytes.
async fn between(
    listener: TcpListener,
    tls: Option<Arc<rustls::ServerConfig>>,
    server: String,
    captured: Arc<Mutex<Vec<u8>>>,
) {
    loop {
        let (joiner, _) = listener.accept().await.unwrap();
        let (tls, server, captured) = (tls.clone(), server.clone(), captured.clone());
        tokio::spawn(async move {
            let onward = TcpStream::connect(&server).await?;
            match tls {
                None => pass(joiner, onward, captured).await,
                Some(tls) => {
                    let joiner = TlsAcceptor::from(tls).accept(joiner).await?;
                    let name = ServerName::try_from("127.0.0.1").unwrap();
                    let connector = TlsConnector::from(pki::unverified_client_config().unwrap());
                    pass(joiner, connector.connect(name, onward).await?, captured).await
                }
            }
        });
    }
}

async fn pass(
    joiner: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    captured: Arc<Mutex<Vec<u8>>>,
) -> io::Result<()> {
    let (from_joiner, to_joiner) = tokio::io::split(joiner);
    let (from_server, to_server) = tokio::io::split(server);
    let one = copy(from_joiner, to_server, &captured);
    let other = copy(from_server, to_joiner, &captured);
    tokio::select! {
        ended = one => ended,
        ended = other => ended,
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    captured: &Mutex<Vec<u8>>,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return to.shutdown().await;
        }
        captured.lock().unwrap().extend(&buffer[..count]);
        to.write_all(&buffer[..count]).await?;
        to.flush().await?;
    }
}

/// An impostor that implements the join service.
struct Impostor {
    attack: Attack,
    pki: Pki,
    server: String,
    captured: Arc<Mutex<Vec<u8>>>,
}

/// The state of an exchange between two calls. The session id is its index in [`EXCHANGES`].
enum Exchange {
    Guessing(pake::Session),
    Relaying(JoinClient<Channel>, Bytes),
}

static EXCHANGES: Mutex<Vec<Option<Exchange>>> = Mutex::new(Vec::new());

impl Impostor {
    fn record_message(&self, message: &impl Message) {
        self.captured.lock().unwrap().extend(message.encode_to_vec());
    }

    fn put(exchange_state: Exchange) -> Bytes {
        let mut exchanges = EXCHANGES.lock().unwrap();
        exchanges.push(Some(exchange_state));
        Bytes::copy_from_slice(&(exchanges.len() - 1).to_be_bytes())
    }
}

#[tonic::async_trait]
impl Join for Impostor {
    async fn introduce(
        &self,
        request: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceReply>, Status> {
        self.record_message(request.get_ref());
        Ok(Response::new(IntroduceReply {
            authority_pem: self.pki.authority_pem().to_owned().into(),
            cluster: self.pki.identity(pki::CertificateRole::Peer).cluster.get(),
            wire_version_min: 1,
            wire_version_max: 1,
            release: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn begin(&self, request: Request<BeginRequest>) -> Result<Response<BeginReply>, Status> {
        self.record_message(request.get_ref());
        let caller = request.extensions().get::<pki::Caller>().cloned().unwrap();
        let exchange = request.into_inner().exchange;
        if self.attack == Attack::Guess {
            let context = pake::ExchangeContext {
                authority: AuthorityHash::of(self.pki.authority_pem().as_bytes()),
                cluster: self.pki.identity(pki::CertificateRole::Peer).cluster,
                exporter: *caller.binding.unwrap().bytes(),
            };
            let guess = Token::parse("what-people-take-for-a-secret").unwrap().password;
            let (session, message) =
                pake::respond(&*host::env().entropy, &guess, &context, &exchange).unwrap();
            let session = Self::put(Exchange::Guessing(session));
            return Ok(Response::new(BeginReply { session, exchange: message }));
        }
        let mut client =
            JoinConnection::from(Ipv4Addr::LOCALHOST, &self.server).await.unwrap().client;
        let begun = client.begin(BeginRequest { exchange }).await?.into_inner();
        self.record_message(&begun);
        let session = Self::put(Exchange::Relaying(client, begun.session));
        Ok(Response::new(BeginReply { session, exchange: begun.exchange }))
    }

    async fn finish(
        &self,
        request: Request<FinishRequest>,
    ) -> Result<Response<FinishReply>, Status> {
        let request = request.into_inner();
        self.record_message(&request);
        let place = usize::from_be_bytes(request.session[..].try_into().unwrap());
        let exchange_state = EXCHANGES.lock().unwrap()[place].take().unwrap();
        let confirmation = request.confirmation;
        match exchange_state {
            Exchange::Guessing(session) => {
                assert!(session.confirm(&confirmation).is_err(), "it guessed right");
                let (confirmation, sealed) = (vec![7; 32].into(), vec![7; 200].into());
                Ok(Response::new(FinishReply { confirmation, sealed }))
            }
            Exchange::Relaying(mut client, session) => {
                let answer = client
                    .finish(FinishRequest {
                        session,
                        confirmation,
                        member_of: 0,
                        member_urls: Vec::new(),
                    })
                    .await;
                if let Ok(reply) = &answer {
                    self.record_message(reply.get_ref());
                }
                answer
            }
        }
    }
}

/// A connection to a server's join service.
pub struct JoinConnection {
    pub client: JoinClient<Channel>,
    pub channel: Channel,
    pub binding: ChannelBinding,
}

impl JoinConnection {
    /// Connects from the given loopback address.
    pub async fn from(source: Ipv4Addr, server: &str) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::new(IpAddr::V4(source), 0))?;
        let stream = socket.connect(server.parse().unwrap()).await?;
        stream.set_nodelay(true)?;
        let connector = TlsConnector::from(pki::unverified_client_config().unwrap());
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let stream = connector.connect(name, stream).await?;
        let binding = ChannelBinding::of(stream.get_ref().1).map_err(io::Error::other)?;
        let once = Once(Some(TokioIo::new(stream)));
        let endpoint = Endpoint::from_static("http://server");
        let channel = endpoint.connect_with_connector(once).await.map_err(io::Error::other)?;
        Ok(Self { client: JoinClient::new(channel.clone()), channel, binding })
    }
}

/// A connector that gives tonic an existing connection.
struct Once<S>(Option<S>);

impl<S> tonic::codegen::Service<http::Uri> for Once<S> {
    type Response = S;
    type Error = io::Error;
    type Future = std::future::Ready<io::Result<S>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        std::future::ready(self.0.take().ok_or_else(|| io::Error::other("used")))
    }
}
