//! Rule 3 for settings: a catch-up copies only what the servers have now, and only to a board that
//! has missed it.

use crate::rollout::record::plan::Rollout;
use crate::rollout::record::settings::{BoardSettings, SettingsChange};
use crate::rollout::record::settled::SeenEdits;
use crate::rollout::record::view::{RolloutBoard, RolloutView};
use k3s_server_k3s::shared_settings::entries::EntryId;
use k3s_server_k3s::shared_settings::shared_values::digest;
use k3s_server_k3s::shared_settings::three_way::{self, AppliedFile, FileEdits};
use k3s_server_settings::config::{CLUSTER_SERVERS, keys};

/// The keys in which a board differs from the applied file, by the cause.
#[derive(Debug, Default)]
pub struct DifferingKeys {
    /// A server has the file's value, and this board has missed it.
    pub missed: Vec<&'static str>,
    /// The operator has left the file's value by hand, on this board or on a server.
    pub edited: Vec<&'static str>,
    /// No responding server has the file's value.
    pub without_source: Vec<&'static str>,
}

/// Compares a board with the `applied` file and with the servers.
pub fn compare(
    applied: &SettingsChange,
    board: &RolloutBoard,
    record: Option<&Rollout>,
    view: &RolloutView,
) -> DifferingKeys {
    let mut found = DifferingKeys::default();
    let differing = differing_keys(applied, board);
    if differing.is_empty() {
        return found;
    }
    // A step ends all edits of its board, so it cannot copy the other keys either.
    if differing.iter().any(|key| is_edited(board, key, record)) {
        found.edited = differing;
        return found;
    }

    let Some((file, own)) = applied.file.as_ref().zip(board.settings()) else { return found };
    for key in differing {
        let mut editors = view.servers().filter(|server| is_edited(server, key, record));
        let is_taken_back = editors.any(|server| differing_keys(applied, server).contains(&key));

        if is_taken_back || (key == CLUSTER_SERVERS && has_newer_servers(applied, file, own)) {
            found.edited.push(key);
        } else if view.server_settings().any(|server| is_source(server, own, key, file)) {
            found.missed.push(key);
        } else {
            found.without_source.push(key);
        }
    }
    found
}

/// Returns the change that a catch-up makes now, which may be long after it was planned.
pub fn change_for(
    applied: &SettingsChange,
    board: &RolloutBoard,
    rollout: &Rollout,
    view: &RolloutView,
) -> SettingsChange {
    let missed = compare(applied, board, Some(rollout), view).missed;
    if missed.is_empty() {
        return SettingsChange::default();
    }

    let mut change = applied.catching_up();
    change.retain_keys(&missed);
    change
}

fn differing_keys(applied: &SettingsChange, board: &RolloutBoard) -> Vec<&'static str> {
    board.settings().map(|own| applied.missed_keys(own, board.is_worker)).unwrap_or_default()
}

/// Returns whether the board lists a further server, and not because its list was replaced since.
fn has_newer_servers(applied: &SettingsChange, file: &AppliedFile, own: &BoardSettings) -> bool {
    let Some(entries) = &own.entries else { return false };
    let in_file = file.outline();
    let mut listed = entries.main_at_start.get(CLUSTER_SERVERS).iter();
    let mut earlier = applied.replaced.get(CLUSTER_SERVERS).into_iter().flatten();

    listed.any(|server| !in_file.get(CLUSTER_SERVERS).contains(server))
        && !earlier.any(|replaced| replaced.as_ref() == own.files.get(CLUSTER_SERVERS))
}

/// Returns whether a server has every entry that the board would gain, and none that it would lose.
fn is_source(
    server: &BoardSettings,
    board: &BoardSettings,
    name: &str,
    file: &AppliedFile,
) -> bool {
    if name == CLUSTER_SERVERS {
        return server.files.get(name) == digest(file.get(name)).as_ref();
    }
    let Some((key, entries)) = keys::find(name).zip(server.entries.as_ref()) else { return false };

    let merge = three_way::merge_key(key, file, &FileEdits::default(), &board.entries_of(name));
    let on_server = entries.of_key(name);
    let ids: Vec<_> = on_server.editable.iter().map(|entry| &entry.id).collect();

    merge.added.iter().all(|value| ids.contains(&&EntryId::of(key, value)))
        && merge.removed.iter().all(|entry| !ids.contains(&&entry.id))
        && !(merge.gains_plus && on_server.lacks_plus)
}

/// Returns whether an edit by hand is the operator's last action on this key of the board.
fn is_edited(board: &RolloutBoard, key: &str, record: Option<&Rollout>) -> bool {
    let Some(settings) = board.settings() else { return false };
    if settings.edited.as_ref().is_none_or(|keys| !keys.contains(key)) {
        return false;
    }

    let Some(seen) = record.and_then(|it| it.settled.edits.get(&board.name)) else { return true };
    !seen.is_overruled || digest_of_edits(settings).as_ref() != Some(&seen.digest)
}

fn digest_of_edits(settings: &BoardSettings) -> Option<String> {
    let mut lines = Vec::new();
    for key in settings.edited.iter().flatten() {
        lines.push(format!("{key}={}", settings.files.get(key).map_or("", String::as_str)));
    }
    digest(&lines)
}

/// Records the edits that the responding boards report.
pub fn note_edits(record: &mut Rollout, view: &RolloutView) {
    let edits = &mut record.settled.edits;
    edits.retain(|name, _| view.board(name).is_some());

    for board in &view.boards {
        let Some(settings) = board.settings().filter(|it| it.edited.is_some()) else { continue };
        let Some(digest) = digest_of_edits(settings) else {
            edits.remove(&board.name);
            continue;
        };
        if edits.get(&board.name).is_none_or(|seen| seen.digest != digest) {
            edits.insert(board.name.clone(), SeenEdits { digest, is_overruled: false });
        }
    }
}

/// Records that the file of this new rollout is later than the edits of the boards that are off.
pub fn overrule_edits(rollout: &mut Rollout, view: &RolloutView) {
    for (board, seen) in &mut rollout.settled.edits {
        seen.is_overruled |= view.state(board).is_none();
    }
}
