//! Decides which backups of the others this server copies, so that each outlives a card.
//!
//! A backup that only one server has is copied by the next one with room, in the order of their
//! ids. If that one does not, whatever keeps it, the turn passes to the one after it. All servers
//! decide by the same lists; if two lists differ for a moment, there is a copy too many.
//!
//! # Invariants
//!
//! - Copies take no more room than `backup-copies` says: the oldest go first.
//! - Only a copy goes for that, and only while the server that made it shows the original. A
//!   copy without one may be all that is left of a backup, and does not count.

use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::NodeId;

use super::ledger::COPIES_MAX;
use super::retention;

/// What a server has.
#[derive(Clone, Debug)]
pub(super) struct Inventory {
    pub(super) server: NodeId,
    pub(super) files: Vec<BackupFile>,
    /// The largest copy that it takes now; an older release does not say.
    pub(super) room: Option<u64>,
}

/// What to do about copies.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan<'a> {
    /// To be fetched, and the server that has it.
    pub(super) fetch: Vec<(NodeId, &'a BackupFile)>,
    /// To be deleted here.
    pub(super) delete: Vec<&'a BackupFile>,
}

/// The cluster's backups that one server alone has.
pub(super) fn lone(all: &[Inventory]) -> impl Iterator<Item = (NodeId, &BackupFile)> {
    let holders = |name: &str| {
        all.iter().filter(|one| one.files.iter().any(|file| file.name == name)).count()
    };
    let files = all.iter().flat_map(|one| one.files.iter().map(|file| (one.server, file)));
    files.filter(move |(_, file)| file.ours != Some(false) && holders(&file.name) == 1)
}

/// How many servers may copy this file before `own`. `None`: `own` does not.
fn turn(own: NodeId, holder: NodeId, file: &BackupFile, all: &[Inventory]) -> Option<usize> {
    let able = all.iter().filter(|one| one.room.is_none_or(|room| file.bytes <= room));
    let mut ring: Vec<NodeId> = able.map(|one| one.server).filter(|id| *id != holder).collect();
    ring.sort_by_key(|id| (*id < holder, *id));
    ring.iter().position(|id| *id == own)
}

/// `all` are the servers that answer, with `own`. `room` is `backup-copies`. `missed` says how
/// many turns have passed since a backup was first seen without a copy.
pub(super) fn plan(
    own: NodeId,
    all: &[Inventory],
    room: u64,
    missed: impl Fn(&str) -> usize,
) -> Plan<'_> {
    let of = |here: bool| all.iter().filter(move |one| (one.server == own) == here);
    let has_original = |copy: &BackupFile| {
        let mut files = of(false).flat_map(|one| &one.files);
        files.any(|file| file.original && file.name == copy.name && file.bytes == copy.bytes)
    };
    let kept = of(true).flat_map(|one| &one.files).filter(|file| file.copy && has_original(file));
    let wanted = lone(all).filter(|(holder, file)| {
        turn(own, *holder, file, all).is_some_and(|turn| turn <= missed(&file.name))
    });
    let mut copies: Vec<_> = kept.map(|file| (own, file)).chain(wanted).collect();
    copies.sort_by_key(|(_, file)| std::cmp::Reverse(retention::order(file)));
    let (mut plan, mut left, mut count) = (Plan::default(), room, 0);
    for (holder, file) in copies {
        let fits = file.bytes <= left && count < COPIES_MAX;
        if fits {
            (left, count) = (left - file.bytes, count + 1);
        }
        match (fits, holder == own) {
            (true, false) => plan.fetch.push((holder, file)),
            (false, true) => plan.delete.push(file),
            (true, true) | (false, false) => {}
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Files of 6 bytes, named by their serial. `c` marks a copy, `f` a foreign file, `s` what
    /// another server has put into a shared directory.
    fn inventory(server: u64, files: &str) -> Inventory {
        let file = |word: &str| {
            let name = word.trim_end_matches(['c', 'f', 's']);
            BackupFile {
                name: name.to_owned(),
                bytes: 6,
                serial: name.parse().unwrap(),
                ours: Some(!word.ends_with('f')),
                copy: word.ends_with('c'),
                original: word == name,
                ..BackupFile::default()
            }
        };
        let files = files.split_whitespace().map(file).collect();
        Inventory { server: NodeId::new(server), files, room: Some(100) }
    }

    /// `+` is fetched, `-` is deleted.
    fn steps(own: u64, all: &[Inventory], room: u64, missed: usize) -> String {
        let plan = plan(NodeId::new(own), all, room, |_| missed);
        let fetch = plan.fetch.iter().map(|(_, file)| format!("+{}", file.name));
        fetch.chain(plan.delete.iter().map(|file| format!("-{}", file.name))).collect()
    }

    #[test]
    fn the_next_server_copies_what_only_one_has() {
        let all = [inventory(1, "10 20 25f"), inventory(2, "10c"), inventory(3, "30")];
        assert_eq!([1, 2, 3].map(|own| steps(own, &all, 100, 0)), ["+30", "+20", ""]);
        assert_eq!(steps(1, &all[..1], 100, 9), "", "alone");
    }

    #[test]
    fn the_turn_passes_a_server_without_room_at_once_and_an_idle_one_later() {
        let mut all = [inventory(1, ""), inventory(2, "10"), inventory(3, "")];
        assert_eq!([0, 1].map(|missed| steps(1, &all, 100, missed)), ["", "+10"]);
        all[2].room = Some(5);
        assert_eq!([1, 3].map(|own| steps(own, &all, 100, 0)), ["+10", ""]);
    }

    #[test]
    fn copies_stay_within_their_room_and_the_oldest_give_way() {
        let mut all = [inventory(1, "10 30 40 50"), inventory(2, "10c 30c 5")];
        assert_eq!(steps(2, &all, 18, 0), "+50+40-10");
        assert_eq!(steps(2, &all, 0, 0), "-30-10");
        all[0].files[3].bytes = 19;
        assert_eq!(steps(2, &all, 18, 0), "+40", "one that never fits pushes no other out");
    }

    #[test]
    fn only_a_copy_whose_original_is_in_sight_gives_way() {
        let shared = [inventory(1, "10 20 30f"), inventory(2, "10s 20s 30f")];
        assert_eq!(steps(2, &shared, 0, 9), "");
        let original_is_lost = [inventory(2, "10c 20c"), inventory(3, "10c 20s")];
        assert_eq!([2, 3].map(|own| steps(own, &original_is_lost, 0, 9)), ["", ""]);
    }
}
