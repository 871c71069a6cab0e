//! Prepares an upgrade before its first step: runs the checks, takes a backup, and pins the data
//! format.

use std::time::Duration;

use thiserror::Error;

use k3s_server_base::env::Env;
use k3s_server_base::fix_steps::Fixable;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{BackupsReply, BackupsRequest, PruneBackups, SaveBackup};
use k3s_server_cluster::client::ClientTarget;

use super::installed::{self, InstalledSoftware};
use super::{hold, k3s};
use crate::boards::{self, ReportedBoard};
use crate::rollout::record::upgrade::{PublicKey, Upgrade};
use crate::rollout::{RolloutError, RolloutPlan, command};
use k3s_server_k3s::release::K3sVersion;

/// The name prefix of the backups taken before an upgrade.
const BACKUP: &str = "pre-upgrade";

/// The timeout for the backup. A large datastore on a slow card takes minutes.
const SAVE_TIMEOUT: Duration = Duration::from_hours(1);

/// The number of times that the checks are tried. A failure may be based on a report that predates
/// the operator's last command.
const CHECK_ATTEMPTS: u32 = 3;

/// The reason why an upgrade cannot start. No node has been changed.
#[derive(Debug, Error)]
pub enum BeginError {
    /// The cluster cannot start a rollout now.
    #[error(transparent)]
    Rollout(#[from] RolloutError),
    /// The software installed on the named server is unknown.
    #[error("{0} has not reported its installed versions since this server started")]
    Unknown(String),
    /// There is no K3s to upgrade.
    #[error("K3s is not installed on any server")]
    NoK3s,
    /// Kubernetes does not support this version change on the named server.
    #[error("{0}: {1}")]
    Step(String, String),
    /// Some servers would reject the file's signature.
    #[error("the signing key of this node is not trusted on {boards}")]
    Untrusted {
        /// The names of those servers.
        boards: String,
        /// The public key of root on this node.
        key: PublicKey,
    },
    /// The backup failed, so the upgrade could not be reverted.
    #[error("the backup before the upgrade failed: {0}")]
    Backup(String),
}

impl Fixable for BeginError {
    fn fix(&self) -> Option<String> {
        match self {
            Self::Rollout(error) => error.fix(),
            Self::Untrusted { key, .. } => Some(trust_fix(key)),
            Self::Unknown(_) | Self::NoK3s | Self::Step(..) | Self::Backup(_) => None,
        }
    }
}

/// Returns the instruction for making the other nodes trust `key`.
pub fn trust_fix(key: &PublicKey) -> String {
    format!(
        "run this once as root on every other node, including workers: k3s-server upgrade trust \
         {key}"
    )
}

/// Checks that every server would accept this K3s version, and files signed with this key.
fn check_servers(
    boards: &[ReportedBoard],
    k3s: Option<K3sVersion>,
    key: Option<&PublicKey>,
) -> Result<(), BeginError> {
    if k3s.is_none() && key.is_none() {
        return Ok(());
    }

    let mut lacking_key = Vec::new();
    let mut has_k3s = false;
    // A server that is off makes these checks in its own step.
    for board in boards.iter().filter(|board| board.has_reported) {
        let name = &board.member.name;
        let installed: InstalledSoftware =
            board.section().ok_or_else(|| BeginError::Unknown(name.clone()))?;
        if let Some(why) = installed.k3s.zip(k3s).and_then(|(from, to)| k3s::refusal(from, to)) {
            return Err(BeginError::Step(name.clone(), why));
        }
        has_k3s |= installed.k3s.is_some();
        if !board.is_own && key.is_some_and(|key| !installed.keys.contains(key)) {
            lacking_key.push(name.as_str());
        }
    }
    match key {
        _ if k3s.is_some() && !has_k3s => Err(BeginError::NoK3s),
        Some(key) if !lacking_key.is_empty() => {
            Err(BeginError::Untrusted { boards: lacking_key.join(", "), key: key.clone() })
        }
        Some(_) | None => Ok(()),
    }
}

/// Rejects an upgrade that, according to the servers' reports, would fail halfway. Returns those
/// reports.
pub async fn check(
    connection: &ClientTarget,
    env: &Env,
    k3s: Option<K3sVersion>,
    key: Option<&PublicKey>,
) -> Result<Vec<ReportedBoard>, BeginError> {
    command::check_can_start(connection).await?;
    let mut attempts = 1;
    loop {
        let boards = boards::fetch_reports(connection).await.map_err(RolloutError::from)?;
        match check_servers(&boards, k3s, key) {
            Err(_) if attempts < CHECK_ATTEMPTS => env.clock.sleep(installed::INTERVAL).await,
            result => return result.map(|()| boards),
        }
        attempts += 1;
    }
}

/// Takes the backup and pins the data format. Returns the plan to start and the backup's name.
pub async fn prepare(
    connection: &ClientTarget,
    boards: &[ReportedBoard],
    name: &str,
    upgrades: Vec<Upgrade>,
) -> Result<(RolloutPlan, String), BeginError> {
    let save = Operation::Save(SaveBackup { name: BACKUP.to_owned(), ..SaveBackup::default() });
    let mut saved = backups(connection, save, true).await.map_err(BeginError::Backup)?;
    let backup = saved.files.drain(..).next().ok_or(BeginError::Backup(saved.trouble))?.name;
    for board in boards.iter().filter(|board| board.silent_for < installed::INTERVAL) {
        let prune = Operation::Prune(PruneBackups { name: BACKUP.to_owned(), retention: None });
        // Ignore errors: the next upgrade prunes whatever remains.
        drop(backups(&connection.to(&board.member.client_urls), prune, board.is_own).await);
    }
    if upgrades.iter().any(Upgrade::uses_apt) {
        hold::hold_format(connection).await.map_err(RolloutError::from)?;
    }
    Ok((RolloutPlan::of_upgrades(name, upgrades), backup))
}

async fn backups(
    connection: &ClientTarget,
    operation: Operation,
    with_s3: bool,
) -> Result<BackupsReply, String> {
    let channel = connection.open_for(SAVE_TIMEOUT).await.map_err(|error| error.to_string())?;
    let request = BackupsRequest { operation: Some(operation), with_s3, ..Default::default() };
    let reply = AdminClient::new(channel).backups(request).await;
    reply.map(tonic::Response::into_inner).map_err(|refusal| refusal.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::record::upgrade::KeyPair;
    use k3s_server_raft::Member;

    fn version(text: &str) -> Option<K3sVersion> {
        format!("{text}+k3s1").parse().ok()
    }

    fn silent(name: &str) -> ReportedBoard {
        ReportedBoard::new(Member { name: name.to_owned(), ..Member::default() }, name == "a")
    }

    #[test]
    fn upgrade_is_refused_if_any_server_would_refuse_it() {
        let key = KeyPair::of_seed(&[1; 32]).unwrap().public();
        let board = |name, k3s, keys: &[PublicKey]| {
            silent(name).with(&InstalledSoftware { k3s: version(k3s), keys: keys.to_vec() })
        };
        let error_of = |boards: &[ReportedBoard], k3s, key| {
            check_servers(boards, version(k3s), key)
                .err()
                .map(|why| why.to_string())
                .unwrap_or_default()
        };
        let trusts = std::slice::from_ref(&key);
        let mixed = [board("a", "1.36.3", &[]), board("b", "1.35.9", trusts), board("c", "", &[])];

        assert_eq!(error_of(&mixed, "1.36.3", None), "");
        assert!(error_of(&mixed, "1.37.0", None).starts_with("b: K3s is v1.35.9+k3s1"));
        assert_eq!(error_of(&mixed, "1.36.2", None), "");
        assert!(error_of(&mixed, "1.35.9", None).starts_with("a: K3s is v1.36.3+k3s1"));
        assert_eq!(error_of(&mixed[2..], "1.36.3", None), "K3s is not installed on any server");
        assert!(error_of(&mixed, "", Some(&key)).ends_with("not trusted on c"));
        assert_eq!(error_of(&mixed[..2], "", Some(&key)), "");
        assert!(error_of(&[silent("b")], "1.36.3", None).starts_with("b has not reported"));
        assert_eq!(error_of(&[silent("b")], "", None), "");

        let mut off = silent("b");
        off.has_reported = false;
        assert_eq!(error_of(&[board("a", "1.36.3", &[]), off], "1.36.4", None), "");
    }
}
