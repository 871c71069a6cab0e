//! Checks and prints what the changed keys of `config apply` need besides a restart.

use std::io::{self, Write};

use crate::cli::failure::{CommandFailure, failed};
use k3s_server_appliance::reconfigure::KeyChange;
use k3s_server_appliance::reconfigure::file_check::{self, FileOnBoards};
use k3s_server_appliance::rollout::RolloutView;
use k3s_server_base::env::host;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::shared_settings::shared_values::leftover_digest;
use k3s_server_settings::config::ChangeNeeds;

/// Refuses changes that name a file which one of their boards lacks.
pub(super) async fn check_input_files(
    connection: &ClientTarget,
    needed: &[FileOnBoards],
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    if needed.is_empty() {
        return Ok(());
    }

    writeln!(out, "Checking that the boards have the files that the settings name.")?;
    out.flush()?;
    let check = file_check::query(connection, &host::env(), needed).await?;

    if !check.missing.is_empty() {
        let reasons: Vec<_> = check
            .missing
            .iter()
            .map(|it| format!("{}, is missing on {}", it.file, it.boards.join(", ")))
            .collect();
        let message = format!("nothing was changed: {}", reasons.join("; "));
        let fix = "copy each file to those boards, for example with scp, or correct its path";
        return Err(CommandFailure::configuration(message).fix(fix));
    }
    if !check.awaited.is_empty() {
        let message = format!(
            "nothing was changed: {} did not respond to the check",
            check.awaited.join(", ")
        );
        return Err(failed(message).fix(
            "try again when all boards run this release, and no other `config apply` is running",
        ));
    }
    if !check.unchecked.is_empty() {
        writeln!(
            out,
            "WARNING: The files could not be checked on {}.",
            check.unchecked.join(", ")
        )?;
    }
    Ok(())
}

/// Prints what the operator must do after the rollout.
pub(super) fn print_notices(
    changes: &[KeyChange],
    view: &RolloutView,
    out: &mut dyn Write,
) -> io::Result<()> {
    for change in changes {
        let is_harmless = change.boards.iter().all(|board| keeps_leftover(change, view, board));
        if !is_harmless && let Some(notice) = change.key.change_notice(&change.values) {
            writeln!(out, "{notice}")?;
        }
    }
    Ok(())
}

/// Returns whether a key that can need a reboot changes in a way that needs none on this board, as
/// with another argument beside the same `proxy-mode`.
fn keeps_leftover(change: &KeyChange, view: &RolloutView, board: &str) -> bool {
    let key = change.key;
    let start = view.state(board).and_then(|state| state.settings.as_ref()?.k3s.as_ref());
    let Some(leftovers) = start.and_then(|start| start.leftovers.as_ref()) else { return false };

    let current = leftovers.get(key.name).cloned().unwrap_or_else(|| leftover_digest(key, &[]));
    matches!(key.needs, ChangeNeeds::Reboot(_)) && current == leftover_digest(key, &change.values)
}
