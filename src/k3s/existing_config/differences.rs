//! Compares K3s' own configuration with k3s-server's, for `check`, `adopt` and the import.

use std::fmt;
use std::path::{Path, PathBuf};

use super::effective::EffectiveConfig;
use crate::generated_config::settings;
use k3s_server_settings::config::{Config, ConfigKey, KeyRole, ValueKind, kinds};

/// A setting that has different values in the two configurations. Secrets are never compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingDifference {
    /// The setting.
    pub key: &'static ConfigKey,
    /// The values in k3s-server's configuration.
    pub ours: Vec<String>,
    /// The values in K3s' configuration.
    pub theirs: Vec<String>,
    /// The file that gives the setting to K3s.
    pub source: PathBuf,
    /// Whether the setting is on K3s' command line, which no file can override.
    pub is_argument: bool,
}

impl fmt::Display for SettingDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, ours, theirs, source, is_argument } = self;
        let shown = |values: &[String]| match values {
            [] => "not set".to_owned(),
            _ => values.join(","),
        };

        let ours = shown(ours);
        let theirs = shown(theirs);
        let source = source.display();
        let location = if *is_argument { "on K3s' command line" } else { "in K3s' own files" };
        write!(f, "{} is {ours} for k3s-server and {theirs} {location} ({source})", key.name)
    }
}

/// Returns the settings that both sides set differently, and the critical ones that only K3s sets.
/// The token and the datastore are skipped, because the handover always supplies them.
pub fn differences(config: &Config, effective: &EffectiveConfig) -> Vec<SettingDifference> {
    let is_compared = |key: &ConfigKey| {
        let is_set = !config.settings().items(key.name).is_empty();
        settings::is_passed_on(key) && !key.is_secret() && (is_set || key.critical)
    };
    let keys = effective.all.set().map(|(key, _)| key).filter(|key| is_compared(key));
    let all = keys.map(|key| SettingDifference {
        key,
        ours: config.texts(key.name).into_iter().map(str::to_owned).collect(),
        theirs: effective.values(key.name),
        source: effective.source(key.name),
        is_argument: effective.is_argument(key.name),
    });
    all.filter(|one| !one.theirs.is_empty() && !same(one.key, &one.ours, &one.theirs)).collect()
}

/// Returns whether two lists of values are equivalent, ignoring their order.
pub fn same(key: &ConfigKey, one: &[String], other: &[String]) -> bool {
    let plain = |text: &String| {
        if key.kind == ValueKind::Bool {
            return kinds::boolean(text).unwrap_or(false).to_string();
        }
        let real =
            (key.kind == ValueKind::Path).then(|| Path::new(text).canonicalize().ok()).flatten();
        real.map_or_else(|| text.clone(), |path| path.display().to_string())
    };
    let set =
        |values: &[String]| values.iter().map(plain).collect::<std::collections::BTreeSet<_>>();
    set(one) == set(other)
}

/// Returns whether a key concerns backups or etcd, which k3s-server takes over from K3s.
pub(crate) fn is_datastore_setting(key: &ConfigKey) -> bool {
    key.role == KeyRole::Ours && key.name.starts_with("etcd-")
}

/// Returns the problem and its fix if K3s' data cannot be used with this configuration.
pub fn import_blocker(config: &Config, effective: &EffectiveConfig) -> Option<(String, String)> {
    if effective.unit_problem.is_some() {
        return effective.unit_problem.clone();
    }
    if let Some(unread) = effective.unread.first() {
        let why =
            format!("K3s' settings in {} cannot be read: {}", unread.path.display(), unread.why);
        return Some((why, "correct that file, then start again".to_owned()));
    }
    if let Some(file) = &effective.other_file {
        return Some(other_file(file));
    }
    let mut found = differences(config, effective);
    found.retain(|one| one.key.critical || one.key.name == "data-dir");
    if found.is_empty() {
        return None;
    }
    let why: Vec<String> = found.iter().map(ToString::to_string).collect();
    let line = |one: &SettingDifference| match &one.theirs[..] {
        [value] => format!("`{}: {value}`", one.key.name),
        values => format!("`{}: [{}]`", one.key.name, values.join(",")),
    };
    let lines: Vec<String> = found.iter().map(line).collect();
    Some((
        format!("the cluster of this K3s has other settings: {}", why.join("; ")),
        format!("write {} into /etc/k3s/config.yaml, then start again", lines.join(" and ")),
    ))
}

