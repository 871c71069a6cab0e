//! Decides whether a server with this configuration would start and be admitted, without a
//! restart.
//!
//! Compared with the first of these that there is: a cluster named on the command line, the running
//! server of this host, the datastore on its disk (and, if that differs, another member: the disk
//! may be behind), the cluster that the configuration wants to join.
//!
//! # Not here
//!
//! Whether the configuration is right by itself (`config`), reading a datastore that no server runs
//! on (`server`).

use std::sync::Arc;

use bytes::Bytes;
use thiserror::Error;

use super::rights;
use crate::cli::admin::AdminError;
use k3s_server_base::env::host;
use k3s_server_base::layout::{BACKUPS, TOKEN};
use k3s_server_base::proto::node::FlagsRequest;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_cluster::client::{self, ClientTarget, ConnectionError};
use k3s_server_cluster::identity::{Identity, MembershipPhase};
use k3s_server_cluster::join::enrol::{Dial, is_own};
use k3s_server_cluster::join::{
    Enrolment, JoinError, PlanError, StartPlan, has_others, remedy_of_removal, start_plan,
};
use k3s_server_cluster::token;
use k3s_server_cluster::token::{EstablishTokenError, ObtainError, obtain};
use k3s_server_data::import::bootstrap_guard;
use k3s_server_data::recovery::configured_server::ServerRelation;
use k3s_server_data::recovery::reset_flag;
use k3s_server_settings::config::{Config, Problem, Problems, StartMode, TokenSource};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, Mismatches, matching};

/// What would happen at a start.
#[derive(Debug)]
pub struct CheckOutcome {
    /// What the start would do, or why not.
    pub plan: Result<StartPlan, PlanError>,
    /// What is wrong with the configured token: a start would be refused.
    pub token: Option<Problem>,
    /// What else on this host refuses a start.
    pub refusals: Problems,
    /// Whether the flags are the cluster's.
    pub flags: FlagComparison,
    /// What does not refuse a start, and is hardly meant.
    pub doubts: Problems,
}

/// Whether the flags are the cluster's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlagComparison {
    /// There is nothing to compare with, and why.
    Nothing(&'static str),
    /// Compared with this.
    With {
        /// What was asked, for people.
        source: String,
        /// How it came out.
        result: Result<(), FlagsError>,
    },
    /// These are values from before a change on purpose: a start goes on with them, and warns.
    Outdated {
        /// What was asked, for people.
        source: String,
        /// What the cluster has now.
        mismatches: Mismatches,
    },
    /// What should have been compared with could not be asked.
    Unavailable {
        /// What was asked.
        source: String,
        /// Why not.
        reason: NotAsked,
    },
}

/// Why a record cannot be had.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{text}")]
pub struct NotAsked {
    /// In words, with what to do.
    pub text: String,
    /// A start with this configuration would end the same way, as with a wrong token.
    pub certain: bool,
}

impl NotAsked {
    /// Asking again may help.
    pub fn for_now(error: impl ToString) -> Self {
        Self { text: error.to_string(), certain: false }
    }
}

impl From<JoinError> for NotAsked {
    fn from(error: JoinError) -> Self {
        Self { text: format!("{error}\n  fix: {}", error.remedy()), certain: !error.may_pass() }
    }
}

impl From<ObtainError> for NotAsked {
    fn from(error: ObtainError) -> Self {
        Self { text: format!("{error}\n  fix: {}", error.remedy()), certain: true }
    }
}

impl CheckOutcome {
    /// Whether a start would succeed as far as can be told.
    pub const fn is_good(&self) -> bool {
        let refused = self.token.is_some() || !self.refusals.is_empty();
        self.plan.is_ok() && !refused && self.flags.is_good()
    }

    /// Whether a start is certainly refused until the configuration changes.
    pub fn is_configuration(&self) -> bool {
        let refused = self.token.is_some() || !self.refusals.is_empty();
        self.plan.is_err() || refused || self.flags.is_refused()
    }

    /// What is wrong but for the flags.
    pub fn problems(&self) -> Problems {
        let mut problems = match &self.plan {
            Ok(_) => Problems::default(),
            Err(error) => error.problems().clone(),
        };
        problems.extend(self.token.clone());
        problems.append(self.doubts.clone());
        problems.append(self.refusals.clone());
        problems
    }
}

