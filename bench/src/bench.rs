//! Runs the plan. The subjects take turns with each workload, so that a busy machine disturbs them
//! equally.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::limit::{self, Limit};
use crate::load::watchers::Watchers;
use crate::load::{Recorder, apps, burst, kubernetes, puts, short_leases, updates};
use crate::measures::{Measures, between};
use crate::neighbour::BusyDatabase;
use crate::plan::{Group, OtherWrites, StalledCard, Work};
use crate::rig::Medium;
use crate::subject::{Kind, Subject};
use crate::{cached_get, cold_stall, large_data, power_cut, resume, sys, upkeep};

type Failure = Box<dyn Error>;

/// The size of a card. The image is sparse, so only written data takes memory.
const CARD_BYTES: u64 = 3 << 30;
/// The timeout of client calls, which is longer than any stall.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A rate that is low enough for writes never to share a batch.
const ISOLATED_WRITES_S: f64 = 5.0;

/// The longest run of `short-leases`, which counts renewals and so need not include a checkpoint.
const SHORT_LEASES_SECONDS: f64 = 180.0;

/// The durations and the data location of a benchmark run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of rounds per case.
    pub rounds: usize,
    /// The duration of one round of most workloads, in seconds.
    pub seconds: f64,
    /// The duration of the idle workload, in seconds.
    pub idle_seconds: f64,
    /// A directory on a real card, instead of emulated ones.
    pub directory: Option<PathBuf>,
}

/// The results of one case: the rounds of each subject.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Case {
    pub name: String,
    /// The date of the measurement.
    #[serde(default)]
    pub date: String,
    pub rounds: BTreeMap<String, Vec<Measures>>,
    /// The start time in seconds and the latency in ms of every write in the last round, for a
    /// plot. They are not stored.
    #[serde(skip)]
    pub points: BTreeMap<String, Vec<(f64, f64)>>,
}

/// Runs all cases of a group, and passes the result of each to `done`.
pub async fn run_group(
    group: &Group,
    subjects: &[Subject],
    settings: &Settings,
    mut done: impl FnMut(Case) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (fresh, shared): (Vec<Work>, Vec<Work>) =
        group.works.iter().partition(|work| work.wants_fresh_cluster());
    if !shared.is_empty() {
        let mut clusters = Vec::new();
        let takes_part =
            |subject: &&Subject| shared.iter().any(|work| runs_workload(subject, group, *work));
        for subject in compared(subjects).filter(takes_part) {
            clusters.push(start(group, subject, settings, 0, clusters.len()).await?);
        }
        for cluster in &clusters {
            cluster.wait_until_quiet().await?;
        }
        let card = |index| medium(group, settings, &format!("limit-{index}"), index as u64);
        let cards = (0..group.servers).map(card).collect::<Result<Vec<_>, _>>()?;
        let limits = cards.iter().map(|card| Limit::prepare(&card.path()));
        let limits = limits.collect::<Result<Vec<_>, _>>()?;
        slow(&clusters, &cards)?;
        if let Some(cores) = group.cores {
            clusters.iter_mut().try_for_each(|cluster| cluster.share(cores))?;
        }
        for work in shared {
            done(rounds(group, work, &mut clusters, &limits, settings).await?)?;
        }
    }
    for work in fresh {
        let case = match work {
            Work::Idle | Work::Apps | Work::Database | Work::KubeVip | Work::ShortLeases => {
                wear(group, work, subjects, settings).await?
            }
            _ => alone(group, work, subjects, settings).await?,
        };
        done(case)?;
    }
    Ok(())
}

/// Returns etcd and the default k3s-server. Variants take part only where leases are renewed.
fn compared(subjects: &[Subject]) -> impl Iterator<Item = &Subject> {
    subjects.iter().filter(|subject| subject.settings.is_empty())
}

fn medium(group: &Group, settings: &Settings, name: &str, seed: u64) -> Result<Medium, Failure> {
    match &settings.directory {
        Some(directory) => Medium::directory(directory, name),
        None => Medium::emulated(name, &group.profile, CARD_BYTES, seed + 1),
    }
}

