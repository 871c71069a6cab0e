//! The `status` command, which shows the state of this host's server, whether or not it is running.
//!
//! The command queries the server on port 2379 for its own state and for the reports of all boards,
//! queries each member for its Raft status, and reads this board's hardware state directly. If the
//! server does not respond, the command shows its last startup phase, the state of its systemd unit
//! and its identity on disk.

mod overview;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::{Value as Json, json};

use super::admin::AdminError;
use super::call::CommandContext;
use super::failure::{CommandFailure, Exit};
use super::member::{self, ClusterMembers};
use super::options::{OutputFormat, TableOrJson, TargetFlags};
use k3s_server_appliance::boards::{self, silence};
use k3s_server_appliance::conditions::formatting::{micros, size, to_the_minute};
use k3s_server_appliance::conditions::{self, HealthOverview};
use k3s_server_base::env::{host, threads};
use k3s_server_base::hardware::{self, BoardHardware, Card, Importance, Mount, THROTTLING_CELSIUS};
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{BackupStatus, ServerStatus, ServerStatusRequest};
use k3s_server_base::run_dir;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client::{self, ClientTarget, ConnectionError};
use k3s_server_cluster::identity::Identity;
use k3s_server_data::recovery::quarantined::{self, QuarantineDirectory};
use k3s_server_host::systemctl;
use k3s_server_host::systemctl::UnitState;
use k3s_server_host::undervoltage::{self, PowerSupply};
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::node_sync::volumes::{self, LocalVolume};
use k3s_server_k3s::service::detect::K3sInstallation;
use k3s_server_k3s::service::program;
use k3s_server_k3s::storage::disks;
use k3s_server_k3s::worker::{is_worker, link};
use k3s_server_k3s::{BoardRole, K3sPaths};
use k3s_server_settings::config::{Config, FIRST_STEPS};

const DISK_TIMEOUT: Duration = Duration::from_secs(5);
const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(10);

const NO_K3S: &str = "not installed; `k3s-server k3s install` installs and starts it";

/// All the information that `status` shows.
struct Page {
    /// The server URL, if this board is a worker and therefore has no datastore.
    worker_of: Option<String>,
    /// The cost of a worker's kind of token.
    token_cost: Option<&'static str>,
    server: Result<(ServerStatus, Option<ClusterMembers>), String>,
    /// The state of all boards, or `None` if the server does not respond or runs an older release.
    overview: Option<HealthOverview>,
    /// The volumes that exist on only one board.
    volumes: Vec<LocalVolume>,
    /// Whether there is a configuration file.
    configured: bool,
    /// The last startup phase that the server recorded.
    report: Option<PhaseReport>,
    unit: Option<UnitState>,
    k3s: Option<K3s>,
    /// Whether K3s is installed on this board.
    has_k3s: bool,
    synchronized: Option<bool>,
    disk: Disk,
    quarantined: Vec<QuarantineDirectory>,
    board: BoardHardware,
    celsius: Option<f64>,
    supply: Option<PowerSupply>,
    free_bytes: Option<u64>,
}

/// The version and unit state of K3s on this board.
struct K3s {
    version: Option<String>,
    unit: UnitState,
}

impl K3s {
    fn of(K3sInstallation { unit, program, .. }: &K3sInstallation) -> Option<Self> {
        Some(Self { unit: UnitState::of(unit)?, version: program::version_of(program) })
    }

    fn sentence(&self) -> String {
        let version = self.version.as_deref().unwrap_or("unknown version");
        let restarts = match self.unit.restarts {
            0 => String::new(),
            count => format!(", restarted {count} times"),
        };
        format!("{version}, {} ({}){restarts}", self.unit.active, self.unit.sub)
    }
}

/// The data directory and the node identity stored in it.
struct Disk {
    directory: String,
    identity: Result<Option<Identity>, String>,
}

/// Show the status of this server and the cluster
///
/// Prints the cluster and its members, the Raft log and its fsync latency, the bytes written today,
/// the SD card's model and health (if the kernel reports them), and any missing board settings with
/// the file to edit. Then it lists all boards, and every active condition with its fix.
///
/// If the server does not respond, prints its last startup phase and the identity stored on disk.
#[derive(Args)]
#[command(after_help = EXIT_STATUS)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    target: TargetFlags,
    #[command(flatten)]
    format: TableOrJson,
    /// Print the status repeatedly, at this interval (2 seconds if no value is given)
    #[arg(short, long, value_name = "SECONDS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "2", value_parser = clap::value_parser!(u64).range(1..=3600))]
    watch: Option<u64>,
}

