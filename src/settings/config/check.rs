//! The state of a validation run: typed access to the settings, and the problems found so far.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use k3s_server_base::isolation::k3s_location;

use super::key::ConfigKey;
use super::keys::find;
use super::kinds;
use super::layer::ConfigItem;
use super::merge::MergedSettings;
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemSeverity, Problems};

/// A validation in progress. The individual rules are methods in the sibling modules, such as
/// `network` and `datastore`.
pub(super) struct Validator<'a> {
    pub(super) settings: &'a MergedSettings,
    pub(super) problems: Problems,
    /// The keys whose own value is invalid.
    pub(super) wrong: BTreeSet<&'static str>,
}

impl Validator<'_> {
    /// Returns a key's value, or its default if the key is unset or invalid.
    pub(super) fn text(&self, name: &'static str) -> &str {
        self.settings
            .one(name)
            .filter(|_| !self.wrong.contains(name))
            .map_or_else(|| find(name).map_or("", |key| key.default), |item| &item.text)
    }

    /// Returns the keys with this prefix that are set to a valid value, with their values.
    pub(super) fn valid_values(&self, prefix: &str) -> Vec<(&'static str, String)> {
        let right = |(key, _): &(&'static ConfigKey, &[ConfigItem])| {
            key.name.starts_with(prefix) && !self.wrong.contains(key.name)
        };
        let found = self.settings.set().filter(right);
        found.filter_map(|(key, items)| Some((key.name, items.last()?.text.clone()))).collect()
    }

    pub(super) fn boolean(&self, name: &'static str) -> bool {
        kinds::boolean(self.text(name)).unwrap_or(false)
    }

    pub(super) fn addresses(&self, name: &'static str) -> Vec<IpAddr> {
        self.settings
            .items(name)
            .iter()
            .filter_map(|item| kinds::address(&item.text).ok())
            .collect()
    }

    /// Returns a directory setting, and reports a relative path, which would depend on the daemon's
    /// working directory.
    pub(super) fn directory(&mut self, name: &'static str) -> PathBuf {
        if name == "data-dir" && self.settings.one(name).is_none() {
            return k3s_location(self.text(name));
        }

        let path = PathBuf::from(self.text(name));
        if !path.is_absolute() {
            let shown = path.display().to_string();
            if self.settings.origin(name) == ValueOrigin::CommandLine {
                // On the command line, the operator knows the working directory.
                return path;
            }
            // A relative `data-dir` is only a warning, because K3s accepts it and this daemon does
            // not store data there.
            let severity =
                if name == "data-dir" { ProblemSeverity::Warning } else { ProblemSeverity::Error };
            self.problems.push(
                Problem::error(
                    self.settings.origin(name),
                    format!("{name} is not an absolute path"),
                )
                .at(severity)
                .fix(format!("write `{name}: /…/{}`", shown.trim_start_matches(['.', '/', '~'])))
                .found(shown)
                .expected("a path that begins with /"),
            );
        }
        path
    }
}
