//! Determines the previous version of the cluster's file, with which an applied file is compared.
//!
//! Every apply stores its file. Before the first one, the previous version is inferred from what
//! the boards' main files have in common. In doubt an entry counts as a board's own, and stays.
//!
//! A line that the first applied file lacks counts as deleted if every server has it in its main
//! file, most of them with the same value. It stays if the file from the boot partition lacked it,
//! or if it is for workers and no worker with `cluster-servers` has it.

use super::preview::ClusterSettings;
use super::preview_request::ApplyRequest;
use k3s_server_k3s::shared_settings::entries::{EntryId, FileOutline};
use k3s_server_k3s::shared_settings::three_way::FileEdits;
use k3s_server_settings::config::{self, CLUSTER_SERVERS, keys};

pub(super) fn previous_outline(cluster: &ClusterSettings, request: &ApplyRequest) -> FileOutline {
    let mut previous = match cluster.file_in_force() {
        Some(file) => file.outline(),
        None => inferred_outline(cluster, request),
    };

    for (key, id) in request.deleted_here.entries() {
        previous.insert(key, id.clone());
    }
    previous
}

/// Returns the entries for [`AppliedFile::of_some_boards`].
pub(super) fn entries_of_some_boards(
    cluster: &ClusterSettings,
    current: &FileOutline,
    edits: &FileEdits,
) -> FileOutline {
    // A first apply without any edit can only be meant to give the file to the boards that lack it.
    let has_edits = *edits != FileEdits::default();
    let mut entries = FileOutline::default();

    for (key, id) in current.entries() {
        let is_requested = edits.added.get(key).contains(id) || edits.made_equal.contains(key);
        let is_on_some_boards = match cluster.file_in_force() {
            Some(file) => file.of_some_boards.get(key).contains(id),
            None => has_edits && is_missing_on_a_board(cluster, key, id),
        };
        if is_on_some_boards && !is_requested {
            entries.insert(key, id.clone());
        }
    }

    entries
}

fn is_missing_on_a_board(cluster: &ClusterSettings, key: &str, id: &EntryId) -> bool {
    let is_for_workers = keys::find(key).is_some_and(config::is_used_by_worker);
    let users = cluster.responding().filter(|(board, _)| is_for_workers || !board.is_worker);

    users
        .map(|(_, settings)| settings.entries_of(key).editable)
        .any(|entries| entries.iter().all(|entry| entry.id.slot != id.slot))
}

fn inferred_outline(cluster: &ClusterSettings, request: &ApplyRequest) -> FileOutline {
    let files = MainFiles::of(cluster);
    let wanted = request.file.outline();
    let known_file = match &cluster.last.file {
        Some(file) if cluster.last.is_file_derived => Some(file.outline()),
        _ => request.boot_file.clone(),
    };
    let mut previous = FileOutline::default();

    for (key, id) in files.of_servers.iter().flat_map(|file| file.entries()) {
        let was_added_on_a_board = known_file.as_ref().is_some_and(|it| !it.get(key).contains(id));
        if was_added_on_a_board {
            continue;
        }

        let is_unchanged = wanted.get(key).contains(id);
        let is_own_value = known_file.is_none() && files.has_alternative(key, id, wanted.get(key));
        if is_unchanged || (files.is_common(key, id) && !is_own_value) {
            previous.insert(key, id.clone());
        }
    }

    previous
}

/// The main files with which the responding boards were started.
#[derive(Default)]
struct MainFiles<'a> {
    of_servers: Vec<&'a FileOutline>,
    /// The workers' files that are copies of the cluster's file, as `cluster-servers` shows.
    of_workers: Vec<&'a FileOutline>,
}

impl<'a> MainFiles<'a> {
    fn of(cluster: &'a ClusterSettings) -> Self {
        let mut files = Self::default();
        for (board, settings) in cluster.responding() {
            let Some(entries) = &settings.entries else { continue };
            if !board.is_worker {
                files.of_servers.push(&entries.main_at_start);
            } else if !entries.main_at_start.get(CLUSTER_SERVERS).is_empty() {
                files.of_workers.push(&entries.main_at_start);
            }
        }
        files
    }

    /// Returns whether most servers have an entry, and the other boards have at least its line.
    fn is_common(&self, key: &str, id: &EntryId) -> bool {
        let holders = self.of_servers.iter().filter(|file| file.get(key).contains(id)).count();
        let all_have_slot = self.of_servers.iter().all(|file| has_slot(file.get(key), id));

        let is_for_workers = keys::find(key).is_some_and(config::is_used_by_worker);
        let no_worker_has_slot = self.of_workers.iter().all(|file| !has_slot(file.get(key), id));
        let workers_disagree = is_for_workers && !self.of_workers.is_empty() && no_worker_has_slot;

        holders * 2 > self.of_servers.len() && all_have_slot && !workers_disagree
    }

    /// Returns whether some server has a wanted entry instead of this one.
    fn has_alternative(&self, key: &str, id: &EntryId, wanted: &[EntryId]) -> bool {
        let others = self.of_servers.iter().filter(|file| !file.get(key).contains(id));
        let mut entries = others.flat_map(|file| file.get(key));
        entries.any(|other| other.slot == id.slot && wanted.contains(other))
    }
}

fn has_slot(entries: &[EntryId], id: &EntryId) -> bool {
    entries.iter().any(|entry| entry.slot == id.slot)
}