const EXIT_STATUS: &str = "Exit status: 0 the server is serving, 1 it is not, 64 invalid usage, 78 invalid configuration.";

/// Prints the status, repeatedly with `--watch`. Fails unless the server is serving or, on a
/// worker, K3s is running.
pub(super) fn run(args: &StatusArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let config = call.config()?;
    let connection = call.connection(&args.target)?;
    client::block_on(async {
        loop {
            let page = Page::gather(&config, &connection).await;
            match args.format.output {
                OutputFormat::Json | OutputFormat::Yaml => {
                    writeln!(call.out, "{:#}", page.as_json())?
                }
                OutputFormat::Text => page.print(call.out)?,
            }
            call.out.flush()?;
            let Some(seconds) = args.watch else {
                // The output above already explains the failure.
                return if page.works() {
                    Ok(())
                } else {
                    Err(CommandFailure::silent(Exit::Failed))
                };
            };
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            writeln!(call.out)?;
        }
    })?
}

/// Fetches the server's status and the member list. As in etcd, a learner does not list the
/// members.
async fn fetch_status(
    connection: &ClientTarget,
) -> Result<(ServerStatus, Option<ClusterMembers>), AdminError> {
    let channel = connection.open().await?;
    let mut client = AdminClient::new(channel.clone());
    let status = client.status(ServerStatusRequest {}).await?.into_inner();
    Ok((status, ClusterMembers::gather(connection, channel).await.ok()))
}

/// Fetches the reports of all boards. The server needs several seconds to declare a board
/// unreachable. To show a fresh failure sooner, a board counts as unreachable if it responds
/// neither to this command nor to the server's next request.
async fn reports(
    connection: &ClientTarget,
    roll: Option<&ClusterMembers>,
) -> Option<Vec<boards::ReportedBoard>> {
    let mut all = boards::fetch_reports(connection).await.ok()?;
    let is_silent =
        |one: &boards::ReportedBoard| roll.is_some_and(|roll| roll.misses(one.member.id));
    if all.iter().any(|one| is_silent(one) && one.silent_for < silence::REACHABLE) {
        tokio::time::sleep(silence::REACHABLE).await;
        all = boards::fetch_reports(connection).await.ok()?;
    }
    for one in all.iter_mut().filter(|one| is_silent(one) && silence::REACHABLE <= one.silent_for) {
        one.silent_for = one.silent_for.max(silence::UNREACHABLE);
    }
    Some(all)
}

/// Returns the cluster's state as this board's server sees it, or `None` if it does not respond.
pub(super) fn fetch_overview(config: &Config) -> Option<HealthOverview> {
    let connection = ClientTarget::of(config);
    let fetch = async {
        tokio::time::timeout(OVERVIEW_TIMEOUT, boards::fetch_reports(&connection)).await.ok()?.ok()
    };

    let reports = client::block_on(fetch).ok()??;
    if reports.is_empty() { None } else { Some(HealthOverview::of(&reports)) }
}

/// Runs a check of K3s' directories. Returns `None` if their disk hangs, which is a condition.
async fn unless_hung<T: Send + 'static>(check: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::time::timeout(DISK_TIMEOUT, threads::apart("status", check)).await.ok()?.ok()
}

/// Returns the board's hardware. An unmounted disk and the problems of a worker count as missing
/// too.
async fn inspect_board(config: &Config) -> BoardHardware {
    let mut board = hardware::inspect(Path::new("/"), &config.db_dir);
    let effective = EffectiveConfig::of(config, &K3sPaths::default());
    let [data_dir, storage] = disks::directories_of_k3s(config, &effective);
    let db_dir = config.db_dir.clone();
    let disk = unless_hung(move || disks::find_missing(&[&db_dir, &data_dir, &storage])).await;
    let mut found = Vec::from_iter(disk.flatten().map(|it| (it.to_string(), it.fix())));
    if is_worker(config) {
        // The probe would name a missing disk a second time.
        if found.is_empty() {
            found = conditions::of_local_probe(&config.node_name);
        }
        found.extend(link::state().and_then(Result::err).map(|it| (it.why, it.fix)));
    }
    board.missing.extend(found.into_iter().map(|(what, fix)| hardware::Missing {
        weight: Importance::Needed,
        what,
        fix,
    }));
    board
}

