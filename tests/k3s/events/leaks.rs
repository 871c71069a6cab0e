//! The owner follows "If a secret leaks" in docs/reference/security.md, for a lost worker and for a
//! lost card of a server. The event `token` follows the first row.

use super::health::wait_until_pods_start;
use super::settings::apply;
use crate::home::{self, BOARDS, CONFIG, SERVERS, WORKER, eventually, unit, until};
use crate::scene::Scene;
use crate::system::host::Host;

const K3S_TLS: &str = "/var/lib/rancher/k3s/server/tls";
const DATASTORE_TLS: &str = "/var/lib/k3s-server/tls";

/// The directory on the new cluster's server with the files of the lost card.
const STOLEN: &str = "/root/stolen";

const ACCEPTED: &str = "200";
const REFUSED: &str = "401";

/// The passwords with which a server and a worker join K3s.
struct JoinPasswords {
    of_servers: String,
    agent_token: Option<String>,
}

impl JoinPasswords {
    fn read(server: &Host) -> Self {
        let token = server.run(&["k3s-server", "token", "--show"]);
        let file = server.run(&["cat", CONFIG]);
        let agent_token = file.lines().find_map(|line| line.strip_prefix("agent-token:"));

        Self {
            of_servers: token.trim().rsplit(':').next().unwrap().to_owned(),
            agent_token: agent_token.map(|text| text.trim().trim_matches(['"', '\'']).to_owned()),
        }
    }

    /// Returns the HTTP statuses with which K3s responds to a joining server and worker.
    fn statuses_on(&self, server: &Host) -> [String; 2] {
        let of_workers = self.agent_token.as_ref().unwrap_or(&self.of_servers);
        let as_server = format!("--user 'server:{}'", self.of_servers);
        let as_worker = format!("--user 'node:{of_workers}'");

        [
            http_status(server, &as_server, "v1-k3s/encrypt/status"),
            http_status(server, &as_worker, "v1-k3s/config"),
        ]
    }
}

/// Returns the status of a request to a server's K3s, which is `000` without a response.
fn http_status(server: &Host, credentials: &str, path: &str) -> String {
    let curl = "curl --silent --insecure --output /dev/null --write-out '%{http_code}'";
    let line = format!("{curl} {credentials} https://127.0.0.1:6443/{path} || true");
    server.shell(&line).trim().to_owned()
}

fn assert_refuses_only(server: &Host, leaked: &JoinPasswords) {
    let current = JoinPasswords::read(server);
    eventually("K3s accepts the current passwords", || {
        let statuses = current.statuses_on(server);
        if statuses == [ACCEPTED; 2] { Ok(()) } else { Err(statuses) }
    });

    assert_eq!(leaked.statuses_on(server), [REFUSED; 2], "{}", server.name());
}

/// Follows the second row, and then the last one.
pub fn lost_cards(scene: &mut Scene<'_>) {
    lose_worker(scene);
    lose_card_of_server(scene);
    scene.note_duration();
}

/// Locks a lost worker out, switches it on again, and then gives the board a new card.
fn lose_worker(scene: &mut Scene<'_>) {
    let name = BOARDS[WORKER];
    let leaked = JoinPasswords::read(scene.host(0));
    let file = scene.host(WORKER).run(&["cat", CONFIG]);
    scene.may_delete(&["web", "files", "db", "job", "bare"], WORKER);
    scene.cut_power(WORKER);
    assert!(is_listed(scene, name));

    print!("{}", scene.rotate_token(&["--without", name]));
    scene.host(0).run(&["kubectl", "delete", "node", name]);
    match &leaked.agent_token {
        Some(token) => change_agent_token(scene, token),
        None => scene.note("no `agent-token` to change; `apply-agent-token` sets one".to_owned()),
    }

    for server in SERVERS {
        assert_refuses_only(scene.host(server), &leaked);
    }

    scene.power_on(WORKER);
    wait_for_refusals(scene.host(WORKER));
    assert!(!is_listed(scene, name));
    assert!(scene.api.get(&format!("/api/v1/nodes/{name}")).is_null());
    assert_eq!(scene.host(WORKER).run(&["cat", CONFIG]), file);

    let current = JoinPasswords::read(scene.host(0));
    scene.cut_power(WORKER);
    scene.new_card(WORKER);
    home::start_with(scene.host(WORKER), &file.replace(&leaked.of_servers, &current.of_servers));
    until("the new card has registered", || is_listed(scene, name));
    scene.wait_for_nodes();
    wait_until_pods_start(scene, WORKER);
}

