//! Stores the measured rounds, and generates the table and the plot.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::scenario::Round;
use super::servers::Datastore;
use crate::measures::median;
use crate::plot::{Plot, Scale};

/// The case whose first round is plotted, and the columns.
const PLOTTED: &str = "typical-a1/pause-leader-12s";
const SUBJECTS: [&str; 2] = [Datastore::Etcd.name(), Datastore::Ours.name()];

/// The rows of each scenario: name prefix, heading, measure, and decimal places.
const ROWS: &[(&str, &str, &str, usize)] = &[
    ("idle", "KB a second to a card", "card_kb_s", 1),
    ("idle", "memory of a server, MiB", "rss_mib", 0),
    ("idle", "processor time of a server, % of a core", "cpu_percent", 1),
    ("series", "seconds for 200 objects", "seconds", 1),
    ("steady", "p50, ms", "p50_ms", 0),
    ("steady", "p99, ms", "p99_ms", 0),
    ("long", "p50, ms", "p50_ms", 0),
    ("long", "p99, ms", "p99_ms", 0),
    ("steady", "KB a second to a card", "card_kb_s", 0),
    ("steady", "memory of a server, MiB", "rss_mib", 0),
    ("steady", "processor time of a server, % of a core", "cpu_percent", 1),
    ("beside", "p50, ms", "p50_ms", 0),
    ("beside", "p99, ms", "p99_ms", 0),
    ("beside-pull", "the pull, MB a second", "neighbour", 1),
    ("beside-database", "the database, commits a second", "neighbour", 0),
    ("beside-reader", "the reader, MB a second", "neighbour", 1),
    ("pause", "writes", "writes", 0),
    ("pause", "slowest write that succeeded, ms", "max_ms", 0),
    ("", "failed writes", "failed", 0),
    ("", "exits of K3s", "exits", 0),
];

/// The last rounds of each case.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Results {
    /// The set-up of the rounds that this run adds.
    #[serde(skip)]
    set_up: String,
    /// The rounds by case, then by subject.
    cases: BTreeMap<String, BTreeMap<String, Vec<Round>>>,
}

impl Results {
    /// Loads the results of earlier runs from a directory.
    pub fn resume(directory: &Path, set_up: String) -> Self {
        let text = fs::read_to_string(directory.join("k3s.json")).unwrap_or_default();
        Self { set_up, ..serde_json::from_str(&text).unwrap_or_default() }
    }

    /// Returns the number of rounds with the current set-up.
    pub fn fresh_rounds(&self, case: &str, subject: &str) -> usize {
        self.rounds(case, subject).iter().filter(|round| round.set_up == self.set_up).count()
    }

    fn rounds(&self, case: &str, subject: &str) -> &[Round] {
        self.cases.get(case).and_then(|case| case.get(subject)).map_or(&[], Vec::as_slice)
    }

    pub fn add(&mut self, case: &str, subject: &str, mut round: Round) {
        let rounds = self.cases.entry(case.into()).or_default().entry(subject.into()).or_default();
        rounds.retain(|earlier| earlier.set_up == self.set_up);
        round.set_up.clone_from(&self.set_up);
        if case != PLOTTED || !rounds.is_empty() {
            round.writes.clear();
        }
        rounds.push(round);
    }

    /// Formats the median of the rounds, with their range.
    fn cell(&self, case: &str, subject: &str, measure: &str, digits: usize) -> String {
        let rounds = self.rounds(case, subject).iter();
        let values: Vec<f64> =
            rounds.filter_map(|one| one.measures.get(measure)).copied().collect();
        let ends = [f64::min, f64::max].map(|pick| values.iter().copied().reduce(pick));
        let [Some(low), Some(high)] = ends.map(|end| end.map(|end| format!("{end:.digits$}")))
        else {
            return String::new();
        };
        if low == high { low } else { format!("{:.digits$} ({low} to {high})", median(values)) }
    }

