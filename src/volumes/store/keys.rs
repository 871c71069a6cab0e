//! Finds the password of a repository, and replaces it.
//!
//! restic encrypts a repository's master key once for each password, in one file each. Here restic
//! works on a copy of the configuration and one such file, so that the order of the changes to the
//! repository is ours: a key is deleted only after its successor was read back and has opened.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, PoisonError};

use super::storage::{RepositoryFile, RepositoryFileKind, RepositoryStorage};
use crate::model::failure::{Context as _, Result, VolumeFailure, is_report_of_damage};
use crate::model::secrets::{self, Keyring};

/// Whether a password opens a key, by the key's name and the password's digest. Each trial takes
/// seconds on a Pi. The name is the hash of the key's content, so a result never changes.
static TRIALS: Mutex<BTreeMap<(String, String), bool>> = Mutex::new(BTreeMap::new());

/// A private repository with one key and no data. It is deleted on drop.
struct KeyCopy(PathBuf);

fn key_file(name: &str) -> Result<RepositoryFile> {
    RepositoryFile::parse(&format!("keys/{name}")).ok_or(name).cannot("use the key")
}

impl KeyCopy {
    fn of(storage: &RepositoryStorage, key: &str) -> Result<Self> {
        let name = format!("k3s-server-key-{}", &secrets::random()[..16]);
        let path = std::env::temp_dir().join(name);
        let action = "copy a key of the repository";
        DirBuilder::new().mode(0o700).create(&path).cannot(action)?;
        let copy = Self(path);
        for directory in ["keys", "locks", "data"] {
            fs::create_dir(copy.0.join(directory)).cannot(action)?;
        }
        for name in ["config".to_owned(), format!("keys/{key}")] {
            let file = RepositoryFile::parse(&name).ok_or(&name).cannot(action)?;
            let length_max = u64::MAX;
            let bytes = storage.read(file, 0, length_max)?.ok_or("it is gone").cannot(action)?;
            fs::write(copy.0.join(name), bytes).cannot(action)?;
        }
        Ok(copy)
    }

    fn restic(&self, password: &str, arguments: &[&str]) -> Result<Output> {
        let mut command = Command::new("restic");
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("RESTIC_PASSWORD", password).env("GOMAXPROCS", "1").current_dir(&self.0);
        command.args(["--no-cache", "--repo", "."]).args(arguments).stdin(Stdio::null());
        command.output().cannot("start restic on this server (`apt install restic`)")
    }

    /// Returns the name and the content of a key for a new password.
    fn add(&self, (key, password): (&str, &str), new: &str) -> Result<(String, Vec<u8>)> {
        let action = "add a key for the new password";
        fs::write(self.0.join("new"), new).cannot(action)?;
        let output = self.restic(password, &["key", "add", "--new-password-file", "new"])?;
        output.status.success().ok_or_else(|| message(&output)).cannot(action)?;
        let mut files = fs::read_dir(self.0.join("keys")).cannot(action)?.flatten();
        let added =
            files.find(|file| file.file_name() != key).ok_or("none appeared").cannot(action)?;
        Ok((
            added.file_name().to_string_lossy().into_owned(),
            fs::read(added.path()).cannot(action)?,
        ))
    }
}

impl Drop for KeyCopy {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

fn message(output: &Output) -> String {
    format!("restic failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim())
}

fn opens(storage: &RepositoryStorage, key: &str, password: &str) -> Result<bool> {
    let trials = || TRIALS.lock().unwrap_or_else(PoisonError::into_inner);
    let trial = (key.to_owned(), secrets::digest(password));
    if let Some(known) = trials().get(&trial) {
        return Ok(*known);
    }
    let output = KeyCopy::of(storage, key)?.restic(password, &["cat", "--no-lock", "config"])?;
    if is_report_of_damage(&message(&output)) {
        return Err(VolumeFailure::damaged(message(&output)));
    }
    if !output.status.success() && !message(&output).contains("wrong password or no key found") {
        return Err(message(&output)).cannot("try a password");
    }
    trials().insert(trial, output.status.success());
    Ok(output.status.success())
}

/// The keys of one repository that a keyring opens, each with its password.
pub(super) struct KnownKeys<'a> {
    storage: &'a RepositoryStorage,
    keyring: &'a Keyring,
    keys: Vec<(String, &'a str)>,
}

impl<'a> KnownKeys<'a> {
    /// Tries the passwords on each key. Keys that the owner has added are left out.
    pub(super) fn of(storage: &'a RepositoryStorage, keyring: &'a Keyring) -> Result<Self> {
        let mut keys = Vec::new();
        for (key, _) in storage.list(RepositoryFileKind::Keys)? {
            for password in keyring.all() {
                if opens(storage, &key, password)? {
                    keys.push((key, &**password));
                    break;
                }
            }
        }
        Ok(Self { storage, keyring, keys })
    }

    /// Returns the password to use: the current one, if it opens the repository.
    pub(super) fn password(&self) -> Option<&'a str> {
        let is_usable = |password: &&String| self.keys.iter().any(|(_, its)| its == password);
        self.keyring.all().find(is_usable).map(String::as_str)
    }

    /// Returns the keys of the passwords that the owner has replaced.
    pub(super) fn retired(&self) -> impl Iterator<Item = &String> {
        let is_retired = |password: &str| self.keyring.retired.iter().any(|it| it == password);
        self.keys.iter().filter(move |(_, password)| is_retired(password)).map(|(key, _)| key)
    }

    /// Adds a key for the current password, unless there is one or the repository is foreign.
    pub(super) fn add_current(&mut self) -> Result<()> {
        let current = &*self.keyring.current;
        if self.password() == Some(current) {
            return Ok(());
        }
        let Some((key, password)) = self.keys.first() else { return Ok(()) };

        let (added, bytes) = KeyCopy::of(self.storage, key)?.add((key, password), current)?;
        self.storage.write(key_file(&added)?, bytes.into())?;
        if !opens(self.storage, &added, current)? {
            return Err(VolumeFailure::other("the new password does not open the key made for it"));
        }
        self.keys.push((added, current));
        Ok(())
    }

    /// Deletes the keys of retired passwords, if the current one opens the repository. No other
    /// cluster uses a server's card, so the keys of adopted passwords are deleted there too.
    pub(super) fn remove_retired(&self) -> Result<()> {
        let current = &*self.keyring.current;
        let others =
            self.keys.iter().filter(|it| it.1 != current && self.password() == Some(current));
        let mut obsolete =
            others.filter(|it| self.storage.is_on_card() || self.retired().any(|key| *key == it.0));
        obsolete.try_for_each(|(key, _)| self.storage.remove(key_file(key)?))
    }
}
