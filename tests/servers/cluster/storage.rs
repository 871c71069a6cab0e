//! An S3 server that checks signatures, and requires checksums as a bucket with Object
//! Lock does. A test can inject faults.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s_fs::FileSystem;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

const LOOPBACK: &str = "127.0.0.1:0";
const BUCKET: &str = "backups";

/// The fault that the next requests meet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    /// This many requests get a 503.
    Busy(u32),
    /// Every upload is rejected.
    Full,
    /// Each request with this method is refused if its path contains `folder`.
    #[allow(dead_code, reason = "only the suite `volumes` injects it")]
    Refusal { method: &'static str, folder: &'static str, status: u16, code: &'static str },
    /// Every object is in cold storage, and cannot be downloaded.
    Archived,
    /// A range is sent with the status 200, as by `rclone serve s3`.
    RangeWithStatusOk,
    /// The whole object is sent in place of a range.
    RangeIgnored,
    /// The next download ends after half of its bytes.
    CutOff,
}

pub struct Storage {
    dir: TempDir,
    address: SocketAddr,
    fault: Arc<Mutex<Fault>>,
    connections: Arc<AtomicUsize>,
    requests: Arc<AtomicUsize>,
    _runtime: Runtime,
}

fn answer(status: StatusCode, code: &str) -> Response<s3s::Body> {
    let text = format!(
        "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>says the test</Message></Error>"
    );
    Response::builder().status(status).body(s3s::Body::from(text)).unwrap()
}

/// Returns the error response for a request, if the injected fault applies to it.
fn refusal(fault: &Mutex<Fault>, request: &Request<Incoming>) -> Option<Response<s3s::Body>> {
    if request.method() == Method::PUT && !request.headers().contains_key("content-md5") {
        return Some(answer(StatusCode::BAD_REQUEST, "InvalidRequest"));
    }
    let mut fault = fault.lock().unwrap();
    match *fault {
        Fault::Busy(left @ 1..) => {
            *fault = Fault::Busy(left - 1);
            Some(answer(StatusCode::SERVICE_UNAVAILABLE, "SlowDown"))
        }
        Fault::Full if *request.method() == Method::PUT => {
            Some(answer(StatusCode::INSUFFICIENT_STORAGE, "XMinioStorageFull"))
        }
        Fault::Refusal { method, folder, status, code }
            if request.method() == method && request.uri().path().contains(folder) =>
        {
            Some(answer(StatusCode::from_u16(status).unwrap(), code))
        }
        Fault::Archived if request.headers().contains_key("range") => {
            Some(answer(StatusCode::FORBIDDEN, "InvalidObjectState"))
        }
        Fault::None
        | Fault::Refusal { .. }
        | Fault::Archived
        | Fault::Busy(_)
        | Fault::Full
        | Fault::RangeWithStatusOk
        | Fault::RangeIgnored
        | Fault::CutOff => None,
    }
}

async fn respond(
    service: S3Service,
    fault: Arc<Mutex<Fault>>,
    mut request: Request<Incoming>,
) -> Result<Response<s3s::Body>, s3s::HttpError> {
    if let Some(refusal) = refusal(&fault, &request) {
        return Ok(refusal);
    }
    let injected = *fault.lock().unwrap();
    if injected == Fault::RangeIgnored {
        request.headers_mut().remove("range");
    }
    let mut response = Service::call(&service, request).await?;
    if injected == Fault::RangeWithStatusOk && response.status() == StatusCode::PARTIAL_CONTENT {
        *response.status_mut() = StatusCode::OK;
    }
    if injected == Fault::CutOff {
        *fault.lock().unwrap() = Fault::None;
        let announced = response.body_mut().store_all_limited(usize::MAX).await.unwrap();
        let half = Ok::<_, std::io::Error>(announced.slice(..announced.len() / 2));
        *response.body_mut() =
            s3s::dto::StreamingBlob::wrap(futures_util::stream::iter([half])).into();
    }
    Ok(response)
}

async fn serve(
    listener: TcpListener,
    service: S3Service,
    fault: Arc<Mutex<Fault>>,
    connections: Arc<AtomicUsize>,
    requests: Arc<AtomicUsize>,
    tls: Option<TlsAcceptor>,
) {
    loop {
        let Ok((socket, _)) = listener.accept().await else { continue };
        let (service, fault) = (service.clone(), Arc::clone(&fault));
        let requests = Arc::clone(&requests);
        let service = service_fn(move |request| {
            requests.fetch_add(1, Ordering::Relaxed);
            respond(service.clone(), Arc::clone(&fault), request)
        });
        connections.fetch_add(1, Ordering::Relaxed);
        let connection = hyper::server::conn::http1::Builder::new();
        let tls = tls.clone();
        tokio::spawn(async move {
            let Some(tls) = tls else {
                return drop(connection.serve_connection(TokioIo::new(socket), service).await);
            };
            if let Ok(socket) = tls.accept(socket).await {
                drop(connection.serve_connection(TokioIo::new(socket), service).await);
            }
        });
    }
}

impl Storage {
    pub fn new() -> Self {
        Self::at(LOOPBACK)
    }

    pub fn at(address: &str) -> Self {
        Self::with(address, None)
    }

    /// Starts the server with a certificate for 127.0.0.1 like one from `openssl req -x509`, and
    /// writes that certificate to `file`.
    pub fn self_signed(file: &Path) -> Self {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        fs::write(file, certificate.pem()).unwrap();
        let provider = Arc::new(k3s_server::crypto::provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.into()], key.serialize_der().try_into().unwrap());
        Self::with(LOOPBACK, Some(Arc::new(config.unwrap()).into()))
    }

    fn with(address: &str, tls: Option<TlsAcceptor>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(BUCKET)).unwrap();
        let mut builder = S3ServiceBuilder::new(FileSystem::new(dir.path()).unwrap());
        builder.set_auth(SimpleAuth::from_single("the-key", "the-secret"));
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind(address)).unwrap();
        let (address, fault) = (listener.local_addr().unwrap(), Arc::default());
        let connections = Arc::default();
        let requests = Arc::default();
        runtime.spawn(serve(
            listener,
            builder.build(),
            Arc::clone(&fault),
            Arc::clone(&connections),
            Arc::clone(&requests),
            tls,
        ));
        Self { dir, address, fault, connections, requests, _runtime: runtime }
    }

    /// Returns the configuration lines that select this storage.
    pub fn lines(&self) -> String {
        format!(
            "etcd-s3: true\netcd-s3-endpoint: http://{}\netcd-s3-bucket: {BUCKET}\netcd-s3-folder: home/pi\n\
             etcd-s3-access-key: the-key\netcd-s3-secret-key: the-secret\n",
            self.address
        )
    }

    pub const fn port(&self) -> u16 {
        self.address.port()
    }

    /// Returns the number of connections that the server has accepted.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Returns the number of requests that the server has received.
    #[allow(dead_code, reason = "only the suite `volumes` counts them")]
    pub fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    pub fn inject(&self, fault: Fault) {
        *self.fault.lock().unwrap() = fault;
    }

    pub fn folder(&self) -> PathBuf {
        self.dir.path().join(BUCKET).join("home/pi")
    }

    /// Returns the names of the stored backups, sorted.
    pub fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.folder()).into_iter().flatten();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| !name.starts_with('.')).collect();
        names.sort();
        names
    }
}
