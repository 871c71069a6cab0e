//! Compares the keys of a configuration with the flags of the installed K3s.
//!
//! # Invariants
//!
//! - A key that our table lacks is passed on only if K3s has confirmed that it knows the flag.
//! - A key in our table is left out only if K3s has confirmed that it lacks the flag.

use super::settings::{K3sSetting, is_passed_on};
use crate::service::detect::K3sInstallation;
use crate::service::known_flags::KnownFlags;
use crate::{BoardRole, K3sPaths};
use k3s_server_settings::config::{
    Config, ConfigKey, Problem, ProblemKind, Problems, UnlistedSetting, ValueOrigin,
};

/// The number of unknown keys about which K3s is asked. Each of them may cost a process.
const UNLISTED_MAX: usize = 32;

/// The differences between our table and the installed K3s that concern one configuration.
#[derive(Debug, Default)]
pub struct KeySupport {
    /// The settings that our table lacks, and that K3s knows in this board's role.
    pub unchecked: Vec<UnlistedSetting>,
    /// The settings in a worker's file that our table lacks, and that only `k3s server` knows.
    of_servers: Vec<UnlistedSetting>,
    /// The keys of our table that are set, and that K3s lacks.
    lacking: Vec<&'static ConfigKey>,
}

impl KeySupport {
    /// Asks the installed K3s. Finds no difference if there is none, or if it prints no help.
    pub fn of(config: &Config, paths: &K3sPaths) -> Self {
        let role = BoardRole::of(config);
        if config.unlisted().is_empty() && listed_keys(config).is_empty() {
            return Self::default();
        }
        let Some(K3sInstallation { program, .. }) = K3sInstallation::find(paths, role) else {
            return Self::default();
        };
        let Some(flags) = KnownFlags::of(&program, role) else { return Self::default() };

        let server_has = |name: &str| KnownFlags::of(&program, BoardRole::Server)?.has(name);
        Self::decide(config, |name| flags.has(name), server_has)
    }

    /// Sorts the keys by what K3s has answered for this board's role, and for a server.
    fn decide(
        config: &Config,
        has: impl Fn(&str) -> Option<bool>,
        server_has: impl Fn(&str) -> Option<bool>,
    ) -> Self {
        let mut support = Self { lacking: listed_keys(config), ..Self::default() };
        support.lacking.retain(|key| has(key.name) == Some(false));

        for setting in config.unlisted().iter().take(UNLISTED_MAX) {
            if has(&setting.name) == Some(true) {
                support.unchecked.push(setting.clone());
            } else if BoardRole::of(config).is_worker() && server_has(&setting.name) == Some(true) {
                support.of_servers.push(setting.clone());
            }
        }
        support
    }

    /// Removes the settings that K3s lacks, and adds the unchecked ones.
    pub(crate) fn adjust(&self, settings: &mut Vec<K3sSetting>) {
        settings.retain(|setting| self.lacking.iter().all(|key| key.name != setting.key));
        settings.extend(self.unchecked.iter().filter_map(K3sSetting::unlisted));
    }

    /// Returns a note for each key that only K3s knows, and a warning for each that it lacks.
    pub fn problems(&self, config: &Config) -> Vec<Problem> {
        let mut problems = Vec::new();

        for setting in &self.unchecked {
            let what = format!(
                "{} is passed on to K3s without a check, because only K3s knows this key",
                setting.name
            );
            problems.push(Problem::note(origin_of(setting), what));
        }
        for setting in &self.of_servers {
            let what = format!("{} has no effect on a worker", setting.name);
            problems.push(Problem::note(origin_of(setting), what));
        }
        for ConfigKey { name, .. } in &self.lacking {
            let what = format!("{name} is ignored, because the installed K3s has no such flag");
            let warning = Problem::warning(ProblemKind::Host, config.origin(name), what);
            problems.push(warning.about(name).fix("remove the line, or upgrade K3s"));
        }

        problems
    }

    /// Replaces the warnings about unknown keys that K3s knows by [`Self::problems`].
    pub fn explain(&self, config: &Config, problems: &mut Problems) {
        let known = self.unchecked.iter().chain(&self.of_servers);
        let lines: Vec<_> = known.flat_map(|setting| &setting.positions).collect();
        problems.retain(|problem| match &problem.origin {
            ValueOrigin::File(position) => !lines.contains(&position),
            ValueOrigin::CommandLine | ValueOrigin::Environment(_) | ValueOrigin::Default => true,
        });

        problems.extend(self.problems(config));
        *problems = std::mem::take(problems).sorted();
    }
}

/// Returns the place of the last line that sets a key.
fn origin_of(setting: &UnlistedSetting) -> ValueOrigin {
    setting.positions.last().cloned().map_or(ValueOrigin::Default, ValueOrigin::File)
}

/// Returns the keys of our table that this board's K3s gets from the configuration. The critical
/// flags have the cluster's values instead.
fn listed_keys(config: &Config) -> Vec<&'static ConfigKey> {
    let is_worker = BoardRole::of(config).is_worker();
    let keys = config.passthrough.iter().map(|(key, _)| key);
    keys.filter(|key| is_passed_on(key) && !key.critical && (key.agent || !is_worker)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generated_config::settings::tests::config;
    use crate::generated_config::settings::{agent, file};

    const WORKER: &str = "agent: true\nserver: https://pi-0:6443\ntoken: a-long-random-text\n\
        apiserver-lb-policy: first\nfast-start: yes\nzones+: [a, b]\nquota: 1\nnode-lable: a\n";

    /// Returns the worker's drop-in, and the first word of each problem.
    fn outcome(has: impl Fn(&str) -> Option<bool>) -> (String, Vec<String>) {
        let config = config(WORKER, &[]);
        let support = KeySupport::decide(&config, has, |name| Some(name == "quota"));

        let mut settings = agent(&config, "/token".as_ref());
        support.adjust(&mut settings);
        let subject = |problem: &Problem| problem.what.split(' ').next().unwrap().to_owned();
        (file(&[], &settings), support.problems(&config).iter().map(subject).collect())
    }

    #[test]
    fn worker_gets_exactly_the_keys_that_its_k3s_knows() {
        let (dropin, reported) = outcome(|name| Some(["fast-start", "zones"].contains(&name)));

        assert!(dropin.ends_with("fast-start: \"true\"\nzones+: [\"a\", \"b\"]\n"), "{dropin}");
        for key in ["apiserver-lb-policy", "quota", "node-lable"] {
            assert!(!dropin.contains(key), "{dropin}");
        }
        assert_eq!(reported, ["fast-start", "zones", "quota", "apiserver-lb-policy"]);
    }

    #[test]
    fn failed_query_neither_adds_nor_removes_a_key() {
        let (dropin, _) = outcome(|_| None);

        assert!(dropin.contains("apiserver-lb-policy") && !dropin.contains("zones"), "{dropin}");
    }
}
