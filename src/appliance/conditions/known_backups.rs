//! Finds the newest backup that any server has reported, also if its servers are away. `status` and
//! the status page show it, together with the local server's own files.

use std::collections::BTreeSet;

use k3s_server_base::proto::node::BackupFile;

use super::formatting::one_line;
use super::sections::{BackupSummary, BoardMeasurements};
use super::servers::BoardOverview;
use crate::boards::ReportedBoard;

/// The backups in the last report of every server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownBackups {
    reported: Vec<BackupSummary>,
    /// The names of the backups that were uploaded to S3.
    uploaded: BTreeSet<String>,
    /// The names of the servers that are not responding.
    away: BTreeSet<String>,
}

/// The newest known backup, and the places that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewestBackup {
    pub name: String,
    /// The creation time, in Unix seconds.
    pub made: i64,
    pub bytes: u64,
    /// The responding servers that have it.
    pub servers: BTreeSet<String>,
    /// The servers that had it when they last responded.
    pub away: BTreeSet<String>,
    pub is_in_s3: bool,
}

/// The backups in the local server's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnBackups {
    Listed {
        /// This cluster's backups, newest first.
        files: Vec<BackupSummary>,
        /// The number of backups that K3s or another cluster has made.
        foreign: usize,
    },
    /// The reason why the directory could not be listed.
    Unreadable(String),
}

impl KnownBackups {
    /// Collects the backups. `boards` has the same order as `reports`.
    pub(super) fn of(reports: &[ReportedBoard], boards: &[BoardOverview]) -> Self {
        let mut known = Self { away: names_away(boards), ..Self::default() };

        for (report, board) in reports.iter().zip(boards) {
            let Some(measurements) = report.shared_section::<BoardMeasurements>() else { continue };
            known.uploaded.extend(measurements.in_s3.clone());

            let Some(mut backup) = measurements.backup.clone() else { continue };
            if !board.is_reachable() {
                // A responding server may have deleted its file since this report.
                backup.servers.retain(|server| known.away.contains(server));
            }
            if !backup.servers.is_empty() {
                known.reported.push(backup);
            }
        }

        known
    }

    /// Returns the newest backup among the reported ones and `local`, which the caller knows from
    /// another source.
    pub fn newest<'a>(
        &'a self,
        local: impl IntoIterator<Item = &'a BackupSummary>,
    ) -> Option<NewestBackup> {
        let all: Vec<_> = self.reported.iter().chain(local).collect();
        let newest = all.iter().max_by_key(|backup| backup.made)?;

        let same_file = all.iter().filter(|backup| backup.name == newest.name);
        let holders = same_file.flat_map(|backup| backup.servers.iter().map(|it| one_line(it)));
        let (away, servers) = holders.partition(|holder| self.away.contains(holder));

        Some(NewestBackup {
            name: one_line(&newest.name),
            made: newest.made,
            bytes: newest.bytes,
            servers,
            away,
            is_in_s3: self.uploaded.contains(&newest.name),
        })
    }
}

/// Returns the names under which no server responds. Two members share a name while a reinstalled
/// server replaces its previous member.
fn names_away(boards: &[BoardOverview]) -> BTreeSet<String> {
    let mut names: BTreeSet<_> = boards.iter().map(|board| board.name.clone()).collect();
    for board in boards.iter().filter(|board| board.is_reachable()) {
        names.remove(&board.name);
    }
    names
}

impl NewestBackup {
    /// Lists the places that have the backup, the reachable ones first.
    pub fn places(&self) -> String {
        let mut places: Vec<String> = self.servers.iter().cloned().collect();
        if self.is_in_s3 {
            places.push("S3".to_owned());
        }
        places.extend(self.away.iter().map(|server| format!("{server} (away)")));
        places.join(", ")
    }
}

impl OwnBackups {
    /// The most files that are named, which bounds the size of the output.
    pub const SHOWN_MAX: usize = 10;

    /// Converts the listing of the server `name`, which has the oldest file first.
    pub fn of(name: &str, listing: Result<Vec<BackupFile>, String>) -> Self {
        let files = match listing {
            Ok(files) => files,
            Err(error) => return Self::Unreadable(one_line(&error)),
        };

        let summary = |file: &BackupFile| BackupSummary {
            name: one_line(&file.name),
            made: file.made,
            bytes: file.bytes,
            servers: vec![name.to_owned()],
        };
        Self::Listed {
            files: files.iter().rev().filter(|file| file.ours()).map(summary).collect(),
            foreign: files.iter().filter(|file| !file.ours()).count(),
        }
    }

    /// Counts the files that are not named: the older ones, and those of other clusters.
    pub fn unnamed(&self) -> Vec<String> {
        let Self::Listed { files, foreign } = self else { return Vec::new() };
        let mut counts = Vec::new();
        if files.len() > Self::SHOWN_MAX {
            counts.push(format!("{} older ones", files.len() - Self::SHOWN_MAX));
        }
        if *foreign > 0 {
            counts.push(format!("{foreign} of K3s or of another cluster"));
        }
        counts
    }

    pub fn newest(&self) -> Option<&BackupSummary> {
        match self {
            Self::Listed { files, .. } => files.first(),
            Self::Unreadable(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::silence::UNREACHABLE;
    use crate::conditions::examples::board;

    fn backup(made: i64, servers: &[&str]) -> BackupSummary {
        let servers = servers.iter().map(|server| (*server).to_owned()).collect();
        BackupSummary { name: format!("backup-{made}"), made, bytes: 1, servers }
    }

    /// Returns what is known if pi-1 reports `own`, and pi-2 reported `last` before it went away.
    fn known(own: BackupSummary, last: BackupSummary) -> KnownBackups {
        let reporting = |number, backup| {
            board(number).with(&BoardMeasurements { backup: Some(backup), ..Default::default() })
        };
        let mut reports = [reporting(1, own), reporting(2, last)];
        reports[1].silent_for = UNREACHABLE;
        let boards = reports.each_ref().map(|report| BoardOverview::of(report, None));
        KnownBackups::of(&reports, &boards)
    }

    #[test]
    fn last_report_of_a_server_counts_only_for_the_holders_that_are_away() {
        for (own, last, made, places) in [
            (backup(1, &["pi-1"]), backup(2, &["pi-2"]), 2, "pi-2 (away)"),
            (backup(2, &["pi-1"]), backup(2, &["pi-2"]), 2, "pi-1, pi-2 (away)"),
            (backup(2, &["pi-2", "pi-1"]), backup(1, &["pi-2"]), 2, "pi-1, pi-2 (away)"),
            (backup(3, &["pi-1"]), backup(2, &["pi-2"]), 3, "pi-1"),
            (backup(1, &["pi-1"]), backup(2, &["pi-1"]), 1, "pi-1"),
        ] {
            let newest = known(own, last).newest(None).unwrap();
            assert_eq!((newest.made, newest.places().as_str()), (made, places));
        }
    }

    #[test]
    fn own_file_is_the_newest_without_any_report_unless_another_cluster_made_it() {
        let file = |made, is_ours| BackupFile { made, ours: Some(is_ours), ..Default::default() };
        let own = OwnBackups::of("pi-1", Ok(vec![file(1, true), file(2, true), file(3, false)]));

        let newest = KnownBackups::default().newest(own.newest()).unwrap();

        assert_eq!((newest.made, newest.places().as_str()), (2, "pi-1"));
        assert_eq!(own.unnamed(), ["1 of K3s or of another cluster"]);
    }
}