/// Returns the problem and its fix for a K3s that reads a non-default configuration file.
pub(crate) fn other_file(file: &Path) -> (String, String) {
    let why = format!(
        "K3s is configured by {}, so it would not see what k3s-server writes for it",
        file.display()
    );
    let fix = "move that file to /etc/rancher/k3s/config.yaml, and remove `--config` or \
               K3S_CONFIG_FILE from K3s' unit";
    (why, fix.to_owned())
}

/// Returns the remarks of `check` on K3s' own settings: the contradictions with the side that wins,
/// and the settings that have no effect.
pub fn remarks(config: &Config, effective: &EffectiveConfig, is_handed_over: bool) -> Vec<String> {
    let (arguments, files): (Vec<_>, Vec<_>) =
        differences(config, effective).into_iter().partition(|one| one.is_argument);
    let mut lines: Vec<String> = files.iter().map(ToString::to_string).collect();
    if !lines.is_empty() {
        let whom = if is_handed_over { "k3s-server" } else { "its own files" };
        lines.push(format!("K3s on this board follows {whom}"));
    }
    lines.extend(arguments.iter().map(overruled));
    lines.extend(effective.unit_problem.iter().map(|(why, fix)| format!("{why}\n  fix: {fix}")));
    let is_bound = effective.all.one("bind-address").is_some_and(|item| {
        item.text.parse().is_ok_and(|address: std::net::IpAddr| !address.is_unspecified())
    });
    if is_bound
        && config.cluster_address.is_some()
        && config.settings().one("bind-address").is_none()
    {
        lines.push(format!(
            "bind-address in {} limits K3s to one address, so cluster-address cannot work",
            effective.source("bind-address").display()
        ));
    }
    if is_handed_over {
        let is_lost = |key: &ConfigKey| {
            is_datastore_setting(key) && config.settings().items(key.name).is_empty()
        };
        lines.extend(effective.all.set().filter(|(key, _)| is_lost(key)).map(|(key, _)| {
            let name = key.name;
            let source = effective.source(key.name);
            format!(
                "{name} in {} has no effect: it counts only in k3s-server's configuration",
                source.display()
            )
        }));
    }
    lines
}

/// Describes a flag on K3s' command line that overrides or extends our configuration.
pub fn overruled(difference: &SettingDifference) -> String {
    let effect = if settings::is_additive(difference.key) {
        "K3s takes both"
    } else {
        "the command line wins"
    };
    format!("{difference}: {effect}")
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::super::effective::tests::{Board, unit};
    use super::*;
    use crate::generated_config::settings::tests::config;

    #[test]
    fn import_requires_the_networks_of_the_existing_cluster() {
        let board = Board::new(&[
            ("k3s/config.yaml", "disable: [traefik]\nnode-name: a\n"),
            (
                "units/k3s.service",
                &unit("--cluster-cidr=10.50.0.0/16 --disable servicelb --secrets-encryption=1"),
            ),
        ]);
        let import_blocker = |ours| import_blocker(&config(ours, &[]), &board.read());
        let (why, fix) = import_blocker("secrets-encryption: true\n").unwrap();
        assert!(
            why.contains("cluster-cidr is 10.42.0.0/16 for k3s-server and 10.50.0.0/16"),
            "{why}"
        );
        assert!(
            fix.contains("`cluster-cidr: 10.50.0.0/16` and `disable: [traefik,servicelb]` into"),
            "{fix}"
        );
        let same =
            "cluster-cidr: 10.50.0.0/16\ndisable: [servicelb, traefik]\nsecrets-encryption: true\n";
        assert_eq!(import_blocker(same), None);
    }

    #[test]
    fn check_names_each_file_and_who_wins() {
        let board = Board::new(&[
            ("k3s/config.yaml.d/custom.yaml", "node-label: [zone=old]\netcd-s3: true\n"),
            ("units/k3s.service", &unit("--node-name a --disable traefik --agent-token hidden")),
        ]);
        let ours = config("node-label: [zone=new]\nnode-name: b\nagent-token: secret\n", &[]);
        let output = remarks(&ours, &board.read(), true).join("\n");
        expect![[r#"
            node-label is zone=new for k3s-server and zone=old in K3s' own files ($D/k3s/config.yaml.d/custom.yaml)
            K3s on this board follows k3s-server
            disable is not set for k3s-server and traefik on K3s' command line ($D/units/k3s.service): K3s takes both
            node-name is b for k3s-server and a on K3s' command line ($D/units/k3s.service): the command line wins
            etcd-s3 in $D/k3s/config.yaml.d/custom.yaml has no effect: it counts only in k3s-server's configuration"#]]
        .assert_eq(&board.shown(&output));
    }
}
