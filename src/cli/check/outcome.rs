//! Predicts whether a server with this configuration would start and be admitted, without starting
//! it.
//!
//! The critical flags are compared with the first available source:
//!
//! 1. A cluster named on the command line.
//! 2. The server running on this host.
//! 3. The datastore on this host's disk. If its flags differ, another member is queried, because
//!    the disk may be out of date.
//! 4. The cluster that the configuration says to join.
//!
//! # Out of scope
//!
//! Validating the configuration on its own (`config`), and reading the datastore of a stopped
//! server (`data_dir`).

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
use k3s_server_cluster::join::enrol::Dial;
use k3s_server_cluster::join::server_list::decision::{ListDecision, ServerState, Wait, decide};
use k3s_server_cluster::join::server_list::survey::Survey;
use k3s_server_cluster::join::{
    Enrolment, JoinError, PlanError, StartPlan, has_others, remedy_of_removal, start_plan,
};
use k3s_server_cluster::token;
use k3s_server_cluster::token::{EstablishTokenError, ObtainError, obtain};
use k3s_server_data::import::bootstrap_guard;
use k3s_server_data::recovery::configured_server::ServerRelation;
use k3s_server_data::recovery::reset_flag;
use k3s_server_k3s::storage::backup_target;
use k3s_server_settings::config::{
    Config, Problem, ProblemKind, Problems, StartMode, TokenSource, ValueOrigin,
};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, Mismatches, matching};

/// The predicted outcome of starting a server.
#[derive(Debug)]
pub struct CheckOutcome {
    /// The action that the start would take, or the reason why it would fail.
    pub plan: Result<StartPlan, PlanError>,
    /// A problem with the configured token that would make the start fail.
    pub token: Option<Problem>,
    /// Other problems on this host that would make the start fail.
    pub refusals: Problems,
    /// The result of comparing the critical flags with the cluster's.
    pub flags: FlagComparison,
    /// Warnings and notes that would not prevent the start.
    pub warnings: Problems,
}

/// The result of comparing this server's critical flags with the cluster's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlagComparison {
    /// There is no record to compare with, for the given reason.
    Nothing(&'static str),
    /// The flags were compared with a record.
    With {
        /// A description of where the record came from, for messages.
        source: String,
        result: Result<(), FlagsError>,
    },
    /// The local flags have values that the cluster used before an operator changed them. The
    /// server would start with a warning.
    Outdated {
        /// A description of where the record came from, for messages.
        source: String,
        /// The flags that differ, with the cluster's current values.
        mismatches: Mismatches,
    },
    /// A member's flags were edited. The server would start, and K3s would get the cluster's
    /// values.
    Edited {
        /// A description of where the record came from, for messages.
        source: String,
        /// The flags that differ, with the cluster's current values.
        mismatches: Mismatches,
    },
    /// The local flags were edited while K3s has stored nothing. The start would record them.
    Corrects {
        /// A description of where the record came from, for messages.
        source: String,
        /// The flags that differ, with the cluster's current values.
        mismatches: Mismatches,
    },
    /// The record could not be fetched.
    Unavailable {
        /// A description of the source that was queried, for messages.
        source: String,
        reason: FlagsFetchError,
    },
}

/// A failure to fetch the cluster's record of critical flags.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{text}")]
pub struct FlagsFetchError {
    /// The error message, including the suggested fix.
    pub text: String,
    /// Whether a start with this configuration would certainly fail in the same way, as it does
    /// with a wrong token.
    pub certain: bool,
}

impl FlagsFetchError {
    /// Creates a transient failure, which a retry may resolve.
    pub fn for_now(error: impl ToString) -> Self {
        Self { text: error.to_string(), certain: false }
    }
}

impl From<JoinError> for FlagsFetchError {
    fn from(error: JoinError) -> Self {
        Self { text: format!("{error}\n  fix: {}", error.fix()), certain: !error.is_transient() }
    }
}

impl From<ObtainError> for FlagsFetchError {
    fn from(error: ObtainError) -> Self {
        Self { text: format!("{error}\n  fix: {}", error.fix()), certain: true }
    }
}

