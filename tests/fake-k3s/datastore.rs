//! The fake's etcd client.

use std::fs;
use std::time::Duration;

use etcd_client::{
    Certificate, Client, ConnectOptions, Error, GetOptions, Identity, KeyValue, TlsOptions,
};
use tonic::Code;

use crate::Result;
use crate::config::Config;

pub struct Datastore {
    client: Client,
    timeout: Duration,
}

impl Datastore {
    /// Returns a client of the datastore that K3s' configuration names.
    pub async fn configured(config: &Config) -> Result<Self> {
        let files = ["datastore-cafile", "datastore-certfile", "datastore-keyfile"];
        let files = files.map(|key| config.value(key).to_owned());
        Self::open(config.value("datastore-endpoint"), files, Duration::from_secs(5)).await
    }

    /// Returns a client of this host's k3s-server, for commands that K3s' API server would run.
    pub async fn local() -> Result<Self> {
        let files = ["ca.crt", "client.crt", "client.key"];
        let files = files.map(|name| format!("/var/lib/k3s-server/tls/{name}"));
        Self::open("https://127.0.0.1:2379", files, Duration::from_secs(30)).await
    }

    async fn open(endpoints: &str, files: [String; 3], timeout: Duration) -> Result<Self> {
        let [ca, certificate, key] =
            files.map(|file| fs::read(&file).map_err(|error| format!("{file}: {error}")));
        let tls = TlsOptions::new()
            .ca_certificate(Certificate::from_pem(ca?))
            .identity(Identity::from_pem(certificate?, key?));
        let endpoints: Vec<&str> = endpoints.split(',').collect();
        let client = Client::connect(endpoints, Some(ConnectOptions::new().with_tls(tls))).await?;
        Ok(Self { client, timeout })
    }

    /// Repeats a request until the timeout while the datastore is unavailable, as etcd's Go client
    /// does. Every request of the fake is idempotent.
    async fn request<T>(
        &self,
        send: impl AsyncFn(&mut Client) -> std::result::Result<T, Error>,
    ) -> Result<T> {
        let mut client = self.client.clone();
        let attempts = async {
            loop {
                match send(&mut client).await {
                    Err(error) if is_transient(&error) => {}
                    result => return result,
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let result = tokio::time::timeout(self.timeout, attempts).await;
        Ok(result.map_err(|_| "the datastore is unavailable: context deadline exceeded")??)
    }

    /// Returns the value of a key, or an empty string if the key does not exist.
    pub async fn get(&self, key: &str) -> Result<String> {
        let response = self.request(async |client| client.get(key, None).await).await?;
        Ok(response.kvs().first().map(|pair| text(pair.value())).unwrap_or_default())
    }

    /// Returns all keys with a prefix, and their values.
    pub async fn list(&self, prefix: &str) -> Result<Vec<(String, String)>> {
        let options = || Some(GetOptions::new().with_prefix());
        let response = self.request(async |client| client.get(prefix, options()).await).await?;
        let pair = |pair: &KeyValue| (text(pair.key()), text(pair.value()));
        Ok(response.kvs().iter().map(pair).collect())
    }

    pub async fn put(&self, key: &str, value: &str) -> Result<()> {
        self.request(async |client| client.put(key, value, None).await).await.map(drop)
    }

    pub async fn delete(&self, key: &str) -> Result<()> {
        self.request(async |client| client.delete(key, None).await).await.map(drop)
    }
}

/// Returns whether the server refused for now, or the connection failed.
fn is_transient(error: &Error) -> bool {
    let Error::GRpcStatus(status) = error else { return matches!(error, Error::TransportError(_)) };
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
