//! A client of the Kubernetes API that creates ConfigMaps.

use std::error::Error;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use ureq::Agent;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

/// A timeout that is longer than the API server's own.
const TIMEOUT: Duration = Duration::from_secs(40);

const OBJECT_BYTES: usize = 2048;

/// A client with the rights of the cluster administrator.
pub struct Api(Agent);

/// The result of one write.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub took: Duration,
    pub succeeded: bool,
}

impl Api {
    /// Creates a client from the files in K3s' `server/tls`.
    pub fn new(tls: &Path) -> Result<Self, Box<dyn Error>> {
        let read = |name: &str| fs::read(tls.join(name));
        let authority = Certificate::from_pem(&read("server-ca.crt")?)?;
        let certificate = Certificate::from_pem(&read("client-admin.crt")?)?;
        let key = PrivateKey::from_pem(&read("client-admin.key")?)?;
        #[allow(
            deprecated,
            reason = "the server uses ring too, which has no post-quantum key exchange"
        )]
        let provider = rustls::crypto::ring::default_provider();
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(provider))
            .root_certs(RootCerts::new_with_certs(&[authority]))
            .client_cert(Some(ClientCert::new_with_certs(&[certificate], key)));
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .proxy(None)
            .max_idle_connections(150)
            .max_idle_connections_per_host(50)
            .timeout_global(Some(TIMEOUT));
        Ok(Self(config.build().new_agent()))
    }

    /// Returns whether this API server is ready, and all three of K3s' controllers hold their
    /// lease.
    pub fn is_ready(&self, address: &str) -> bool {
        let leases = ["kube-controller-manager", "kube-scheduler", "k3s"].map(|name| {
            format!("apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}")
        });
        ["readyz".to_owned()].iter().chain(&leases).all(|path| {
            let response = self.0.get(format!("https://{address}:6443/{path}")).call();
            response.and_then(|mut response| response.body_mut().read_to_vec()).is_ok()
        })
    }

    /// Creates one ConfigMap through this API server.
    pub fn create(&self, address: &str) -> Write {
        let random = RandomState::new();
        let word = |number: usize| format!("{:016x}", random.hash_one(number));
        // The data is printable, and otherwise as incompressible as possible.
        let bytes = (0..OBJECT_BYTES / 8).flat_map(|number| random.hash_one(number).to_le_bytes());
        let text: String = bytes.map(|byte| char::from(b'#' + byte % 90)).collect();
        let name = format!("c-{}", word(OBJECT_BYTES));
        let body = json!({ "metadata": { "name": name }, "data": { "text": text } }).to_string();
        let url = format!("https://{address}:6443/api/v1/namespaces/default/configmaps");
        let began = Instant::now();
        let response = self.0.post(url).content_type("application/json").send(body);
        let succeeded = response.and_then(|mut response| response.body_mut().read_to_vec()).is_ok();
        Write { took: began.elapsed(), succeeded }
    }
}
