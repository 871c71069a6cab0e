//! Matches the paths that a backup leaves out, and translates them into restic's patterns.

use std::path::{Component, Path};

use crate::model::snapshot_paths::{VOLUME, escape};

/// The pattern of the agent's own entries in a volume that is a mount point.
const OWN_ENTRIES: &str = ".k3s-server*";

/// The most bytes of one list of paths on a command line. Linux allows 2 MiB for all arguments, a
/// command has up to three lists, and escaping can double one.
const LIST_BYTES_MAX: usize = 512 << 10;

/// What is left of the limits for one list of paths on a command line.
pub(super) struct PathBudget {
    paths: usize,
    bytes: usize,
}

impl PathBudget {
    /// Returns the budget for so many paths. bubblewrap accepts 9,000 arguments in all.
    pub(super) const fn new(paths: usize) -> Self {
        Self { paths, bytes: LIST_BYTES_MAX }
    }

    /// Deducts these paths if all of them fit, and returns whether they do.
    pub(super) fn take(&mut self, paths: &[String]) -> bool {
        let bytes: usize = paths.iter().map(String::len).sum();
        if paths.len() > self.paths || bytes > self.bytes {
            return false;
        }
        self.paths -= paths.len();
        self.bytes -= bytes;
        true
    }
}

/// Patterns that start at the volume's directory. `*` and `?` match within a name, and `**` matches
/// any number of names.
#[derive(Clone, Debug)]
pub struct Excludes(Vec<Vec<String>>);

impl Excludes {
    /// Returns the operator's patterns together with that of the agent's own entries.
    pub fn new(patterns: &[String]) -> Self {
        let all = patterns.iter().map(String::as_str).chain([OWN_ENTRIES]);
        let names = |pattern: &str| -> Vec<String> {
            let parts = Path::new(pattern).components();
            let parts = parts.filter(|part| matches!(part, Component::Normal(_)));
            let mut names: Vec<_> =
                parts.map(|part| part.as_os_str().to_string_lossy().into_owned()).collect();
            // `cache/**` means the content of the directory, and keeps the directory itself.
            if let Some(last) = names.last_mut().filter(|last| *last == "**") {
                last.pop();
            }
            names
        };
        Self(all.map(names).filter(|names| !names.is_empty()).collect())
    }

    /// Returns whether a pattern matches this path. Its ancestors are not considered.
    pub(super) fn matches(&self, path: &Path) -> bool {
        let path = path.to_string_lossy();
        let names: Vec<&str> = path.split('/').collect();
        self.0.iter().any(|pattern| {
            wildcard(pattern, &names, &|part| part == "**", &|part, name| is_match(part, name))
        })
    }

    /// Returns the same patterns for restic's `--exclude`.
    pub fn for_restic(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|names| escape(&format!("/{VOLUME}/{}", names.join("/")), "\\[]"))
    }
}

fn is_match(pattern: &str, name: &str) -> bool {
    // This test spares most names of a scan the allocations below.
    let literal = pattern.split(['*', '?']).next().unwrap_or_default();
    if !name.starts_with(literal) {
        return false;
    }
    let pattern: Vec<_> = pattern.chars().collect();
    let name: Vec<_> = name.chars().collect();
    wildcard(&pattern, &name, &|c| *c == '*', &|c, found| *c == '?' || c == found)
}

/// Matches a sequence against a pattern in which a star stands for any number of elements.
fn wildcard<P, T>(
    pattern: &[P],
    text: &[T],
    is_star: &dyn Fn(&P) -> bool,
    is_same: &dyn Fn(&P, &T) -> bool,
) -> bool {
    let mut at = 0;
    let mut read = 0;
    let mut last_star = None;
    while let Some(element) = text.get(read) {
        match (pattern.get(at), last_star) {
            (Some(part), _) if is_star(part) => (at, last_star) = (at + 1, Some((at + 1, read))),
            (Some(part), _) if is_same(part, element) => (at, read) = (at + 1, read + 1),
            (_, Some((after, from))) => {
                at = after;
                read = from + 1;
                last_star = Some((after, from + 1));
            }
            (_, None) => return false,
        }
    }
    pattern[at..].iter().all(is_star)
}
