//! Creates, verifies, loads and renews the certificate files of one node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use rcgen::KeyPair;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, Error as TlsError, InconsistentKeys, ServerConfig};
use tokio::sync::{Mutex, watch};

use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::types::{ClusterId, NodeId};

use super::identity::{authority_uri, uris};
use super::issue::{self, Serial, Signer};
use super::tls::{LiveCertificate, Port, Tls};
use super::validity::{self, CertificateClock, CertificateFacts, IssueReason};
use super::{
    CertificateIdentity, CertificateOwner, CertificateRole, Names, PkiError, WrongIdentity, files,
    renewal,
};
use k3s_server_base::task_health;
use k3s_server_settings::config::Secret;

/// A newly issued certificate, as it is reported in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedCertificate {
    pub role: CertificateRole,
    /// The reason why a new certificate was needed.
    pub reason: IssueReason,
    pub path: PathBuf,
}

/// The paths of the TLS files that a client needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPaths {
    /// The CA's certificate.
    pub authority: PathBuf,
    /// The client's certificate.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// The loaded certificates of one node. Clones are cheap, and all of them use renewed certificates.
#[derive(Clone, Debug)]
pub struct Pki(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    dir: Dir,
    authority: Authority,
    tls: Tls,
    /// The certificates in use. The lock prevents concurrent renewals from issuing twice.
    pairs: Mutex<Vec<Pair>>,
}

/// The certificate that is currently used for one role.
#[derive(Debug)]
struct Pair {
    role: CertificateRole,
    live: Arc<LiveCertificate>,
    facts: CertificateFacts,
}

impl Pki {
    /// Creates missing files, renews certificates that are due, and verifies and loads all of them.
    /// Also returns the newly issued certificates, for logging.
    ///
    /// This runs at every start and completes any interrupted earlier run: a key is durable before
    /// its certificate is issued, and the CA before anything that it signs.
    pub async fn establish(
        env: &Env,
        dir: &Path,
        owner: CertificateOwner,
        names: &Names,
    ) -> Result<(Self, Vec<IssuedCertificate>), PkiError> {
        let dir = Dir { env: env.clone(), path: dir.to_owned(), owner };
        files::prepare(&*env.disk, &dir.path)?;
        let authority = dir.establish_authority().await?;
        // An earlier renewal is left to `renew`, whose failure does not prevent the start.
        if authority.ends() <= dir.now() {
            dir.renew_authority(&authority).await?;
        }

        let mut live = Vec::new();
        let mut pairs = Vec::new();
        let mut all_issued = Vec::new();
        for role in CertificateRole::ALL {
            let (certified, facts, issued) = dir.establish_pair(&authority, role, names).await?;
            let certificate = Arc::new(LiveCertificate::new(certified));
            live.push(Arc::clone(&certificate));
            pairs.push(Pair { role, live: certificate, facts });
            all_issued.extend(issued);
        }
        let [server, peer, client]: [Arc<LiveCertificate>; 3] = match live.try_into() {
            Ok(all) => all,
            Err(_) => unreachable!("one certificate was loaded for each of the three roles"),
        };
        let clock = CertificateClock::new(Arc::clone(&env.clock));
        let tls = Tls::new(&authority.certificate, owner, clock, server, peer, client)?;
        let pairs = Mutex::new(pairs);
        Ok((Self(Arc::new(Inner { dir, authority, tls, pairs })), all_issued))
    }

    /// Stores the CA certificate and key received from a member, so that [`Self::establish`] can
    /// issue this node's certificates. Replaces any existing CA; `join::adopt` ensures that this is
    /// safe.
    ///
    /// Nothing is written unless the PEM holds exactly one CA of this cluster, and the key can
    /// sign certificates that verify against it. The CA may have expired, as in an old backup.
    pub async fn adopt(
        env: &Env,
        dir: &Path,
        cluster: ClusterId,
        certificate_pem: &[u8],
        key_pem: &[u8],
    ) -> Result<(), PkiError> {
        // No node certificate is stored here, so the node id is irrelevant.
        let owner = CertificateOwner { cluster, node: NodeId::default() };
        let dir = Dir { env: env.clone(), path: dir.to_owned(), owner };
        dir.check_offered(certificate_pem, key_pem)?;
        files::prepare(&*env.disk, &dir.path)?;
        files::write(&*env.disk, &dir.authority_key(), key_pem).await?;
        files::write(&*env.disk, &dir.authority_certificate(), certificate_pem).await
    }

