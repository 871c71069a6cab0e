//! Reads and maintains the small files that are kept on a card, which may be full or lose data.
//!
//! # Invariants
//!
//! - A file that could not be read is not empty: [`read`] has no default, and its caller decides
//!   what an absent and an unusable file mean.
//! - A write is done only when the file has the value: [`ensure`] compares the value with the file,
//!   so its caller need not remember what it wrote.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::env::small_file::{self, dir_of, with_suffix};
use crate::env::{Disk, Env};
use crate::layout::DAMAGED;

/// The size above which a file counts as damaged. Some records grow with the cluster.
const BYTES_MAX: u64 = 16 << 20;

/// The result of reading a file.
#[derive(Debug)]
#[must_use]
pub enum Content<T> {
    /// The file was read, and its parser accepted it.
    Intact(T),
    /// The file does not exist.
    Absent,
    /// The file's value is unknown.
    Unusable(Unusable),
}

impl<T> Content<T> {
    /// Returns `None` for an absent file, and an error for an unusable one.
    pub fn into_result(self) -> Result<Option<T>, Unusable> {
        match self {
            Self::Intact(value) => Ok(Some(value)),
            Self::Absent => Ok(None),
            Self::Unusable(unusable) => Err(unusable),
        }
    }

    /// Returns the value of an intact file. This is only for a hint, whose loss does no harm.
    pub fn hint(self) -> Option<T> {
        match self {
            Self::Intact(value) => Some(value),
            Self::Absent | Self::Unusable(_) => None,
        }
    }
}

/// A file whose value is unknown.
#[derive(Debug)]
pub struct Unusable {
    pub path: PathBuf,
    pub cause: Cause,
}

/// The reason why a file is unusable.
#[derive(Debug)]
pub enum Cause {
    /// The card does not return what was written. The text says what was found.
    Damaged(String),
    /// A newer release wrote the file in this format version.
    Newer(u32),
    /// The file may be intact, but this process cannot read it, as with a wrong owner.
    Inaccessible(io::Error),
}

impl Cause {
    /// Returns the cause for a parser's error.
    pub fn damaged(found: impl fmt::Display) -> Self {
        Self::Damaged(found.to_string())
    }
}

impl Unusable {
    /// Returns whether the value is lost. Only then may the file be rebuilt from another source.
    pub const fn is_damage(&self) -> bool {
        matches!(self.cause, Cause::Damaged(_))
    }
}

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match &self.cause {
            Cause::Damaged(found) => write!(f, "{path} is damaged: {found}"),
            Cause::Newer(format) => {
                write!(f, "{path} has format {format}, which only a newer release reads")
            }
            Cause::Inaccessible(error) => write!(f, "cannot read {path}: {error}"),
        }
    }
}

impl std::error::Error for Unusable {}

impl From<Unusable> for io::Error {
    fn from(unusable: Unusable) -> Self {
        let kind = match &unusable.cause {
            Cause::Damaged(_) | Cause::Newer(_) => io::ErrorKind::InvalidData,
            Cause::Inaccessible(error) => error.kind(),
        };
        Self::new(kind, unusable)
    }
}

/// Returns whether a read failed because the card cannot return what was written. ext4 reports a
/// damaged inode as `EUCLEAN`, and a wrong checksum as `EBADMSG`.
pub fn is_card_error(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EIO | Errno::EUCLEAN | Errno::EBADMSG))
}

/// Reads and parses a file. A file of zeros is always damaged; `parse` decides about an empty one.
///
/// This follows links, so root must not act on the content of a file in the daemon's directory.
pub fn read<T>(
    disk: &dyn Disk,
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, Cause>,
) -> Content<T> {
    let parsed = match read_bytes(disk, path) {
        Ok(Some(bytes)) => parse(&bytes),
        Ok(None) => return Content::Absent,
        Err(cause) => Err(cause),
    };
    match parsed {
        Ok(value) => Content::Intact(value),
        Err(cause) => Content::Unusable(Unusable { path: path.to_owned(), cause }),
    }
}

