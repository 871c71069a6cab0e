//! The joining side: proves knowledge of the token to a member, and receives the cluster's
//! credentials.
//!
//! [`Enrolment::run`] retries until it succeeds or fails permanently. This module writes nothing to
//! disk. The caller must compare the critical flags in the resulting [`Enrolled`] before
//! [`super::adopt`] stores it.
//!
//! # Invariants
//!
//! - If the token includes a CA hash, the hash is compared before anything else is sent.
//! - The server's certificate must be signed by that CA.
//! - The credentials are only read after the server has proved that it also knows the password.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use rustls::pki_types::CertificateDer;
use thiserror::Error;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::pake::{ExchangeContext, Joiner, PakeError};
use crate::pki::{self, CertificateClock, ChannelBinding};
use crate::start_check::discovery_request::DiscoveryRequest;
use crate::token::{AuthorityHash, Token};
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::events::fields;
use k3s_server_base::proto::node::join_client::JoinClient;
use k3s_server_base::proto::node::{
    BeginReply, BeginRequest, Credentials, FinishReply, FinishRequest, IntroduceReply,
    IntroduceRequest, StoredMembership, WaitingServer,
};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::ClusterId;
use k3s_server_base::versions;
use k3s_server_settings::config::{Config, ServerUrl};

/// The timeout of one request. K3s uses the same 15 s for its bootstrap.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The initial backoff between attempts. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The number of attempts between two "waiting to join" log lines.
const LOG_EVERY_ATTEMPTS: u32 = 6;
/// The maximum size of a response. A membership with all its addresses is far smaller.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// The maximum length of another host's text in an error.
const QUOTED_CHARACTERS_MAX: usize = 200;

/// The calls of the Join service, over one connection.
pub trait JoinCalls: Send + Sync {
    /// Calls `Introduce`, which returns the server's CA and versions.
    fn introduce(&self, request: IntroduceRequest) -> JoinCall<'_, IntroduceReply>;
    /// Calls `Begin`, which starts the key exchange.
    fn begin(&self, request: BeginRequest) -> JoinCall<'_, BeginReply>;
    /// Calls `Finish`, which confirms the key exchange and returns the encrypted credentials.
    fn finish(&self, request: FinishRequest) -> JoinCall<'_, FinishReply>;
}

/// A pending request to the Join service.
pub type JoinCall<'a, T> = BoxFuture<'a, Result<T, Status>>;

impl JoinCalls for Channel {
    fn introduce(&self, request: IntroduceRequest) -> JoinCall<'_, IntroduceReply> {
        let mut client = client(self);
        Box::pin(async move { client.introduce(request).await.map(tonic::Response::into_inner) })
    }

    fn begin(&self, request: BeginRequest) -> JoinCall<'_, BeginReply> {
        let mut client = client(self);
        Box::pin(async move { client.begin(request).await.map(tonic::Response::into_inner) })
    }

    fn finish(&self, request: FinishRequest) -> JoinCall<'_, FinishReply> {
        let mut client = client(self);
        Box::pin(async move { client.finish(request).await.map(tonic::Response::into_inner) })
    }
}