    /// Removes a CA that [`Self::adopt`] has stored and that has not been used yet.
    pub fn forget(env: &Env, dir: &Path) -> Result<(), PkiError> {
        let owner = CertificateOwner { cluster: ClusterId::default(), node: NodeId::default() };
        let dir = Dir { env: env.clone(), path: dir.to_owned(), owner };
        files::prepare(&*env.disk, &dir.path)?;
        for path in [dir.authority_certificate(), dir.authority_key()] {
            files::remove(&*env.disk, &path)?;
        }
        files::sync(&*env.disk, &dir.path)
    }

    /// Renews the CA in its last year, and reissues the certificates that expire soon or whose
    /// names differ from `names`. New handshakes use them immediately. A node without the CA's key
    /// renews nothing.
    pub async fn renew(&self, names: &Names) -> Result<Vec<IssuedCertificate>, PkiError> {
        let Inner { dir, authority, pairs, .. } = &*self.0;
        let mut pairs = pairs.lock().await;
        let mut all_issued = Vec::new();
        if authority.ends().saturating_sub(dir.now()) < validity::AUTHORITY_RENEWAL_WINDOW {
            dir.renew_authority(authority).await?;
        }
        if authority.key.is_none() {
            return Ok(all_issued);
        }
        for pair in pairs.iter_mut() {
            let wanted = wanted(pair.role, names);
            let Some(reason) = validity::due(&pair.facts, &wanted, authority.ends(), dir.now())
            else {
                continue;
            };
            let key = dir.load_key(pair.role)?;
            let certificate = dir.issue(authority, pair.role, &wanted, &key).await?;
            pair.live.replace(certified(&certificate, &key)?);
            pair.facts = dir.facts(pair.role, &certificate)?;
            all_issued.push(dir.issued(pair.role, reason));
        }
        Ok(all_issued)
    }

    /// Renews certificates every hour, when the clock is stepped, and when the names change. Never
    /// returns. `report` receives each issued certificate and each error. A failed renewal is
    /// retried an hour later.
    pub async fn renew_periodically(
        &self,
        mut names: watch::Receiver<Names>,
        report: impl Fn(Result<IssuedCertificate, PkiError>),
    ) {
        let clock = &*self.0.dir.env.clock;
        let mut names_may_change = true;
        loop {
            let began = clock.now();
            let wall = clock.wall();
            let wanted = names.borrow_and_update().clone();
            match self.renew(&wanted).await {
                Ok(issued) => issued.into_iter().for_each(|one| report(Ok(one))),
                Err(error) => report(Err(error)),
            }
            let hour = task_health::idle(async {
                loop {
                    clock.sleep(task_health::align_to_tick(validity::STEP_POLL)).await;
                    let passed = clock.now().saturating_duration_since(began);
                    if validity::CHECK_INTERVAL <= passed
                        || validity::was_stepped(wall + passed, clock.wall())
                    {
                        break;
                    }
                }
            });
            if names_may_change {
                tokio::select! {
                    changed = names.changed() => names_may_change = changed.is_ok(),
                    () = hour => {}
                }
            } else {
                hour.await;
            }
        }
    }

    /// Returns this node's identity in a role.
    pub fn identity(&self, role: CertificateRole) -> CertificateIdentity {
        self.0.dir.owner.identity(role)
    }

    /// Returns the CA that identifies the cluster, which is `ca.crt` as it was before any renewal.
    pub fn authority_pem(&self) -> &str {
        &self.0.authority.pem
    }

    /// Returns the contents of `ca.key` as the start verified them, so that later damage reaches
    /// no backup and no joining server. Returns `None` if this node does not have the key.
    pub fn authority_key_pem(&self) -> Result<Option<Vec<u8>>, PkiError> {
        let Inner { dir, authority, .. } = &*self.0;
        let key = match &authority.key {
            Some(key) => Some(key.clone()),
            // The operator may have put the key back since the start.
            None => dir.read_authority_key(&authority.certificate)?,
        };
        Ok(key.map(|key| key.expose().into()))
    }