fn read_bytes(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<u8>>, Cause> {
    match small_file::read_up_to(disk, path, BYTES_MAX) {
        Ok(Some(bytes)) if !bytes.is_empty() && bytes.iter().all(|byte| *byte == 0) => {
            Err(Cause::damaged("it contains only zeros"))
        }
        Ok(found) => Ok(found),
        Err(error) if is_card_error(&error) || error.kind() == io::ErrorKind::InvalidData => {
            Err(Cause::damaged(error))
        }
        Err(error) => Err(Cause::Inaccessible(error)),
    }
}

/// Parses JSON, for [`read`].
pub fn json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Cause> {
    if bytes.is_empty() {
        return Err(Cause::damaged("it is empty"));
    }
    serde_json::from_slice(bytes).map_err(Cause::damaged)
}

/// Parses text that may be empty, for [`read`].
pub fn text(bytes: &[u8]) -> Result<String, Cause> {
    if bytes.contains(&0) {
        return Err(Cause::damaged("it contains zeros, expected text"));
    }
    String::from_utf8(bytes.to_vec()).map_err(Cause::damaged)
}

/// Parses text that was written with a final newline, for [`read`]. This detects a file that is
/// empty or was cut off within a line.
pub fn lines(bytes: &[u8]) -> Result<String, Cause> {
    let text = text(bytes)?;
    if text.is_empty() {
        return Err(Cause::damaged("it is empty"));
    }
    if !text.ends_with('\n') {
        return Err(Cause::damaged("its last line is cut off"));
    }
    Ok(text)
}

/// Makes the file hold `bytes`, with mode 0600, and writes nothing if it already does. A task calls
/// this in each iteration, which retries a failed write.
pub async fn ensure(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let found = small_file::read_up_to(&*env.disk, path, BYTES_MAX);
    if matches!(found, Ok(Some(found)) if found == bytes) {
        return Ok(());
    }
    small_file::replace(env, path, bytes).await
}

/// Works like [`ensure`], for a value that is stored as JSON.
pub async fn ensure_json(
    env: &Env,
    path: &Path,
    value: &(impl Serialize + Sync),
) -> io::Result<()> {
    ensure(env, path, &serde_json::to_vec(value)?).await
}

/// Returns the path under which the latest damaged version of a file is kept.
pub fn damaged_path(path: &Path) -> PathBuf {
    with_suffix(path, DAMAGED)
}

/// Moves a damaged file to [`damaged_path`], if it exists.
pub fn quarantine(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.rename(path, &damaged_path(path)) {
        Ok(()) => disk.sync_dir(dir_of(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Gives a damaged or missing file new content, and keeps the old one at [`damaged_path`].
///
/// The two are swapped, because a file that a power cut left absent could mean a new board.
pub async fn rebuild(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, NotFound, Unsupported};
    let disk = &*env.disk;
    let kept = damaged_path(path);
    small_file::replace(env, &kept, bytes).await?;

    match disk.exchange(&kept, path) {
        Ok(()) => disk.sync_dir(dir_of(path)),
        // The file is missing, or the file system cannot swap. Whatever is readable is copied.
        Err(error) if matches!(error.kind(), NotFound | Unsupported | InvalidInput) => {
            let readable = small_file::read(disk, path).ok().flatten().unwrap_or_default();
            small_file::replace(env, &kept, &readable).await?;
            small_file::replace(env, path, bytes).await
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::disk::{Damage, Fault, changes, random};
    use crate::testkit::{FaultDisk, Random, WatchedDisk, wait};

    const PATH: &str = "db/file";
    const VALUE: &[u8] = b"a value\n";

    fn card() -> FaultDisk {
        FaultDisk::with_files(&[(PathBuf::from(PATH), VALUE.to_vec())].into())
    }

    #[test]
    fn damaged_file_is_unusable_until_it_is_written_again() {
        let path = Path::new(PATH);
        for damage in Damage::ALL {
            let disk = card();
            disk.damage(path, damage);
            assert!(read(&disk, path, lines).into_result().unwrap_err().is_damage(), "{damage:?}");

            wait(ensure(&disk.env(), path, VALUE)).unwrap();
            assert_eq!(read(&disk, path, lines).hint().unwrap().as_bytes(), VALUE);
        }
    }

    #[test]
    fn absent_file_and_wrong_owner_are_no_damage() {
        assert!(matches!(read(&card(), Path::new("db/other"), lines), Content::Absent));

        let disk = WatchedDisk::new(card(), |_, _| Err(Errno::EACCES.into()));
        assert!(!read(&disk, Path::new(PATH), lines).into_result().unwrap_err().is_damage());
    }

    #[test]
    fn file_that_has_the_value_is_not_written() {
        let disk = card();
        wait(ensure(&disk.env(), Path::new(PATH), VALUE)).unwrap();
        assert_eq!(disk.operations(changes), 0);
    }

    #[test]
    fn rebuild_never_leaves_the_file_absent_and_keeps_the_damaged_one() {
        let path = Path::new(PATH);
        for nth in 1..10 {
            for seed in 0..4 {
                let disk = card();
                disk.fail(Fault::power_loss(nth));
                let is_done = wait(rebuild(&disk.env(), path, b"new")).is_ok();
                disk.power_cut(random(Random::new(seed)));

                let found = disk.content(path).unwrap();
                if is_done || found != VALUE {
                    assert_eq!(found, b"new");
                    assert_eq!(disk.content(&damaged_path(path)).unwrap(), VALUE);
                }
            }
        }
    }
}