impl FlagComparison {
    /// Whether the cluster refuses this configuration: its flags, or its token.
    pub fn is_refused(&self) -> bool {
        match self {
            Self::With { result: Err(error), .. } => error.is_configuration(),
            Self::Unavailable { reason, .. } => reason.certain,
            Self::With { .. } | Self::Outdated { .. } | Self::Nothing(_) => false,
        }
    }

    const fn is_good(&self) -> bool {
        matches!(self, Self::Nothing(_) | Self::Outdated { .. } | Self::With { result: Ok(()), .. })
    }
}

/// A record as it is carried.
pub type FlagsRecord = Result<Option<Bytes>, NotAsked>;

/// A place where one can be had.
pub type RecordSource<'a> = &'a dyn Fn() -> FlagsRecord;

/// Where records can be had.
pub struct RecordSources<'a> {
    /// `node.json` of this host.
    pub on_disk: Option<Identity>,
    /// Where other members answered clients when this server saw them last.
    pub others: Vec<String>,
    /// Reads the record from a datastore on which no server runs, without writing to it. `None`: it
    /// holds none.
    pub disk: RecordSource<'a>,
    /// Proves the token to the server that `server` names, and gets the record. `None`: that
    /// cluster has none yet.
    pub cluster: RecordSource<'a>,
    /// Asks the server that `server` names what it is to the datastore on disk.
    pub neighbour: &'a dyn Fn() -> Option<ServerRelation>,
    /// Asks the others whether they have removed this server, and why.
    pub removed: &'a dyn Fn() -> Option<String>,
    /// Why the data of this board's K3s cannot be imported with this configuration, and what to do.
    pub objection: &'a dyn Fn() -> Option<(String, String)>,
    /// `server` was named on the command line: its cluster is meant, whatever is on disk.
    pub named: bool,
}

/// Finds out whether a server with this configuration would start and be admitted.
pub fn check(config: &Config, sources: &RecordSources<'_>) -> CheckOutcome {
    let plan = start_plan(sources.on_disk.as_ref(), config);
    let is_named = sources.named && !config.text("server").is_empty();
    let goes_on = sources.on_disk.is_some() && !is_named;
    let runs = if goes_on { running(config) } else { None };
    let removed = if goes_on && runs.is_none() { (sources.removed)() } else { None };
    let flags = compare(config, sources, runs, plan.is_ok());
    let token = match plan {
        Ok(StartPlan::Found) => founding_token(config),
        Ok(StartPlan::Continue { .. } | StartPlan::Reset { .. }) => kept_token(config),
        Ok(StartPlan::Join(_)) | Err(_) => None,
    };
    let (mut doubts, mut refusals) = (Problems::default(), rights::refused(config));
    doubts.extend(apart(config, sources));
    doubts.extend(no_place_for_backups(config));
    doubts.extend(rights::closed_to_backups(config));
    if let Ok(StartPlan::Found) = plan {
        doubts.extend(awaited_token(config));
        match bootstrap_guard::describe_first_start(config, &host::env(), &config.db_dir) {
            Ok(None) => {}
            Ok(Some(text)) => match (sources.objection)() {
                None => doubts.push(Problem::note(config.origin("cluster-init"), text)),
                Some((why, fix)) => {
                    refusals.push(Problem::error(config.origin("cluster-init"), why).fix(fix));
                }
            },
            Err(refusal) => refusals
                .push(Problem::error(config.origin("data-dir"), refusal.why).fix(refusal.fix)),
        }
    }
    if let Ok(StartPlan::Reset { .. }) = plan {
        refusals.extend(reset_that_was_done(config));
    }
    refusals.extend(removed.map(|reason| {
        let what = format!("this server was removed from the cluster: {reason}");
        Problem::error(config.origin("db-dir"), what).fix(remedy_of_removal())
    }));
    CheckOutcome { plan, token, refusals, flags, doubts }
}

