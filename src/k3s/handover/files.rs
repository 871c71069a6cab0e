//! Writes the files that K3s needs to run on this board's datastore. This runs as root before every
//! start of K3s.
//!
//! # Invariants
//!
//! - The token is written last. K3s waits for it, and therefore never creates its own CA or token.
//! - An unchanged file is not rewritten, to spare the SD card.

use std::fmt;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use thiserror::Error;

use super::config_owner::{self, ConfigOwner};
use super::own_authority;
use crate::credentials::{self, CredentialsError, K3sCredentials};
use crate::datastore_error::DatastoreError;
use crate::existing_config::differences;
use crate::generated_config::key_support::KeySupport;
use crate::generated_config::settings::{self, DatastoreEndpoint, K3sSetting};
use crate::service::effective::{EffectiveConfig, is_written_here};
use crate::token::bootstrap::{self, TokenChoice};
use crate::token::rotate;
use crate::token::store::TokenStore;
use crate::{AUTHORITY_LINE, FILE, K3sPaths, LAST_FILE_END, server_file};
use k3s_server_base::env::Env;
use k3s_server_base::env::small_file;
use k3s_server_base::layout::TLS;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::join::flags;
use k3s_server_cluster::known_resets;
use k3s_server_cluster::pki::renewal;
use k3s_server_cluster::token::{AuthorityHash, Password, Token, TokenError, rotation};
use k3s_server_settings::config::{Config, Secret, TokenSource};
use k3s_server_settings::critical_flags::ClusterFlags;

/// The time to wait for an IPv4 address. During boot it may arrive seconds after the datastore is
/// ready, and K3s keeps the address that it starts with.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// The time to wait for the cluster's flags, which the daemon stores shortly after it is ready.
const FLAGS_TIMEOUT: Duration = Duration::from_secs(10);

const POLL: Duration = Duration::from_millis(250);

/// The interval between two queries to the datastore.
const TOKEN_POLL: Duration = Duration::from_secs(1);

/// The first comment in every generated drop-in.
const GENERATED: &str = "Written by k3s-server before every start of K3s, from its own \
                         configuration and the cluster's flags.";

/// The start of the comment that identifies the last restore that K3s' files have followed.
const RESTORE: &str = "restore ";

/// The time to wait for a new token to reach this board, or for K3s to finish rotating its own.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(15);

/// The modification time of the CA that a new K3s gets: the start of the year 2000.
const LONG_AGO: Duration = Duration::from_hours(10957 * 24);

/// The role of K3s after a handover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandoverOutcome {
    /// K3s is a server on our datastore.
    Server,
    /// K3s is a server on our datastore, with a token that the datastore rejects.
    OwnToken(TokenError),
    /// K3s is a worker.
    Worker,
    /// K3s is left alone.
    Left(ConfigOwner),
}

impl fmt::Display for HandoverOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server | Self::Left(ConfigOwner::K3sServer) => {
                f.write_str("K3s runs on this datastore")
            }
            Self::OwnToken(error) => write!(
                f,
                "K3s runs on this datastore and keeps its own token, which servers cannot join with: {error}. \
                 `systemctl restart k3s && k3s-server token rotate --new-token-file FILE` gives both \
                 the token in FILE"
            ),
            Self::Worker => f.write_str("K3s runs as a worker"),
            Self::Left(ConfigOwner::Operator(path)) => {
                write!(f, "K3s keeps its own configuration: {} names a datastore", path.display())
            }
            Self::Left(ConfigOwner::NotImported(path)) => {
                write!(f, "K3s has run without this datastore and goes on so: {}", path.display())
            }
        }
    }
}