impl CheckOutcome {
    /// Accounts for a K3s that gets the cluster's flags, with which a member starts despite an
    /// edit.
    pub fn with_edits(mut self, configures_k3s: bool) -> Self {
        if !configures_k3s || !matches!(self.plan, Ok(StartPlan::Continue { .. })) {
            return self;
        }
        if let FlagComparison::With { source, result: Err(FlagsError::Differ(mismatches)) } =
            self.flags.clone()
            && mismatches.are_changeable()
        {
            self.flags = FlagComparison::Edited { source, mismatches };
        }
        if let FlagComparison::Edited { mismatches, .. }
        | FlagComparison::Outdated { mismatches, .. } = &self.flags
        {
            self.warnings.extend(mismatches.iter().map(|one| {
                let flag = one.flag;
                let here = &one.here;
                let value = one.cluster.value();
                let what = format!(
                    "{flag} is {here} here, but the cluster's value {value} stays in force"
                );
                Problem::warning(ProblemKind::Conflict, one.origin.clone(), what)
                    .fix("run `k3s-server config apply` on this board to change the cluster")
            }));
        }
        self
    }

    /// Returns whether the start is expected to succeed.
    pub const fn is_good(&self) -> bool {
        let refused = self.token.is_some() || !self.refusals.is_empty();
        self.plan.is_ok() && !refused && self.flags.is_good()
    }

    /// Returns whether the start will certainly fail until the configuration is changed.
    pub fn is_configuration(&self) -> bool {
        let refused = self.token.is_some() || !self.refusals.is_empty();
        self.plan.is_err() || refused || self.flags.is_refused()
    }

    /// Returns all problems except differences in the critical flags.
    pub fn problems(&self) -> Problems {
        let mut problems = match &self.plan {
            Ok(_) => Problems::default(),
            Err(error) => error.problems().clone(),
        };
        problems.extend(self.token.clone());
        problems.append(self.warnings.clone());
        problems.append(self.refusals.clone());
        problems
    }
}

impl FlagComparison {
    /// Returns whether the cluster would reject this configuration because of its flags or its
    /// token.
    pub fn is_refused(&self) -> bool {
        match self {
            Self::With { result: Err(error), .. } => error.is_configuration(),
            Self::Unavailable { reason, .. } => reason.certain,
            Self::With { .. }
            | Self::Outdated { .. }
            | Self::Edited { .. }
            | Self::Corrects { .. }
            | Self::Nothing(_) => false,
        }
    }

    const fn is_good(&self) -> bool {
        matches!(
            self,
            Self::Nothing(_)
                | Self::Outdated { .. }
                | Self::Edited { .. }
                | Self::Corrects { .. }
                | Self::With { result: Ok(()), .. }
        )
    }
}

/// The encoded record of critical flags, or `None` if the source has no record yet.
pub type FlagsRecord = Result<Option<Bytes>, FlagsFetchError>;

/// A function that fetches the record of critical flags from one source.
pub type RecordSource<'a> = &'a dyn Fn() -> FlagsRecord;

/// The facts and queries that [`check`] needs, passed in so that tests can replace them.
pub struct RecordSources<'a> {
    /// The identity in this host's `node.json`, if there is one.
    pub on_disk: Option<Identity>,
    /// The client URLs of the other members, as this server last saw them.
    pub others: Vec<String>,
    /// Reads the record from the datastore of a stopped server, without writing to it.
    pub disk: RecordSource<'a>,
    /// Authenticates with the token to the server named by `server`, and fetches its record.
    pub cluster: RecordSource<'a>,
    /// Queries how the server named by `server` is related to the datastore on disk.
    pub neighbour: &'a dyn Fn() -> Option<ServerRelation>,
    /// Queries the other members for whether they have removed this server, and returns the reason.
    pub removed: &'a dyn Fn() -> Option<String>,
    /// Returns the reason and the fix if this board's K3s data cannot be imported with this
    /// configuration.
    pub import_blocker: &'a dyn Fn() -> Option<(String, String)>,
    /// Returns whether a start would take this member's edited flags into the given record.
    pub corrects: &'a dyn Fn(&[u8]) -> bool,
    /// Whether `server` was given on the command line. Its cluster is then used for the comparison,
    /// even if there is a datastore on disk.
    pub named: bool,
    /// Whether the record on disk decides, without a query to the other members.
    pub trusts_disk: bool,
}

