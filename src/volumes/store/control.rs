//! Serves the agents: authenticates a board, hands out its jobs, and records their results.
//!
//! Every request is decided on a linearizable read, and every write compares the revisions that it
//! was decided on. So any store can serve any board.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use http::StatusCode;
use serde::de::DeserializeOwned;

use super::service::{
    BoardKey, HandlerResult, LastFailure, OpenSession, Rejection, StoreService, blocking, json,
};
use super::space_jobs;
use super::storage::{Place, RepositoryFileKind, RepositoryStorage, TargetStorage};
use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use crate::model::protocol::{
    JobResult, RepositoryFacts, RepositorySession, RequestProgress, SessionRequest, SurveyFinding,
    VolumeJob, VolumeTask,
};
use crate::model::records::{BackupTarget, BoardSurvey};
use crate::model::secrets::{self, ClusterKey, digest};
use crate::model::state::VolumeClusterState;
use crate::rules::{apps, card_limit, jobs, schedule, survey};
use k3s_server_base::env::host;
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_cluster::access::{Request, Requester};
use k3s_server_cluster::token::Password;

const BODY_BYTES_MAX: usize = 2 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// A request of an authenticated board.
struct Call<'a> {
    service: &'a StoreService,
    state: Arc<VolumeClusterState>,
    owner: BoardKey,
    node: String,
}

/// Responds to the request of a board with this name and key.
pub(super) async fn respond(
    service: &StoreService,
    (board, key): (&str, &str),
    path: &str,
    body: Body,
) -> HandlerResult {
    let state = service.client.state().await?;
    service.end_sessions_of_former_boards(&state);

    let owner = BoardKey { name: board.to_owned(), digest: digest(key) };
    if !Request::VolumeJob.is_allowed_for(owner.requester(&state)) {
        return Err(Rejection::unknown_board());
    }
    let node = authenticate(service, &state, board, key)?;
    let call = Call { service, state, owner, node };
    match path {
        "/next-survey" => Ok(json(&survey::next(&call.state, &call.node))),
        "/repositories" => call.repositories(parse(body).await?).await,
        "/survey-finding" => call.finding(parse(body).await?).await,
        "/survey-result" => call.survey_result(parse(body).await?).await,
        "/next-job" => call.next_job().await,
        "/progress" => call.progress(parse(body).await?).await,
        "/result" => call.result(parse(body).await?).await,
        "/session" => call.session(parse(body).await?).await,
        _ => Err(Rejection::new(StatusCode::NOT_FOUND, "the store has no such operation")),
    }
}

/// Returns the node of a board whose key is correct. Digests are compared, so the time of the
/// comparison reveals nothing about the key.
fn authenticate(
    service: &StoreService,
    state: &VolumeClusterState,
    name: &str,
    key: &str,
) -> std::result::Result<String, Rejection> {
    let board = state.boards.iter().find(|board| board.name == name);
    let expected = match board {
        Some(board) if board.is_server => {
            Some(digest(&secrets::key_of_server(&service.datastore, name)?))
        }
        Some(_) => state.workers.keys.get(name).cloned(),
        None => None,
    };

    match board {
        Some(board) if expected == Some(digest(key)) => Ok(board.node.clone()),
        _ => Err(Rejection::unknown_board()),
    }
}

async fn parse<T: DeserializeOwned>(body: Body) -> std::result::Result<T, Rejection> {
    let bytes = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await;
    let parsed = bytes.ok().and_then(|bytes| serde_json::from_slice(&bytes.ok()?).ok());
    parsed.ok_or_else(|| Rejection::new(StatusCode::BAD_REQUEST, "the request is malformed"))
}

/// Rejects a request whose target cannot be used. The agent does not repeat such a request.
const fn unusable(failure: VolumeFailure) -> Rejection {
    Rejection(StatusCode::FAILED_DEPENDENCY, failure)
}

/// Rejects a request to a bucket that has just responded. The agent repeats it after a timeout or a
/// server error, as restic would.
fn unusable_unless_busy(failure: VolumeFailure) -> Rejection {
    if failure.kind == VolumeFailureKind::Other { failure.into() } else { unusable(failure) }
}