    pub fn table(&self) -> String {
        let mut table =
            "| case | | rounds | embedded etcd | with our leases | k3s-server |\n".to_owned();
        table.push_str("|---|---|---|---:|---:|---:|\n");
        for case in self.cases.keys() {
            let (_, scenario) = case.rsplit_once('/').unwrap_or_default();
            let columns = Datastore::ALL.map(Datastore::name);
            let rounds = columns.map(|subject| self.rounds(case, subject).len().to_string());
            let rounds = rounds.join(", ");
            for (of, heading, measure, digits) in ROWS {
                let cells = columns.map(|subject| self.cell(case, subject, measure, *digits));
                let is_shown = !of.is_empty()
                    || ["pause", "beside"].iter().any(|of| scenario.starts_with(of))
                    || cells.iter().any(|cell| !["", "0"].contains(&&**cell));
                if scenario.starts_with(of) && is_shown {
                    let cells = cells.join(" | ");
                    let _ = writeln!(table, "| {case} | {heading} | {rounds} | {cells} |");
                }
            }
        }
        table
    }

    fn plot(&self) -> Option<String> {
        let title = "30 writes a second through Kubernetes; the card of the datastore's leader pauses from 2 to 14 s";
        let mut plot = Plot::new(title, "when the write began, s", "ms", Scale::Logarithmic);
        let mut failed = Vec::new();
        for subject in SUBJECTS {
            let mut good = Vec::new();
            for (began, took, succeeded) in &self.rounds(PLOTTED, subject).first()?.writes {
                let points = if *succeeded { &mut good } else { &mut failed };
                points.push((f64::from(*began) / 1e3, f64::from(*took).max(1.0)));
            }
            plot.dots(subject, &good);
        }
        let only_etcd_failed =
            self.rounds(PLOTTED, SUBJECTS[1])[0].writes.iter().all(|write| write.2);
        plot.dots(if only_etcd_failed { "failed on etcd" } else { "failed" }, &failed);
        Some(plot.svg())
    }

    pub fn write(&self, directory: &Path, heading: &str) -> Result<(), Box<dyn Error>> {
        fs::create_dir_all(directory)?;
        fs::write(directory.join("k3s.json"), serde_json::to_string(self)? + "\n")?;
        fs::write(directory.join("k3s.md"), format!("{heading}\n{}", self.table()))?;
        self.plot().map_or(Ok(()), |plot| fs::write(directory.join("k3s.svg"), plot))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_of_another_set_up_replace_those_of_their_case_and_are_shown_with_their_range() {
        let directory = std::env::temp_dir().join(format!("bench-k3s-{}", std::process::id()));
        let mut results = Results::resume(&directory, "one".to_owned());
        for (subject, seconds) in [("etcd", 9.0), ("etcd", 3.0), ("etcd", 4.0), ("k3s-server", 2.0)]
        {
            let measures = [("seconds", seconds), ("failed", 0.0), ("exits", 0.0)];
            let measures = measures.map(|(name, value)| (name.to_owned(), value)).into();
            results.add("worn/series", subject, Round { measures, ..Round::default() });
        }
        results.write(&directory, "").unwrap();

        let [same, mut other] =
            ["one", "two"].map(|set_up| Results::resume(&directory, set_up.into()));
        fs::remove_dir_all(directory).unwrap();

        let rows: Vec<_> = same.table().lines().skip(2).map(str::to_owned).collect();
        assert_eq!(
            rows,
            ["| worn/series | seconds for 200 objects | 3, 0, 1 | 4.0 (3.0 to 9.0) |  | 2.0 |"]
        );
        assert_eq!([&same, &other].map(|it| it.fresh_rounds("worn/series", "etcd")), [3, 0]);
        other.add("worn/series", "etcd", Round::default());
        assert_eq!(SUBJECTS.map(|subject| other.rounds("worn/series", subject).len()), [1, 1]);
    }
}
