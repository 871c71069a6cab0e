//! Finds settings that differ between the servers or from the cluster's records, servers that were
//! refused, and a CA that newer releases of K3s ignore.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::missed_changes;
use crate::boards::config_report::{FileReport, Refusal, RefusedServers, UnappliedSetting};
use crate::boards::differences::{Difference, Differences, Lack};
use crate::boards::{ReportSection, ReportedBoard};
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::record::settled::Subject;
use crate::rollout::{RolloutState, RolloutView};
use k3s_server_base::formatting::one_line;
use k3s_server_base::run_dir;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::handover::{own_authority, own_token};
use k3s_server_k3s::shared_settings::entries;
use k3s_server_k3s::shared_settings::shared;
use k3s_server_k3s::shared_settings::shared_values::{self, SettingDigests};
use k3s_server_settings::config::{CLUSTER_SERVERS, Config};
use k3s_server_settings::config::{Comparison, keys};
use k3s_server_settings::critical_flags::Flag;

/// The time after a start in which the handover publishes K3s' own settings, and the server
/// reports them.
const GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The time for which an edited file is a notice, because the other servers may be edited next.
const EDIT_WARNING_AFTER: Duration = Duration::from_mins(1);

/// The keys that must be equal among the servers that use one bucket.
const OF_ONE_BUCKET: [&str; 3] = ["etcd-s3-access-key", "etcd-s3-retention", "etcd-s3-secret-key"];
const RETENTION: &str = "etcd-snapshot-retention";

/// The name under which the critical flags of the running K3s are compared. They differ after a
/// cancelled rollout.
const K3S_FLAGS: &str = "the set of K3s' critical flags";

/// The section of a server's report on its configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServerSettings {
    digests: SettingDigests,
    /// The digests of settings that only some servers must share: by key, the group and the value.
    grouped: BTreeMap<String, (String, Option<String>)>,
    /// The values of the compared settings that can be shown.
    shown: BTreeMap<String, String>,
    /// The keys in which the server differs on purpose, through the drop-in for its own values.
    pinned: Vec<String>,
    /// The paths of K3s' CAs that lack the key usage `keyCertSign`.
    unusable_authorities: Vec<String>,
    /// Whether K3s has a token that the datastore cannot adopt.
    has_own_token: bool,
}

impl ReportSection for ServerSettings {
    const NAME: &'static str = "settings";
}

impl ServerSettings {
    pub(crate) fn read(config: &Config) -> Self {
        let handover = run_dir::of_handover();
        let unusable_authorities = handover.iter().flat_map(|it| own_authority::published(it));
        let digests = shared::in_force(config, handover.as_deref());
        let digest = |key: &str| shared_values::digest(&[config.text(key).to_owned()]);
        // Values are compared only within a group. For the retention, the servers that set
        // `etcd-snapshot-dir` form one group, and the remaining servers form another.
        let mut grouped = BTreeMap::from([(
            RETENTION.to_owned(),
            (config.backups.dir.is_some().to_string(), digest(RETENTION)),
        )]);
        if let Some(bucket) = digests.get("etcd-s3-bucket") {
            // Servers with `cluster-servers` share one file, so their credentials must be equal.
            // Servers with files of their own may have credentials of their own.
            let keys = OF_ONE_BUCKET
                .iter()
                .filter(|key| !key.ends_with("-key") || digests.contains_key(CLUSTER_SERVERS));
            grouped.extend(keys.map(|key| ((*key).to_owned(), (bucket.clone(), digest(key)))));
        }
        if let Some(start) = handover.as_deref().and_then(shared_values::K3sStart::read) {
            let flags = Flag::NAMES
                .iter()
                .filter_map(|name| Some(format!("{name}{}", start.given.get(*name)?)));
            // The group with the empty name is common to all servers.
            grouped.insert(
                K3S_FLAGS.to_owned(),
                (String::new(), shared_values::digest(&flags.collect::<Vec<_>>())),
            );
        }
        // The argument selects the keys of a server rather than those of a worker.
        let compared = shared_values::keys(BoardRole::Server)
            .filter(|key| digests.contains_key(key.name) || grouped.contains_key(key.name));
        let shown = compared.filter(|key| !key.is_secret()).map(|key| {
            let values: Vec<_> = config.texts(key.name).into_iter().map(str::to_owned).collect();
            (key.name.to_owned(), shared_values::shown(key, &values))
        });
        let shown = shown.filter(|(_, text)| !text.is_empty()).collect();
        Self {
            digests,
            grouped,
            shown,
            pinned: entries::pinned_keys(config),
            unusable_authorities: unusable_authorities.collect(),
            has_own_token: handover.as_deref().is_some_and(own_token::is_published),
        }
    }
}

