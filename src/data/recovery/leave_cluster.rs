//! Makes a server leave its cluster: all files of the old cluster are quarantined, and the next
//! start joins another one.
//!
//! ```text
//! 1  leaving                      is created empty, as the request
//! 2  leaving                      names the directory below; the operation is now committed
//! 3  former-<old id>-<epoch>/     receives the files of the old cluster, one by one
//! 4  leaving                      is removed; the data directory is that of a new server
//! ```
//!
//! The old cluster is not notified. It lists this server as a member until an operator removes it.
//!
//! # Invariants
//!
//! - The requester moves nothing. The next start does, after checking that the configuration leads
//!   to another cluster.
//! - A start that finds step 2 repeats step 3, which is idempotent.
//! - Nothing is deleted or overwritten.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use super::quarantine::move_files;
use super::reset_flag;
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::{self, Content};
use k3s_server_base::env::small_file;
use k3s_server_base::layout::{FORMER, FORMER_TOKENS, LOG, STATE, TLS, TOKEN};
use k3s_server_cluster::identity;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::adopt::AdoptError;
use k3s_server_cluster::known_resets;
use k3s_server_cluster::split_brain::orders;

/// The name of the request file in the data directory.
pub const REQUEST: &str = "leaving";

/// The small files that belong to a cluster; see `layout`. Everything else stays in place, such as
/// backups, earlier quarantine directories and the operator's own files.
const FILES: [&str; 15] = [
    identity::FILE,
    TOKEN,
    FORMER_TOKENS,
    reset_flag::FILE,
    known_resets::FILE,
    known_resets::YIELDED,
    orders::FILE,
    super::last_write::FILE,
    "served",
    "contacts",
    "joining",
    "scrubbed",
    "refilled",
    "flags",
    "bearer",
];

/// The source of the data that replaces the old data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplacementSource {
    /// Another cluster.
    Cluster,
    /// A backup. The configuration may still have a token from before a rotation.
    Backup,
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> AdoptError {
    let path = path.to_owned();
    move |source| AdoptError::Io { path, source }
}

/// Requests that the next start leaves the cluster.
pub async fn request(env: &Env, dir: &Path) -> Result<(), AdoptError> {
    let path = dir.join(REQUEST);
    if is_requested(env, dir)? {
        return Ok(());
    }
    small_file::replace(env, &path, b"").await.map_err(failed(&path))
}

/// Returns whether leaving has been requested.
pub fn is_requested(env: &Env, dir: &Path) -> Result<bool, AdoptError> {
    let path = dir.join(REQUEST);
    env.disk.exists(&path).map_err(failed(&path))
}

/// Returns whether some files may already have been moved.
pub fn has_begun(env: &Env, dir: &Path) -> Result<bool, AdoptError> {
    match read_request(env, dir).into_result() {
        Ok(name) => Ok(name.is_some_and(|name| !name.is_empty())),
        // Only a request that names a directory has content to lose.
        Err(unusable) if unusable.is_damage() => Ok(true),
        Err(unusable) => Err(unusable.into()),
    }
}

fn read_request(env: &Env, dir: &Path) -> Content<String> {
    kept_file::read(&*env.disk, &dir.join(REQUEST), kept_file::text)
}

/// Quarantines all files of the cluster, and returns the quarantine directory.
pub async fn leave(
    env: &Env,
    dir: &Path,
    successor: ReplacementSource,
) -> Result<PathBuf, AdoptError> {
    let disk = &*env.disk;
    let quarantine_dir = dir.join(commit_to_directory(env, dir).await?);
    disk.create_dir_all(&quarantine_dir).map_err(failed(&quarantine_dir))?;
    disk.sync_dir(dir).map_err(failed(dir))?;

    for part in [LOG, TLS] {
        move_files(env, &dir.join(part), &quarantine_dir.join(part), &|_| true)?;
    }
    move_files(env, dir, &quarantine_dir, &|name| {
        let stays = successor == ReplacementSource::Backup && name == FORMER_TOKENS;
        belongs(name) && name != identity::FILE && !stays
    })?;
    // The identity moves last, so that a directory with data always has an identity.
    move_files(env, dir, &quarantine_dir, &|name| name == identity::FILE)?;

    let request = dir.join(REQUEST);
    disk.remove(&request).map_err(failed(&request))?;
    disk.sync_dir(dir).map_err(failed(dir))?;
    Ok(quarantine_dir)
}

/// Writes the name of the quarantine directory into the request, unless an interrupted attempt has
/// done so. Returns that name.
async fn commit_to_directory(env: &Env, dir: &Path) -> Result<String, AdoptError> {
    let request = dir.join(REQUEST);
    match read_request(env, dir) {
        Content::Intact(name) if name.starts_with(FORMER) => return Ok(name),
        Content::Unusable(unusable) if !unusable.is_damage() => return Err(unusable.into()),
        // If the name is lost, the remaining files go to a directory of their own.
        Content::Intact(_) | Content::Absent | Content::Unusable(_) => {}
    }

    let name = match Identity::load(env, dir) {
        Ok(Some(previous)) => format!("{FORMER}{}-{}", previous.node, previous.epoch),
        // Data with an unreadable identity can still be quarantined.
        Ok(None) | Err(_) => format!("{FORMER}unknown"),
    };
    let name = unused(env, dir, &name)?;
    small_file::replace(env, &request, name.as_bytes()).await.map_err(failed(&request))?;
    Ok(name)
}