impl Page {
    async fn gather(config: &Config, connection: &ClientTarget) -> Self {
        let unit = UnitState::of(systemctl::DATASTORE);
        let installed = K3sInstallation::of_host(BoardRole::of(config));
        let k3s = installed.as_ref().and_then(K3s::of);
        let has_k3s = installed.is_some();
        let directory = &config.db_dir;
        let identity = Identity::load(&host::env(), directory).map_err(|error| error.to_string());

        let worker_of = is_worker(config).then(|| config.named_servers_text());
        let server = match &worker_of {
            Some(_) => Err("a worker has no datastore".to_owned()),
            None => fetch_status(connection).await.map_err(|error| {
                if let AdminError::Connection(ConnectionError::Files(files)) = &error
                    && files.is_missing()
                {
                    return format!("no server has created {} yet", files.path.display());
                }
                error.to_string()
            }),
        };

        let reports = match &server {
            Ok((_, roll)) => reports(connection, roll.as_ref()).await,
            Err(_) => None,
        };
        let volumes = if reports.is_some() { volumes::fetch(connection).await.ok() } else { None };

        Self {
            volumes: volumes.unwrap_or_default(),
            token_cost: if worker_of.is_some() { link::token_cost() } else { None },
            worker_of,
            server,
            overview: reports.filter(|all| !all.is_empty()).map(|all| HealthOverview::of(&all)),
            configured: !config.files().is_empty(),
            report: PhaseReport::read(Path::new(run_dir::DAEMON)),
            unit,
            k3s,
            has_k3s,
            synchronized: host::env().clock.is_synchronized(),
            disk: Disk { directory: directory.display().to_string(), identity },
            quarantined: quarantined::list(directory).unwrap_or_default(),
            board: inspect_board(config).await,
            celsius: hardware::temperature(Path::new("/")),
            supply: PowerSupply::read(Path::new("/"), Path::new(run_dir::DAEMON)),
            free_bytes: host::env().disk.free_bytes(directory).ok(),
        }
    }

    const fn serves(&self) -> bool {
        match &self.server {
            Ok((status, _)) => status.leader != 0,
            Err(_) => false,
        }
    }