async fn start(
    group: &Group,
    subject: &Subject,
    settings: &Settings,
    later: usize,
    network: usize,
) -> Result<Cluster, Failure> {
    let mut media = Vec::new();
    for server in 1..=group.servers + later {
        let name = format!("{}-{server}", subject.name);
        // Every subject gets the same seed, and so the same stalls.
        media.push(medium(group, settings, &name, server as u64)?);
    }
    Cluster::start(subject, media, later, network as u8).await
}

/// Turns the cards' latency on, after a preparation without it.
fn slow(clusters: &[Cluster], limits: &[Medium]) -> Result<(), Failure> {
    let all = clusters.iter().flat_map(|cluster| &cluster.media);
    for medium in all.chain(limits) {
        sys::sync_file_system(&medium.path())?;
        medium.slow(true)?;
    }
    Ok(())
}

async fn rounds(
    group: &Group,
    work: Work,
    clusters: &mut [Cluster],
    limits: &[Limit],
    settings: &Settings,
) -> Result<Case, Failure> {
    let mut case = Case { name: group.case(work), ..Case::default() };
    let long = matches!(
        work,
        Work::Stall { .. } | Work::LeaderKill | Work::Roll | Work::Watch { watchers: 10_000 }
    );
    let count = if long { settings.rounds.min(1) } else { settings.rounds };
    for round in 0..count {
        if let Some(found) = measure_limit(limits, work, settings)? {
            case.rounds.entry("limit".into()).or_default().push(found);
        }
        // Rotate the order, so that no subject is always first.
        let mut order: Vec<usize> = (0..clusters.len()).collect();
        order.rotate_left(round % clusters.len());
        order.retain(|index| runs_workload(&clusters[*index].subject, group, work));
        for index in order {
            let cluster = &mut clusters[index];
            let (measures, recorder) = run(work, cluster, settings)
                .await
                .map_err(|error| format!("{} {}: {error}", case.name, cluster.subject.name))?;
            let name = cluster.subject.name.clone();
            if let Some(points) = recorder.tally().points.take() {
                case.points.insert(name.clone(), points);
            }
            report_failure(&case.name, &name, &recorder);
            case.rounds.entry(name).or_default().push(measures);
        }
    }
    Ok(case)
}

/// Returns whether a subject runs a workload. kine is a single server, and accepts only updates.
fn runs_workload(subject: &Subject, group: &Group, work: Work) -> bool {
    // These workloads matter only with the `wal-linger` of an SD card.
    if matches!(work, Work::Database | Work::KubeVip | Work::ShortLeases) {
        return subject.kind == Kind::Etcd || !subject.settings.is_empty();
    }

    let updates = matches!(work, Work::Update { .. } | Work::PowerCut);
    subject.kind != Kind::Kine || (group.servers == 1 && updates)
}

fn report_failure(case: &str, subject: &str, recorder: &Recorder) {
    let tally = recorder.tally();
    if let Some(output) = &tally.first_failure {
        eprintln!("{case} {subject}: {} calls failed, the first with: {output}", tally.failed);
    }
}

/// Returns the duration of one run. Reading the counters makes ext4 write two blocks, which would
/// distort a run with few writes. Few GETs follow a renewal, so their percentiles need time too.
fn length(work: Work, settings: &Settings) -> Duration {
    let least = match work {
        Work::Isolated => 30.0,
        Work::CachedGet { beside: OtherWrites::Renewals } => 6.0 * settings.seconds,
        _ => 0.0,
    };
    Duration::from_secs_f64(settings.seconds.max(least))
}

/// Returns the interval between the writes of a single client, or zero for a closed loop.
fn interval(work: Work) -> Option<Duration> {
    match work {
        Work::Put { clients: 1, .. } => Some(Duration::ZERO),
        Work::Isolated => Some(Duration::from_secs_f64(1.0 / ISOLATED_WRITES_S)),
        _ => None,
    }
}

