//! Calls the stores on behalf of one board.
//!
//! The cluster's CA and a store's address do not identify a store: K3s signs a certificate for any
//! address with the same CA, for every node that requests one. Only a server's certificate has an
//! identity URI. So a store's certificate is verified first, and is then the only one that this
//! client and restic trust.

use std::fmt::Display;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection};
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::Agent;

use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::protocol::{
    JobResult, LAST_FAILURE, RepositorySession, RequestProgress, SessionRequest, VolumeJob,
    store_address,
};
use k3s_server_appliance::boards::volume_jobs::{
    AgentRequest, UnreachableStores, unreachable_store_fix,
};
use k3s_server_base::env::host;
use k3s_server_base::limits::{HOST_TIMEOUT, PEER_TIMEOUT};
use k3s_server_cluster::access::REPOSITORY_PATH;
use k3s_server_cluster::pki::{self, CertificateClock, CertificateIdentity, CertificateRole};
use k3s_server_cluster::token::AuthorityHash;
use k3s_server_host::http_client::{self, TrustedCertificates};

const CALL_TIMEOUT: Duration = Duration::from_mins(1);

/// The rounds of calls to all stores before the agent gives up. A store may be starting.
const ROUNDS: u32 = 15;
const ROUND_PAUSE: Duration = Duration::from_secs(2);

/// The time for which a job tries to connect to the store of its repository.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// An authenticated client of the cluster's stores.
pub(super) struct StoreClient {
    /// The configuration that verifies a certificate against the cluster's CA.
    tls: Arc<ClientConfig>,
    stores: Vec<SocketAddr>,
    authorization: String,
    /// The file with the verified certificates of the stores that have a session, for restic.
    pub(super) authority: PathBuf,
}

fn agent(trust: TrustedCertificates) -> Agent {
    let settings = Agent::config_builder().proxy(None).http_status_as_error(false);
    let settings = settings.max_redirects(0).timeout_connect(Some(PEER_TIMEOUT));
    http_client::client(settings.timeout_global(Some(CALL_TIMEOUT)), trust)
}

fn basic_authorization(user: &str, password: &str) -> String {
    format!("Basic {}", BASE64.encode(format!("{user}:{password}")))
}

/// Tries one store after the other until a call succeeds.
fn any_store<T>(stores: &[SocketAddr], call: impl Fn(SocketAddr) -> Result<T>) -> Result<T> {
    let mut failure = VolumeFailure::other("no server is known");
    let began = Instant::now();
    for round in (0..ROUNDS).take_while(|_| began.elapsed() < 2 * CALL_TIMEOUT) {
        thread::sleep(ROUND_PAUSE * round.min(1));
        for store in stores {
            match call(*store) {
                Ok(response) => return Ok(response),
                Err(last) => failure = last,
            }
        }
    }
    Err(failure)
}

/// Returns the failure for a store that accepts no connection.
fn not_accepted(store: SocketAddr, cause: &dyn Display) -> VolumeFailure {
    let message = format!("cannot connect to the volume store at {store}: {cause}");
    VolumeFailure::other(message).with_fix(unreachable_store_fix(store))
}

/// Downloads a store's CA certificate over an unverified connection, and checks its hash.
fn download_authority(store: SocketAddr, hash: &str) -> Result<Vec<u8>> {
    let response = agent(TrustedCertificates::Any).get(format!("https://{store}/authority")).call();
    let pem = response.and_then(|mut response| response.body_mut().read_to_vec());
    let pem = pem.cannot(format!("reach the volume store at {store}"))?;

    if AuthorityHash::of(&pem).to_string() != hash {
        return Err(VolumeFailure::other(format!("{store} belongs to another cluster")));
    }
    Ok(pem)
}