/// Returns the compared keys for which several servers report a value, and all the same one.
pub fn keys_agreed_by_servers(reports: &[ReportedBoard]) -> Vec<String> {
    let servers: Vec<ServerSettings> = reports.iter().filter_map(ReportedBoard::section).collect();
    let [first, _, ..] = &servers[..] else { return Vec::new() };

    let mut agreed = first.digests.clone();
    agreed
        .retain(|key, digest| servers.iter().all(|server| server.digests.get(key) == Some(digest)));
    agreed.into_keys().collect()
}

/// Compares the servers that have reported their settings.
pub(crate) fn evaluate(reports: &[ReportedBoard]) -> Vec<Finding> {
    let servers: BTreeMap<&str, ServerSettings> =
        reports.iter().filter_map(|it| Some((&*it.member.name, it.section()?))).collect();
    let files: Vec<(String, FileReport)> =
        reports.iter().filter_map(|it| Some((one_line(&it.member.name), it.section()?))).collect();
    let mut found = Vec::from_iter(unusable_authority(&servers));

    let own_report = reports.iter().find(|report| report.is_own);
    let Differences(missed) = own_report.and_then(ReportedBoard::section).unwrap_or_default();
    found.extend(missed_changes::evaluate(&missed));
    missed_changes::offer_token_of_files(&mut found, &missed, &RolloutView::shared(reports));
    if let Some(finding) = own_token_of_k3s(&servers) {
        // The other fixes fail until that K3s has restarted, and this one ends their cause too.
        found.retain(|other| other.kind != Kind::TokenOutdated);
        found.push(finding);
    }

    let mut differing = Vec::from_iter(differences(&servers));
    differing.extend(files.iter().filter_map(|(name, file)| unapplied(name, &file.unapplied)));
    if !differing.is_empty() && !are_servers_changing(&missed, &RolloutView::shared(reports)) {
        found.extend(differing);
    }

    if files.iter().any(|(_, file)| file.token_changed.is_some()) {
        found.push(changed_token());
    }
    for RefusedServers(refused) in reports.iter().filter_map(ReportedBoard::section) {
        found.extend(refused.into_values().map(refused_server));
    }
    found
}

/// Returns whether the servers get new settings one after another, now or in a catch-up that is
/// due. They are then expected to differ.
fn are_servers_changing(missed: &[Difference], view: &RolloutView) -> bool {
    let is_rolling_out = view.rollout.as_ref().is_some_and(|rollout| {
        rollout.state == RolloutState::Running && rollout.subjects().contains(&Subject::Flags)
    });
    let is_catching_up = missed.iter().any(|difference| {
        let is_server = view.board(&difference.board).is_some_and(|board| !board.is_worker);
        is_server
            && matches!(difference.lack, Lack::Settings(_))
            && difference.resolution.is_automatic()
    });

    is_rolling_out || is_catching_up
}

fn unusable_authority(servers: &BTreeMap<&str, ServerSettings>) -> Option<Finding> {
    let path = servers.values().find_map(|server| server.unusable_authorities.first())?;
    let sentence = format!("The CA {} {}", one_line(path), own_authority::UNUSABLE);
    Some(Finding::new(Kind::AuthorityUnusable, sentence, own_authority::UNUSABLE_FIX))
}