    /// Returns the paths of the CA certificate and of a role's certificate and key.
    pub fn paths(&self, role: CertificateRole) -> ClientPaths {
        let dir = &self.0.dir;
        ClientPaths {
            authority: dir.authority_certificate(),
            certificate: dir.certificate(role),
            key: dir.key(role),
        }
    }

    /// Returns the TLS server configuration of a port.
    pub fn accept(&self, port: Port) -> Result<Arc<ServerConfig>, PkiError> {
        Ok(self.0.tls.accept(port)?)
    }

    /// Returns the TLS client configuration for a peer, which must authenticate as `node` whatever
    /// its address.
    pub fn call_peer(&self, node: NodeId) -> Result<Arc<ClientConfig>, PkiError> {
        Ok(self.0.tls.call_peer(node)?)
    }

    /// Returns the TLS client configuration for port 2379, which verifies the server's name as any
    /// etcd client does.
    pub fn call_server(&self) -> Result<Arc<ClientConfig>, PkiError> {
        Ok(self.0.tls.call_server()?)
    }
}

/// Returns the names for a role's certificate. A client certificate has none, so a new DHCP lease
/// does not change the file that etcdctl uses.
fn wanted(role: CertificateRole, names: &Names) -> Names {
    match role {
        CertificateRole::Server | CertificateRole::Peer => names.clone(),
        CertificateRole::Client => Names::none(),
    }
}

/// Combines a certificate and its key into the form that rustls signs with.
pub(super) fn certified(
    certificate: &CertificateDer<'static>,
    key: &KeyPair,
) -> Result<Arc<CertifiedKey>, TlsError> {
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialized_der().to_vec()));
    let provider = k3s_server_base::crypto::provider();
    Ok(Arc::new(CertifiedKey::from_der(vec![certificate.clone()], key, &provider)?))
}

/// The cluster's CA, as loaded from this node's directory.
#[derive(Debug)]
struct Authority {
    /// The original file. rustls ignores the validity of a CA, so a renewal changes only `ends`.
    pem: String,
    certificate: CertificateDer<'static>,
    /// The expiry of the current certificate, in Unix time.
    ends: AtomicI64,
    /// The contents of `ca.key`, if this node has that file.
    key: Option<Secret>,
}

impl Authority {
    fn ends(&self) -> i64 {
        self.ends.load(Relaxed)
    }
}

/// The certificate directory of one node.
#[derive(Debug)]
struct Dir {
    env: Env,
    path: PathBuf,
    owner: CertificateOwner,
}

impl Dir {
    fn authority_certificate(&self) -> PathBuf {
        self.path.join("ca.crt")
    }

    fn authority_key(&self) -> PathBuf {
        self.path.join("ca.key")
    }

    fn certificate(&self, role: CertificateRole) -> PathBuf {
        self.path.join(format!("{role}.crt"))
    }

    fn key(&self, role: CertificateRole) -> PathBuf {
        self.path.join(format!("{role}.key"))
    }

    fn now(&self) -> i64 {
        validity::certificate_time(self.env.clock.wall())
    }

    fn serial(&self) -> Serial {
        Serial::random(&*self.env.entropy)
    }

    fn issued(&self, role: CertificateRole, reason: IssueReason) -> IssuedCertificate {
        IssuedCertificate { role, reason, path: self.certificate(role) }
    }

    async fn establish_authority(&self) -> Result<Authority, PkiError> {
        let path = self.authority_certificate();
        if let Some((pem, certificate)) = self.read_certificate(&path)? {
            return self.check_authority(pem, certificate);
        }
        for role in CertificateRole::ALL {
            if files::read(&*self.env.disk, &self.certificate(role))?.is_some() {
                return Err(PkiError::AuthorityMissing { path });
            }
        }
        // Nothing signed by this CA was written yet, so no peer or client has seen it. It is safe
        // to create it now, even with a key that an interrupted bootstrap left behind.
        let key = self.load_or_make_key(&self.authority_key()).await?;
        let pem = issue::authority(&key, self.owner.cluster, self.serial(), self.now())?;
        files::write(&*self.env.disk, &path, pem.as_bytes()).await?;
        let certificate = parse_certificate(&path, pem.as_bytes())?;
        self.check_authority(pem, certificate)
    }