/// Predicts whether a server with this configuration would start and be admitted.
pub fn check(config: &Config, sources: &RecordSources<'_>) -> CheckOutcome {
    let plan = start_plan(sources.on_disk.as_ref(), config);
    let is_named = sources.named && !config.text("server").is_empty();
    let continues = sources.on_disk.is_some() && !is_named;
    let running_server = if continues { running(config) } else { None };
    let removal_reason =
        if continues && running_server.is_none() { (sources.removed)() } else { None };

    let flags = compare(config, sources, running_server, plan.is_ok());
    let token = match plan {
        Ok(StartPlan::Bootstrap) => bootstrap_token(config),
        Ok(StartPlan::Continue { .. } | StartPlan::Reset { .. }) => kept_token(config),
        Ok(StartPlan::Join(_) | StartPlan::Listed { .. }) | Err(_) => None,
    };

    let mut warnings = Problems::default();
    warnings.extend(other_cluster_warning(config, sources));
    warnings.extend(unusable_backup_directory(config));
    if sources.trusts_disk && token.is_none() {
        warnings.extend(other_token_warning(config));
    }

    let mut refusals = rights::refused(config);
    match plan {
        Ok(StartPlan::Bootstrap | StartPlan::Listed { imports: true }) => {
            warnings.extend(awaited_token(config));
            match check_bootstrap(config, sources) {
                Ok(import_note) => warnings.extend(import_note),
                Err(errors) => refusals.append(errors),
            }
        }
        Ok(StartPlan::Listed { imports: false }) => warnings.extend(existing_k3s_warning(config)),
        Ok(StartPlan::Reset { .. }) => refusals.extend(completed_reset(config)),
        Ok(StartPlan::Join(_) | StartPlan::Continue { .. }) | Err(_) => {}
    }
    if let Some(reason) = removal_reason {
        let what = format!("this server was removed from the cluster: {reason}");
        refusals.push(Problem::error(config.origin("db-dir"), what).fix(remedy_of_removal()));
    }

    CheckOutcome { plan, token, refusals, flags, warnings }
}

/// Checks that this server can bootstrap a cluster. Returns a note if it would import K3s' data.
fn check_bootstrap(
    config: &Config,
    sources: &RecordSources<'_>,
) -> Result<Option<Problem>, Problems> {
    let import = match bootstrap_guard::describe_first_start(config, &host::env(), &config.db_dir) {
        Ok(Some(description)) => description,
        Ok(None) if config.network_errors().is_empty() => return Ok(None),
        Ok(None) => return Err(config.network_errors().clone()),
        Err(refusal) => {
            return Err(Problem::error(config.origin("data-dir"), refusal.why)
                .fix(refusal.fix)
                .into());
        }
    };

    match (sources.import_blocker)() {
        None => Ok(Some(Problem::note(config.origin("cluster-init"), import))),
        Some((why, fix)) => Err(Problem::error(config.origin("cluster-init"), why).fix(fix).into()),
    }
}

/// Warns about K3s' data on a listed server, which could join a cluster but not bootstrap one.
fn existing_k3s_warning(config: &Config) -> Option<Problem> {
    let refusal =
        bootstrap_guard::describe_first_start(config, &host::env(), &config.db_dir).err()?;
    Some(
        Problem::warning(ProblemKind::Host, config.origin("data-dir"), refusal.why)
            .fix(refusal.fix),
    )
}

