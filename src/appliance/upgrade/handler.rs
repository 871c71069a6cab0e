//! Performs an upgrade in the root unit, during a node's rollout step.

use std::path::PathBuf;

use k3s_server_cluster::client::block_on;

use super::{apt, files, k3s, keys, space};
use crate::rollout::board::boot_packages;
use crate::rollout::board::software::{installed_k3s, note_k3s};
use crate::rollout::record::upgrade::{K3sSource, SignedStatement, Upgrade, UpgradeFileKind};
use crate::rollout::{ActionHandler, FollowUp, JobContext};
use k3s_server_k3s::repair::unpacked;

impl ActionHandler for Upgrade {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        let at_start = (apt::database(), installed_k3s());
        if self.uses_apt() {
            boot_packages::note_booted();
            apt::prepare(context.progress);
        }

        let software = || (apt::last_dpkg_run(), installed_k3s());
        let before = software();
        let result = install(self, context);
        let is_unchanged = match result {
            Ok(FollowUp::Nothing) => (apt::database(), installed_k3s()) == at_start,
            Ok(FollowUp::RestartK3s | FollowUp::Reboot) => false,
            // A script that fails again leaves the same database, but has run.
            Err(_) => software() == before,
        };
        if is_unchanged {
            (context.unchanged)();
        }
        result
    }

    fn check(&self, context: &JobContext<'_>) -> Result<(), String> {
        if self.uses_apt() {
            return Ok(());
        }
        if let Err(error) = unpacked::remove_old(&context.config.data_dir) {
            tracing::warn!("could not delete the files that the previous K3s unpacked: {error}");
        }
        note_k3s(context.env, installed_k3s());
        k3s::delete_previous(context.env)
    }

    /// Reverts a K3s upgrade. Packages cannot be reverted, because apt's repositories keep no
    /// previous versions.
    fn undo(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        match self {
            Self::K3s(version, _) => k3s::roll_back(context, *version),
            Self::Updates | Self::Packages(_) => Ok(FollowUp::Nothing),
        }
    }
}

fn install(upgrade: &Upgrade, context: &JobContext<'_>) -> Result<FollowUp, String> {
    // Until new files replace them, a board that was off may need the earlier ones.
    if !upgrade.files().is_empty() {
        files::keep_only(upgrade.files())
            .map_err(|error| format!("cannot delete the files of earlier upgrades: {error}"))?;
    }

    match upgrade {
        Upgrade::Updates => {
            space::check_for_packages(context.env)?;
            apt::install_updates(context.env, context.progress)?;
        }
        Upgrade::Packages(packages) => {
            space::check_for_packages(context.env)?;
            let paths = packages.iter().map(|file| fetch(context, file, UpgradeFileKind::Deb));
            apt::install_files(&paths.collect::<Result<Vec<_>, _>>()?, context.progress)?;
        }
        Upgrade::K3s(version, source) => {
            let file = || match source {
                K3sSource::File(file) => fetch(context, file, UpgradeFileKind::K3s).map(Some),
                K3sSource::Release | K3sSource::Patch => Ok(None),
            };
            return k3s::replace(context, *version, source, file);
        }
    }
    Ok(if boot_packages::needs_reboot() { FollowUp::Reboot } else { FollowUp::Nothing })
}

fn fetch(
    context: &JobContext<'_>,
    file: &SignedStatement,
    kind: UpgradeFileKind,
) -> Result<PathBuf, String> {
    let Some(statement) = file.verified(kind, &keys::trusted()) else {
        // Do not suggest trusting the file's key: it belongs to whatever wrote the rollout.
        return Err(format!(
            "{file} is not signed by a key in {}; run `k3s-server upgrade trust` on the server \
             that has the file to see what to run here",
            keys::TRUSTED
        ));
    };
    (context.progress)(&format!("is downloading {file}"));
    let fetched = block_on(files::obtain(context.env, file, statement)).flatten();
    fetched.map_err(|error| format!("cannot download {file}: {error}"))
}
