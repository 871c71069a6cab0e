//! Finds a node's credentials outside of their files: in its data, its backups and its peers.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message as _;

use crate::backup;
use crate::etcd_file::database::DatabaseReadError;
use crate::etcd_file::label::{self, BackupLabel};
use crate::etcd_file::snapshot;
use crate::recovery::replayed;
use k3s_server_base::env::{Env, Open, small_file};
use k3s_server_base::layout::log_dir;
use k3s_server_base::proto::node::{Credentials, StoredMembership};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::{self, Enrolment, NetworkDialer};
use k3s_server_cluster::pki::is_authority_pair;
use k3s_server_cluster::start_check;
use k3s_server_cluster::token::{AuthorityHash, Password, Token, rotation, sealed};
use k3s_server_k3s::storage::backup_target;
use k3s_server_raft::storage::stored;
use k3s_server_settings::config::{Config, ServerUrl};

/// The number of backups to try. Each is read completely, which takes seconds on an SD card.
const BACKUPS_MAX: usize = 3;

/// The name under which a compressed backup is unpacked. A start deletes a leftover of that name.
const UNPACKED: &str = "import-unpacked.db";

/// The contents of `ca.crt` and `ca.key`, and where they were found.
pub(super) struct FoundAuthority {
    pub(super) certificate: Vec<u8>,
    pub(super) key: Vec<u8>,
    pub(super) source: String,
}

/// The reason why a token did not lead to the CA.
pub(super) enum NotFound {
    /// The node has neither a backup nor a peer.
    NoSource,
    /// The node has no peer, and the token decrypts none of its backups.
    OtherToken,
    /// A peer may still respond later. The text is its error.
    Unreachable(String),
    /// A peer has refused the token. The text is its error.
    Refused(String),
    /// A peer does not know this node as a member. The text names the peer.
    NoMember(String),
}

impl NotFound {
    /// Returns a number that is highest for the reason that the operator most needs to see.
    const fn rank(&self) -> u8 {
        match self {
            Self::NoSource | Self::OtherToken => 0,
            Self::Unreachable(_) => 1,
            Self::Refused(_) => 2,
            Self::NoMember(_) => 3,
        }
    }
}

/// The places in which the credentials of one node are searched.
pub(super) struct Sources<'a> {
    pub(super) config: &'a Config,
    pub(super) env: &'a Env,
    pub(super) own: Identity,
    /// The directory for temporary files.
    pub(super) scratch: &'a Path,
}

