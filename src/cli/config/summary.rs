//! Prints what `config apply` is about to change.

use std::collections::BTreeSet;
use std::io::{self, Write};

use k3s_server_appliance::reconfigure::{KeyChange, Preview};
use k3s_server_appliance::rollout::RolloutView;
use k3s_server_k3s::existing_config::shared_values;
use k3s_server_settings::config::Config;

/// Names the settings of one board in which the file differs from this board.
pub(super) fn print_skipped(wanted: &Config, own: &Config, out: &mut dyn Write) -> io::Result<()> {
    for (key, items) in wanted.settings().set() {
        if key.critical || key.name == "token" || wanted.texts(key.name) == own.texts(key.name) {
            continue;
        }

        let advice = "each board keeps its own; edit its /etc/k3s/config.yaml";
        if !shared_values::is_shared(key) {
            writeln!(out, "skipped  {}: {advice}", key.name)?;
        } else if items.iter().any(|item| shared_values::is_of_one_board(key, &item.text)) {
            writeln!(out, "skipped  names and addresses in {}: {advice}", key.name)?;
        }
    }
    Ok(())
}

pub(super) fn print(preview: &Preview, view: &RolloutView, out: &mut dyn Write) -> io::Result<()> {
    print_keys(preview, out)?;
    print_warnings(preview, out)?;
    print_absent_boards(preview, view, out)?;
    if preview.plan.is_none() {
        return writeln!(out, "Nothing to change: the boards have these settings.");
    }

    print_restarts("k3s-server", &preview.daemon_restarts, preview, out)?;
    print_restarts("K3s", &preview.k3s_restarts, preview, out)?;
    if let Some(old) = preview.change.address.as_ref().and_then(|address| address.from) {
        writeln!(out, "Kubeconfigs and `server` settings with {old} stop working.")?;
    }
    writeln!(out, "One board changes at a time, and pods keep running.")
}

fn print_keys(preview: &Preview, out: &mut dyn Write) -> io::Result<()> {
    for key in &preview.kept {
        writeln!(out, "kept     {key}: the file lacks it, but the cluster uses it")?;
    }
    for KeyChange { key, verb, shown, boards, .. } in &preview.keys {
        let colon = if shown.is_empty() { "" } else { ": " };
        writeln!(out, "{verb:<8} {}{colon}{shown}  (on {})", key.name, boards.join(", "))?;
    }
    Ok(())
}

fn print_warnings(preview: &Preview, out: &mut dyn Write) -> io::Result<()> {
    for KeyChange { key, .. } in preview.keys.iter().filter(|change| change.takes_back) {
        writeln!(
            out,
            "WARNING: This takes back a change of {}, which may be newer than the file.",
            key.name
        )?;
    }

    if preview.keys.iter().any(keeps_backup_targets) {
        writeln!(
            out,
            "Volume backups keep their targets. `k3s-server volume enable --no-second-target` \
             removes the second one, and `volume-backups: false` stops the backups."
        )?;
    }
    Ok(())
}

fn keeps_backup_targets(change: &KeyChange) -> bool {
    let names_no_target = matches!(&*change.shown, "" | "true");
    change.key.name == "volume-backups" && change.verb != "added" && names_no_target
}

fn print_absent_boards(
    preview: &Preview,
    view: &RolloutView,
    out: &mut dyn Write,
) -> io::Result<()> {
    for board in view.boards.iter().filter(|board| board.state.is_none()) {
        let effect = match &preview.plan {
            None if preview.is_under_way => "the running rollout waits for it",
            None => "its file was not compared",
            Some(_) if board.is_worker => "it gets the change when it is back",
            Some(_) => "the rollout starts when it is back, so that the quorum is safe",
        };
        writeln!(out, "{} is not responding; {effect}.", board.name)?;
    }
    Ok(())
}

fn print_restarts(
    program: &str,
    boards: &BTreeSet<String>,
    preview: &Preview,
    out: &mut dyn Write,
) -> io::Result<()> {
    let adds_address = preview.change.address.as_ref().is_some_and(|address| address.to.is_some());

    if !boards.is_empty() {
        let names: Vec<_> = boards.iter().map(String::as_str).collect();
        writeln!(out, "{program} restarts on {}.", names.join(", "))
    } else if adds_address {
        writeln!(out, "{program} restarts on one server, to add the address to its certificate.")
    } else {
        writeln!(out, "{program} does not restart.")
    }
}
