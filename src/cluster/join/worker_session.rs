//! Carries the messages of workers, which have no certificate, over the connection for joining.
//!
//! A worker proves the token once ([`WorkerSession::prove`]), and so learns the CA and whatever secret the
//! [`WorkerHandler`] gives it. From then on it knows servers by that CA, and its messages carry its own
//! proof ([`WorkerSession::send`]). So a new token does not lock it out, and it never holds the CA's key.
//!
//! # Not here
//!
//! What the messages say: `rollout` of the appliance.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use thiserror::Error;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::pake::{ExchangeContext, Joiner, PakeError};
use super::service::{JoinService, visitor};
use crate::peers;
use crate::pki::{self, CertificateClock};
use crate::token::{AuthorityHash, Password};
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::proto::node::join_client::JoinClient;
use k3s_server_base::proto::node::visits_client::VisitsClient;
use k3s_server_base::proto::node::visits_server::{Visits, VisitsServer};
use k3s_server_base::proto::node::{BeginRequest, IntroduceRequest, VisitReply, VisitRequest};
use k3s_server_base::versions;

/// Longest request. An honest one has some hundred bytes.
const REQUEST_BYTES_MAX: usize = 8 * 1024;

/// Answers the messages of workers.
pub trait WorkerHandler: Send + Sync + 'static {
    /// `knows_token`: the caller has proved it on this connection.
    fn answer(&self, knows_token: bool, message: Bytes) -> BoxFuture<'_, Result<Bytes, Status>>;
}

/// Where the desk is put once the node runs. The port opens before that.
pub type DeskSlot = Arc<OnceLock<Box<dyn WorkerHandler>>>;

/// The server's side.
pub struct WorkerListener {
    door: Arc<JoinService>,
    desk: DeskSlot,
}

impl WorkerListener {
    /// As a gRPC service, to be served beside that of `door`.
    pub fn service(door: Arc<JoinService>, desk: DeskSlot) -> VisitsServer<Self> {
        VisitsServer::new(Self { door, desk }).max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Visits for WorkerListener {
    async fn visit(&self, request: Request<VisitRequest>) -> Result<Response<VisitReply>, Status> {
        let caller = visitor(&request)?;
        let VisitRequest { session, confirmation, message } = request.into_inner();
        let desk = self.desk.get().ok_or_else(|| Status::unavailable("this server is starting"))?;
        if session.is_empty() {
            let message = desk.answer(false, message).await?;
            return Ok(Response::new(VisitReply { confirmation: Bytes::new(), message }));
        }
        let (confirmed, confirmation) =
            self.door.confirm("a worker", &caller, &session, &confirmation)?;
        let answer = desk.answer(true, message).await?;
        let message =
            confirmed.seal(&answer).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(VisitReply { confirmation, message }))
    }
}

/// Why a visit has failed.
#[derive(Debug, Error)]
pub enum VisitError {
    /// No connection.
    #[error(transparent)]
    Connect(#[from] std::io::Error),
    /// The server's answer.
    #[error("{}", .0.message())]
    Refused(#[from] Status),
    /// Its certificate is not from the CA that it names.
    #[error("its certificate is not signed by its CA: {0}")]
    Impostor(#[from] rustls::Error),
    /// It does not know the password.
    #[error(transparent)]
    Exchange(#[from] PakeError),
}

/// The worker's side: a connection to a server of the CA [`Self::authority`]. It has no deadline
/// of its own.
pub struct WorkerSession {
    channel: Channel,
    context: ExchangeContext,
}

impl WorkerSession {
    /// Connects, and checks that the other end is a server of the CA that it names.
    pub async fn open(env: &Env, address: SocketAddr) -> Result<Self, VisitError> {
        let connection = peers::join::connect(address).await?;
        let own = versions::own();
        let request = IntroduceRequest {
            wire_version_min: *own.wire.start(),
            wire_version_max: *own.wire.end(),
            release: own.name.to_owned(),
            // A worker reads no data, so its release may be older than the cluster's format.
            format: u32::MAX,
        };
        let mut join = JoinClient::new(connection.channel.clone());
        let reply = join.introduce(request).await?.into_inner();
        let clock = CertificateClock::new(Arc::clone(&env.clock));
        let identity = pki::introduced(&connection.chain, &reply.authority_pem, &clock)?;
        let context = ExchangeContext {
            authority: AuthorityHash::of(&reply.authority_pem),
            cluster: identity.cluster,
            exporter: *connection.binding.bytes(),
        };
        Ok(Self { channel: connection.channel, context })
    }

    /// The server's CA. Compare it with the known one before [`Self::send`] carries a secret.
    pub const fn authority(&self) -> AuthorityHash {
        self.context.authority
    }

    /// Sends a message as it is.
    pub async fn send(&self, message: Bytes) -> Result<Bytes, VisitError> {
        let request = VisitRequest { message, ..VisitRequest::default() };
        let mut visits = VisitsClient::new(self.channel.clone());
        Ok(visits.visit(request).await?.into_inner().message)
    }

    /// Sends a message that is no secret, with the proof of the password. The answer comes from a
    /// server that knows the password too.
    pub async fn prove(
        &self,
        env: &Env,
        password: &Password,
        message: Bytes,
    ) -> Result<Vec<u8>, VisitError> {
        let (joiner, exchange) = Joiner::begin(&*env.entropy, password, self.context);
        let mut join = JoinClient::new(self.channel.clone());
        let begun = join.begin(BeginRequest { exchange }).await?.into_inner();
        let (expecting, confirmation) = joiner.finish(&begun.exchange)?;
        let request = VisitRequest { session: begun.session, confirmation, message };
        let mut visits = VisitsClient::new(self.channel.clone());
        let reply = visits.visit(request).await?.into_inner();
        Ok(expecting.confirm(&reply.confirmation)?.open(&reply.message)?)
    }
}
