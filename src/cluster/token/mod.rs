//! Parses, generates and stores the token, the secret that lets a server join the cluster.
//!
//! Tokens use K3s' formats, because operators copy them between the two:
//! `K10<hash>::server:<password>`, where the hash identifies the cluster's CA, or the password
//! alone. Without a hash, K3s sends the password to any server, and it accepts passwords of any
//! length. Here the password is never sent ([`crate::join::pake`]), and a short one is rejected
//! because it could be guessed.
//!
//! # Invariants
//!
//! - No error, `Debug` output or log line contains any part of a password.
//! - A [`Password`] has at least [`PASSWORD_CHARACTERS_MIN`] characters.
//! - An agent's token cannot join a server.

pub mod former_tokens;
pub mod rotation;
pub mod sealed;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ring::hmac;
use sha2::{Digest, Sha256};
use thiserror::Error;

use k3s_server_base::announce;
use k3s_server_base::env::kept_file::{self, Cause, Content, Unusable};
use k3s_server_base::env::small_file;
use k3s_server_base::env::{Env, account};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::layout::TOKEN;
use k3s_server_settings::config::{Secret, TokenSource, decode_text};

/// The minimum length of a password. Guessing eleven random letters and digits would take centuries
/// at the cluster's rate limit. Chosen passwords are less random, so one more is required.
pub const PASSWORD_CHARACTERS_MIN: usize = 12;

/// The maximum length of a token. Those that K3s generates have 101 characters.
const TOKEN_BYTES_MAX: usize = 4 * 1024;

const PREFIX: &str = "K10";
const HASH_CHARACTERS: usize = 64;
const SERVER: &str = "server";
const AGENT: &str = "node";

/// The time to wait for a token file to appear, as in K3s.
pub const FILE_WAIT: Duration = Duration::from_mins(4);
const FILE_POLL: Duration = Duration::from_secs(2);
/// The interval between log lines while waiting for the token file.
const FILE_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The SHA-256 hash of `ca.crt`, as it appears in a token. It is not secret.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct AuthorityHash([u8; 32]);

impl AuthorityHash {
    /// Computes the hash of the contents of a CA's certificate file. A renewal does not change it.
    pub fn of(authority_pem: &[u8]) -> Self {
        Self(Sha256::digest(crate::pki::renewal::original(authority_pem)).into())
    }

    pub(crate) const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    fn parse(text: &str) -> Option<Self> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes).ok()?;
        Some(Self(bytes))
    }
}

impl fmt::Display for AuthorityHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for AuthorityHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The secret part of a server's token. Its `Debug` output is masked.
#[derive(Clone)]
pub struct Password(Secret);

impl Password {
    /// Generates a password of 256 random bits, in hexadecimal.
    pub fn random(env: &Env) -> Self {
        let mut bytes = [0; 32];
        env.entropy.fill(&mut bytes);
        Self(Secret::new(hex::encode(bytes)))
    }

    fn check(text: &str) -> Result<Self, TokenError> {
        if text.is_empty() {
            return Err(TokenError::NoPassword);
        }
        if !text.chars().all(|character| character.is_ascii_graphic()) {
            return Err(TokenError::Characters);
        }
        if text.len() < PASSWORD_CHARACTERS_MIN {
            return Err(TokenError::Short { found: text.len() });
        }
        Ok(Self(Secret::new(text)))
    }

    pub(crate) fn expose(&self) -> &str {
        self.0.expose()
    }

    /// Returns the password in plain text, for K3s, which uses the same one. Never log it.
    pub fn text(&self) -> String {
        self.0.expose().to_owned()
    }

    /// Returns a value that only a holder of the password can compute for `context`. Its receiver
    /// can guess the password offline, so send it only to an authenticated server of the cluster.
    pub fn proof(&self, context: &str) -> Vec<u8> {
        hmac::sign(&self.proof_key(), context.as_bytes()).as_ref().to_vec()
    }

    /// Checks the output of [`Self::proof`] in constant time.
    pub fn verifies(&self, context: &str, proof: &[u8]) -> bool {
        hmac::verify(&self.proof_key(), context.as_bytes(), proof).is_ok()
    }