    fn has_daemon_failed(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.phase == StartupPhase::Failed)
    }

    fn works(&self) -> bool {
        match self.worker_of {
            Some(_) => {
                !self.has_daemon_failed()
                    && self.k3s.as_ref().is_some_and(|k3s| k3s.unit.is_running())
            }
            None => self.serves(),
        }
    }

    fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        match &self.server {
            Ok((status, roll)) => {
                write!(out, "{}", running(status))?;
                write!(out, "{}", self.surroundings())?;
                writeln!(out)?;
                match (&self.overview, roll) {
                    (Some(cluster), _) => {
                        overview::print(cluster, roll.as_ref(), &self.volumes, out)?
                    }
                    (None, Some(roll)) => member::print(roll, out)?,
                    (None, None) => writeln!(
                        out,
                        "this server cannot list the members; run this command on a voter"
                    )?,
                }
            }
            Err(why) => {
                write!(out, "{}", self.stopped(why))?;
                write!(out, "{}", self.surroundings())?;
            }
        }
        write!(out, "{}", advice(&self.board))
    }

    /// Describes a server that does not respond.
    fn stopped(&self, why: &str) -> String {
        if let Some(server) = &self.worker_of {
            let mut text = format!("this board is a worker of {server}, and has no datastore\n");
            if self.has_daemon_failed()
                && let Some(report) = &self.report
            {
                text.push_str("k3s-server has failed to start\n");
                line(&mut text, "phase", &last_phase(report));
            }
            return text;
        }

        let mut text = String::new();
        let starting = self.report.as_ref().filter(|report| report.is_still_starting());
        if let Some(report) = starting {
            text.push_str("k3s-server is not serving yet\n");
            line(&mut text, report.phase.word(), &report.detail);
        } else {
            text.push_str("k3s-server is not responding\n");
            line(&mut text, "error", &why.replace(":\n  ", ": ").replace("\n  ", "; "));
        }

        if let Some(unit) = &self.unit {
            line(&mut text, "unit", &unit_summary(unit));
            if !unit.text.is_empty() {
                line(&mut text, "status", &unit.text);
            }
        }
        if starting.is_none()
            && let Some(report) = &self.report
        {
            line(&mut text, "phase", &last_phase(report));
        }

        line(&mut text, "on disk", &self.disk.sentence());
        if !self.configured && matches!(self.disk.identity, Ok(None)) {
            line(&mut text, "fix", FIRST_STEPS);
        }
        text
    }

    fn surroundings(&self) -> String {
        let mut text = String::new();
        if let Some(cost) = self.token_cost {
            line(&mut text, "token", &format!("this worker {cost}"));
        }
        if let Some(k3s) = &self.k3s {
            line(&mut text, "K3s", &k3s.sentence());
        } else if !self.has_k3s && (self.serves() || self.worker_of.is_some()) {
            // Suggest installing K3s only once the datastore is serving.
            line(&mut text, "K3s", NO_K3S);
        }

        if let Some(model) = &self.board.model {
            line(&mut text, "board", model);
        }
        if let Some(celsius) = self.celsius {
            let hot = if celsius >= THROTTLING_CELSIUS { ", TOO HOT for full speed" } else { "" };
            line(&mut text, "temperature", &format!("{celsius:.0} °C{hot}"));
        }
        if let Some(supply) = &self.supply {
            line(&mut text, "power", &supply.sentence());
            if supply.has_undervoltage() {
                line(&mut text, "fix", undervoltage::REMEDY);
            }
        }

        if let Some(card) = &self.board.card {
            line(&mut text, "card", &describe(card));
        }
        if let Some(mount) = &self.board.mount {
            line(&mut text, "mount", &mounted(mount, self.free_bytes));
        }
        for one in &self.quarantined {
            line(&mut text, "quarantined", &super::quarantine::sentence(one));
        }

        line(&mut text, "clock", clock(self.synchronized));
        text
    }

    fn as_json(&self) -> Json {
        let server = match &self.server {
            Ok((status, roll)) => {
                let mut json = server_json(status);
                json["members"] = roll.as_ref().map_or(Json::Null, member::as_json);
                json
            }
            Err(why) => json!({ "error": why }),
        };
        let card = self.board.card.as_ref().map(|card| {
            json!({
                "device": card.device,
                "kind": card.medium.words(),
                "name": card.name,
                "cid": card.identity,
                "bytes": card.bytes,
                "life_used_percent": card.used.map(|(from, to)| [from, to]),
                "spare_blocks": card.spare,
            })
        });
        let mount = self.board.mount.as_ref().map(|mount| {
            json!({
                "source": mount.source,
                "point": mount.point.display().to_string(),
                "file_system": mount.kind,
                "options": mount.options,
                "free_bytes": self.free_bytes,
            })
        });
        let missing = self.board.missing.iter().map(|missing| {
            let needed = missing.weight == Importance::Needed;
            json!({ "needed": needed, "what": missing.what, "fix": missing.fix })
        });
        json!({
            "serves": self.serves(),
            "worker_of": self.worker_of,
            "server": server,
            "cluster": self.overview.as_ref().map(|all| overview::as_json(all, &self.volumes)),
            "phase": self.report,
            "unit": self.unit.as_ref().map(|unit| json!({
                "active": unit.active, "sub": unit.sub, "result": unit.result,
                "restarts": unit.restarts, "status": unit.text,
            })),
            "k3s": self.k3s.as_ref().map(|k3s| json!({
                "version": k3s.version, "active": k3s.unit.active, "sub": k3s.unit.sub,
                "restarts": k3s.unit.restarts,
            })),
            "disk": {
                "directory": self.disk.directory,
                "node": self.disk.known().map(|identity| identity.node.to_string()),
                "cluster": self.disk.known().map(|identity| identity.cluster.to_string()),
                "starts": self.disk.known().map(|identity| identity.epoch),
            },
            "aside": super::quarantine::as_json(&self.quarantined),
            "board": self.board.model,
            "temperature_celsius": self.celsius,
            "supply": self.supply.map(supply_json),
            "card": card,
            "mount": mount,
            "clock_synchronized": self.synchronized,
            "missing": missing.collect::<Vec<_>>(),
        })
    }
}

