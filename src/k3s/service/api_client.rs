//! A blocking client of this server's Kubernetes API, as the cluster's administrator. This requires
//! root.
//!
//! `kubectl` cannot send protobuf, and starts too slowly for a request for each object.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value as Json, json};
use thiserror::Error;
use ureq::Agent;
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

use super::kubectl::KUBECONFIG;
use crate::server_file;
use k3s_server_host::http_client;

/// The timeout of one request. It exceeds the 30 s that an admission webhook may take.
const TIMEOUT: Duration = Duration::from_secs(45);

/// The number of objects in one response to a list. Each may have 256 KiB of annotations.
const PAGE_OBJECTS: usize = 100;
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// The number of attempts at a request while the API server is overloaded, and the pause between
/// them.
const ATTEMPTS: u32 = 30;
const PAUSE: Duration = Duration::from_secs(1);

/// The characters that are escaped in a segment of a path, or in a value of a query.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

const JSON: &str = "application/json";
const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// A failed request.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ApiError {
    /// The administrator's credentials are missing or unreadable.
    #[error("cannot read {0}")]
    Credentials(String),
    /// No valid response arrived, so a change may or may not have been made.
    #[error("cannot reach Kubernetes' API server: {0}")]
    Unreachable(String),
    /// The API server has rejected the request.
    #[error("{message}")]
    Refused {
        status: StatusCode,
        /// The API server's reason.
        message: String,
        /// The paths of the fields that are invalid.
        fields: Vec<String>,
    },
}

impl ApiError {
    /// Returns whether the API server has responded with this status.
    pub fn has_status(&self, expected: StatusCode) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == expected)
    }
}

/// The part of each object that a response has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    Metadata,
    Whole,
}

/// The objects of one kind, in one namespace if the kind has namespaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collection {
    path: String,
    /// The `apiVersion` in which the objects are served.
    pub api_version: String,
    /// The name by which `kubectl` finds the kind, such as `secrets` or `deployments.apps`.
    pub resource: String,
    pub is_namespaced: bool,
}

impl Collection {
    fn object(&self, name: &str) -> String {
        format!("{}/{}", self.path, utf8_percent_encode(name, ESCAPED))
    }
}

/// A client of the API server.
pub struct ApiClient {
    agent: Agent,
    server: String,
}

impl ApiClient {
    /// Reads the credentials in K3s' data directory, without sending a request.
    pub fn of(data_dir: &Path) -> Result<Self, ApiError> {
        let path = server_file(data_dir, KUBECONFIG);
        let kubeconfig: serde_yaml::Value =
            serde_yaml::from_slice(&read(&path)?).map_err(|error| unreadable(&path, error))?;
        let cluster = &kubeconfig["clusters"][0]["cluster"];
        let user = &kubeconfig["users"][0]["user"];
        let named_file = |section: &serde_yaml::Value, key: &str| match section[key].as_str() {
            Some(file) => read(Path::new(file)),
            None => Err(unreadable(&path, format!("it has no {key}"))),
        };

        let authorities = certificates(&named_file(cluster, "certificate-authority")?);
        let chain = certificates(&named_file(user, "client-certificate")?);
        let key = PrivateKey::from_pem(&named_file(user, "client-key")?)
            .map_err(|error| unreadable(&path, format!("its client-key is invalid: {error}")))?;
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(k3s_server_base::crypto::provider()))
            .root_certs(RootCerts::new_with_certs(&authorities))
            .client_cert(Some(ClientCert::new_with_certs(&chain, key)));

