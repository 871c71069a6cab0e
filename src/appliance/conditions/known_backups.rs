//! Finds the newest backup that any server has reported, also if its servers are away. `status` and
//! the status page show it, together with the local server's own files.
//!
//! A responding server is the only source for its own files, so a deletion shows with its next
//! report. For a server that is away, every server passes on what it last knew.

use std::collections::BTreeSet;

use super::sections::{BackupSummary, BoardMeasurements};
use super::servers::BoardOverview;
use crate::boards::ReportedBoard;
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::node::BackupFile;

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
            backup.servers.retain(|holder| known.is_source_for(board, holder));
            if !backup.servers.is_empty() {
                known.reported.push(backup);
            }
        }

        known
    }

    /// Returns whether the report of `reporter` shows what `holder` has.
    fn is_source_for(&self, reporter: &BoardOverview, holder: &str) -> bool {
        let is_own_file = reporter.name == holder;
        let is_holder_away = self.away.contains(holder);
        if reporter.is_reachable() {
            is_own_file || is_holder_away
        } else {
            is_own_file && is_holder_away
        }
    }

    /// Returns the newest backup among the reported ones and `local`, which the caller knows from
    /// another source.
    pub fn newest<'a>(
        &'a self,
        local: impl IntoIterator<Item = &'a BackupSummary>,
    ) -> Option<NewestBackup> {
        let BackupSummary { name, made, bytes, servers, .. } =
            newest_of(self.reported.iter().chain(local))?;
        let (away, servers) = servers.into_iter().partition(|holder| self.away.contains(holder));

        Some(NewestBackup {
            is_in_s3: self.uploaded.contains(&name),
            name: one_line(&name),
            made,
            bytes,
            servers,
            away,
        })
    }

    /// Returns the newest reported backup, with only the responding servers that have it.
    pub(super) fn newest_with_responding_holders(&self) -> Option<BackupSummary> {
        let mut newest = newest_of(&self.reported)?;
        newest.servers.retain(|holder| !self.away.contains(holder));
        Some(newest)
    }

    pub(super) fn is_in_s3(&self, backup: &BackupSummary) -> bool {
        self.uploaded.contains(&backup.name)
    }

    /// Returns the backup for the report of a server whose newest file is `own`.
    pub(super) fn to_report(&self, own: Option<BackupSummary>) -> Option<BackupSummary> {
        let mut candidates = Vec::from_iter(own);
        for mut backup in self.reported.iter().cloned() {
            backup.servers.retain(|holder| self.away.contains(holder));
            if !backup.servers.is_empty() {
                candidates.push(backup);
            }
        }
        newest_of(&candidates)
    }
}

/// Returns the newest of `backups`, with the holders from all entries for that file.
fn newest_of<'a>(backups: impl IntoIterator<Item = &'a BackupSummary>) -> Option<BackupSummary> {
    let all = Vec::from_iter(backups);
    let newest = *all.iter().max_by_key(|backup| backup.order())?;

    let same_file = all.iter().filter(|backup| backup.name == newest.name);
    let holders: BTreeSet<_> = same_file.flat_map(|backup| &backup.servers).collect();
    let servers = holders.into_iter().map(|holder| one_line(holder)).collect();
    Some(BackupSummary { servers, ..newest.clone() })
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

        let summary = |file: &BackupFile| BackupSummary::of(file, name);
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
        BackupSummary { name: format!("backup-{made}"), made, serial: 0, bytes: 1, servers }
    }

    fn reporting(number: u64, backup: BackupSummary) -> ReportedBoard {
        board(number).with(&BoardMeasurements { backup: Some(backup), ..Default::default() })
    }

    /// Returns what is known if pi-1 reports `own`, and pi-2 reported `last` before it went away.
    fn known(own: BackupSummary, last: BackupSummary) -> KnownBackups {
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

    fn of_responding(backups: [BackupSummary; 2]) -> KnownBackups {
        let reports: Vec<_> = (1..).zip(backups).map(|(at, it)| reporting(at, it)).collect();
        let boards: Vec<_> = reports.iter().map(|report| BoardOverview::of(report, None)).collect();
        KnownBackups::of(&reports, &boards)
    }

    #[test]
    fn responding_server_is_the_only_source_for_its_files() {
        let known = of_responding([backup(2, &["pi-2"]), backup(1, &["pi-2"])]);
        assert_eq!(known.newest(None).unwrap().made, 1);
    }

    #[test]
    fn backup_from_a_clock_that_was_ahead_does_not_hide_a_later_one() {
        let ahead = BackupSummary { serial: 900, ..backup(900, &["pi-1"]) };
        let later = BackupSummary { serial: 901, ..backup(5, &["pi-2"]) };
        assert_eq!(of_responding([ahead, later]).newest(None).unwrap().made, 5);
    }

    #[test]
    fn server_passes_on_the_backup_of_a_server_that_is_away_but_not_its_own_deleted_one() {
        let known = known(backup(3, &["pi-1"]), backup(2, &["pi-2"]));
        let to_report = |own| known.to_report(Some(backup(own, &["pi-1"]))).unwrap();

        assert_eq!(to_report(3), backup(3, &["pi-1"]));
        assert_eq!(to_report(2), backup(2, &["pi-1", "pi-2"]));
        assert_eq!(to_report(1), backup(2, &["pi-2"]));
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