impl Disk {
    fn known(&self) -> Option<Identity> {
        self.identity.as_ref().ok().copied().flatten()
    }

    fn sentence(&self) -> String {
        let directory = &self.directory;
        match &self.identity {
            Ok(Some(identity)) => format!(
                "{directory}: node {} of cluster {}, start number {}",
                identity.node, identity.cluster, identity.epoch
            ),
            Ok(None) => format!("{directory}: no datastore yet"),
            Err(error) => format!("{directory}: {error}"),
        }
    }
}

fn line(text: &mut String, name: &str, value: &str) {
    // Writing to a string cannot fail.
    let _always = writeln!(text, "{}", hanging(&format!("  {name:<11} "), value));
}

/// Formats the status that a running server reports.
fn running(status: &ServerStatus) -> String {
    let mut text = format!(
        "{} is {} in term {}, k3s-server {}, pid {}\n",
        status.name, status.role, status.term, status.release, status.pid
    );
    let ids =
        format!("{}, this is node {}", ClusterId::new(status.cluster), NodeId::new(status.node));
    line(&mut text, "cluster", &ids);

    if !status.writes_wait.is_empty() {
        line(&mut text, "leader", &format!("NONE: {}", status.writes_wait));
        line(&mut text, "fix", &status.writes_wait_remedy);
    } else if status.leader == 0 {
        line(&mut text, "leader", "NONE: writes are blocked");
    }
    text.push_str(&broken_links(status));

    line(&mut text, "log", &log_position(status));
    line(&mut text, "datastore", &datastore_size(status));
    line(&mut text, "fsyncs", &barriers(status));
    line(&mut text, "written", &written_today(status));
    line(&mut text, "memory", &size(status.resident_bytes));
    if let Some(backups) = &status.backups {
        line(&mut text, "backup", &backup(backups));
    }

    for alarm in &status.alarms {
        line(&mut text, "ALARM", alarm);
    }
    if !status.notice.is_empty() {
        line(&mut text, "note", &status.notice);
    }
    if !status.last_error.is_empty() {
        line(&mut text, "last error", &last_error(status));
    }
    text
}

fn log_position(status: &ServerStatus) -> String {
    let lag = status.committed.saturating_sub(status.applied);
    let behind = if lag == 0 { String::new() } else { format!(" ({lag} behind)") };

    format!(
        "entry {} committed, {} applied{behind}, checkpoint at {}",
        status.committed, status.applied, status.checkpoint
    )
}

fn datastore_size(status: &ServerStatus) -> String {
    let quota = match status.quota_bytes {
        0 => String::new(),
        quota => format!(" of {}", size(quota)),
    };
    format!("{}{quota}, revision {}", size(status.store_bytes), status.revision)
}

fn written_today(status: &ServerStatus) -> String {
    let second_of_day = status.written_since.rem_euclid(86_400);
    let hour = second_of_day / 3_600;
    let minute = second_of_day % 3_600 / 60;

    format!("{} today, since {hour:02}:{minute:02} UTC", size(status.written))
}

fn last_error(status: &ServerStatus) -> String {
    let error = status.last_error.replace('\n', "; ");
    match status.last_error_at {
        // Older servers do not report the time of the error.
        0 => error,
        time => format!("{}, {error}", to_the_minute(time)),
    }
}

fn unit_summary(unit: &UnitState) -> String {
    let restarts = match unit.restarts {
        0 => String::new(),
        count => format!(", restarted {count} times"),
    };
    format!("{} ({}), result {}{restarts}", unit.active, unit.sub, unit.result)
}

fn last_phase(report: &PhaseReport) -> String {
    let end = match report.exit {
        Some(exit) => format!(", exit status {exit}"),
        None if report.is_alive() => String::new(),
        None => ", exited".to_owned(),
    };
    format!("{}{end}: {}", report.phase.word(), report.detail)
}

