//! Decides what a new version of the cluster's file changes on each board. It does no I/O.
//!
//! A key with one value for the whole cluster is merged here, with the cluster's record. For every
//! other key, this module predicts the merge that each board's step performs.

use std::collections::BTreeSet;

use super::file_check;
use super::preview::{
    ApplyRefused, CLUSTER_ADDRESS, ClusterSettings, KeyChange, Preview, check_change, check_size,
};
use super::preview_base::{entries_of_some_boards, previous_outline};
use super::preview_lines::{Effect, SummaryLines, shown};
use super::preview_request::ApplyRequest;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::shared_settings::entries::{EntryId, KeyEntries};
use k3s_server_k3s::shared_settings::shared_values::{self, SharedValues, digest, is_read_by_k3s};
use k3s_server_k3s::shared_settings::three_way::{self, AppliedFile, FileEdits, KeyMerge};
use k3s_server_settings::config::{self, ConfigKey};

impl ClusterSettings {
    /// Returns the effect of applying a version of the cluster's file.
    pub fn preview_file(&self, request: &ApplyRequest) -> Result<Preview, ApplyRefused> {
        let previous = previous_outline(self, request);
        let current = request.file.outline();
        let mut edits = FileEdits::between(&previous, &current);
        edits.made_equal.clone_from(&request.made_equal);
        if self.is_last_partial
            && let Some(unfinished) = &self.last.edits
        {
            edits.resume(unfinished, &current);
        }

        let mut file = request.file.clone();
        let last = if self.is_last_reverted { &self.last.previous_file } else { &self.last.file };
        file.retired = last.as_ref().map(|last| last.retired.clone()).unwrap_or_default();
        file.retire(&edits.deleted);
        file.of_some_boards = entries_of_some_boards(self, &current, &edits);
        check_size(&(&file, &edits))?;

        let mut preview = self.compare_exact_values(self.cluster_values(request, &edits))?;
        self.list_kept_flags(&file, &mut preview);
        for key in three_way::merged_keys(BoardRole::Server) {
            self.merge_on_boards(key, &file, &edits, &mut preview)?;
        }

        preview.previous_keys = previous.0.into_iter().map(|(key, _)| key).collect();
        preview.change.file = Some(file);
        preview.change.edits = Some(edits);
        self.with_plan(preview)
    }

    /// Returns the new values of the keys that have one value in the whole cluster.
    fn cluster_values(&self, request: &ApplyRequest, edits: &FileEdits) -> SharedValues {
        let mut all = request.exact.clone();

        for key in
            shared_values::keys(BoardRole::Server).filter(|key| shared_values::has_one_value(key))
        {
            let mut values = request.file.get(key.name).to_vec();
            let mut kept = self.stored(key.name).unwrap_or_default();
            kept.retain(|value| !edits.deleted.get(key.name).contains(&EntryId::of(key, value)));

            // The address works without a line in the boards' files, so none is added.
            if key.name == CLUSTER_ADDRESS && values.is_empty() && !kept.is_empty() {
                continue;
            }

            if key.is_list() || values.is_empty() {
                values.extend(kept);
                values.sort();
                values.dedup();
            }
            all.entry(key.name.to_owned()).or_insert(values);
        }

        all
    }

    /// Names the cluster's values that stay although the file lacks them.
    fn list_kept_flags(&self, file: &AppliedFile, preview: &mut Preview) {
        let has_address = self.address.address.is_some();
        let is_left_alone = !preview.change.values.contains_key(CLUSTER_ADDRESS);
        if has_address && is_left_alone && !preview.kept.contains(&CLUSTER_ADDRESS) {
            preview.kept.push(CLUSTER_ADDRESS);
        }

        for key in shared_values::keys(BoardRole::Server).filter(|key| key.critical) {
            let Some(new) = preview.change.values.get(key.name) else { continue };
            let mut kept = self.stored(key.name).unwrap_or_default();
            kept.retain(|value| new.contains(value) && !file.get(key.name).contains(value));
            if kept.is_empty() {
                continue;
            }

            let effect = Effect::Kept(shared_values::shown(key, &kept));
            for (server, _) in self.responding().filter(|(board, _)| !board.is_worker) {
                preview.lines.add(key.name, effect.clone(), &server.name, &[]);
            }
        }
    }