    /// Replaces `ca.crt` by a renewed certificate that is followed by the original.
    async fn renew_authority(&self, authority: &Authority) -> Result<(), PkiError> {
        let path = self.authority_certificate();
        let key_path = self.authority_key();
        let Some(key) = files::read_secret(&*self.env.disk, &key_path)? else {
            return Err(PkiError::AuthorityKeyMissing { path: key_path, certificate: path });
        };

        let original = &authority.pem;
        let now = self.now();
        let new = renewal::renewed(original.as_bytes(), &key, &*self.env.entropy, now).map_err(
            |found| PkiError::CertificateDamaged { path: path.clone(), found: found.into() },
        )?;
        files::write(&*self.env.disk, &path, format!("{new}{original}").as_bytes()).await?;
        authority.ends.store(now.saturating_add(validity::AUTHORITY_LIFE), Relaxed);
        announce!(
            EventId::CertificateRenewed,
            { fields::ROLE } = "authority",
            "renewed the CA {} for ten years; its key and the token are unchanged",
            path.display()
        );
        Ok(())
    }

    /// Checks that the PEM data is the CA certificate of this cluster, and its matching key.
    fn check_offered(&self, certificate_pem: &[u8], key_pem: &[u8]) -> Result<(), PkiError> {
        let path = self.authority_certificate();
        let key_path = self.authority_key();

        let count = CertificateDer::pem_slice_iter(renewal::original(certificate_pem)).count();
        if count != 1 {
            let found = format!("found {count} certificates, expected one");
            return Err(PkiError::CertificateDamaged { path, found });
        }
        let certificate = parse_certificate(&path, certificate_pem)?;
        let ends = self.check_certificate(&path, &certificate)?;
        let key = parse_key(&key_path, key_pem)?;
        check_match(&path, &certificate, &key_path, &key)?;
        // The certificate may still be unusable as a CA, so issue and verify a test certificate.
        let probe = issue::new_key()?;
        let signer = Signer { certificate: &certificate, key, ends };
        let owner = self.owner.identity(CertificateRole::Peer);
        let pem =
            issue::leaf(signer, owner, &Names::loopback(), &probe, self.serial(), self.now())?;
        let issued = parse_certificate(&path, pem.as_bytes())?;
        super::tls::check_signature(&certificate, &issued, CertificateRole::Peer).map_err(|error| {
            PkiError::CertificateDamaged {
                path,
                found: format!("the certificate cannot be used as a CA: {error}"),
            }
        })
    }

    fn check_authority(
        &self,
        pem: String,
        certificate: CertificateDer<'static>,
    ) -> Result<Authority, PkiError> {
        let path = self.authority_certificate();
        let ends = self.check_certificate(&path, &certificate)?;
        let key = self.read_authority_key(&certificate)?;
        let now = self.now();
        if key.is_none() && ends < now {
            return Err(PkiError::Expired { path, not_after: ends, now });
        }
        let original = renewal::original(pem.as_bytes());
        Ok(Authority {
            pem: String::from_utf8_lossy(original).into_owned(),
            certificate: parse_certificate(&path, original)?,
            ends: ends.into(),
            key,
        })
    }

    /// Reads `ca.key`, and checks that it can sign for `certificate`.
    fn read_authority_key(
        &self,
        certificate: &CertificateDer<'static>,
    ) -> Result<Option<Secret>, PkiError> {
        let path = self.authority_certificate();
        let key_path = self.authority_key();
        let Some(pem) = files::read_secret(&*self.env.disk, &key_path)? else { return Ok(None) };

        let key = parse_key(&key_path, &pem)?;
        check_match(&path, certificate, &key_path, &key)?;
        rcgen::Issuer::from_ca_cert_der(certificate, &key)
            .map_err(|error| PkiError::CertificateDamaged { path, found: error.to_string() })?;
        Ok(Some(Secret::new(String::from_utf8_lossy(&pem).into_owned())))
    }

