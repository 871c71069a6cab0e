//! Parses the annotations with which an owner controls the backups of one volume.
//!
//! An invalid annotation is reported, and gets the meaning that cannot harm the data or the app:
//! the volume is copied whole, and its pods are not paused.

use std::collections::BTreeMap;

/// With `false`, excludes a volume. With `true`, includes one that is not copied by default.
pub const BACKUP: &str = "k3s-server.io/backup";

/// With `false`, forbids pausing the pods that use the claim.
pub const PAUSE: &str = "k3s-server.io/backup-pause";

/// The paths that are left out, separated by commas or line breaks.
pub const EXCLUDE: &str = "k3s-server.io/backup-exclude";

/// With `true`, allows copies of an encrypted volume on cards. [`BACKUP`] does not, because a
/// volume that was made by hand needs that for any copy.
pub const PLAIN_CARDS: &str = "k3s-server.io/backup-allow-plain-cards";

/// The size limit of [`EXCLUDE`]. Jobs carry the patterns, and restic gets them as arguments.
const EXCLUDE_BYTES_MAX: usize = 16 << 10;

/// An annotation that cannot be used as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidAnnotation {
    /// The arguments that name the annotated object for `kubectl`.
    pub object: String,
    /// The annotation's name.
    pub key: String,
    /// What was found and what was expected.
    pub reason: String,
}

/// The meaning of the annotations of a volume and its claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupAnnotations {
    /// The value of [`BACKUP`], if there is a valid one.
    pub is_included: Option<bool>,
    /// Whether the pods must not be paused.
    pub is_pause_forbidden: bool,
    /// The value of [`PLAIN_CARDS`].
    pub are_plain_cards_allowed: bool,
    /// The valid patterns, relative to the volume's directory.
    pub excludes: Vec<String>,
    /// The annotations that are wrong.
    pub invalid: Vec<InvalidAnnotation>,
}

impl BackupAnnotations {
    /// Applies the annotations of one object. Each replaces that of an earlier object.
    pub fn apply(&mut self, object: &str, annotations: &BTreeMap<String, String>) {
        for (key, value) in &about_backups(annotations) {
            if let Err(reason) = self.set(key, value) {
                let object = object.to_owned();
                let key = key.clone();
                self.invalid.push(InvalidAnnotation { object, key, reason });
            }
        }
    }

    /// Applies the annotations of a deleted claim. These cannot be changed any more, so a wrong one
    /// is not reported, and the volume's own [`BACKUP`] takes precedence.
    pub fn apply_remembered(&mut self, annotations: &BTreeMap<String, String>) {
        let own = self.is_included;
        annotations.iter().for_each(|(key, value)| drop(self.set(key, value)));
        self.is_included = own.or(self.is_included);
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            BACKUP => self.is_included = Some(boolean(value)?),
            PAUSE => {
                self.is_pause_forbidden = true;
                self.is_pause_forbidden = !boolean(value)?;
            }
            PLAIN_CARDS => {
                self.are_plain_cards_allowed = false;
                self.are_plain_cards_allowed = boolean(value)?;
            }
            EXCLUDE if value.len() > EXCLUDE_BYTES_MAX => {
                return Err("found more than 16 KiB, expected at most that".to_owned());
            }
            EXCLUDE => {
                let entries = value.split([',', '\n']).map(str::trim).filter(|it| !it.is_empty());
                let patterns: Vec<_> = entries.map(pattern).collect();
                self.excludes = patterns.iter().flatten().cloned().collect();
                patterns.into_iter().try_for_each(|pattern| pattern.map(drop))?;
            }
            _ => {
                return Err(format!(
                    "the known names are {BACKUP}, {PAUSE}, {EXCLUDE} and {PLAIN_CARDS}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns an object's annotations on backups, in a bounded size and with the same meaning. Of the
/// unknown ones, only the first remains.
pub fn about_backups(annotations: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut has_unknown = false;

    for (key, value) in annotations.iter().filter(|(key, _)| key.starts_with(BACKUP)) {
        if [BACKUP, PAUSE, EXCLUDE, PLAIN_CARDS].contains(&key.as_str()) {
            let end = value.ceil_char_boundary(EXCLUDE_BYTES_MAX + 1);
            found.insert(key.clone(), value[..end].to_owned());
        } else if !has_unknown {
            has_unknown = true;
            found.insert(key.clone(), shortened(value));
        }
    }
    found
}

fn boolean(value: &str) -> Result<bool, String> {
    let found = || format!("found {:?}, expected \"true\" or \"false\"", shortened(value));
    value.trim().to_ascii_lowercase().parse().map_err(|_| found())
}

fn shortened(text: &str) -> String {
    format!("{text:.60}")
}

/// Returns a pattern without empty and `.` components.
fn pattern(text: &str) -> Result<String, String> {
    let names: Vec<_> = text.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    let has_syntax = text.starts_with('!')
        || text.chars().any(|it| it.is_control() || matches!(it, '\\' | '[' | '"' | '$'));
    // `*/*` leaves the files at the top, but `*` and `**/*` leave nothing.
    let is_all_stars = |name: &&&str| name.chars().all(|it| it == '*');
    let is_everything = names.iter().all(|name| is_all_stars(&name))
        && names.iter().filter(|name| **name != "**").count() <= 1;
    let expected = if has_syntax {
        "a path whose only special characters are * and ?"
    } else if names.contains(&"..") {
        "a path inside the volume"
    } else if is_everything {
        "a part of the volume"
    } else {
        return Ok(names.join("/"));
    };
    Err(format!("found {:?}, expected {expected}", shortened(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(key: &str, value: &str) -> BackupAnnotations {
        let mut parsed = BackupAnnotations::default();
        parsed.apply("pvc a", &[(key.to_owned(), value.to_owned())].into());
        parsed
    }

    #[test]
    fn valid_values_are_normalized() {
        assert_eq!(parsed(BACKUP, "False").is_included, Some(false));
        assert_eq!(
            [" true", "false"].map(|it| parsed(PAUSE, it).is_pause_forbidden),
            [false, true]
        );
        let paths = parsed(EXCLUDE, "/cache/, ./logs/*.log\n**/Media Cache,\n");
        assert_eq!(paths.excludes, ["cache", "logs/*.log", "**/Media Cache"]);
        assert_eq!(paths.invalid, []);
        assert_eq!(parsed("backup.velero.io/backup-volumes", "a"), BackupAnnotations::default());
    }

    #[test]
    fn invalid_values_are_reported_and_neither_lose_data_nor_pause_the_app() {
        let patterns = ["/", ".", "*", "**/*", "a/../..", "!keep", "[\"a\"]", "$HOME", "a\0"];
        let others =
            [(BACKUP, "no"), (BACKUP, ""), (PAUSE, "never"), ("k3s-server.io/backups", "")];
        for (key, value) in patterns.map(|it| (EXCLUDE, it)).into_iter().chain(others) {
            let found = parsed(key, value);
            assert_eq!((found.invalid.len(), found.is_included), (1, None), "{key}={value}");
            assert_eq!((found.excludes.len(), found.is_pause_forbidden), (0, key == PAUSE));
        }
        let mixed = parsed(EXCLUDE, "../a, cache");
        assert_eq!((mixed.excludes, mixed.invalid.len()), (vec!["cache".to_owned()], 1));
    }
}
