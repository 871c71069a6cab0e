//! The certificates of a removed server are refused everywhere.

use std::time::{Duration, Instant};

use bytes::Bytes;
use k3s_server::env::host;
use k3s_server::peers::{CallMetadata, Peers};
use k3s_server::pki::{CertificateIdentity, CertificateOwner, Names, Pki};
use k3s_server::proto::node::{HelloReply, HelloRequest, Member as WireMember};
use k3s_server::raft::Member;
use k3s_server::raft::transport::{CallError, Method, Refused, StreamMethod, Transport};
use prost::Message;
use tokio::task::JoinSet;
use tonic::Code;

use crate::security::table::{every_rpc, response_bytes};
use crate::security::worker_client;
use crate::support::certificates::{from_files, uri};
use crate::support::client::{self, serves};
use crate::support::cluster::Cluster;
use crate::support::machine::{LONG, Machine};

const SOON: Duration = Duration::from_secs(20);

pub(super) fn identity(server: &Machine) -> CertificateIdentity {
    uri(&server.tls_dir(), "peer").parse().unwrap()
}

/// Returns the member record that the other servers have for a server.
pub(super) fn member(server: &Machine) -> Member {
    Member {
        id: identity(server).node,
        name: server.name.clone(),
        peer_urls: vec![format!("https://{}", server.at(2380))],
        ..Member::default()
    }
}

/// Returns a peer transport that uses this server's certificates.
async fn transport_of(server: &Machine) -> Peers {
    let env = host::env();
    let CertificateIdentity { cluster, node, .. } = identity(server);
    let owner = CertificateOwner { cluster, node };
    let names = Names::loopback();
    let (pki, _) = Pki::establish(&env, &server.tls_dir(), owner, &names).await.unwrap();
    let call_metadata = CallMetadata::new(cluster, 1_000, &*env.entropy);
    Peers::new(pki, call_metadata, &member(server), env.entropy)
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_a_removed_server_are_refused() {
    let mut servers = Cluster::of(3, "");
    let mut removed = servers.machines.pop().unwrap();
    // A client that connected before the removal.
    let files = removed.endpoint().tls.unwrap();
    let shown = || client::tls_with(&files, from_files(&removed.tls_dir(), "client"));
    let first = &servers.machines[0];
    let early = client::channel_with(&first.at(2379), Some(shown())).await.unwrap();
    serves(early.clone(), "before").await.unwrap();

    first.run(&["member", "remove", "--yes", &removed.name]);

    for server in &servers.machines {
        let address = server.at(2379);
        let channel = client::channel_with(&address, Some(shown())).await.unwrap();
        let health = "/grpc.health.v1.Health/Check";
        let until = Instant::now() + LONG;
        while client::call(&channel, health, Bytes::new()).await.is_ok() {
            assert!(Instant::now() < until, "{} still accepts the certificate", server.name);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let mut calls = JoinSet::new();
        for path in every_rpc() {
            let channel = channel.clone();
            calls.spawn(async move {
                let refused = client::call(&channel, &path, Bytes::new()).await.unwrap_err();
                assert_eq!(refused.code(), Code::PermissionDenied, "{path}: {refused}");
                // The reason must be the certificate, not one of etcd's own permission errors.
                assert!(refused.message().contains("certificate"), "{path}: {refused}");
            });
        }
        calls.join_all().await;
    }
    let refused = serves(early, "after").await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    removed.kill();
    assert_peers_refuse(&removed, &servers.machines).await;

    serves(first.channel().await, "still").await.unwrap();
    servers.stop();
}

/// Follows the manual's advice for a lost card: a new cluster with a new token.
#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_refuses_the_token_and_the_certificates_of_a_lost_card() {
    let mut servers = Cluster::of(1, "");
    let lost_card = servers.dir().join("lost-card");
    let server = &mut servers.machines[0];
    let leaked = server.token();
    server.stop();
    std::fs::rename(server.db_dir(), &lost_card).unwrap();

    server.configure("cluster-init: true\ntoken: the-token-of-the-new-cluster\n");
    server.up();

    let registration = serde_json::json!({ "name": "pi-4" });
    assert_eq!(
        worker_client::send(server, Some(&leaked), &registration).await,
        Err(Code::PermissionDenied)
    );
    let files = server.endpoint().tls.unwrap();
    for (role, port) in [("client", 2379), ("peer", 2380)] {
        let config = client::tls_with(&files, from_files(&lost_card.join("tls"), role));
        assert!(response_bytes(&server.at(port), config.into(), "/x/y").await.is_empty(), "{role}");
    }
}

async fn assert_peers_refuse(removed: &Machine, others: &[Machine]) {
    let transport = transport_of(removed).await;
    for other in others {
        let to = member(other);
        for method in Method::ALL {
            if [Method::Hello, Method::Admit].contains(method) {
                continue;
            }
            let answer = transport.call(&to, *method, Bytes::new(), SOON).await;
            assert!(
                matches!(answer, Err(CallError::Refused(Refused::Removed(_)))),
                "{method:?} to {}: {answer:?}",
                other.name
            );
        }
        for method in StreamMethod::ALL {
            let requests = Box::pin(tokio_stream::iter([Bytes::from_static(b"x")]));
            let answer = transport.stream(&to, *method, requests).await;
            let refused = answer.err();
            assert!(
                matches!(refused, Some(CallError::Refused(Refused::Removed(_)))),
                "{method:?} to {}: {refused:?}",
                other.name
            );
        }
        // The startup check is still allowed, and reports the removal.
        let own = identity(removed);
        let hello = HelloRequest {
            cluster: own.cluster.get(),
            epoch: 1_000,
            incarnation: 1,
            wire_version_min: 1,
            wire_version_max: 1,
            self_: Some(WireMember { id: own.node.get(), ..WireMember::default() }),
            ..HelloRequest::default()
        };
        let hello = hello.encode_to_vec().into();
        let reply = transport.call(&to, Method::Hello, hello, SOON).await.unwrap();
        assert!(HelloReply::decode(reply).unwrap().retired);
    }
}
