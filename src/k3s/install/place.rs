//! Replaces K3s' program on the card, and keeps the record of which program was installed here.
//!
//! # Invariants
//!
//! - After a power cut at any step the program is the old one or the new one, whole.
//! - The record lists the program that is in place, if it is ours: while one replaces the other, it
//!   lists both.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use k3s_server_base::env::{Env, Open, small_file};
use sha2::{Digest as _, Sha256};

use super::error::InstallError;
use super::release::{self, Checksum};

const PIECE_BYTES: usize = 256 << 10;

/// K3s has about 80 MB, and a build for debugging some hundred. More would only fill the card.
const PROGRAM_BYTES_MAX: u64 = 1 << 30;

/// Where the program and its record lie.
pub(super) struct Place<'a> {
    pub(super) env: &'a Env,
    pub(super) program: &'a Path,
    pub(super) record: &'a Path,
}

/// Why a copy broke off.
#[derive(Debug)]
pub(super) enum CopyError {
    Source(io::Error),
    Card(io::Error),
}

impl Place<'_> {
    /// Where a new program waits: on the same file system, under a name that no shell completes.
    pub(super) fn staged(&self) -> PathBuf {
        self.program.with_file_name(".k3s.new")
    }

    /// The checksum of the program in place; `None` if there is none.
    pub(super) fn installed(&self) -> Result<Option<Checksum>, InstallError> {
        let hash = || {
            let file = self.env.disk.open(self.program, Open::Read)?;
            let (mut hash, mut piece, length) = (Sha256::new(), vec![0; PIECE_BYTES], file.len()?);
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

    /// Whether this program was installed here.
    pub(super) fn is_ours(&self, checksum: &Checksum) -> Result<bool, InstallError> {
        let record = small_file::read(&*self.env.disk, self.record);
        let record = record.map_err(InstallError::at(self.record))?.unwrap_or_default();
        let program = self.program.to_string_lossy();
        Ok(release::listed(&String::from_utf8_lossy(&record), &program).contains(checksum))
    }

    /// Removes a program that was staged and not installed.
    pub(super) fn discard(&self) -> Result<(), InstallError> {
        match self.env.disk.remove(&self.staged()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(InstallError::at(&self.staged())),
        }
    }

    /// Copies a new program to the card. `set_mode` comes first, so that the fsync covers it.
    pub(super) async fn stage(
        &self,
        source: &mut dyn Read,
        set_mode: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Checksum, CopyError> {
        let file = self.env.disk.open(&self.staged(), Open::Create).map_err(CopyError::Card)?;
        set_mode(&self.staged()).map_err(CopyError::Card)?;
        let (mut hash, mut piece, mut offset) = (Sha256::new(), Vec::new(), 0);
        loop {
            piece.clear();
            let read = source.take(PIECE_BYTES as u64).read_to_end(&mut piece);
            if read.map_err(CopyError::Source)? == 0 {
                break;
            }
            if PROGRAM_BYTES_MAX <= offset {
                return Err(CopyError::Source(io::Error::other("it has more than 1 GiB")));
            }
            file.write_at(&piece, offset).map_err(CopyError::Card)?;
            // In pieces, or the datastore's log would wait behind the whole program.
            file.write_out().await.map_err(CopyError::Card)?;
            hash.update(&piece);
            offset += piece.len() as u64;
        }
        file.sync().await.map_err(CopyError::Card)?;
        Ok(hash.into())
    }

    /// Puts the staged program in place. `ours`: the one that is there, if it was installed here.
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

    /// In the format that `sha256sum --check` reads.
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

    fn place(env: &Env) -> Place<'_> {
        Place { env, program: Path::new(PROGRAM), record: Path::new("/lib/k3s.sha256") }
    }

    async fn install(place: &Place<'_>, mut program: &[u8]) -> Option<()> {
        place.discard().ok()?;
        let old = place.installed().ok()?;
        let new = place.stage(&mut program, |_| Ok(())).await.ok()?;
        place.commit(&new, old.as_ref()).await.ok()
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
                install(&place(&env), old).await.unwrap();
            }
            let mut finished = false;
            for step in 1.. {
                for seed in 0..20 {
                    let disk = card.fork();
                    let env = testkit::env(&disk, &clock, 1);
                    disk.fail(Fault::power_loss(step));
                    finished = install(&place(&env), &new).await.is_some();
                    disk.power_cut(random(Random::new(seed)));
                    disk.heal();

                    let found = disk.content(Path::new(PROGRAM));
                    let is_old = !finished && found.as_ref() == before;
                    assert!(is_old || found.as_ref() == Some(&new), "step {step}, seed {seed}");
                    let place = place(&env);
                    if let Some(checksum) = place.installed().unwrap() {
                        assert!(place.is_ours(&checksum).unwrap(), "step {step}, seed {seed}");
                    }
                    install(&place, &new).await.unwrap();
                    assert_eq!(disk.files(), [place.program, place.record]);
                }
                if finished {
                    assert!(10 < step, "only {step} steps were cut");
                    break;
                }
            }
        }
    }
}