/// Returns a name that no directory has yet. The same card image may leave twice.
fn unused(env: &Env, dir: &Path, name: &str) -> Result<String, AdoptError> {
    let mut unused = name.to_owned();
    for number in 2.. {
        let path = dir.join(&unused);
        if !env.disk.exists(&path).map_err(failed(&path))? {
            break;
        }
        unused = format!("{name}-{number}");
    }
    Ok(unused)
}

/// Returns whether an entry of the data directory belongs to the old cluster.
fn belongs(name: &OsStr) -> bool {
    let name = name.to_str().unwrap_or_default();
    let finished = [".new", ".spare"].iter().find_map(|end| name.strip_suffix(end));
    name.starts_with(STATE) || FILES.contains(&finished.unwrap_or(name))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use k3s_server_base::env::Open;
    use k3s_server_base::testkit::disk::{Fate, Fault, random};
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock, Random};
    use k3s_server_base::types::{ClusterId, NodeId};
    use k3s_server_cluster::identity::MembershipPhase;

    const DIR: &str = "db";
    const OLD: [&str; 6] =
        ["wal/0.wal", "state.redb", "tls/ca.key", "tls/peer.crt", "token", "flags"];
    const STAYING: [&str; 3] = ["ballast", "token-and-backup.tar", "quarantine-b-3/state.redb"];

    fn fixture(seed: u64) -> (FaultDisk, Env) {
        let disk = FaultDisk::with_dir(Path::new(DIR));
        let dir = Path::new(DIR);
        let env = testkit::env(&disk, &ManualClock::new(), seed);
        for sub in ["wal", "tls", "quarantine-b-3"] {
            env.disk.create_dir_all(&dir.join(sub)).unwrap();
        }
        for name in OLD.iter().chain(&STAYING) {
            let path = dir.join(name);
            let file = env.disk.open(&path, Open::Create).unwrap();
            file.write_at(name.as_bytes(), 0).unwrap();
            testkit::wait(file.sync()).unwrap();
            env.disk.sync_dir(path.parent().unwrap()).unwrap();
        }
        env.disk.sync_dir(dir).unwrap();
        let cluster = ClusterId::new(1);
        let node = NodeId::new(0xa);
        let identity = Identity { cluster, node, epoch: 7, phase: MembershipPhase::Member };
        testkit::wait(identity.store(&env, dir)).unwrap();
        testkit::wait(request(&env, dir)).unwrap();
        (disk, env)
    }

    fn check(disk: &FaultDisk) {
        let files: BTreeMap<_, _> =
            disk.files().into_iter().map(|path| (path.clone(), disk.content(&path))).collect();
        for name in OLD {
            let at = Path::new(DIR).join("former-a-7").join(name);
            assert_eq!(files[&at].as_deref(), Some(name.as_bytes()), "{files:?}");
        }
        for name in STAYING {
            assert!(files.contains_key(&Path::new(DIR).join(name)), "{name}: {files:?}");
        }
        assert!(files.contains_key(Path::new("db/former-a-7/node.json")));
        assert_eq!(files.len(), OLD.len() + STAYING.len() + 1, "{files:?}");
    }

    #[test]
    fn damaged_request_is_still_carried_out() {
        let dir = Path::new(DIR);
        for damage in testkit::disk::Damage::ALL {
            let (disk, env) = fixture(1);
            testkit::wait(commit_to_directory(&env, dir)).unwrap();
            disk.damage(&dir.join(REQUEST), damage);

            let moved_to = testkit::wait(leave(&env, dir, ReplacementSource::Cluster)).unwrap();

            assert_eq!(moved_to, dir.join("former-a-7"), "{damage:?}");
        }
    }

    #[test]
    fn same_image_that_leaves_twice_keeps_both() {
        let (disk, env) = fixture(1);
        let dir = Path::new(DIR);
        let identity = Identity::load(&env, dir).unwrap().unwrap();
        testkit::wait(leave(&env, dir, ReplacementSource::Cluster)).unwrap();
        testkit::wait(identity.store(&env, dir)).unwrap();
        testkit::wait(small_file::replace(&env, &dir.join(STATE), b"second")).unwrap();

        let quarantine_dir = testkit::wait(leave(&env, dir, ReplacementSource::Cluster)).unwrap();

        assert_eq!(disk.content(&quarantine_dir.join(STATE)).unwrap(), b"second");
        assert_eq!(disk.content(&dir.join("former-a-7").join(STATE)).unwrap(), STATE.as_bytes());
    }

    #[test]
    fn leaving_interrupted_at_every_disk_operation_is_finished_by_the_next_start() {
        let dir = Path::new(DIR);
        for nth in 1.. {
            for seed in 0..4 {
                let (disk, env) = fixture(seed);
                disk.fail(Fault::power_loss(nth));
                let left = testkit::wait(leave(&env, dir, ReplacementSource::Cluster));
                if let Ok(quarantine_dir) = left
                    && !disk.has_failed()
                {
                    assert_eq!(quarantine_dir, dir.join("former-a-7"));
                    check(&disk);
                    assert!(20 < nth, "{nth}");
                    return;
                }
                match seed {
                    0 => disk.power_cut(|_| Fate::KEPT),
                    1 => disk.power_cut(|_| Fate::LOST),
                    _ => disk.power_cut(random(Random::new(seed * 1_000 + nth))),
                }
                if is_requested(&env, dir).unwrap() {
                    testkit::wait(leave(&env, dir, ReplacementSource::Cluster)).unwrap();
                }
                check(&disk);
            }
        }
    }
}