fn own_token_of_k3s(servers: &BTreeMap<&str, ServerSettings>) -> Option<Finding> {
    let (name, _) = servers.iter().find(|(_, server)| server.has_own_token)?;
    let name = one_line(name);
    let sentence = format!(
        "K3s on {name} has a token that k3s-server cannot use, such as one with fewer than 12 \
         characters. New backups need that token too, and K3s cannot start on a server without it"
    );
    // K3s accepts the token in its file only after a restart.
    let fix = format!(
        "save a new token as FILE on {name}, and keep a copy; run `systemctl restart k3s && \
         k3s-server token rotate --new-token-file FILE && k3s-server etcd-snapshot save` there \
         as root"
    );
    Some(Finding::new(Kind::TokenOutdated, sentence, &fix).on(&name))
}

fn describe_unapplied(setting: &UnappliedSetting) -> String {
    let [file, cluster] = [&setting.in_file, &setting.in_cluster]
        .map(|value| if value.is_empty() { "not set" } else { value });
    format!("{} is {file} there, and {cluster} in the cluster", setting.key)
}

fn unapplied(name: &str, settings: &[UnappliedSetting]) -> Option<Finding> {
    if settings.is_empty() {
        return None;
    }

    let is_old = settings.iter().all(|it| it.is_old);
    let state = if is_old { "an earlier value" } else { "an edit" };
    let list = settings.iter().map(describe_unapplied).collect::<Vec<_>>().join("; ");
    let sentence =
        one_line(&format!("The file on {name} has {state} that is not in force: {list}"));

    let decrypts =
        settings.iter().any(|it| it.key == Flag::SecretsEncryption.name() && it.in_file.is_empty());
    let command = if decrypts { "flags set secrets-encryption false" } else { "config apply" };
    let take =
        format!("to give the cluster the file's value, run `k3s-server {command}` on {name}");
    let keep = "to keep the cluster's value, write it into your copy of the file, and run \
                `k3s-server config apply FILE`";
    let fix = if is_old || decrypts {
        format!("{keep}\nor, {take}")
    } else {
        format!("{take}\nor, {keep}")
    };

    let warning_after = Timings::of_process().pause(EDIT_WARNING_AFTER);
    Some(Finding { warning_after, ..Finding::new(Kind::EditNotApplied, sentence, &fix) }.on(name))
}

fn changed_token() -> Finding {
    let sentence = "The cluster's token has changed, and later backups need the new token";
    let fix = "copy the `token` line of `k3s-server config new-board` into the file that you keep, \
               and keep the old token for older backups";
    Finding::new(Kind::TokenChanged, sentence.to_owned(), fix).with(Severity::Notice)
}

fn refused_server(Refusal { name, address, reason, fix, .. }: Refusal) -> Finding {
    let address = address.map(|it| format!(" ({it})")).unwrap_or_default();
    let sentence =
        one_line(&format!("The server {name}{address} cannot take part, because {reason}"));
    Finding::new(Kind::ServerRefused, sentence, &one_line(&fix)).on(&one_line(&name))
}

/// A key, and the group of servers that must agree on it. The empty group holds all servers.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ComparedKey<'a> {
    key: &'a str,
    group: &'a str,
}

/// The names of the servers with each digest of one key. `None` stands for the default.
type ServersByValue<'a> = BTreeMap<Option<&'a String>, Vec<&'a str>>;

/// Returns the keys on which a server must agree with others, each with its digest.
fn compared_digests(server: &ServerSettings) -> Vec<(ComparedKey<'_>, Option<&String>)> {
    let mut names: Vec<_> = keys::compared(Comparison::Always).collect();
    if server.digests.contains_key(CLUSTER_SERVERS) {
        names.extend(keys::compared(Comparison::WithOneFile));
    }

    let mut digests = Vec::new();
    for key in names {
        digests.push((ComparedKey { key, group: "" }, server.digests.get(key)));
    }
    for (key, (group, digest)) in &server.grouped {
        digests.push((ComparedKey { key, group }, digest.as_ref()));
    }
    digests
}