/// The reason why K3s' files cannot be written.
#[derive(Debug, Error)]
pub enum HandoverError {
    /// The daemon's token or CA is missing or invalid.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// A file of K3s cannot be accessed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// K3s still runs with another cluster's credentials, or without the cluster address.
    #[error("K3s must restart with its new configuration, but cannot be stopped: {0}")]
    Stop(#[source] std::io::Error),
    /// The datastore does not respond.
    #[error(transparent)]
    Store(#[from] DatastoreError),
    /// No known token decrypts K3s' data in the datastore.
    #[error(
        "K3s' data in this datastore is encrypted with another token. Write that token into {0}, \
         or run `k3s-server token rotate --new-token-file FILE` on a server where K3s runs"
    )]
    Unknown(PathBuf),
    /// K3s would not read the files that the handover writes.
    #[error("{0}\n  fix: {1}")]
    OtherFile(String, String),
    /// The operator has placed a CA certificate without its key.
    #[error(
        "K3s would replace your CA certificate, because its key is missing\n  fix: put the key \
         into {0}, or remove server-ca.crt beside it; then run `systemctl start k3s`"
    )]
    AuthorityKey(PathBuf),
    /// A worker lacks `server` or a token.
    #[error("`agent` needs `token`, and `cluster-servers` or `server`")]
    Incomplete,
}

impl HandoverError {
    /// Returns whether a retry cannot succeed until the operator changes the configuration.
    pub const fn is_configuration(&self) -> bool {
        matches!(
            self,
            Self::Unknown(_) | Self::OtherFile(..) | Self::AuthorityKey(_) | Self::Incomplete
        )
    }
}

/// The inputs that determine K3s' files.
pub struct Handover<'a> {
    /// k3s-server's configuration.
    pub config: &'a Config,
    /// The keys in which the installed K3s differs from our table.
    pub keys: &'a KeySupport,
    /// The locations of K3s' files.
    pub paths: &'a K3sPaths,
    /// The clock, the disk and the source of randomness.
    pub env: &'a Env,
    /// The datastore.
    pub store: &'a dyn TokenStore,
    /// Returns whether K3s is running. A running K3s may be rotating its token, so that file is
    /// left alone.
    pub runs: &'a dyn Fn() -> bool,
    /// Stops K3s until the end of the handover.
    pub stop: &'a dyn Fn() -> std::io::Result<()>,
    /// Returns this board's address on the default route.
    pub address: &'a dyn Fn() -> Option<IpAddr>,
    /// Returns the `node-ip` that keeps K3s from choosing an address that will not last, if any.
    pub node_ips: &'a dyn Fn() -> Vec<IpAddr>,
    /// The address that the servers share.
    pub cluster_address: Option<Ipv4Addr>,
}

/// Returns the hash of the datastore's CA at the last handover, from the text of the drop-in.
fn authority_before(file: &str) -> Option<&str> {
    file.lines().find_map(|line| line.strip_prefix("# ")?.strip_prefix(AUTHORITY_LINE))
}

/// Returns the comment that identifies the datastore's last restore and last resolved split.
pub fn last_restore(db_dir: &Path) -> Option<String> {
    let read = |name| credentials::read_below(db_dir, &[name]).ok();
    let restore = read(known_resets::FILE).and_then(|bytes| known_resets::last_restore(&bytes));
    let yielded = read(known_resets::YIELDED)
        .and_then(|bytes| u64::from_str_radix(str::from_utf8(&bytes).ok()?.trim(), 16).ok());
    let number = restore.into_iter().chain(yielded).reduce(u64::wrapping_add)?;
    Some(format!("{RESTORE}{number:016x}"))
}

