//! Keeps a trial from acting as the real cluster, with a drop-in of this board's configuration.
//!
//! The backup's pods have the real passwords for other services, and the board's file may name the
//! owner's receivers and backup targets.
//!
//! # Invariants
//!
//! - The drop-in is durable before a trial's data is in place, and is removed only after that data
//!   has been replaced.
//! - A file of that name without the drop-in's first line is never changed.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use k3s_server_base::env::{host, small_file};
use k3s_server_k3s::config_editor;
use k3s_server_settings::config::{self, Config, ConfigSources};

/// The name of the drop-in. Later names take precedence.
const NAME: &str = "zz-trial.yaml";

const FIRST_LINE: &str = "# Written by a trial restore, and removed by the next real one.";

/// The settings of a trial: no kubelet, no messages, and no writes to the targets of backups.
const SETTINGS: [(&str, &str); 5] = [
    ("disable-agent", "true"),
    ("notify-url", ""),
    ("heartbeat-url", ""),
    ("etcd-disable-snapshots", "true"),
    ("volume-backups", "false"),
];

/// The shared records that a trial keeps, in the order of their keys: the target of the volumes'
/// copies, and their encrypted password. With the drop-in, the volume store only reads that target.
pub const KEPT_RECORDS: [&str; 2] = ["/k3s-server/volume-backups", "/k3s-server/volume-secrets"];

/// Returns the drop-in of a trial, if the configuration was read from one.
pub fn dropin_in_force(config: &Config) -> Option<&Path> {
    config.files().iter().map(Path::new).find(|path| path.ends_with(NAME))
}

/// The drop-in with the settings of a trial.
#[derive(Debug)]
pub struct TrialDropin<'a> {
    sources: &'a ConfigSources,
    path: PathBuf,
}

impl<'a> TrialDropin<'a> {
    /// Returns the drop-in of this configuration, or `None` if that is read from no file.
    pub fn of(sources: &'a ConfigSources) -> Option<Self> {
        Some(Self { sources, path: config::carried_file(sources)?.with_file_name(NAME) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether a trial has written the drop-in.
    pub fn exists(&self) -> io::Result<bool> {
        match fs::read(&self.path) {
            Ok(bytes) => Ok(bytes.starts_with(FIRST_LINE.as_bytes())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Writes the drop-in, and checks that nothing overrides it.
    pub fn write(&self, config: &Config) -> io::Result<()> {
        if self.path.exists() && !self.exists()? {
            return Err(io::Error::other("another file has this name; rename it"));
        }

        let mut text = format!("{FIRST_LINE}\n");
        for (key, value) in SETTINGS {
            let value = if value.is_empty() { "''" } else { value };
            text += &format!("{key}: {value}\n");
        }
        config_editor::replace(config, &self.path, &text)?;

        let loaded = config::load_to_run(self.sources)
            .map_err(|problems| io::Error::other(problems.to_string()))?;
        match SETTINGS.iter().find(|(key, value)| loaded.config.text(key) != *value) {
            Some((key, _)) => Err(io::Error::other(format!(
                "`{key}` is also set by a flag, a variable or a later drop-in; remove it there"
            ))),
            None => Ok(()),
        }
    }

    /// Removes the drop-in, and returns whether it existed.
    pub fn remove(&self) -> io::Result<bool> {
        if !self.exists()? {
            return Ok(false);
        }
        let disk = host::env().disk;
        small_file::remove(&*disk, &self.path)?;
        disk.sync_dir(self.path.parent().unwrap_or(Path::new("/")))?;
        Ok(true)
    }
}
