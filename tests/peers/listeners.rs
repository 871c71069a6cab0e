//! Port 2380 serves peers and joiners with separate TLS configurations. Neither can reach the
//! other's services.

use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use k3s_server::peers::join;
use k3s_server::pki::{self, Caller, CertificateClock, CertificateRole, ClientPaths, Names, Port};
use k3s_server::proto::node::join_client::JoinClient;
use k3s_server::proto::node::join_server::{Join, JoinServer};
use k3s_server::proto::node::peers_client::PeersClient;
use k3s_server::proto::node::{
    BeginReply, BeginRequest, Envelope, FinishReply, FinishRequest, IntroduceReply,
    IntroduceRequest,
};
use k3s_server::raft::transport::{Method, Transport};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::service::Routes;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Response, Status};

use crate::node::{CALL_TIMEOUT, CLUSTER, Cluster, Node, id};

/// A connector that gives tonic an existing connection.
struct Once<S>(Option<S>);

impl<S> tonic::codegen::Service<http::Uri> for Once<S> {
    type Response = S;
    type Error = std::io::Error;
    type Future = std::future::Ready<std::io::Result<S>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        std::future::ready(self.0.take().ok_or_else(|| std::io::Error::other("used")))
    }
}

/// A join service that returns what it can see of its caller.
struct BindingEcho;

