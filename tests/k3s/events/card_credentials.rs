//! Copies the credentials from a server's card, and finds out which of them the event's own cluster
//! accepts. Each attempt runs on a server of that cluster, against a port of that cluster.

use std::collections::BTreeSet;

use crate::home::CONFIG;
use crate::system::host::Host;

/// The directory on each remaining server with the card's files, below their original paths.
const COPY: &str = "/root/card";

const K3S_SERVER: &str = "var/lib/rancher/k3s/server";
const K3S_AGENT: &str = "var/lib/rancher/k3s/agent";
const DATASTORE_TLS: &str = "var/lib/k3s-server/tls";
/// The lab's `data-dir` is on another file system than its root, so the copies follow it.
const VOLUME_STORE: &str = "/var/lib/rancher/k3s/volume-copies";

/// The client certificates for the Kubernetes API, in K3s' directories of a server and of its agent.
const SERVER_CLIENTS: [&str; 6] =
    ["admin", "supervisor", "controller", "scheduler", "kube-apiserver", "k3s-cloud-controller"];
const AGENT_CLIENTS: [&str; 3] = ["kubelet", "kube-proxy", "k3s-controller"];

/// The credentials of a card that are not files of their own.
pub struct CardCredentials {
    password: String,
    agent_password: String,
    bootstrap_token: String,
    service_account_token: String,
    volume_password: String,
    private_keys: BTreeSet<PrivateKey>,
}

/// The names of the attempts, by their result.
#[derive(Debug, Default)]
pub struct Access {
    pub accepted: Vec<String>,
    pub refused: Vec<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PrivateKey {
    digest: String,
    name: String,
}

/// One use of a credential, as a shell line.
struct Attempt {
    name: String,
    line: String,
    /// The texts of which a refusal prints one. Any other failure is no proof of a refusal.
    refusals: &'static [&'static str],
}

impl CardCredentials {
    /// Reads a card, and copies its certificates and keys to the servers.
    pub fn copy(card: &Host, servers: &[&Host]) -> Self {
        let archive = card.shell(&format!(
            "cd /; tar -c {K3S_SERVER}/tls {K3S_AGENT}/client-* {DATASTORE_TLS} .{CONFIG} | base64"
        ));
        for server in servers {
            server.write("/root/card.base64", &archive);
            server.shell(&format!("mkdir -p {COPY}; base64 -d /root/card.base64 | tar -xC {COPY}"));
        }

        let line = |command: &str| card.shell(command).trim().to_owned();
        let password = line("k3s-server token --show | sed 's/.*://'");
        let agent_token = line(&format!("sed -n 's/^agent-token://p' {CONFIG} | tr -d \\\"\\'"));
        Self {
            agent_password: if agent_token.is_empty() { password.clone() } else { agent_token },
            password,
            bootstrap_token: line("k3s token create 2>/dev/null | sed 's/.*:://'"),
            service_account_token: line("kubectl create token default --duration 24h"),
            volume_password: line("k3s-server volume password 2>/dev/null"),
            private_keys: private_keys(card),
        }
    }

    /// Tries every credential on each of the servers.
    pub fn access_to(&self, servers: &[&Host]) -> Access {
        let mut access = Access::default();
        for (server, other) in servers.iter().zip(servers.iter().cycle().skip(1)) {
            for attempt in self.attempts(server, other) {
                let (status, output) = server.command(&["sh", "-ec", &attempt.line]);
                let name = format!("{} on {}", attempt.name, server.name());
                if status == 0 {
                    access.accepted.push(name);
                } else if attempt.refusals.iter().any(|refusal| output.contains(refusal)) {
                    access.refused.push(name);
                } else {
                    // Such an attempt fails the event both before and after the procedure.
                    let failure = format!("{name} has failed for another reason: {output}");
                    access.accepted.push(failure.clone());
                    access.refused.push(failure);
                }
            }
        }
        access
    }

    /// Returns the card's private keys that a server still has. They include the keys of the CAs,
    /// with which the card's holder could issue new certificates.
    pub fn keys_in_use(&self, servers: &[&Host]) -> Vec<String> {
        let present = servers.iter().flat_map(|server| private_keys(server));
        let digests: BTreeSet<_> = present.map(|key| key.digest).collect();
        let in_use = self.private_keys.iter().filter(|key| digests.contains(&key.digest));
        in_use.map(|key| key.name.clone()).collect()
    }

