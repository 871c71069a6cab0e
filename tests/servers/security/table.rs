//! Calls every RPC on every port with every kind of credentials. Each port must accept only its own
//! credentials and serve only its own services.
//!
//! The RPCs come from the compiled protocol, so a new RPC is covered automatically.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use k3s_server::access;
use k3s_server::proto::DESCRIPTORS;
use prost::Message;
use prost_types::FileDescriptorSet;
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::security::shown::all_kinds;
use crate::support::TlsFiles;
use crate::support::certificates::{ClientIdentity, from_files};
use crate::support::client::{self, serves};
use crate::support::cluster::Cluster;
use crate::support::machine::LONG;
use crate::support::wire::{END_STREAM, SETTINGS, call, frame, message};

const CLIENTS: u16 = 2379;
const PEERS: u16 = 2380;

/// The time to wait for a response that may never come.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

const PEER_SERVICE: &str = "/node.Peers/";

/// Returns whether an RPC is meant for callers without a certificate.
fn is_unauthenticated(path: &str) -> bool {
    ["/node.Join/", "/node.Visits/", "/node.UpgradeFiles/"]
        .iter()
        .any(|service| path.starts_with(service))
}

/// Returns the path of every RPC, including gRPC's health and reflection services.
pub fn every_rpc() -> Vec<String> {
    let sets = [
        DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let mut paths = Vec::new();
    for set in sets {
        for file in FileDescriptorSet::decode(set).unwrap().file {
            for service in &file.service {
                for method in &service.method {
                    paths.push(format!("/{}.{}/{}", file.package(), service.name(), method.name()));
                }
            }
        }
    }
    for known in ["/etcdserverpb.KV/Put", "/node.Peers/Stream", "/node.Join/Finish"] {
        assert!(paths.iter().any(|path| path == known), "{known} is missing in {paths:?}");
    }
    paths
}

#[test]
fn every_rpc_without_a_certificate_has_an_access_rule() {
    for path in every_rpc() {
        let has_rule = !access::Request::of_join_path(&path).is_empty();
        assert_eq!(has_rule, is_unauthenticated(&path), "{path}");
    }
}

/// Returns all bytes of an HTTP/2 connection with one call.
fn whole_call(path: &str) -> Vec<u8> {
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice();
    [preface, &frame(SETTINGS, 0, 0, &[]), &call(1, path), &message(1, END_STREAM, b"")].concat()
}

/// Returns the first bytes that a server sends inside TLS, or nothing if it closes the connection.
pub async fn response_bytes(address: &str, config: Arc<ClientConfig>, path: &str) -> Vec<u8> {
    let Ok(mut stream) = client::dial(address, Some(config)).await else { return Vec::new() };
    // The server may have closed the connection already.
    drop(stream.write_all(&whole_call(path)).await);
    drop(stream.flush().await);
    let mut answer = vec![0; 4_096];
    let read = timeout(LONG, stream.read(&mut answer)).await;
    let count = read.expect("a response or a closed connection").unwrap_or(0);
    answer.truncate(count);
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rpc_is_served_without_the_right_certificate() {
    let servers = Cluster::of(1, "");
    let server = &servers.machines[0];
    let kinds = all_kinds(&server.tls_dir());
    let paths = every_rpc();
    let at_once = Arc::new(Semaphore::new(16));
    let mut calls = JoinSet::new();
    for kind in &kinds {
        for port in [CLIENTS, PEERS] {
            for path in &paths {
                let (address, config, path) = (server.at(port), kind.config.clone(), path.clone());
                let (what, opens, at_once) = (kind.what, kind.opens == Some(port), at_once.clone());
                calls.spawn(async move {
                    let _turn = at_once.acquire().await.unwrap();
                    let answer = response_bytes(&address, config, &path).await;
                    assert_eq!(
                        !answer.is_empty(),
                        opens,
                        "{path} on {port} with {what}: {}",
                        answer.escape_ascii()
                    );
                });
            }
        }
    }
    let count = calls.join_all().await.len();
    println!("{count} calls: {} RPCs, 2 ports, {} kinds of credentials", paths.len(), kinds.len());
    assert_eq!(count, paths.len() * 2 * kinds.len());
    serves(server.channel().await, "after all").await.unwrap();
    servers.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rpc_is_served_without_a_supported_tls_version() {
    let servers = Cluster::of(1, "");
    let server = &servers.machines[0];
    let files = server.endpoint().tls.unwrap();
    for port in [CLIENTS, PEERS] {
        for path in every_rpc() {
            let mut stream = TcpStream::connect(server.at(port)).await.unwrap();
            stream.write_all(&whole_call(&path)).await.unwrap();
            let mut answer = Vec::new();
            // The server sends at most a TLS alert, and closes the connection.
            let end = timeout(LONG, stream.read_to_end(&mut answer)).await;
            drop(end.expect("a closed connection"));
            assert!(answer.len() <= 7, "{path} on {port}: {}", answer.escape_ascii());
        }
    }
    let shown = from_files(&server.tls_dir(), "peer");
    let old = old_tls(&files, shown);
    assert!(response_bytes(&server.at(PEERS), old, "/node.Peers/Call").await.is_empty(), "TLS 1.2");
    // The client port accepts TLS 1.2, because Debian's tools may not support a newer version.
    let old = old_tls(&files, from_files(&server.tls_dir(), "client"));
    assert!(!response_bytes(&server.at(CLIENTS), old, "/etcdserverpb.KV/Range").await.is_empty());
    assert!(response_bytes(&server.at(CLIENTS), old_tls(&files, None), "/x/y").await.is_empty());
    servers.stop();
}

/// Returns a client configuration that is limited to TLS 1.2.
fn old_tls(files: &TlsFiles, shown: ClientIdentity) -> Arc<ClientConfig> {
    let mut config = client::tls_with(files, None);
    if let Some((chain, key)) = shown {
        let provider = k3s_server::crypto::provider();
        let certified = rustls::sign::CertifiedKey::from_der(chain, key, &provider).unwrap();
        config.client_auth_cert_resolver =
            Arc::new(rustls::sign::SingleCertAndKey::from(certified));
    }
    let provider = Arc::new(k3s_server::crypto::provider());
    let mut old = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(roots(&files.ca))
        .with_no_client_auth();
    old.client_auth_cert_resolver = config.client_auth_cert_resolver;
    old.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(old)
}

fn roots(ca: &Path) -> rustls::RootCertStore {
    use rustls::pki_types::pem::PemObject;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(rustls::pki_types::CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    roots
}

/// Returns whether the port has this RPC. An error from the service counts as yes.
async fn is_served(channel: &Channel, path: &str) -> bool {
    loop {
        // An RPC that waits for more input or for an event exists.
        let status =
            match timeout(RESPONSE_TIMEOUT, client::call(channel, path, Bytes::new())).await {
                Ok(Ok(_)) | Err(_) => return true,
                Ok(Err(status)) => status,
            };
        let failure = std::error::Error::source(&status).map(|source| format!("{source:?}"));
        let Some(failure) = failure else { return !is_unknown(&status) };
        // The port allows few concurrent streams, and the slot of a finished call may not be free
        // yet.
        assert!(failure.contains("REFUSED_STREAM"), "{path}: the connection failed: {status:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns whether a status means that the method does not exist, in gRPC's or etcd's form.
fn is_unknown(status: &Status) -> bool {
    let text = status.message();
    status.code() == Code::Unimplemented && (text.is_empty() || text.starts_with("unknown "))
}

/// Returns the RPCs that a port serves, probing all of them concurrently.
async fn served_rpcs(address: &str, config: &ClientConfig) -> Vec<String> {
    let channel = client::channel_with(address, Some(config.clone())).await.unwrap();
    let mut probes = JoinSet::new();
    for path in every_rpc() {
        let channel = channel.clone();
        probes.spawn(async move { is_served(&channel, &path).await.then_some(path) });
    }
    let mut found: Vec<_> = probes.join_all().await.into_iter().flatten().collect();
    found.sort();
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn each_port_serves_only_its_own_services() {
    let servers = Cluster::of(1, "");
    let server = &servers.machines[0];
    let tls = server.tls_dir();
    let files = server.endpoint().tls.unwrap();
    let expected = |belongs: &dyn Fn(&str) -> bool| {
        let mut paths = every_rpc();
        paths.retain(|path| belongs(path));
        paths.sort();
        paths
    };
    let peer = client::tls_with(&files, from_files(&tls, "peer"));
    let found = served_rpcs(&server.at(PEERS), &peer).await;
    assert_eq!(found, expected(&|path| path.starts_with(PEER_SERVICE)));

    // A client that offers the join protocol reaches only the join services, whatever else it
    // offers or presents.
    for protocols in [&["k3s-join"][..], &["k3s-join", "h2"], &["h2", "k3s-join"]] {
        for shown in [None, from_files(&tls, "peer"), from_files(&tls, "client")] {
            let mut config = client::tls_with(&files, shown);
            config.alpn_protocols =
                protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
            let found = served_rpcs(&server.at(PEERS), &config).await;
            assert_eq!(found, expected(&is_unauthenticated), "{protocols:?}");
        }
    }
    // The client port does not support the join protocol.
    for shown in [None, from_files(&tls, "client")] {
        let mut config = client::tls_with(&files, shown);
        config.alpn_protocols = vec![b"k3s-join".to_vec()];
        let config = Arc::new(config);
        for path in every_rpc() {
            assert!(response_bytes(&server.at(CLIENTS), config.clone(), &path).await.is_empty());
        }
    }

    let client = client::tls_with(&files, from_files(&tls, "client"));
    let found = served_rpcs(&server.at(CLIENTS), &client).await;
    let inside = |path: &str| !path.starts_with(PEER_SERVICE) && !is_unauthenticated(path);
    assert_eq!(found, expected(&inside));
    servers.stop();
}