impl Handover<'_> {
    /// Writes K3s' files, unless the operator configures K3s.
    pub async fn run(&self) -> Result<HandoverOutcome, HandoverError> {
        let effective = EffectiveConfig::of(self.config, self.paths);
        if !self.paths.is_handed_over()
            && let Some((why, fix)) = effective.unit_problem.clone()
        {
            return Err(HandoverError::OtherFile(why, fix));
        }

        if self.config.boolean("agent") {
            open_data_dir(&self.config.data_dir)?;
            self.worker().await?;
            return Ok(HandoverOutcome::Worker);
        }

        let found = config_owner::inspect(
            self.paths,
            &effective,
            &self.config.data_dir,
            &self.config.db_dir,
        );
        let imported = found.depends_on_import() && self.holds_data_of_k3s().await;
        match config_owner::config_owner(found, imported) {
            ConfigOwner::K3sServer => {
                match effective.other_file.as_deref().map(differences::other_file) {
                    Some((why, fix)) => Err(HandoverError::OtherFile(why, fix)),
                    None => {
                        open_data_dir(&self.config.data_dir)?;
                        self.server().await
                    }
                }
            }
            theirs @ (ConfigOwner::Operator(_) | ConfigOwner::NotImported(_)) => {
                Ok(HandoverOutcome::Left(theirs))
            }
        }
    }

    /// Returns whether the datastore holds the data of the K3s that has run on this board. This is
    /// false if the datastore does not respond.
    async fn holds_data_of_k3s(&self) -> bool {
        let (Some(theirs), Ok(seen)) =
            (rotate::token_of_k3s(&self.config.data_dir), self.store.read_tokens().await)
        else {
            return false;
        };
        seen.bootstrap.opens_with(theirs.expose())
    }

    async fn worker(&self) -> Result<(), HandoverError> {
        let token = match &self.config.token {
            Some(TokenSource::Inline(secret)) => secret.expose().to_owned(),
            Some(TokenSource::File(path) | TokenSource::Credential(path)) => {
                fs::read_to_string(path).map_err(io(path))?
            }
            None => return Err(HandoverError::Incomplete),
        };
        if self.config.named_servers().is_empty() {
            return Err(HandoverError::Incomplete);
        }
        self.wait_for_address().await;
        // The daemon cannot report with a token that is only valid for agents.
        let is_for_agents =
            matches!(Token::parse(token.trim()), Err(TokenError::Agent | TokenError::Bootstrap));
        let file = self.config.data_dir.join(if is_for_agents {
            crate::worker::token_kind::AGENT_TOKEN_FILE
        } else {
            settings::JOIN_TOKEN_FILE
        });
        let token =
            crate::worker::reported::ReportedK3s::stored(&self.config.db_dir).current_token(&token);
        write(self.env, &file, format!("{}\n", token.trim()).as_bytes()).await?;
        let mut settings = settings::agent(self.config, &file);
        self.keys.adjust(&mut settings);
        self.add_node_ips(&mut settings);
        let effective = EffectiveConfig::of(self.config, self.paths);
        settings::keep_extended_lists(&mut settings, self.config, &effective);
        self.write_dropins(&[], &settings).await
    }

    /// Adds the chosen addresses, unless the operator has chosen an address or a VPN for K3s.
    fn add_node_ips(&self, settings: &mut Vec<K3sSetting>) {
        let effective = EffectiveConfig::of(self.config, self.paths);
        let is_ours = |key: &str| self.config.settings().one(key).is_some();
        let is_theirs = |key: &str| effective.all.one(key).is_some();
        let is_chosen = ["node-ip", "vpn-auth", "vpn-auth-file"]
            .into_iter()
            .any(|key| is_ours(key) || is_theirs(key))
            || (is_theirs("flannel-iface") && !is_ours("flannel-iface"))
            || effective.is_wrapped;
        for address in if is_chosen { Vec::new() } else { (self.node_ips)() } {
            settings::add_value(settings, "node-ip", address.to_string());
        }
    }

    async fn server(&self) -> Result<HandoverOutcome, HandoverError> {
        let data_dir = &self.config.data_dir;
        let token_file = server_file(data_dir, "token");
        let credentials = match credentials::read(&self.config.db_dir) {
            Ok(credentials) => credentials,
            Err(error) => {
                // If K3s is started now, it must not create a datastore of its own.
                if !self.paths.is_handed_over() {
                    self.write_dropins(&[], &self.settings(None, &token_file)).await?;
                }
                return Err(error.into());
            }
        };

        self.wait_for_address().await;
        let flags = self.flags().await;
        let authority = credentials.hash.to_string();
        let written = fs::read_to_string(self.paths.file()).unwrap_or_default();
        let restore = last_restore(&self.config.db_dir);

        // The drop-in names the new CA and restore only afterwards, so the next handover repeats
        // a retirement that a crash has interrupted.
        if let Some(previous) = authority_before(&written)
            && previous != authority
        {
            self.retire_credentials(previous).await?;
        } else if restore.as_ref().is_some_and(|line| !written.contains(line)) {
            // K3s exits if its files are newer than the restored data, and its caches hold the old
            // data.
            self.retire_credentials(&authority).await?;
        }
        if self.waits_for_token(&written) || self.lacks_cluster_address(&written) {
            (self.stop)().map_err(HandoverError::Stop)?;
        }

        let settings = self.settings(flags.as_ref(), &token_file);
        let mut head = vec![format!("{AUTHORITY_LINE}{authority}")];
        head.extend(restore);
        self.write_dropins(&head, &settings).await?;
        let outcome = self.give_token().await?;

        // The daemon's file lags behind on a server that has just received restored data.
        if let Some(newer) = self.store.read_flags().await.filter(|it| Some(it) != flags.as_ref()) {
            self.write_dropins(&head, &self.settings(Some(&newer), &token_file)).await?;
        }

        link_node_token(&token_file)?;
        Ok(outcome)
    }

    /// Stops K3s, and moves away the credentials that it has from the cluster with this CA.
    async fn retire_credentials(&self, authority: &str) -> Result<(), HandoverError> {
        // Joining another cluster restarts only the datastore, so K3s may still be running.
        (self.stop)().map_err(HandoverError::Stop)?;
        back_up_credentials(&self.config.data_dir, authority)?;

        // The other cluster may have the same password, but the CA hash in the token is outdated.
        if let Some(password) = rotate::token_of_k3s(&self.config.data_dir) {
            self.give(password.expose()).await?;
        }
        Ok(())
    }

    /// Returns whether K3s was started for the first time before the datastore was ready. It then
    /// waits four minutes for its token file, and has read a configuration that may lack the
    /// cluster's flags. It has created nothing yet, so a restart is safe.
    fn waits_for_token(&self, written: &str) -> bool {
        let exists = |name| server_file(&self.config.data_dir, name).exists();
        // Only the drop-in of a handover that found no datastore lacks the CA's hash.
        let is_provisional = !written.is_empty() && authority_before(written).is_none();
        let has_run = exists("token") || own_authority::has_run(&self.config.data_dir);
        is_provisional && !has_run && (self.runs)()
    }

    /// Returns whether K3s is running without the cluster address in either its certificate or its
    /// configuration. All K3s servers share that certificate, so one restart is enough for the
    /// cluster.
    fn lacks_cluster_address(&self, written: &str) -> bool {
        let Some(address) = self.cluster_address else { return false };
        let certificate = server_file(&self.config.data_dir, "tls/dynamic-cert.json");
        let certificate = fs::read_to_string(certificate).unwrap_or_default();
        let has = |text: &str| text.contains(&format!("\"{address}\""));
        !has(written) && !has(&certificate) && (self.runs)()
    }

    /// Writes the token, which is the last file that K3s waits for.
    async fn give_token(&self) -> Result<HandoverOutcome, HandoverError> {
        let began = self.env.clock.now();
        let mut responded_at = None;

        loop {
            // The daemon may receive another token while this loop waits.
            let credentials = credentials::read(&self.config.db_dir)?;
            let seen = match self.store.read_tokens().await {
                Ok(seen) => seen,
                // The datastore may be restarting.
                Err(_) if self.env.clock.now() < began + TOKEN_TIMEOUT => {
                    self.env.clock.sleep(TOKEN_POLL).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            let theirs = rotate::token_of_k3s(&self.config.data_dir);
            let next = seen
                .next
                .and_then(|next| rotation::open(&credentials.key, credentials.hash, &next));
            let ours = credentials.password.text();
            let next_text = next.as_ref().map(Password::text);
            let theirs = theirs.as_ref().map(Secret::expose);
            let choice = bootstrap::choose(&seen.bootstrap, &ours, theirs, next_text.as_deref());

            // A running K3s writes its token file before the datastore when it rotates the token.
            let may_be_rotating =
                (self.runs)() && matches!(choice, TokenChoice::Begin | TokenChoice::Take);
            let is_unsettled =
                may_be_rotating || matches!(choice, TokenChoice::Changing | TokenChoice::Unknown);
            // After a restore, the datastore adopts the restored token only once it serves
            // requests.
            let now = self.env.clock.now();
            let passed = now.saturating_duration_since(*responded_at.get_or_insert(now));
            if is_unsettled && passed < TOKEN_TIMEOUT {
                self.env.clock.sleep(TOKEN_POLL).await;
                continue;
            }

            return match (choice, next) {
                (TokenChoice::Begin | TokenChoice::Take, _) if may_be_rotating => {
                    Ok(HandoverOutcome::Server)
                }
                (TokenChoice::Begin, _) => self.begin(&credentials).await,
                (TokenChoice::Take, _) => self.give(&credentials.token).await,
                (TokenChoice::Keep | TokenChoice::Changing, _) => Ok(HandoverOutcome::Server),
                (TokenChoice::Follow, _) => {
                    self.follow(&credentials, theirs.unwrap_or_default()).await
                }
                (TokenChoice::Finish, Some(next)) => {
                    self.store.settle(rotate::sealed(self.env, &credentials, &next)).await?;
                    self.give(&next.text()).await
                }
                (TokenChoice::Finish | TokenChoice::Unknown, _) => {
                    let file = server_file(&self.config.data_dir, "token");
                    Err(HandoverError::Unknown(file))
                }
            };
        }
    }

    /// Gives a new K3s the datastore's CA, so that one token is valid for both. A CA that the
    /// operator has placed stays.
    async fn begin(&self, credentials: &K3sCredentials) -> Result<HandoverOutcome, HandoverError> {
        let data_dir = &self.config.data_dir;
        let certificate = server_file(data_dir, own_authority::CERTIFICATE);
        let key = server_file(data_dir, own_authority::KEY);
        let other = |path: &Path, own: &[u8]| {
            fs::read(path).ok().filter(|found| !found.is_empty() && found != own)
        };
        // K3s would hash a renewed file differently from the token.
        let authority = renewal::original(&credentials.authority);
        if let Some(found) =
            other(&certificate, authority).or_else(|| other(&key, &credentials.key))
        {
            if own_authority::is_placed(data_dir) {
                if let Some(key) = own_authority::missing_key(data_dir) {
                    return Err(HandoverError::AuthorityKey(key));
                }
                write(self.env, &server_file(data_dir, own_authority::MARKER), b"").await?;
                // The long form of the token has the hash of the datastore's CA.
                return self.give(&credentials.password.text()).await;
            }
            // These credentials belong to a K3s whose data is not in this datastore.
            back_up_credentials(data_dir, &AuthorityHash::of(&found).to_string())?;
        }

        // After a crash in this loop, the next handover finds its own files and completes them.
        for (path, bytes) in [(&key, &credentials.key[..]), (&certificate, authority)] {
            write(self.env, path, bytes).await?;
            // Another server may store the operator's CA first. K3s replaces an older file by the
            // datastore's, but exits if the file is newer.
            let aged =
                fs::File::open(path).and_then(|file| file.set_modified(UNIX_EPOCH + LONG_AGO));
            aged.map_err(io(path))?;
        }
        self.give(&credentials.token).await
    }

    async fn give(&self, token: &str) -> Result<HandoverOutcome, HandoverError> {
        let path = server_file(&self.config.data_dir, "token");
        // K3s' previous datastore and its snapshots can only be decrypted with the previous token.
        // Its copy is durable before the token is replaced, so no crash loses it.
        if let Some(previous) = rotate::token_of_k3s(&self.config.data_dir)
            && !token.ends_with(previous.expose())
        {
            let name =
                bootstrap::name(previous.expose()).replace(bootstrap::PREFIX, "token.former-");
            write(self.env, &path.with_file_name(name), &fs::read(&path).map_err(io(&path))?)
                .await?;
        }
        write(self.env, &path, format!("{token}\n").as_bytes()).await?;
        Ok(HandoverOutcome::Server)
    }

    /// Makes K3s' token the cluster's token, because no other token decrypts K3s' data.
    async fn follow(
        &self,
        credentials: &K3sCredentials,
        theirs: &str,
    ) -> Result<HandoverOutcome, HandoverError> {
        match Token::parse(theirs) {
            Ok(token) => {
                self.store.settle(rotate::sealed(self.env, credentials, &token.password)).await?;
                Ok(HandoverOutcome::Server)
            }
            Err(error) => Ok(HandoverOutcome::OwnToken(error)),
        }
    }

    fn settings(&self, flags: Option<&ClusterFlags>, token_file: &Path) -> Vec<K3sSetting> {
        let connection = ClientTarget::of(self.config);
        let tls = self.config.db_dir.join(TLS);
        let datastore = DatastoreEndpoint {
            endpoint: connection.endpoints.first().map_or("", String::as_str),
            tls: (!self.config.insecure_http).then_some(&*tls),
            token_file,
        };
        let effective = EffectiveConfig::read(self.paths);
        let elsewhere = settings::elsewhere(&effective);
        let mut settings = settings::server(self.config, flags, &datastore, &elsewhere);
        self.keys.adjust(&mut settings);
        if let Some(address) = self.cluster_address {
            settings::add_value(&mut settings, "tls-san", address.to_string());
        }
        self.add_node_ips(&mut settings);
        settings::keep_extended_lists(&mut settings, self.config, &effective);
        settings::remove_argument_values(&mut settings, &effective);
        settings
    }

    /// Returns the cluster's flags as the daemon last stored them, or `None` after a timeout.
    async fn flags(&self) -> Option<ClusterFlags> {
        let began = self.env.clock.now();
        loop {
            let bytes = credentials::read_below(&self.config.db_dir, &[flags::FILE]).ok();
            let seen = bytes.and_then(|bytes| flags::parse(&bytes));
            let record = seen.and_then(|seen| ClusterFlags::decode(&seen.flags).ok());
            if record.is_some() {
                return record;
            }
            if FLAGS_TIMEOUT <= self.env.clock.now().saturating_duration_since(began) {
                return None;
            }
            self.env.clock.sleep(POLL).await;
        }
    }

    async fn wait_for_address(&self) {
        let began = self.env.clock.now();
        let is_written = !self.config.settings().items("node-ip").is_empty();
        while !is_written && !(self.address)().is_some_and(|address| address.is_ipv4()) {
            if ADDRESS_TIMEOUT <= self.env.clock.now().saturating_duration_since(began) {
                return;
            }
            self.env.clock.sleep(POLL).await;
        }
    }

    async fn write_dropins(
        &self,
        head: &[String],
        settings: &[K3sSetting],
    ) -> Result<(), HandoverError> {
        let mut comments = vec![GENERATED.to_owned(), "Changes made here are lost.".to_owned()];

        // A crash between these steps leaves drop-ins of different ages. The handover of the next
        // boot replaces them before K3s starts.
        let second = last_file(&EffectiveConfig::of(self.config, self.paths), settings);
        if let Some((path, repeated)) = &second {
            write(self.env, path, settings::file(&comments, repeated).as_bytes()).await?;
        }
        self.remove_earlier_dropins(second.as_ref().map(|(path, _)| path.as_path()))?;

        // The main drop-in comes last, because it marks K3s as handed over.
        comments.extend_from_slice(head);
        write(self.env, &self.paths.file(), settings::file(&comments, settings).as_bytes()).await
    }

    /// Deletes the second drop-ins of earlier handovers, except for `current`.
    fn remove_earlier_dropins(&self, current: Option<&Path>) -> Result<(), HandoverError> {
        for entry in fs::read_dir(self.paths.dropins()).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_needed = path.ends_with(FILE) || current == Some(path.as_path());
            if !is_needed && is_generated(&path) {
                fs::remove_file(&path).map_err(io(&path))?;
            }
        }
        Ok(())
    }
}

