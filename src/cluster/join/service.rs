//! The Join service, which every member offers to nodes that only have the token.
//!
//! [`JoinService`] implements the service. Each request's [`Caller`] carries the TLS exporter and
//! the address of its connection. [`JoinGrant`] supplies the credentials.
//!
//! # Invariants
//!
//! - Until the joiner has proved that it knows the password, it only receives public data: the CA's
//!   certificate, the cluster id and version numbers.
//! - A rate-limited or malformed request causes no curve arithmetic and retains no memory.
//! - Rejections are logged at most once a second, with the caller's address.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use thiserror::Error;
use tonic::{Code, Request, Response, Status};

use super::attempts::{Attempts, LogLimiter, RateLimited, RecentCallers, SessionId};
use super::pake::{self, Confirmed, ExchangeContext, MESSAGE_BYTES, PakeError, Session};
use crate::pki::{Caller, ChannelBinding, NO_CLUSTER};
use crate::start_check::discovery_request::{DiscoveryRequest, PreviousMember};
use crate::token::rotation::Current;
use crate::token::{AuthorityHash, Password};
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::join_server::{Join, JoinServer};
use k3s_server_base::proto::node::{
    BeginReply, BeginRequest, Credentials, FinishReply, FinishRequest, IntroduceReply,
    IntroduceRequest, WaitingServer,
};
use k3s_server_base::types::ClusterId;
use k3s_server_base::versions;

/// The maximum size of a request. A legitimate one has about a hundred bytes.
const REQUEST_BYTES_MAX: usize = 4 * 1024;

/// The source of the credentials for a node that has proved that it knows the token.
pub trait JoinGrant: Send + Sync + 'static {
    /// Returns the current credentials, or the reason why this server cannot provide them yet. The
    /// joiner retries after an error.
    fn credentials(&self) -> Result<Credentials, String>;

    /// Returns the state that a server without a cluster sends instead of credentials.
    fn waiting(&self) -> Option<WaitingServer> {
        None
    }

    /// Returns whether this server has finished bootstrapping or joining a cluster.
    fn has_cluster(&self) -> bool {
        self.waiting().is_none()
    }

    /// Records a discovery request from a cluster member that has proved that it knows the token.
    /// Such a caller receives no credentials.
    fn record_discovery(&self, _former: PreviousMember) {}

    /// Returns the cluster's data format, which a joiner must be able to read.
    fn format(&self) -> u32 {
        versions::FORMAT_FIRST
    }
}

/// The cluster's public identity, and the password that joiners must know.
#[derive(Clone, Debug)]
pub struct JoinServiceState {
    pub cluster: ClusterId,
    /// The exact contents of `ca.crt`.
    pub authority_pem: Bytes,
    /// The token's current password, which follows token rotations.
    pub password: Current,
}

/// The reason for rejecting a join request. The messages are sent to unauthenticated callers, so
/// they must not disclose anything private.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum JoinRefused {
    /// The rate limit for attempts is exceeded. The joiner waits and retries.
    #[error("too many join attempts; try again in {} ms", wait.as_millis())]
    Busy {
        /// The time until a retry may succeed.
        wait: Duration,
    },
    /// The request is not a valid message of the join protocol.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// The key exchange is unknown or has expired. The joiner starts a new one.
    #[error("the key exchange is unknown or has expired")]
    UnknownSession,
    /// The joiner's password differs from the cluster's.
    #[error("the token's password does not match this cluster's")]
    WrongPassword,
    /// The caller's release is too old, or shares no protocol version or data format with this one.
    #[error("incompatible: {0}")]
    Incompatible(String),
    /// This server cannot provide the credentials yet.
    #[error("not ready: {0}")]
    NotReady(String),
}

impl From<JoinRefused> for Status {
    fn from(refused: JoinRefused) -> Self {
        let code = match &refused {
            JoinRefused::Busy { .. } => Code::ResourceExhausted,
            JoinRefused::Malformed(_) => Code::InvalidArgument,
            JoinRefused::UnknownSession => Code::NotFound,
            JoinRefused::WrongPassword => Code::PermissionDenied,
            JoinRefused::Incompatible(_) => Code::FailedPrecondition,
            JoinRefused::NotReady(_) => Code::Unavailable,
        };
        Self::new(code, refused.to_string())
    }
}

/// The gRPC service that gives the cluster's credentials to servers that know the token.
pub struct JoinService {
    env: Env,
    cluster_info: JoinServiceState,
    authority: AuthorityHash,
    grant: Arc<dyn JoinGrant>,
    state: Mutex<State>,
}

/// A key exchange that waits for the caller's confirmation.
struct Exchange {
    session: Session,
    /// The cluster's password when the exchange began.
    password: Password,
}

