//! Finds the settings in K3s' own configuration that contradict k3s-server's after the first start.
//!
//! Such a setting is either overridden or ignored, or it overrides ours from K3s' command line. In
//! each case the board does not run as one of its files says. Only root can read K3s' files, so the
//! handover publishes the list, and the daemon reports it as a condition.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::carry::is_own_setting;
use super::differences::same;
use super::effective::EffectiveConfig;
use super::membership::{is_this_host, password};
use crate::generated_config::settings;
use crate::{server_file, worker};
use k3s_server_base::env::{host, small_file};
use k3s_server_cluster::join::flags;
use k3s_server_settings::config::{Config, ConfigKey, HostFacts, ServerUrl, TokenSource, kinds};

/// The file in the handover's runtime directory, with one conflict per line.
const FILE: &str = "conflicts";

/// The list travels in every status report of the board.
const PUBLISHED_MAX: usize = 8;

/// The switches that K3s does not support with an external datastore.
const UNSUPPORTED: [&str; 3] = ["disable-apiserver", "disable-etcd", "cluster-reset"];

/// The advice for every conflict.
pub const FIX: &str = "remove the setting from that file, or give it the value that k3s-server \
    uses, then restart K3s. To use the other value, set it in /etc/k3s/config.yaml; \
    `k3s-server config apply` gives it to all boards, and `k3s-server join` changes the cluster";

/// A setting of K3s that contradicts k3s-server's. The values are omitted, as they may be secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingConflict {
    /// The name of the setting.
    pub key: &'static str,
    /// The file that gives the setting to K3s.
    pub source: PathBuf,
}

impl fmt::Display for SettingConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.key, self.source.display())
    }
}

/// Returns the conflicts on a board whose K3s has been handed over.
pub fn find(
    config: &Config,
    effective: &EffectiveConfig,
    host: &HostFacts,
) -> Vec<SettingConflict> {
    let contradicts = |key: &ConfigKey| {
        let theirs = effective.values(key.name);
        let Some(last) = theirs.last() else { return false };
        match key.name {
            "server" => names_another_cluster(last, config, host),
            "token" => current_token(config).is_some_and(|ours| password(&ours) != password(last)),
            _ if worker::is_worker(config) && !key.agent => false,
            // An endpoint on the loopback address is assumed to be this server's datastore.
            "datastore-endpoint" => !last.contains("127.0.0.1") && !last.contains("localhost"),
            name if UNSUPPORTED.contains(&name) => kinds::boolean(last) == Ok(true),
            // Our value may be the certificate itself where K3s has its path, so the values are not
            // compared. There is a conflict only if we have no value.
            "etcd-s3-endpoint-ca" => config.settings().one(key.name).is_none(),
            _ => value_differs(key, &theirs, config, effective),
        }
    };
    let keys = effective.all.set().map(|(key, _)| key).filter(|key| contradicts(key));
    keys.map(|key| SettingConflict { key: key.name, source: effective.source(key.name) }).collect()
}

/// Returns a warning that lists the conflicts, if there are any.
pub fn remark(config: &Config, effective: &EffectiveConfig, host: &HostFacts) -> Option<String> {
    let found: Vec<String> =
        find(config, effective, host).iter().map(ToString::to_string).collect();
    (!found.is_empty()).then(|| {
        format!(
            "warning: K3s' configuration contradicts k3s-server's: {}\n  fix: {FIX}",
            found.join(", ")
        )
    })
}

fn value_differs(
    key: &ConfigKey,
    theirs: &[String],
    config: &Config,
    all: &EffectiveConfig,
) -> bool {
    let is_set = !config.settings().items(key.name).is_empty();
    if !(key.critical || is_own_setting(key) || (is_set && settings::is_passed_on(key))) {
        return false;
    }
    let ours: Vec<String> = match key.name {
        "cluster-dns" => config.network.cluster_dns.iter().map(ToString::to_string).collect(),
        name => config.texts(name).into_iter().map(str::to_owned).collect(),
    };
    if !settings::is_additive(key) {
        return !same(key, &ours, theirs);
    }
    if settings::extends_k3s_list(config, key) {
        return false;
    }
    // K3s adds the list on its command line to ours, so none of those values is lost.
    let is_added = |value: &String| {
        settings::is_passed_on(key)
            && !key.critical
            && all.arguments.items(key.name).iter().any(|item| item.text == *value)
    };
    theirs.iter().any(|value| !ours.contains(value) && !is_added(value))
}

