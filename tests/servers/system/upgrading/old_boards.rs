//! Tests of a worker, and of a whole cluster, whose release is below `OLDEST_PEER`.

use k3s_server::versions::PRETEND;

use super::packages::{install_first, installed};
use super::repository::Repository;
use crate::support::events::{EventId, assert_mentions};
use crate::system::host::{Host, UNIT, until};
use crate::system::journal::{logged, wait_for};
use crate::system::k3s::{property, ready};
use crate::system::rollouts::{
    assert_stopped, cluster, set_step_timeout, status, succeeds, wait_until_healthy,
};

const AGENT: &str = "k3s-agent.service";
const ENVIRONMENT: &str = "/etc/default/k3s-server";
const FIX: &str = concat!("install k3s-server ", env!("CARGO_PKG_VERSION"));

/// Makes the host pretend to have the old release, from the next start of its daemon on.
fn make_old(host: &Host) {
    host.write(ENVIRONMENT, format!("{PRETEND}=old\n"));
}

#[test]
fn old_worker_is_refused_and_its_k3s_keeps_running() {
    let lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    ready(worker, AGENT);
    let k3s = property(worker, AGENT, "MainPID");

    make_old(worker);
    worker.run(&["systemctl", "restart", UNIT]);

    wait_for(server, EventId::JoinRefused, &["0.9.0", FIX]);
    until("the server misses the worker", || server.status().has("worker-away"));
    until("the worker shows the fix", || {
        let (_, output) = worker.command(&["k3s-server", "status"]);
        output.split_whitespace().collect::<Vec<_>>().join(" ").contains(FIX)
    });
    assert_eq!(logged(server, EventId::JoinRefused).len(), 1);
    assert_eq!(property(worker, AGENT, "MainPID"), k3s);

    worker.shell(&format!("rm {ENVIRONMENT}; systemctl restart {UNIT}"));
    wait_until_healthy(server, 2);
    assert_eq!(property(worker, AGENT, "MainPID"), k3s);
}

#[test]
fn upgrade_of_an_old_cluster_stops_at_its_first_server() {
    let lab = cluster(3, 0);
    for host in &lab.hosts {
        make_old(host);
        set_step_timeout(host, UNIT, 30);
        host.run(&["systemctl", "stop", UNIT]);
    }
    for host in &lab.hosts {
        host.run(&["systemctl", "start", "--no-block", UNIT]);
    }
    wait_until_healthy(&lab.hosts[0], 3);

    // The package acts like this release of k3s-server.
    let repository = Repository::of(&lab.hosts);
    install_first(&lab.hosts);
    let restarts = format!("rm -f {ENVIRONMENT}; systemctl try-restart --no-block {UNIT}");
    repository.publish("app", 2, &[("postinst", &restarts)]);

    succeeds(&lab.hosts[0], &["upgrade", "--no-wait"]);

    let has_exited = |host: &Host| host.property("ExecMainStatus") == "78";
    let first = until("a server exits", || lab.hosts.iter().position(has_exited));
    let upgraded = &lab.hosts[first];
    let others = [1, 2].map(|offset| &lab.hosts[(first + offset) % 3]);
    assert_mentions(&upgraded.journal(), &["0.9.0", FIX]);
    until("the rollout stops", || status(others[0])["rollout"]["state"] == "stopped");
    assert_stopped(others[0], &[&format!("pi-{}", first + 1)]);
    assert_eq!(others.map(installed), ["1 installed"; 2]);
    others[0].put("meanwhile", "yes");

    for host in others {
        host.run(&["apt-get", "update"]);
        host.run(&["apt-get", "install", "--yes", "app"]);
    }
    upgraded.run(&["systemctl", "start", UNIT]);
    assert_eq!(upgraded.value("meanwhile"), "yes");
}
