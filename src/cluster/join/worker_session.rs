//! Carries the messages of workers, which have no certificate, over a connection of the join
//! protocol.
//!
//! A worker proves once that it knows the token ([`WorkerSession::prove`]). It thereby learns the
//! CA, and receives a secret from the [`WorkerHandler`]. From then on it authenticates servers by
//! that CA, and its messages carry their own proof ([`WorkerSession::send`]). A token rotation
//! therefore does not lock the worker out, and it never holds the CA's key.
//!
//! The appliance's `rollout` module defines the messages.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use thiserror::Error;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::pake::{ExchangeContext, Joiner, PakeError};
use super::service::{JoinService, join_caller};
use crate::peers;
use crate::pki::{self, Caller, CertificateClock};
use crate::token::{AuthorityHash, Password};
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::proto::node::join_client::JoinClient;
use k3s_server_base::proto::node::visits_client::VisitsClient;
use k3s_server_base::proto::node::visits_server::{Visits, VisitsServer};
use k3s_server_base::proto::node::{BeginRequest, IntroduceRequest, VisitReply, VisitRequest};
use k3s_server_base::versions::{self, PeerTooOld};

/// The maximum size of a request. A legitimate one has a few hundred bytes, and during
/// `poweroff` another 130 for each board.
const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// A handler for the messages of workers.
pub trait WorkerHandler: Send + Sync + 'static {
    /// Handles one message. `knows_token` is true if the caller proved on this connection that it
    /// knows the token. Otherwise it must fail unless the message has the key of a worker.
    fn handle_message(
        &self,
        knows_token: bool,
        message: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, Status>>;
}

/// The slot that receives the [`WorkerHandler`] once the node runs. The port opens earlier.
pub type WorkerHandlerSlot = Arc<OnceLock<Box<dyn WorkerHandler>>>;

/// The gRPC service that receives the messages of workers.
pub struct WorkerListener {
    join_service: Arc<JoinService>,
    handler: WorkerHandlerSlot,
}

impl WorkerListener {
    /// Returns the gRPC server, which is served on the same port as the Join service.
    pub fn service(
        join_service: Arc<JoinService>,
        handler: WorkerHandlerSlot,
    ) -> VisitsServer<Self> {
        VisitsServer::new(Self { join_service, handler })
            .max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Visits for WorkerListener {
    async fn visit(&self, request: Request<VisitRequest>) -> Result<Response<VisitReply>, Status> {
        let caller = join_caller(&request)?;
        let mark = request.extensions().get::<Caller>().map(|it| it.worker_mark.clone());
        let VisitRequest { session, confirmation, message } = request.into_inner();
        let handler =
            self.handler.get().ok_or_else(|| Status::unavailable("this server is starting"))?;
        if session.is_empty() {
            let message = handler.handle_message(false, message).await?;
            if let Some(mark) = mark {
                mark.set();
            }
            return Ok(Response::new(VisitReply { confirmation: Bytes::new(), message }));
        }
        let (confirmed, confirmation) =
            self.join_service.confirm("a worker", &caller, &session, &confirmation)?;
        let response = handler.handle_message(true, message).await?;
        let message =
            confirmed.seal(&response).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(VisitReply { confirmation, message }))
    }
}

/// An error in a worker's request to a server.
#[derive(Debug, Error)]
pub enum WorkerRequestError {
    /// The connection failed.
    #[error(transparent)]
    Connect(#[from] std::io::Error),
    /// The server returned an error.
    #[error("{}", .0.message())]
    Refused(#[from] Status),
    /// The server's certificate was not issued by the CA that it presented.
    #[error("the server's certificate is not signed by the CA that it presented: {0}")]
    Impostor(#[from] rustls::Error),
    /// The key exchange failed, for example because the server has a different password.
    #[error(transparent)]
    Exchange(#[from] PakeError),
    /// The server's release is too old for this worker's.
    #[error(transparent)]
    ServerTooOld(#[from] PeerTooOld),
}

impl WorkerRequestError {
    /// Returns whether [`WorkerSession::open`] has failed because either side refuses the other's
    /// release.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::ServerTooOld(_) => true,
            Self::Refused(status) => status.code() == Code::FailedPrecondition,
            Self::Connect(_) | Self::Impostor(_) | Self::Exchange(_) => false,
        }
    }
}

/// A worker's connection to a server whose certificate was issued by the CA [`Self::authority`].
/// The caller must apply its own timeouts.
pub struct WorkerSession {
    channel: Channel,
    context: ExchangeContext,
    /// The name of the server's release.
    release: String,
}

impl WorkerSession {
    /// Connects to a server, and verifies that its certificate was issued by the CA that it
    /// presents, and that its release is not too old.
    pub async fn open(env: &Env, address: SocketAddr) -> Result<Self, WorkerRequestError> {
        let session = Self::open_to_any_release(env, address).await?;
        versions::own().check_peer(&session.release)?;
        Ok(session)
    }

    /// Connects like [`Self::open`], but also to a server that is too old, so that a server which
    /// exits for that reason can tell its cluster.
    pub async fn open_to_any_release(
        env: &Env,
        address: SocketAddr,
    ) -> Result<Self, WorkerRequestError> {
        let connection = peers::join::connect(address).await?;
        let own = versions::own();
        let request = IntroduceRequest {
            wire_version_min: *own.wire.start(),
            wire_version_max: *own.wire.end(),
            release: own.name.to_owned(),
            // A worker reads no stored data, so its release may be older than the cluster's format.
            format: u32::MAX,
            accepts_waiting: false,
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
        Ok(Self { channel: connection.channel, context, release: reply.release })
    }

    /// Returns the hash of the server's CA. Compare it with the known hash before passing a secret
    /// to [`Self::send`].
    pub const fn authority(&self) -> AuthorityHash {
        self.context.authority
    }

    /// Sends a message without proving knowledge of the token, and returns the response.
    pub async fn send(&self, message: Bytes) -> Result<Bytes, WorkerRequestError> {
        let request = VisitRequest { message, ..VisitRequest::default() };
        let mut visits = VisitsClient::new(self.channel.clone());
        Ok(visits.visit(request).await?.into_inner().message)
    }

    /// Sends a message together with a proof of the password. The message must not be secret. The
    /// response is only returned if the server also knows the password.
    pub async fn prove(
        &self,
        env: &Env,
        password: &Password,
        message: Bytes,
    ) -> Result<Vec<u8>, WorkerRequestError> {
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
