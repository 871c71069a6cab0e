//! Changes keys in the operator's configuration, and leaves every other line as it is.
//!
//! # Invariants
//!
//! - A key is changed by one atomic write to the last file that sets it, so a power cut leaves
//!   either the old value or the new one.
//! - A file is written only if it reads back with the new value, with all other keys unchanged, and
//!   without a new error.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::existing_config::shared_values::{self, SharedValues};
use crate::storage::grant;
use k3s_server_settings::config::{
    self, Assignment, Config, ConfigKey, ConfigPaths, ConfigSources, EnvVariables, HostFacts,
    MergedSettings, Problems, SourceFile, keys, parse_text,
};

/// The drop-in that is used if the configuration cannot be edited by line, as with JSON.
const DROPIN: &str = "zz-cluster.yaml";

/// Returns the errors that would prevent a start with these files, each given as a name and a text.
pub fn problems_of(files: &[(String, String)]) -> Option<Problems> {
    let source = |(name, text): &(String, String)| SourceFile {
        name: name.clone(),
        bytes: text.clone().into(),
        mode: 0o600,
    };
    let request = ConfigSources {
        command_line: Vec::new(),
        environment: EnvVariables::new(),
        host: HostFacts { name: Some("board".to_owned()), ..HostFacts::default() },
        paths: ConfigPaths::default(),
    };
    config::resolve(&files.iter().map(source).collect::<Vec<_>>(), Problems::default(), &request)
        .err()
}

/// The names and texts of a board's configuration files, in the order in which they are read. Never
/// log them: they may contain secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigFiles(Vec<(String, String)>);

impl ConfigFiles {
    /// Reads the files from which `config` was loaded, and any that an edit has added since.
    pub fn read(config: &Config) -> io::Result<Self> {
        let mut names = config.files().to_vec();
        let added = fallback_file(&names);
        if !names.contains(&added) && Path::new(&added).exists() {
            names.push(added);
        }
        let read = |name: String| {
            let bytes = fs::read(&name).map_err(at(Path::new(&name)))?;
            let text = config::decode_text(&bytes)
                .map_err(|_| io::Error::other(format!("{name} is not text")))?;
            Ok((name, text.into_owned()))
        };
        names.into_iter().map(read).collect::<io::Result<_>>().map(Self)
    }

    fn merged(&self) -> MergedSettings {
        let layers: Vec<_> =
            self.0.iter().map(|(name, text)| config::read_layer(name, text.as_bytes()).0).collect();
        MergedSettings::merge(&layers, &[], &EnvVariables::new())
    }

    /// Returns the files with these values of shared keys. A key without values is removed, and the
    /// lines of a key that already has its values stay as they are. The lists in `appended` are
    /// written as `key+`.
    pub fn with_shared(&self, wanted: &SharedValues, appended: &[String]) -> Result<Self, String> {
        let merged = self.merged();
        let current = shared_values::of(&merged, false);
        let mut edited = self.clone();

        for (name, values) in wanted {
            if current.get(name).cloned().unwrap_or_default() == *values {
                continue;
            }
            let Some(key) = keys::find(name).filter(|key| shared_values::is_shared(key)) else {
                return Err(format!("a rollout cannot change {name} on this board"));
            };

            let mut values = values.clone();
            let items = merged.items(name).iter().map(|item| item.text.clone());
            values.extend(items.filter(|item| shared_values::is_of_one_board(key, item)));

            // `key+` extends the list in K3s' own file, which `key` would replace.
            let has_plus = appended.contains(name) || merged.is_only_appended(name);
            if values.is_empty() {
                edited.unset(key)?;
            } else if key.is_list() && !key.critical && has_plus {
                edited.set_appended(name, &values)?;
            } else {
                edited.set(name, &values)?;
            }
        }

        self.check(edited)
    }

    /// Returns the files without a key, or `None` if one of them cannot be edited by line.
    fn without(&self, key: &str) -> Option<Self> {
        let mut files = self.clone();
        for (_, text) in &mut files.0 {
            *text = without_key(text, key)?;
        }
        Some(files)
    }

    /// Removes a key from all files, or else overrides it with an empty value.
    fn unset(&mut self, key: &ConfigKey) -> Result<(), String> {
        match self.without(key.name) {
            Some(files) => *self = files,
            None if key.is_list() => self.set(key.name, &[])?,
            None => self.set(key.name, &[String::new()])?,
        }
        Ok(())
    }