/// Returns whether a handover has written a drop-in. The operator's file may have such a name too.
fn is_generated(path: &Path) -> bool {
    is_written_here(path) && fs::read_to_string(path).is_ok_and(|text| text.contains(GENERATED))
}

/// Returns a second drop-in with the settings that the operator's drop-ins would override. Letters
/// sort after digits, so K3s reads most of those after ours. The name of the second drop-in extends
/// the name of the last one.
fn last_file(
    effective: &EffectiveConfig,
    settings: &[K3sSetting],
) -> Option<(PathBuf, Vec<K3sSetting>)> {
    let is_later = |path: &Path| {
        let is_dropin = path.parent().and_then(Path::extension).is_some_and(|end| end == "d");
        is_dropin && path.file_name().is_some_and(|name| name > FILE)
    };
    let later: Vec<_> = effective.yaml_files.iter().filter(|(path, _)| is_later(path)).collect();
    let is_overruled = |one: &&K3sSetting| later.iter().any(|(_, keys)| keys.contains(&&*one.key));
    let again: Vec<_> = settings.iter().filter(is_overruled).cloned().collect();
    let mut name = later.last()?.0.clone().into_os_string();
    name.push(LAST_FILE_END);
    (!again.is_empty()).then(|| (name.into(), again))
}