fn client(channel: &Channel) -> JoinClient<Channel> {
    JoinClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// A connection to a server whose membership in the right cluster is not yet verified.
pub struct UnverifiedServer {
    /// The client of the Join service on this connection.
    pub calls: Box<dyn JoinCalls>,
    /// The server's certificate chain, leaf first. The handshake only proves that the server holds
    /// the leaf's key.
    pub chain: Vec<CertificateDer<'static>>,
    /// The TLS channel binding, which is equal at both ends unless the connection is intercepted.
    pub binding: ChannelBinding,
}

/// Resolves and connects to servers. Tests provide their own implementation.
pub trait Dial: Send + Sync {
    /// Resolves a host name to socket addresses.
    fn resolve(&self, host: &str, port: u16) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>>;
    /// Connects to `address`, without verifying the server's identity.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<UnverifiedServer>>;
}

/// The credentials and cluster data that a server needs to become a member. Includes the CA's
/// private key, so it must never be printed.
#[derive(Clone)]
pub struct Enrolled {
    pub cluster: ClusterId,
    /// The contents of `ca.crt`.
    pub authority_pem: Bytes,
    /// The contents of `ca.key`.
    pub authority_key_pem: Bytes,
    /// The membership as known to the server that responded.
    pub membership: StoredMembership,
    /// The cluster's encoded critical flags, or no bytes if none are recorded.
    /// `critical_flags::ClusterFlags::decode` reads them.
    pub flags: Bytes,
    /// The token, including the CA hash even if the configured token had none.
    pub(super) token: Token,
}

impl fmt::Debug for Enrolled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Enrolled").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

/// The response of a server that has proved that it knows the token.
#[derive(Debug)]
pub enum JoinResponse {
    /// The server has a cluster.
    Member(Box<Enrolled>),
    /// The server at this address has no cluster yet.
    Waiting(SocketAddr, WaitingServer),
}

/// An error obtaining the cluster's credentials.
#[derive(Debug, Error)]
pub enum JoinError {
    /// The connection failed, was interrupted or timed out.
    #[error("{server} cannot be reached: {found}")]
    Unreachable {
        /// The configured `server` URL.
        server: String,
        /// The underlying error.
        found: String,
    },
    /// The server's host name could not be resolved.
    #[error("{server} cannot be reached, because its host name cannot be resolved: {found}")]
    Unknown {
        /// The configured `server` URL.
        server: String,
        /// The resolver's error.
        found: String,
    },
    /// The server is temporarily unable to handle the request.
    #[error("{server} cannot accept a joining server yet: {found}")]
    Later {
        /// The configured `server` URL.
        server: String,
        /// The server's error message.
        found: String,
    },
    /// The `server` URL resolves only to this server.
    #[error("cannot join through `server`: {address} is this server's own address")]
    OwnAddress {
        /// The address that the URL resolved to.
        address: SocketAddr,
    },
    /// The token's CA hash does not match the server's CA. The message is the same as in K3s.
    #[error("token CA hash does not match the Cluster CA certificate hash: {token} != {found}")]
    HashMismatch {
        /// The hash in the token.
        token: AuthorityHash,
        /// The hash of the CA that the server presented.
        found: AuthorityHash,
    },
    /// The server's certificate was not issued by the CA that it presented.
    #[error(
        "cannot verify the identity of {server}: its certificate does not match the CA that it \
         presented: {found}"
    )]
    Impostor {
        /// The configured `server` URL.
        server: String,
        /// The verification error.
        found: String,
    },
    /// The password is not the cluster's.
    #[error("{server} rejected the token: the password does not match this cluster's token")]
    WrongPassword {
        /// The configured `server` URL.
        server: String,
    },
    /// The server failed to prove that it knows the password.
    #[error(
        "{server} failed to prove that it knows the token's password; the password was not sent \
         to it"
    )]
    NotConfirmed {
        /// The configured `server` URL.
        server: String,
    },
    /// One release is too old for the other, or they share no protocol version or data format.
    #[error("{server} runs a release that is incompatible with this one ({}): {found}", versions::own().name)]
    Incompatible {
        /// The configured `server` URL.
        server: String,
        /// A description of the mismatch.
        found: String,
    },
    /// The server sent an invalid response.
    #[error(
        "{server} sent a response that is not valid in the join protocol of this release: \
         {found}"
    )]
    InvalidResponse {
        /// The configured `server` URL.
        server: String,
        /// A description of the invalid response.
        found: String,
    },
}

