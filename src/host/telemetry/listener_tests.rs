//! Tests the gRPC call counters behind a real listener.

use std::time::SystemTime;

use super::grpc::CountCalls;
use k3s_server_base::metrics::{Metrics, Versions};
use k3s_server_cluster::listen::{ConnectionLimits, Listeners, Security};

/// Exercises the whole path of a call: the listener with its limits, the counters, and a tonic
/// service.
#[tokio::test]
async fn grpc_calls_through_the_listener_are_counted() {
    let versions = Versions { server: "3.6.5", cluster: "3.6", daemon: "0.1.0" };
    let metrics = Metrics::new(versions, SystemTime::UNIX_EPOCH);
    let loopback = ["127.0.0.1:0".parse().unwrap()];
    let listeners = Listeners::bind(&loopback, Security::PlainLoopback, "the test").unwrap();
    let address = listeners.addresses().unwrap()[0];
    let incoming = listeners.accept(ConnectionLimits::CLIENTS, metrics.connections.clone());
    let (_reporter, health) = tonic_health::server::health_reporter();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let routes = tonic::service::Routes::new(health).into_axum_router();
    let server = tonic::transport::Server::builder()
        .add_routes(routes.layer(CountCalls::new(&metrics)).into())
        .serve_with_incoming_shutdown(incoming, async { stopped.await.unwrap() });
    let server = tokio::spawn(server);

    let channel = tonic::transport::Channel::from_shared(format!("http://{address}"))
        .unwrap()
        .connect()
        .await
        .unwrap();
    let mut client = tonic_health::pb::health_client::HealthClient::new(channel);
    let request =
        |service: &str| tonic_health::pb::HealthCheckRequest { service: service.to_owned() };
    client.check(request("")).await.unwrap();
    client.check(request("unknown")).await.unwrap_err();
    let mut watch = client.watch(request("")).await.unwrap().into_inner();
    watch.message().await.unwrap().unwrap();
    drop(watch);
    drop(client);
    stop.send(()).unwrap();
    server.await.unwrap().unwrap();

    let page = metrics.text();
    let check = "{grpc_type=\"unary\",grpc_service=\"grpc.health.v1.Health\",grpc_method=\"Check\"";
    let watch =
        "{grpc_type=\"server_stream\",grpc_service=\"grpc.health.v1.Health\",grpc_method=\"Watch\"";
    for line in [
        format!("grpc_server_started_total{check}}} 2"),
        format!("grpc_server_handled_total{check},grpc_code=\"OK\"}} 1"),
        format!("grpc_server_handled_total{check},grpc_code=\"NotFound\"}} 1"),
        format!("grpc_server_msg_received_total{check}}} 2"),
        format!("grpc_server_msg_sent_total{check}}} 1"),
        format!("grpc_server_handling_seconds_count{check}}} 2"),
        format!("grpc_server_msg_sent_total{watch}}} 1"),
        format!("grpc_server_handled_total{watch},grpc_code=\"Canceled\"}} 1"),
        "k3s_server_connections_accepted_total 1".to_owned(),
        "k3s_server_connections_open 0".to_owned(),
    ] {
        assert!(page.contains(&line), "`{line}` is missing from:\n{page}");
    }
    assert!(!page.contains("etcd_network_client_grpc_received_bytes_total 0"));
}