    /// Checks that a certificate is this cluster's CA. Returns its expiry in Unix time.
    fn check_certificate(
        &self,
        path: &Path,
        certificate: &CertificateDer<'static>,
    ) -> Result<i64, PkiError> {
        let path = path.to_owned();
        let wrong = |wrong| PkiError::WrongOwner { path: path.clone(), wrong };
        let expected = authority_uri(self.owner.cluster);
        let found = uris(certificate).map_err(wrong)?;
        if found != [expected.as_str()] {
            let found = format!("found {found:?}, expected {expected}");
            return Err(wrong(WrongIdentity::Unnamed(found)));
        }
        Ok(self.facts_of(&path, certificate)?.not_after)
    }

    async fn establish_pair(
        &self,
        authority: &Authority,
        role: CertificateRole,
        names: &Names,
    ) -> Result<(Arc<CertifiedKey>, CertificateFacts, Option<IssuedCertificate>), PkiError> {
        let wanted = wanted(role, names);
        let path = self.certificate(role);
        let found = self.read_certificate(&path)?.map(|(_, certificate)| certificate);
        let key = match &found {
            // The key of an existing certificate is never replaced silently: a peer's key is its
            // identity.
            Some(_) => self.load_key(role)?,
            None => self.load_or_make_key(&self.key(role)).await?,
        };
        let reason = match &found {
            None => Some(IssueReason::Missing),
            Some(certificate) => {
                check_match(&path, certificate, &self.key(role), &key)?;
                self.check_owner(&path, certificate, role)?;
                self.check_signature(authority, &path, certificate, role)?;
                let facts = self.facts_of(&path, certificate)?;
                self.due(authority, &path, &facts, &wanted)?
            }
        };
        let certificate = match (found, reason) {
            (Some(certificate), None) => certificate,
            (_, _) => self.issue(authority, role, &wanted, &key).await?,
        };
        let facts = self.facts(role, &certificate)?;
        let issued = reason.map(|reason| self.issued(role, reason));
        Ok((certified(&certificate, &key)?, facts, issued))
    }

    /// Returns the reason to renew a certificate, if any. Without the CA's key, a certificate is
    /// used until it expires.
    fn due(
        &self,
        authority: &Authority,
        path: &Path,
        facts: &CertificateFacts,
        wanted: &Names,
    ) -> Result<Option<IssueReason>, PkiError> {
        let now = self.now();
        if authority.key.is_some() {
            return Ok(validity::due(facts, wanted, authority.ends(), now));
        }
        if facts.not_after < now {
            let path = path.to_owned();
            return Err(PkiError::Expired { path, not_after: facts.not_after, now });
        }
        Ok(None)
    }

