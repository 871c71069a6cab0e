//! Changes a list to which several files contribute, and leaves each remaining item in its file.

use super::lines::{sets_key, take_successor, with_key, without_key};
use crate::existing_config::effective::texts;
use crate::shared_settings::entries::is_dropin;
use crate::shared_settings::shared_values;
use k3s_server_settings::config::{self, ConfigKey, EnvVariables, MergedSettings};

/// The name and the text of a file.
type NamedText = (String, String);

/// The contribution of one file to a list.
#[derive(Clone, PartialEq)]
struct ListPart {
    items: Vec<String>,
    /// Whether the file starts the list anew, with `key` instead of `key+`.
    replaces: bool,
}

impl ListPart {
    fn of(text: &str, key: &ConfigKey) -> Self {
        let layer = config::read_unnamed_layer(text.as_bytes()).0;
        let replaces = layer.assignments.iter().any(|it| it.key.name == key.name && !it.append);
        let settings = MergedSettings::merge(&[layer], &[], &EnvVariables::new());
        Self { items: texts(settings.items(key.name)), replaces }
    }

    fn written_into(&self, text: &str, key: &ConfigKey) -> Option<String> {
        if self.replaces {
            with_key(text, key.name, &self.items)
        } else if self.items.is_empty() {
            without_key(text, key.name)
        } else {
            with_key(text, &format!("{}+", key.name), &self.items)
        }
    }
}

/// Returns the files with these items of a list, or `None` if they cannot be edited that way. New
/// items go into the main file, unless a drop-in overrides its list.
pub(super) fn with_items(
    files: &[NamedText],
    key: &ConfigKey,
    values: &[String],
) -> Option<Vec<NamedText>> {
    let mut files = files.to_vec();
    if files.is_empty() {
        return None;
    }
    let mut parts: Vec<_> = files.iter().map(|(_, text)| ListPart::of(text, key)).collect();
    let first_in_force = parts.iter().rposition(|part| part.replaces).unwrap_or(0);
    let main = files.iter().position(|(name, _)| !is_dropin(name)).unwrap_or(0);
    let receiver = main.max(first_in_force);

    let present = items_of(&parts[first_in_force..]);
    let mut new_items = values.to_vec();
    new_items.retain(|value| !present.contains(value));

    for (index, part) in parts.iter_mut().enumerate() {
        for item in std::mem::take(&mut part.items) {
            let is_removed = present.contains(&item) && !values.contains(&item);
            if !is_removed {
                part.items.push(item);
            } else if index == receiver {
                part.items.extend(take_successor(key, &item, &mut new_items));
            }
        }
    }
    parts[receiver].items.extend(new_items);

    // A new list is written as `key+` wherever `key` would drop the items in K3s' own files.
    let is_new_list = files.iter().all(|(_, text)| !sets_key(text, key.name));
    if is_new_list && !shared_values::can_extend_k3s_list(key) {
        parts[receiver].replaces = true;
    }

    for ((_, text), part) in files.iter_mut().zip(&parts) {
        if *part != ListPart::of(text, key) {
            *text = part.written_into(text, key)?;
        }
    }
    Some(files)
}

fn items_of(parts: &[ListPart]) -> Vec<String> {
    parts.iter().flat_map(|part| part.items.clone()).collect()
}

/// Turns `key` into `key+` in the main file.
pub(super) fn add_plus(files: &mut [NamedText], key: &ConfigKey) -> Result<(), String> {
    for (name, text) in files.iter_mut().filter(|(name, _)| !is_dropin(name)) {
        let mut part = ListPart::of(text, key);
        if !part.replaces {
            continue;
        }

        part.replaces = false;
        let Some(edited) = part.written_into(text, key) else {
            return Err(format!("{name} cannot be edited by line; write `{}+` there", key.name));
        };
        *text = edited;
    }
    Ok(())
}
