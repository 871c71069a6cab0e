//! Rebuilds `node.json` from the node's own data.

use std::path::Path;

use super::repair::{JOIN_OR_RESTORE, RebuildError, Repair, missing};
use crate::conversion::stage::{self, ImportStage};
use crate::recovery::{leave_cluster, replayed};
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::Content;
use k3s_server_base::layout::{QUARANTINE, TLS, log_dir};
use k3s_server_base::types::{NodeId, unix_seconds};
use k3s_server_cluster::identity::{FILE, Identity, IdentityError, MembershipPhase};
use k3s_server_cluster::join::{self, adopt};
use k3s_server_cluster::pki::inspect;
use k3s_server_store::{apply, wal};

/// Loads the identity, or takes the ids from the data if the file is lost. This is for a command,
/// which needs neither the epoch nor the phase.
pub fn load_or_infer(env: &Env, dir: &Path) -> Result<Option<Identity>, IdentityError> {
    match Identity::load(env, dir) {
        Ok(None) => Ok(owner_of_log(env, dir)),
        Err(IdentityError::Damaged { .. }) => {
            Ok(owner_of_log(env, dir).or_else(|| owner_of_certificate(env, dir)))
        }
        loaded => loaded,
    }
}

fn owner_of_log(env: &Env, dir: &Path) -> Option<Identity> {
    let wal::LogIdentity { cluster, node } =
        wal::inspect::verify(&*env.disk, &log_dir(dir)).ok()?.identity?;
    Some(Identity { cluster, node, epoch: 0, phase: MembershipPhase::Member })
}

fn owner_of_certificate(env: &Env, dir: &Path) -> Option<Identity> {
    let owner = inspect::owner(&*env.disk, &dir.join(TLS).join("peer.crt"))?;
    let phase = MembershipPhase::Member;
    Some(Identity { cluster: owner.cluster, node: owner.node, epoch: 0, phase })
}

/// Returns whether a join, a restore or an import is about to write a new identity.
pub(super) fn is_being_replaced(env: &Env, dir: &Path) -> bool {
    if matches!(leave_cluster::is_requested(env, dir), Ok(true)) {
        return true;
    }
    matches!(Identity::read(env, dir), Content::Absent)
        && matches!(stage::load(env, dir), Ok(Some(ImportStage::Converted(_))))
}

/// Rebuilds the file in a locked data directory, if it is lost.
pub async fn rebuild(env: &Env, dir: &Path) -> Result<(), RebuildError> {
    match Box::pin(plan(env, dir, dir)).await? {
        Some(repair) => repair.carry_out(env).await,
        None => Ok(()),
    }
}

pub(super) async fn plan(
    env: &Env,
    dir: &Path,
    scratch: &Path,
) -> Result<Option<Repair>, RebuildError> {
    let lost = match Identity::read(env, dir) {
        Content::Unusable(unusable) if unusable.is_damage() => unusable,
        Content::Absent if owner_of_log(env, dir).is_some() => missing(&dir.join(FILE)),
        Content::Intact(_) | Content::Absent | Content::Unusable(_) => return Ok(None),
    };
    if is_being_replaced(env, dir) {
        return Ok(None);
    }

    let Ok(Some(member)) = load_or_infer(env, dir) else {
        let why = "neither the log nor a certificate names this node";
        return Err(RebuildError::no_source(&lost, why, JOIN_OR_RESTORE.to_owned()));
    };

    let identity = match last_recorded_start(env, dir, scratch, member.node).await {
        // The peers know no later start, unless this card is an old image, which they then detect.
        Ok(Some(epoch)) => Identity { epoch, ..member },
        Ok(None) => Identity { phase: phase_before_first_start(env, dir, member.node), ..member },
        // A number that is too low would quarantine the data, and no count reaches this one.
        // Opening the data deals with the reason why it could not be read.
        Err(_) => Identity { epoch: unix_seconds(env.clock.wall()), ..member },
    };
    Ok(Some(Repair::new(lost, identity.encode(), "its own data")))
}

/// Returns the epoch of the node's last start in the log and the state.
async fn last_recorded_start(
    env: &Env,
    dir: &Path,
    scratch: &Path,
    node: NodeId,
) -> Result<Option<u64>, String> {
    replayed::read(env, dir, scratch, |data| {
        if let Some(error) = data.log_error {
            return Err(error);
        }
        let record = apply::node(&data.view, node).map_err(|error| error.to_string())?;
        Ok(record.map(|record| record.epoch).filter(|epoch| *epoch > 0))
    })
    .await
}

/// Returns the phase of a node that has never completed a start. A join stores the contacts before
/// the identity, so only a node that is known to have no peers may bootstrap.
fn phase_before_first_start(env: &Env, dir: &Path, node: NodeId) -> MembershipPhase {
    if join::has_others(env, dir, node) {
        return MembershipPhase::Joining { replaces: previous_id(env, dir, node) };
    }
    match adopt::read_contacts(env, dir) {
        Content::Intact(_) | Content::Absent => MembershipPhase::Bootstrapping,
        Content::Unusable(_) => MembershipPhase::Member,
    }
}

/// Returns the id that `node` had before a resync, from the name of the quarantine directory.
fn previous_id(env: &Env, dir: &Path, node: NodeId) -> Option<NodeId> {
    let suffix = format!("-{node}");
    env.disk.list(dir).ok()?.iter().find_map(|path| {
        let id = path.file_name()?.to_str()?.strip_circumfix(QUARANTINE, &suffix)?;
        u64::from_str_radix(id, 16).ok().map(NodeId::new)
    })
}
