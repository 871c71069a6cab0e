//! A worker's K3s gets the token with the hash of the servers' CA.

use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{TOKEN, journal, ready};
use crate::system::nodes::cluster;
use crate::system::scenario::CONFIG;

const AGENT: &str = "k3s-agent.service";

/// Returns the token of each start of the worker's K3s.
fn given_tokens(worker: &Host) -> Vec<String> {
    let journal = journal(worker, "k3s-agent");
    let starts = journal.lines().filter(|line| line.contains("k3s: joining "));
    starts.filter_map(|line| line.rsplit(' ').next()).map(str::to_owned).collect()
}

fn token_with_hash(server: &Host) -> String {
    let token = server.run(&["cat", "/var/lib/rancher/k3s/server/token"]).trim().to_owned();
    assert!(token.starts_with("K10"), "{token}");
    token
}

fn start_worker(worker: &Host) {
    worker.write(CONFIG, format!("agent: true\nserver: https://10.88.0.1:6443\n{TOKEN}"));
    worker.run(&["systemctl", "start", UNIT]);
    ready(worker, AGENT);
    until("K3s has logged its token", || !given_tokens(worker).is_empty());
}

#[test]
fn worker_that_registers_again_waits_for_the_hash() {
    let lab = cluster(1, 1, "");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let expected = token_with_hash(server);
    start_worker(worker);

    // As after a stolen card, the worker loses its key and the hash, but its K3s has joined before.
    worker.run(&["systemctl", "stop", UNIT, AGENT]);
    worker.run(&["rm", "/var/lib/k3s-server/worker.json"]);
    let authority = server.run(&["cat", "/var/lib/k3s-server/tls/ca.crt"]);
    worker.write("/var/lib/rancher/k3s/agent/client-ca.crt", authority);
    start_worker(worker);

    until("K3s has started again", || given_tokens(worker).len() > 1);
    assert!(given_tokens(worker).iter().all(|token| *token == expected));
}

#[test]
fn worker_has_the_hash_from_its_first_start_and_follows_a_new_cluster() {
    let lab = cluster(1, 1, "");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let first = token_with_hash(server);

    start_worker(worker);
    assert_eq!(given_tokens(worker), [&*first]);

    // The stored hash applies while no server responds.
    server.run(&["systemctl", "stop", UNIT]);
    worker.run(&["systemctl", "restart", UNIT, AGENT]);
    until("K3s has started again", || given_tokens(worker).len() > 1);
    assert_eq!(given_tokens(worker).last(), Some(&first));

    // A new card has none of root's facts in /run either, which include the previous CA's hash.
    server.shell("systemctl stop k3s-server-turn; rm -f /run/k3s-server-turn/state");
    server.shell("rm -r /var/lib/k3s-server /var/lib/rancher/k3s/server");
    server.write(CONFIG, format!("cluster-init: true\ncluster-init-empty: true\n{TOKEN}"));
    server.run(&["systemctl", "start", UNIT]);
    ready(server, "k3s.service");
    let second = token_with_hash(server);
    assert_ne!(second, first);
    until("K3s has the new hash", || given_tokens(worker).last() == Some(&second));
}