/// The directories in which K3s keeps the credentials of a cluster.
const CREDENTIAL_DIRECTORIES: [&str; 2] = ["tls", "cred"];

/// Moves the credentials of a previous cluster to a backup directory. K3s creates new ones, or gets
/// them from the datastore. The token stays until another one is written, because a restored
/// datastore may need it.
fn back_up_credentials(data_dir: &Path, authority: &str) -> Result<(), HandoverError> {
    let server = data_dir.join("server");
    let mut present = Vec::from(CREDENTIAL_DIRECTORIES);
    present.retain(|name| fs::symlink_metadata(server.join(name)).is_ok());

    if !present.is_empty() {
        // A crash before the first rename leaves only a backup directory without credentials.
        let backup = unused_backup_directory(&server, authority);
        make_dir(&backup)?;
        let token = server.join("token");
        if token.is_file() {
            fs::copy(&token, backup.join("token")).map_err(io(&token))?;
        }

        // A crash between the renames loses nothing: each directory is in one of the two places,
        // and a repetition uses another backup directory.
        for name in present {
            let from = server.join(name);
            fs::rename(&from, backup.join(name)).map_err(io(&from))?;
        }
    }

    remove_server_lists(data_dir)
}

/// Deletes K3s' lists of the previous cluster's servers. K3s renews the kubelet's credentials at
/// every start, but keeps these lists.
fn remove_server_lists(data_dir: &Path) -> Result<(), HandoverError> {
    let etc = data_dir.join("agent/etc");
    for entry in fs::read_dir(&etc).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("k3s-") && name.ends_with("-load-balancer.json") {
            fs::remove_file(entry.path()).map_err(io(&entry.path()))?;
        }
    }
    Ok(())
}