/// Warns if other servers are named but the datastore on disk belongs to another cluster. The
/// datastore takes precedence, so a board that bootstrapped its own cluster would never join.
fn other_cluster_warning(config: &Config, sources: &RecordSources<'_>) -> Option<Problem> {
    let own = sources.on_disk.filter(|_| !sources.named)?;
    let (key, server) = match &config.start {
        StartMode::Join(server) => ("server", server.to_string()),
        StartMode::Listed => ("cluster-servers", "a listed server".to_owned()),
        StartMode::Standalone | StartMode::Bootstrap | StartMode::Reset { .. } => return None,
    };
    let found = match (sources.neighbour)() {
        Some(ServerRelation::OtherCluster(cluster)) => {
            format!("{server} belongs to the cluster {cluster}")
        }
        None if key == "server"
            && sources.others.is_empty()
            && own.phase == MembershipPhase::Member =>
        {
            "a cluster with no other servers".to_owned()
        }
        Some(ServerRelation::SameCluster | ServerRelation::Copy) | None => return None,
    };
    Some(
        Problem::warning(
            ProblemKind::Conflict,
            config.origin(key),
            format!(
                "this server already has data of the cluster {}, so `{key}` has no effect",
                own.cluster
            ),
        )
        .found(found)
        .fix(format!(
            "to join {server}, run `k3s-server join`, which keeps the old data in quarantine; \
             to stay in the current cluster, remove `{key}`"
        )),
    )
}

/// Reports a `cluster-reset` that has already been carried out. The next start would fail while the
/// key is still set.
fn completed_reset(config: &Config) -> Option<Problem> {
    let error = reset_flag::check(&host::env(), &config.db_dir).err()?;
    let problem = Problem::error(config.origin("cluster-reset"), error.to_string());
    Some(problem.fix("remove `cluster-reset`, then run `systemctl start k3s-server`"))
}

/// Creates the problem for an unusable token, located at the line that configures the token.
fn refused(config: &Config, error: impl ToString, remedy: impl Into<String>) -> Problem {
    let key = match config.token {
        Some(TokenSource::File(_)) => "token-file",
        Some(TokenSource::Inline(_) | TokenSource::Credential(_)) | None => "token",
    };
    Problem::error(config.origin(key), error.to_string()).fix(remedy)
}

/// Warns about a member's token that is not the stored one, and therefore has no effect.
fn other_token_warning(config: &Config) -> Option<Problem> {
    let Some(TokenSource::Inline(text)) = &config.token else { return None };
    let kept = token::load(&host::env(), &config.db_dir).ok()??;
    token::Token::parse(text.expose()).ok().filter(|it| !it.password.equals(&kept.password))?;
    let warning = Problem::warning(
        ProblemKind::Conflict,
        config.origin("token"),
        "token is not the cluster's, which stays in force",
    );
    Some(warning.fix("`k3s-server token --show` prints the token, and `token rotate` changes it"))
}

/// Warns about a missing token file. This is not an error, because an installer may still create
/// the file.
fn awaited_token(config: &Config) -> Option<Problem> {
    let Some(TokenSource::File(path)) = &config.token else { return None };
    matches!(path.try_exists(), Ok(false)).then(|| {
        let text = format!("token-file names {}, which does not exist", path.display());
        let wait = token::FILE_WAIT.as_secs() / 60;
        Problem::warning(ProblemKind::Host, config.origin("token-file"), text).fix(format!(
            "write the token into that file; the server waits {wait} minutes for it at startup \
             and then fails"
        ))
    })
}

/// Checks `etcd-snapshot-dir`, whose disk may be missing or may hang.
fn unusable_backup_directory(config: &Config) -> Option<Problem> {
    let dir = config.backups.dir.as_ref()?;
    let checked = config.clone();
    let found = backup_target::call(dir, backup_target::TIMEOUT, move || {
        checked.backups.dir.iter().try_for_each(|dir| backup_target::check_mounted(dir))?;
        Ok(missing_backup_directory(&checked)
            .or_else(|| rights::unwritable_backup_directory(&checked)))
    });
    found.unwrap_or_else(|error| {
        let text =
            format!("no backup can be created in etcd-snapshot-dir {}: {error}", dir.display());
        Some(
            Problem::warning(ProblemKind::Host, config.origin("etcd-snapshot-dir"), text)
                .fix("switch its disk on, and mount it"),
        )
    })
}