/// A server ignores `server` once it has joined, as K3s does. The URL is a conflict only on a
/// server that has bootstrapped a cluster and is still its only member, which means that the URL
/// was written too late. An imported server may have named a load balancer.
fn names_another_cluster(url: &str, config: &Config, host: &HostFacts) -> bool {
    let named = config.named_servers();
    if worker::is_worker(config) {
        let is_named = |url: ServerUrl| named.iter().any(|ours| ours.host() == url.host());
        return !ServerUrl::parse(url).is_ok_and(is_named);
    }
    let seen = flags::seen(&host::env(), &config.db_dir).ok().flatten().unwrap_or_default();
    named.is_empty()
        && seen.client_urls.is_empty()
        && !is_this_host(url, &config.node_name, host)
        && !server_file(&config.data_dir, "db").read_dir().is_ok_and(|mut db| db.next().is_some())
}

/// Returns the token that K3s uses on this board.
fn current_token(config: &Config) -> Option<String> {
    match &config.token {
        _ if !worker::is_worker(config) => {
            fs::read_to_string(server_file(&config.data_dir, "token")).ok()
        }
        Some(TokenSource::Inline(secret)) => Some(secret.expose().to_owned()),
        Some(TokenSource::File(path) | TokenSource::Credential(path)) => {
            fs::read_to_string(path).ok()
        }
        None => None,
    }
}

/// Publishes the conflicts for the daemon.
pub(crate) fn publish(runtime_dir: &Path, conflicts: &[SettingConflict]) -> io::Result<()> {
    let text: String = conflicts.iter().take(PUBLISHED_MAX).map(|it| format!("{it}\n")).collect();
    small_file::publish(&runtime_dir.join(FILE), text.as_bytes(), 0o644)
}

/// Returns the conflicts that the last handover published.
pub fn published(runtime_dir: &Path) -> Vec<String> {
    let text = fs::read_to_string(runtime_dir.join(FILE)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::super::carry::tests::load;
    use super::super::effective::tests::{Board, unit};
    use super::*;

    const OWN: &str = "data-dir: $D/data\ndisable: [traefik, servicelb]\ntls-san: a.example\n\
                       node-name: pi-1\netcd-snapshot-retention: 3\n";
    const WORKER: &str = "agent: true\nserver: https://pi-1:6443\ntoken: a-long-random-text\n";

    fn conflicting_keys(own: &str, k3s_file: &str, flags: &str) -> String {
        let board = Board::new(&[
            ("own/config.yaml", own),
            ("k3s/config.yaml", k3s_file),
            ("units/k3s.service", &unit(flags)),
            ("data/server/token", "K10ab::server:a-long-random-text\n"),
        ]);
        let config = load(&board).config;
        let found =
            find(&config, &EffectiveConfig::of(&config, &board.paths()), &HostFacts::default());
        found.iter().map(|conflict| conflict.key).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn setting_conflicts_if_the_board_does_not_run_with_its_value() {
        for (k3s_file, flags, expected) in [
            ("token: a-long-random-text\ncluster-init: true\ndisable: traefik\n", "", ""),
            ("flannel-backend: vxlan\ncluster-dns: 10.43.0.10\nkubelet-arg: v=2\n", "", ""),
            ("server: https://pi-1.local:6443\n", "", ""),
            ("", "--tls-san b.example", ""),
            ("server: https://pi-9:6443\n", "", "server"),
            ("token: another-long-text\n", "", "token"),
            ("flannel-backend: none\ndisable: coredns\n", "", "flannel-backend disable"),
            ("tls-san: b.example\n", "--node-name other", "tls-san node-name"),
            ("etcd-snapshot-retention: 9\netcd-s3: true\n", "", "etcd-snapshot-retention etcd-s3"),
            ("cluster-address: 192.168.1.50\n", "", "cluster-address"),
            ("disable-apiserver: true\ncluster-reset: false\n", "", "disable-apiserver"),
            ("datastore-endpoint: postgres://nas/k3s\n", "", "datastore-endpoint"),
        ] {
            assert_eq!(conflicting_keys(OWN, k3s_file, flags), expected, "{k3s_file}{flags}");
        }
    }

    #[test]
    fn list_conflicts_only_if_ours_replaces_it() {
        for (line, expected) in [("kubelet-arg+: v=2\n", ""), ("kubelet-arg: v=2\n", "kubelet-arg")]
        {
            let own = format!("{WORKER}{line}");
            assert_eq!(
                conflicting_keys(&own, "kubelet-arg: max-pods=50\n", ""),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn worker_compares_its_server_and_token_and_ignores_the_settings_of_servers() {
        let same = "server: https://pi-1\ntoken: K10ab::server:a-long-random-text\ndisable: ccm\n";
        assert_eq!(conflicting_keys(WORKER, same, ""), "");
        let other = "server: https://pi-2:6443\ntoken: another-long-text\n";
        assert_eq!(conflicting_keys(WORKER, other, ""), "token server");
    }
}
