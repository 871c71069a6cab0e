//! Prints what `config apply` is about to change.

use std::collections::BTreeSet;
use std::io::{self, Write};

use k3s_server_appliance::reconfigure::{Effect, KeyChange, Preview, SummaryLine};
use k3s_server_appliance::rollout::RolloutView;
use k3s_server_k3s::config_editor::BOARD_DROPIN;
use k3s_server_k3s::shared_settings::shared_values;
use k3s_server_settings::config::{Config, keys};

const LOCAL_RETENTION: &str = "etcd-snapshot-retention";
const S3_RETENTION: &str = "etcd-s3-retention";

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
        let exception = if kept_keys(preview).is_empty() { "" } else { ", apart from those kept" };
        return writeln!(out, "Nothing to change: the boards have these settings{exception}.");
    }

    print_restarts("k3s-server", &preview.daemon_restarts, preview, out)?;
    print_restarts("K3s", &preview.k3s_restarts, preview, out)?;
    if let Some(old) = preview.change.address.as_ref().and_then(|address| address.from) {
        writeln!(out, "Kubeconfigs and `server` settings with {old} stop working.")?;
    }
    writeln!(out, "One board changes at a time, and pods keep running.")?;
    if !preview.k3s_restarts.is_empty() {
        writeln!(
            out,
            "If K3s takes over 40 s to restart, its pods leave their Services meanwhile."
        )?;
    }
    Ok(())
}

fn print_keys(preview: &Preview, out: &mut dyn Write) -> io::Result<()> {
    for key in &preview.kept {
        writeln!(out, "kept     {key}: the file lacks it, but the cluster uses it")?;
    }
    let (kept, changed): (Vec<_>, Vec<_>) = preview.lines.0.iter().partition(|line| {
        matches!(line.effect, Effect::Kept(_) | Effect::Withheld(_) | Effect::Pinned(_))
    });
    for line in kept.into_iter().chain(changed) {
        writeln!(out, "{}", text_of(line))?;
    }

    if let Some(key) = kept_keys(preview).first() {
        writeln!(
            out,
            "The kept differences did not come from the cluster's file. To end one, name its key \
             as in `--make-equal={key}`."
        )?;
    }
    Ok(())
}

fn kept_keys(preview: &Preview) -> Vec<&'static str> {
    let kept = preview
        .lines
        .0
        .iter()
        .filter(|line| matches!(line.effect, Effect::Kept(_) | Effect::Withheld(_)));
    kept.map(|line| line.key).collect()
}

fn text_of(line: &SummaryLine) -> String {
    let key = line.key;
    let effect = match &line.effect {
        Effect::Replaced { old, new } if old.is_empty() => format!("added    {key}: {new}"),
        Effect::Replaced { old, new } if new.is_empty() => format!("removed  {key}: {old}"),
        Effect::Replaced { old, new } => format!("changed  {key}: {old} -> {new}"),
        Effect::GainsPlus => format!("changed  {key} -> {key}+, which adds to K3s' own list"),
        Effect::Activated(new) if new.is_empty() => format!("pending  {key}: not set"),
        Effect::Activated(new) => format!("pending  {key}: {new}"),
        Effect::Withheld(values) => format!("kept     {key}: without {values}"),
        Effect::Kept(values) | Effect::Pinned(values) => format!("kept     {key}: {values}"),
    };

    let boards = line.boards.join(", ");
    if line.dropins.is_empty() {
        format!("{effect}  (on {boards})")
    } else {
        format!("{effect}  (on {boards}, in {})", line.dropins.join(", "))
    }
}

/// Returns a warning if a line lowers a retention. `local` is the file's `etcd-snapshot-retention`,
/// which a bucket follows unless it has its own.
fn retention_warning(line: &SummaryLine, local: Option<&str>) -> Option<String> {
    let Effect::Replaced { old, new } = &line.effect else { return None };
    let default = match line.key {
        LOCAL_RETENTION => keys::find(LOCAL_RETENTION)?.default,
        S3_RETENTION => local.unwrap_or(keys::find(S3_RETENTION)?.default),
        _ => return None,
    };
    let old: u32 = old.parse().or_else(|_| default.parse()).ok()?;
    let new: u32 = new.parse().or_else(|_| default.parse()).ok()?;

    // A retention of 0 keeps all backups.
    if new == 0 || (old != 0 && new >= old) {
        return None;
    }
    let boards = line.boards.join(", ");
    Some(format!("{} falls to {new} on {boards}, so older backups will be deleted", line.key))
}

fn print_warnings(preview: &Preview, out: &mut dyn Write) -> io::Result<()> {
    for KeyChange { key, .. } in preview.keys.iter().filter(|change| change.takes_back) {
        writeln!(
            out,
            "WARNING: This takes back a change of {}, which may be newer than the file.",
            key.name
        )?;
    }

    for (key, boards) in &preview.replaced_own_values {
        writeln!(
            out,
            "WARNING: This replaces the own value of {key} on {}. A value in \
             /etc/k3s/config.yaml.d/{BOARD_DROPIN} would stay.",
            boards.join(", ")
        )?;
    }

    let local = preview.change.file.as_ref().and_then(|file| file.get(LOCAL_RETENTION).first());
    for line in &preview.lines.0 {
        if let Some(warning) = retention_warning(line, local.map(String::as_str)) {
            writeln!(out, "WARNING: {warning}.")?;
        }
    }

    if preview.lines.0.iter().any(keeps_backup_targets) {
        writeln!(
            out,
            "Volume backups keep their targets. `k3s-server volume enable --no-second-target` \
             removes the second one, and `volume-backups: false` stops the backups."
        )?;
    }
    Ok(())
}

fn keeps_backup_targets(line: &SummaryLine) -> bool {
    let Effect::Replaced { old, new } = &line.effect else { return false };
    let names_no_target = matches!(new.as_str(), "" | "true");
    line.key == "volume-backups" && !old.is_empty() && names_no_target
}

fn print_absent_boards(
    preview: &Preview,
    view: &RolloutView,
    out: &mut dyn Write,
) -> io::Result<()> {
    for board in view.boards.iter().filter(|board| board.state.is_none()) {
        let effect = match &preview.plan {
            None => "its file was not compared",
            Some(_) if board.is_worker => "it gets the change when it is back",
            Some(_) => "the rollout waits for it if the quorum needs it; give a new card this file",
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

#[cfg(test)]
mod tests {
    use super::*;

    fn line(key: &'static str, old: &str, new: &str) -> SummaryLine {
        let effect = Effect::Replaced { old: old.into(), new: new.into() };
        SummaryLine { key, effect, dropins: vec!["50.yaml".into()], boards: vec!["pi-2".into()] }
    }

    #[test]
    fn line_shows_the_old_value_and_its_dropin() {
        assert_eq!(text_of(&line("v", "1", "2")), "changed  v: 1 -> 2  (on pi-2, in 50.yaml)");
        assert_eq!(text_of(&line("v", "1", "")), "removed  v: 1  (on pi-2, in 50.yaml)");
    }

    #[test]
    fn only_a_falling_retention_is_a_warning() {
        for (key, old, new, falls) in [
            (LOCAL_RETENTION, "30", "", true),
            (LOCAL_RETENTION, "0", "99", true),
            (LOCAL_RETENTION, "30", "0", false),
            (LOCAL_RETENTION, "", "10", false),
            (S3_RETENTION, "", "10", true),
            ("v", "2", "1", false),
        ] {
            let warning = retention_warning(&line(key, old, new), Some("15"));
            assert_eq!(warning.is_some(), falls, "{key}: {old} -> {new}");
        }
    }
}
