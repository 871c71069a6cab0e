//! A fake containerd with one container, which is the systemd unit `container`. It serves the calls
//! of the Container Runtime Interface with which a shutdown stops a pod.

use std::collections::BTreeMap;
use std::process::Command;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Path;
use axum::response::Response;
use axum::routing::post;
use prost::Message;
use tokio::net::UnixListener;

const SOCKET: &str = "/run/k3s/containerd/containerd.sock";
const HOOK: &str = r#"{"exec":{"command":["sh","-c","echo hook >>/stopped"]}}"#;

/// The length of the prefix of a gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

#[derive(Message)]
struct ListContainersResponse {
    #[prost(message, repeated, tag = "1")]
    containers: Vec<Container>,
}

#[derive(Message)]
struct Container {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(bool, tag = "6")]
    is_running: bool,
    #[prost(btree_map = "string, string", tag = "9")]
    annotations: BTreeMap<String, String>,
}

#[derive(Message)]
struct ExecSyncRequest {
    #[prost(string, repeated, tag = "2")]
    command: Vec<String>,
}

/// Serves until the process is killed.
pub(crate) async fn serve() -> crate::Result<()> {
    drop(std::fs::remove_file(SOCKET));
    let listener = UnixListener::bind(SOCKET)?;
    let incoming = futures_util::stream::poll_fn(|context| {
        listener.poll_accept(context).map_ok(|(stream, _)| stream).map(Some)
    });
    let router = Router::new().route("/runtime.v1.RuntimeService/{method}", post(call));
    Ok(tonic::transport::Server::builder().serve_with_incoming(router, incoming).await?)
}

async fn call(Path(method): Path<String>, request: Bytes) -> Response {
    let message = match respond(&method, &request[PREFIX_BYTES..]) {
        Ok(message) => message,
        Err(error) => return tonic::Status::unknown(error.to_string()).into_http(),
    };
    let encoder = tonic::codec::Codec::encoder(&mut tonic_prost::ProstCodec::<_, ()>::default());
    let messages = futures_util::stream::iter([Ok(message)]);
    let body =
        tonic::codec::EncodeBody::new_server(encoder, messages, None, Default::default(), None);
    Response::new(Body::new(body))
}

/// Carries out a call. An empty list has the same encoding as the success of every other call.
fn respond(method: &str, request: &[u8]) -> crate::Result<ListContainersResponse> {
    let mut containers = Vec::new();
    match method {
        "ListContainers" => containers.push(Container {
            id: "container".into(),
            is_running: true,
            annotations: [("io.kubernetes.container.preStopHandler".into(), HOOK.into())].into(),
        }),
        "ExecSync" => {
            Command::new("env").args(ExecSyncRequest::decode(request)?.command).status()?;
        }
        "StopContainer" => {
            Command::new("systemctl").args(["stop", "container.scope"]).status()?;
        }
        _ => return Err(format!("no such call: {method}").into()),
    }
    Ok(ListContainersResponse { containers })
}