fn measure_limit(
    limits: &[Limit],
    work: Work,
    settings: &Settings,
) -> Result<Option<Measures>, Failure> {
    let (clients, size) = match work {
        Work::Put { clients, size } => (clients, size),
        Work::Isolated => (1, 256),
        _ => return Ok(None),
    };
    let length = length(work, settings) / 2;
    let found = limits[0].measure(clients, size, interval(work).unwrap_or_default(), length)?;
    let measures = [
        ("writes_s", found.writes_s),
        ("p50_ms", found.p50_ms),
        ("p99_ms", found.p99_ms),
        ("flushes_per_write", 1.0 / clients as f64),
        ("bytes_per_write", (clients * (size + 60)).next_multiple_of(4096) as f64 / clients as f64),
    ];
    let mut measures: Measures = measures.map(|(name, value)| (name.to_owned(), value)).into();
    if 1 < limits.len() && interval(work) == Some(Duration::ZERO) {
        let majority = limit::majority(limits, length)?;
        measures.insert("majority_ms".into(), majority.as_secs_f64() * 1e3);
    }
    Ok(Some(measures))
}

/// Runs one workload once on one cluster.
async fn run(
    work: Work,
    cluster: &mut Cluster,
    settings: &Settings,
) -> Result<(Measures, Recorder), Failure> {
    let (length, interval) = (length(work, settings), interval(work));
    match work {
        Work::Stall { who, seconds } => return stall(cluster, who, seconds).await,
        Work::LeaderKill => return leader_kill(cluster).await,
        Work::List => return list(cluster, length).await,
        Work::Roll => return roll(cluster).await,
        Work::Watch { watchers } => return watch(cluster, watchers, length).await,
        _ => {}
    }
    let count = match work {
        Work::Put { clients, .. } | Work::Update { clients } => clients.min(9),
        _ => 9,
    };
    let connections = cluster.connections(count, CALL_TIMEOUT).await?;
    let updaters = if let Work::Update { clients } = work { clients } else { 0 };
    let revisions = updates::revisions(&connections[0], updaters).await?;
    let before = cluster.sample().await?;
    let recorder = match work {
        Work::Put { clients, size } => puts::closed_loop(&connections, clients, size, length).await,
        Work::Update { .. } => updates::closed_loop(&connections, revisions, 1_024, length).await,
        Work::Isolated => puts::open_loop(&connections, ISOLATED_WRITES_S, length).await,
        Work::Mixed => puts::mixed(&connections, 32, length).await,
        _ => burst::churn(&connections, (settings.seconds * 20.0) as usize).await,
    };
    let end = Instant::now();
    let after = cluster.sample().await?;
    let mut measures = between(&before, &after, &recorder);
    if let Some(interval) = interval {
        let call = puts::bare_call(&connections[0], interval, length / 4).await?;
        measures.insert("call_ms".into(), call.as_secs_f64() * 1e3);
    }
    // Do not count the time that reading the counters takes.
    let writes = measures["writes"];
    measures.insert("writes_s".into(), writes / (end - before.at).as_secs_f64());
    if work == Work::Churn {
        measures.insert("seconds".into(), (end - before.at).as_secs_f64());
    }
    Ok((measures, recorder))
}

/// Lists all objects through the first server, again and again.
async fn list(cluster: &Cluster, length: Duration) -> Result<(Measures, Recorder), Failure> {
    let connections = cluster.connections(1, CALL_TIMEOUT).await?;
    let recorder = puts::fill_with(&connections, puts::KEYS, |random| random.object(2_048)).await;
    cluster.wait_until_quiet().await?;
    let before = cluster.process(0)?.cpu_s;
    let end = Instant::now() + length;
    let mut lists = 0.0;
    while Instant::now() < end {
        puts::list_in_pages(&connections[0]).await?;
        lists += 1.0;
    }
    let cpu_ms = (cluster.process(0)?.cpu_s - before) * 1e3;
    Ok((Measures::from([("cpu_ms_per_list".to_owned(), cpu_ms / lists)]), recorder))
}

