//! Reads and atomically replaces small files: in the data directory, in K3s' directories, and under
//! `/run`. The module `kept_file` adds the rules for a card that is full or loses data.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::env::{Disk, Env, Open};

/// The size limit for reading. Every file that k3s-server writes is far smaller.
pub const BYTES_MAX: u64 = 64 * 1024;

/// The length of a new spare file: one block, which is too large to be stored in the inode.
const SPARE_BYTES: usize = 4096;

pub(super) fn with_suffix(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    PathBuf::from(name)
}

fn unfinished(path: &Path) -> PathBuf {
    with_suffix(path, ".new")
}

fn spare(path: &Path) -> PathBuf {
    with_suffix(path, ".spare")
}

pub(super) fn dir_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

/// Reserves a block with which [`replace`] keeps working for this file on a full card.
///
/// Freeing space on demand would not work: once root has filled the card into ext4's reserve, a
/// freed block is not available to other users.
pub async fn keep_spare(env: &Env, path: &Path) -> io::Result<()> {
    let spare = spare(path);
    if env.disk.exists(&spare)? {
        return Ok(());
    }
    replace_by_new(env, &spare, &[b'\n'; SPARE_BYTES]).await
}

/// Atomically replaces a file, with mode 0600. The new content is durable when this returns.
pub async fn replace(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    match replace_by_new(env, path, bytes).await {
        Err(full) if matches!(full.kind(), StorageFull | QuotaExceeded) => {
            // If there is no spare, report the full card rather than the missing file.
            replace_by_spare(env, path, bytes).await.map_err(|_no_spare| full)
        }
        replaced => replaced,
    }
}

/// Replaces a file without allocating: the spare is overwritten in place and swapped with the file.
async fn replace_by_spare(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let spare = spare(path);
    let file = env.disk.open(&spare, Open::Write)?;
    remove_unfinished(&*env.disk, path)?;
    // A crashed process may have left an exchange that is not durable yet.
    env.disk.sync_dir(dir_of(path))?;
    file.write_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.sync().await?;
    env.disk.exchange(&spare, path)?;
    env.disk.sync_dir(dir_of(path))
}

async fn replace_by_new(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(&*env.disk, path, bytes, |_| Ok(())).await
}

/// Works like [`replace`], but without a spare. `prepare` can change the owner or mode of the new
/// file before it is synced.
pub async fn replace_with(
    disk: &dyn Disk,
    path: &Path,
    bytes: &[u8],
    prepare: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    remove_unfinished(disk, path)?;
    let temporary = unfinished(path);
    let file = disk.open(&temporary, Open::Create)?;
    file.write_at(bytes, 0)?;
    prepare(&temporary)?;
    file.sync().await?;
    disk.rename(&temporary, path)?;
    disk.sync_dir(dir_of(path))
}

/// Atomically replaces a file on a tmpfs, such as one under `/run`, without an fsync.
pub fn publish(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let temporary = unfinished(path);
    let mut options = fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
    file.write_all(bytes)?;
    // The unit's umask must not make the file unreadable for its reader.
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    fs::rename(temporary, path)
}

/// Publishes a value as JSON, or removes the file if there is no value.
pub fn publish_json(path: &Path, value: Option<&impl Serialize>, mode: u32) -> io::Result<()> {
    match value {
        Some(value) => publish(path, &serde_json::to_vec(value)?, mode),
        None => withdraw(path).map(drop),
    }
}

/// Reads a file that [`publish_json`] wrote on a tmpfs. This follows links, so root must not act on
/// the content of a file in the daemon's directory.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Removes a file that [`publish`] wrote. Returns whether it existed.
pub fn withdraw(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// Reads a whole file. Returns `None` if it does not exist.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    read_up_to(disk, path, BYTES_MAX)
}

pub(super) fn read_up_to(
    disk: &dyn Disk,
    path: &Path,
    bytes_max: u64,
) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path, Open::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let length = file.len()?;
    if length > bytes_max {
        let found = format!("found {length} bytes, expected at most {bytes_max}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, found));
    }
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Removes a file, if it exists, and the temporary file of an interrupted [`replace`]. Durable
/// after a sync of the directory.
pub fn remove(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    remove_unfinished(disk, path)?;
    if disk.exists(path)? { disk.remove(path) } else { Ok(()) }
}

/// Removes the temporary file of an interrupted [`replace`].
pub fn remove_unfinished(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let temporary = unfinished(path);
    if disk.exists(&temporary)? { disk.remove(&temporary) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::disk::{Fault, random};
    use crate::testkit::{self, FaultDisk, ManualClock, Random, wait};

    const PATH: &str = "db/file";

    fn version(number: u8) -> Vec<u8> {
        vec![number; 1_500]
    }

    fn full_card(has_spare: bool) -> (FaultDisk, Env) {
        let disk = FaultDisk::with_dir(Path::new("db"));
        let env = testkit::env(&disk, &ManualClock::new(), 1);
        wait(replace(&env, Path::new(PATH), &version(0))).unwrap();
        if has_spare {
            wait(keep_spare(&env, Path::new(PATH))).unwrap();
        }
        disk.set_capacity(1);
        (disk, env)
    }

    #[test]
    fn full_card_refuses_a_file_without_a_spare_and_keeps_the_old_one() {
        let (disk, env) = full_card(false);
        let error = wait(replace(&env, Path::new(PATH), &version(1))).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(read(&disk, Path::new(PATH)).unwrap(), Some(version(0)));
    }

    /// The process crashes at one step, and then the power fails at one step of the next process.
    #[test]
    fn file_with_a_spare_survives_every_crash_point_on_a_full_card() {
        let path = Path::new(PATH);
        for (crash, cut, seed) in (1..12).flat_map(|crash| {
            (1..12).flat_map(move |cut| (0..4).map(move |seed| (crash, cut, seed)))
        }) {
            let (disk, env) = full_card(true);
            let mut promised = 0;
            for (number, nth) in [(1, crash), (2, cut)] {
                disk.restart();
                disk.fail(Fault::power_loss(nth));
                if wait(replace(&env, path, &version(number))).is_ok() {
                    promised = number;
                }
            }
            disk.power_cut(random(Random::new(seed)));

            let found = read(&disk, path).unwrap().unwrap();
            assert!((promised..=2).any(|number| found == version(number)), "{crash} {cut} {seed}");
            wait(replace(&env, path, &version(3))).unwrap();
            assert_eq!(disk.durable(path), Some(version(3)));
        }
    }
}
