//! The errors of an import, and their fixes.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

use crate::conversion::ConversionError;

/// The reason why an import failed. The old datastore is unchanged.
#[derive(Debug, Error)]
pub(super) enum ImportError {
    /// The datastore cannot be converted.
    #[error(transparent)]
    Conversion(ConversionError),
    /// The pipe between the two import processes broke.
    #[error("the import process that reads K3s' files exited early: {0}")]
    Pipe(#[source] io::Error),
    /// The datastore has no main database file.
    #[error("the datastore has no database file")]
    NoDatabase,
    /// The server is running and has locked the data directory.
    #[error("k3s-server is running and using {}", path.display())]
    Running {
        /// The data directory.
        path: PathBuf,
    },
}

impl<E> From<E> for ImportError
where
    ConversionError: From<E>,
{
    fn from(error: E) -> Self {
        Self::Conversion(error.into())
    }
}

impl ImportError {
    /// Returns the suggested fix.
    pub(super) const fn fix(&self) -> &'static str {
        match self {
            Self::Conversion(error) => error.fix(),
            Self::Pipe(_) => "start again to resume the import",
            Self::NoDatabase => {
                "nothing was changed; import a snapshot or a copy of the datastore instead"
            }
            Self::Running { .. } => "stop it first: `systemctl stop k3s-server`",
        }
    }

    /// Returns whether the error may be transient, so that a retry may help.
    pub(super) const fn is_transient(&self) -> bool {
        match self {
            Self::Conversion(error) => error.is_transient(),
            Self::Pipe(_) | Self::Running { .. } => true,
            Self::NoDatabase => false,
        }
    }
}