struct State {
    attempts: Attempts<Exchange>,
    log_limiter: LogLimiter,
    incompatible: RecentCallers,
}

impl JoinService {
    /// Creates the service. It receives requests once [`Self::service`] is served.
    pub fn new(env: &Env, cluster_info: JoinServiceState, grant: Arc<dyn JoinGrant>) -> Self {
        let state = State {
            attempts: Attempts::new(env.clock.now()),
            log_limiter: LogLimiter::default(),
            incompatible: RecentCallers::default(),
        };
        let authority = AuthorityHash::of(&cluster_info.authority_pem);
        Self { env: env.clone(), cluster_info, authority, grant, state: Mutex::new(state) }
    }

    /// Returns the gRPC server, with a tight limit on the request size.
    pub fn service(self: &Arc<Self>) -> JoinServer<Self> {
        JoinServer::from_arc(Arc::clone(self)).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn context(&self, binding: &ChannelBinding) -> ExchangeContext {
        ExchangeContext {
            authority: self.authority,
            cluster: self.cluster_info.cluster,
            exporter: *binding.bytes(),
        }
    }

    fn introduction(&self, request: &IntroduceRequest) -> Result<IntroduceReply, JoinRefused> {
        let own = versions::own();
        // A new card must hear the discovery request of any release, or it would bootstrap a second
        // cluster. It has no credentials to give away.
        if let Err(too_old) = own.check_peer(&request.release)
            && self.grant.has_cluster()
        {
            return Err(JoinRefused::Incompatible(too_old.to_string()));
        }

        let theirs = request.wire_version_min..=request.wire_version_max;
        // The release name comes from an unauthenticated caller and is logged, so sanitize it.
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || ".-".contains(*c);
        let name: String = request.release.chars().filter(is_plain).take(32).collect();
        if versions::common(&own.wire, &theirs).is_none() {
            return Err(JoinRefused::Incompatible(format!(
                "this server's release {} supports {}, but the joining release {name} supports {}",
                own.name,
                versions::format_range(&own.wire),
                versions::format_range(&theirs)
            )));
        }

        let cluster = self.grant.format();
        let reads = versions::announced(request.format);
        if reads < cluster {
            return Err(JoinRefused::Incompatible(format!(
                "the cluster's data is in format {cluster}, but the joining release {name} \
                 reads only up to format {reads}"
            )));
        }
        Ok(IntroduceReply {
            authority_pem: self.cluster_info.authority_pem.clone(),
            cluster: self.cluster_info.cluster.get(),
            wire_version_min: *own.wire.start(),
            wire_version_max: *own.wire.end(),
            release: versions::own().name.to_owned(),
        })
    }

    fn exchange(
        &self,
        caller: &JoinCaller,
        request: &BeginRequest,
    ) -> Result<BeginReply, JoinRefused> {
        if request.exchange.len() != MESSAGE_BYTES {
            return Err(self.log_rejection(caller, malformed(&PakeError::Malformed)));
        }
        let admitted = self.state().attempts.admit(self.env.clock.now(), caller.address);
        let admitted = admitted.map_err(|RateLimited { wait }| {
            self.log_rejection(caller, JoinRefused::Busy { wait })
        })?;
        let entropy = &*self.env.entropy;
        let context = self.context(&caller.binding);
        let password = self.cluster_info.password.password();
        let (session, message) = pake::respond(entropy, &password, &context, &request.exchange)
            .map_err(|error| self.log_rejection(caller, malformed(&error)))?;
        let mut id: SessionId = [0; 16];
        entropy.fill(&mut id);
        self.state().attempts.open(
            self.env.clock.now(),
            admitted,
            id,
            Exchange { session, password },
        );
        Ok(BeginReply { session: Bytes::copy_from_slice(&id), exchange: message })
    }

    fn finish_exchange(
        &self,
        caller: &JoinCaller,
        request: &FinishRequest,
    ) -> Result<FinishReply, JoinRefused> {
        let (confirmed, confirmation) =
            self.confirm(purpose(request), caller, &request.session, &request.confirmation)?;
        if request.member_of != 0 {
            let cluster = ClusterId::new(request.member_of);
            let discovery = DiscoveryRequest { cluster, urls: request.member_urls.clone() };
            self.grant.record_discovery(PreviousMember { address: caller.address, discovery });
            return Err(JoinRefused::NotReady(
                "this server is not a member of the requested cluster".to_owned(),
            ));
        }
        let seal = |plain: Vec<u8>| {
            confirmed.seal(&plain).map_err(|error| JoinRefused::NotReady(error.to_string()))
        };
        if let Some(state) = self.grant.waiting() {
            return Ok(FinishReply { confirmation, sealed: seal(state.encode_to_vec())? });
        }
        let credentials = self.grant.credentials().map_err(JoinRefused::NotReady)?;
        let sealed = seal(credentials.encode_to_vec())?;
        tracing::info!(
            { fields::CODE } = "credentials-issued",
            "sent the cluster's credentials to a joining server at {}",
            caller.address
        );
        Ok(FinishReply { confirmation, sealed })
    }

    /// Completes a key exchange, and fails unless the caller knows the password. `what` describes
    /// the caller in the log.
    pub(super) fn confirm(
        &self,
        what: &str,
        caller: &JoinCaller,
        session: &[u8],
        confirmation: &[u8],
    ) -> Result<(Confirmed, Bytes), JoinRefused> {
        let exchange = self.state().attempts.take(self.env.clock.now(), caller.address, session);
        // A rotation ends the exchanges that began with the previous token.
        let current = self.cluster_info.password.password();
        let Some(Exchange { session, .. }) = exchange.filter(|it| it.password.equals(&current))
        else {
            return Err(self.log_rejection(caller, JoinRefused::UnknownSession));
        };

        let confirmed = session
            .confirm(confirmation)
            .map_err(|_| self.log_rejection_of(what, caller, JoinRefused::WrongPassword))?;
        self.state().attempts.refund(caller.address);
        Ok(confirmed)
    }

    /// Logs a rejected join attempt, subject to a rate limit, and returns the rejection.
    fn log_rejection(&self, caller: &JoinCaller, refused: JoinRefused) -> JoinRefused {
        self.log_rejection_of("an attempt to join", caller, refused)
    }

    /// Logs an incompatible release. A refused worker calls every few seconds until it is upgraded,
    /// which must not fill the journal.
    fn log_incompatible(&self, caller: &JoinCaller, refused: &JoinRefused) {
        let is_repeated =
            self.state().incompatible.is_repeated(self.env.clock.now(), caller.address);
        if !is_repeated {
            self.log_rejection_of("a request", caller, refused.clone());
        }
    }

    fn log_rejection_of(
        &self,
        what: &str,
        caller: &JoinCaller,
        refused: JoinRefused,
    ) -> JoinRefused {
        let allow = self.state().log_limiter.allow(self.env.clock.now());
        if let Some(suppressed) = allow {
            let more = if suppressed == 0 {
                String::new()
            } else {
                format!(" ({suppressed} similar messages were suppressed)")
            };
            announce!(
                EventId::JoinRefused,
                "refused {what} from {}: {refused}{more}",
                caller.address
            );
        }
        refused
    }
}

/// Describes a request for the log message about a wrong password. If this server was off during a
/// token rotation, a member's discovery request uses a different token.
const fn purpose(request: &FinishRequest) -> &'static str {
    match request.member_of {
        0 => "an attempt to join",
        _ => "a discovery request with a different token",
    }
}