    /// Returns the attempts to run on `server`. It cannot join itself, so it tries to join `other`.
    fn attempts(&self, server: &Host, other: &Host) -> Vec<Attempt> {
        let mut attempts = certificate_attempts();
        attempts.extend(self.token_attempts());
        attempts.extend(self.datastore_attempts(other));

        let repositories = server.shell(&format!("ls {VOLUME_STORE}/*/config 2>/dev/null || true"));
        for repository in repositories.lines().filter_map(|path| path.strip_suffix("/config")) {
            attempts.push(Attempt {
                name: format!("the password of {repository}"),
                line: format!(
                    "RESTIC_PASSWORD='{}' restic --no-cache --no-lock -r {repository} cat config",
                    self.volume_password
                ),
                refusals: &["wrong password"],
            });
        }
        attempts
    }

    fn token_attempts(&self) -> [Attempt; 4] {
        let bearer = |token: &str| format!("--header 'Authorization: Bearer {token}'");
        let as_server = format!("--user 'server:{}'", self.password);
        let as_worker = format!("--user 'node:{}'", self.agent_password);

        [
            request("the token", &as_server, "6443/v1-k3s/encrypt/status"),
            request("the workers' token", &as_worker, "6443/v1-k3s/config"),
            request("a bootstrap token", &bearer(&self.bootstrap_token), "6443/api"),
            request("a service account", &bearer(&self.service_account_token), "6443/api"),
        ]
    }

    fn datastore_attempts(&self, to_join: &Host) -> [Attempt; 3] {
        let handshake = |name: &str, port_and_path: &str| Attempt {
            name: format!("the datastore's {name} certificate"),
            line: format!(
                "curl --silent --show-error --insecure --http2 --output /dev/null {} \
                 https://127.0.0.1:{port_and_path}",
                key_pair(&format!("{DATASTORE_TLS}/{name}"))
            ),
            // In TLS 1.3, the server's alert arrives after the client has finished its handshake.
            refusals: &["alert", "curl: (55)", "curl: (56)", "curl: (16)"],
        };
        let join = Attempt {
            name: "joining the other server".to_owned(),
            line: format!(
                "k3s-server check --config {COPY}{CONFIG} --db-dir /var/lib/no-datastore \
                 --server https://{}:6443 --token '{}'",
                to_join.parts.address, self.password
            ),
            refusals: &["rejected the token"],
        };

        [handshake("client", "2379/health"), handshake("peer", "2380/"), join]
    }
}

fn key_pair(path: &str) -> String {
    format!("--cert {COPY}/{path}.crt --key {COPY}/{path}.key")
}

/// Returns a request to a port of K3s, which responds to an unknown client with status 401.
fn request(name: &str, credentials: &str, port_and_path: &str) -> Attempt {
    Attempt {
        name: name.to_owned(),
        line: format!(
            "curl --silent --show-error --fail --insecure --output /dev/null {credentials} \
             https://127.0.0.1:{port_and_path}"
        ),
        refusals: &["error: 401"],
    }
}

fn certificate_attempts() -> Vec<Attempt> {
    let of_server = SERVER_CLIENTS.map(|name| format!("{K3S_SERVER}/tls/client-{name}"));
    let of_agent = AGENT_CLIENTS.map(|name| format!("{K3S_AGENT}/client-{name}"));
    let paths = of_server.iter().chain(&of_agent);
    let mut attempts: Vec<_> =
        paths.map(|path| request(path, &key_pair(path), "6443/api")).collect();

    let proxy = key_pair(&format!("{K3S_SERVER}/tls/client-auth-proxy"));
    let as_user = format!("{proxy} --header 'X-Remote-User: somebody'");
    attempts.push(request("the proxy's certificate", &as_user, "6443/api"));

    let api_server = key_pair(&format!("{K3S_SERVER}/tls/client-kube-apiserver"));
    attempts.push(request("the kubelet's port", &api_server, "10250/pods"));
    attempts
}

/// Returns the digests of a server's key files, of the key of port 6443, and of the key that
/// encrypts Secrets.
fn private_keys(server: &Host) -> BTreeSet<PrivateKey> {
    let listing = server.shell(&format!(
        r#"find /{K3S_SERVER}/tls /{DATASTORE_TLS} -name '*.key' -exec sha256sum {{}} +
        serving=$(kubectl -n kube-system get secret k3s-serving -o 'jsonpath={{.data.tls\.key}}')
        echo "${{serving:?}}" | sha256sum | sed s/-/k3s-serving/
        encryption=$(grep -o '"secret": *"[^"]*"' /{K3S_SERVER}/cred/encryption-config.json)
        echo "$encryption" | while read -r key; do
            echo "$key" | sha256sum | sed s/-/secrets-encryption/
        done"#
    ));

    let mut keys = BTreeSet::new();
    for line in listing.lines() {
        let (digest, name) = line.split_once("  ").unwrap();
        keys.insert(PrivateKey { digest: digest.to_owned(), name: name.to_owned() });
    }
    keys
}