    /// Adds the effect of one key on all responding boards to the preview.
    fn merge_on_boards(
        &self,
        key: &'static ConfigKey,
        file: &AppliedFile,
        edits: &FileEdits,
        preview: &mut Preview,
    ) -> Result<(), ApplyRefused> {
        let name = key.name;
        let values = file.get(name).to_vec();
        let is_requested = edits.touches(name) || !values.is_empty();
        let mut boards = Vec::new();
        let mut old_digests = BTreeSet::new();

        for (board, settings) in self.responding() {
            if board.is_worker && !config::is_used_by_worker(key) {
                continue;
            }

            let entries = settings.entries_of(name);
            let merge = three_way::merge_key(key, file, edits, &entries);
            list_effects(key, &merge, &entries, &board.name, &mut preview.lines);

            let in_files = settings.files.get(name);
            let k3s = if is_read_by_k3s(key, board.role()) { &settings.k3s } else { &None };
            let is_k3s_behind = k3s.as_ref().is_some_and(|k3s| k3s.given.get(name) != in_files);
            let is_behind = is_k3s_behind || settings.daemon.get(name) != in_files;
            if !merge.is_change() && !is_behind {
                continue;
            }

            preview.daemon_restarts.insert(board.name.clone());
            if is_k3s_behind || (k3s.is_some() && merge.is_change() && !entries.is_overridden) {
                preview.k3s_restarts.insert(board.name.clone());
            }
            if !merge.is_change() {
                let effect = Effect::Activated(shown(&entries.in_force()));
                preview.lines.add(name, effect, &board.name, &[]);
            }
            if merge.replaces_own_entry && !edits.made_equal.contains(name) {
                preview.replaced_own_values.entry(name).or_default().push(board.name.clone());
            }

            if merge.is_change() || is_requested {
                check_change(key, board, settings, &self.view)?;
                let effective = values_taking_effect(key, &values, &merge, &entries);
                file_check::add_needed(&mut preview.input_files, key, &effective, &board.name);
                old_digests.insert(settings.daemon.get(name).cloned());
                // A board that overrides the key needs nothing that the new value needs.
                if !entries.is_overridden {
                    boards.push(board.name.clone());
                }
            }
        }

        if !old_digests.is_empty() {
            let replaced = self.last.replaced.get(name);
            let was_replaced = replaced.is_some_and(|digests| digests.contains(&digest(&values)));
            let takes_back = was_replaced && edits.touches(name);
            preview.add_key(KeyChange { key, values, boards, takes_back }, old_digests);
        }
        Ok(())
    }
}

/// Returns those of the file's values that a board uses after the merge.
fn values_taking_effect(
    key: &ConfigKey,
    values: &[String],
    merge: &KeyMerge,
    entries: &KeyEntries,
) -> Vec<String> {
    if entries.is_overridden {
        return Vec::new();
    }

    let present: Vec<_> = entries.editable.iter().map(|entry| entry.id.clone()).collect();
    let mut effective = values.to_vec();
    effective
        .retain(|value| merge.added.contains(value) || present.contains(&EntryId::of(key, value)));
    effective
}

fn list_effects(
    key: &'static ConfigKey,
    merge: &KeyMerge,
    entries: &KeyEntries,
    board: &str,
    lines: &mut SummaryLines,
) {
    if !merge.added.is_empty() || !merge.removed.is_empty() {
        let old = shown(&merge.removed);
        let new = shared_values::shown(key, &merge.added);
        lines.add(key.name, Effect::Replaced { old, new }, board, &merge.removed);
    }
    if merge.gains_plus {
        lines.add(key.name, Effect::GainsPlus, board, &[]);
    }

    if !merge.withheld.is_empty() {
        let values = shared_values::shown(key, &merge.withheld);
        lines.add(key.name, Effect::Withheld(values), board, &[]);
    }
    if !merge.kept.is_empty() {
        lines.add(key.name, Effect::Kept(shown(&merge.kept)), board, &merge.kept);
    }
    for own in [&entries.of_one_board, &entries.pinned] {
        if !own.is_empty() {
            lines.add(key.name, Effect::Pinned(shown(own)), board, own);
        }
    }
}

#[cfg(test)]
#[path = "preview_merge_tests.rs"]
mod tests;
