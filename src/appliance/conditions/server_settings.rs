//! Finds settings that differ between the servers, and a CA that newer releases of K3s ignore.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::condition::Kind;
use super::formatting::one_line;
use super::tracker::Finding;
use crate::boards::{ReportSection, ReportedBoard};
use k3s_server_base::run_dir;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::existing_config::shared::{self, CLUSTER_WIDE, OF_ONE_FILE, SettingDigests};
use k3s_server_k3s::handover::own_authority;
use k3s_server_settings::config::{CLUSTER_SERVERS, Config};

/// The time after a start in which the handover publishes K3s' own settings.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The section of a server's report on its configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ServerSettings {
    digests: SettingDigests,
    /// The paths of K3s' CAs that lack the key usage `keyCertSign`.
    unusable_authorities: Vec<String>,
}

impl ReportSection for ServerSettings {
    const NAME: &'static str = "settings";
}

impl ServerSettings {
    pub(super) fn read(config: &Config) -> Self {
        let handover = run_dir::of_handover();
        let unusable_authorities = handover.iter().flat_map(|it| own_authority::published(it));
        let digests = shared::in_force(config, handover.as_deref());
        Self { digests, unusable_authorities: unusable_authorities.collect() }
    }
}

/// Compares the servers that report their settings, which those of earlier releases do not.
pub(super) fn evaluate(reports: &[ReportedBoard]) -> Vec<Finding> {
    let servers = reports.iter().filter_map(|it| Some((&*it.member.name, it.section()?)));
    let servers: BTreeMap<&str, ServerSettings> = servers.collect();
    let authority = servers.values().find_map(|it| it.unusable_authorities.first()).map(|path| {
        let sentence = format!("The CA {} {}", one_line(path), own_authority::UNUSABLE);
        Finding::new(Kind::AuthorityUnusable, sentence, own_authority::UNUSABLE_FIX)
    });
    differences(&servers).into_iter().chain(authority).collect()
}

fn differences(servers: &BTreeMap<&str, ServerSettings>) -> Option<Finding> {
    let difference = |key: &&str| {
        let mut groups: BTreeMap<Option<&String>, Vec<&str>> = BTreeMap::new();
        for (name, ServerSettings { digests, .. }) in servers {
            if CLUSTER_WIDE.contains(key) || digests.contains_key(CLUSTER_SERVERS) {
                groups.entry(digests.get(*key)).or_default().push(name);
            }
        }
        let describe = |(digest, names): (&Option<_>, &Vec<&str>)| {
            let value = if digest.is_some() { "one value" } else { "the default" };
            format!("{value} on {}", names.join(" and "))
        };
        let described: Vec<_> = groups.iter().map(describe).collect();
        (1 < groups.len()).then(|| format!("{key} has {}", described.join(", and ")))
    };
    let found: Vec<_> = CLUSTER_WIDE.iter().chain(OF_ONE_FILE).filter_map(difference).collect();
    let sentence = one_line(&format!("The servers' settings differ: {}", found.join("; ")));
    let fix = "`k3s-server config new-board` prints a server's values; write the same ones into \
               /etc/k3s/config.yaml on one server after the other, and run \
               `systemctl restart k3s-server k3s` there";
    let grace_period = Timings::of_process().pause(GRACE_PERIOD);
    (!found.is_empty())
        .then(|| Finding { grace_period, ..Finding::new(Kind::SettingsDiffer, sentence, fix) })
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
    fn job_may_be_on_one_server_unless_the_servers_share_a_file() {
        let [list, job] = [(CLUSTER_SERVERS, "a"), ("notify-url", "b")];
        assert_eq!(sentence(&[job], &[]), None);
        assert_eq!(sentence(&[list, job], &[]), None);
        assert!(sentence(&[list, job], &[list]).unwrap().contains("notify-url"));
    }
}