impl Sources<'_> {
    /// Returns the membership in the log, or else in the state.
    pub(super) async fn membership(&self) -> Option<StoredMembership> {
        let dir = &self.config.db_dir;
        if let Some(in_log) = stored::membership_in_log(&*self.env.disk, &log_dir(dir)) {
            return Some(in_log);
        }
        let read =
            replayed::read(self.env, dir, self.scratch, |data| stored::membership(&data.view));
        read.await.ok().filter(|found| found.membership.is_some())
    }

    /// Returns the password of the last rotation or restore.
    pub(super) async fn recorded_password(&self, authority: &FoundAuthority) -> Option<Password> {
        let read = replayed::read(self.env, &self.config.db_dir, self.scratch, |data| {
            rotation::values(&data.view).map_err(|error| error.to_string())
        });
        let hash = AuthorityHash::of(&authority.certificate);
        read.await.ok()?.iter().find_map(|value| rotation::open(&authority.key, hash, value))
    }

    /// Returns the addresses of the other members, followed by the configured ones.
    pub(super) async fn peers(&self) -> Vec<ServerUrl> {
        let membership = match join::contacts(self.env, &self.config.db_dir) {
            Ok(Some(contacts)) => contacts,
            Ok(None) | Err(_) => self.membership().await.unwrap_or_default(),
        };
        let others = start_check::others(&membership, self.own.node);
        if others.is_empty() {
            return Vec::new();
        }
        let urls = others.iter().flat_map(|member| &member.peer_urls);
        urls.filter_map(|url| ServerUrl::parse(url).ok())
            .chain(self.config.named_servers())
            .collect()
    }

    /// Returns this cluster's CA, which also proves that one of `passwords` is or was its token.
    pub(super) async fn authority(
        &self,
        passwords: &[Password],
    ) -> Result<FoundAuthority, NotFound> {
        let mut failure = match self.authority_in_backups(passwords) {
            Ok(found) => return Ok(found),
            Err(failure) => failure,
        };

        for server in self.peers().await {
            for password in passwords {
                match self.authority_of_peer(&server, password).await {
                    Ok(found) => return Ok(found),
                    Err(other) if other.rank() > failure.rank() => failure = other,
                    Err(_) => {}
                }
            }
        }
        Err(failure)
    }

    pub(super) fn authority_in_backups(
        &self,
        passwords: &[Password],
    ) -> Result<FoundAuthority, NotFound> {
        let about = self.own.cluster.get().to_be_bytes();
        let mut failure = NotFound::NoSource;

        for path in self.newest_backups() {
            let encrypted = match self.encrypted_authority(&path, passwords) {
                Ok(Some(encrypted)) => encrypted,
                Err(DatabaseReadError::WrongToken { .. }) if self.is_own_backup(&path) => {
                    failure = NotFound::OtherToken;
                    continue;
                }
                Ok(None) | Err(_) => continue,
            };
            let opened = passwords.iter().find_map(|it| sealed::open(it, &about, &encrypted).ok());
            let Some(opened) = opened else {
                failure = NotFound::OtherToken;
                continue;
            };
            if let Ok(found) = Credentials::decode(&opened[..])
                && is_authority_pair(&found.authority_pem, &found.authority_key_pem)
            {
                return Ok(FoundAuthority {
                    certificate: found.authority_pem.into(),
                    key: found.authority_key_pem.into(),
                    source: format!("the backup {}", path.display()),
                });
            }
        }
        Err(failure)
    }

    /// Lists the newest files of the backup directory, unless that is on a NAS that hangs.
    fn newest_backups(&self) -> Vec<PathBuf> {
        let directory = backup::directory(self.config);
        let listed = directory.clone();
        let disk = Arc::clone(&self.env.disk);
        let list = move || {
            let mut files = disk.list(&listed)?;
            files.sort_by_cached_key(|path| Reverse(disk.changed(path).ok().flatten()));
            files.truncate(BACKUPS_MAX);
            Ok(files)
        };
        backup_target::call(&directory, backup_target::TIMEOUT, list).unwrap_or_default()
    }

    /// Returns the encrypted CA, if the file is a backup of this cluster.
    fn encrypted_authority(
        &self,
        path: &Path,
        passwords: &[Password],
    ) -> Result<Option<Vec<u8>>, DatabaseReadError> {
        let file = self.env.disk.open(path, Open::Read).map_err(DatabaseReadError::io(path))?;
        let unpacked = self.scratch.join(UNPACKED);
        let database = snapshot::open(self.env, path, file, passwords, &unpacked);
        drop(small_file::remove(&*self.env.disk, &unpacked));

        let database = database?;
        let origin = database.origin().filter(|origin| origin.cluster == self.own.cluster);
        Ok(origin.and_then(|origin| origin.authority.clone()))
    }

    /// Returns whether the label of a file, which needs no token, names this cluster.
    fn is_own_backup(&self, path: &Path) -> bool {
        let label = self.env.disk.open(path, Open::Read).and_then(|file| label::of_file(&file));
        matches!(label, Ok(BackupLabel::Cluster { cluster, .. }) if cluster == self.own.cluster)
    }

    /// Requests the CA as a joining server does, but asks for no admission.
    async fn authority_of_peer(
        &self,
        server: &ServerUrl,
        password: &Password,
    ) -> Result<FoundAuthority, NotFound> {
        let token = Token { authority: None, password: password.clone() };
        let dialer = Arc::new(NetworkDialer);
        let enrolment = Enrolment::of(self.env, self.config, dialer, server.clone(), token);
        let enrolled = match enrolment.query().await {
            Ok(join::enrol::JoinResponse::Member(enrolled)) => enrolled,
            Ok(_) => return Err(NotFound::Unreachable(format!("{server} has no cluster"))),
            Err(error @ join::JoinError::WrongPassword { .. }) => {
                return Err(NotFound::Refused(error.to_string()));
            }
            Err(error) => return Err(NotFound::Unreachable(error.to_string())),
        };

        let is_intact = is_authority_pair(&enrolled.authority_pem, &enrolled.authority_key_pem);
        if enrolled.cluster != self.own.cluster || !is_intact {
            return Err(NotFound::Unreachable(format!("{server} does not have this cluster's CA")));
        }
        let members = start_check::members(&enrolled.membership);
        if !self.own.phase.joins() && members.iter().all(|member| member.id != self.own.node) {
            let why = format!("{server} does not list this server as a member");
            return Err(NotFound::NoMember(why));
        }

        Ok(FoundAuthority {
            certificate: enrolled.authority_pem.to_vec(),
            key: enrolled.authority_key_pem.to_vec(),
            source: format!("the server {server}"),
        })
    }
}