    /// Writes a list as `key+`, unless its present lines cannot be removed.
    fn set_appended(&mut self, key: &str, values: &[String]) -> Result<(), String> {
        let Some(files) = self.without(key) else { return self.set(key, values) };
        *self = files;
        self.set(&format!("{key}+"), values)
    }

    fn set(&mut self, key: &str, values: &[String]) -> Result<(), String> {
        let edited = plan(&self.0, key, values)?;
        match self.0.iter_mut().find(|(name, _)| *name == edited.0) {
            Some(file) => *file = edited,
            None => self.0.push(edited),
        }
        Ok(())
    }

    /// Returns `edited`, unless it has an error that these files do not have.
    fn check(&self, edited: Self) -> Result<Self, String> {
        // If the files already had errors, those are due to missing variables or host addresses
        // here.
        match problems_of(&edited.0) {
            Some(problems) if problems_of(&self.0).is_none() => Err(problems.to_string()),
            Some(_) | None => Ok(edited),
        }
    }

    /// Writes the files that differ from `old`, and returns their paths. With `copy`, the old text
    /// stays beside each file, under that additional extension.
    pub fn replace(
        &self,
        config: &Config,
        old: &Self,
        copy: Option<&str>,
    ) -> io::Result<Vec<PathBuf>> {
        let mut changed = self.0.clone();
        changed.retain(|file| !old.0.contains(file));

        // An undo empties the drop-in that the undone edit has created.
        for (name, text) in &old.0 {
            if name.ends_with(DROPIN) && text_of(&self.0, name).is_none() && !text.is_empty() {
                changed.push((name.clone(), String::new()));
            }
        }

        let mut written = Vec::new();
        for (name, text) in changed {
            if let Some(extension) = copy
                && let Some(old_text) = text_of(&old.0, &name)
            {
                let path = Path::new(&name).with_added_extension(extension);
                replace(config, &path, old_text).map_err(at(&path))?;
            }

            // The path may be a link to a file that the operator keeps elsewhere.
            let path = fs::canonicalize(&name).unwrap_or_else(|_| name.into());
            replace(config, &path, &text).map_err(at(&path))?;
            written.push(path);
        }
        Ok(written)
    }
}

fn text_of<'a>(files: &'a [(String, String)], wanted: &str) -> Option<&'a str> {
    files.iter().find(|(name, _)| name == wanted).map(|(_, text)| text.as_str())
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Sets a key to these values, and returns the file that was changed.
pub fn set(config: &Config, key: &str, values: &[String]) -> io::Result<PathBuf> {
    let files = ConfigFiles::read(config)?;
    let mut edited = files.clone();
    let edited =
        edited.set(key, values).and_then(|()| files.check(edited)).map_err(io::Error::other)?;
    Ok(edited.replace(config, &files, None)?.pop().unwrap_or_default())
}

fn is_dropin(name: &str) -> bool {
    Path::new(name).parent().is_some_and(|dir| dir.extension() == Some("d".as_ref()))
}

/// Returns the file that takes a key if none of these files can.
fn fallback_file(names: &[String]) -> String {
    match (names.iter().find(|name| !is_dropin(name)), names.last()) {
        (Some(main), _) => format!("{main}.d/{DROPIN}"),
        (None, Some(last)) => Path::new(last).with_file_name(DROPIN).display().to_string(),
        (None, None) => keys::DEFAULT_FILE.to_owned(),
    }
}

/// Durably replaces a configuration file. The daemon can read the file, and other users cannot.
pub fn replace(config: &Config, path: &Path, text: &str) -> io::Result<()> {
    grant::file(config, path, text)
}

/// Returns the file to write and its new text.
fn plan(
    files: &[(String, String)],
    key: &str,
    values: &[String],
) -> Result<(String, String), String> {
    let main = files.iter().find(|(name, _)| !is_dropin(name));
    let preferred = files.iter().rfind(|(_, text)| sets_key(text, key)).or(main);
    if let Some((name, text)) = preferred
        && let Some(edited) = with_key(text, key, values)
    {
        return Ok((name.clone(), edited));
    }

    let names: Vec<_> = files.iter().map(|(name, _)| name.clone()).collect();
    let fallback = fallback_file(&names);
    let is_read_later = preferred.is_none_or(|(name, _)| !is_dropin(name) || *name < fallback);
    let text = text_of(files, &fallback).unwrap_or_default();
    if is_read_later && let Some(edited) = with_key(text, key, values) {
        return Ok((fallback, edited));
    }

    Err(format!("the lines that set `{key}` cannot be edited without changing other keys"))
}

