//! Finds valid YAML that is not read as its author meant: a secret that is read as empty, and an
//! indented line that becomes a part of the value above it.

use super::key::ConfigKey;
use super::keys;
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind, Problems};
use super::scalar;
use super::yaml::{YamlEntry, YamlValue};

/// The number of an entry's lines that are searched for the start of a value.
const LINES_MAX: usize = 100;

const UNINDENT: &str = "begin each key in the first column, and write a space after its colon";

fn text_after_colon<'a>(entry: &YamlEntry, lines: &[&'a str]) -> Option<&'a str> {
    let line = lines.get(entry.position.line.checked_sub(1)?)?;
    Some(line.split_once(':')?.1.trim())
}

/// Reports a secret that is empty although text follows its colon, as in `token: #abc`.
pub(super) fn lost_secret(key: &ConfigKey, entry: &YamlEntry, lines: &[&str]) -> Option<Problem> {
    let YamlValue::One(value) = &entry.value else { return None };
    let is_empty = value.text.is_empty() || (!value.quoted && scalar::is_null(&value.text));
    if !key.is_secret() || !is_empty {
        return None;
    }

    // Another secret may be left empty on purpose, but an empty token is replaced by a random one.
    let typed = text_after_colon(entry, lines)?;
    let first_word = typed.split_whitespace().next()?;
    let is_lost = if first_word == "#" || scalar::is_null(first_word) {
        key.name == "token"
    } else {
        typed.starts_with(['#', '&', '!', '|', '>'])
    };
    if !is_lost {
        return None;
    }

    let what = format!("{} is empty, although text follows its colon", key.name);
    Some(
        Problem::warning(ProblemKind::LineIgnored, ValueOrigin::File(entry.position.clone()), what)
            .about(key.name)
            .found("text that YAML reads as a comment, an anchor or null")
            .expected("text in quotes")
            .fix(format!("put the value of `{}` in single quotes, or remove the line", key.name)),
    )
}

/// An unquoted value that continues on the next line, which may hold a secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoldedValue {
    key: &'static ConfigKey,
    origin: ValueOrigin,
    /// The value's first line, or `None` for a secret.
    first_line: Option<String>,
    /// The key that the continuation was meant to set.
    indented_key: Option<&'static ConfigKey>,
}

impl FoldedValue {
    /// Returns the first value of an entry that continues on another line.
    pub(super) fn find(key: &'static ConfigKey, entry: &YamlEntry, lines: &[&str]) -> Option<Self> {
        let values = match &entry.value {
            YamlValue::One(value) => std::slice::from_ref(value),
            YamlValue::List(values) => values.as_slice(),
            YamlValue::Mapping(_) | YamlValue::Unusable(_) => return None,
        };

        // The parser gives a value that it has joined the position of its key.
        for value in values.iter().filter(|value| value.position == entry.position) {
            for first_line in value_starts(entry, lines) {
                let Some(rest) = value.text.strip_prefix(first_line) else { continue };
                if !rest.starts_with(char::is_whitespace) {
                    continue;
                }

                return Some(Self {
                    key,
                    origin: ValueOrigin::File(entry.position.clone()),
                    first_line: if key.is_secret() { None } else { Some(first_line.to_owned()) },
                    indented_key: rest
                        .split_once(':')
                        .and_then(|(name, _)| keys::find(name.trim())),
                });
            }
        }
        None
    }

    /// Reports the continuation if it looks like a setting.
    pub(super) fn indented_setting(&self) -> Option<Problem> {
        let indented = self.indented_key?.name;
        let what = format!("the indented `{indented}` is read as a part of {}", self.key.name);
        let warning = Problem::warning(ProblemKind::LineIgnored, self.origin.clone(), what);
        Some(warning.about(self.key.name).fix(UNINDENT))
    }

    /// Returns the problems, of which those that quote this value show only its first line.
    pub(super) fn hide_continuation(&self, mut problems: Problems) -> Problems {
        let Some(first_line) = &self.first_line else { return problems };

        for problem in problems.iter_mut().filter(|it| it.origin == self.origin) {
            if problem.found.is_some() && problem.kind != ProblemKind::LineIgnored {
                *problem = problem
                    .clone()
                    .found(format!("{first_line} and the indented line below"))
                    .fix(UNINDENT);
            }
        }
        problems
    }
}

/// Returns the texts after an entry's colon and after the dashes of its list.
fn value_starts<'a>(entry: &YamlEntry, lines: &[&'a str]) -> Vec<&'a str> {
    let below = lines.iter().skip(entry.position.line).take(LINES_MAX);
    let items = below
        .take_while(|line| !line.starts_with(char::is_alphabetic))
        .filter_map(|line| line.trim().strip_prefix("- "));
    let starts = text_after_colon(entry, lines).into_iter().chain(items);
    starts.map(str::trim).filter(|text| !text.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::super::resolve_text;

    #[test]
    fn secret_that_is_read_as_empty_blocks_the_first_start() {
        for line in [
            "token: #marker",
            "token: &marker",
            "token: # marker",
            "t: ~",
            "token: |",
            "agent-token: #marker",
            "etcd-s3-secret-key: &marker",
        ] {
            let loaded =
                resolve_text(&format!("\u{feff}cluster-init: true\r\n{line}\r\n")).unwrap();

            assert!(loaded.config.first_start_errors().has_errors(), "{line}");
            assert!(!loaded.problems.to_string().contains("marker"), "{line}");
        }
    }

    #[test]
    fn quoted_or_deliberately_empty_secret_is_accepted() {
        for line in [
            "token: '#abc'",
            "token:",
            "token: '' # none",
            "token: # below\n  abc",
            "token: &name abc",
            "notify-url: # later",
            "agent-token: null",
        ] {
            assert_eq!(resolve_text(line).unwrap().problems.to_string(), "", "{line}");
        }
    }

    #[test]
    fn indented_secret_is_reported_and_not_repeated() {
        for above in [
            "node-name: pi-1",
            "cluster-init: true",
            "disable: traefik",
            "tls-san:\n- a\n- b",
            "etcd-s3-folder: a",
            "db-dir: data",
        ] {
            let problems = match resolve_text(&format!("{above}\n   token:marker,marker!\n")) {
                Ok(loaded) => loaded.problems.to_string(),
                Err(problems) => problems.to_string(),
            };

            assert!(problems.contains("`token`") && !problems.contains("marker"), "{problems}");
        }
    }
}