    fn proof_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.expose().as_bytes())
    }

    /// Compares two passwords in constant time.
    pub fn equals(&self, other: &Self) -> bool {
        // Compare hashes, so that the time does not depend on the lengths either.
        let digest = |password: &Self| Sha256::digest(password.expose().as_bytes());
        let pairs = digest(self).into_iter().zip(digest(other));
        pairs.fold(0, |differences, (one, other)| differences | (one ^ other)) == 0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// The token with which a server joins a cluster: a password and an optional CA hash.
#[derive(Clone, Debug)]
pub struct Token {
    /// The hash of the cluster's CA, or `None` if the token is only a password.
    pub authority: Option<AuthorityHash>,
    pub password: Password,
}

/// The reason why a text is not a valid server token. Messages never include the secret.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum TokenError {
    /// The token is empty.
    #[error("token is empty")]
    Empty,
    /// The token exceeds the maximum length.
    #[error("token is too long: found {found} bytes, expected at most {TOKEN_BYTES_MAX}")]
    Long {
        /// The length in bytes.
        found: usize,
    },
    /// The CA hash has the wrong length. The message starts as in K3s.
    #[error(
        "invalid token CA hash length: found {found} characters between `K10` and `::`, expected {HASH_CHARACTERS}"
    )]
    HashLength {
        /// The length in characters.
        found: usize,
    },
    /// The hash is not hexadecimal.
    #[error(
        "invalid token CA hash: the text between `K10` and `::` contains characters that are \
         not hexadecimal digits"
    )]
    HashDigits,
    /// The token starts with `K10` but lacks a separator.
    #[error(
        "invalid token format: the token starts with K10, but `{missing}` is missing, expected \
         K10<ca-hash>::server:<password>"
    )]
    Format {
        /// The missing part.
        missing: &'static str,
    },
    /// The user name is neither `server` nor `node`.
    #[error("invalid token format: the user name before the password is not `server`")]
    User,
    /// The password after `server:` is empty.
    #[error("invalid token format: the password is empty")]
    NoPassword,
    /// The token is an agent's token, which cannot join a server.
    #[error("this is an agent's token (user `node`), which cannot be used to join a server")]
    Agent,
    /// The token is a kubeadm-style bootstrap token, which cannot join a server.
    #[error("this is a bootstrap token (<id>.<secret>), which cannot be used to join a server")]
    Bootstrap,
    /// The password has characters other than printable ASCII, whose encoding could differ between
    /// hosts.
    #[error(
        "the token's password has characters that are not printable ASCII, such as spaces or curly quotation marks"
    )]
    Characters,
    /// The password is short enough to be guessed.
    #[error(
        "the token's password is too short: found {found} characters, expected at least {PASSWORD_CHARACTERS_MIN}"
    )]
    Short {
        /// The length in characters.
        found: usize,
    },
}

impl TokenError {
    /// Returns the fix to suggest to the operator.
    pub const fn fix(&self) -> &'static str {
        match self {
            Self::Empty
            | Self::Long { .. }
            | Self::HashLength { .. }
            | Self::HashDigits
            | Self::Format { .. }
            | Self::User
            | Self::NoPassword => {
                "copy the whole line from the file `token` in the data directory of a server of the cluster"
            }
            Self::Agent | Self::Bootstrap => {
                "use the server token: the line in the file `token` in the data directory of a server of the cluster"
            }
            Self::Characters => {
                "use only ASCII characters without spaces in the token, or omit `token` on the \
                 first server to have one generated"
            }
            Self::Short { .. } => {
                "omit `token` on the first server to have a strong one generated, or create one \
                 with `openssl rand -hex 32`"
            }
        }
    }
}

