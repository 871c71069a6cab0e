//! Names the paths in a generation's snapshots, and writes them as restic's patterns.

/// The name of the volume's directory in both snapshots of a generation.
pub const VOLUME: &str = "volume";

pub(crate) fn escape(text: &str, special: &str) -> String {
    let escaped = |c| [special.contains(c).then_some('\\'), Some(c)];
    text.chars().flat_map(escaped).flatten().collect()
}

/// Returns the pattern for restic's `--exclude` that matches exactly this absolute path.
pub fn exclude_pattern(path: &str) -> String {
    escape(path, "\\[]*?")
}
