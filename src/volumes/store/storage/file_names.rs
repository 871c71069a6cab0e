//! The names of the files in a restic repository.

use sha2::{Digest as _, Sha256};

/// A type of file in a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum RepositoryFileKind {
    Snapshots,
    Index,
    Data,
    Config,
    Keys,
}

impl RepositoryFileKind {
    /// All kinds, in an order of deletion that leaves a usable repository at every step.
    pub(super) const ALL: [Self; 5] =
        [Self::Snapshots, Self::Index, Self::Data, Self::Config, Self::Keys];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Snapshots => "snapshots",
            Self::Index => "index",
            Self::Data => "data",
            Self::Config => "config",
            Self::Keys => "keys",
        }
    }

    /// Returns the kind of the files in a directory of the REST API.
    pub(in crate::store) fn of_directory(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind != Self::Config && kind.name() == name)
    }
}

/// A valid name of a file in a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::store) struct RepositoryFile {
    pub(in crate::store) kind: RepositoryFileKind,
    /// The SHA-256 of the content; empty for the configuration.
    pub(super) hash: String,
}

pub(super) const CONFIG: RepositoryFile =
    RepositoryFile { kind: RepositoryFileKind::Config, hash: String::new() };

pub(super) fn is_hash(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl RepositoryFile {
    /// Parses a path of the REST API.
    pub(in crate::store) fn parse(path: &str) -> Option<Self> {
        let Some((directory, hash)) = path.split_once('/') else {
            return (path == RepositoryFileKind::Config.name()).then_some(CONFIG);
        };
        let kind = RepositoryFileKind::of_directory(directory)?;
        if !is_hash(hash) {
            return None;
        }
        Some(Self { kind, hash: hash.to_owned() })
    }

    /// Returns whether this is the right name for a content.
    pub(in crate::store) fn is_name_of(&self, content: &[u8]) -> bool {
        self.kind == RepositoryFileKind::Config || hex::encode(Sha256::digest(content)) == self.hash
    }

    pub(in crate::store) fn path(&self) -> String {
        match self.kind {
            RepositoryFileKind::Config => self.kind.name().to_owned(),
            RepositoryFileKind::Data => format!("data/{}/{}", &self.hash[..2], self.hash),
            RepositoryFileKind::Snapshots
            | RepositoryFileKind::Index
            | RepositoryFileKind::Keys => {
                format!("{}/{}", self.kind.name(), self.hash)
            }
        }
    }
}