impl Call<'_> {
    /// Commits a transaction. After a conflict the agent repeats its request.
    async fn commit(&self, transaction: TxnRequest) -> Result<()> {
        let is_done = self.service.client.commit(transaction).await?;
        if is_done { Ok(()) } else { Err(VolumeFailure::other("the volume changed concurrently")) }
    }

    async fn repositories(&self, target: BackupTarget) -> HandlerResult {
        if !survey::may_list(&self.state, &self.node, &target) {
            let message = format!("{} has no access to {target}", self.node);
            return Err(Rejection::new(StatusCode::FORBIDDEN, message));
        }

        // After a restore of the datastore, the agent retries until the leader has the passwords.
        self.state.keyring(&ClusterKey::beside(&self.service.datastore)?)?;
        let storage = self.service.open(&self.state, &target).await.map_err(unusable)?;
        Ok(json(&blocking(move || storage.listings()).await.map_err(unusable)?))
    }

    async fn finding(&self, finding: SurveyFinding) -> HandlerResult {
        if let Some((name, record)) = survey::apply(&self.state, &self.node, finding)
            && (record != *self.state.record(&name) || !self.state.records.contains_key(&name))
        {
            self.commit(self.state.replacing(&name, Some(&record))).await?;
        }
        Ok(json(&()))
    }

    async fn survey_result(&self, survey: BoardSurvey) -> HandlerResult {
        self.commit(survey::storing(&self.node, &survey)).await?;

        // A round of the upkeep reads every repository's directory, and runs each minute anyway.
        let repeats_last = |last: &BoardSurvey| {
            last.time != 0 && BoardSurvey { time: survey.time, ..last.clone() } == survey
        };
        if !self.state.surveys.get(&self.node).is_some_and(repeats_last) {
            self.service.upkeep.notify_one();
        }
        Ok(json(&()))
    }

    /// Returns whether the request is from the agent of this store's own server.
    fn is_local(&self) -> bool {
        self.owner.name == self.service.name
    }

    /// Returns the next job that frees space on this server's card, for its own agent.
    async fn space_job(&self) -> Option<VolumeJob> {
        if !self.is_local() || !self.state.has_space_job(&self.service.name) {
            return None;
        }
        // The upkeep logs a failure, which must not keep the board from its other jobs.
        let job = space_jobs::update(self.service, &self.state).await.ok()??;
        self.service.pruning_notes.lock().await.start(&job);
        Some(job)
    }

    async fn next_job(mut self) -> HandlerResult {
        // Other boards wait for this job, and it is short.
        if let Some(job) = self.space_job().await {
            return Ok(json(&job));
        }

        if schedule::next_job(&self.state, &self.node).is_some() {
            self.read_pods().await?;
        }
        let Some(job) = schedule::next_job(&self.state, &self.node) else { return Ok(json(&())) };
        let (transaction, job) = jobs::start(&self.state, job);
        self.commit(transaction).await?;
        Ok(json(&job))
    }

    /// Adds the pods to this request's copy of the state.
    async fn read_pods(&mut self) -> Result<()> {
        Arc::make_mut(&mut self.state).read_pods(&self.service.datastore).await
    }

    /// Adds the pods to the state, if a job depends on them after its start.
    async fn read_pods_for(&mut self, task: &VolumeTask) -> Result<()> {
        if matches!(task, VolumeTask::Restore(_) | VolumeTask::Verify) {
            self.read_pods().await?;
        }
        Ok(())
    }

    async fn progress(mut self, RequestProgress { job, step }: RequestProgress) -> HandlerResult {
        self.read_pods_for(&job.task).await?;
        let mut record = self.state.record(&job.volume).clone();
        let volume = self.state.volumes.get(&job.volume).filter(|volume| {
            let order = record.pending_restore(job.time);
            *order.map_or(&volume.node, |order| &order.node) == self.node
        });
        let request = record.request.as_mut().filter(|it| Some(it.id) == job.request);
        let request = request.filter(|request| request.is_pending(self.state.now));
        let Some((request, volume)) = request.zip(volume) else {
            return Err(Rejection::new(StatusCode::GONE, "the request was replaced or has lapsed"));
        };
        for restore in schedule::pending_restores(&self.state, request.id) {
            let outdated = |failure| Rejection(StatusCode::PRECONDITION_FAILED, failure);
            jobs::check_premises(&self.state, &restore).map_err(outdated)?;
        }
        request.progress = one_line(&step);
        self.commit(self.state.replacing(&job.volume, Some(&record))).await?;
        let pods = apps::pods_on(&self.state, volume, &self.node);
        Ok(json(&Vec::from_iter(pods.iter().map(|user| &user.pod.metadata.name))))
    }

    async fn result(mut self, mut result: JobResult) -> HandlerResult {
        self.read_pods_for(&result.job.task).await?;
        if let Err(failure) = &mut result.outcome {
            failure.message = one_line(&failure.message);
            failure.fix = failure
                .fix
                .as_deref()
                .map(|fix| fix_steps::numbered(fix_steps::steps(fix).into_iter().map(one_line)));
        }

        if let VolumeTask::FreeSpace(task) = &result.job.task {
            if !self.is_local() || task.target != self.service.own_card() {
                return Err(VolumeFailure::other("another store has handed out this job").into());
            }
            self.service.pruning_notes.lock().await.finish(&self.state, &result);
        }
        self.commit(jobs::finish(&self.state, &self.node, &result)?).await?;

        if matches!(&result.job.task, VolumeTask::Backup(it) if it.target == self.service.own_card())
        {
            self.service.upkeep.notify_one();
        }
        Ok(json(&()))
    }

    /// Returns whether a session may change a repository, or restore from it.
    fn may_open_exclusively(&self, request: &SessionRequest) -> bool {
        let Self { state, node, .. } = self;
        if request.frees_space {
            return self.is_local()
                && request.target == self.service.own_card()
                && state.has_space_job(&self.service.name)
                && !card_limit::is_in_use(state, &request.volume, &request.target);
        }
        schedule::may_open(state, node, request) || survey::may_prune(state, node, request)
    }

    /// Returns whether a session may read a repository for a survey or for a command.
    fn may_read_beside_others(&self, request: &SessionRequest) -> bool {
        if request.writes {
            return false;
        }
        if request.command.is_none() {
            return survey::may_list(&self.state, &self.node, &request.target);
        }

        // A server can derive the keys of all others, so this gives it no further access.
        let is_server = self.owner.requester(&self.state) == Requester::Member;
        is_server && self.state.record(&request.volume).repository(&request.target).is_some()
    }

    /// Opens a session on a repository, and ends the one that it replaces.
    async fn session(&self, request: SessionRequest) -> HandlerResult {
        let service = self.service;
        let node = self.node.clone();
        let is_exclusive = request.command.is_none() && self.may_open_exclusively(&request);
        let is_allowed = is_exclusive || self.may_read_beside_others(&request);
        if !is_allowed {
            let message = format!("{node} has no access to the repository of {}", request.volume);
            return Err(Rejection::new(StatusCode::FORBIDDEN, message));
        }

        let target = service.open(&self.state, &request.target).await.map_err(unusable)?;
        let failed =
            if request.target == BackupTarget::S3 { unusable_unless_busy } else { unusable };
        let requested = request.clone();
        let storage = blocking(move || locate(&target, &requested)).await.map_err(failed)?;

        let _writing = service.queue(&storage).writing.lock().await;
        let probed = storage.clone();
        let requested = request.clone();
        let facts = blocking(move || examine(&probed, &requested)).await.map_err(failed)?;
        let token = Password::random(&host::env());
        let password = service.password_of(&self.state, &storage).await.map_err(unusable)?;
        let session = RepositorySession { token: token.text(), password, facts };

        if is_exclusive {
            service.end_session(&request.volume, &request.target);
        } else if request.command.is_some() {
            service.limit_sessions_of_commands();
        } else {
            // A survey only lists the snapshots, and must not end a backup.
            service.sessions().retain(|open| open.node != node || open.request != request);
        }
        service.sessions().push(OpenSession {
            token,
            owner: self.owner.clone(),
            node,
            request,
            storage,
            last_failure: LastFailure::default(),
        });
        Ok(json(&session))
    }
}