fn sets_key(text: &str, key: &str) -> bool {
    assignments(text).unwrap_or_default().iter().any(|assignment| assignment.key.name == key)
}

fn assignments(text: &str) -> Option<Vec<Assignment>> {
    Some(parse_text("", text.as_bytes()).ok()?.0.assignments)
}

fn line(key: &str, values: &[String]) -> Option<String> {
    let word = |text: &String| {
        let is_bare = |c: char| c.is_ascii_lowercase() || c == '-';
        let is_word =
            text.starts_with(|c: char| c.is_ascii_lowercase()) && text.chars().all(is_bare);
        // A JSON string is also a valid YAML string.
        if is_word && config::upstream_reading(text).is_none() {
            text.clone()
        } else {
            serde_json::Value::from(&**text).to_string()
        }
    };
    let words = values.iter().map(word).collect::<Vec<_>>().join(", ");
    Some(if keys::find(key.trim_end_matches('+'))?.is_list() {
        format!("{key}: [{words}]")
    } else {
        format!("{key}: {words}")
    })
}

/// Replaces all lines that set the key with a single line. Returns `None` if that would change
/// another key.
pub fn with_key(text: &str, key: &str, values: &[String]) -> Option<String> {
    edit(text, key, Some(values))
}

/// Removes all lines that set the key. Returns `None` if that would change another key.
pub fn without_key(text: &str, key: &str) -> Option<String> {
    edit(text, key, None)
}

/// Replaces or removes the lines of a key. `written` may end with `+`.
fn edit(text: &str, written: &str, values: Option<&[String]>) -> Option<String> {
    let key = written.trim_end_matches('+');
    let before = assignments(text)?;
    if values.is_none() && !sets_key(text, key) {
        return Some(text.to_owned());
    }

    let ending = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let indent = " ".repeat(before.first().map_or(0, |first| first.position.column - 1));
    let mut new_line = match values {
        Some(values) => Some(format!("{indent}{}", line(written, values)?)),
        None => None,
    };

    // The new line takes the place of the key's last assignment, or else goes to the end.
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for assignment in before.iter().rev().filter(|it| it.key.name == key) {
        let first = assignment.position.line - 1;
        let last = first + continuation_count(lines.get(first + 1..)?, indent.len());
        lines.splice(first..=last, new_line.take());
    }
    lines.extend(new_line);
    let edited: String = lines.iter().map(|line| format!("{line}{ending}")).collect();

    let mut expected = meanings(&before);
    expected.retain(|meaning| meaning.key != key);
    if let Some(values) = values {
        expected.push(Meaning { key, appends: key != written, values: values.to_vec() });
    }
    let mut found = meanings(&assignments(&edited)?);
    found.sort_by_key(|meaning| meaning.key == key);
    if found == expected { Some(edited) } else { None }
}

/// Returns how many of the lines below a key belong to its value.
fn continuation_count(below: &[String], indent: usize) -> usize {
    let mut count = 0;
    for (index, line) in below.iter().enumerate() {
        if line.trim().is_empty() || line.trim().starts_with('#') {
            continue;
        }

        let rest = line.get(indent..).unwrap_or_default();
        if !rest.starts_with([' ', '\t', ']']) && !rest.starts_with("- ") {
            break;
        }
        count = index + 1;
    }
    count
}

/// An assignment without its position and spelling.
#[derive(PartialEq)]
struct Meaning<'a> {
    key: &'a str,
    appends: bool,
    values: Vec<String>,
}

