//! A low-level gRPC client that allows any TLS settings, any path, and any bytes as a message.

use std::error::Error;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use http::Uri;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use k3s_server::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::certificates::ClientIdentity;
use super::{Endpoint, TlsFiles};

/// A connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Returns the TLS settings of a valid client.
pub fn tls(files: &TlsFiles) -> ClientConfig {
    try_tls(files).unwrap()
}

fn try_tls(files: &TlsFiles) -> Result<ClientConfig, Box<dyn Error>> {
    let chain = CertificateDer::pem_file_iter(&files.certificate)?.collect::<Result<_, _>>()?;
    try_tls_with(files, Some((chain, PrivateKeyDer::from_pem_file(&files.key)?)))
}

/// Returns TLS settings that trust the server and present the given certificate, or none.
pub fn tls_with(files: &TlsFiles, shown: ClientIdentity) -> ClientConfig {
    try_tls_with(files, shown).unwrap()
}

fn try_tls_with(files: &TlsFiles, shown: ClientIdentity) -> Result<ClientConfig, Box<dyn Error>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&files.ca)?)?;
    let provider = Arc::new(k3s_server::crypto::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match shown {
        Some((certificates, key)) => config.with_client_auth_cert(certificates, key)?,
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// The name that every server certificate has.
const LOOPBACK: &str = "127.0.0.1";

/// Connects, and completes the TLS handshake if `tls` is given.
pub async fn dial(address: &str, tls: Option<Arc<ClientConfig>>) -> io::Result<Box<dyn Stream>> {
    Dialer { address: address.to_owned(), name: LOOPBACK.to_owned(), tls }.dial().await
}

/// Connects to an endpoint as a valid client.
pub async fn dial_endpoint(endpoint: &Endpoint) -> io::Result<Box<dyn Stream>> {
    let config = endpoint.tls.as_ref().map(|files| Arc::new(tls(files)));
    dial(&endpoint.address, config).await
}

#[derive(Clone)]
struct Dialer {
    address: String,
    /// The name that the server's certificate must have.
    name: String,
    tls: Option<Arc<ClientConfig>>,
}

impl Dialer {
    async fn dial(self) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let Some(config) = self.tls else { return Ok(Box::new(stream)) };
        let name = ServerName::try_from(self.name).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?))
    }

    async fn channel(self) -> Result<Channel, tonic::transport::Error> {
        let endpoint =
            Channel::from_shared(format!("http://{}", self.address)).expect("an address");
        endpoint.timeout(Duration::from_secs(60)).connect_with_connector(self).await
    }
}

type Dialing = Pin<Box<dyn Future<Output = io::Result<TokioIo<Box<dyn Stream>>>> + Send>>;

impl Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = Dialing;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Dialing {
        let dialer = self.clone();
        Box::pin(async move { dialer.dial().await.map(TokioIo::new) })
    }
}

/// Opens a gRPC channel as a valid client.
pub async fn channel(endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error> {
    let config = endpoint.tls.as_ref().map(tls);
    channel_with(&endpoint.address, config).await
}

/// Opens a gRPC channel with the given TLS settings.
pub async fn channel_with(
    address: &str,
    tls: Option<ClientConfig>,
) -> Result<Channel, tonic::transport::Error> {
    let (address, name) = (address.to_owned(), LOOPBACK.to_owned());
    Dialer { address, name, tls: tls.map(Arc::new) }.channel().await
}

/// Opens a channel whose server must have a certificate for the endpoint's own address. Returns an
/// error if the client's files are missing or do not match, as they may while a server replaces them.
pub async fn verified_channel(endpoint: &Endpoint) -> Result<Channel, Box<dyn Error>> {
    let address = endpoint.address.clone();
    let name = address.parse::<SocketAddr>()?.ip().to_string();
    let tls = endpoint.tls.as_ref().map(try_tls).transpose()?.map(Arc::new);
    Ok(Dialer { address, name, tls }.channel().await?)
}

/// Calls a path with the given bytes as the request, and returns the bytes of the response.
pub async fn call(channel: &Channel, path: &str, message: Bytes) -> Result<Bytes, Status> {
    let mut grpc = Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path: PathAndQuery = path.parse().expect("a path");
    grpc.unary(Request::new(message), path, Raw).await.map(tonic::Response::into_inner)
}

/// Writes a key and reads it back.
pub async fn serves(channel: Channel, value: &str) -> Result<(), Status> {
    let mut client = KvClient::new(channel);
    let (key, value) = (Bytes::from_static(b"served"), value.as_bytes().to_vec().into());
    client.put(pb::PutRequest { key: key.clone(), value, ..Default::default() }).await?;
    let found = client.range(pb::RangeRequest { key, ..Default::default() }).await?.into_inner();
    assert_eq!(found.kvs.len(), 1);
    Ok(())
}

/// A codec that passes the bytes of messages through unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(input.copy_to_bytes(input.remaining())))
    }
}