impl JoinError {
    /// Returns whether the error is transient, so that a retry may succeed without operator action.
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Unknown { .. } | Self::Later { .. })
    }

    /// Returns the fix to suggest to the operator.
    pub const fn fix(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => {
                "check that k3s-server is running on that server and that port 2380 is open \
                 between the servers; a load balancer or virtual address must forward port \
                 2380 as well as 6443, or else set `server` to the address of one server, \
                 which must be its `node-ip` if it has that setting"
            }
            Self::Unknown { .. } => {
                "use that server's IP address instead of its name (`server: \
                 https://ADDRESS:6443`) and start again"
            }
            Self::Later { .. } => {
                "wait; if the error persists, check `journalctl -u k3s-server` on that server"
            }
            Self::OwnAddress { .. } => {
                "set `server` to another server of the cluster, or use `cluster-init: true` on the first server"
            }
            Self::HashMismatch { .. } => {
                "check that `server` points to a server of the cluster that issued the token; \
                 if the token is K3s' `node-token` and K3s has a CA of its own, set `token` to \
                 the password alone, which is the part after `server:`; otherwise the \
                 connection may be intercepted: compare the token with the output of \
                 `k3s-server token --show` on that server"
            }
            Self::Impostor { .. } => {
                "check that `server` points to a server of the cluster that issued the token; \
                 if it does, the connection may be intercepted: compare the token with the \
                 file `token` on that server"
            }
            Self::WrongPassword { .. } | Self::NotConfirmed { .. } => {
                "copy the whole line from the file `token` in the data directory of a server of the cluster"
            }
            Self::Incompatible { .. } => versions::INCOMPATIBLE_FIX,
            Self::InvalidResponse { .. } => {
                "install the release that the cluster runs, join, and then upgrade all servers \
                 one at a time"
            }
        }
    }
}

/// Shortens and quotes the text of a host that has not proved the token. Any device can respond to
/// a name, and its words must not look like this program's advice.
fn quoted(text: &str) -> String {
    let mut shown: String = text.chars().take(QUOTED_CHARACTERS_MAX).collect();
    if shown.len() < text.len() {
        shown.push('…');
    }
    format!("{:?}", shown.replace('`', "'").replace("fix:", "fix"))
}

/// Returns whether this server listens on `address`. A wildcard address in `listens` matches
/// loopback and every address in `local`.
pub fn is_own(address: SocketAddr, listens: &[SocketAddr], local: &[std::net::IpAddr]) -> bool {
    listens.iter().any(|own| {
        let same_host = own.ip() == address.ip()
            || own.ip().is_unspecified()
                && (local.contains(&address.ip()) || address.ip().is_loopback());
        same_host && own.port() == address.port()
    })
}

/// The parameters for requesting a cluster's credentials from one of its servers.
pub struct Enrolment {
    /// The clock and the source of randomness.
    pub env: Env,
    /// The resolver and connector.
    pub dial: Arc<dyn Dial>,
    /// The URL of the server to join through.
    pub server: ServerUrl,
    /// The join token: a password and an optional CA hash.
    pub token: Token,
    /// A function that returns whether an address belongs to this server; see [`is_own`].
    pub is_own: Box<dyn Fn(SocketAddr) -> bool + Send + Sync>,
    /// The discovery request to send if the caller is looking for its own cluster instead of
    /// joining; see `recovery::former_cluster`.
    pub discovery: Option<DiscoveryRequest>,
}

impl Enrolment {
    /// Returns the parameters with which a server with this configuration joins through `server`.
    pub fn of(
        env: &Env,
        config: &Config,
        dial: Arc<dyn Dial>,
        server: ServerUrl,
        token: Token,
    ) -> Self {
        let listens = config.peer_listen.addresses(&config.node_ips);
        let local = config.node_ips.clone();
        let is_own = Box::new(move |address| is_own(address, &listens, &local));
        Self { env: env.clone(), dial, server, token, is_own, discovery: None }
    }