impl Token {
    /// Parses a token in any of K3s' formats, but rejects malformed tokens that K3s accepts.
    /// Surrounding whitespace is ignored.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(TokenError::Empty);
        }
        if TOKEN_BYTES_MAX < text.len() {
            return Err(TokenError::Long { found: text.len() });
        }
        let Some(rest) = text.strip_prefix(PREFIX) else {
            if is_bootstrap(text) {
                return Err(TokenError::Bootstrap);
            }
            return Ok(Self { authority: None, password: Password::check(text)? });
        };
        let (hash, credentials) =
            rest.split_once("::").ok_or(TokenError::Format { missing: "::" })?;
        let authority = match hash.len() {
            // K3s writes this when it does not know its CA.
            0 => None,
            HASH_CHARACTERS => Some(AuthorityHash::parse(hash).ok_or(TokenError::HashDigits)?),
            _ => return Err(TokenError::HashLength { found: hash.chars().count() }),
        };
        if is_bootstrap(credentials) {
            return Err(TokenError::Bootstrap);
        }
        let (user, password) =
            credentials.split_once(':').ok_or(TokenError::Format { missing: "server:" })?;
        match user {
            SERVER => Ok(Self { authority, password: Password::check(password)? }),
            AGENT => Err(TokenError::Agent),
            _ => Err(TokenError::User),
        }
    }

    /// Creates a token that includes the CA hash.
    pub const fn full(authority: AuthorityHash, password: Password) -> Self {
        Self { authority: Some(authority), password }
    }

    /// Returns the contents of the token file. Never log the result.
    pub fn encode(&self) -> Vec<u8> {
        format!("{}\n", self.text().expose()).into_bytes()
    }

    /// Formats the token as operators copy it. Never log the result.
    fn text(&self) -> Secret {
        let password = self.password.expose();
        Secret::new(match self.authority {
            Some(authority) => format!("{PREFIX}{authority}::{SERVER}:{password}"),
            None => password.to_owned(),
        })
    }

    /// Checks that a new cluster may use this token. A token with a CA hash belongs to an existing
    /// cluster, unless the hash is `own_authority`, the CA of an interrupted bootstrap.
    pub fn check_for_bootstrap(
        &self,
        own_authority: Option<AuthorityHash>,
    ) -> Result<(), ExistingClusterToken> {
        match self.authority {
            Some(found) if Some(found) != own_authority => Err(ExistingClusterToken { found }),
            Some(_) | None => Ok(()),
        }
    }
}

/// The error for an attempt to bootstrap a cluster with the token of an existing one.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error(
    "cannot bootstrap with the token of an existing cluster: the token contains the CA hash \
     {found}, but a new cluster creates its own CA"
)]
pub struct ExistingClusterToken {
    /// The hash in the token.
    pub found: AuthorityHash,
}

impl ExistingClusterToken {
    /// Returns the fix to suggest to the operator.
    pub const fn fix(&self) -> &'static str {
        "to join that cluster, set `server` and remove `cluster-init`; to bootstrap a new one \
         with the same password, use only the part of the token after `server:`"
    }
}

/// Returns whether a token's format shows that it can only join a worker. An agent token that is
/// written as a bare password looks like the servers' token.
pub fn is_for_agents(text: &str) -> bool {
    matches!(Token::parse(text), Err(TokenError::Agent | TokenError::Bootstrap))
}

/// Writes the value of `agent-token` in the format that [`is_for_agents`] recognizes. The result
/// pins no CA, because no server could update the hash on that worker after a renewal.
pub fn agent_token(password: &str) -> String {
    format!("{PREFIX}::{AGENT}:{password}")
}

/// Returns whether `text` is a kubeadm or K3s bootstrap token: `[a-z0-9]{6}.[a-z0-9]{16}`.
fn is_bootstrap(text: &str) -> bool {
    let small =
        |part: &str| part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    text.split_once('.').is_some_and(|(id, secret)| {
        id.len() == 6 && secret.len() == 16 && small(id) && small(secret)
    })
}

