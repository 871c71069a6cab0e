//! Reads what a server has before a backup takes the place of its data, as far as that can still be
//! read: a damaged card is what backups are for.

use std::path::Path;

use k3s_server_base::env::Env;
use k3s_server_base::proto::node::Credentials;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::known_resets;
use k3s_server_cluster::token::{self, Password};
use k3s_server_cluster::{join, start_check};
use k3s_server_raft::Member;
use k3s_server_settings::config::Config;

use super::error::RestoreError;
use super::former::ReplacedHistory;
use crate::data_dir::{LockedDataDir, medium_of, tuning};
use crate::recovery::damaged;
use k3s_server_k3s::token::take;

/// What this server's data directory holds before a restore. The default is a new card.
#[derive(Debug, Default)]
pub(super) struct Here {
    pub(super) identity: Option<Identity>,
    /// Whether its log was read. Otherwise it does not know what it has promised under its id.
    pub(super) is_intact: bool,
    pub(super) members: Vec<Member>,
    pub(super) former: ReplacedHistory,
    pub(super) authority: Option<Credentials>,
    pub(super) password: Option<Password>,
}

impl Here {
    /// By the small files beside log and state, which can be read while the server runs.
    pub(super) fn glance(env: &Env, dir: &Path) -> Result<Self, RestoreError> {
        let Some(identity) = Identity::load(env, dir)? else { return Ok(Self::default()) };
        let contacts = join::contacts(env, dir).ok().flatten().unwrap_or_default();
        let (members, mut former) = (start_check::members(&contacts), ReplacedHistory::default());
        former.add_own(&members, known_resets::load(env, dir), Vec::new());
        let authority = take::take(dir).ok().map(|taken| Credentials {
            cluster: identity.cluster.get(),
            authority_pem: taken.authority.into(),
            authority_key_pem: taken.key.into(),
            ..Credentials::default()
        });
        let password = token::load(env, dir).ok().flatten().map(|token| token.password);
        let identity = Some(identity);
        Ok(Self { identity, is_intact: false, members, former, authority, password })
    }

    /// With log and state. Counts no start, and gives the lock back.
    pub(super) async fn read(
        config: &Config,
        env: &Env,
        locked: LockedDataDir,
    ) -> Result<Self, RestoreError> {
        let path = locked.path.clone();
        let identity = locked.identity(env)?;
        let here = Self::glance(env, &path)?;
        // A node on its way in has nothing that the files beside its state do not say.
        let Some(identity) = identity.filter(|one| !one.phase.joins()) else { return Ok(here) };
        let tuning = tuning(config.storage_medium, medium_of(&path), config.wal_linger);
        let dir = match locked.open(env, identity, &tuning).await {
            Ok(dir) => dir,
            Err(error) if damaged::is_damage(&error) => return Ok(here),
            Err(error) => return Err(error.into()),
        };
        let view = dir.store.read().ok();
        let read = view.and_then(|view| ReplacedHistory::of_data(&view, &dir.wal).ok());
        // Nothing was written that a failure here could lose.
        let _closed = (dir.wal.close().await, dir.store.close().await);
        let Some((former, members)) = read else { return Ok(here) };
        Ok(Self { is_intact: true, members, former, ..here })
    }
}
