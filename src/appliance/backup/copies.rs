//! Decides which backups of the others this server copies: a backup on the card that dies is none.
//!
//! A backup that only one server has is copied by the next one, in the order of their ids. All
//! servers decide by the same lists, so nobody has to be told; if two lists differ for a moment,
//! there is a copy too many.
//!
//! # Invariants
//!
//! - Copies take no more room than `backup-copies` says: the oldest go first.
//! - What this server has made itself is no copy, and is not touched here.

use std::collections::BTreeSet;

use super::service::Inventory;
use crate::backup::retention;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::NodeId;

/// What to do about copies.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan<'a> {
    /// To be fetched, and who has it.
    pub(super) fetch: Vec<(NodeId, &'a BackupFile)>,
    /// To be removed here.
    pub(super) remove: Vec<&'a str>,
}

/// `own` is this server, called `name`; `members` are the names of all; `shelves` are those of all
/// servers that answer.
pub(super) fn plan<'a>(
    own: NodeId,
    name: &str,
    members: &BTreeSet<String>,
    shelves: &'a [Inventory],
    room: u64,
) -> Plan<'a> {
    let servers: BTreeSet<NodeId> = shelves.iter().map(|inventory| inventory.server).collect();
    let holders = |file: &BackupFile| {
        let has =
            |inventory: &&Inventory| inventory.files.iter().any(|other| other.name == file.name);
        shelves.iter().filter(has).count()
    };
    // The one after the last is the first.
    let next = |holder: NodeId| {
        let later = servers.range(holder..).nth(1);
        later.or_else(|| servers.first()).copied()
    };
    let mut copies: Vec<(NodeId, &BackupFile)> = Vec::new();
    for inventory in shelves {
        let is_ours = |file: &&BackupFile| {
            if inventory.server == own {
                retention::maker(&file.name, members) != Some(name)
            } else {
                holders(file) == 1 && next(inventory.server) == Some(own)
            }
        };
        copies.extend(inventory.files.iter().filter(is_ours).map(|file| (inventory.server, file)));
    }
    copies.sort_by(|(_, a), (_, b)| (b.made, &b.name).cmp(&(a.made, &a.name)));
    let (mut plan, mut used) = (Plan::default(), 0_u64);
    for (server, file) in copies {
        used = used.saturating_add(file.bytes);
        match (used <= room, server == own) {
            (true, false) => plan.fetch.push((server, file)),
            (false, true) => plan.remove.push(&file.name),
            (true, true) | (false, false) => {}
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inventory(server: u64, files: &[(&str, u64, i64)]) -> Inventory {
        let file = |(name, bytes, made): &(&str, u64, i64)| BackupFile {
            name: (*name).to_owned(),
            bytes: *bytes,
            made: *made,
            ..BackupFile::default()
        };
        Inventory { server: NodeId::new(server), files: files.iter().map(file).collect() }
    }

    fn names(own: u64, name: &str, shelves: &[Inventory], room: u64) -> (Vec<String>, Vec<String>) {
        let members = ["a", "b", "c", "my-b"].map(str::to_owned).into();
        let plan = plan(NodeId::new(own), name, &members, shelves, room);
        let fetch = plan.fetch.iter().map(|(_, file)| file.name.clone()).collect();
        (fetch, plan.remove.iter().map(|name| (*name).to_owned()).collect())
    }

    #[test]
    fn the_next_server_copies_what_only_one_has() {
        let all = [
            inventory(1, &[("s-a-10", 5, 10), ("s-a-20", 5, 20)]),
            inventory(2, &[("s-a-10", 5, 10)]),
            inventory(3, &[("s-c-30", 5, 30)]),
        ];
        assert_eq!(names(2, "b", &all, 100).0, ["s-a-20"]);
        assert_eq!(names(3, "c", &all, 100).0, [""; 0]);
        assert_eq!(names(1, "a", &all, 100).0, ["s-c-30"], "the last one's next is the first");
        assert_eq!(names(1, "a", &all[..1], 100), (vec![], vec![]), "alone");
    }

    #[test]
    fn copies_stay_within_their_room_and_the_oldest_give_way() {
        let all = [
            inventory(1, &[("s-a-40", 6, 40), ("s-a-50", 6, 50)]),
            inventory(2, &[("s-a-10", 6, 10), ("s-a-30", 6, 30), ("s-b-5", 60, 5)]),
        ];
        let (fetch, remove) = names(2, "b", &all, 18);
        assert_eq!(
            (fetch, remove),
            (vec!["s-a-50".into(), "s-a-40".into()], vec!["s-a-10".into()])
        );
        assert_eq!(names(2, "b", &all, 0).0, [""; 0]);
        let copy_of_a_longer_name = [inventory(2, &[("s-my-b-10", 6, 10), ("s-b-5", 6, 5)])];
        assert_eq!(names(2, "b", &copy_of_a_longer_name, 0).1, ["s-my-b-10"]);
    }
}