/// The datastore on disk counts and not `server`, so a board that began alone stays alone.
fn apart(config: &Config, sources: &RecordSources<'_>) -> Option<Problem> {
    let (StartMode::Join(server), Some(own), false) =
        (&config.start, sources.on_disk, sources.named)
    else {
        return None;
    };
    let found = match (sources.neighbour)() {
        Some(ServerRelation::OtherCluster(cluster)) => {
            format!("{server} belongs to the cluster {cluster}")
        }
        None if sources.others.is_empty() && own.phase == MembershipPhase::Member => {
            "no other server in it".to_owned()
        }
        Some(ServerRelation::Fellow | ServerRelation::Copy) | None => return None,
    };
    Some(
        Problem::warning(
            config.origin("server"),
            format!("this server has data of the cluster {}, so `server` has no effect", own.cluster),
        )
        .found(found)
        .fix(format!(
            "to join {server}, run `k3s-server join`, which keeps the old data beside the new; to stay, remove `server`"
        )),
    )
}

/// A reset happens once. With the line left in the file the next start is refused.
fn reset_that_was_done(config: &Config) -> Option<Problem> {
    let error = reset_flag::check(&host::env(), &config.db_dir).err()?;
    let problem = Problem::error(config.origin("cluster-reset"), error.to_string());
    Some(problem.fix("remove `cluster-reset`, then run `systemctl start k3s-server`"))
}

/// A token that was read and cannot be used, at the line that names it.
fn refused(config: &Config, error: impl ToString, remedy: impl Into<String>) -> Problem {
    let key = match config.token {
        Some(TokenSource::File(_)) => "token-file",
        Some(TokenSource::Inline(_) | TokenSource::Credential(_)) | None => "token",
    };
    Problem::error(config.origin(key), error.to_string()).fix(remedy)
}

/// A file that is not there may still come, as from an installer.
fn awaited_token(config: &Config) -> Option<Problem> {
    let Some(TokenSource::File(path)) = &config.token else { return None };
    matches!(path.try_exists(), Ok(false)).then(|| {
        let text = format!("token-file names {}, which is not there", path.display());
        let wait = token::FILE_WAIT.as_secs() / 60;
        Problem::warning(config.origin("token-file"), text).fix(format!(
            "write the token into it: a start waits {wait} minutes for that, and then fails"
        ))
    })
}

/// The server makes no directory but its own: the disk that should be there may be missing.
fn no_place_for_backups(config: &Config) -> Option<Problem> {
    let dir = config.backups.dir.as_ref().filter(|dir| **dir != config.db_dir.join(BACKUPS))?;
    let found = match dir.try_exists().ok()? {
        true if dir.is_dir() => return None,
        true => "no directory",
        false => "not there",
    };
    let text = format!(
        "etcd-snapshot-dir names {}, which is {found}: no backup can be made",
        dir.display()
    );
    let problem = Problem::warning(config.origin("etcd-snapshot-dir"), text);
    Some(problem.fix("mount its disk, or make this directory and give it to the user k3s-server"))
}

/// What a file that is not there yet will say is not known here.
fn founding_token(config: &Config) -> Option<Problem> {
    let source = match &config.token {
        Some(TokenSource::File(path)) if !path.exists() => return None,
        source => source.as_ref()?,
    };
    match client::block_on(obtain(&host::env(), source)).ok()? {
        Err(error) => Some(refused(config, &error, error.remedy())),
        Ok(token) => {
            let error = token.check_founding(None).err()?;
            Some(refused(config, error, error.remedy()))
        }
    }
}

/// A start compares a written token with the one that is kept. A file is only read where none is
/// kept yet.
fn kept_token(config: &Config) -> Option<Problem> {
    let Some(source @ TokenSource::Inline(_)) = &config.token else { return None };
    let env = host::env();
    let configured = match client::block_on(obtain(&env, source)).ok()? {
        Err(error) => return Some(refused(config, &error, error.remedy())),
        Ok(token) => token,
    };
    // Without the right to read it there is nothing to compare with.
    let kept = token::load(&env, &config.db_dir).ok()??;
    if token::is_or_was(&env, &config.db_dir, &configured, &kept) {
        return None;
    }
    // The cluster may have got that one while this server was off.
    let own = Identity::load(&env, &config.db_dir).ok().flatten();
    if own.is_some_and(|own| has_others(&env, &config.db_dir, own.node)) {
        return None;
    }
    let error = EstablishTokenError::Differs { path: config.db_dir.join(TOKEN) };
    Some(refused(config, &error, error.remedy()))
}