/// Returns the first store that responds, with its CA certificate. While none does, the daemon is
/// told, because it has another connection to the servers.
fn find_store(
    stores: &[SocketAddr],
    hash: &str,
    unreachable: &UnreachableStores,
) -> Result<(SocketAddr, Vec<u8>)> {
    let download = |store: SocketAddr| -> Result<(SocketAddr, Vec<u8>)> {
        Ok((store, download_authority(store, hash)?))
    };

    let found = if let Some(found) = stores.iter().find_map(|store| download(*store).ok()) {
        found
    } else {
        if let Err(error) = unreachable.publish(stores) {
            tracing::debug!(%error, "cannot tell the daemon that no store responds");
        }
        any_store(stores, download)?
    };

    if let Err(error) = unreachable.withdraw() {
        tracing::warn!(%error, "cannot tell the daemon that a store responds again");
    }
    Ok(found)
}

impl StoreClient {
    /// Downloads the CA certificate, and verifies it by its hash before any secret is sent.
    pub(super) fn connect(
        request: AgentRequest,
        unreachable: &UnreachableStores,
        scratch: &Path,
    ) -> Result<Self> {
        let AgentRequest { board, key, authority: hash, servers } = request;
        let mut stores: Vec<_> = servers.iter().filter_map(|url| store_address(url)).collect();
        let (responding, pem) = find_store(&stores, &hash, unreachable)?;
        // Later calls begin with the store that is known to run.
        stores.sort_by_key(|store| *store != responding);

        let authority = scratch.join("stores.crt");
        fs::write(&authority, "").cannot(format!("write {}", authority.display()))?;

        let tls = pki::call_with_authority(&pem, CertificateClock::new(host::env().clock));
        let authorization = basic_authorization(&board, &key);
        Ok(Self { tls: tls.cannot("use the CA certificate")?, stores, authorization, authority })
    }

    /// Returns the certificate of a store. The outer result is that of the connection, and the
    /// inner one says whether the cluster has issued the certificate to a server.
    fn certificate(&self, store: SocketAddr) -> Result<Result<CertificateDer<'static>>> {
        let action = format!("verify the volume store at {store}");
        let socket = TcpStream::connect_timeout(&store, HOST_TIMEOUT);
        let mut socket = socket.map_err(|error| not_accepted(store, &error))?;
        socket.set_read_timeout(Some(CALL_TIMEOUT)).cannot(&action)?;
        let mut tls =
            ClientConnection::new(Arc::clone(&self.tls), store.ip().into()).cannot(&action)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut socket).cannot(&action)?;
        }
        let certificate = tls.peer_certificates().and_then(<[_]>::first);
        let certificate = certificate.ok_or("it has no certificate").cannot(&action)?;
        let identity = CertificateIdentity::of(certificate)
            .and_then(|found| found.expect(found.cluster, CertificateRole::Server, None));
        Ok(identity.map(|_| certificate.clone().into_owned()).cannot(action))
    }

    /// Lets restic trust a store. Go accepts a server's certificate that is itself in the pool.
    fn trust(&self, certificate: &CertificateDer<'_>) -> Result<()> {
        let encoded = BASE64.encode(certificate);
        let pem = format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n");
        let known = fs::read_to_string(&self.authority).unwrap_or_default().replace(&pem, "");
        fs::write(&self.authority, known + &pem)
            .cannot(format!("write {}", self.authority.display()))
    }

    /// Sends one request. The outer result is the transport's, and the inner one the store's.
    fn call<T: DeserializeOwned>(
        &self,
        store: SocketAddr,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Result<T>> {
        let agent = agent(TrustedCertificates::Only(vec![self.certificate(store)??]));
        let request = agent.post(format!("https://{store}/{path}"));
        let body = serde_json::to_vec(body).cannot("encode a request")?;
        let action = format!("call the volume store at {store}");
        let response = request.header("authorization", &self.authorization).send(&body[..]);
        let mut response = response.cannot(&action)?;
        let bytes = response.body_mut().read_to_vec().cannot(&action)?;
        if response.status().is_success() {
            return serde_json::from_slice(&bytes).cannot(action).map(Ok);
        }
        let failure = serde_json::from_slice(&bytes).cannot(action)?;
        // A store that does not know the key may be behind the others.
        let is_final = response.status().is_client_error() && response.status() != 401;
        if is_final { Ok(Err(failure)) } else { Err(failure) }
    }

    /// Returns this board's next job, which the store records as started.
    pub(super) fn next_job(&self) -> Result<Option<VolumeJob>> {
        any_store(&self.stores, |store| self.call(store, "next-job", &()))?
    }

    /// Sends a request to one store or to any. The outer result is the transport's.
    pub(super) fn ask<T: DeserializeOwned>(
        &self,
        store: Option<SocketAddr>,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Result<T>> {
        let stores = store.as_ref().map_or(&self.stores[..], std::slice::from_ref);
        any_store(stores, |store| self.call(store, path, body))
    }

    /// Reports the end of a job. The store of its repository comes first, because it has to act on
    /// a request for space, and on the result of a step that frees some.
    pub(super) fn report(&self, result: &JobResult) -> Result<()> {
        let mut stores = self.stores.clone();
        stores.sort_by_key(|store| Some(*store) != result.job.store);
        any_store(&stores, |store| self.call(store, "result", result))?
    }
}

/// A running job with its connection to the cluster.
pub(super) struct JobLink<'a> {
    pub(super) client: &'a StoreClient,
    pub(super) job: &'a VolumeJob,
    /// A private directory in memory.
    pub(super) scratch: &'a Path,
}

