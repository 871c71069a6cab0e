//! Port 6443, on which every HTTPS request gets an empty response with status 200.

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::Result;

/// Binds the port, and returns the task that serves it.
pub fn listen() -> Result<impl Future<Output = ()>> {
    let made = rcgen::generate_simple_self_signed(["k3s".to_owned()])?;
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    #[allow(
        deprecated,
        reason = "the server uses ring too, which has no post-quantum key exchange"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key.into())?;
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(([0, 0, 0, 0], 6443).into())?;
    // While a test has stopped this process, the kernel must go on accepting connections.
    let listener = socket.listen(4096)?;
    Ok(async move {
        loop {
            // One task each: a client never closes its connection after the address has moved away.
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(respond(acceptor.clone(), stream))),
                Err(error) => {
                    eprintln!("k3s: cannot accept a connection: {error}");
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                }
            }
        }
    })
}

async fn respond(acceptor: TlsAcceptor, stream: TcpStream) -> io::Result<()> {
    let mut stream = BufReader::new(acceptor.accept(stream).await?);
    let mut line = String::new();
    while stream.read_line(&mut line).await? > "\r\n".len() {
        line.clear();
    }
    stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n").await?;
    stream.shutdown().await
}
