//! Quarantines a node's log and state, and lets the node rejoin under a new id.
//!
//! The log and state may lack votes and acknowledgements that other nodes rely on, so they are
//! never used again. They are moved, not deleted, because they may be the only copy if the other
//! cards are lost.
//!
//! ```text
//! 1  contacts                        gets the members, while the state can still be read
//! 2  node.json                       gets a new node id; the operation is now committed
//! 3  quarantine-<old id>-<new id>/   receives the files of the old id, one by one
//! 4  node.json                       marks the node as joining in place of the old id
//! ```
//!
//! A learner that the leader has given up follows the same steps. It holds only a part of what the
//! others have and may be given up repeatedly, so a single directory, `given-up/`, keeps the latest
//! attempt.
//!
//! # Invariants
//!
//! - The old id is not used again once step 2 is durable. Before that, nothing has changed.
//! - A start that finds step 2 repeats step 3, which is idempotent.
//! - A voter's data is never deleted or overwritten.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use k3s_server_base::env::Env;
use k3s_server_base::layout::{GIVEN_UP, LOG, QUARANTINE, STATE, TLS};
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_cluster::identity::{Identity, MembershipPhase, random_node};
use k3s_server_cluster::join::adopt::{self, AdoptError};
use k3s_server_cluster::pki::CertificateRole;

fn failed(path: &Path) -> impl FnOnce(io::Error) -> AdoptError {
    let path = path.to_owned();
    move |source| AdoptError::Io { path, source }
}

/// Gives this node a new id. The caller then closes the log and the state, and calls [`finish`] now
/// or at the next start.
pub async fn begin(
    env: &Env,
    dir: &Path,
    identity: Identity,
    membership: &StoredMembership,
) -> Result<Identity, AdoptError> {
    update_contacts(env, dir, membership).await?;
    begin_as(env, dir, identity, MembershipPhase::Quarantining { replaces: identity.node }).await
}

/// Like [`begin`], for a learner that was given up.
pub async fn begin_for_abandoned_learner(
    env: &Env,
    dir: &Path,
    identity: Identity,
    membership: &StoredMembership,
) -> Result<Identity, AdoptError> {
    update_contacts(env, dir, membership).await?;
    begin_as(env, dir, identity, MembershipPhase::GivenUp { replaces: identity.node }).await
}

/// Stores the members. A node without a membership keeps the contacts that it joined with.
async fn update_contacts(
    env: &Env,
    dir: &Path,
    membership: &StoredMembership,
) -> Result<(), AdoptError> {
    if membership.log_id.is_some() {
        adopt::store_contacts(env, dir, membership).await?;
    }
    Ok(())
}

async fn begin_as(
    env: &Env,
    dir: &Path,
    identity: Identity,
    phase: MembershipPhase,
) -> Result<Identity, AdoptError> {
    let next = Identity { node: random_node(env), phase, ..identity };
    next.store(env, dir).await?;
    Ok(next)
}

/// Completes what [`begin`] started, if anything. Every start calls this before it opens the log or
/// the state. Returns the node's identity, and the quarantine directory if data was moved.
pub async fn finish(
    env: &Env,
    dir: &Path,
    identity: Identity,
) -> Result<(Identity, Option<PathBuf>), AdoptError> {
    let (replaces, quarantine_dir) = match identity.phase {
        MembershipPhase::Quarantining { replaces } => {
            // The name stays the same across retries, and differs if the same image is quarantined
            // again.
            (replaces, dir.join(format!("{QUARANTINE}{replaces}-{}", identity.node)))
        }
        MembershipPhase::GivenUp { replaces } => (replaces, dir.join(GIVEN_UP)),
        MembershipPhase::Bootstrapping
        | MembershipPhase::Joining { .. }
        | MembershipPhase::Member => {
            return Ok((identity, None));
        }
    };
    move_old_files(env, dir, &quarantine_dir)?;
    let phase = MembershipPhase::Joining { replaces: Some(replaces) };
    let joining = Identity { phase, ..identity };
    joining.store(env, dir).await?;
    Ok((joining, Some(quarantine_dir)))
}

/// Moves the files of the old id one by one, so that a retry moves only the remaining ones.
fn move_old_files(env: &Env, dir: &Path, quarantine_dir: &Path) -> Result<(), AdoptError> {
    let disk = &*env.disk;
    // The directory must be durable first, or a power cut would lose the files moved into it.
    disk.create_dir_all(quarantine_dir).map_err(failed(quarantine_dir))?;
    disk.sync_dir(dir).map_err(failed(dir))?;
    let wal = dir.join(LOG);
    let state = |name: &OsStr| {
        name == super::last_write::FILE || name.to_str().is_some_and(|name| name.starts_with(STATE))
    };
    let leaves: Vec<String> = CertificateRole::ALL
        .iter()
        .flat_map(|role| [format!("{role}.crt"), format!("{role}.key")])
        .collect();
    let leaf = |name: &OsStr| leaves.iter().any(|leaf| OsStr::new(leaf) == name);
    move_files(env, &wal, &quarantine_dir.join(LOG), &|_| true)?;
    move_files(env, dir, quarantine_dir, &state)?;
    // The certificates name the old id, so new ones are issued.
    move_files(env, &dir.join(TLS), &quarantine_dir.join(TLS), &leaf)?;
    disk.sync_dir(dir).map_err(failed(dir))
}