/// Formats each broken link, followed by each distinct fix.
fn broken_links(status: &ServerStatus) -> String {
    let mut text = String::new();
    for link in &status.broken_links {
        let when =
            (link.last_seen != 0).then(|| format!("; last seen {}", to_the_minute(link.last_seen)));
        line(&mut text, "LINK", &(link.what.clone() + &when.unwrap_or_default()));
    }
    let remedies: BTreeSet<&str> = status.broken_links.iter().map(|link| &*link.remedy).collect();
    for remedy in remedies {
        line(&mut text, "fix", remedy);
    }
    text
}

/// Describes the newest backup, and any overdue or failed backup.
fn backup(seen: &BackupStatus) -> String {
    let mut text = match seen.name.as_str() {
        "" => "none known".to_owned(),
        name => {
            let made = to_the_minute(seen.made);
            let servers = seen.servers.join(", ");
            format!("{made}, {}: {name} on {servers}", size(seen.bytes))
        }
    };
    if 3_600 < seen.overdue_secs {
        let _always = write!(text, "; the next one is {} hours OVERDUE", seen.overdue_secs / 3_600);
    }
    if !seen.trouble.is_empty() {
        let _always = write!(text, "; the last attempt FAILED: {}", seen.trouble);
    }
    text
}

fn barriers(status: &ServerStatus) -> String {
    if status.barriers == 0 {
        return "none yet".to_owned();
    }
    format!(
        "{}; p50 {}, p90 {}, p99 {}, max {}",
        status.barriers,
        micros(status.barrier_p50),
        micros(status.barrier_p90),
        micros(status.barrier_p99),
        micros(status.barrier_slowest)
    )
}

/// Returns `None` for zero and for an empty text, which is how protobuf represents an unset field.
fn if_set<T: Default + PartialEq>(field: &T) -> Option<&T> {
    if *field == T::default() { None } else { Some(field) }
}

fn server_json(status: &ServerStatus) -> Json {
    json!({
        "name": status.name,
        "release": status.release,
        "pid": status.pid,
        "cluster": ClusterId::new(status.cluster).to_string(),
        "node": NodeId::new(status.node).to_string(),
        "role": status.role,
        "leader": if_set(&status.leader).map(|id| NodeId::new(*id).to_string()),
        "term": status.term,
        "last": status.last,
        "committed": status.committed,
        "applied": status.applied,
        "lag": status.committed.saturating_sub(status.applied),
        "checkpoint": status.checkpoint,
        "revision": status.revision,
        "store_bytes": status.store_bytes,
        "quota_bytes": if_set(&status.quota_bytes),
        "barriers": {
            "count": status.barriers,
            "p50_micros": status.barrier_p50,
            "p90_micros": status.barrier_p90,
            "p99_micros": status.barrier_p99,
            "slowest_micros": status.barrier_slowest,
        },
        "written_today_bytes": status.written,
        "written_since": status.written_since,
        "alarms": status.alarms,
        "broken_links": status.broken_links.iter().map(|link| json!({
            "what": link.what,
            "fix": link.remedy,
            "last_seen": if_set(&link.last_seen),
        })).collect::<Vec<_>>(),
        "notice": if_set(&status.notice),
        "last_error": if_set(&status.last_error),
        "last_error_at": if_set(&status.last_error_at),
        "resident_bytes": status.resident_bytes,
        "writes_wait": if_set(&status.writes_wait),
        "backup": status.backups.as_ref().map(|seen| json!({
            "name": seen.name,
            "made": seen.made,
            "bytes": seen.bytes,
            "servers": seen.servers,
            "overdue_seconds": seen.overdue_secs,
            "trouble": if_set(&seen.trouble),
        })),
    })
}

fn supply_json(supply: PowerSupply) -> Json {
    json!({
        "under_voltage_now": supply.is_low,
        "under_voltage_count": supply.undervoltage_events.map(|events| events.count),
        "under_voltage_last": supply.undervoltage_events.and_then(|events| events.last),
    })
}