async fn watch(
    cluster: &Cluster,
    count: usize,
    length: Duration,
) -> Result<(Measures, Recorder), Failure> {
    let mut connections = cluster.connections(9, CALL_TIMEOUT).await?;
    let idle = cluster.sample().await?;
    let watchers = Watchers::open(&mut connections, count).await?;
    let before = cluster.sample().await?;
    let (recorder, delivered, seconds) = watchers.deliver(&connections, 8, length).await;
    let after = cluster.sample().await?;
    let mut measures = between(&before, &after, &recorder);
    let cpu = |from: usize| after.processes[from].cpu_s - before.processes[from].cpu_s;
    let all: f64 = (0..cluster.len()).map(cpu).sum();
    let rss = |sample: &crate::cluster::Sample| {
        sample.processes.iter().map(|process| process.rss_mib).fold(0.0, f64::max)
    };
    measures.insert("events_s".into(), delivered as f64 / seconds);
    measures.insert("cpu_us_per_event".into(), all * 1e6 / (delivered as f64).max(1.0));
    measures.insert("rss_added_mib".into(), rss(&before) - rss(&idle));
    Ok((measures, recorder))
}

/// Writes 50 times a second through all servers, and stalls cards after 5 s.
async fn stall(
    cluster: &Cluster,
    who: StalledCard,
    seconds: u64,
) -> Result<(Measures, Recorder), Failure> {
    let connections = cluster.connections(cluster.len(), CALL_TIMEOUT).await?;
    let before = cluster.sample().await?;
    let stalled: Vec<usize> = match who {
        StalledCard::Leader => vec![before.leader],
        StalledCard::Follower => vec![(before.leader + 1) % cluster.len()],
        StalledCard::All => (0..cluster.len()).collect(),
    };
    // If a second card stalled by itself, no server could acknowledge a write. The case `all`
    // covers that.
    for medium in &cluster.media {
        medium.set_garbage_collection(false)?;
    }
    let writing = puts::open_loop(&connections, 50.0, Duration::from_secs(seconds + 12));
    let stalling = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        for index in &stalled {
            cluster.media[*index].stall(Duration::from_secs(seconds))?;
        }
        Ok::<(), Failure>(())
    };
    let (recorder, result) = tokio::join!(writing, stalling);
    result?;
    for medium in &cluster.media {
        medium.set_garbage_collection(true)?;
    }
    let after = cluster.sample().await?;
    let mut measures = between(&before, &after, &recorder);
    let attached = stalled
        .iter()
        .filter_map(|index| measures.get(&format!("p99_ms put-{index}")))
        .fold(0.0, |longest: f64, p99| longest.max(*p99));
    measures.insert("attached_p99_ms".into(), attached);
    Ok((measures, recorder))
}

/// Writes 50 times a second through the followers. The leader is killed after 5 s, and restarted
/// later.
async fn leader_kill(cluster: &mut Cluster) -> Result<(Measures, Recorder), Failure> {
    let before = cluster.sample().await?;
    let leader = before.leader;
    let mut connections = Vec::new();
    for index in (0..cluster.len()).filter(|index| *index != leader) {
        connections.push(cluster.connect(index, CALL_TIMEOUT).await?);
    }
    let writing =
        tokio::spawn(
            async move { puts::open_loop(&connections, 50.0, Duration::from_secs(20)).await },
        );
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.end(leader, sys::SIGKILL);
    let recorder = writing.await?;
    cluster.launch(leader)?;
    cluster.wait_until_serves(leader).await?;
    let after = cluster.sample().await?;
    Ok((between(&before, &after, &recorder), recorder))
}

/// Writes 50 times a second through all servers, while each in turn is stopped gracefully and
/// restarted. Measures the gaps separately for clients of the restarting server and of the others.
async fn roll(cluster: &mut Cluster) -> Result<(Measures, Recorder), Failure> {
    const LENGTH: Duration = Duration::from_secs(15);
    let before = cluster.sample().await?;
    let (mut others, mut own, mut last) = (0.0_f64, 0.0_f64, None);
    // The leader goes last.
    let order = (1..=cluster.len()).map(|step| (before.leader + step) % cluster.len());
    for restarts in order.collect::<Vec<_>>() {
        let connections = cluster.connections(cluster.len(), CALL_TIMEOUT).await?;
        let writing =
            tokio::spawn(async move { puts::open_loop(&connections, 50.0, LENGTH).await });
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.end(restarts, sys::SIGTERM);
        cluster.launch(restarts)?;
        cluster.wait_until_serves(restarts).await?;
        let recorder = writing.await?;
        for (operation, (gap, _)) in &recorder.tally().gaps {
            let longest =
                if *operation == format!("put-{restarts}") { &mut own } else { &mut others };
            *longest = longest.max(gap.as_secs_f64() * 1e3);
        }
        last = Some(recorder);
    }
    let after = cluster.sample().await?;
    let recorder = last.ok_or("the cluster has no servers")?;
    let mut measures = between(&before, &after, &recorder);
    measures.insert("others_gap_ms".into(), others);
    measures.insert("own_gap_ms".into(), own);
    Ok((measures, recorder))
}