    async fn issue(
        &self,
        authority: &Authority,
        role: CertificateRole,
        names: &Names,
        key: &KeyPair,
    ) -> Result<CertificateDer<'static>, PkiError> {
        let path = self.certificate(role);
        let key_path = self.authority_key();
        let Some(authority_key) = self.read_key(&key_path)? else {
            return Err(PkiError::AuthorityKeyMissing { path: key_path, certificate: path });
        };
        let signer = Signer {
            certificate: &authority.certificate,
            key: authority_key,
            ends: authority.ends(),
        };
        let owner = self.owner.identity(role);
        let pem = issue::leaf(signer, owner, names, key, self.serial(), self.now())?;
        files::write(&*self.env.disk, &path, pem.as_bytes()).await?;
        parse_certificate(&path, pem.as_bytes())
    }

    fn check_owner(
        &self,
        path: &Path,
        certificate: &CertificateDer<'_>,
        role: CertificateRole,
    ) -> Result<(), PkiError> {
        CertificateIdentity::of(certificate)
            .and_then(|found| found.expect(self.owner.cluster, role, Some(self.owner.node)))
            .map(|_| ())
            .map_err(|wrong| PkiError::WrongOwner { path: path.to_owned(), wrong })
    }

    fn check_signature(
        &self,
        authority: &Authority,
        path: &Path,
        certificate: &CertificateDer<'_>,
        role: CertificateRole,
    ) -> Result<(), PkiError> {
        super::tls::check_signature(&authority.certificate, certificate, role).map_err(|_| {
            PkiError::WrongAuthority {
                certificate: path.to_owned(),
                authority: self.authority_certificate(),
            }
        })
    }

    fn facts(
        &self,
        role: CertificateRole,
        certificate: &CertificateDer<'_>,
    ) -> Result<CertificateFacts, PkiError> {
        self.facts_of(&self.certificate(role), certificate)
    }

    fn facts_of(
        &self,
        path: &Path,
        certificate: &CertificateDer<'_>,
    ) -> Result<CertificateFacts, PkiError> {
        issue::facts(certificate)
            .map_err(|found| PkiError::CertificateDamaged { path: path.to_owned(), found })
    }

    fn read_certificate(
        &self,
        path: &Path,
    ) -> Result<Option<(String, CertificateDer<'static>)>, PkiError> {
        let Some(bytes) = files::read(&*self.env.disk, path)? else { return Ok(None) };
        let certificate = parse_certificate(path, &bytes)?;
        match String::from_utf8(bytes) {
            Ok(pem) => Ok(Some((pem, certificate))),
            Err(error) => Err(PkiError::CertificateDamaged {
                path: path.to_owned(),
                found: error.utf8_error().to_string(),
            }),
        }
    }

    fn load_key(&self, role: CertificateRole) -> Result<KeyPair, PkiError> {
        let path = self.key(role);
        match self.read_key(&path)? {
            Some(key) => Ok(key),
            None => Err(PkiError::KeyDamaged { path, found: "no such file".to_owned() }),
        }
    }

    fn read_key(&self, path: &Path) -> Result<Option<KeyPair>, PkiError> {
        let Some(bytes) = files::read_secret(&*self.env.disk, path)? else { return Ok(None) };
        parse_key(path, &bytes).map(Some)
    }

    async fn load_or_make_key(&self, path: &Path) -> Result<KeyPair, PkiError> {
        if let Some(key) = self.read_key(path)? {
            return Ok(key);
        }
        let key = issue::new_key()?;
        files::write(&*self.env.disk, path, key.serialize_pem().as_bytes()).await?;
        Ok(key)
    }
}

fn parse_certificate(path: &Path, bytes: &[u8]) -> Result<CertificateDer<'static>, PkiError> {
    CertificateDer::from_pem_slice(bytes).map_err(|error| PkiError::CertificateDamaged {
        path: path.to_owned(),
        found: error.to_string(),
    })
}

fn parse_key(path: &Path, bytes: &[u8]) -> Result<KeyPair, PkiError> {
    let damaged = |found: String| PkiError::KeyDamaged { path: path.to_owned(), found };
    let text = std::str::from_utf8(bytes).map_err(|error| damaged(error.to_string()))?;
    KeyPair::from_pem(text).map_err(|error| damaged(error.to_string()))
}

/// Checks that a certificate and a key parse and belong together. The paths are only used in
/// errors.
pub fn check_authority_pair(
    (path, pem): (&Path, &[u8]),
    (key_path, key_pem): (&Path, &[u8]),
) -> Result<(), PkiError> {
    let certificate = parse_certificate(path, pem)?;
    check_match(path, &certificate, key_path, &parse_key(key_path, key_pem)?)
}

/// Returns whether a certificate and a key parse and belong together.
pub fn is_authority_pair(pem: &[u8], key_pem: &[u8]) -> bool {
    check_authority_pair((Path::new("ca.crt"), pem), (Path::new("ca.key"), key_pem)).is_ok()
}

/// Checks that the key belongs to the certificate.
fn check_match(
    certificate_path: &Path,
    certificate: &CertificateDer<'static>,
    key_path: &Path,
    key: &KeyPair,
) -> Result<(), PkiError> {
    match certified(certificate, key) {
        Ok(_) => Ok(()),
        Err(TlsError::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(PkiError::KeyMismatch {
                certificate: certificate_path.to_owned(),
                key: key_path.to_owned(),
            })
        }
        Err(error) => Err(PkiError::CertificateDamaged {
            path: certificate_path.to_owned(),
            found: error.to_string(),
        }),
    }
}
