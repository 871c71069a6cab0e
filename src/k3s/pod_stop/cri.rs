//! A client for the four calls of Kubernetes' Container Runtime Interface that stopping a pod
//! needs. The fields are numbered as in its `api.proto`.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use http::uri::PathAndQuery;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

/// `CONTAINER_RUNNING`
const RUNNING: i32 = 1;

/// The kubelet's limit for a response. The output of a hook can be this long.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Container {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) sandbox: String,
    #[prost(int32, tag = "6")]
    pub(super) state: i32,
    #[prost(btree_map = "string, string", tag = "8")]
    pub(super) labels: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "9")]
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct ListContainersResponse {
    #[prost(message, repeated, tag = "1")]
    containers: Vec<Container>,
}

#[derive(Clone, PartialEq, Message)]
struct StopContainerRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(uint64, tag = "2")]
    seconds: u64,
}

#[derive(Clone, PartialEq, Message)]
struct ExecSyncRequest {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, repeated, tag = "2")]
    command: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct ExecSyncResponse {
    #[prost(int32, tag = "3")]
    exit_code: i32,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxStatusResponse {
    #[prost(message, required, tag = "1")]
    status: PodSandboxStatus,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxStatus {
    #[prost(message, required, tag = "5")]
    network: FirstField,
}

/// A `PodSandboxStatusRequest` with its id, or a `PodSandboxNetworkStatus` with its address.
#[derive(Clone, PartialEq, Message)]
struct FirstField {
    #[prost(string, tag = "1")]
    text: String,
}

/// A connection to a container runtime.
pub(super) struct Cri(Channel);

impl Cri {
    pub(super) async fn connect(socket: &str) -> io::Result<Self> {
        let endpoint =
            Endpoint::from_shared(format!("unix://{socket}")).map_err(io::Error::other)?;
        endpoint.connect().await.map(Self).map_err(io::Error::other)
    }

    pub(super) async fn running_containers(&self) -> io::Result<Vec<Container>> {
        let ListContainersResponse { mut containers } = self.call("ListContainers", ()).await?;
        containers.retain(|container| container.state == RUNNING);
        Ok(containers)
    }

    /// Sends the container's stop signal, and kills it after `grace`. Returns when it has exited.
    pub(super) async fn stop(&self, id: &str, grace: Duration) -> io::Result<()> {
        let request = StopContainerRequest { id: id.to_owned(), seconds: grace.as_secs() };
        self.call("StopContainer", request).await
    }

    /// Runs a command in a container, and returns its exit status.
    pub(super) async fn execute(&self, id: &str, command: &[String]) -> io::Result<i32> {
        let request = ExecSyncRequest { id: id.to_owned(), command: command.to_vec() };
        self.call("ExecSync", request).await.map(|it: ExecSyncResponse| it.exit_code)
    }

    /// Returns the IP address of a pod, which is empty if the pod uses the host's network.
    pub(super) async fn address(&self, sandbox: &str) -> io::Result<String> {
        let response = self.call("PodSandboxStatus", FirstField { text: sandbox.to_owned() }).await;
        response.map(|it: PodSandboxStatusResponse| it.status.network.text)
    }

    async fn call<Q, R>(&self, method: &str, request: Q) -> io::Result<R>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let path = PathAndQuery::try_from(format!("/runtime.v1.RuntimeService/{method}"));
        let mut client = Grpc::new(self.0.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        client.ready().await.map_err(io::Error::other)?;

        let request = tonic::Request::new(request);
        let path = path.map_err(io::Error::other)?;
        let response = client.unary(request, path, ProstCodec::default()).await;
        let failed =
            |status: tonic::Status| io::Error::other(format!("{method}: {}", status.message()));
        response.map(tonic::Response::into_inner).map_err(failed)
    }
}