#[tonic::async_trait]
impl Join for BindingEcho {
    async fn introduce(
        &self,
        request: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceReply>, Status> {
        let caller =
            request.extensions().get::<Caller>().expect("tonic adds the caller to the extensions");
        assert_eq!(caller.identity, None);
        let binding = caller.binding.expect("the join listener provides a binding");
        let authority_pem = binding.bytes().to_vec().into();
        Ok(Response::new(IntroduceReply { authority_pem, ..IntroduceReply::default() }))
    }

    async fn begin(&self, request: Request<BeginRequest>) -> Result<Response<BeginReply>, Status> {
        let exchange = request.into_inner().exchange;
        Ok(Response::new(BeginReply { session: exchange, ..BeginReply::default() }))
    }

    async fn finish(&self, _: Request<FinishRequest>) -> Result<Response<FinishReply>, Status> {
        Err(Status::unimplemented("not in this test"))
    }
}

pub fn join_routes() -> Routes {
    Routes::new(JoinServer::new(BindingEcho).max_decoding_message_size(join::MESSAGE_BYTES_MAX))
}

#[tokio::test]
async fn both_ends_of_a_join_share_a_binding_and_see_the_authority() {
    let cluster = Cluster::new();
    let node = cluster.node(1).await;
    let mut bindings = Vec::new();
    for _ in 0..2 {
        let connection = join::connect(node.address).await.unwrap();
        let mut client = JoinClient::new(connection.channel);
        let reply = client.introduce(IntroduceRequest::default()).await.unwrap();
        let theirs = reply.into_inner().authority_pem;
        assert_eq!(theirs, connection.binding.bytes().as_slice());
        bindings.push(theirs);

        let clock = CertificateClock::new(Arc::clone(&cluster.env.clock));
        let pem = node.pki.authority_pem().as_bytes();
        assert_eq!(connection.chain.len(), 2);
        let identity = pki::introduced(&connection.chain, pem, &clock).unwrap();
        assert_eq!(
            (identity.cluster, identity.role, identity.node),
            (CLUSTER, CertificateRole::Peer, id(1))
        );
    }
    assert_ne!(bindings[0], bindings[1]);
}

#[tokio::test]
async fn renewed_certificate_is_used_without_a_restart() {
    let cluster = Cluster::new();
    let (node, other) = (cluster.node(1).await, cluster.node(2).await);
    let old = join::connect(node.address).await.unwrap().chain;
    let mut names = Names::loopback();
    names.add("pi-1.example").unwrap();
    assert!(!node.pki.renew(&names).await.unwrap().is_empty());
    assert!(!other.pki.renew(&names).await.unwrap().is_empty());

    let new = join::connect(node.address).await.unwrap().chain;
    assert_ne!(old[0], new[0]);
    assert_eq!(old[1], new[1]);
    let reply = other.peers.call(&node.member(), Method::Vote, "x".into(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok("x".into()));
}

#[tokio::test]
async fn chain_that_the_ca_did_not_sign_is_rejected() {
    let (ours, theirs) = (Cluster::new(), Cluster::new());
    let node = ours.node(1).await;
    let other = theirs.pki(1).await;
    let connection = join::connect(node.address).await.unwrap();
    let clock = CertificateClock::new(Arc::clone(&ours.env.clock));
    let pem = other.authority_pem().as_bytes();
    assert!(pki::introduced(&connection.chain, pem, &clock).is_err());
    assert!(pki::introduced(&connection.chain, b"nonsense", &clock).is_err());
    assert!(pki::introduced(&[], node.pki.authority_pem().as_bytes(), &clock).is_err());
    // A leaf certificate is not a CA, even for itself.
    let leaf = std::fs::read(node.pki.paths(CertificateRole::Peer).certificate).unwrap();
    assert!(pki::introduced(&connection.chain, &leaf, &clock).is_err());
}

#[tokio::test]
async fn joiner_cannot_reach_the_peer_service() {
    let cluster = Cluster::new();
    let node = cluster.node(1).await;
    let connection = join::connect(node.address).await.unwrap();
    let mut peers = PeersClient::new(connection.channel);
    let status = peers.call(Envelope::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
    let stream = tokio_stream::iter([Envelope::default()]);
    assert_eq!(peers.stream(stream).await.unwrap_err().code(), Code::Unimplemented);
    assert!(node.echo.callers.lock().unwrap().is_empty());
}

#[tokio::test]
async fn peer_cannot_reach_the_join_service() {
    let cluster = Cluster::new();
    let node = cluster.node(1).await;
    let config = cluster.pki(2).await.call_peer(id(1)).unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let stream = TcpStream::connect(node.address).await.unwrap();
    let stream = TlsConnector::from(config).connect(name, stream).await.unwrap();
    let endpoint = Endpoint::from_static("http://peer");
    let channel = endpoint.connect_with_connector(Once(Some(TokioIo::new(stream)))).await.unwrap();
    let status = JoinClient::new(channel).begin(BeginRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
}

#[tokio::test]
async fn join_request_is_limited_to_64_kib() {
    let cluster = Cluster::new();
    let node = cluster.node(1).await;
    let mut client = JoinClient::new(join::connect(node.address).await.unwrap().channel);
    let fits = BeginRequest { exchange: vec![1; 60 << 10].into() };
    client.begin(fits).await.unwrap();
    let large = BeginRequest { exchange: vec![1; 65 << 10].into() };
    client.begin(large).await.unwrap_err();
}

/// A second connection would have another channel binding.
#[tokio::test]
async fn join_connection_does_not_reconnect() {
    let cluster = Cluster::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let config = cluster.pki(1).await.accept(Port::Join).unwrap();
    let (accepted, mut count) = tokio::sync::mpsc::unbounded_channel();
    let serving = tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            drop(TlsAcceptor::from(Arc::clone(&config)).accept(stream).await);
            accepted.send(()).unwrap();
        }
    });
    let connection = join::connect(address).await.unwrap();
    count.recv().await.unwrap();
    let mut client = JoinClient::new(connection.channel);
    for _ in 0..3 {
        client.begin(BeginRequest::default()).await.unwrap_err();
    }
    assert!(count.try_recv().is_err(), "the client reconnected");
    serving.abort();
}

/// Any certificate other than a peer's is refused before the first byte of HTTP.
#[tokio::test]
async fn peer_service_accepts_only_peer_certificates() {
    let (cluster, foreign) = (Cluster::new(), Cluster::new());
    let node = cluster.node(1).await;
    let (ours, theirs) = (cluster.pki(2).await, foreign.pki(2).await);
    let certificates = [
        ("none", None),
        ("client", Some(ours.paths(CertificateRole::Client))),
        ("server", Some(ours.paths(CertificateRole::Server))),
        ("another cluster's", Some(theirs.paths(CertificateRole::Peer))),
    ];
    for (name, paths) in certificates {
        for protocols in [vec![b"h2".to_vec()], vec![pki::ALPN_RAW_STREAM.to_vec()], vec![]] {
            let refused = is_refused(&node, config(paths.as_ref(), protocols)).await;
            assert!(refused, "certificate: {name}");
        }
    }
    let right = config(Some(&ours.paths(CertificateRole::Peer)), vec![b"h2".to_vec()]);
    assert!(
        !is_refused(&node, right).await,
        "a valid peer certificate was refused, so the test is broken"
    );
    assert!(node.echo.callers.lock().unwrap().is_empty());
}

/// Returns a client configuration that trusts any server and presents this certificate.
fn config(paths: Option<&ClientPaths>, protocols: Vec<Vec<u8>>) -> Arc<ClientConfig> {
    let mut config = ClientConfig::clone(&pki::unverified_client_config().unwrap());
    config.alpn_protocols = protocols;
    if let Some(paths) = paths {
        let chain = vec![CertificateDer::from_pem_file(&paths.certificate).unwrap()];
        let key = PrivateKeyDer::from_pem_file(&paths.key).unwrap();
        let provider = k3s_server::crypto::provider();
        let certified = CertifiedKey::from_der(chain, key, &provider).unwrap();
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
    }
    Arc::new(config)
}

/// Returns whether the node closes the connection. A node that accepts it sends HTTP/2 settings
/// first.
async fn is_refused(node: &Node, config: Arc<ClientConfig>) -> bool {
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let stream = TcpStream::connect(node.address).await.unwrap();
    let Ok(mut stream) = TlsConnector::from(config).connect(name, stream).await else {
        return true;
    };
    let read = tokio::time::timeout(CALL_TIMEOUT, stream.read(&mut [0; 16])).await;
    matches!(read.expect("settings or a closed connection"), Ok(0) | Err(_))
}
