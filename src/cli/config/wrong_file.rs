//! Recognizes a file that is cut off, or that is not a version of the cluster's file at all.
//!
//! Deleting the lines of one feature on purpose must never raise a doubt.

use std::collections::BTreeSet;

use super::doubt::Doubt;
use k3s_server_k3s::shared_settings::shared_values;
use k3s_server_settings::config::{
    self, CLUSTER_SERVERS, EnvVariables, MergedSettings, ValueKind, keys,
};

/// The number of features from which their removal at once is suspicious.
const MANY_FEATURES: usize = 3;

/// The prefixes of the keys of backups and alerts, whose loss goes unnoticed. The keys with one
/// prefix form one feature.
const SAFEGUARDS: [&str; 5] = ["etcd-s3", "etcd-snapshot", "heartbeat", "notify", "volume-backups"];

/// The keys without which uploads to a bucket fail.
const NEEDED_FOR_S3: [&str; 3] = ["etcd-s3-access-key", "etcd-s3-bucket", "etcd-s3-secret-key"];

/// Returns the reason to distrust a file. `previous_keys` are the shared keys of its previous
/// version in their order, and `own` are the settings of the local server.
pub(super) fn doubt(text: &str, previous_keys: &[String], own: &MergedSettings) -> Option<Doubt> {
    let layer = config::read_unnamed_layer(text.as_bytes()).0;
    // `config apply` refuses a file without settings in a separate check.
    let last_key = layer.assignments.last()?.key.name;
    let named: Vec<_> = layer.assignments.iter().map(|it| it.key.name).collect();
    let file = MergedSettings::merge(&[layer], &[], &EnvVariables::new());

    // An apply never removes `cluster-servers`.
    let mut missing = previous_keys.to_vec();
    missing.retain(|key| key != CLUSTER_SERVERS && !named.contains(&key.as_str()));

    if ends_within_setting(text, last_key, &file, own) {
        return Some(Doubt::EndsWithin(last_key));
    }
    if missing.is_empty() {
        return None;
    }

    let missing_features = feature_count(&missing);
    let lacks_most =
        missing_features >= MANY_FEATURES && missing_features * 2 > feature_count(previous_keys);
    if is_of_an_agent(&file, own, &missing) || lacks_most {
        return Some(Doubt::AnotherFile { missing });
    }

    let loses_much = missing_features >= MANY_FEATURES
        || (missing_features > 1 && missing.iter().any(|key| is_vital(key)));
    let breaks_s3 = named.contains(&"etcd-s3")
        && !named.contains(&"etcd-s3-config-secret")
        && missing.iter().any(|key| NEEDED_FOR_S3.contains(&key.as_str()));
    if previous_keys.ends_with(&missing) && (loses_much || breaks_s3) {
        return Some(Doubt::CutOff { missing });
    }
    None
}

/// Returns whether the text stops after the name of a key that has a value, or within that value.
fn ends_within_setting(
    text: &str,
    name: &str,
    file: &MergedSettings,
    own: &MergedSettings,
) -> bool {
    let Some(key) = keys::find(name).filter(|key| shared_values::is_shared(key)) else {
        return false;
    };
    let old_values: Vec<_> = own.items(name).iter().map(|item| item.text.as_str()).collect();
    let Some(value) = file.one(name).map(|item| item.text.as_str()) else {
        return own.one(name).is_some() && text.trim_end().ends_with([':', '-']);
    };

    // Some editors write no final line break, and 3 in place of 30 is an ordinary edit.
    let is_number = matches!(key.kind, ValueKind::Int(..));
    let is_shortened =
        !old_values.contains(&value) && old_values.iter().any(|old| old.starts_with(value));
    text.ends_with(value) && is_shortened && !is_number
}

/// Returns whether a file joins through `server`, and has only settings that K3s' agent knows.
fn is_of_an_agent(file: &MergedSettings, own: &MergedSettings, missing: &[String]) -> bool {
    let is_for_agent = file
        .set()
        .all(|(key, _)| key.agent || ["server", "token", "token-file"].contains(&key.name));

    // The file of a server that has joined looks the same once its only feature is deleted.
    let may_be_own_file = own.one("server").is_some() && feature_count(missing) == 1;
    file.one("server").is_some() && is_for_agent && !may_be_own_file
}

fn feature_of(key: &str) -> &str {
    SAFEGUARDS.into_iter().find(|prefix| key.starts_with(prefix)).unwrap_or(key)
}

fn feature_count(keys: &[String]) -> usize {
    keys.iter().map(|key| feature_of(key)).collect::<BTreeSet<_>>().len()
}

fn is_vital(key: &str) -> bool {
    SAFEGUARDS.contains(&feature_of(key)) || keys::find(key).is_some_and(|key| key.critical)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_k3s::shared_settings::three_way::AppliedFile;

    const FILE: &str = "token: t\ncluster-servers: [a]\nstatus-page: true\netcd-s3: true\n\
                        etcd-s3-bucket: b\netcd-s3-secret-key: secret\nnotify-url: http://n/home\n\
                        disable:\n- servicelb\n";

    fn doubt_about(text: &str, previous: &str) -> Option<Doubt> {
        let layer = config::read_unnamed_layer(previous.as_bytes()).0;
        let own = MergedSettings::merge(&[layer], &[], &EnvVariables::new());
        doubt(text, &AppliedFile::of(&own).order, &own)
    }

    fn before(end: &str) -> &'static str {
        FILE.split_once(end).unwrap().0
    }

    #[test]
    fn file_that_is_cut_off_is_doubted() {
        for end in ["status-page", "etcd-s3:", "etcd-s3-secret", "notify", "ome", "- servicelb"] {
            assert!(doubt_about(before(end), FILE).is_some(), "{end}");
        }
        assert!(doubt_about(before("etcd-s3-secret"), before("notify")).is_some());
    }

    #[test]
    fn file_of_an_agent_is_doubted_even_if_it_removes_one_setting() {
        let agent = "server: https://a:6443\ntoken: t\nnode-label: a=b\nkubelet-arg: v=2\n";
        let missing = vec!["status-page".to_owned()];

        assert_eq!(doubt_about(agent, before("etcd-s3:")), Some(Doubt::AnotherFile { missing }));
        assert_eq!(doubt_about(agent, &format!("{agent}status-page: true\n")), None);
    }

    #[test]
    fn features_can_be_deleted_on_purpose() {
        for deleted in [&["etcd-s3"][..], &["disable", "-"], &["status-page", "notify"], &[]] {
            let mut lines: Vec<_> = FILE.lines().collect();
            lines.retain(|line| !deleted.iter().any(|start| line.starts_with(start)));
            assert_eq!(doubt_about(&lines.join("\n"), FILE), None, "{deleted:?}");
        }
    }
}