/// Returns whether a board would get the next token.
fn is_listed(scene: &Scene<'_>, board: &str) -> bool {
    // The command fails while a rollout runs, such as the catch-up of a new card.
    eventually("the boards are listed", || {
        let (status, output) = scene.command(&["token", "rotate", "--dry-run"]);
        if status == 0 { Ok(output.contains(board)) } else { Err(output) }
    })
}

fn change_agent_token(scene: &Scene<'_>, leaked: &str) {
    let file = scene.host(0).run(&["cat", CONFIG]);
    let edited = file.replace(leaked, &format!("not-{leaked}"));
    assert_eq!(apply(scene, &edited).0, 0);
}

/// Waits until both k3s-server and K3s on a worker have tried to join, and were refused.
fn wait_for_refusals(worker: &Host) {
    eventually("the servers refuse the worker's key and token", || {
        let (_, status) = worker.command(&["k3s-server", "status", "-o", "json"]);
        if status.contains("refuse this worker's token") { Ok(()) } else { Err(status) }
    });

    until("K3s refuses the worker", || {
        let (_, journal) = worker.command(&["journalctl", "-b", "-o", "cat", "-u", unit(WORKER)]);
        // The first message refuses the certificate. `assert_refuses_only` checks the token.
        let refusals = ["Node authorization rejected", "401 Unauthorized", "not authorized"];
        refusals.iter().any(|refusal| journal.contains(refusal))
    });
}

/// Installs a new cluster, and tries the secrets of the first server's card on it. It has one spare
/// board, so that the following events keep their cluster.
fn lose_card_of_server(scene: &mut Scene<'_>) {
    const FILE: &str = "cluster-init: true\ntoken: the-token-of-the-new-cluster\n\
        secrets-encryption: true\ndisable-network-policy: true\n\
        disable: [coredns, local-storage, metrics-server, traefik]\n";

    let spare = scene.add_board("spare");
    let lost_card = scene.host(0);
    let new_server = scene.host(spare);
    home::configure(new_server, spare, false, FILE);
    home::wait_for_k3s(new_server, spare);

    assert_refuses_only(new_server, &JoinPasswords::read(lost_card));

    copy_key_pair(lost_card, K3S_TLS, "client-admin", new_server);
    until("K3s accepts its own administrator", || admin_status(new_server, K3S_TLS) == ACCEPTED);
    assert_eq!(admin_status(new_server, STOLEN), REFUSED);

    copy_key_pair(lost_card, DATASTORE_TLS, "client", new_server);
    assert!(datastore_accepts(new_server, DATASTORE_TLS));
    assert!(!datastore_accepts(new_server, STOLEN));

    scene.cut_power(spare);
    drop(scene.lab.hosts.pop());
}

fn copy_key_pair(from: &Host, directory: &str, name: &str, to: &Host) {
    for extension in ["crt", "key"] {
        let text = from.shell(&format!("cat {directory}/{name}.{extension}"));
        to.write(&format!("{STOLEN}/{name}.{extension}"), text);
    }
}

/// Returns the status of a request for Secrets with the administrator's key in `directory`.
fn admin_status(server: &Host, directory: &str) -> String {
    let key_pair =
        format!("--cert {directory}/client-admin.crt --key {directory}/client-admin.key");
    http_status(server, &key_pair, "api/v1/secrets")
}

/// Returns whether the datastore accepts the client certificate in `directory`.
fn datastore_accepts(server: &Host, directory: &str) -> bool {
    let certificate = format!("--cert={directory}/client.crt");
    let key = format!("--key={directory}/client.key");
    server.etcdctl(&[&certificate, &key, "get", "/registry/health"]).0 == 0
}
