//! Reads a server's data before a restore replaces it. Damaged parts are skipped, because a damaged
//! card is a common reason for a restore.

use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_base::layout::TLS;
use k3s_server_base::proto::node::Credentials;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::known_resets;
use k3s_server_cluster::pki::is_authority_pair;
use k3s_server_cluster::start_check::CommandCredentials;
use k3s_server_cluster::token::{self, Password};
use k3s_server_cluster::{join, start_check};
use k3s_server_raft::Member;
use k3s_server_settings::config::Config;

use super::board_objects::BoardObjects;
use super::error::RestoreError;
use super::replaced_history::ReplacedHistory;
use crate::data_dir::{LockedDataDir, medium_of, tuning};
use crate::essential_files;
use crate::recovery::{damaged, last_write};
use k3s_server_k3s::credentials;

/// The contents of this server's data directory before a restore. The default describes a new card.
#[derive(Debug, Default)]
pub(super) struct LocalData {
    pub(super) identity: Option<Identity>,
    pub(super) members: Vec<Member>,
    pub(super) history: ReplacedHistory,
    pub(super) authority: Option<Credentials>,
    pub(super) password: Option<Password>,
    pub(super) objects: BoardObjects,
}

impl LocalData {
    /// Reads only the small files beside the log and the state, which works while the server runs.
    pub(super) fn from_small_files(env: &Env, dir: &Path) -> Result<Self, RestoreError> {
        let Some(identity) = essential_files::identity::load_or_infer(env, dir)? else {
            return Ok(Self::default());
        };
        let contacts = join::contacts(env, dir).ok().flatten().unwrap_or_default();
        let members = start_check::members(&contacts);
        let mut history = ReplacedHistory::default();
        history.add_own(&members, known_resets::load(env, dir), Vec::new());
        let authority = read_authority(dir, identity);
        let password = token::load(env, dir).ok().flatten().map(|token| token.password);
        let identity = Some(identity);
        Ok(Self {
            identity,
            members,
            history,
            authority,
            password,
            objects: BoardObjects::default(),
        })
    }

    /// Returns the credentials of a command on this card, with the tokens that the operator has
    /// given.
    pub(super) fn command_credentials(
        &self,
        env: &Env,
        dir: &Path,
        given: impl IntoIterator<Item = Password>,
    ) -> CommandCredentials {
        let passwords =
            given.into_iter().chain(self.password.clone()).chain(token::former(env, dir));
        CommandCredentials {
            card: self.identity.map(|identity| identity.node),
            passwords: passwords.collect(),
        }
    }

    /// Also reads the log and the state. Does not count as a start, and releases the lock.
    pub(super) async fn read(
        config: &Config,
        env: &Env,
        locked: LockedDataDir,
    ) -> Result<Self, RestoreError> {
        let path = locked.path.clone();
        let here = Self::from_small_files(env, &path)?;
        // A joining node has nothing beyond its small files.
        let Some(identity) = here.identity.filter(|one| !one.phase.joins()) else {
            return Ok(here);
        };
        let tuning = tuning(config.storage_medium, medium_of(&path), config.wal_linger);
        let log_modified = last_write::log_modified(env, &path);
        let dir = match locked.open(env, identity, &tuning).await {
            Ok(dir) => dir,
            Err(error) if damaged::is_damage(&error) => return Ok(here),
            Err(error) => return Err(error.into()),
        };
        last_write::save_after_open(env, &dir, log_modified).await;
        let view = dir.store.read().ok();
        let objects = view.as_ref().map(BoardObjects::node_passwords_in).unwrap_or_default();
        let read = view.and_then(|view| ReplacedHistory::of_data(&view, &dir.wal).ok());
        // Nothing was written, so a failure to close loses nothing.
        let _closed = (dir.wal.close().await, dir.store.close().await);
        let Some((history, members)) = read else { return Ok(here) };
        Ok(Self { members, history, objects, ..here })
    }
}

/// Returns the CA if its files are intact, whatever has happened to the token.
fn read_authority(dir: &Path, identity: Identity) -> Option<Credentials> {
    let certificate = credentials::read_below(dir, &[TLS, "ca.crt"]).ok()?;
    let key = credentials::read_below(dir, &[TLS, "ca.key"]).ok()?;
    if !is_authority_pair(&certificate, &key) {
        return None;
    }
    Some(Credentials {
        cluster: identity.cluster.get(),
        authority_pem: certificate.into(),
        authority_key_pem: key.into(),
        ..Credentials::default()
    })
}