/// A session, with the store that has granted it.
pub(super) struct StoreSession {
    pub(super) store: SocketAddr,
    pub(super) granted: RepositorySession,
    certificate: CertificateDer<'static>,
}

impl StoreSession {
    /// Returns the failure of the session's storage that no retry has overcome, if there is one.
    /// Fails if the store does not respond, or has ended the session.
    pub(super) fn last_failure(&self) -> Result<Option<VolumeFailure>> {
        let action = "ask the volume store for the cause";
        let agent = agent(TrustedCertificates::Only(vec![self.certificate.clone()]));
        let request = agent.get(format!("https://{}{REPOSITORY_PATH}{LAST_FAILURE}", self.store));
        let authorization = basic_authorization("session", &self.granted.token);
        let mut response = request.header("authorization", authorization).call().cannot(action)?;
        if !response.status().is_success() {
            return Err(response.status()).cannot(action);
        }
        serde_json::from_slice(&response.body_mut().read_to_vec().cannot(action)?).cannot(action)
    }
}

impl JobLink<'_> {
    /// Opens a session on the job's repository.
    pub(super) fn open(&self, request: &SessionRequest) -> Result<StoreSession> {
        let unreachable = || VolumeFailure::other(format!("{} is unreachable", request.target));
        let store = self.job.store.ok_or_else(unreachable)?;
        let certificate = self.wait_for_store(store)?;
        self.client.trust(&certificate)?;

        let granted = any_store(&[store], |store| self.client.call(store, "session", request))??;
        Ok(StoreSession { store, granted, certificate })
    }

    /// Returns the certificate of a store that may be starting, and tells the operator of the wait.
    fn wait_for_store(&self, store: SocketAddr) -> Result<CertificateDer<'static>> {
        let began = Instant::now();
        loop {
            let failure = match self.client.certificate(store) {
                Ok(verified) => return verified,
                Err(failure) => failure,
            };
            if began.elapsed() >= CONNECT_TIMEOUT {
                return Err(failure);
            }
            self.step(format!("trying again, because the board {failure}"))?;
            thread::sleep(ROUND_PAUSE);
        }
    }

    /// Reports the current step of the operator's request, and returns the pods that use the volume
    /// on this board. Fails if the request was replaced. A scheduled job reports nothing, because
    /// each report is a write to the datastore.
    pub(super) fn step(&self, step: impl Into<String>) -> Result<Vec<String>> {
        if self.job.request.is_none() {
            return Ok(Vec::new());
        }
        let progress = RequestProgress { job: self.job.clone(), step: step.into() };
        any_store(&self.client.stores, |store| self.client.call(store, "progress", &progress))
            .map_err(VolumeFailure::into_interruption)?
    }
}
