//! A fake of K3s' port 6443, for servers that run without systemd.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, Stream};

/// The response of K3s' API server to a request without credentials.
const RESPONSE: &[u8] =
    b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

/// A listener that responds until it is dropped.
#[derive(Debug)]
pub struct K3sPort {
    address: SocketAddr,
    closing: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl K3sPort {
    /// Listens on a machine's loopback address.
    pub fn open(address: Ipv4Addr) -> Self {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let provider = Arc::new(k3s_server::crypto::provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key.into())
            .unwrap();
        let address = SocketAddr::from((address, 6443));
        let listener = TcpListener::bind(address).unwrap();
        let (config, closing) = (Arc::new(config), Arc::new(AtomicBool::new(false)));
        let is_closing = Arc::clone(&closing);
        let thread = thread::spawn(move || {
            let callers = listener.incoming().take_while(|_| !is_closing.load(Ordering::SeqCst));
            callers.flatten().for_each(|caller| drop(answer(&config, caller)));
        });
        Self { address, closing, thread: Some(thread) }
    }
}

fn answer(config: &Arc<ServerConfig>, mut caller: TcpStream) -> std::io::Result<()> {
    caller.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut connection = ServerConnection::new(Arc::clone(config)).unwrap();
    let mut stream = Stream::new(&mut connection, &mut caller);
    if stream.read(&mut [0; 1024])? > 0 {
        stream.write_all(RESPONSE)?;
    }
    stream.flush()
}

impl Drop for K3sPort {
    fn drop(&mut self) {
        self.closing.store(true, Ordering::SeqCst);
        drop(TcpStream::connect(self.address));
        drop(self.thread.take().map(JoinHandle::join));
    }
}
