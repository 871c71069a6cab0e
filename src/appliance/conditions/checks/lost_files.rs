//! Reports the small files that a server has rebuilt, from the damaged ones that it keeps.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use k3s_server_base::events::FAILING_CARD_REMEDY;
use k3s_server_base::formatting::one_line;
use k3s_server_base::layout::{DAMAGED, TLS};

/// The time for which a damaged file is reported. A board that was off for days rebuilds its files
/// before its clock is set.
const SHOWN_FOR_SECONDS: i64 = 7 * 86_400;

/// Returns the damaged files that were recently replaced in a data directory. May block.
pub(crate) fn recent(dir: &Path, wall: i64) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for directory in [dir.to_owned(), dir.join(TLS)] {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            // The rename has set the inode's change time.
            if entry.file_name().to_string_lossy().ends_with(DAMAGED)
                && entry.metadata().is_ok_and(|it| wall - it.ctime() < SHOWN_FOR_SECONDS)
            {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    files
}

/// Returns the warning about `files`, unless one of `others` already reports the card as damaged.
pub(crate) fn finding(name: &str, files: &[PathBuf], others: &[Finding]) -> Option<Finding> {
    if files.is_empty() || others.iter().any(|other| other.kind == Kind::CardDamaged) {
        return None;
    }

    let stems = files.iter().filter_map(|path| path.file_stem()?.to_str());
    let lost = one_line(&stems.collect::<Vec<_>>().join(", "));
    let sentence = format!("The card of {name} has lost data, and the server has rebuilt {lost}");
    let fix = format!(
        "{FAILING_CARD_REMEDY}; to keep the card, delete the files `*{DAMAGED}` and \
         `{TLS}/*{DAMAGED}` in the data directory of {name}"
    );
    Some(Finding::new(Kind::CardDamaged, sentence, &fix).with(Severity::Warning).on(name))
}
