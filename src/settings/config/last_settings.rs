//! Reads the last copy of a configuration file in place of a file that has lost its settings.
//!
//! A save on a full SD card, or a power cut after an edit, leaves a file empty or full of zeros.
//! With the defaults, a worker would bootstrap a cluster, and a server would delete backups. Root
//! therefore keeps a copy of each file in [`DIRECTORY`].

use std::fs;
use std::path::{Path, PathBuf};

use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind};
use super::text;
use k3s_server_base::env::kept_file;
use k3s_server_base::fix_steps::quoted;

/// The directory of the copies, beside the main file.
pub const DIRECTORY: &str = ".last-settings";

/// The permissions of a copy.
pub const COPY_MODE: u32 = 0o640;

/// The line which states that a file has no settings on purpose.
pub const NO_SETTINGS: &str = "# no settings";

/// The kind of content in a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileContent {
    /// Nothing but white space.
    Empty,
    /// Zeros in place of some or all of the text.
    Zeros,
    /// Only comments.
    Comments,
    /// Only comments, one of which is [`NO_SETTINGS`].
    DeclaredEmpty,
    /// Anything else, which may still have errors.
    Settings,
}

impl FileContent {
    /// Classifies the bytes of a file.
    pub fn of(bytes: &[u8]) -> Self {
        // Text in UTF-16 or UTF-32 has shorter runs of zeros.
        const ZEROS: [u8; 8] = [0; 8];

        let is_only_zeros = !bytes.is_empty() && bytes.iter().all(|byte| *byte == 0);
        if is_only_zeros || bytes.windows(ZEROS.len()).any(|window| window == ZEROS) {
            return Self::Zeros;
        }
        let Ok(text) = text::decode(bytes) else { return Self::Settings };

        let mut content = Self::Empty;
        for line in text.lines().map(str::trim) {
            if line == NO_SETTINGS {
                content = Self::DeclaredEmpty;
            } else if line.starts_with('#') || ["---", "..."].contains(&line) {
                if content == Self::Empty {
                    content = Self::Comments;
                }
            } else if !line.is_empty() {
                return Self::Settings;
            }
        }
        content
    }

    /// Returns whether a failed save may have left this content in the file at `path`.
    pub fn may_be_loss(self, path: &Path) -> bool {
        match self {
            Self::Empty | Self::Zeros => true,
            // Commenting its lines out is the usual way to switch a drop-in off.
            Self::Comments => dropin_directory(path).is_none(),
            Self::DeclaredEmpty | Self::Settings => false,
        }
    }
}

fn dropin_directory(path: &Path) -> Option<&Path> {
    path.parent().filter(|directory| directory.extension().is_some_and(|it| it == "d"))
}

/// Returns the path of the copy of a main file or a drop-in.
pub fn copy_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default();
    match dropin_directory(path) {
        Some(dropins) => {
            dropins.with_file_name(DIRECTORY).join(format!("drop-in-{}", name.display()))
        }
        None => path.with_file_name(DIRECTORY).join(name),
    }
}

/// Returns the copy that counts in place of a file with these bytes, if it has lost its settings.
pub fn replacement(path: &Path, bytes: &[u8]) -> Option<Vec<u8>> {
    if !FileContent::of(bytes).may_be_loss(path) {
        return None;
    }
    fs::read(copy_path(path)).ok().filter(|copy| FileContent::of(copy) == FileContent::Settings)
}

/// Returns the copy that counts in place of a file that the card cannot read.
pub(super) fn replacement_after(path: &Path, error: &std::io::Error) -> Option<Vec<u8>> {
    if kept_file::is_card_error(error) { replacement(path, b"") } else { None }
}

/// Reads a file as the loader does: a file that has lost its settings yields its copy.
pub fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    match fs::read(path) {
        Ok(bytes) => Ok(replacement(path, &bytes).unwrap_or(bytes)),
        Err(error) => replacement_after(path, &error).ok_or(error),
    }
}

/// Returns whether a file's copy counts in its place.
pub fn is_replaced(path: &Path) -> bool {
    match fs::read(path) {
        Ok(bytes) => replacement(path, &bytes).is_some(),
        Err(error) => replacement_after(path, &error).is_some(),
    }
}

/// Returns the advice for a file that [`is_replaced`].
pub fn fix(path: &Path) -> String {
    format!(
        "free space if the card is full, and run `sudo cp {} {}`; if the file should have no \
         settings, write the line `{NO_SETTINGS}` into it",
        quoted(&copy_path(path).to_string_lossy()),
        quoted(&path.to_string_lossy())
    )
}

pub(super) fn warning(path: &Path) -> Problem {
    let what = format!("{} has lost its settings, so its last ones stay in force", path.display());
    Problem::warning(ProblemKind::Host, ValueOrigin::Default, what).fix(fix(path))
}