fn malformed(error: &PakeError) -> JoinRefused {
    JoinRefused::Malformed(error.to_string())
}

/// The address and the channel binding of an unauthenticated caller.
pub(super) struct JoinCaller {
    address: IpAddr,
    binding: ChannelBinding,
}

pub(super) fn join_caller<T>(request: &Request<T>) -> Result<JoinCaller, Status> {
    let caller = request.extensions().get::<Caller>();
    let join_caller = caller.and_then(|caller| {
        Some(JoinCaller { address: caller.remote.ip(), binding: caller.binding? })
    });
    join_caller.ok_or_else(|| {
        Status::unauthenticated("the connection did not negotiate the join protocol")
    })
}

#[tonic::async_trait]
impl Join for JoinService {
    async fn introduce(
        &self,
        request: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceReply>, Status> {
        // Such a caller would take the temporary CA for that of another cluster, and give up.
        if self.cluster_info.cluster == NO_CLUSTER && !request.get_ref().accepts_waiting {
            return Err(JoinRefused::NotReady("this server has no cluster yet".to_owned()).into());
        }
        let introduced = self.introduction(request.get_ref());
        if let (Err(refused), Ok(join_caller)) = (&introduced, join_caller(&request)) {
            self.log_incompatible(&join_caller, refused);
        }
        Ok(Response::new(introduced?))
    }

    async fn begin(&self, request: Request<BeginRequest>) -> Result<Response<BeginReply>, Status> {
        let join_caller = join_caller(&request)?;
        Ok(Response::new(self.exchange(&join_caller, request.get_ref())?))
    }

    async fn finish(
        &self,
        request: Request<FinishRequest>,
    ) -> Result<Response<FinishReply>, Status> {
        let join_caller = join_caller(&request)?;
        Ok(Response::new(self.finish_exchange(&join_caller, request.get_ref())?))
    }
}