/// Returns a backup directory that an earlier membership in the same cluster has not used.
fn unused_backup_directory(server: &Path, authority: &str) -> PathBuf {
    let short: String = authority.chars().take(12).collect();
    let mut moved = server.join(format!("former-{short}"));
    for number in 2.. {
        if !moved.exists() {
            break;
        }
        moved = server.join(format!("former-{short}-{number}"));
    }
    moved
}

fn io(path: &Path) -> impl FnOnce(io::Error) -> HandoverError {
    let path = path.to_owned();
    move |source| HandoverError::Io { path, source }
}

/// Creates the data directory with K3s' own mode. If users cannot enter it, their `kubectl` unpacks
/// another copy of K3s.
fn open_data_dir(path: &Path) -> Result<(), HandoverError> {
    if path.exists() {
        return Ok(());
    }
    make_dir(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).map_err(io(path))
}

/// Creates `node-token`, the name under which k3sup and playbooks read the token. K3s creates the
/// same link, but only during its start.
fn link_node_token(token_file: &Path) -> Result<(), HandoverError> {
    let link = token_file.with_file_name("node-token");
    if link.symlink_metadata().is_ok() || !token_file.exists() {
        return Ok(());
    }
    std::os::unix::fs::symlink(token_file, &link).map_err(io(&link))
}

fn make_dir(path: &Path) -> Result<(), HandoverError> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io(path))
}

/// Durably replaces a file that only root may read. An empty file after a power cut would prevent
/// K3s from starting.
async fn write(env: &Env, path: &Path, bytes: &[u8]) -> Result<(), HandoverError> {
    if fs::read(path).is_ok_and(|found| found == bytes) {
        return Ok(());
    }
    if let Some(dir) = path.parent() {
        make_dir(dir)?;
    }
    small_file::replace(env, path, bytes).await.map_err(io(path))
}

#[cfg(test)]
#[path = "files_tests.rs"]
mod tests;