/// Describes which servers have which value of a key.
fn describe_values(
    key: &str,
    values: &ServersByValue<'_>,
    servers: &BTreeMap<&str, ServerSettings>,
) -> String {
    let mut parts = Vec::new();
    for (digest, names) in values {
        let shown = names.iter().find_map(|name| servers[name].shown.get(key));
        let value = match digest {
            Some(_) => shown.map_or("one value", String::as_str),
            None => "the default",
        };
        parts.push(format!("{value} on {}", names.join(" and ")));
    }
    format!("{key} has {}", parts.join(", and "))
}

fn differences(servers: &BTreeMap<&str, ServerSettings>) -> Option<Finding> {
    let mut compared: BTreeMap<ComparedKey<'_>, ServersByValue<'_>> = BTreeMap::new();
    for (name, server) in servers {
        for (key, digest) in compared_digests(server) {
            if server.pinned.iter().any(|pinned| pinned == key.key) {
                continue;
            }
            compared.entry(key).or_default().entry(digest).or_default().push(name);
        }
    }

    compared.retain(|_, values| values.len() > 1);
    if compared.is_empty() {
        return None;
    }

    let described: Vec<_> =
        compared.iter().map(|(it, values)| describe_values(it.key, values, servers)).collect();
    let sentence = one_line(&format!("The servers' settings differ: {}", described.join("; ")));

    let keys: Vec<_> = compared.keys().map(|it| it.key).filter(|key| *key != K3S_FLAGS).collect();
    let flag =
        if keys.is_empty() { String::new() } else { format!(" --make-equal={}", keys.join(",")) };
    let fix = format!(
        "run `k3s-server config apply{flag}` on the server whose /etc/k3s/config.yaml has the \
         right values. A value in K3s' own files must be edited there, and an intended difference \
         belongs in /etc/k3s/config.yaml.d/{}",
        entries::BOARD_DROPIN
    );
    let grace_period = Timings::of_process().pause(GRACE_PERIOD);
    Some(Finding { grace_period, ..Finding::new(Kind::SettingsDiffer, sentence, &fix) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sentence(first: &[(&str, &str)], second: &[(&str, &str)]) -> Option<String> {
        let settings = |pairs: &[(&str, &str)]| ServerSettings {
            digests: pairs.iter().map(|(key, it)| ((*key).to_owned(), (*it).to_owned())).collect(),
            ..ServerSettings::default()
        };
        let servers = [("pi-1", settings(first)), ("pi-2", settings(second))];
        differences(&servers.into()).map(|finding| finding.sentence)
    }

    #[test]
    fn cluster_wide_setting_must_be_equal() {
        let path = |digest| [("default-local-storage-path", digest)];
        assert_eq!(sentence(&path("a"), &path("a")), None);
        assert!(sentence(&path("a"), &path("b")).is_some());
        assert!(sentence(&path("a"), &[]).unwrap().contains("the default on pi-2"));
    }

    #[test]
    fn fix_names_the_key_and_a_pinned_value_is_no_difference() {
        let key = "kube-apiserver-arg".to_owned();
        let digests = [(key.clone(), "a".to_owned())].into();
        let mut own = ServerSettings { digests, ..ServerSettings::default() };
        let finding =
            |own| differences(&[("pi-1", own), ("pi-2", ServerSettings::default())].into());
        assert!(format!("{:?}", finding(own.clone())).contains("--make-equal=kube-apiserver-arg`"));

        own.pinned.push(key);
        assert!(finding(own).is_none());
    }

    #[test]
    fn job_may_be_on_one_server_unless_the_servers_share_a_file() {
        let [list, job] = [(CLUSTER_SERVERS, "a"), ("notify-url", "b")];
        assert_eq!(sentence(&[job], &[]), None);
        assert_eq!(sentence(&[list, job], &[]), None);
        assert!(sentence(&[list, job], &[list]).unwrap().contains("notify-url"));
    }
}
