//! S3 storage on loopback: a real server of that protocol, which checks signatures. A test can let
//! it be busy, full, or gone.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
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

const BUCKET: &str = "backups";

/// What goes wrong with the next requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Trouble {
    #[default]
    None,
    /// So many of them are refused for the moment.
    Busy(u32),
    /// Nothing more can be stored.
    Full,
}

pub struct Storage {
    dir: TempDir,
    address: SocketAddr,
    trouble: Arc<Mutex<Trouble>>,
    _runtime: Runtime,
}

fn answer(status: StatusCode, code: &str) -> Response<s3s::Body> {
    let text = format!(
        "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>says the test</Message></Error>"
    );
    Response::builder().status(status).body(s3s::Body::from(text)).unwrap()
}

/// What stands in the way of a request.
fn refusal(trouble: &Mutex<Trouble>, request: &Request<Incoming>) -> Option<Response<s3s::Body>> {
    let mut trouble = trouble.lock().unwrap();
    match *trouble {
        Trouble::Busy(left @ 1..) => {
            *trouble = Trouble::Busy(left - 1);
            Some(answer(StatusCode::SERVICE_UNAVAILABLE, "SlowDown"))
        }
        Trouble::Full if *request.method() == Method::PUT => {
            Some(answer(StatusCode::INSUFFICIENT_STORAGE, "XMinioStorageFull"))
        }
        Trouble::None | Trouble::Busy(_) | Trouble::Full => None,
    }
}

async fn serve(
    listener: TcpListener,
    service: S3Service,
    trouble: Arc<Mutex<Trouble>>,
    tls: Option<TlsAcceptor>,
) {
    loop {
        let Ok((socket, _)) = listener.accept().await else { continue };
        let (service, trouble) = (service.clone(), Arc::clone(&trouble));
        let service = service_fn(move |request: Request<Incoming>| {
            let (service, refusal) = (service.clone(), refusal(&trouble, &request));
            async move {
                match refusal {
                    Some(refusal) => Ok(refusal),
                    None => Service::call(&service, request).await,
                }
            }
        });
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
        Self::with(None)
    }

    /// With a certificate for 127.0.0.1 as `openssl req -x509` makes it, which goes to this file.
    pub fn self_signed(file: &Path) -> Self {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        fs::write(file, certificate.pem()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.into()], key.serialize_der().try_into().unwrap());
        Self::with(Some(Arc::new(config.unwrap()).into()))
    }

    fn with(tls: Option<TlsAcceptor>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(BUCKET)).unwrap();
        let mut builder = S3ServiceBuilder::new(FileSystem::new(dir.path()).unwrap());
        builder.set_auth(SimpleAuth::from_single("the-key", "the-secret"));
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let (address, trouble) = (listener.local_addr().unwrap(), Arc::default());
        runtime.spawn(serve(listener, builder.build(), Arc::clone(&trouble), tls));
        Self { dir, address, trouble, _runtime: runtime }
    }

    /// Lines of a configuration.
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

    pub fn have(&self, trouble: Trouble) {
        *self.trouble.lock().unwrap() = trouble;
    }

    pub fn folder(&self) -> PathBuf {
        self.dir.path().join(BUCKET).join("home/pi")
    }

    /// Names of the backups in it, sorted.
    pub fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.folder()).into_iter().flatten();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| !name.starts_with('.')).collect();
        names.sort();
        names
    }
}
