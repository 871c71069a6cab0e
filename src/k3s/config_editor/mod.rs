//! Changes keys in the operator's configuration, and leaves every other line as it is.
//!
//! # Invariants
//!
//! - A single value is changed by one atomic write to the last file that sets it, so a power cut
//!   leaves either the old value or the new one. The items of a list stay in their files.
//! - A file is written only if it reads back with the new value, with all other keys unchanged, and
//!   without a new error.

mod lines;
mod lists;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use self::lines::sets_key;
use crate::BoardRole;
use crate::existing_config::lost_settings;
use crate::shared_settings::entries::{self, BoardEntries, CLUSTER_DROPIN, is_dropin};
use crate::shared_settings::shared_values::{self, SharedValues};
use crate::shared_settings::three_way::{self, AppliedFile, FileEdits};
use crate::storage::grant;
use k3s_server_settings::config::{
    self, Config, ConfigKey, ConfigLayer, ConfigPaths, ConfigSources, EnvVariables, HostFacts,
    MergedSettings, Problems, SourceFile, keys, last_settings,
};

pub use entries::BOARD_DROPIN;
pub(crate) use lines::in_significant_order;
pub use lines::{with_key, without_key};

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
            let bytes = last_settings::read(Path::new(&name)).map_err(at(Path::new(&name)))?;
            let text = config::decode_text(&bytes)
                .map_err(|_| io::Error::other(format!("{name} is not text")))?;
            Ok((name, text.into_owned()))
        };
        names.into_iter().map(read).collect::<io::Result<_>>().map(Self)
    }

    /// Creates the files from their names and texts.
    pub fn new(files: Vec<(String, String)>) -> Self {
        Self(files)
    }

    pub fn layers(&self) -> Vec<ConfigLayer> {
        self.0.iter().map(|(name, text)| config::read_layer(name, text.as_bytes()).0).collect()
    }

    pub fn merged(&self) -> MergedSettings {
        MergedSettings::merge(&self.layers(), &[], &EnvVariables::new())
    }

    /// Returns the values of all shared keys.
    pub fn shared_values(&self) -> SharedValues {
        shared_values::of(&self.merged(), BoardRole::Server)
    }

    /// Returns whether a list that replaced the one in K3s' own files `before` now extends it.
    pub fn extends_more_lists_than(&self, before: &Self) -> bool {
        let now = self.merged();
        let before = before.merged();
        let mut lists = before.set().filter(|(key, _)| shared_values::can_extend_k3s_list(key));
        lists.any(|(key, _)| now.is_only_appended(key.name) && !before.is_only_appended(key.name))
    }

    /// Returns the files after a merge with the cluster's file, and with the `exact` values of the
    /// keys that are not merged. The merge leaves [`BOARD_DROPIN`] as it is.
    pub fn with_cluster_file(
        &self,
        file: &AppliedFile,
        edits: &FileEdits,
        exact: &SharedValues,
    ) -> Result<Self, String> {
        let mut edited = self.edit_shared(exact, &[])?;
        let position = edited.0.iter().position(|(name, _)| entries::is_board_dropin(name));
        let board_dropin = position.map(|index| edited.0.remove(index));

        let board = BoardEntries::of(&edited.layers(), &edited.merged(), BoardRole::Server);
        let current = edited.shared_values();
        let mut wanted = SharedValues::new();
        let mut appended = Vec::new();
        for key in three_way::merged_keys(BoardRole::Server) {
            let merge = three_way::merge_key(key, file, edits, &board.of_key(key.name));
            wanted.insert(key.name.to_owned(), merge.applied_to(key, &current[key.name]));
            if merge.gains_plus {
                appended.push(key.name.to_owned());
            }
        }

        edited = edited.edit_shared(&wanted, &appended)?;
        if let Some(file) = board_dropin {
            edited.insert(file);
        }
        self.check(edited)
    }

    /// Returns the files with these values of shared keys. A key without values is removed, and the
    /// lines of a key that already has its values stay as they are. The lists in `appended` are
    /// written as `key+`.
    pub fn with_shared(&self, wanted: &SharedValues, appended: &[String]) -> Result<Self, String> {
        self.check(self.edit_shared(wanted, appended)?)
    }

    fn edit_shared(&self, wanted: &SharedValues, appended: &[String]) -> Result<Self, String> {
        let merged = self.merged();
        // A server's shared keys include all those of a worker.
        let current = shared_values::of(&merged, BoardRole::Server);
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

            if values.is_empty() {
                edited.unset(key)?;
            } else if key.is_list()
                && let Some(files) = lists::with_items(&edited.0, key, &values)
            {
                edited = Self(files);
            } else if merged.items(name).is_empty() && shared_values::can_extend_k3s_list(key) {
                edited.set(&format!("{name}+"), &values)?;
            } else {
                edited.set(name, &values)?;
            }
        }

        for key in shared_values::keys(BoardRole::Server)
            .filter(|it| shared_values::can_extend_k3s_list(it))
        {
            if wanted.contains_key(key.name) && appended.iter().any(|name| name == key.name) {
                lists::add_plus(&mut edited.0, key)?;
            }
        }
        Ok(edited)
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

    /// Adds a file at its place in the order in which the drop-ins are read.
    fn insert(&mut self, file: (String, String)) {
        let later = self.0.iter().position(|(name, _)| is_dropin(&file.0) && *name > file.0);
        self.0.insert(later.unwrap_or(self.0.len()), file);
    }

    fn set(&mut self, key: &str, values: &[String]) -> Result<(), String> {
        let edited = plan(&self.0, key, values)?;
        match self.0.iter_mut().find(|(name, _)| *name == edited.0) {
            Some(file) => *file = edited,
            None => self.insert(edited),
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
            if name.ends_with(CLUSTER_DROPIN)
                && text_of(&self.0, name).is_none()
                && !text.is_empty()
            {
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

            // The copy comes first, because a repeated step skips a file that has its new text.
            let named = Path::new(&name);
            lost_settings::update_copy(named, &text).map_err(at(named))?;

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

/// Returns the file that takes a key if none of these files can.
fn fallback_file(names: &[String]) -> String {
    match (names.iter().find(|name| !is_dropin(name)), names.last()) {
        (Some(main), _) => format!("{main}.d/{CLUSTER_DROPIN}"),
        (None, Some(last)) => Path::new(last).with_file_name(CLUSTER_DROPIN).display().to_string(),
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
    fn lines_of_the_key_are_replaced_and_all_others_stay() {
        for (before, after) in [
            ("# mine\ndebug: true", "# mine\ndebug: true\n@\n"),
            ("disable: servicelb\n\n# next\ndebug: true\n", "@\n\n# next\ndebug: true\n"),
            (
                "disable:\n- servicelb\n# why\n- coredns\nunknown: 1\n",
                "disable:\n# why\n- traefik\nunknown: 1\n",
            ),
            ("disable: [\n  servicelb,\n]\ndebug: true\n", "disable:\n  - traefik\ndebug: true\n"),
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
    fn items_stay_in_their_files_and_a_new_list_extends_that_of_k3s() {
        let files = ["tls-san: [a, b]\n", "tls-san+: mine # own\n"];
        let wanted = [("tls-san", &["a", "c", "mine"][..]), ("kubelet-arg", &["v=2"])];

        let edited = shared(&files, &wanted).unwrap();

        assert_eq!(edited, ["tls-san: [a, c]\nkubelet-arg+: [\"v=2\"]\n", files[1]]);
    }

    #[test]
    fn invalid_value_and_key_that_is_not_shared_are_refused() {
        for key in ["flannel-backend", "node-name", "data-dir", "token", "cluster-domain", "newer"]
        {
            assert!(shared(&[""], &[(key, &["ipip"])]).is_err(), "{key}");
        }
    }
}