/// Warns if `etcd-snapshot-dir` is not an existing directory. The server does not create it,
/// because the disk that should be mounted there may be missing.
fn missing_backup_directory(config: &Config) -> Option<Problem> {
    let dir = config.backups.dir.as_ref().filter(|dir| **dir != config.db_dir.join(BACKUPS))?;
    let found = match dir.try_exists().ok()? {
        true if dir.is_dir() => return None,
        true => "not a directory",
        false => "missing",
    };
    let text = format!(
        "etcd-snapshot-dir names {}, which is {found}, so no backup can be created",
        dir.display()
    );
    let problem = Problem::warning(ProblemKind::Host, config.origin("etcd-snapshot-dir"), text);
    Some(
        problem
            .fix("mount its disk, or create the directory and make the user k3s-server its owner"),
    )
}

/// Checks that the configured token can bootstrap a cluster. A token file that does not exist yet
/// is not checked.
fn bootstrap_token(config: &Config) -> Option<Problem> {
    let source = match &config.token {
        Some(TokenSource::File(path)) if !path.exists() => return None,
        source => source.as_ref()?,
    };
    match client::block_on(obtain(&host::env(), source)).ok()? {
        Err(error) => Some(refused(config, &error, error.fix())),
        Ok(token) => {
            let error = token.check_for_bootstrap(None).err()?;
            Some(refused(config, error, error.fix()))
        }
    }
}

/// Compares an inline token with the stored one, as a start does. A token file is not checked,
/// because a start reads it only if no token is stored yet.
fn kept_token(config: &Config) -> Option<Problem> {
    let Some(source @ TokenSource::Inline(_)) = &config.token else { return None };
    let env = host::env();
    let configured = match client::block_on(obtain(&env, source)).ok()? {
        Err(error) => return Some(refused(config, &error, error.fix())),
        Ok(token) => token,
    };
    // If this user cannot read the stored token, there is nothing to compare with.
    let kept = token::load(&env, &config.db_dir).ok()??;
    if token::is_current_or_previous(&env, &config.db_dir, &configured, &kept) {
        return None;
    }
    // The cluster may have rotated to the configured token while this server was down.
    let own = Identity::load(&env, &config.db_dir).ok().flatten();
    if own.is_some_and(|own| has_others(&env, &config.db_dir, own.node)) {
        return None;
    }
    let error = EstablishTokenError::Differs { path: config.db_dir.join(TOKEN) };
    Some(refused(config, &error, error.fix()))
}

fn compare(
    config: &Config,
    sources: &RecordSources<'_>,
    runs: Option<(String, FlagsRecord)>,
    can_join: bool,
) -> FlagComparison {
    let own = CriticalFlags::of(config);
    let server = config.named_servers_text();
    let cluster =
        || compare_for_join(&own, format!("the cluster of {server}"), (sources.cluster)());
    if !server.is_empty() && sources.named {
        return cluster();
    }
    if sources.on_disk.is_some() {
        return match runs {
            Some((source, record)) => outcome(&own, source, record, sources),
            None => on_disk(config, &own, sources),
        };
    }
    match (server.is_empty(), can_join) {
        (false, true) => cluster(),
        (false, false) => FlagComparison::Nothing("the start would fail before the comparison"),
        (true, _) => FlagComparison::Nothing(
            "there is no datastore yet; the first start records these flags as the cluster's",
        ),
    }
}

/// Compares with the datastore on disk, and queries another member if the flags differ, because the
/// disk may be out of date. If no member responds, a start would wait for a quorum rather than
/// fail.
fn on_disk(config: &Config, own: &CriticalFlags, sources: &RecordSources<'_>) -> FlagComparison {
    let source = format!("the datastore in {}", config.db_dir.display());
    let local = outcome(own, source, (sources.disk)(), sources);
    let FlagComparison::With { result: Err(differs), .. } = &local else { return local };
    if sources.others.is_empty() || sources.trusts_disk {
        return local;
    }
    let connection = ClientTarget::of(config);
    match client::block_on(connection.fetch_cluster_flags(&sources.others)) {
        Ok(Some(reply)) => {
            let source = format!("another server of the cluster ({})", reply.name);
            outcome(own, source, Ok(Some(reply.record)), sources)
        }
        Ok(None) | Err(_) => {
            let text = format!(
                "none of them responds. This server's copy of the flags may be out of date, so \
                 a start would wait for them. Compared with that copy:\n{differs}"
            );
            FlagComparison::Unavailable {
                source: "the other servers".to_owned(),
                reason: FlagsFetchError::for_now(text),
            }
        }
    }
}