/// Simulates a Kubernetes cluster on all subjects at once. That uses little of the machine, and
/// byte counts are exact.
async fn wear(
    group: &Group,
    work: Work,
    subjects: &[Subject],
    settings: &Settings,
) -> Result<Case, Failure> {
    let mut clusters = Vec::new();
    let mut databases = Vec::new();
    for subject in subjects.iter().filter(|subject| runs_workload(subject, group, work)) {
        let mut cluster = start(group, subject, settings, 0, clusters.len()).await?;
        // Write as many objects as a small cluster has.
        let connections = cluster.connections(3, CALL_TIMEOUT).await?;
        puts::fill(&connections, 1_500, 1_500).await;
        drop(connections);
        // Data that the fill left in memory would be written later, and would count as idle writes.
        cluster.restart_all().await?;
        cluster.wait_until_quiet().await?;
        for medium in &cluster.media {
            if work == Work::Database {
                databases.push(BusyDatabase::create(medium, subject.kind)?);
            }
            sys::sync_file_system(&medium.path())?;
            medium.slow(true)?;
        }
        clusters.push(cluster);
    }
    // Let the election and the preallocation of log segments finish first.
    tokio::time::sleep(Duration::from_secs_f64(settings.idle_seconds.min(30.0))).await;
    let length = Duration::from_secs_f64(match work {
        Work::ShortLeases => settings.idle_seconds.min(SHORT_LEASES_SECONDS),
        _ => settings.idle_seconds,
    });
    let mut before = Vec::new();
    let mut tasks = Vec::new();
    for cluster in &clusters {
        let connections = cluster.connections(3, CALL_TIMEOUT).await?;
        before.push(cluster.sample().await?);
        tasks.push(tokio::spawn(simulate_cluster(connections, work, length)));
    }
    let mut running = tokio::task::JoinSet::new();
    for database in databases {
        running.spawn_blocking(move || database.run(length));
    }
    running.join_all().await.into_iter().collect::<Result<(), _>>()?;

    let mut case = Case { name: group.case(work), ..Case::default() };
    for ((cluster, before), task) in clusters.iter().zip(before).zip(tasks) {
        let recorder = task.await?;
        let after = cluster.sample().await?;
        report_failure(&case.name, &cluster.subject.name, &recorder);
        let mut measures = between(&before, &after, &recorder);
        measures.extend(short_leases::measures(&recorder));
        case.rounds.insert(cluster.subject.name.clone(), vec![measures]);
    }
    Ok(case)
}

async fn simulate_cluster(
    connections: Vec<etcd_client::Client>,
    work: Work,
    length: Duration,
) -> Recorder {
    let recorder = Recorder::new();
    let mut clients = vec![kubernetes::spawn(&connections, &recorder)];
    let hold = |elections| short_leases::spawn(elections, &connections, &recorder);
    match work {
        Work::Apps => clients.push(apps::spawn(&connections, &recorder)),
        Work::KubeVip => clients.push(hold(&[short_leases::KUBE_VIP])),
        Work::ShortLeases => clients.push(hold(&short_leases::ALL)),
        _ => {}
    }

    recorder.run_for(length).await;
    for tasks in clients {
        tasks.join_all().await;
    }
    recorder
}

