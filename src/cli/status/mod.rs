//! The `status` command, which shows the state of this host's server, whether or not it is running.
//!
//! The command queries the server on port 2379 for its own state and for the reports of all boards,
//! queries each member for its Raft status, and reads this board's hardware state directly. If the
//! server does not respond, the command shows its last startup phase, the state of its systemd unit
//! and its identity on disk.
//!
//! `summary` is the default output of a server that is serving. In every other state, and with
//! `--details`, the command prints all that it knows.

mod backups;
mod conditions;
mod overview;
mod server;
mod summary;

use std::fmt::Write as _;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::{Value as Json, json};

use self::server::{broken_links, running, server_json};
use self::summary::{Summary, labelled};
use super::admin::AdminError;
use super::call::CommandContext;
use super::failure::{CommandFailure, Exit};
use super::member::{self, ClusterMembers};
use super::options::{OutputFormat, TableOrJson, TargetFlags};
use k3s_server_appliance::boards::{self, silence};
use k3s_server_appliance::conditions::{HealthOverview, Kind, OwnBackups, of_local_probe};
use k3s_server_appliance::rollout::{RolloutBoard, RolloutView};
use k3s_server_base::env::{host, threads};
use k3s_server_base::formatting::{size, unix};
use k3s_server_base::hardware::{self, BoardHardware, Card, Importance, Mount, THROTTLING_CELSIUS};
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{ServerStatus, ServerStatusRequest};
use k3s_server_base::run_dir;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_base::systemd::phase::PhaseReport;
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
use k3s_server_undelete::listing;
use k3s_server_undelete::records::client::DeletionIndex;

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
    /// The state of all boards, or `None` if the server does not respond.
    overview: Option<HealthOverview>,
    workers: Vec<RolloutBoard>,
    /// The volumes that exist on only one board, or `None` if they were not read.
    volumes: Option<Vec<LocalVolume>>,
    /// The recorded deletions, if a deleted volume has left copies.
    deletions: DeletionIndex,
    /// The backups on this server, or `None` if they were not listed.
    own_backups: Option<OwnBackups>,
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