pub(crate) fn move_files(
    env: &Env,
    from: &Path,
    to: &Path,
    which: &dyn Fn(&OsStr) -> bool,
) -> Result<(), AdoptError> {
    let disk = &*env.disk;
    if !disk.exists(from).map_err(failed(from))? {
        return Ok(());
    }
    let names: Vec<_> = disk
        .list(from)
        .map_err(failed(from))?
        .iter()
        .filter_map(|path| path.file_name().map(OsStr::to_owned))
        .filter(|name| which(name))
        .collect();
    if names.is_empty() {
        return Ok(());
    }
    disk.create_dir_all(to).map_err(failed(to))?;
    disk.sync_dir(to.parent().unwrap_or(to)).map_err(failed(to))?;
    for name in names {
        disk.rename(&from.join(&name), &to.join(&name)).map_err(failed(&to.join(&name)))?;
    }
    // Sync the new names first: a file with both names is moved again, but one with neither is
    // lost.
    disk.sync_dir(to).map_err(failed(to))?;
    disk.sync_dir(from).map_err(failed(from))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use k3s_server_base::env::{Open, small_file};
    use k3s_server_base::proto::node::LogId;
    use k3s_server_base::testkit::disk::{Fate, Fault, random};
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock, Random};
    use k3s_server_base::types::{ClusterId, NodeId};

    const DIR: &str = "db";
    const OLD: [&str; 6] =
        ["wal/0.wal", "wal/1.wal", "state.redb", "state.redb.sums", "tls/peer.crt", "tls/peer.key"];
    const KEPT: [&str; 5] = ["tls/ca.crt", "tls/ca.key", "token", "token.former", "ballast"];

    fn fixture(seed: u64) -> (FaultDisk, Env, Identity) {
        let disk = FaultDisk::with_dir(Path::new(DIR));
        let env = testkit::env(&disk, &ManualClock::new(), seed);
        for sub in ["wal", "tls"] {
            env.disk.create_dir_all(&Path::new(DIR).join(sub)).unwrap();
        }
        for name in OLD.iter().chain(&KEPT) {
            let path = Path::new(DIR).join(name);
            let file = env.disk.open(&path, Open::Create).unwrap();
            file.write_at(name.as_bytes(), 0).unwrap();
            testkit::wait(file.sync()).unwrap();
            env.disk.sync_dir(path.parent().unwrap()).unwrap();
        }
        env.disk.sync_dir(Path::new(DIR)).unwrap();
        let cluster = ClusterId::new(1);
        let node = NodeId::new(0xa);
        let identity = Identity { cluster, node, epoch: 7, phase: MembershipPhase::Member };
        testkit::wait(identity.store(&env, Path::new(DIR))).unwrap();
        (disk, env, identity)
    }

    fn contacts_fixture() -> StoredMembership {
        StoredMembership { log_id: Some(LogId::default()), ..StoredMembership::default() }
    }

    /// Does what a start does, and returns the identity.
    fn start(env: &Env) -> Identity {
        let dir = Path::new(DIR);
        let identity = Identity::load(env, dir).unwrap().unwrap();
        let identity = testkit::wait(identity.next_epoch(env, dir)).unwrap();
        testkit::wait(finish(env, dir, identity)).unwrap().0
    }

    fn contents(disk: &FaultDisk) -> BTreeMap<PathBuf, Vec<u8>> {
        disk.files().into_iter().map(|path| (path.clone(), disk.content(&path).unwrap())).collect()
    }

    /// Checks that exactly the files of the old id are quarantined, once each.
    fn check_moved(disk: &FaultDisk, identity: Identity) {
        assert_ne!(identity.node, NodeId::new(0xa));
        assert_eq!(identity.phase, MembershipPhase::Joining { replaces: Some(NodeId::new(0xa)) });
        let contents = contents(disk);
        for name in OLD {
            let found: Vec<_> = contents.iter().filter(|(path, _)| path.ends_with(name)).collect();
            assert_eq!(found.len(), 1, "{name}: {found:?}");
            let (path, bytes) = found[0];
            assert!(path.starts_with(format!("db/quarantine-a-{}", identity.node)), "{path:?}");
            assert_eq!(bytes, name.as_bytes());
        }
        for name in KEPT {
            assert_eq!(contents[&Path::new(DIR).join(name)], name.as_bytes());
        }
    }

    #[test]
    fn only_the_files_of_the_old_id_are_quarantined() {
        let (disk, env, identity) = fixture(1);
        let dir = Path::new(DIR);
        let next = testkit::wait(begin(&env, dir, identity, &contacts_fixture())).unwrap();
        let (next, quarantine_dir) = testkit::wait(finish(&env, dir, next)).unwrap();
        assert_eq!(quarantine_dir, Some(dir.join(format!("quarantine-a-{}", next.node))));
        check_moved(&disk, next);
        assert_eq!(testkit::wait(finish(&env, dir, next)).unwrap(), (next, None));
    }

    /// A server that has not received the data yet has only the contacts that it joined with.
    #[test]
    fn server_without_a_membership_still_finds_the_others() {
        let (disk, env, identity) = fixture(1);
        let dir = Path::new(DIR);
        testkit::wait(adopt::store_contacts(&env, dir, &contacts_fixture())).unwrap();
        let contacts = || disk.content(&dir.join("contacts")).unwrap();
        let before = contacts();
        testkit::wait(begin(&env, dir, identity, &StoredMembership::default())).unwrap();
        assert_eq!(contacts(), before);
    }

    #[test]
    fn only_the_latest_data_of_a_given_up_learner_is_kept() {
        let (disk, env, identity) = fixture(2);
        let dir = Path::new(DIR);
        let none = StoredMembership::default();
        let first = testkit::wait(begin_for_abandoned_learner(&env, dir, identity, &none)).unwrap();
        let (first, quarantine_dir) = testkit::wait(finish(&env, dir, first)).unwrap();
        assert_eq!(quarantine_dir, Some(dir.join("given-up")));
        assert_eq!(first.phase, MembershipPhase::Joining { replaces: Some(identity.node) });
        assert_ne!(first.node, identity.node);
        for name in ["wal/0.wal", "state.redb"] {
            let file = env.disk.open(&dir.join(name), Open::Create).unwrap();
            file.write_at(b"newer", 0).unwrap();
        }
        let second = testkit::wait(begin_for_abandoned_learner(&env, dir, first, &none)).unwrap();
        testkit::wait(finish(&env, dir, second)).unwrap();
        let there = contents(&disk);
        assert_eq!(there[&dir.join("given-up/state.redb")], b"newer");
        assert_eq!(there[&dir.join("given-up/wal/1.wal")], b"wal/1.wal");
        let elsewhere = there.keys().filter(|path| path.ends_with("state.redb")).count();
        assert_eq!(elsewhere, 1, "{there:?}");
    }

    #[test]
    fn quarantine_interrupted_at_every_disk_operation_is_finished_or_not_begun() {
        let dir = Path::new(DIR);
        let mut begun = 0;
        let mut nth = 0;
        loop {
            nth += 1;
            for seed in 0..4 {
                let (disk, env, identity) = fixture(seed);
                disk.fail(Fault::power_loss(nth));
                let result = testkit::wait(async {
                    let next = begin(&env, dir, identity, &contacts_fixture()).await?;
                    finish(&env, dir, next).await
                });
                if result.is_ok() && !disk.has_failed() {
                    assert!(20 < begun, "{begun}");
                    return;
                }
                match seed {
                    0 => disk.power_cut(|_| Fate::KEPT),
                    1 => disk.power_cut(|_| Fate::LOST),
                    _ => disk.power_cut(random(Random::new(seed * 1_000 + nth))),
                }
                let identity = start(&env);
                if identity.phase == MembershipPhase::Member {
                    assert_eq!(identity.node, NodeId::new(0xa));
                    let there = contents(&disk);
                    assert!(OLD.iter().all(|name| there.contains_key(&dir.join(name))));
                } else {
                    begun += 1;
                    check_moved(&disk, identity);
                }
            }
        }
    }

    #[test]
    fn same_image_quarantined_twice_keeps_both() {
        let (disk, env, identity) = fixture(1);
        let dir = Path::new(DIR);
        for round in ["first", "second"] {
            testkit::wait(small_file::replace(&env, &dir.join(STATE), round.as_bytes())).unwrap();
            testkit::wait(begin(&env, dir, identity, &contacts_fixture())).unwrap();
            start(&env);
        }
        let states = contents(&disk).into_iter().filter(|(path, _)| path.ends_with(STATE));
        let mut states: Vec<Vec<u8>> = states.map(|(_, bytes)| bytes).collect();
        states.sort();
        assert_eq!(states, [&b"first"[..], b"second"]);
    }
}