fn meanings<'a>(assignments: &[Assignment]) -> Vec<Meaning<'a>> {
    let meaning = |assignment: &Assignment| Meaning {
        key: assignment.key.name,
        appends: assignment.append,
        values: assignment.items.iter().map(|item| item.text.clone()).collect(),
    };
    assignments.iter().map(meaning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(files: &[(&str, &str)], key: &str, values: &[&str]) -> Result<String, String> {
        let files: Vec<_> =
            files.iter().map(|(name, text)| ((*name).into(), (*text).into())).collect();
        let values: Vec<_> = values.iter().map(|value| (*value).to_owned()).collect();
        plan(&files, key, &values).map(|(name, text)| format!("{name}|{text}"))
    }

    #[test]
    fn lines_of_the_key_become_one_and_all_others_stay() {
        for (before, after) in [
            ("# mine\ndebug: true", "# mine\ndebug: true\n@\n"),
            ("disable: servicelb\n\n# next\ndebug: true\n", "@\n\n# next\ndebug: true\n"),
            ("disable:\n- servicelb\n# why\n- coredns\nunknown: 1\n", "@\nunknown: 1\n"),
            ("disable: [\n  servicelb,\n]\ndebug: true\n", "@\ndebug: true\n"),
            ("disable: coredns\ndebug: true\ndisable+: servicelb\n", "debug: true\n@\n"),
            ("---\r\n  disable: coredns\r\n  debug: true\r\n", "---\r\n  @\r\n  debug: true\r\n"),
        ] {
            let expected = format!("c|{}", after.replace('@', "disable: [traefik]"));
            assert_eq!(planned(&[("c", before)], "disable", &["traefik"]), Ok(expected));
        }
    }

    #[test]
    fn values_stay_text_and_an_empty_one_overrules_earlier_files() {
        for (key, values, line) in [
            ("disable", &[][..], "disable: []"),
            ("secrets-encryption", &["false"], "secrets-encryption: false"),
            ("system-default-registry", &[""], "system-default-registry: \"\""),
            ("token", &["123456789012"], "token: \"123456789012\""),
            ("token", &["a#b:\"c\"'d'{e}"], "token: \"a#b:\\\"c\\\"'d'{e}\""),
        ] {
            assert_eq!(planned(&[("c", "")], key, values), Ok(format!("c|{line}\n")));
        }
    }

    #[test]
    fn last_file_that_sets_the_key_is_written() {
        let set = |files| planned(files, "disable", &["traefik"]);
        let (main, added) = (("c", "disable: coredns\n"), ("c.d/1.yaml", "disable+: servicelb\n"));
        let (other, json) =
            (("c.d/2.yaml", "debug: true\n"), r#"{"debug": true, "disable": "coredns"}"#);
        let written = |name| Ok(format!("{name}|disable: [traefik]\n"));
        let cases = [&[main, added, other][..], &[main, other], &[other], &[("c", json)]];
        let names = ["c.d/1.yaml", "c", "c.d/zz-cluster.yaml", "c.d/zz-cluster.yaml"];
        for (files, name) in cases.into_iter().zip(names) {
            assert_eq!(set(files), written(name));
        }
        assert!(planned(&[("c.d/zzz.yaml", json)], "disable", &["traefik"]).is_err());
    }

    fn shared(files: &[&str], wanted: &[(&str, &[&str])]) -> Result<Vec<String>, String> {
        let named = ["c", "c.d/1.yaml"].iter().zip(files);
        let files =
            ConfigFiles(named.map(|(name, text)| ((*name).into(), (*text).into())).collect());
        let texts = |values: &[&str]| values.iter().map(|it| (*it).to_owned()).collect();
        let wanted =
            wanted.iter().map(|(key, values)| ((*key).to_owned(), texts(values))).collect();
        Ok(files.with_shared(&wanted, &[])?.0.into_iter().map(|(_, text)| text).collect())
    }

    #[test]
    fn shared_key_is_removed_from_every_file_and_an_equal_one_keeps_its_spelling() {
        let files = ["debug: yes # mine\ntls-san:\n- a\nnode-name: x\n", "tls-san+: b\n"];
        let edited = shared(&files, &[("debug", &["true"]), ("tls-san", &[])]).unwrap();
        assert_eq!(edited, ["debug: yes # mine\nnode-name: x\n", ""]);
        let json = r#"{"debug": true, "etcd-s3-folder": "a"}"#;
        assert_eq!(
            shared(&[json], &[("etcd-s3-folder", &[])]).unwrap(),
            [json, "etcd-s3-folder: \"\"\n"]
        );
    }

    #[test]
    fn list_keeps_its_plus_and_the_arguments_of_this_board() {
        let edited =
            shared(&["kubelet-arg+: [v=1, node-ip=10.0.0.2]\n"], &[("kubelet-arg", &["v=2"])]);
        assert_eq!(edited.unwrap(), ["kubelet-arg+: [\"v=2\", \"node-ip=10.0.0.2\"]\n"]);
    }

    #[test]
    fn invalid_value_and_key_that_is_not_shared_are_refused() {
        for key in ["flannel-backend", "node-name", "data-dir", "token", "cluster-domain", "newer"]
        {
            assert!(shared(&[""], &[(key, &["ipip"])]).is_err(), "{key}");
        }
    }
}
