//! Root's side of an upgrade, in a board's turn.

use std::path::PathBuf;

use k3s_server_cluster::client::block_on;

use super::{apt, files, k3s, keys};
use crate::rollout::upgrade::{FileKind, K3sSource, Signed, Upgrade};
use crate::rollout::{ActionHandler, FollowUp, JobContext};
use k3s_server_k3s::unpacked;

impl ActionHandler for Upgrade {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        files::keep_only(self.files()).map_err(|error| format!("old files stay: {error}"))?;
        match self {
            Self::Updates => apt::install_updates(context.progress)?,
            Self::Packages(packages) => {
                let paths = packages.iter().map(|file| fetch(context, file, FileKind::Deb));
                apt::install_files(&paths.collect::<Result<Vec<_>, _>>()?, context.progress)?;
            }
            Self::K3s(version, source) => {
                let file = || match source {
                    K3sSource::File(file) => fetch(context, file, FileKind::K3s).map(Some),
                    K3sSource::Release | K3sSource::Patch => Ok(None),
                };
                return k3s::replace(context, *version, source, file);
            }
        }
        Ok(if apt::needs_reboot() { FollowUp::Reboot } else { FollowUp::Nothing })
    }

    fn check(&self, context: &JobContext<'_>) -> Result<(), String> {
        if self.uses_apt() {
            return Ok(());
        }
        if let Err(error) = unpacked::remove_old(&context.config.data_dir) {
            tracing::warn!("what a former K3s has unpacked stays: {error}");
        }
        k3s::forget_former(context.env)
    }

    /// apt has no way back: its repositories keep no former version.
    fn undo(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        match self {
            Self::K3s(version, _) => k3s::put_back(context, *version),
            Self::Updates | Self::Packages(_) => Ok(FollowUp::Nothing),
        }
    }
}

fn fetch(context: &JobContext<'_>, file: &Signed, kind: FileKind) -> Result<PathBuf, String> {
    let Some(statement) = file.verified(kind, &keys::trusted()) else {
        // Not with the key: it would be the key of whatever has written the rollout.
        return Err(format!(
            "{file} has no signature of a key in {}; `k3s-server upgrade trust` on the server that \
             has the file prints what to run here",
            keys::TRUSTED
        ));
    };
    (context.progress)(&format!("fetches {file}"));
    let fetched = block_on(files::obtain(context.env, file, statement)).flatten();
    fetched.map_err(|error| format!("{file} cannot be fetched: {error}"))
}
