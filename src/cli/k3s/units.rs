//! `k3s locate`, `k3s alias` and `k3s unpack`: what the package's units and its generator ask.

use std::fs;
use std::path::{Path, PathBuf};

use crate::cli::call::Call;
use crate::cli::failure::{CommandFailure, failed};
use k3s_server_k3s::detect::{self, Installation};
use k3s_server_k3s::existing_config::effective::Effective;
use k3s_server_k3s::{empty_keys, program, unpacked};
use k3s_server_settings::config::keys::DEFAULT_DATA_DIR;
use k3s_server_settings::config::{Settings, Variables, read_layer};

pub(super) fn locate(call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let is_worker = call.config().is_ok_and(|config| config.boolean("agent"));
    if let Some((why, fix)) = detect::doubt(&call.places(), is_worker) {
        writeln!(call.out, "{why}\n  fix: {fix}")?;
    }
    let found = Installation::find(&call.places(), is_worker);
    let Installation { unit, program, .. } = found.ok_or_else(|| CommandFailure::failed(""))?;
    Ok(writeln!(call.out, "K3s is {}, in {unit}", program.display())?)
}

pub(super) fn alias(directory: &Path, call: &Call<'_>) -> Result<(), CommandFailure> {
    detect::write_aliases(&call.places(), directory).map_err(failed)
}

/// It runs in K3s' unit, with K3s' variables, so it reads what K3s reads and not our configuration.
pub(super) fn unpack(call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let places = call.places();
    let (told, _) = read_layer("", &fs::read(places.file()).unwrap_or_default());
    let told = Settings::merge(&[told], &[], &Variables::new());
    let effective = Effective::of_role(&places, told.one("server").is_some());
    let told = told.one("data-dir").filter(|_| !effective.is_argument("data-dir"));
    let data_dir = told.map(|item| PathBuf::from(&item.text)).or_else(|| effective.data_dir());
    let tell = &mut |line| drop(writeln!(call.out, "{line}"));
    let whole = unpacked::make_whole(&program::path(), data_dir.as_deref(), tell);
    if places.is_handed_over() {
        empty_keys::delete(data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR)), tell)
            .map_err(|error| failed(format!("an empty key of K3s stays: {error}")))?;
    }
    whole.map_err(|error| failed(format!("K3s may not be unpacked whole: {error}")))
}
