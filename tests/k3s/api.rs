//! A client of the Kubernetes API with the rights of the cluster administrator.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value as Json;
use ureq::Agent;
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

use crate::home::eventually;
use crate::system::host::Host;

/// An API client. Clones share their connections.
#[derive(Clone)]
pub struct Api {
    agent: Agent,
    pub addresses: Addresses,
}

/// The addresses of the cluster. A client keeps using one address until a request to it fails.
#[derive(Clone, Default)]
pub struct Addresses(Arc<Mutex<Vec<String>>>);

impl Addresses {
    pub fn set(&self, addresses: Vec<String>) {
        *self.0.lock().unwrap() = addresses;
    }

    pub fn attempt<T, E>(&self, call: impl FnOnce(&str) -> Result<T, E>) -> Result<T, E> {
        let address = self.0.lock().unwrap()[0].clone();
        call(&address).inspect_err(|_| {
            let mut all = self.0.lock().unwrap();
            if all[0] == address {
                all.rotate_left(1);
            }
        })
    }
}

impl Api {
    /// Creates a client with the admin certificate that K3s generated on this server.
    pub fn of(server: &Host, addresses: Addresses) -> Self {
        Self::with_timeout(server, addresses, Duration::from_secs(3))
    }

    /// Creates such a client with another timeout for each request.
    pub fn with_timeout(server: &Host, addresses: Addresses, timeout: Duration) -> Self {
        let file = |name| server.shell(&format!("cat /var/lib/rancher/k3s/server/tls/{name}"));
        let certificates = |text: String| -> Vec<Certificate<'static>> {
            let certificate =
                |item| if let Ok(PemItem::Certificate(it)) = item { Some(it) } else { None };
            parse_pem(text.as_bytes()).filter_map(certificate).collect()
        };
        let key = PrivateKey::from_pem(file("client-admin.key").as_bytes()).unwrap();
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(k3s_server::crypto::provider()))
            .root_certs(RootCerts::new_with_certs(&certificates(file("server-ca.crt"))))
            .client_cert(Some(ClientCert::new_with_certs(
                &certificates(file("client-admin.crt")),
                key,
            )));
        let settings = Agent::config_builder().proxy(None).tls_config(tls.build());
        let settings = settings.timeout_global(Some(timeout));
        Self { agent: settings.http_status_as_error(false).build().new_agent(), addresses }
    }

    /// Sends one request. Returns `null` if the object does not exist.
    pub fn call(&self, method: &str, path: &str, body: &Json) -> Result<Json, String> {
        let kind = match method {
            "PATCH" if path.contains("fieldManager") => "application/apply-patch+yaml",
            "PATCH" => "application/merge-patch+json",
            _ => "application/json",
        };
        self.addresses.attempt(|address| {
            let request = http::Request::builder().method(method).header("Content-Type", kind);
            let request = request.uri(format!("https://{address}:6443{path}"));
            let body = if body.is_null() { String::new() } else { body.to_string() };
            let mut answer =
                self.agent.run(request.body(body).unwrap()).map_err(|it| it.to_string())?;
            let text = answer.body_mut().read_to_string().map_err(|it| it.to_string())?;
            match answer.status().as_u16() {
                200..300 => serde_json::from_str(&text).map_err(|it| it.to_string()),
                404 => Ok(Json::Null),
                _ => Err(text),
            }
        })
    }

    /// Retries a request until it succeeds.
    pub fn must(&self, method: &str, path: &str, body: &Json) -> Json {
        eventually(path, || self.call(method, path, body))
    }

    pub fn get(&self, path: &str) -> Json {
        self.must("GET", path, &Json::Null)
    }

    pub fn list(&self, path: &str) -> Vec<Json> {
        items(&self.get(path)["items"]).to_vec()
    }

    /// Creates or updates an object with server-side apply.
    pub fn apply(&self, collection: &str, object: &Json) {
        let path = format!("{collection}/{}?fieldManager=home&force=true", name(object));
        self.must("PATCH", &path, object);
    }

    /// Deletes an object, if it exists.
    pub fn delete(&self, collection: &str, name: &str) {
        self.must("DELETE", &format!("{collection}/{name}"), &Json::Null);
    }
}

pub fn items(list: &Json) -> &[Json] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub fn name(object: &Json) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}

/// Returns whether a Node or a pod is ready.
pub fn is_ready(object: &Json) -> bool {
    let mut conditions = items(&object["status"]["conditions"]).iter();
    conditions.any(|it| it["type"] == "Ready" && it["status"] == "True")
}
