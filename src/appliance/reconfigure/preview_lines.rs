//! The old and new values that the summary of `config apply` shows. They contain no secrets.

use k3s_server_k3s::shared_settings::entries::Entry;

/// The effect of an applied file on some entries of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The old values give way to the new ones. One of the two may be empty.
    Replaced { old: String, new: String },
    /// The list begins to extend the one in K3s' own files.
    GainsPlus,
    /// The board's files were edited, and a program has not yet restarted with them.
    Activated(String),
    /// The values stay, because they never came from the cluster's file.
    Kept(String),
    /// The board does not get these values of the file, which only other boards have ever had.
    Withheld(String),
    /// The values stay even with `--make-equal`.
    Pinned(String),
}

/// One effect, and the boards on which it occurs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SummaryLine {
    pub key: &'static str,
    pub effect: Effect,
    /// The drop-ins that have the old values.
    pub dropins: Vec<String>,
    pub boards: Vec<String>,
}

/// The lines of a summary, in which boards with the same effect share a line.
#[derive(Debug, Default)]
pub struct SummaryLines(pub Vec<SummaryLine>);

impl SummaryLines {
    pub(super) fn add(&mut self, key: &'static str, effect: Effect, board: &str, old: &[Entry]) {
        let mut dropins: Vec<_> = old.iter().filter_map(|entry| entry.dropin.clone()).collect();
        dropins.dedup();

        let mut lines = self.0.iter_mut();
        match lines.find(|it| it.key == key && it.effect == effect && it.dropins == dropins) {
            Some(line) => line.boards.push(board.to_owned()),
            None => {
                self.0.push(SummaryLine { key, effect, dropins, boards: vec![board.to_owned()] })
            }
        }
    }
}

pub(super) fn shown(entries: &[Entry]) -> String {
    entries.iter().map(|entry| entry.shown.as_str()).collect::<Vec<_>>().join(", ")
}