fn describe(card: &Card) -> String {
    let name = card.name.as_deref().unwrap_or("unnamed");
    let mut text = format!("{name}, {}", card.medium.words());
    if let Some(bytes) = card.bytes {
        text.push_str(&format!(", {}", size(bytes)));
    }
    text.push_str(&format!(" ({})", card.device));
    match card.used {
        Some((from, to)) => text.push_str(&format!(", {from} to {to} % of its lifetime used")),
        None if card.medium.wears() => text.push_str(", wear not reported"),
        None => {}
    }
    text
}

fn mounted(mount: &Mount, free: Option<u64>) -> String {
    let commit =
        mount.number("commit").map_or_else(String::new, |commit| format!(",commit={commit}"));
    let atime = if mount.has("noatime") { "noatime" } else { "relatime" };
    let free = free.map_or_else(String::new, |free| format!(", {} free", size(free)));
    format!("{} on {}, {} {atime}{commit}{free}", mount.source, mount.point.display(), mount.kind)
}

const fn clock(synchronized: Option<bool>) -> &'static str {
    match synchronized {
        Some(true) => "synchronized with a time server",
        Some(false) => "not synchronized with a time server; see `timedatectl`",
        None => "synchronization state unknown",
    }
}

/// Lists the board's missing settings with their fixes, the required ones first.
fn advice(board: &BoardHardware) -> String {
    let mut text = String::new();
    for weight in [Importance::Needed, Importance::Advised] {
        for missing in board.missing.iter().filter(|missing| missing.weight == weight) {
            let mark = if weight == Importance::Needed { "MISSING" } else { "advice" };
            let what = hanging(&format!("{mark}: "), &missing.what);
            let _always = writeln!(text, "{what}\n{}", hanging("  fix: ", &missing.fix));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use k3s_server_base::hardware::{Medium, Missing};

    fn status() -> ServerStatus {
        ServerStatus {
            cluster: 0xc1,
            node: 0xa1,
            name: "pi-1".to_owned(),
            release: "0.1.0".to_owned(),
            role: "follower".to_owned(),
            leader: 0xa2,
            term: 7,
            last: 130,
            committed: 120,
            applied: 100,
            checkpoint: 90,
            revision: 5_678,
            store_bytes: 13_000_000,
            quota_bytes: 2 << 30,
            barriers: 20_123,
            barrier_p50: 4_000,
            barrier_p90: 8_000,
            barrier_p99: 512_000,
            barrier_slowest: u64::MAX,
            written: 312 << 20,
            written_since: 86_400 * 20_000 + 9 * 3_600 + 12 * 60,
            alarms: vec!["NOSPACE (a1)".to_owned()],
            last_error: "the card refused a write".to_owned(),
            last_error_at: 1_800_003_600,
            notice: String::new(),
            pid: 812,
            resident_bytes: 19_000_000,
            backups: Some(BackupStatus {
                name: "etcd-snapshot-pi-1-1800000000".to_owned(),
                made: 1_800_000_000,
                bytes: 13_000_000,
                servers: vec!["pi-1".to_owned(), "pi-2".to_owned()],
                overdue_secs: 0,
                trouble: "the card is full".to_owned(),
            }),
            ..ServerStatus::default()
        }
    }

    fn board() -> BoardHardware {
        BoardHardware {
            model: Some("Raspberry Pi 4 Model B Rev 1.4".to_owned()),
            card: Some(Card {
                device: "mmcblk0".to_owned(),
                medium: Medium::SdCard,
                name: Some("SC32G".to_owned()),
                identity: None,
                bytes: Some(31_914_983_424),
                used: None,
                spare: None,
            }),
            mount: Some(Mount {
                source: "/dev/mmcblk0p2".to_owned(),
                point: "/".into(),
                kind: "ext4".to_owned(),
                options: vec!["noatime".to_owned(), "commit=60".to_owned()],
            }),
            missing: vec![Missing {
                weight: Importance::Needed,
                what: "the kernel's memory controller is off, and K3s does not start without it".to_owned(),
                fix: "add ` cgroup_enable=memory` at the end of the one line in /boot/firmware/cmdline.txt, and reboot".to_owned(),
            }],
        }
    }

    fn page(server: Result<(ServerStatus, Option<ClusterMembers>), String>) -> Page {
        Page {
            quarantined: Vec::new(),
            worker_of: None,
            token_cost: None,
            server,
            overview: None,
            volumes: Vec::new(),
            configured: true,
            report: Some(PhaseReport {
                phase: StartupPhase::Failed,
                detail: "1 setting differs\n  flag  here".to_owned(),
                pid: 0,
                exit: Some(78),
            }),
            unit: Some(UnitState {
                active: "failed".to_owned(),
                sub: "failed".to_owned(),
                result: "exit-code".to_owned(),
                ..UnitState::default()
            }),
            k3s: None,
            has_k3s: false,
            synchronized: Some(true),
            disk: Disk { directory: "/var/lib/k3s-server".to_owned(), identity: Ok(None) },
            board: board(),
            celsius: None,
            supply: None,
            free_bytes: Some(20 << 30),
        }
    }

    #[test]
    fn a_running_server_is_one_page() {
        let mut text = running(&status());
        let page = page(Err(String::new()));
        text.push_str(&page.surroundings());
        text.push_str(&advice(&page.board));
        expect![[r#"
            pi-1 is follower in term 7, k3s-server 0.1.0, pid 812
              cluster     c1, this is node a1
              log         entry 120 committed, 100 applied (20 behind), checkpoint at 90
              datastore   12.4 MiB of 2.0 GiB, revision 5678
              fsyncs      20123; p50 4 ms, p90 8 ms, p99 512 ms, max more than 30 s
              written     312.0 MiB today, since 09:12 UTC
              memory      18.1 MiB
              backup      2027-01-15 08:00 UTC, 12.4 MiB: etcd-snapshot-pi-1-1800000000 on
                          pi-1, pi-2; the last attempt FAILED: the card is full
              ALARM       NOSPACE (a1)
              last error  2027-01-15 09:00 UTC, the card refused a write
              board       Raspberry Pi 4 Model B Rev 1.4
              card        SC32G, SD card, 29.7 GiB (mmcblk0), wear not reported
              mount       /dev/mmcblk0p2 on /, ext4 noatime,commit=60, 20.0 GiB free
              clock       synchronized with a time server
            MISSING: the kernel's memory controller is off, and K3s does not start without
                     it
              fix: add ` cgroup_enable=memory` at the end of the one line in
                   /boot/firmware/cmdline.txt, and reboot
        "#]]
        .assert_eq(&text);
    }

    #[test]
    fn an_unresponsive_server_is_shown_with_its_last_phase() {
        let page = page(Err("no server answers:\n  https://127.0.0.1:2379: refused".to_owned()));
        assert!(!page.serves());
        expect![[r#"
            k3s-server is not responding
              error       no server answers: https://127.0.0.1:2379: refused
              unit        failed (failed), result exit-code
              phase       failed, exit status 78: 1 setting differs
                            flag  here
              on disk     /var/lib/k3s-server: no datastore yet
        "#]]
        .assert_eq(&page.stopped(page.server.as_ref().err().map_or("", String::as_str)));
        let json = page.as_json();
        assert_eq!(json["serves"], json!(false));
        assert_eq!(json["phase"]["exit"], json!(78));
        assert_eq!(json["card"]["name"], json!("SC32G"));
    }

    #[test]
    fn a_worker_is_healthy_without_a_datastore() {
        let unit = |active: &str| UnitState { active: active.to_owned(), ..UnitState::default() };
        let mut page = page(Err("a worker has no datastore".to_owned()));
        page.worker_of = Some("https://pi-1:6443".to_owned());
        let failed_start = page.report.take();
        expect!["this board is a worker of https://pi-1:6443, and has no datastore\n"]
            .assert_eq(&page.stopped("a worker has no datastore"));
        assert!(!page.works());
        assert!(page.surroundings().contains("K3s         not installed"));
        page.k3s = Some(K3s { version: None, unit: unit("active") });
        assert!(page.works() && !page.serves());
        assert!(!page.surroundings().contains("not installed"));

        page.report = failed_start;
        assert!(!page.works() && page.stopped("").contains("1 setting differs"));
    }

    #[test]
    fn json_has_numbers_and_not_sentences() {
        let json = server_json(&status());
        assert_eq!(json["lag"], json!(20));
        assert_eq!(json["barriers"]["p99_micros"], json!(512_000));
        assert_eq!(json["leader"], json!("a2"));
    }
}