/// Compares the flags as the start of an existing member does, which also accepts the cluster's
/// previous values, and corrects the record of a cluster without data.
fn outcome(
    own: &CriticalFlags,
    source: String,
    record: FlagsRecord,
    sources: &RecordSources<'_>,
) -> FlagComparison {
    match compare_for_join(own, source, record.clone()) {
        FlagComparison::With { source, result: Err(error) } => {
            let record = record.ok().flatten().unwrap_or_default();
            if let FlagsError::Differ(mismatches) = &error
                && (sources.corrects)(&record)
            {
                return FlagComparison::Corrects { source, mismatches: mismatches.clone() };
            }
            match matching::start(own, &record) {
                Ok(Some(mismatches)) => FlagComparison::Outdated { source, mismatches },
                Ok(None) | Err(_) => FlagComparison::With { source, result: Err(error) },
            }
        }
        compared @ (FlagComparison::Nothing(_)
        | FlagComparison::With { .. }
        | FlagComparison::Outdated { .. }
        | FlagComparison::Edited { .. }
        | FlagComparison::Corrects { .. }
        | FlagComparison::Unavailable { .. }) => compared,
    }
}

/// Compares the flags as a join does, which accepts only the cluster's current values.
fn compare_for_join(own: &CriticalFlags, source: String, record: FlagsRecord) -> FlagComparison {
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

/// Fetches the record from the server running on this host. Returns `None` if no server is running,
/// in which case the disk may be read.
fn running(config: &Config) -> Option<(String, FlagsRecord)> {
    let connection = ClientTarget::of(config);
    let call = client::block_on(async {
        let channel = connection.open().await?;
        let mut client = AdminClient::new(channel);
        let reply = client.flags(FlagsRequest { local: true }).await?.into_inner();
        Ok::<_, AdminError>((reply.name, reply.record))
    });
    let source = "the server running on this host".to_owned();
    match call {
        Ok(Ok((name, record))) => Some((format!("{source} ({name})"), Ok(Some(record)))),
        Ok(Err(AdminError::Connection(
            ConnectionError::Unreachable(_) | ConnectionError::Files(_),
        ))) => None,
        Ok(Err(error)) => Some((source, Err(FlagsFetchError::for_now(error)))),
        Err(error) => Some((source, Err(FlagsFetchError::for_now(error)))),
    }
}

/// Authenticates with the token to the server named by `server`, and returns the record from its
/// response. Nothing is stored.
pub fn query_cluster_flags(config: &Config, dial: Arc<dyn Dial>) -> FlagsRecord {
    let (Some(server), Some(source)) = (config.named_servers().into_iter().next(), &config.token)
    else {
        return Err(FlagsFetchError {
            text: "both `server` and `token` must be set".to_owned(),
            certain: true,
        });
    };
    if let TokenSource::File(path) = source
        && !path.exists()
    {
        // A start would wait for the file, but a check reports it immediately.
        return Err(FlagsFetchError::for_now(format!(
            "there is no token in {} yet",
            path.display()
        )));
    }
    let call = client::block_on(async {
        let env = host::env();
        let token = obtain(&env, source).await?;
        if config.start == StartMode::Listed && config.origin("server") != ValueOrigin::CommandLine
        {
            return query_listed(Survey { env: &env, config, dial, token }).await;
        }
        let enrolled = Enrolment::of(&env, config, dial, server, token).attempt().await?;
        Ok((!enrolled.flags.is_empty()).then_some(enrolled.flags))
    });
    call.unwrap_or_else(|error| Err(FlagsFetchError::for_now(error)))
}

/// Returns the record of the cluster that a start would join, or `None` if the listed servers would
/// bootstrap one.
async fn query_listed(survey: Survey<'_>) -> FlagsRecord {
    let local = survey.initial_state();
    let mut seen = survey.run(&local, Vec::new()).await;
    for one in &mut seen {
        // The other servers cannot have voted for a start that has not happened yet.
        if let ServerState::Waiting(_, state) = &mut one.state {
            state.vote = Some(local.process);
        }
    }
    match decide(&local, &seen) {
        ListDecision::Join(_, enrolled) => Ok(Some(enrolled.flags.clone())),
        ListDecision::Bootstrap | ListDecision::Vote(..) => Ok(None),
        ListDecision::Wait(Wait { why, fix }) => {
            Err(FlagsFetchError::for_now(format!("{why}\n  fix: {fix}")))
        }
    }
}

/// Returns the reason why the cluster named by `server` would not admit this server now. If the
/// reason is marked `certain`, it holds until the configuration changes.
pub fn refusal(config: &Config, dial: Arc<dyn Dial>) -> Option<FlagsFetchError> {
    match compare_for_join(
        &CriticalFlags::of(config),
        String::new(),
        query_cluster_flags(config, dial),
    ) {
        FlagComparison::With { result: Err(error), .. } => {
            Some(FlagsFetchError { text: error.to_string(), certain: error.is_configuration() })
        }
        FlagComparison::Unavailable { reason, .. } => Some(reason),
        FlagComparison::Nothing(_) if config.start == StartMode::Listed => {
            Some(FlagsFetchError::for_now("no other server in cluster-servers has a cluster"))
        }
        FlagComparison::With { result: Ok(()), .. }
        | FlagComparison::Outdated { .. }
        | FlagComparison::Edited { .. }
        | FlagComparison::Corrects { .. }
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
    use k3s_server_settings::config::{ConfigPaths, ConfigSources, HostFacts, resolve};

    const DISK: Option<Identity> = Some(Identity {
        cluster: ClusterId::new(1),
        node: NodeId::new(2),
        epoch: 1,
        phase: MembershipPhase::Member,
    });

    /// Returns a configuration whose client API is on port 1 of loopback, where nothing listens.
    const NOBODY: &str = "db-dir: /nowhere\ninsecure-http: true\nclient-listen: 127.0.0.1:1\n";

    fn config(text: &str) -> Config {
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: BTreeMap::new(),
            host: HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() },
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

    fn check_outcome(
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
            neighbour: &|| Some(ServerRelation::SameCluster),
            removed: &|| None,
            import_blocker: &|| None,
            corrects: &|_| false,
            named,
            trusts_disk: false,
        };
        check(&config(text), &sources)
    }

    fn source(check_outcome: &CheckOutcome) -> &str {
        match &check_outcome.flags {
            FlagComparison::Nothing(why) => why,
            FlagComparison::With { source, .. }
            | FlagComparison::Outdated { source, .. }
            | FlagComparison::Edited { source, .. }
            | FlagComparison::Corrects { source, .. }
            | FlagComparison::Unavailable { source, .. } => source,
        }
    }

    const JOIN: &str = "server: https://pi-9:6443\ntoken: abcdefgh12345678\n";

    #[test]
    fn flags_are_compared_with_the_disk_unless_a_server_is_named() {
        let own = check_outcome(JOIN, DISK, false, "", "disable: traefik\n");
        assert!(own.is_good() && source(&own) == "the datastore in /nowhere", "{own:?}");
        let named = check_outcome(JOIN, DISK, true, "", "disable: traefik\n");
        assert_eq!(source(&named), "the cluster of https://pi-9:6443");
        assert!(named.is_configuration() && !named.is_good());
    }

    #[test]
    fn without_a_datastore_the_cluster_to_join_is_asked() {
        let good = check_outcome(JOIN, None, false, "", "");
        assert!(good.is_good() && matches!(good.plan, Ok(StartPlan::Join(_))), "{good:?}");
        let differs = check_outcome(JOIN, None, false, "", "cluster-domain: k8s.local\n");
        assert!(differs.is_configuration());
    }

    #[test]
    fn a_first_server_has_nothing_to_compare_with() {
        let first_server = check_outcome("cluster-init: true\n", None, false, "", "");
        assert!(
            first_server.is_good()
                && source(&first_server).starts_with("there is no datastore yet")
        );
    }

    #[test]
    fn an_unusable_bootstrap_token_is_reported_with_its_line() {
        let others = format!("K10{}::server:abcdefgh12345678", "0".repeat(64));
        for (token, message) in [
            ("a secret with spaces", "not printable ASCII"),
            ("SECRET", "too short"),
            (others.as_str(), "the token of an existing cluster"),
        ] {
            let inline = format!("cluster-init: true\ntoken: {token}\n");
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, format!("{token}\n")).unwrap();
            let named = format!("cluster-init: true\ntoken-file: {}\n", file.path().display());
            for text in [inline, named] {
                let check_outcome = check_outcome(&text, None, false, "", "");
                assert!(
                    check_outcome.is_configuration() && !check_outcome.is_good(),
                    "{check_outcome:?}"
                );
                let problems = check_outcome.problems().to_string();
                assert!(problems.starts_with("config.yaml:5:"), "{problems}");
                assert!(problems.contains(message) && problems.contains("fix: "), "{problems}");
            }
        }
        let good =
            check_outcome("cluster-init: true\ntoken: abcdefgh12345678\n", None, false, "", "");
        assert!(good.is_good(), "{good:?}");
    }

    /// Regression test: `check` once accepted a token that the start rejected.
    #[test]
    fn an_inline_token_is_compared_with_the_stored_one() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(TOKEN), "first-secret-1234\n").unwrap();
        for (token, good) in
            [("first-secret-1234", true), ("second-secret-1234", false), ("short", false)]
        {
            let text = format!("db-dir: {}\ntoken: {token}\n", dir.path().display());
            let check_outcome = check_outcome(&text, DISK, false, "", "");
            assert_eq!(
                (check_outcome.is_good(), check_outcome.is_configuration()),
                (good, !good),
                "{check_outcome:?}"
            );
        }
    }

    #[test]
    fn board_with_its_own_cluster_is_advised_to_run_join() {
        let disk = || Ok(Some(record("")));
        let other = Some(ServerRelation::OtherCluster(ClusterId::new(9)));
        let url = || vec!["https://pi-9:2379".to_owned()];
        for (neighbour, others, is_mentioned) in [
            (other, url(), true),
            (other, Vec::new(), true),
            (None, Vec::new(), true),
            (None, url(), false),
            (Some(ServerRelation::SameCluster), Vec::new(), false),
        ] {
            let sources = RecordSources {
                on_disk: DISK,
                others,
                disk: &disk,
                cluster: &disk,
                neighbour: &|| neighbour,
                removed: &|| None,
                import_blocker: &|| None,
                corrects: &|_| false,
                named: false,
                trusts_disk: false,
            };
            let check_outcome = check(&config(JOIN), &sources);
            assert!(check_outcome.is_good(), "{check_outcome:?}");
            let message = check_outcome.problems().to_string();
            assert_eq!(
                message.contains("to join https://pi-9:6443, run `k3s-server join`"),
                is_mentioned
            );
        }
    }

    #[test]
    fn no_cluster_is_queried_if_the_start_would_fail_anyway() {
        let refused = check_outcome("server: https://pi-9:6443\n", None, false, "", "");
        assert!(refused.is_configuration() && refused.problems().has_errors());
        assert!(matches!(refused.flags, FlagComparison::Nothing(_)));
    }

    #[test]
    fn an_unreachable_source_fails_the_check_but_is_no_configuration_error() {
        let disk = || Err(FlagsFetchError::for_now("permission denied"));
        let cluster = || panic!("nobody asked for that");
        let sources = RecordSources {
            on_disk: DISK,
            others: Vec::new(),
            disk: &disk,
            cluster: &cluster,
            neighbour: &|| None,
            removed: &|| None,
            import_blocker: &|| None,
            corrects: &|_| false,
            named: false,
            trusts_disk: false,
        };
        let check_outcome = check(&config(""), &sources);

        assert!(!check_outcome.is_good() && !check_outcome.is_configuration());
        assert!(matches!(check_outcome.flags, FlagComparison::Unavailable { .. }));
    }
}
