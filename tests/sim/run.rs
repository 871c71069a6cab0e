//! The run of one seed: bootstrap a cluster, run clients while injecting faults, remove the faults,
//! and check the recovery and the history.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::testkit::Random;
use tokio::task::JoinHandle;

use crate::client::{Client, call_like_kubernetes};
use crate::cluster::Cluster;
use crate::history::{Counts, History};
use crate::machine::raft_options;
use crate::nemesis::{FaultCounts, Nemesis, Plan};
use crate::oracle::Checked;
use crate::world::{World, trace};

/// The time within which a leader must exist after the last fault. The two constants below limit
/// the next phases: a write and a read through every node, and the convergence of all states.
const LEADER_WITHIN: Duration = Duration::from_secs(10);
const WRITE_WITHIN: Duration = Duration::from_secs(15);
const EQUAL_WITHIN: Duration = Duration::from_secs(60);

/// The outcome and the statistics of one run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub(crate) violation: Option<String>,
    pub(crate) fingerprint: u64,
    pub(crate) lines: u64,
    pub(crate) simulated: Duration,
    pub(crate) counts: Counts,
    pub(crate) checked: Checked,
    pub(crate) done: FaultCounts,
    pub(crate) messages: u64,
    pub(crate) trace: Option<String>,
}

/// Whether the trace of a run is kept in memory, and whether it is printed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TraceOptions {
    pub(crate) keep_trace: bool,
    pub(crate) echo: bool,
}

/// Runs `body` on this thread, in a new simulated world with a paused clock.
pub(crate) fn simulate<F>(
    seed: u64,
    trace_options: TraceOptions,
    body: impl FnOnce(World) -> F,
) -> (World, F::Output)
where
    F: Future,
{
    crate::entropy::seed(seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap_or_else(|error| panic!("cannot create the tokio runtime: {error}"));
    runtime.block_on(async {
        let world = World::new(seed, trace_options.keep_trace, trace_options.echo);
        crate::panics::report_to(&world);
        let output = body(world.clone()).await;
        world.end();
        (world, output)
    })
}

/// Runs one seed with faults for `duration` of simulated time.
pub(crate) fn seed(seed: u64, duration: Duration, trace_options: TraceOptions) -> Report {
    let (world, report) = simulate(seed, trace_options, |world| run_cluster(world, duration));
    Report {
        counts: report.counts,
        checked: report.checked,
        done: report.done,
        messages: report.messages,
        ..self::report(&world)
    }
}

/// Returns a report with the fields that seeds and scenarios have in common.
pub(crate) fn report(world: &World) -> Report {
    let (fingerprint, lines) = world.fingerprint();
    Report {
        violation: world.first_violation(),
        fingerprint,
        lines,
        simulated: world.ended(),
        trace: world.kept_trace(),
        ..Report::default()
    }
}

async fn run_cluster(world: World, duration: Duration) -> Report {
    let mut random = world.random();
    let plan = Plan::draw(&mut random);
    trace!(world, "{plan:?}");
    let cluster = Cluster::new(world.clone(), raft_options(), plan.typical_sync);
    let history = History::default();
    let mut report = Report::default();
    if cluster.form(plan.members).await {
        let clients = start_clients(&world, &cluster, &history, &plan);
        let mut nemesis =
            Nemesis { plan, cluster: cluster.clone(), random, done: FaultCounts::default() };
        tokio::select! {
            biased;
            () = world.violated() => {}
            () = nemesis.run(duration) => {}
        }
        nemesis.heal_all();
        if let Err(message) = recover(&world, &cluster, &history, &clients).await {
            world.violation(|| message);
        }
        report.done = nemesis.done;
    }
    if !world.is_violated()
        && let Err(message) = history.check(&cluster.sim.oracle.revisions())
    {
        world.violation(|| message);
    }
    report.counts = history.counts();
    report.checked = cluster.sim.oracle.checked();
    report.messages = cluster.sim.network.messages();
    report
}

fn start_clients(
    world: &World,
    cluster: &Cluster,
    history: &History,
    plan: &Plan,
) -> Vec<JoinHandle<()>> {
    let client = |number| Client {
        number,
        world: world.clone(),
        cluster: cluster.clone(),
        history: history.clone(),
        random: Random::new(world.random().next_u64()),
        renews: plan.renews,
        pause: plan.client_pause,
    };
    (0..plan.clients).map(|number| tokio::spawn(client(number).run())).collect()
}

/// Checks that the cluster recovers without intervention after the last fault.
async fn recover(
    world: &World,
    cluster: &Cluster,
    history: &History,
    clients: &[JoinHandle<()>],
) -> Result<(), String> {
    let began = world.elapsed();
    let seconds = |since: Duration| (world.elapsed() - since).as_secs_f64();
    let leader = cluster.wait(LEADER_WITHIN, || cluster.leader()).await;
    if world.is_violated() {
        return Ok(());
    }
    if leader.is_none() {
        return Err(format!(
            "no leader {LEADER_WITHIN:?} after the last fault: {:?}",
            cluster.statuses()
        ));
    }
    trace!(world, "leader elected after {:.3} s", seconds(began));
    remove_nodes_with_lost_data(cluster).await;
    call_through_all_nodes(world, cluster, history).await?;
    trace!(world, "all nodes serve after {:.3} s", seconds(began));
    clients.iter().for_each(JoinHandle::abort);
    let converged = || {
        // A removal that timed out during the faults may be committed only now.
        for id in cluster.ids() {
            cluster.discard_unless_member(id);
        }
        cluster.converged()
    };
    let equal = cluster.wait(EQUAL_WITHIN, converged).await;
    if equal.is_none() && !world.is_violated() {
        return Err(format!(
            "the states have not converged {EQUAL_WITHIN:?} after the last fault: {:?}",
            cluster.statuses()
        ));
    }
    trace!(world, "converged after {:.3} s: {equal:?}", seconds(began));
    cluster.compare_states();
    Ok(())
}

/// Removes the nodes that stay off because they have detected a loss of acknowledged data.
async fn remove_nodes_with_lost_data(cluster: &Cluster) {
    for machine in cluster.machines().into_iter().filter(|machine| machine.needs_replacement()) {
        if cluster.remove(machine.id, EQUAL_WITHIN).await {
            cluster.discard(machine.id);
        }
    }
}

async fn call_through_all_nodes(
    world: &World,
    cluster: &Cluster,
    history: &History,
) -> Result<(), String> {
    let deadline = tokio::time::Instant::now() + WRITE_WITHIN;
    let calls = cluster.machines().into_iter().map(|machine| async move {
        for attempt in 0.. {
            if world.is_violated() {
                return Ok(());
            }
            if cluster.discard_unless_member(machine.id) {
                break;
            }
            if deadline < tokio::time::Instant::now() {
                return Err(format!(
                    "node {} has not served a write and a read within {WRITE_WITHIN:?} after the \
                     election: {:?}",
                    machine.id,
                    cluster.statuses()
                ));
            }
            let Some(live) = machine.live() else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let tag = Bytes::from(format!("last-{}-{attempt}", machine.id));
            if call_like_kubernetes(&live, history, Some(tag)).await?
                && call_like_kubernetes(&live, history, None).await?
            {
                break;
            }
        }
        Ok(())
    });
    futures_util::future::try_join_all(calls).await.map(drop)
}
