//! Keeps the entries whose keys the table lacks, because a newer K3s may know them.
//!
//! Nothing here can tell such a key from a mistake, so each one also has the warning of an unknown
//! key. The code that can ask the installed K3s withdraws that warning, and passes the key on.

use std::fmt;

use super::keys::{RETIRED, find_any};
use super::origin::TextPosition;
use super::yaml::{Scalar, YamlEntry, YamlValue};
use super::{misspelled_roles, scalar};

/// The longest name that is taken for a flag.
const NAME_BYTES_MAX: usize = 64;

/// A key that the table lacks, with its values.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlistedSetting {
    pub name: String,
    /// The values as K3s would read them. They may be secret.
    pub values: Vec<String>,
    /// Whether the values are appended to earlier ones (`key+`).
    pub append: bool,
    /// The position of every line that sets the key.
    pub positions: Vec<TextPosition>,
}

impl fmt::Debug for UnlistedSetting {
    /// Omits the values, which may be secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl UnlistedSetting {
    /// Returns the setting of an entry, if K3s could have such a flag and read such a value.
    pub(super) fn of(entry: &YamlEntry) -> Option<Self> {
        if !may_be_new_flag(&entry.name) {
            return None;
        }
        let scalars = match &entry.value {
            YamlValue::One(scalar) => std::slice::from_ref(scalar),
            YamlValue::List(scalars) => scalars.as_slice(),
            YamlValue::Mapping(_) | YamlValue::Unusable(_) => return None,
        };

        Some(Self {
            name: entry.name.clone(),
            values: scalars.iter().map(text_for_k3s).filter(|text| !text.is_empty()).collect(),
            append: entry.append,
            positions: vec![entry.position.clone()],
        })
    }

    /// Merges the lines of each key, as K3s does: a later line replaces the values or adds to them.
    pub fn merge<'a>(lines: impl IntoIterator<Item = &'a Self>) -> Vec<Self> {
        let mut merged: Vec<Self> = Vec::new();

        for line in lines {
            let Some(earlier) = merged.iter_mut().find(|it| it.name == line.name) else {
                merged.push(line.clone());
                continue;
            };
            if !line.append {
                earlier.values.clear();
                earlier.append = false;
            }
            earlier.values.extend_from_slice(&line.values);
            earlier.positions.extend_from_slice(&line.positions);
        }

        merged
    }
}

/// Returns whether a name that the table lacks could be a flag of a newer K3s.
pub fn may_be_new_flag(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let has_form = (2..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-');
    // `x-` keys hold YAML anchors, and with `help` K3s would print its help instead of starting.
    let is_reserved = name.starts_with("x-") || name == "help";
    let is_known = find_any(name).is_some() || RETIRED.iter().any(|(retired, _)| *retired == name);

    has_form && !is_reserved && !is_known && misspelled_roles::meant(name).is_none()
}

fn text_for_k3s(scalar: &Scalar) -> String {
    if scalar.quoted {
        return scalar.text.clone();
    }
    scalar::upstream_reading(&scalar.text).unwrap_or_else(|| scalar.text.clone())
}

#[cfg(test)]
mod tests {
    use super::super::resolve_text;

    fn unlisted(text: &str) -> Vec<String> {
        let config = resolve_text(text).unwrap().config;
        let settings = config.unlisted().iter();
        settings.map(|it| format!("{}={}", it.name, it.values.join(","))).collect()
    }

    #[test]
    fn lines_are_read_and_merged_as_in_k3s() {
        let file = "fast-start: yes\nzones: a\nzones: [b, 'no']\nzones+: c\ndebug: true\n";
        assert_eq!(unlisted(file), ["fast-start=true", "zones=b,no,c"]);
    }

    #[test]
    fn entry_that_cannot_be_a_new_flag_is_not_kept() {
        let file = "help: true\nx-common: 1\nno-deploy: traefik\nsever: pi-1\nFast_Start: 1\n\
                    '--zones': a\nnested: {a: 1}\n";
        assert_eq!(unlisted(file), [""; 0]);
    }
}
