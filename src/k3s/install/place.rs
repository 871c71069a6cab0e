//! Replaces K3s' binary on disk, and records which binary was installed here.
//!
//! # Invariants
//!
//! - After a power cut at any step, the binary is either the complete old one or the complete new
//!   one.
//! - The record lists the installed binary if that was installed here. During a replacement, it
//!   lists both binaries. Only a rollback may leave it out of date.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use k3s_server_base::env::pieces::{PIECE_BYTES, PieceWriter};
use k3s_server_base::env::{Env, Open, small_file};
use sha2::{Digest as _, Sha256};

use super::error::InstallError;
use crate::release::{self, Checksum};

/// The size limit, which protects the card from filling up. K3s has about 80 MB, and a debug build
/// a few hundred.
const PROGRAM_BYTES_MAX: u64 = 1 << 30;

/// The paths of the binary and of its record.
pub(super) struct BinaryLocation<'a> {
    pub(super) env: &'a Env,
    pub(super) program: &'a Path,
    pub(super) record: &'a Path,
}

/// The side on which a copy failed.
#[derive(Debug)]
pub(super) enum CopyError {
    Source(io::Error),
    Card(io::Error),
}

impl BinaryLocation<'_> {
    /// Returns the path for staging a new binary. It is on the same file system, and hidden from
    /// shell completion.
    pub(super) fn staged(&self) -> PathBuf {
        self.program.with_file_name(".k3s.new")
    }

    /// Returns the checksum of the installed binary, or `None` if there is none.
    pub(super) fn installed(&self) -> Result<Option<Checksum>, InstallError> {
        let hash = || {
            let file = self.env.disk.open(self.program, Open::Read)?;
            let mut hash = Sha256::new();
            let mut piece = vec![0; PIECE_BYTES];
            let length = file.len()?;
            for offset in (0..length).step_by(PIECE_BYTES) {
                let left = usize::try_from(length - offset).unwrap_or(PIECE_BYTES);
                let piece = &mut piece[..left.min(PIECE_BYTES)];
                file.read_at(piece, offset)?;
                hash.update(piece);
            }
            io::Result::Ok(hash.into())
        };
        match hash() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            hashed => hashed.map(Some).map_err(InstallError::at(self.program)),
        }
    }

    /// Returns whether the binary with this checksum was installed here.
    pub(super) fn is_ours(&self, checksum: &Checksum) -> Result<bool, InstallError> {
        Ok(self.recorded()?.contains(checksum))
    }

    /// Returns the checksums of the binaries that were installed at this path.
    pub(super) fn recorded(&self) -> Result<Vec<Checksum>, InstallError> {
        let record = small_file::read(&*self.env.disk, self.record);
        let record = record.map_err(InstallError::at(self.record))?.unwrap_or_default();
        let program = self.program.to_string_lossy();
        Ok(release::listed(&String::from_utf8_lossy(&record), &program))
    }

    /// Removes a binary that was staged but not installed.
    pub(super) fn discard(&self) -> Result<(), InstallError> {
        match self.env.disk.remove(&self.staged()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(InstallError::at(&self.staged())),
        }
    }

    /// Copies a new binary to the staging path. `set_mode` runs first, so that the fsync covers the
    /// mode.
    pub(super) async fn stage(
        &self,
        source: &mut dyn Read,
        set_mode: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Checksum, CopyError> {
        let mut file =
            PieceWriter::create(&*self.env.disk, &self.staged()).map_err(CopyError::Card)?;
        set_mode(&self.staged()).map_err(CopyError::Card)?;
        let mut hash = Sha256::new();
        let mut piece = Vec::new();
        loop {
            piece.clear();
            let read = source.take(PIECE_BYTES as u64).read_to_end(&mut piece);
            if read.map_err(CopyError::Source)? == 0 {
                break;
            }
            if PROGRAM_BYTES_MAX <= file.length() {
                return Err(CopyError::Source(io::Error::other("the file is larger than 1 GiB")));
            }
            file.append(&piece).await.map_err(CopyError::Card)?;
            hash.update(&piece);
        }
        file.finish().await.map_err(CopyError::Card)?;
        Ok(hash.into())
    }

    /// Installs the staged binary. `ours` is the checksum of the current binary, if that was
    /// installed here.
    pub(super) async fn commit(
        &self,
        new: &Checksum,
        ours: Option<&Checksum>,
    ) -> Result<(), InstallError> {
        self.record(ours.into_iter().chain([new])).await?;
        let failed = InstallError::at(self.program);
        self.env.disk.rename(&self.staged(), self.program).map_err(&failed)?;
        self.env.disk.sync_dir(self.program.parent().unwrap_or(Path::new("/"))).map_err(&failed)?;
        self.record([new].into_iter()).await
    }

    /// Renames an earlier binary into place, even if the record cannot be written. With an outdated
    /// record, the binary counts as upgraded in place.
    pub(super) async fn put_back(&self, earlier: &Path) -> Result<(), InstallError> {
        let failed = InstallError::at(self.program);
        self.env.disk.rename(earlier, self.program).map_err(&failed)?;
        self.env.disk.sync_dir(self.program.parent().unwrap_or(Path::new("/"))).map_err(&failed)?;

        let checksum = self.installed()?;
        if let Err(error) = self.record(checksum.iter()).await {
            tracing::warn!("cannot record the checksum of the previous K3s: {error}");
        }
        Ok(())
    }

    /// Writes the record, in the format that `sha256sum --check` reads.
    async fn record(&self, programs: impl Iterator<Item = &Checksum>) -> Result<(), InstallError> {
        let line = |checksum| format!("{checksum}  {}\n", self.program.display());
        let text: String = programs.map(line).collect();
        let replaced = small_file::replace(self.env, self.record, text.as_bytes()).await;
        replaced.map_err(InstallError::at(self.record))
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::testkit::disk::{Fault, random};
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock, Random};

    use super::*;

    const PROGRAM: &str = "/bin/k3s";

    fn location(env: &Env) -> BinaryLocation<'_> {
        BinaryLocation { env, program: Path::new(PROGRAM), record: Path::new("/lib/k3s.sha256") }
    }

    async fn install(location: &BinaryLocation<'_>, mut program: &[u8]) -> Option<()> {
        location.discard().ok()?;
        let old = location.installed().ok()?;
        let new = location.stage(&mut program, |_| Ok(())).await.ok()?;
        location.commit(&new, old.as_ref()).await.ok()
    }

    #[tokio::test]
    async fn power_cut_at_any_step_leaves_a_whole_program_that_is_known_as_ours() {
        let (old, new) = (vec![1; 3_000], vec![2; 5_000]);
        for before in [None, Some(&old)] {
            let card = FaultDisk::with_dir(Path::new("/bin"));
            let clock = ManualClock::new();
            let env = testkit::env(&card, &clock, 1);
            env.disk.create_dir_all(Path::new("/lib")).unwrap();
            env.disk.sync_dir(Path::new("/")).unwrap();
            if let Some(old) = before {
                install(&location(&env), old).await.unwrap();
            }
            let mut finished = false;
            for step in 1.. {
                for seed in 0..20 {
                    let disk = card.fork();
                    let env = testkit::env(&disk, &clock, 1);
                    disk.fail(Fault::power_loss(step));
                    finished = install(&location(&env), &new).await.is_some();
                    disk.power_cut(random(Random::new(seed)));
                    disk.heal();

                    let found = disk.content(Path::new(PROGRAM));
                    let is_old = !finished && found.as_ref() == before;
                    assert!(is_old || found.as_ref() == Some(&new), "step {step}, seed {seed}");
                    let location = location(&env);
                    if let Some(checksum) = location.installed().unwrap() {
                        assert!(location.is_ours(&checksum).unwrap(), "step {step}, seed {seed}");
                    }
                    install(&location, &new).await.unwrap();
                    assert_eq!(disk.files(), [location.program, location.record]);
                }
                if finished {
                    assert!(10 < step, "only {step} steps were cut");
                    break;
                }
            }
        }
    }

    #[tokio::test]
    async fn earlier_program_is_put_back_durably_on_a_full_card() {
        let card = FaultDisk::with_dir(Path::new("/bin"));
        let env = testkit::env(&card, &ManualClock::new(), 1);
        env.disk.create_dir_all(Path::new("/lib")).unwrap();
        let earlier = Path::new("/bin/.k3s.former");
        small_file::replace(&env, earlier, &[1; 3_000]).await.unwrap();
        install(&location(&env), &[2; 5_000]).await.unwrap();
        card.set_capacity(1);

        location(&env).put_back(earlier).await.unwrap();

        card.power_cut(random(Random::new(1)));
        assert_eq!(card.content(Path::new(PROGRAM)), Some(vec![1; 3_000]));
    }
}
