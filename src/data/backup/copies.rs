//! Decides which of the other servers' backups this server copies, so that every backup survives
//! the loss of a card.
//!
//! A backup that exists on only one server is copied by the next server with enough space, in the
//! order of their ids. If that server fails to copy it for any reason, the one after it takes over.
//! All servers decide from the same lists; if their lists differ briefly, the result is one extra
//! copy.
//!
//! # Invariants
//!
//! - Copies use no more space than `backup-copies` allows. The oldest are deleted first, except
//!   for one that nothing in its place continues.
//! - Only a copy is deleted for that reason, and only while the server that made the backup lists
//!   the original. A copy without an original may be all that is left of a backup, and is not
//!   counted.

use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::NodeId;

use super::copy_list::COPIES_MAX;
use super::places::ServerBackups;
use super::retention::{self, Deletable};

/// The copies that this server should fetch and delete.
#[derive(Debug, Default, PartialEq)]
pub(super) struct CopyPlan<'a> {
    /// The backups to fetch, each with the server that has it.
    pub(super) fetch: Vec<(NodeId, &'a BackupFile)>,
    /// The local copies to delete.
    pub(super) delete: Vec<Deletable<'a>>,
}

/// Returns this cluster's backups that exist on only one server.
pub(super) fn lone(all: &[ServerBackups]) -> impl Iterator<Item = (NodeId, &BackupFile)> {
    let holders = |name: &str| {
        all.iter().filter(|one| one.files.iter().any(|file| file.name == name)).count()
    };
    let files = all.iter().flat_map(|one| one.files.iter().map(|file| (one.server, file)));
    files.filter(move |(_, file)| file.ours() && holders(&file.name) == 1)
}

/// Returns how many servers are ahead of `own` in the order for copying `file`, or `None` if `own`
/// cannot copy it.
fn position(
    own: NodeId,
    holder: NodeId,
    file: &BackupFile,
    all: &[ServerBackups],
) -> Option<usize> {
    let able = all.iter().filter(|one| file.bytes <= one.available_bytes);
    let mut ring: Vec<NodeId> = able.map(|one| one.server).filter(|id| *id != holder).collect();
    ring.sort_by_key(|id| (*id < holder, *id));
    ring.iter().position(|id| *id == own)
}

/// Plans the copies of the server `own`.
///
/// `all` holds the reachable servers, including `own`, and `quota_bytes` is the value of
/// `backup-copies`. `missed` returns how many servers have had their chance to copy a backup since
/// it was first seen without a copy.
pub(super) fn plan(
    own: NodeId,
    all: &[ServerBackups],
    quota_bytes: u64,
    missed: impl Fn(&str) -> usize,
) -> CopyPlan<'_> {
    let Some(local) = all.iter().find(|backups| backups.server == own) else {
        return CopyPlan::default();
    };

    let existing = local.files.iter().filter(|file| file.copy && has_original(own, file, all));
    let wanted = lone(all).filter(|(holder, file)| {
        position(own, *holder, file, all).is_some_and(|position| position <= missed(&file.name))
    });
    let mut newest_first: Vec<_> = existing.map(|file| (own, file)).chain(wanted).collect();
    newest_first.sort_by_key(|(_, file)| std::cmp::Reverse(retention::order(file)));

    let mut plan = CopyPlan::default();
    let mut free_bytes = quota_bytes;
    let mut count = 0;
    for (holder, file) in newest_first {
        let fits = file.bytes <= free_bytes && count < COPIES_MAX;
        if fits {
            free_bytes -= file.bytes;
            count += 1;
            if holder != own {
                plan.fetch.push((holder, file));
            }
        } else if holder == own {
            plan.delete.extend(Deletable::over_quota(file, local.place(all)));
        }
    }
    plan
}

/// Returns whether a server other than `own` lists the original of a copy.
fn has_original(own: NodeId, copy: &BackupFile, all: &[ServerBackups]) -> bool {
    all.iter()
        .filter(|backups| backups.server != own)
        .flat_map(|backups| &backups.files)
        .any(|file| file.original && file.name == copy.name && file.bytes == copy.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an inventory of 6-byte files named by their serial. The suffix `c` marks a copy, `f`
    /// a foreign file, and `s` a file that another server wrote to a shared directory.
    fn inventory(server: u64, files: &str) -> ServerBackups {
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
        ServerBackups {
            server: NodeId::new(server),
            files,
            available_bytes: 100,
            retention: [(super::super::places::CARDS.to_owned(), 5)].into(),
        }
    }

    /// Formats a server's plan, with `+` for a fetch and `-` for a deletion.
    fn steps(own: u64, all: &[ServerBackups], quota_bytes: u64, missed: usize) -> String {
        let plan = plan(NodeId::new(own), all, quota_bytes, |_| missed);
        let fetch = plan.fetch.iter().map(|(_, file)| format!("+{}", file.name));
        fetch.chain(plan.delete.iter().map(|file| format!("-{}", file.file().name))).collect()
    }

    #[test]
    fn next_server_copies_a_backup_that_has_no_copy() {
        let all = [inventory(1, "10 20 25f"), inventory(2, "10c"), inventory(3, "30")];
        assert_eq!([1, 2, 3].map(|own| steps(own, &all, 100, 0)), ["+30", "+20", ""]);
        assert_eq!(steps(1, &all[..1], 100, 9), "", "alone");
    }

    #[test]
    fn server_without_space_is_skipped_immediately_and_an_idle_one_after_a_delay() {
        let mut all = [inventory(1, ""), inventory(2, "10"), inventory(3, "")];
        assert_eq!([0, 1].map(|missed| steps(1, &all, 100, missed)), ["", "+10"]);
        all[2].available_bytes = 5;
        assert_eq!([1, 3].map(|own| steps(own, &all, 100, 0)), ["+10", ""]);
    }

    #[test]
    fn copies_stay_within_the_limit_and_the_oldest_are_deleted_first() {
        let mut all = [inventory(1, "10 30 40 50"), inventory(2, "10c 30c 5")];
        assert_eq!(steps(2, &all, 18, 0), "+50+40-10");
        assert_eq!(steps(2, &all, 0, 0), "-30-10");
        all[0].files[3].bytes = 19;
        assert_eq!(
            steps(2, &all, 18, 0),
            "+40",
            "a backup that is too large displaces no other copy"
        );
    }

    #[test]
    fn copy_is_deleted_only_while_its_original_is_listed() {
        let shared = [inventory(1, "10 20 30f"), inventory(2, "10s 20s 30f")];
        assert_eq!(steps(2, &shared, 0, 9), "");
        let original_is_lost = [inventory(2, "10c 20c"), inventory(3, "10c 20s")];
        assert_eq!([2, 3].map(|own| steps(own, &original_is_lost, 0, 9)), ["", ""]);
    }
}