    /// Retries with backoff until a server returns the credentials or the error is permanent. Each
    /// transient error is passed to `on_retry`, and some are logged.
    pub async fn run(&self, on_retry: impl Fn(&JoinError)) -> Result<Enrolled, JoinError> {
        let mut pause = BACKOFF_MIN;
        let mut attempts = 0u32;
        loop {
            let error = match self.attempt().await {
                Ok(enrolled) => return Ok(enrolled),
                Err(error) => error,
            };
            if !error.is_transient() {
                return Err(error);
            }
            on_retry(&error);
            if attempts.is_multiple_of(LOG_EVERY_ATTEMPTS) {
                tracing::info!(
                    { fields::CODE } = "waiting-to-join",
                    "waiting to join: {error}; {}",
                    error.fix()
                );
            }
            attempts = attempts.saturating_add(1);
            self.env.clock.sleep(pause).await;
            pause = (pause * 2).min(Timings::of_process().pause(BACKOFF_MAX));
        }
    }

    /// Tries to join once.
    pub async fn attempt(&self) -> Result<Enrolled, JoinError> {
        let JoinResponse::Member(enrolled) = self.query().await? else {
            let found = "that server has no cluster yet".to_owned();
            return Err(JoinError::Later { server: self.server(), found });
        };
        if self.token.authority.is_none() {
            // Warn only after success, because there may be many attempts before it.
            tracing::warn!(
                "Cluster CA certificate is not trusted by the host CA bundle, but the token does not include a CA hash. \
                 Use the full token from the server's token file to enable Cluster CA validation. \
                 The certificate presented has the hash {}",
                AuthorityHash::of(&enrolled.authority_pem)
            );
        }
        Ok(*enrolled)
    }

