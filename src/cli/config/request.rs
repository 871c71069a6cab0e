//! Collects from the local server what `config apply` compares with the cluster.

use std::collections::BTreeSet;

use crate::cli::failure::CommandFailure;
use k3s_server_appliance::reconfigure::{ApplyRequest, ClusterSettings};
use k3s_server_k3s::shared_settings::entries::{BoardEntries, FileOutline};
use k3s_server_k3s::shared_settings::shared_values;
use k3s_server_k3s::shared_settings::three_way::AppliedFile;
use k3s_server_k3s::{BoardRole, boot_file};
use k3s_server_settings::config::{self, Config, ConfigLayer};

/// Returns the keys that `--make-equal` names. Without a value, it stands for all shared keys.
pub(super) fn keys_to_make_equal(
    named: Option<&[String]>,
) -> Result<BTreeSet<String>, CommandFailure> {
    let Some(named) = named else { return Ok(BTreeSet::new()) };
    let shared: BTreeSet<_> =
        shared_values::keys(BoardRole::Server).map(|key| key.name.to_owned()).collect();
    if named.is_empty() {
        return Ok(shared);
    }

    if let Some(name) = named.iter().find(|name| !shared.contains(*name)) {
        let message = format!("nothing was changed: {name:?} is not a key that the boards share");
        let fix = "give `--make-equal` keys that `--dry-run` lists as kept, separated by commas";
        return Err(CommandFailure::configuration(message).fix(fix));
    }
    Ok(named.iter().cloned().collect())
}

/// Returns the request for the file with this `text`, or else for the local server's files.
pub(super) fn build(
    cluster: &mut ClusterSettings,
    text: Option<&str>,
    wanted: &Config,
    own: &Config,
    made_equal: BTreeSet<String>,
) -> ApplyRequest {
    let layers = shared_values::read_layers_again(own);
    let main_at_start = refresh_local_report(cluster, own, &layers).unwrap_or_default();

    let mut request = if let Some(text) = text {
        let layer = config::read_unnamed_layer(text.as_bytes()).0;
        ApplyRequest::of_file(&layer, wanted.settings(), made_equal)
    } else {
        let last = cluster.file_in_force();
        ApplyRequest::of_server(&layers, wanted.settings(), &main_at_start, last, made_equal)
    };

    request.boot_file = boot_file::adopted_settings(own).map(|it| AppliedFile::of(&it).outline());
    request
}

/// Updates the local server's report, since which its files may have been saved. Returns the main
/// file with which its daemon was started.
fn refresh_local_report(
    cluster: &mut ClusterSettings,
    own: &Config,
    layers: &[ConfigLayer],
) -> Option<FileOutline> {
    let board = cluster.view.boards.iter_mut().find(|board| board.name == own.node_name)?;
    let settings = board.state.as_mut()?.settings.as_mut()?;
    settings.files = shared_values::digests(&shared_values::of(own.settings(), BoardRole::Server));

    let entries = settings.entries.as_mut()?;
    let main_at_start = entries.main_at_start.clone();
    *entries = BoardEntries::of(layers, own.settings(), BoardRole::Server);
    entries.main_at_start = main_at_start.clone();
    Some(main_at_start)
}