/// Runs a workload that needs a new cluster, for one subject after the other.
async fn alone(
    group: &Group,
    work: Work,
    subjects: &[Subject],
    settings: &Settings,
) -> Result<Case, Failure> {
    let mut case = Case { name: group.case(work), ..Case::default() };
    // These cases stop a server in a random state, or measure latencies, so they are repeated.
    let is_repeated = matches!(work, Work::PowerCut | Work::CatchUp | Work::CachedGet { .. });
    let rounds = if is_repeated { settings.rounds } else { 1 };
    let has_renewals = work == Work::CachedGet { beside: OtherWrites::Renewals };
    let subjects: Vec<_> =
        if has_renewals { subjects.iter().collect() } else { compared(subjects).collect() };
    let subjects = subjects.into_iter().filter(|subject| runs_workload(subject, group, work));
    for subject in subjects.collect::<Vec<_>>().repeat(rounds) {
        let later = usize::from(matches!(work, Work::Upkeep | Work::NewMember));
        let mut cluster = start(group, subject, settings, later, 0).await?;
        let measures = match work {
            Work::Memory => memory(&cluster).await,
            Work::NewMember => large_data::new_member(&mut cluster).await,
            Work::CatchUp => large_data::catch_up(&mut cluster).await,
            Work::Resume { behind } => resume::measure(&cluster, behind).await,
            Work::CachedGet { beside } => {
                cached_get::measure(&cluster, beside, length(work, settings)).await
            }
            Work::Compaction => large_data::compaction(&mut cluster).await,
            Work::Backup => large_data::backup(&cluster).await,
            Work::Upkeep => upkeep::measure(&mut cluster).await,
            Work::PowerCut => power_cut::measure(&mut cluster).await,
            Work::ColdStall => cold_stall::measure(&mut cluster).await,
            Work::ColdStallWrites => cold_stall::measure_writes(&mut cluster).await,
            _ => restart(&mut cluster).await,
        };
        let measures = measures.map_err(|e| format!("{} {}: {e}", case.name, subject.name))?;
        case.rounds.entry(subject.name.clone()).or_default().push(measures);
    }
    if work == Work::PowerCut {
        case.rounds.values_mut().for_each(|rounds| *rounds = vec![power_cut::total(rounds)]);
    }
    Ok(case)
}

async fn memory(cluster: &Cluster) -> Result<Measures, Failure> {
    let mut measures = Measures::new();
    let largest = || -> Result<f64, Failure> {
        let mut largest = 0.0_f64;
        for index in 0..cluster.len() {
            largest = largest.max(cluster.process(index)?.rss_mib);
        }
        Ok(largest)
    };
    tokio::time::sleep(Duration::from_secs(5)).await;
    measures.insert("rss_idle_mib".into(), largest()?);
    let mut connections = cluster.connections(9, CALL_TIMEOUT).await?;
    puts::fill(&connections, 48_828, 2_048).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let filled = largest()?;
    measures.insert("rss_100mb_mib".into(), filled);
    let watchers = Watchers::open(&mut connections, 10_000).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    measures.insert("rss_10k_watchers_added_mib".into(), largest()? - filled);
    drop(watchers);
    Ok(measures)
}

/// Measures the time from process start to the first completed write, with 256 MB of data and a
/// cold page cache.
async fn restart(cluster: &mut Cluster) -> Result<Measures, Failure> {
    let connections = cluster.connections(9, CALL_TIMEOUT).await?;
    let recorder = puts::fill(&connections, 125_000, 2_048).await;
    report_failure("restart", &cluster.subject.name, &recorder);
    drop(connections);
    let index = 0;
    let mut measures = Measures::new();
    for (name, signal) in [("clean_start_s", sys::SIGTERM), ("killed_start_s", sys::SIGKILL)] {
        cluster.end(index, signal);
        sys::sync_file_system(&cluster.media[index].path())?;
        cluster.media[index].forget_cache()?;
        cluster.media[index].slow(true)?;
        cluster.launch(index)?;
        let taken = cluster.wait_until_serves(index).await?;
        measures.insert(name.to_owned(), taken.as_secs_f64());
        measures.insert(name.replace("start", "cpu"), cluster.process(index)?.cpu_s);
        cluster.media[index].slow(false)?;
    }
    measures.insert("rss_mib".into(), cluster.process(index)?.rss_mib);
    Ok(measures)
}
