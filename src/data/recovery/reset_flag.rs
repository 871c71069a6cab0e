//! Keeps `cluster-reset` from running twice: a flag file marks it as done until the next normal
//! start.
//!
//! K3s does the same, and the messages about the flag are its own. If the argument stayed in the
//! configuration, every restart would otherwise remove the other members again. `raft::reset` has
//! the reset itself.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use k3s_server_base::env::Env;
use k3s_server_base::env::small_file;
use k3s_server_base::fix_steps::Fixable;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::split_brain::orders;
use k3s_server_raft::Member;

/// The name of the flag file in the data directory, as in K3s.
pub const FILE: &str = "reset-flag";

/// The reason why a reset is refused.
#[derive(Debug, Error)]
pub enum ResetRefused {
    /// A reset was already done.
    #[error(
        "cluster-reset was successfully performed, please remove the cluster-reset flag and start k3s-server normally; if you need to perform another cluster reset, you must first manually delete the file at {path}"
    )]
    Done {
        /// The flag file.
        path: PathBuf,
    },
    /// The other servers have a quorum.
    #[error(
        "cluster-reset is refused: {others} respond and have a majority without this server. A \
         reset would create a second cluster"
    )]
    Needless {
        /// The names of these servers.
        others: String,
    },
    /// The flag file cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The flag file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl Fixable for ResetRefused {
    fn fix(&self) -> Option<String> {
        let fix = match self {
            Self::Needless { .. } => Some(
                "start k3s-server without cluster-reset, so that it rejoins them; to keep this \
                 server's data instead, stop k3s-server on the others first",
            ),
            Self::Done { .. } | Self::Io { .. } => None,
        };
        fix.map(str::to_owned)
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> ResetRefused {
    let path = path.to_owned();
    move |source| ResetRefused::Io { path, source }
}

/// Refuses a reset if the other members have a quorum without this node. `there` are the nodes that
/// respond.
pub fn check_others(
    node: NodeId,
    members: &[Member],
    there: &BTreeSet<NodeId>,
) -> Result<(), ResetRefused> {
    let voters: Vec<_> = members.iter().filter(|member| !member.learner).collect();
    let there: Vec<_> =
        voters.iter().filter(|one| one.id != node && there.contains(&one.id)).collect();
    if voters.len() / 2 < there.len() {
        let names: Vec<_> = there.iter().map(|one| one.name.as_str()).collect();
        return Err(ResetRefused::Needless { others: names.join(" and ") });
    }
    Ok(())
}

/// Refuses a second reset. Called before anything is opened.
pub fn check(env: &Env, dir: &Path) -> Result<(), ResetRefused> {
    let path = dir.join(FILE);
    if env.disk.exists(&path).map_err(failed(&path))? {
        return Err(ResetRefused::Done { path });
    }
    Ok(())
}

/// Marks the reset as done. A crash before this call repeats the reset, which is harmless.
pub async fn done(env: &Env, dir: &Path) -> Result<(), ResetRefused> {
    // The operator has chosen this server's data, which cancels an earlier order to replace it.
    let path = dir.join(FILE);
    let order = dir.join(orders::FILE);
    small_file::remove(&*env.disk, &order).map_err(failed(&order))?;
    small_file::replace(env, &path, b"").await.map_err(failed(&path))
}

/// Removes the flag at a normal start, so that a later reset is allowed.
pub fn forget(env: &Env, dir: &Path) -> Result<(), ResetRefused> {
    let path = dir.join(FILE);
    if !env.disk.exists(&path).map_err(failed(&path))? {
        return Ok(());
    }
    small_file::remove(&*env.disk, &path).map_err(failed(&path))?;
    env.disk.sync_dir(dir).map_err(failed(&path))
}

/// Returns the operator's next steps after a reset.
pub fn guidance(left: &[Member]) -> String {
    let mut text = "Managed etcd cluster membership has been reset, restart without --cluster-reset flag now. "
        .to_owned();
    if left.is_empty() {
        text.push_str("There were no other members.");
        return text;
    }
    let names: Vec<String> =
        left.iter().map(|one| format!("{} ({})", one.name, one.peer_urls.join(", "))).collect();
    text.push_str(&format!(
        "These servers are no longer members, and keep their data: {}. When they are online, run `k3s-server resolve-split --keep-local` on this server to resync them",
        names.join("; ")
    ));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock};

    #[test]
    fn second_reset_is_refused_until_a_normal_start() {
        let dir = Path::new("db");
        let disk = FaultDisk::with_dir(dir);
        let env = testkit::env(&disk, &ManualClock::new(), 1);
        check(&env, dir).unwrap();
        testkit::wait(done(&env, dir)).unwrap();
        let refused = check(&env, dir).unwrap_err();
        assert!(refused.to_string().contains("db/reset-flag"), "{refused}");
        for _ in 0..2 {
            forget(&env, dir).unwrap();
            check(&env, dir).unwrap();
        }
    }

    #[test]
    fn reset_is_refused_beside_a_majority_of_others() {
        let member = |id: u64| Member {
            id: NodeId::new(id),
            name: format!("pi-{id}"),
            learner: id == 4,
            ..Member::default()
        };
        let members: Vec<_> = (1..=4).map(member).collect();
        let check = |count: usize, there: &[u64]| {
            let there = there.iter().copied().map(NodeId::new).collect();
            check_others(NodeId::new(1), &members[..count], &there)
        };
        let refused = check(3, &[2, 3]).unwrap_err().to_string();
        assert!(refused.contains("pi-2 and pi-3"), "{refused}");
        assert!(check(3, &[3]).is_ok() && check(2, &[2]).is_ok() && check(1, &[]).is_ok());
        assert!(check(4, &[1, 2, 4]).is_ok(), "neither this server nor a learner counts");
    }

    #[test]
    fn guidance_names_every_removed_member() {
        let member = |name: &str| Member {
            name: name.to_owned(),
            peer_urls: vec![format!("https://{name}:2380")],
            ..Member::default()
        };
        let text = guidance(&[member("pi-2"), member("pi-3")]);
        for expected in ["pi-2", "https://pi-3:2380", "resolve-split", "--cluster-reset"] {
            assert!(text.contains(expected), "{text}");
        }
        assert!(guidance(&[]).contains("no other members"));
    }
}