/// An error reading or storing the token.
#[derive(Debug, Error)]
pub enum ObtainError {
    /// The text is not a valid server token.
    #[error("{origin}: {error}")]
    Token {
        /// The configuration key or file that held the text.
        origin: String,
        #[source]
        error: TokenError,
    },
    /// The card has lost the stored token.
    #[error(transparent)]
    Damaged(Unusable),
    /// The file did not appear.
    #[error("the token file {path} still does not exist after {} s", FILE_WAIT.as_secs())]
    Missing { path: PathBuf },
    /// The file cannot be read or written.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

impl ObtainError {
    /// Returns the fix to suggest to the operator.
    pub fn fix(&self) -> String {
        match self {
            Self::Token { error, .. } => error.fix().to_owned(),
            Self::Damaged(_) => {
                "run `k3s-server check`, which shows how the file is rebuilt".to_owned()
            }
            Self::Missing { path } => {
                format!(
                    "write the token to {}, or set `token-file` to the file that contains it",
                    path.display()
                )
            }
            Self::Io { path, source } if source.kind() == io::ErrorKind::PermissionDenied => {
                account::fix_to_read(path)
            }
            Self::Io { path, .. } => {
                format!("check the file {} and the card that it is on", path.display())
            }
        }
    }
}

/// Returns the configured token, waiting for its file to appear if necessary.
pub async fn obtain(env: &Env, source: &TokenSource) -> Result<Token, ObtainError> {
    match source {
        TokenSource::Inline(secret) => Token::parse(secret.expose())
            .map_err(|error| ObtainError::Token { origin: "token".to_owned(), error }),
        TokenSource::File(path) => obtain_file(env, path).await,
        TokenSource::Credential(path) => obtain_credential(env, path),
    }
}

/// Returns the configured password if it is valid and can be read now, for a command that may not
/// need it.
pub fn peek(env: &Env, source: &TokenSource) -> Option<Password> {
    let token = match source {
        TokenSource::Inline(secret) => Token::parse(secret.expose()).ok(),
        TokenSource::File(path) | TokenSource::Credential(path) => {
            obtain_credential(env, path).ok()
        }
    };
    token.map(|token| token.password)
}

/// Reads the token from a systemd credential. The file exists before the start, so there is no
/// wait. Its mode is not checked, because it reflects the ACL that grants this service access.
fn obtain_credential(env: &Env, path: &Path) -> Result<Token, ObtainError> {
    let io = |source| ObtainError::Io { path: path.to_owned(), source };
    let bytes = small_file::read(&*env.disk, path).map_err(io)?;
    let bytes = bytes.ok_or_else(|| io(io::ErrorKind::NotFound.into()))?;
    parse(path, &bytes)
}

async fn obtain_file(env: &Env, path: &Path) -> Result<Token, ObtainError> {
    let begun = env.clock.now();
    let mut last_logged = None;
    loop {
        if let Some(token) = read(env, path)? {
            return Ok(token);
        }
        let waited = env.clock.now().saturating_duration_since(begun);
        if FILE_WAIT <= waited {
            return Err(ObtainError::Missing { path: path.to_owned() });
        }
        if last_logged.is_none_or(|at| FILE_LOG_INTERVAL <= waited.saturating_sub(at)) {
            last_logged = Some(waited);
            tracing::info!("waiting for the token file {}", path.display());
        }
        env.clock.sleep(FILE_POLL).await;
    }
}

/// Reads a token file. Returns `None` if it does not exist.
fn read(env: &Env, path: &Path) -> Result<Option<Token>, ObtainError> {
    let io = |source| ObtainError::Io { path: path.to_owned(), source };
    let Some(bytes) = small_file::read(&*env.disk, path).map_err(io)? else { return Ok(None) };
    warn_if_exposed(env, path).map_err(io)?;
    parse(path, &bytes).map(Some)
}

fn warn_if_exposed(env: &Env, path: &Path) -> io::Result<()> {
    // Group read access is allowed, because the service reads a file that root owns through its own
    // group.
    if let Some(mode) = env.disk.mode(path)?
        && mode & 0o027 != 0
    {
        announce!(
            EventId::SecretExposed,
            { fields::PATH } = %path.display(),
            "{} holds the token and has mode {mode:04o}, expected 0640 or 0600",
            path.display()
        );
    }
    Ok(())
}

fn parse(path: &Path, bytes: &[u8]) -> Result<Token, ObtainError> {
    let wrong = |error| ObtainError::Token { origin: path.display().to_string(), error };
    // A byte order mark that an editor has added is not part of the token.
    let text = decode_text(bytes).map_err(|_| wrong(TokenError::Characters))?;
    Token::parse(&text).map_err(wrong)
}

/// Reads the token from the data directory, if there is one.
pub fn load(env: &Env, dir: &Path) -> Result<Option<Token>, ObtainError> {
    let path = dir.join(TOKEN);
    let io = |source| ObtainError::Io { path: path.clone(), source };
    match read_stored(env, dir) {
        Content::Intact(token) => {
            warn_if_exposed(env, &path).map_err(io)?;
            Ok(Some(token))
        }
        Content::Absent => Ok(None),
        Content::Unusable(Unusable { cause: Cause::Inaccessible(error), .. }) => Err(io(error)),
        Content::Unusable(unusable) => Err(ObtainError::Damaged(unusable)),
    }
}

/// Reads the token file of the data directory. Only the final newline shows that the password is
/// complete.
pub fn read_stored(env: &Env, dir: &Path) -> Content<Token> {
    kept_file::read(&*env.disk, &dir.join(TOKEN), |bytes| {
        Token::parse(&kept_file::lines(bytes)?).map_err(Cause::damaged)
    })
}

/// Writes the token to the data directory, as a single line in a file with mode 0600.
pub async fn store(env: &Env, dir: &Path, token: &Token) -> Result<(), ObtainError> {
    let path = dir.join(TOKEN);
    kept_file::ensure(env, &path, &token.encode())
        .await
        .map_err(|source| ObtainError::Io { path, source })
}

/// Stores and returns the first server's token: the one already stored, else the configured one,
/// else a new one. Repeating the call after a crash returns the same token.
///
/// As in K3s, a configured password that differs from the stored one is rejected, because other
/// servers have joined with the stored one.
pub async fn establish(
    env: &Env,
    dir: &Path,
    configured: Option<&Token>,
    authority: AuthorityHash,
) -> Result<Token, EstablishTokenError> {
    if let Some(stored) = load(env, dir)? {
        return match configured {
            Some(configured) if !is_current_or_previous(env, dir, configured, &stored) => {
                Err(EstablishTokenError::Differs { path: dir.join(TOKEN) })
            }
            Some(_) | None if stored.authority == Some(authority) => Ok(stored),
            Some(_) | None => {
                let token = Token::full(authority, stored.password);
                store(env, dir, &token).await?;
                Ok(token)
            }
        };
    }
    if let Some(configured) = configured {
        configured.check_for_bootstrap(Some(authority))?;
    }
    let password = configured.map_or_else(|| Password::random(env), |token| token.password.clone());
    let token = Token::full(authority, password);
    store(env, dir, &token).await?;
    Ok(token)
}

/// Records a previous password of the cluster, which configurations may still contain.
pub async fn remember(env: &Env, dir: &Path, password: &Password) -> io::Result<()> {
    former_tokens::add(env, dir, password.expose()).await
}

/// Returns the cluster's previous passwords, newest first.
pub fn former(env: &Env, dir: &Path) -> Vec<Password> {
    let former = former_tokens::all(env, dir).into_iter();
    former.filter_map(|text| Password::check(&text).ok()).collect()
}

/// Returns whether the configured token is the cluster's current or a previous one. Logs a warning
/// for a previous one.
pub fn is_current_or_previous(env: &Env, dir: &Path, configured: &Token, stored: &Token) -> bool {
    if configured.password.equals(&stored.password) {
        return true;
    }
    let was = former_tokens::has(env, dir, configured.password.expose());
    if was {
        tracing::warn!(
            { fields::CODE } = "token-outdated",
            "the configured `token` is a previous token of this cluster, and cannot open newer \
             backups; replace it, also in your own copy of the file, with the one that \
             `k3s-server config new-board` prints"
        );
    }
    was
}

/// An error establishing the first server's token.
#[derive(Debug, Error)]
pub enum EstablishTokenError {
    /// The token cannot be read or written.
    #[error(transparent)]
    Obtain(#[from] ObtainError),
    /// The token belongs to another cluster.
    #[error(transparent)]
    Bootstrapping(#[from] ExistingClusterToken),
    /// The configured token differs from the stored one.
    #[error(
        "the configured token is not the cluster's: its password differs from the one in {path}"
    )]
    Differs {
        /// The path of the stored token.
        path: PathBuf,
    },
}

impl EstablishTokenError {
    /// Returns the fix to suggest to the operator.
    pub fn fix(&self) -> String {
        match self {
            Self::Obtain(error) => error.fix(),
            Self::Bootstrapping(error) => error.fix().to_owned(),
            Self::Differs { path } => format!(
                "to stay in this server's cluster, remove `token` from the configuration, or \
                 set it to the contents of {}; to move to the cluster of the configured \
                 token, set `server` to one of its addresses, and run `k3s-server join`",
                path.display()
            ),
        }
    }
}

#[cfg(test)]
mod follower_tests;
#[cfg(test)]
#[path = "token_tests.rs"]
mod tests;