/// Show whether all is well, and the fix for each problem
///
/// Prints a headline, the boards, and a line each for the backups, the volumes and the apps. The
/// active conditions follow with their fixes, the most urgent one last.
///
/// If the server is not serving, prints the details. If it does not respond, these are its last
/// startup phase and the identity stored on disk.
#[derive(Args)]
#[command(after_help = EXIT_STATUS)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    target: TargetFlags,
    #[command(flatten)]
    format: TableOrJson,
    /// Also print the leader, the Raft log and its fsync latency, the bytes written today, the SD
    /// card's model and health, the quarantined data, and the advice on this board's settings
    #[arg(long)]
    details: bool,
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
    // A worker shows its own state, and connects to nothing.
    let connection =
        if is_worker(&config) { ClientTarget::of(&config) } else { call.connection(&args.target)? };
    client::block_on(async {
        loop {
            let page = Page::gather(&config, &connection).await;
            match args.format.output {
                OutputFormat::Json | OutputFormat::Yaml => {
                    writeln!(call.out, "{:#}", page.as_json())?
                }
                OutputFormat::Text if args.details => page.print_details(call.out)?,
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
/// unreachable. To show a fresh failure sooner, a board counts as unreachable if the member list
/// has found it offline.
async fn reports(
    connection: &ClientTarget,
    roll: Option<&ClusterMembers>,
) -> Option<Vec<boards::ReportedBoard>> {
    let mut all = boards::fetch_reports(connection).await.ok()?;
    let is_silent =
        |one: &boards::ReportedBoard| roll.is_some_and(|roll| roll.misses(one.member.id));
    for one in all.iter_mut().filter(|one| is_silent(one) && silence::REACHABLE <= one.silent_for) {
        one.silent_for = one.silent_for.max(silence::UNREACHABLE);
    }
    Some(all)
}

fn workers(reports: &[boards::ReportedBoard]) -> Vec<RolloutBoard> {
    RolloutView::shared(reports).boards.iter().filter(|board| board.is_worker).cloned().collect()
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
            found = of_local_probe(&config.node_name);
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

        let own_backups = match (&server, &identity) {
            // `etcd-snapshot-dir` may be a NAS that is off, or a disk that a listing would wake.
            (Ok((status, _)), _) if status.leader != 0 && config.backups.dir.is_some() => None,
            (Ok((status, _)), _) => Some(backups::of_running(&status.name, connection).await),
            (Err(_), Ok(Some(known))) => Some(backups::of_stopped(config, known.cluster).await),
            (Err(_), _) => None,
        };

        let workers = reports.as_deref().map(workers).unwrap_or_default();
        let overview = reports.filter(|all| !all.is_empty()).map(|all| HealthOverview::of(&all));
        let known_volumes = overview.as_ref().map_or(&[][..], |overview| &overview.volumes);

        Self {
            deletions: listing::deletions_to_offer(connection, known_volumes).await,
            own_backups,
            workers,
            volumes,
            token_cost: if worker_of.is_some() { link::token_cost() } else { None },
            worker_of,
            server,
            overview,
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

    fn local_volumes(&self) -> &[LocalVolume] {
        self.volumes.as_deref().unwrap_or_default()
    }

    /// Prints the summary. A server that cannot write needs the details for its repair, and its
    /// headline may not show the outage yet.
    fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let Ok((status, roll)) = &self.server else { return self.print_details(out) };
        let Some(overview) = &self.overview else { return self.print_details(out) };
        if !self.serves() || !status.writes_wait.is_empty() {
            return self.print_details(out);
        }

        let now = unix(host::env().clock.wall());
        let summary = Summary {
            overview,
            workers: &self.workers,
            volumes: self.volumes.as_deref(),
            deletions: &self.deletions,
            backup: backups::summary(status, overview, self.own_backups.as_ref(), now),
            local_problems: self.local_problems(status, roll.as_ref()),
            now,
        };
        write!(out, "{}", summary.text())
    }

    /// Describes the problems that no condition reports.
    fn local_problems(&self, status: &ServerStatus, roll: Option<&ClusterMembers>) -> String {
        let mut text = String::new();
        if !self.has_k3s {
            text += &labelled("K3s", NO_K3S);
        }
        if !status.notice.is_empty() {
            text += &labelled("note", &status.notice);
        }
        if self.board.missing.iter().any(|missing| missing.weight == Importance::Advised) {
            text += &labelled("advice", "`k3s-server status --details` has advice on this board");
        }

        // The condition ends with the fault, and the server remembers a link for longer.
        let mut active = self.overview.iter().flat_map(|overview| &overview.conditions);
        if !active.any(|condition| condition.is(Kind::LinkBroken)) {
            text += &broken_links(status);
        }

        text += &missing_settings(&self.board, Importance::Needed);
        text += &roll.map(member::closed_client_ports).unwrap_or_default();
        text
    }

    fn print_details(&self, out: &mut dyn Write) -> io::Result<()> {
        match &self.server {
            Ok((status, roll)) => {
                let backups =
                    backups::lines(status, self.overview.as_ref(), self.own_backups.as_ref());
                write!(out, "{}", running(status, &backups))?;
                write!(out, "{}", self.surroundings())?;
                writeln!(out, "{}", advice(&self.board))?;
                match (&self.overview, roll) {
                    (Some(cluster), _) => overview::print(
                        cluster,
                        roll.as_ref(),
                        self.local_volumes(),
                        &self.deletions,
                        out,
                    )?,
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
                write!(out, "{}", advice(&self.board))?;
            }
        }
        Ok(())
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
            match report.detail.split_once("; fix: ") {
                Some((activity, fix)) => {
                    line(&mut text, "startup", activity);
                    line(&mut text, "fix", fix);
                }
                None => line(&mut text, "startup", &report.detail),
            }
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
        if let Some(own) = &self.own_backups {
            line(&mut text, backups::OWN_LABEL, &backups::own_files(own));
        }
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
            "cluster": self.overview.as_ref().map(|all| overview::as_json(all, self.local_volumes())),
            "own_backups": self.own_backups.as_ref().map(backups::own_as_json),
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
    missing_settings(board, Importance::Needed) + &missing_settings(board, Importance::Advised)
}

fn missing_settings(board: &BoardHardware, weight: Importance) -> String {
    let mark = if weight == Importance::Needed { "MISSING" } else { "advice" };
    let mut text = String::new();
    for missing in board.missing.iter().filter(|missing| missing.weight == weight) {
        let what = hanging(&format!("{mark}: "), &missing.what);
        let _always = writeln!(text, "{what}\n{}", hanging("  fix: ", &missing.fix));
    }
    text
}

#[cfg(test)]
mod summary_tests;
#[cfg(test)]
mod tests;
