//! A file system on a loop device, and the kernel's I/O counters for that device.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A file system on a loop device. Dropping it unmounts and detaches the device.
pub struct Card {
    dir: tempfile::TempDir,
    device: Option<PathBuf>,
    mounted: bool,
}

impl Card {
    /// Creates and mounts the file system. Fails without root, loop devices or mkfs.ext4.
    pub fn make() -> Result<Self, String> {
        let mut card = Self { dir: tempfile::tempdir().unwrap(), device: None, mounted: false };
        let image = card.dir.path().join("card.img");
        fs::File::create(&image).unwrap().set_len(320 << 20).unwrap();
        run("mkfs.ext4", &["-q", "-b", "4096", "-F", text(&image)])?;
        let device = run("losetup", &["--find", "--show", text(&image)])?;
        card.device = Some(PathBuf::from(device.trim()));
        fs::create_dir(card.mount_point()).unwrap();
        let mount_point = card.mount_point();
        run("mount", &["-o", "noatime,commit=60", device.trim(), text(&mount_point)])?;
        card.mounted = true;
        Ok(card)
    }

    pub fn mount_point(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }

    /// Writes back all dirty data, so that it is not counted later.
    pub fn settle(&self) {
        run("sync", &["-f", text(&self.mount_point())]).unwrap();
    }

    /// Adds the mount option that the package k3s-server-board sets.
    pub fn remount_lazytime(&self) {
        run("mount", &["-o", "remount,lazytime", text(&self.mount_point())]).unwrap();
    }

    /// Evicts the files of `dir` and ext4's metadata from the page cache, as memory pressure would.
    pub fn forget(&self, dir: &Path) {
        // Freezing empties the journal, which otherwise pins its blocks.
        for step in ["--freeze", "--unfreeze"] {
            run("fsfreeze", &[step, text(&self.mount_point())]).unwrap();
        }
        let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        for path in files.chain(self.device.clone()) {
            let advice = nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            nix::fcntl::posix_fadvise(fs::File::open(path).unwrap(), 0, 0, advice).unwrap();
        }
    }

    /// Returns the device's counters since its creation.
    pub fn counters(&self) -> Counters {
        let name = self.device.as_ref().unwrap().file_name().unwrap();
        let stat = Path::new("/sys/block").join(name).join("stat");
        let fields: Vec<u64> = fs::read_to_string(stat)
            .unwrap()
            .split_whitespace()
            .map(|field| field.parse().unwrap())
            .collect();
        Counters { bytes: fields[6] * 512, flushes: fields[15] }
    }
}

impl Drop for Card {
    fn drop(&mut self) {
        let unmounted = if self.mounted {
            run("umount", &[text(&self.mount_point())]).map(drop)
        } else {
            Ok(())
        };
        let detached = match &self.device {
            Some(device) => run("losetup", &["--detach", text(device)]).map(drop),
            None => Ok(()),
        };
        // A leftover would occupy 320 MiB of /tmp and a loop device. A second panic would abort the
        // process.
        if !std::thread::panicking() {
            unmounted.and(detached).expect("a card that is no longer in use");
        }
    }
}

/// The bytes written to a device, and the number of flushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counters {
    pub bytes: u64,
    pub flushes: u64,
}

impl std::ops::Sub for Counters {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self { bytes: self.bytes - before.bytes, flushes: self.flushes - before.flushes }
    }
}

/// Counts the pages of a directory's files that are in the page cache.
pub fn cached_pages(directory: &Path) -> u64 {
    let mut pages = 0;
    for entry in fs::read_dir(directory).unwrap() {
        let file = entry.unwrap().path();
        let count = run("fincore", &["--noheadings", "--output=PAGES", text(&file)]).unwrap();
        pages += count.trim().parse::<u64>().unwrap();
    }
    pages
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