fn compare(
    config: &Config,
    sources: &RecordSources<'_>,
    runs: Option<(String, FlagsRecord)>,
    can_join: bool,
) -> FlagComparison {
    let own = CriticalFlags::of(config);
    let server = config.text("server");
    let cluster = || newcomer(&own, format!("the cluster of {server}"), (sources.cluster)());
    if !server.is_empty() && sources.named {
        return cluster();
    }
    if sources.on_disk.is_some() {
        return match runs {
            Some((source, record)) => outcome(&own, source, record),
            None => on_disk(config, &own, sources),
        };
    }
    match (server.is_empty(), can_join) {
        (false, true) => cluster(),
        (false, false) => FlagComparison::Nothing("this start would be refused before that"),
        (true, _) => FlagComparison::Nothing(
            "there is no datastore yet: a first start records these flags as the cluster's",
        ),
    }
}

/// The disk may be behind: what differs from it may be what the cluster has now. Where no server
/// can say, a start waits for a quorum, and is not refused before.
fn on_disk(config: &Config, own: &CriticalFlags, sources: &RecordSources<'_>) -> FlagComparison {
    let source = format!("the datastore in {}", config.db_dir.display());
    let local = outcome(own, source, (sources.disk)());
    let FlagComparison::With { result: Err(differs), .. } = &local else { return local };
    if sources.others.is_empty() {
        return local;
    }
    let connection = ClientTarget::of(config);
    match client::block_on(connection.ask_any_flags(&sources.others)) {
        Ok(Some(reply)) => {
            let source = format!("another server of the cluster ({})", reply.name);
            outcome(own, source, Ok(Some(reply.record)))
        }
        Ok(None) | Err(_) => {
            let text = format!(
                "none of them answers. What this server saw last may be from before a change, so a start waits for them. It had:\n{differs}"
            );
            FlagComparison::Unavailable {
                source: "the other servers".to_owned(),
                reason: NotAsked::for_now(text),
            }
        }
    }
}

/// How a member's start comes out.
fn outcome(own: &CriticalFlags, source: String, record: FlagsRecord) -> FlagComparison {
    match newcomer(own, source, record.clone()) {
        FlagComparison::With { source, result: Err(error) } => {
            let record = record.ok().flatten().unwrap_or_default();
            match matching::start(own, &record) {
                Ok(Some(mismatches)) => FlagComparison::Outdated { source, mismatches },
                Ok(None) | Err(_) => FlagComparison::With { source, result: Err(error) },
            }
        }
        compared @ (FlagComparison::Nothing(_)
        | FlagComparison::With { .. }
        | FlagComparison::Outdated { .. }
        | FlagComparison::Unavailable { .. }) => compared,
    }
}

/// How a join comes out: with what the cluster has now, and with nothing else.
fn newcomer(own: &CriticalFlags, source: String, record: FlagsRecord) -> FlagComparison {
    match record {
        Err(reason) => FlagComparison::Unavailable { source, reason },
        Ok(None) => FlagComparison::Nothing("the cluster has not recorded its flags yet"),
        Ok(Some(record)) if record.is_empty() => {
            FlagComparison::Nothing("the cluster has not recorded its flags yet")
        }
        Ok(Some(record)) => FlagComparison::With {
            source,
            result: matching::against(own, &record).map(|_matched| ()),
        },
    }
}

/// What the server that runs here says. `None`: none runs, so the disk may be read.
fn running(config: &Config) -> Option<(String, FlagsRecord)> {
    let connection = ClientTarget::of(config);
    let asked = client::block_on(async {
        let channel = connection.open().await?;
        let mut client = AdminClient::new(channel);
        let reply = client.flags(FlagsRequest { local: true }).await?.into_inner();
        Ok::<_, AdminError>((reply.name, reply.record))
    });
    let source = "the server that runs here".to_owned();
    match asked {
        Ok(Ok((name, record))) => Some((format!("{source} ({name})"), Ok(Some(record)))),
        Ok(Err(AdminError::Connection(
            ConnectionError::Unreachable(_) | ConnectionError::Files(_),
        ))) => None,
        Ok(Err(error)) => Some((source, Err(NotAsked::for_now(error)))),
        Err(error) => Some((source, Err(NotAsked::for_now(error)))),
    }
}

