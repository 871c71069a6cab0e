//! Decides which invalid values must not prevent the datastore from starting. A line edited months
//! ago takes effect at the next boot, possibly on every server at once.

use super::key::{ConfigKey, KeyRole};
use super::merge::MergedSettings;
use super::problem::{Problem, ProblemSeverity, Problems};
use super::{keys, kinds};

/// The prefix of the S3 keys. They are ignored together, because a partial set would point at a
/// different location.
const S3: &str = "etcd-s3";

/// Returns the key that an error concerns, if the datastore can run without it. K3s still receives
/// its own keys as written, and validates them itself.
fn harmless(problem: &Problem, written: &MergedSettings) -> Option<&'static ConfigKey> {
    let key = problem.key?;
    let is_unreadable =
        written.items(key.name).iter().any(|it| kinds::check(key.kind, &it.text).is_err());
    let is_theirs = key.role == KeyRole::Upstream && !key.critical && is_unreadable;
    (is_theirs || key.non_fatal || key.name.starts_with(S3)).then_some(key)
}

/// Returns the problems, with errors about harmless keys downgraded to warnings. Those
/// keys are removed from `settings` and added to `unread`.
pub(super) fn downgrade_harmless<'a>(
    problems: impl IntoIterator<Item = &'a Problem>,
    written: &MergedSettings,
    settings: &mut MergedSettings,
    unread: &mut Vec<&'static str>,
) -> Problems {
    let mut downgraded = Problems::default();

    for mut problem in problems.into_iter().cloned() {
        if problem.severity == ProblemSeverity::Error
            && let Some(key) = harmless(&problem, written)
        {
            unset(key, settings);
            if !unread.contains(&key.name) {
                unread.push(key.name);
            }
            problem.severity = ProblemSeverity::Warning;
            problem.what.push_str("; k3s-server ignores this setting");
        }
        downgraded.push(problem);
    }

    downgraded
}

fn unset(key: &ConfigKey, settings: &mut MergedSettings) {
    settings.unset(key.name);

    if key.name.starts_with(S3) {
        for s3_key in keys::KEYS.iter().filter(|it| it.name.starts_with(S3)) {
            settings.unset(s3_key.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{
        ConfigPaths, ConfigSources, EnvVariables, HostFacts, SourceFile, resolve_with_non_fatal,
    };
    use super::*;

    fn unread(line: &str) -> Option<Vec<&'static str>> {
        let bytes = format!("cluster-init: true\n{line}\n").into();
        let file = SourceFile { name: "config.yaml".to_owned(), bytes, mode: 0o600 };
        let host = HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() };
        let (command_line, environment) = (Vec::new(), EnvVariables::new());
        let request =
            ConfigSources { command_line, environment, host, paths: ConfigPaths::default() };
        let loaded = resolve_with_non_fatal(&[file], Problems::default(), &request, true).ok()?;
        Some(loaded.config.unread().to_vec())
    }

    #[test]
    fn only_these_keys_stop_the_datastore_with_a_value_that_cannot_be_read() {
        let stops =
            |key: &&ConfigKey| unread(&format!("{}: \"no such ; value\"", key.name)).is_none();
        let fatal = keys::KEYS.iter().filter(|key| !key.critical).filter(stops);
        let fatal: Vec<_> = fatal.map(|key| key.name).collect();
        expect_test::expect![[r#"
            db-dir
            client-listen
            peer-listen
            insecure-http
            cluster-servers
            server
            cluster-init
            cluster-init-empty
            agent
            cluster-reset
            cluster-reset-restore-path
            disable-etcd
            etcd-disable-snapshots
            etcd-snapshot-name
            etcd-snapshot-reconcile-interval
            etcd-snapshot-retention
            etcd-snapshot-dir
            kine-tls
            etcd-arg
            node-name
            node-ip
            node-external-ip"#]]
        .assert_eq(&fatal.join("\n"));
    }

    #[test]
    fn key_that_is_left_out_is_named() {
        assert_eq!(unread("auto-upgrade: Sonntag"), Some(vec!["auto-upgrade"]));
        assert_eq!(unread("notify-url: {a: b}"), Some(vec!["notify-url"]));
        assert_eq!(unread("auto-upgrade: Sonntag\nservice-cidr: x"), None);
    }
}