/// Returns the place of the repository that a session asks for.
fn locate(target: &TargetStorage, request: &SessionRequest) -> Result<RepositoryStorage> {
    if !request.writes {
        return target.repository(&request.volume);
    }

    target.check_writable()?;
    if request.starts_successor {
        target.successor(&request.volume)
    } else {
        target.repository(&request.volume)
    }
}

/// Returns what the agent has to know before it runs restic.
fn examine(storage: &RepositoryStorage, request: &SessionRequest) -> Result<RepositoryFacts> {
    let mut facts =
        RepositoryFacts { is_initialized: storage.check_exists()?, ..RepositoryFacts::default() };
    if !request.writes {
        return Ok(facts);
    }

    match &storage.target.place {
        Place::Card(card) => {
            storage.forget_size();
            let space = card.space()?;
            facts.card_space = Some(space.usable());
            facts.card_limit = Some(space.limit());
        }
        Place::Disk(_) => {}
        Place::S3(_) => facts.metadata_sizes = metadata_sizes(storage)?,
    }
    Ok(facts)
}

fn metadata_sizes(storage: &RepositoryStorage) -> Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::from_iter(storage.list(RepositoryFileKind::Index)?);
    sizes.extend(storage.list(RepositoryFileKind::Snapshots)?);
    Ok(sizes)
}