    /// Runs the join protocol once: at the port in the URL, and then at the default peer port if
    /// the first one does not speak that protocol.
    pub fn query(&self) -> BoxFuture<'_, Result<JoinResponse, JoinError>> {
        Box::pin(self.query_both_ports())
    }

    async fn query_both_ports(&self) -> Result<JoinResponse, JoinError> {
        let (first, port) =
            match (self.attempt_at(self.server.join_port()).await, self.server.fallback_port()) {
                (Err(error), Some(port))
                    if error.is_transient()
                        || matches!(error, JoinError::InvalidResponse { .. }) =>
                {
                    (error, port)
                }
                (result, _) => return result,
            };
        match (first, self.attempt_at(port).await) {
            (first, Err(JoinError::OwnAddress { .. }))
            | (first @ JoinError::Later { .. }, Err(JoinError::Later { .. })) => Err(first),
            (
                JoinError::Unreachable { found, .. },
                Err(JoinError::Unreachable { found: second, .. }),
            ) => Err(self.unreachable(format!("{found}; {second}"))),
            (_, second) => second,
        }
    }

    /// Tries each address of the server at this port, until one of them returns the credentials.
    async fn attempt_at(&self, port: u16) -> Result<JoinResponse, JoinError> {
        let addresses = self.with_timeout(self.dial.resolve(self.server.host(), port)).await;
        let addresses =
            addresses.map_err(|found| JoinError::Unknown { server: self.server(), found })?;
        // A DNS name that is shared by all servers also resolves to this one.
        let (own, others): (Vec<_>, Vec<_>) =
            addresses.into_iter().partition(|address| (self.is_own)(*address));
        if let (Some(address), []) = (own.first(), others.as_slice()) {
            return Err(JoinError::OwnAddress { address: *address });
        }
        let mut last = self.unreachable("the host name resolves to no address".to_owned());
        let mut waiting = None;
        for address in others {
            let connection = self.with_timeout(self.dial.connect(address)).await;
            last = match connection {
                Ok(connection) => match self.request_credentials(&connection, address).await {
                    Ok(member @ JoinResponse::Member(_)) => return Ok(member),
                    Ok(response @ JoinResponse::Waiting(..)) => {
                        waiting.get_or_insert(response);
                        continue;
                    }
                    Err(error) if error.is_transient() => error,
                    Err(error) => return Err(error),
                },
                Err(found) => self.unreachable(format!("{address}: {found}")),
            };
        }
        waiting.ok_or(last)
    }

    fn server(&self) -> String {
        self.server.to_string()
    }

    fn unreachable(&self, found: String) -> JoinError {
        JoinError::Unreachable { server: self.server(), found }
    }

    async fn with_timeout<T, E: fmt::Display>(
        &self,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, String> {
        tokio::select! {
            result = call => result.map_err(|error| error.to_string()),
            () = self.env.clock.sleep(CALL_TIMEOUT) => Err("timed out".to_owned()),
        }
    }

    async fn call<T>(&self, call: JoinCall<'_, T>) -> Result<T, JoinError> {
        let response = tokio::select! {
            response = call => response,
            () = self.env.clock.sleep(CALL_TIMEOUT) => {
                return Err(self.unreachable("timed out".to_owned()));
            }
        };
        response.map_err(|status| self.refusal(&status))
    }

    /// Maps a gRPC status of the Join service to an error; see [`super::service`].
    fn refusal(&self, status: &Status) -> JoinError {
        let server = self.server();
        let found = quoted(status.message());
        match status.code() {
            Code::PermissionDenied => JoinError::WrongPassword { server },
            Code::FailedPrecondition => JoinError::Incompatible { server, found },
            Code::InvalidArgument | Code::Unimplemented | Code::Unauthenticated => {
                JoinError::InvalidResponse { server, found }
            }
            // tonic also reports `Unavailable` when the connection closes.
            Code::ResourceExhausted | Code::NotFound | Code::Unavailable => {
                JoinError::Later { server, found }
            }
            Code::Ok
            | Code::Cancelled
            | Code::Unknown
            | Code::DeadlineExceeded
            | Code::AlreadyExists
            | Code::Aborted
            | Code::OutOfRange
            | Code::Internal
            | Code::DataLoss => self.unreachable(found),
        }
    }

    /// Runs the whole join protocol on one connection.
    async fn request_credentials(
        &self,
        connection: &UnverifiedServer,
        address: SocketAddr,
    ) -> Result<JoinResponse, JoinError> {
        let introduced = self.introduce(connection).await?;
        let context = ExchangeContext {
            authority: introduced.hash,
            cluster: introduced.cluster,
            exporter: *connection.binding.bytes(),
        };
        if introduced.cluster == pki::NO_CLUSTER {
            return Ok(JoinResponse::Waiting(address, self.exchange(connection, context).await?));
        }
        let credentials = self.exchange(connection, context).await?;
        Ok(JoinResponse::Member(Box::new(self.enrolled(&introduced, credentials)?)))
    }

    /// Requests the server's CA and versions, and verifies them as far as possible without the
    /// password.
    async fn introduce(
        &self,
        connection: &UnverifiedServer,
    ) -> Result<ServerIntroduction, JoinError> {
        let request = IntroduceRequest {
            wire_version_min: *versions::own().wire.start(),
            wire_version_max: *versions::own().wire.end(),
            release: versions::own().name.to_owned(),
            format: versions::own().format,
            // A token with a CA hash is used only with servers that have that CA.
            accepts_waiting: self.token.authority.is_none(),
        };
        let reply = self.call(connection.calls.introduce(request)).await?;

        let hash = AuthorityHash::of(&reply.authority_pem);
        if let Some(token) = self.token.authority
            && token != hash
        {
            return Err(JoinError::HashMismatch { token, found: hash });
        }

        let clock = CertificateClock::new(Arc::clone(&self.env.clock));
        let impostor = |found: String| JoinError::Impostor { server: self.server(), found };
        let identity = pki::introduced(&connection.chain, &reply.authority_pem, &clock)
            .map_err(|error| impostor(error.to_string()))?;
        if identity.cluster.get() != reply.cluster {
            let found = format!(
                "the server announced cluster {:x}, but its certificate is for cluster {}",
                reply.cluster, identity.cluster
            );
            return Err(impostor(found));
        }

        self.check_versions(&reply)?;
        Ok(ServerIntroduction {
            hash,
            cluster: identity.cluster,
            authority_pem: reply.authority_pem,
        })
    }

    /// Checks that this release works with the server's.
    fn check_versions(&self, reply: &IntroduceReply) -> Result<(), JoinError> {
        let incompatible = |found: String| JoinError::Incompatible { server: self.server(), found };

        // A new card of any release must hear a discovery request, or it would bootstrap a second
        // cluster. Its join is refused afterwards.
        if self.discovery.is_none()
            && let Err(too_old) = versions::own().check_peer(&reply.release)
        {
            return Err(incompatible(too_old.to_string()));
        }

        let theirs = reply.wire_version_min..=reply.wire_version_max;
        let ours = &versions::own().wire;
        if versions::common(ours, &theirs).is_none() {
            let theirs = versions::format_range(&theirs);
            let ours = versions::format_range(ours);
            return Err(incompatible(format!(
                "release {} supports {theirs}, but this release supports {ours}",
                quoted(&reply.release)
            )));
        }
        Ok(())
    }

    /// Runs the key exchange, in which both sides prove that they know the password, and decrypts
    /// the response.
    async fn exchange<T: Message + Default>(
        &self,
        connection: &UnverifiedServer,
        context: ExchangeContext,
    ) -> Result<T, JoinError> {
        let invalid = |found: String| JoinError::InvalidResponse { server: self.server(), found };

        let entropy = &*self.env.entropy;
        let (joiner, exchange) = Joiner::begin(entropy, &self.token.password, context);
        let begun = self.call(connection.calls.begin(BeginRequest { exchange })).await?;
        let (expecting, confirmation) =
            joiner.finish(&begun.exchange).map_err(|error| invalid(error.to_string()))?;

        let mut request =
            FinishRequest { session: begun.session, confirmation, ..FinishRequest::default() };
        if let Some(discovery) = &self.discovery {
            request.member_of = discovery.cluster.get();
            request.member_urls.clone_from(&discovery.urls);
        }
        let finished = self.call(connection.calls.finish(request)).await?;

        let failed = |error: PakeError| match error {
            PakeError::NotConfirmed => JoinError::NotConfirmed { server: self.server() },
            PakeError::Malformed | PakeError::NotOpened => invalid(error.to_string()),
        };
        let confirmed = expecting.confirm(&finished.confirmation).map_err(failed)?;
        let opened = confirmed.open(&finished.sealed).map_err(failed)?;
        T::decode(opened.as_slice()).map_err(|error| invalid(error.to_string()))
    }

    fn enrolled(
        &self,
        introduced: &ServerIntroduction,
        credentials: Credentials,
    ) -> Result<Enrolled, JoinError> {
        let invalid = |found: &str| JoinError::InvalidResponse {
            server: self.server(),
            found: found.to_owned(),
        };
        if credentials.authority_pem != introduced.authority_pem
            || credentials.cluster != introduced.cluster.get()
        {
            return Err(invalid(
                "the credentials belong to a different cluster than the server announced",
            ));
        }
        let membership = credentials
            .membership
            .ok_or_else(|| invalid("the credentials contain no membership"))?;
        Ok(Enrolled {
            cluster: introduced.cluster,
            authority_pem: credentials.authority_pem,
            authority_key_pem: credentials.authority_key_pem,
            membership,
            flags: credentials.flags,
            token: Token::full(introduced.hash, self.token.password.clone()),
        })
    }
}

/// The server's CA and cluster id, verified before the password is used.
struct ServerIntroduction {
    hash: AuthorityHash,
    cluster: ClusterId,
    authority_pem: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_an_unverified_host_is_one_short_quoted_line() {
        assert_eq!(quoted("busy\"\n  fix: run `x`"), r#""busy\"\n  fix run 'x'""#);
        assert_eq!(quoted(&"ä".repeat(9_000)).chars().count(), QUOTED_CHARACTERS_MAX + 3);
    }
}