        let server = cluster["server"].as_str().unwrap_or_default().to_owned();
        let settings = http_client::settings(&server)
            .proxy(None)
            .tls_config(tls.build())
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_global(Some(TIMEOUT));
        Ok(Self { agent: settings.build().new_agent(), server })
    }

    /// Finds the objects of a kind, in this version if it is served, and otherwise in the one that
    /// the API server prefers. Returns `None` if no version is served.
    pub fn discover(
        &self,
        api_version: &str,
        kind: &str,
        namespace: &str,
    ) -> Result<Option<Collection>, ApiError> {
        if let Some(collection) = self.discover_in(api_version, kind, namespace)? {
            return Ok(Some(collection));
        }

        let Some((group, _)) = api_version.split_once('/') else { return Ok(None) };
        let path = format!("/apis/{}", utf8_percent_encode(group, ESCAPED));
        let group = self.get_path(&path, JSON)?.unwrap_or_default();
        // The API server lists the versions in the order of its preference.
        for version in group["versions"].as_array().into_iter().flatten() {
            let api_version = version["groupVersion"].as_str().unwrap_or_default();
            if let Some(collection) = self.discover_in(api_version, kind, namespace)? {
                return Ok(Some(collection));
            }
        }
        Ok(None)
    }

    fn discover_in(
        &self,
        api_version: &str,
        kind: &str,
        namespace: &str,
    ) -> Result<Option<Collection>, ApiError> {
        let escaped = |text| utf8_percent_encode(text, ESCAPED);
        let root = match api_version.split_once('/') {
            Some((group, version)) => format!("/apis/{}/{}", escaped(group), escaped(version)),
            None => format!("/api/{}", escaped(api_version)),
        };
        let Some(list) = self.get_path(&root, JSON)? else { return Ok(None) };

        for resource in list["resources"].as_array().into_iter().flatten() {
            let name = resource["name"].as_str().unwrap_or_default();
            let is_subresource = name.contains('/');
            if resource["kind"] != kind || is_subresource {
                continue;
            }

            let is_namespaced = resource["namespaced"] == true;
            let path = if is_namespaced {
                format!("{root}/namespaces/{}/{name}", escaped(namespace))
            } else {
                format!("{root}/{name}")
            };
            let resource = match api_version.split_once('/') {
                Some((group, _)) => format!("{name}.{group}"),
                None => name.to_owned(),
            };
            let api_version = api_version.to_owned();
            return Ok(Some(Collection { path, api_version, resource, is_namespaced }));
        }
        Ok(None)
    }

    /// Returns an object, if it exists.
    pub fn get(
        &self,
        collection: &Collection,
        name: &str,
        detail: Detail,
    ) -> Result<Option<Json>, ApiError> {
        let accept = if detail == Detail::Whole { JSON } else { METADATA };
        self.get_path(&collection.object(name), accept)
    }

    /// Returns an object in the encoding with this media type, if it exists.
    pub fn get_encoded(
        &self,
        collection: &Collection,
        name: &str,
        media_type: &str,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        match self.send_for_bytes(&Method::GET, &collection.object(name), media_type, None) {
            Err(error) if error.has_status(StatusCode::NOT_FOUND) => Ok(None),
            response => response.map(Some),
        }
    }

    fn get_path(&self, path: &str, accept: &str) -> Result<Option<Json>, ApiError> {
        match self.send(&Method::GET, path, accept, None) {
            Err(error) if error.has_status(StatusCode::NOT_FOUND) => Ok(None),
            response => response.map(Some),
        }
    }

    /// Calls `see` for each object of a collection.
    pub fn each(
        &self,
        collection: &Collection,
        detail: Detail,
        see: &mut dyn FnMut(&Json),
    ) -> Result<(), ApiError> {
        let accept = if detail == Detail::Whole { JSON } else { METADATA_LIST };
        let mut next = String::new();
        loop {
            let path = format!("{}?limit={PAGE_OBJECTS}&continue={next}", collection.path);
            let page = self.send(&Method::GET, &path, accept, None)?;
            page["items"].as_array().into_iter().flatten().for_each(&mut *see);

            match page["metadata"]["continue"].as_str() {
                None | Some("") => return Ok(()),
                Some(token) => next = utf8_percent_encode(token, ESCAPED).to_string(),
            }
        }
    }

    /// Creates an object as the field manager `manager`, and returns its uid.
    pub fn create(
        &self,
        collection: &Collection,
        manager: &str,
        media_type: &str,
        body: &[u8],
    ) -> Result<String, ApiError> {
        let path = format!("{}?fieldManager={manager}", collection.path);
        let created = self.send(&Method::POST, &path, METADATA, Some((media_type, body)))?;
        Ok(created["metadata"]["uid"].as_str().unwrap_or_default().to_owned())
    }

    /// Returns the object that [`Self::create`] would store for this JSON, after validation and
    /// admission.
    pub fn create_dry(
        &self,
        collection: &Collection,
        manager: &str,
        body: &[u8],
    ) -> Result<Json, ApiError> {
        let path = format!("{}?fieldManager={manager}&dryRun=All", collection.path);
        self.send(&Method::POST, &path, JSON, Some((JSON, body)))
    }

    /// Applies a JSON merge patch to an object.
    pub fn patch(&self, collection: &Collection, name: &str, patch: &Json) -> Result<(), ApiError> {
        self.patch_path(&collection.object(name), patch)
    }

    /// Works like [`Self::patch`], as the field manager `manager`.
    pub fn patch_as(
        &self,
        collection: &Collection,
        name: &str,
        manager: &str,
        patch: &Json,
    ) -> Result<(), ApiError> {
        self.patch_path(&format!("{}?fieldManager={manager}", collection.object(name)), patch)
    }

    /// Applies a JSON merge patch to the subresource `status` of an object.
    pub fn patch_status(
        &self,
        collection: &Collection,
        name: &str,
        patch: &Json,
    ) -> Result<(), ApiError> {
        self.patch_path(&format!("{}/status", collection.object(name)), patch)
    }

    fn patch_path(&self, path: &str, patch: &Json) -> Result<(), ApiError> {
        let patch = patch.to_string();
        let body = ("application/merge-patch+json", patch.as_bytes());
        self.send(&Method::PATCH, path, METADATA, Some(body)).map(drop)
    }

    /// Deletes the object with this name and uid, unless it is gone already.
    pub fn delete(&self, collection: &Collection, name: &str, uid: &str) -> Result<(), ApiError> {
        let options = json!({ "preconditions": { "uid": uid } }).to_string();
        let body = (JSON, options.as_bytes());
        match self.send(&Method::DELETE, &collection.object(name), JSON, Some(body)) {
            Err(error) if error.has_status(StatusCode::NOT_FOUND) => Ok(()),
            Err(error) if error.has_status(StatusCode::CONFLICT) => Ok(()),
            response => response.map(drop),
        }
    }

    fn send(
        &self,
        method: &Method,
        path: &str,
        accept: &str,
        body: Option<(&str, &[u8])>,
    ) -> Result<Json, ApiError> {
        serde_json::from_slice(&self.send_for_bytes(method, path, accept, body)?)
            .map_err(unreachable)
    }

    /// Sends a request with an optional media type and body, and repeats it while the API server is
    /// overloaded.
    fn send_for_bytes(
        &self,
        method: &Method,
        path: &str,
        accept: &str,
        body: Option<(&str, &[u8])>,
    ) -> Result<Vec<u8>, ApiError> {
        for _ in 1..ATTEMPTS {
            match self.send_once(method, path, accept, body) {
                Err(error) if error.has_status(StatusCode::TOO_MANY_REQUESTS) => {
                    std::thread::sleep(PAUSE);
                }
                response => return response,
            }
        }
        self.send_once(method, path, accept, body)
    }

    fn send_once(
        &self,
        method: &Method,
        path: &str,
        accept: &str,
        body: Option<(&str, &[u8])>,
    ) -> Result<Vec<u8>, ApiError> {
        let url = format!("{}{path}", self.server);
        let request = Request::builder().method(method).uri(url).header("Accept", accept);
        let response = match body {
            Some((media_type, bytes)) => {
                let request = request.header("Content-Type", media_type).body(bytes);
                self.agent.run(request.map_err(unreachable)?)
            }
            None => self.agent.run(request.body(()).map_err(unreachable)?),
        };

        let mut response = response.map_err(unreachable)?;
        let bytes = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
        let bytes = bytes.map_err(unreachable)?;
        if response.status().is_success() {
            return Ok(bytes);
        }
        Err(refusal(response.status(), &serde_json::from_slice(&bytes).unwrap_or_default()))
    }
}

/// Converts the `Status` object of a response.
fn refusal(status: StatusCode, body: &Json) -> ApiError {
    let causes = body["details"]["causes"].as_array().into_iter().flatten();
    ApiError::Refused {
        status,
        message: body["message"].as_str().map_or_else(|| status.to_string(), str::to_owned),
        fields: causes.filter_map(|cause| cause["field"].as_str()).map(str::to_owned).collect(),
    }
}

fn unreachable(error: impl ToString) -> ApiError {
    ApiError::Unreachable(error.to_string())
}

fn unreadable(path: &Path, cause: impl std::fmt::Display) -> ApiError {
    ApiError::Credentials(format!("{}: {cause}", path.display()))
}

fn read(path: &Path) -> Result<Vec<u8>, ApiError> {
    fs::read(path).map_err(|error| unreadable(path, error))
}

fn certificates(pem: &[u8]) -> Vec<Certificate<'static>> {
    let mut certificates = Vec::new();
    for item in parse_pem(pem) {
        if let Ok(PemItem::Certificate(certificate)) = item {
            certificates.push(certificate);
        }
    }
    certificates
}