/// Proves the token to the server that `server` names, and takes the record out of what it hands
/// over. Nothing is kept.
pub fn ask_cluster(config: &Config, dial: Arc<dyn Dial>) -> FlagsRecord {
    let (StartMode::Join(server), Some(source)) = (&config.start, &config.token) else {
        return Err(NotAsked {
            text: "server and token are both needed".to_owned(),
            certain: true,
        });
    };
    if let TokenSource::File(path) = source
        && !path.exists()
    {
        // A start waits for it; a check tells.
        return Err(NotAsked::for_now(format!("there is no token in {} yet", path.display())));
    }
    let (listens, local) =
        (config.peer_listen.addresses(&config.node_ips), config.node_ips.clone());
    let asked = client::block_on(async {
        let env = host::env();
        let token = obtain(&env, source).await?;
        let is_own = Box::new(move |address| is_own(address, &listens, &local));
        let server = server.clone();
        let enrolment = Enrolment { env, dial, server, token, is_own, seeker: None };
        let enrolled = enrolment.attempt().await?;
        Ok((!enrolled.flags.is_empty()).then_some(enrolled.flags))
    });
    asked.unwrap_or_else(|error| Err(NotAsked::for_now(error)))
}

/// Why the cluster that `server` names would not let this server in now. If that is certain, it
/// stays so until the configuration changes.
pub fn refusal(config: &Config, dial: Arc<dyn Dial>) -> Option<NotAsked> {
    match newcomer(&CriticalFlags::of(config), String::new(), ask_cluster(config, dial)) {
        FlagComparison::With { result: Err(error), .. } => {
            Some(NotAsked { text: error.to_string(), certain: error.is_configuration() })
        }
        FlagComparison::Unavailable { reason, .. } => Some(reason),
        FlagComparison::With { result: Ok(()), .. }
        | FlagComparison::Outdated { .. }
        | FlagComparison::Nothing(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::UNIX_EPOCH;

    use super::*;
    use k3s_server_base::types::{ClusterId, NodeId};
    use k3s_server_cluster::identity::MembershipPhase;
    use k3s_server_settings::config::{ConfigPaths, ConfigSources, Host, resolve};

    const DISK: Option<Identity> = Some(Identity {
        cluster: ClusterId::new(1),
        node: NodeId::new(2),
        epoch: 1,
        phase: MembershipPhase::Member,
    });

    /// Nothing listens on port 1 of loopback.
    const NOBODY: &str = "db-dir: /nowhere\ninsecure-http: true\nclient-listen: 127.0.0.1:1\n";

    fn config(text: &str) -> Config {
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: BTreeMap::new(),
            host: Host { name: Some("pi-1".to_owned()), ..Host::default() },
            paths: ConfigPaths::default(),
        };
        let bytes = format!("{NOBODY}{text}").into_bytes();
        let source = k3s_server_settings::config::SourceFile {
            name: "config.yaml".to_owned(),
            bytes,
            mode: 0o600,
        };
        resolve(&[source], Problems::default(), &request).unwrap().config
    }

    fn record(text: &str) -> Bytes {
        CriticalFlags::of(&config(text)).found(UNIX_EPOCH, "pi-1").0.encode().into()
    }

    fn verdict(
        text: &str,
        on_disk: Option<Identity>,
        named: bool,
        local: &str,
        remote: &str,
    ) -> CheckOutcome {
        let disk = || Ok(Some(record(local)));
        let cluster = || Ok(Some(record(remote)));
        let sources = RecordSources {
            on_disk,
            others: Vec::new(),
            disk: &disk,
            cluster: &cluster,
            neighbour: &|| Some(ServerRelation::Fellow),
            removed: &|| None,
            objection: &|| None,
            named,
        };
        check(&config(text), &sources)
    }

    fn source(verdict: &CheckOutcome) -> &str {
        match &verdict.flags {
            FlagComparison::Nothing(why) => why,
            FlagComparison::With { source, .. }
            | FlagComparison::Outdated { source, .. }
            | FlagComparison::Unavailable { source, .. } => source,
        }
    }

    const JOIN: &str = "server: https://pi-9:6443\ntoken: abcdefgh12345678\n";

    #[test]
    fn datastore_on_disk_is_what_counts_unless_a_server_is_named() {
        let own = verdict(JOIN, DISK, false, "", "disable: traefik\n");
        assert!(own.is_good() && source(&own) == "the datastore in /nowhere", "{own:?}");
        let named = verdict(JOIN, DISK, true, "", "disable: traefik\n");
        assert_eq!(source(&named), "the cluster of https://pi-9:6443");
        assert!(named.is_configuration() && !named.is_good());
    }

    #[test]
    fn without_a_datastore_the_cluster_to_join_is_asked() {
        let good = verdict(JOIN, None, false, "", "");
        assert!(good.is_good() && matches!(good.plan, Ok(StartPlan::Join(_))), "{good:?}");
        let differs = verdict(JOIN, None, false, "", "cluster-domain: k8s.local\n");
        assert!(differs.is_configuration());
    }

    #[test]
    fn a_founder_has_nothing_to_compare_with() {
        let founder = verdict("cluster-init: true\n", None, false, "", "");
        assert!(founder.is_good() && source(&founder).starts_with("there is no datastore yet"));
    }

    #[test]
    fn a_founder_with_a_token_that_nobody_could_use_is_told_the_line() {
        let others = format!("K10{}::server:abcdefgh12345678", "0".repeat(64));
        for (token, said) in [
            ("a secret with spaces", "not printable ASCII"),
            ("SECRET", "too short"),
            (others.as_str(), "belongs to a cluster that exists"),
        ] {
            let inline = format!("cluster-init: true\ntoken: {token}\n");
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, format!("{token}\n")).unwrap();
            let named = format!("cluster-init: true\ntoken-file: {}\n", file.path().display());
            for text in [inline, named] {
                let verdict = verdict(&text, None, false, "", "");
                assert!(verdict.is_configuration() && !verdict.is_good(), "{verdict:?}");
                let problems = verdict.problems().to_string();
                assert!(problems.starts_with("config.yaml:5:"), "{problems}");
                assert!(problems.contains(said) && problems.contains("fix: "), "{problems}");
            }
        }
        let good = verdict("cluster-init: true\ntoken: abcdefgh12345678\n", None, false, "", "");
        assert!(good.is_good(), "{good:?}");
    }

    /// The start was refused for it, and `check` said that all is well.
    #[test]
    fn a_written_token_is_compared_with_the_one_that_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(TOKEN), "first-secret-1234\n").unwrap();
        for (token, good) in
            [("first-secret-1234", true), ("second-secret-1234", false), ("short", false)]
        {
            let text = format!("db-dir: {}\ntoken: {token}\n", dir.path().display());
            let verdict = verdict(&text, DISK, false, "", "");
            assert_eq!(
                (verdict.is_good(), verdict.is_configuration()),
                (good, !good),
                "{verdict:?}"
            );
        }
    }

    #[test]
    fn board_that_began_alone_is_told_how_it_joins() {
        let disk = || Ok(Some(record("")));
        let other = Some(ServerRelation::OtherCluster(ClusterId::new(9)));
        let url = || vec!["https://pi-9:2379".to_owned()];
        for (neighbour, others, told) in [
            (other, url(), true),
            (other, Vec::new(), true),
            (None, Vec::new(), true),
            (None, url(), false),
            (Some(ServerRelation::Fellow), Vec::new(), false),
        ] {
            let sources = RecordSources {
                on_disk: DISK,
                others,
                disk: &disk,
                cluster: &disk,
                neighbour: &|| neighbour,
                removed: &|| None,
                objection: &|| None,
                named: false,
            };
            let verdict = check(&config(JOIN), &sources);
            assert!(verdict.is_good(), "{verdict:?}");
            let said = verdict.problems().to_string();
            assert_eq!(said.contains("to join https://pi-9:6443, run `k3s-server join`"), told);
        }
    }

    #[test]
    fn a_start_that_is_refused_anyway_asks_nobody() {
        let refused = verdict("server: https://pi-9:6443\n", None, false, "", "");
        assert!(refused.is_configuration() && refused.problems().has_errors());
        assert!(matches!(refused.flags, FlagComparison::Nothing(_)));
    }

    #[test]
    fn what_cannot_be_asked_is_neither_good_nor_the_configurations_fault() {
        let disk = || Err(NotAsked::for_now("permission denied"));
        let cluster = || panic!("nobody asked for that");
        let sources = RecordSources {
            on_disk: DISK,
            others: Vec::new(),
            disk: &disk,
            cluster: &cluster,
            neighbour: &|| None,
            removed: &|| None,
            objection: &|| None,
            named: false,
        };
        let verdict = check(&config(""), &sources);

        assert!(!verdict.is_good() && !verdict.is_configuration());
        assert!(matches!(verdict.flags, FlagComparison::Unavailable { .. }));
    }
}
