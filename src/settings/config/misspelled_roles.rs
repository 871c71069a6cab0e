//! Recognizes unknown names that are probably misspellings of a key that chooses between bootstrap
//! and join, or between server and worker.
//!
//! K3s ignores unknown keys. With `sever: https://pi-1:6443`, the server would bootstrap its own
//! cluster, and the mistake would show only when pods are missing. Such a name therefore blocks the
//! first start until it is corrected. Later starts only warn.

/// The largest edit distance that counts as a typo.
const DISTANCE_MAX: usize = 2;

/// The keys that choose between bootstrap and join, each with other names that users and tools give
/// it.
const BOOTSTRAP_KEYS: &[(&str, &[&str])] = &[
    (
        "server",
        &[
            "url",
            "server-url",
            "server-address",
            "server-addr",
            "server-host",
            "server-ip",
            "server-name",
            "server-endpoint",
            "join",
            "join-url",
            "join-server",
            "join-address",
            "join-cluster",
            "first-server",
            "master",
            "master-url",
            "registration-address",
        ],
    ),
    (
        "cluster-servers",
        &["server-list", "cluster-nodes", "cluster-members", "cluster-hosts", "cluster-peers"],
    ),
    (
        "cluster-init",
        &["init", "init-cluster", "initialize-cluster", "cluster-initialize", "new-cluster"],
    ),
    (
        "token",
        &[
            "cluster-token",
            "server-token",
            "node-token",
            "join-token",
            "cluster-secret",
            "shared-secret",
            "secret",
            "password",
        ],
    ),
    ("token-file", &["token-path", "token-from-file", "server-token-file", "cluster-token-file"]),
    (
        "agent",
        &[
            "type",
            "mode",
            "node-type",
            "node-mode",
            "board-type",
            "control-plane",
            "controlplane",
            "is-server",
            "is-master",
            "disable-server",
            "no-server",
            "server-mode",
            "voter",
            "client",
            "slave",
            "minion",
            "is-agent",
            "as-agent",
            "agent-only",
            "agent-mode",
            "agent-node",
            "run-as",
            "join-as",
        ],
    ),
];

/// Returns whether a word of a normalized name suggests that the name sets the board's role.
fn names_role(plain: &str) -> bool {
    let is_worker = |word: &str| word.len() < 8 && strsim::osa_distance(word, "worker") <= 1;
    plain.split('-').any(|word| matches!(word, "role" | "roles") || is_worker(word))
}

/// Returns the bootstrap key that an unknown name may be a misspelling of.
pub fn meant(name: &str) -> Option<&'static str> {
    // By convention, `x-` keys hold YAML anchors for other lines.
    if name.starts_with("x-") {
        return None;
    }

    let normalized = plain(name);
    let normalized = normalized.trim_prefix("k3s-");
    for (key, other_names) in BOOTSTRAP_KEYS {
        if *key == normalized || other_names.contains(&normalized) {
            return Some(key);
        }
    }

    match mistyped_key(normalized) {
        None if names_role(normalized) => Some("agent"),
        key => key,
    }
}

/// Returns the bootstrap key from which a normalized name differs only by a typo.
fn mistyped_key(normalized: &str) -> Option<&'static str> {
    let typed: String = normalized.chars().take(32).collect();
    let distance = |key: &&str| strsim::osa_distance(&typed, key);

    let keys = BOOTSTRAP_KEYS.iter().map(|(key, _)| *key);
    keys.filter(|key| distance(key) <= DISTANCE_MAX).min_by_key(distance)
}

/// Returns whether a key chooses between bootstrap and join.
pub fn decides(key: &str) -> bool {
    BOOTSTRAP_KEYS.iter().any(|(name, _)| *name == key)
}

/// Normalizes a name, so that `serverURL`, `Server_Url`, `--server-url` and `"server url"` are
/// equal.
fn plain(name: &str) -> String {
    let mut plain = String::with_capacity(name.len());
    let mut after_small = false;
    for c in name.chars() {
        if c.is_alphanumeric() {
            if c.is_uppercase() && after_small {
                plain.push('-');
            }
            after_small = c.is_lowercase();
            plain.extend(c.to_lowercase());
        } else if matches!(c, '_' | '-' | ' ' | '.') && !plain.is_empty() {
            after_small = false;
            plain.push('-');
        }
    }
    plain.trim_end_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::KEYS;

    #[test]
    fn typos_and_other_spellings_lead_to_the_key() {
        for (names, key) in [
            (
                &[
                    "sever",
                    "servers",
                    "Server",
                    "SERVER",
                    "server_url",
                    "serverUrl",
                    "K3S_URL",
                    "k3s_url",
                    "--server",
                    "“server”",
                    "server\u{a0}",
                    "sevrer",
                    "url",
                    "ser\u{200b}ver",
                ][..],
                "server",
            ),
            (
                &["cluster_init", "ClusterInit", "clusterinit", "clutser-init", "K3S_CLUSTER_INIT"],
                "cluster-init",
            ),
            (
                &["worker", "Wroker", "isWorker", "node_role", "role", "Agent", "agnet", "mode"],
                "agent",
            ),
            (&["tokn", "Token", "tokens", "K3S_TOKEN", "cluster-secret", "Toekn"], "token"),
            (
                &["token_file", "tokenFile", "tokenfile", "K3S_TOKEN_FILE", "token-fle"],
                "token-file",
            ),
        ] {
            for name in names {
                assert_eq!(meant(name), Some(key), "{name}");
            }
        }
    }

    #[test]
    fn other_names_are_left_alone() {
        for name in [
            "x-token",
            "nope",
            "cluster-cird",
            "node-taints",
            "cni",
            "profile",
            "",
            "-",
            "<<",
            "no-deploy",
            "k3s",
            "level",
            "datastore",
            "agent-tokn",
            "tls_san",
            "disabled",
            "labels",
        ] {
            assert_eq!(meant(name), None, "{name}");
        }
    }

    #[test]
    fn bootstrap_keys_are_in_the_key_table() {
        for (key, others) in BOOTSTRAP_KEYS {
            assert!(KEYS.iter().any(|row| row.name == *key), "{key}");
            assert!(others.iter().all(|other| KEYS.iter().all(|row| row.name != *other)), "{key}");
        }
    }
}
