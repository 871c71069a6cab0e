//! Stores the operator's requests in the datastore, and follows them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use super::reservation::{NeededBoards, OwnReservation, ReservedFor};
use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::records::{
    RestoreStage, START_TIMEOUT, SurveyRequest, VolumeAction, VolumeRequest,
};
use crate::model::state::{self, VolumeClusterState};
use crate::rules::activity::{BusyBoard, RunningJob};
use crate::rules::changes::{HOLD_TIMEOUT, VolumeChanges};
use crate::rules::restore::command;
use crate::rules::{choice, jobs, schedule, survey};
use k3s_server_appliance::boards::record::swapping;
use k3s_server_base::env::host;
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_cluster::client::ClientTarget;

const POLL: Duration = Duration::from_millis(500);

/// The seconds for which a command waits for surveys while no record changes. A board may be busy
/// with a long backup.
pub(super) const SURVEY_TIMEOUT: u64 = 90;

/// The seconds after which a command names the job that it waits for. Most backups are shorter.
const SHORT_JOB: u64 = 3;

/// The seconds after which a command reports that a board without a job has not responded.
const SLOW_START: u64 = 30;

/// The number of polls for which a command follows a request although its server does not respond.
/// They take at least two minutes, which outlasts a restart of the daemon.
const FAILED_POLLS_MAX: u32 = 240;

/// The number of volumes that one transaction changes, so that it stays below `max-txn-ops`.
pub(super) const VOLUMES_PER_WRITE: usize = 16;

/// The kind of a read of the cluster's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateRead {
    /// From one server, which needs no quorum and may be stale.
    Local,
    /// From a quorum, with the pods.
    Complete,
}

/// All I/O of a command. The simulation runs the commands on its own implementation.
pub trait ClusterAccess {
    /// Reads the state.
    fn read(&mut self, how: StateRead) -> impl Future<Output = Result<VolumeClusterState>>;
    /// Runs a transaction, and returns whether its comparisons held.
    fn commit(&mut self, transaction: TxnRequest) -> impl Future<Output = Result<bool>>;
    /// Lets the boards work for a moment.
    fn wait(&mut self) -> impl Future<Output = ()>;
    /// Shows a line to the operator.
    fn print(&mut self, line: &str);
    /// Returns the id for a new request.
    fn new_id(&mut self) -> u64;
}

/// The access through a server.
pub struct ServerAccess<'a> {
    /// The server.
    pub datastore: &'a ClientTarget,
    /// The command's output.
    pub out: &'a mut dyn Write,
}

impl ClusterAccess for ServerAccess<'_> {
    async fn read(&mut self, how: StateRead) -> Result<VolumeClusterState> {
        let mut state = if how == StateRead::Local {
            VolumeClusterState::read_local(self.datastore).await?
        } else {
            VolumeClusterState::read(self.datastore).await?
        };

        if how == StateRead::Complete {
            state.policy()?;
            state.read_pods(self.datastore).await?;
        }
        Ok(state)
    }

    async fn commit(&mut self, transaction: TxnRequest) -> Result<bool> {
        state::commit(self.datastore, transaction).await
    }

    async fn wait(&mut self) {
        tokio::time::sleep(POLL).await;
    }

    fn print(&mut self, line: &str) {
        // The boards continue if the output is closed, so the command does too.
        drop(writeln!(self.out, "{}", one_line(line)));
    }

    fn new_id(&mut self) -> u64 {
        host::env().entropy.next_u64()
    }
}

/// A running command.
pub struct Operator<A> {
    pub(super) access: A,
    /// The volumes whose holds it renews.
    pub(super) held: BTreeSet<String>,
    pub(super) reservation: Option<OwnReservation>,
    /// The nodes that have left one of its requests for a survey unanswered.
    unsurveyed: BTreeSet<String>,
    /// Whether an app that has no pods yet waits for the command, as in an `undelete`.
    pub(super) is_awaited_by_app: bool,
    /// The [`VolumeClusterState::history`] in which the command has begun.
    history: Option<u32>,
}

impl<A: ClusterAccess> Operator<A> {
    /// Starts a command.
    pub const fn new(access: A) -> Self {
        Self {
            access,
            held: BTreeSet::new(),
            reservation: None,
            unsurveyed: BTreeSet::new(),
            is_awaited_by_app: false,
            history: None,
        }
    }

    /// Reads the state from a quorum.
    pub async fn read(&mut self) -> Result<VolumeClusterState> {
        let state = self.access.read(StateRead::Complete).await?;
        self.check_history(&state)?;
        Ok(state)
    }

    /// Fails once the datastore has been restored, because the command's plan is outdated then.
    fn check_history(&mut self, state: &VolumeClusterState) -> Result<()> {
        let Some(history) = state.history else { return Ok(()) };
        if *self.history.get_or_insert(history) == history {
            return Ok(());
        }
        let failure =
            VolumeFailure::other("the datastore was restored or reset during the command");
        Err(failure.with_fix("check `k3s-server status`, and repeat the command if it is needed"))
    }

    /// Commits the changes that `decide` makes, and decides again after a conflict.
    pub(super) async fn change<T>(
        &mut self,
        decide: &dyn Fn(&VolumeClusterState, &mut VolumeChanges<'_>) -> Result<T>,
    ) -> Result<T> {
        loop {
            let state = self.read().await?;
            let mut changes = VolumeChanges::to(&state);
            let value = decide(&state, &mut changes)?;
            if self.access.commit(changes.into_transaction()).await? {
                return Ok(value);
            }
        }
    }

    /// Commits the changes that `decide` makes for each of these volumes, in several transactions.
    pub(super) async fn change_each(
        &mut self,
        names: &[String],
        decide: &impl Fn(&VolumeClusterState, &mut VolumeChanges<'_>, &str),
    ) -> Result<()> {
        let mut state = self.read().await?;
        for some in names.chunks(VOLUMES_PER_WRITE) {
            loop {
                let mut changes = VolumeChanges::to(&state);
                some.iter().for_each(|name| decide(&state, &mut changes, name));
                if self.access.commit(changes.into_transaction()).await? {
                    break;
                }
                state = self.read().await?;
            }
        }
        Ok(())
    }

    /// Reserves these boards in place of those that the command has reserved so far.
    pub(super) async fn reserve(
        &mut self,
        needed: &NeededBoards,
        purpose: ReservedFor,
    ) -> Result<()> {
        let present = match &self.reservation {
            Some(reservation) => reservation.clone(),
            None => OwnReservation::new(self.access.new_id()),
        };
        loop {
            let state = self.read().await?;
            let reservation = present.changed_to(needed, purpose, &state.survey_request);
            let request = reservation.added_to(&state.survey_request, state.now);
            if self.store_survey_request(&state, &request).await? {
                self.reservation = Some(reservation);
                return Ok(());
            }
        }
    }

    /// Returns the boards that the command has reserved.
    pub(super) fn reserved(&self) -> NeededBoards {
        self.reservation.as_ref().map(|it| it.needed.clone()).unwrap_or_default()
    }

    /// Lets the reserved boards follow their schedule again. After a failure, the reservation
    /// lapses by itself.
    pub(super) async fn end_reservation(&mut self) {
        let Some(reservation) = self.reservation.take() else { return };
        while let Ok(state) = self.read().await {
            let request = reservation.removed_from(&state.survey_request);
            if self.store_survey_request(&state, &request).await != Ok(false) {
                return;
            }
        }
    }

    /// Replaces the record that a state has, and returns whether that was still the current one.
    async fn store_survey_request(
        &mut self,
        state: &VolumeClusterState,
        request: &SurveyRequest,
    ) -> Result<bool> {
        self.access.commit(swapping(state.survey_request_revision, Some(request))).await
    }

    pub(super) fn print_lines(&mut self, text: &str) {
        text.lines().for_each(|line| self.access.print(line));
    }

    /// Returns the reason why a node cannot serve this command now.
    pub(super) fn busy_board<'a>(
        &self,
        state: &'a VolumeClusterState,
        node: &'a str,
    ) -> Option<BusyBoard<'a>> {
        BusyBoard::find(state, node, self.reservation.as_ref().map(|it| it.id))
    }

    /// Waits for a moment, renews the reservation and the holds, and returns the state.
    pub(super) async fn poll(&mut self) -> Result<VolumeClusterState> {
        self.poll_with_retries(0).await
    }

    /// Polls like [`Self::poll`], and repeats a failed read up to `retries` times.
    async fn poll_with_retries(&mut self, retries: u32) -> Result<VolumeClusterState> {
        let mut failures = 0;
        let state = loop {
            self.access.wait().await;
            match self.access.read(StateRead::Local).await {
                Err(_) if failures < retries => failures += 1,
                read => break read.cannot("follow the request, which continues")?,
            }
            if failures == 1 {
                self.access.print("waiting until the datastore responds again");
            }
        };

        self.check_history(&state)?;
        self.renew(&state).await;
        Ok(state)
    }

    /// Renews the reservation and the holds. A hold lapses while the board that has to restore the
    /// volume is away, so the app can run again.
    async fn renew(&mut self, state: &VolumeClusterState) {
        if let Some(reservation) = self.reservation.as_ref().filter(|it| it.needs_renewal(state)) {
            let request = reservation.added_to(&state.survey_request, state.now);
            // The next poll repeats a renewal that fails.
            drop(self.store_survey_request(state, &request).await);
        }

        for volume in self.held.iter().filter_map(|name| state.volumes.get(name)) {
            let is_old = |time: &i64| HOLD_TIMEOUT / 4 < state.now.abs_diff(*time);
            let order = state.record(&volume.name).pending_restore(state.now);
            if state.holds.get(&volume.name).is_some_and(is_old)
                && order.is_none_or(|it| state.is_up(&it.node))
            {
                let mut changes = VolumeChanges::to(state);
                changes.hold(volume);
                // The next poll repeats a renewal that fails.
                drop(self.access.commit(changes.into_transaction()).await);
            }
        }
    }

    /// Has all running boards compare the records with their directories and repositories, and
    /// examine the files of `volumes`. Returns whether all of them finished in time.
    pub async fn refresh(&mut self, volumes: &[String]) -> Result<bool> {
        let request = self.request_surveys(volumes).await?;
        let mut last_revision = None;
        let mut changed_at = request.time;
        let mut notices = WaitNotices::since(request.time);

        loop {
            let state = self.poll().await?;
            let awaited: Vec<_> = state
                .boards
                .iter()
                .filter(|board| survey::is_awaited(&state, board, request.serial))
                .filter(|board| self.may_wait_for_survey(&state, &board.node))
                .collect();
            if awaited.is_empty() {
                return Ok(true);
            }
            for board in &awaited {
                // A reservation delays no survey.
                let busy = self.busy_board(&state, &board.node).filter(|it| it.job.is_some());
                if let Some(text) = notices.due(&state, &board.node, busy.as_ref()) {
                    self.print_lines(&text);
                    self.access.print(&format!(
                        "otherwise the command goes on with the last report of {} after \
                         {SURVEY_TIMEOUT} s",
                        board.node
                    ));
                }
            }

            let revision = state.records.values().map(|(_, revision)| *revision).max();
            if revision != last_revision {
                last_revision = revision;
                changed_at = state.now;
            }

            let has_stalled = state.now.abs_diff(changed_at) > SURVEY_TIMEOUT;
            let has_lapsed = state.now.abs_diff(request.time) > START_TIMEOUT;
            if has_stalled || has_lapsed {
                for board in awaited {
                    self.unsurveyed.insert(board.node.clone());
                    self.access.print(&format!(
                        "{} has not looked at its volumes yet, so its last report is used",
                        board.node
                    ));
                }
                return Ok(false);
            }
        }
    }

    /// Returns whether the command waits for a node's survey. While apps are stopped, it does not
    /// wait for a board that has no part in their restore, and is busy or has not responded before.
    fn may_wait_for_survey(&self, state: &VolumeClusterState, node: &str) -> bool {
        let has_stopped_app = self.is_awaited_by_app || !self.held.is_empty();
        if !has_stopped_app || self.reserved().nodes.contains(node) {
            return true;
        }
        !self.unsurveyed.contains(node) && RunningJob::on(state, node).is_none()
    }

    pub(super) async fn request_surveys(&mut self, volumes: &[String]) -> Result<SurveyRequest> {
        loop {
            let state = self.read().await?;
            let mut request = state.survey_request.clone();
            // Until then, another command may still be waiting for its volumes.
            if state.now.abs_diff(request.time) >= SURVEY_TIMEOUT {
                request.volumes.clear();
            }

            request.volumes.extend(volumes.iter().cloned());
            request.serial += 1;
            request.time = state.now;
            if self.store_survey_request(&state, &request).await? {
                return Ok(request);
            }
        }
    }

    /// Stores one request for these volumes in place of their earlier ones, and waits for its end.
    pub(super) async fn request(&mut self, actions: &[(String, VolumeAction)]) -> Result<()> {
        let id = self.access.new_id();
        self.change(&|state, changes| replace_requests(state, changes, id, actions)).await?;

        let mut last_texts = BTreeMap::new();
        loop {
            // The request may take hours, and the command may have further ones to make.
            let mut state = self.poll_with_retries(FAILED_POLLS_MAX).await?;
            // The server may not have applied the request yet.
            if actions.iter().any(|(name, _)| stored_request(&state, name, id).is_none()) {
                state = self.read().await?;
            }

            for (name, _) in actions {
                let request = stored_request(&state, name, id)
                    .ok_or_else(|| VolumeFailure::other("another command replaced it"))?;
                let reservation = self.reservation.as_ref().map(|it| it.id);
                let text = progress(&state, name, request, reservation)?;
                if !text.is_empty() && last_texts.get(name) != Some(&text) {
                    let label = command::existing(&state, name)?.label();
                    for line in text.split('\n') {
                        self.access.print(&format!("{label}: {line}"));
                    }
                    last_texts.insert(name, text);
                }
            }

            if jobs::requested(&state, id).next().is_none() {
                return Ok(());
            }
        }
    }

    /// Ends the notices on the predecessors of one claim, or else on the copies that this cluster
    /// cannot read. With a namespace, it does so for all of its claims. Returns the number of
    /// volumes.
    pub async fn dismiss(&mut self, scope: &command::RestoreCommand) -> Result<usize> {
        let state = &self.read().await?;
        let names: Vec<_> = match scope.claim.as_ref().or(scope.namespace.as_ref()) {
            Some(_) => {
                let all = scope
                    .volumes(state)?
                    .into_iter()
                    .flat_map(|it| choice::predecessors(state, it));
                all.map(|it| it.volume).collect()
            }
            None => state.unreadable_copies().map(|(name, _)| name.clone()).collect(),
        };
        self.change_each(&names, &|_, changes, name| changes.record(name).is_dismissed = true)
            .await?;
        Ok(names.len())
    }
}

/// Gives each of these volumes its part of the request `id`, and cancels its pending request.
fn replace_requests(
    state: &VolumeClusterState,
    changes: &mut VolumeChanges<'_>,
    id: u64,
    actions: &[(String, VolumeAction)],
) -> Result<()> {
    for (name, action) in actions {
        let is_backup = matches!(action, VolumeAction::Backup { .. });
        if is_backup && schedule::is_being_restored(state, name) {
            return Err(VolumeFailure::other("a restore of it has not finished"));
        }

        // The rest of a replaced request must not go on alone.
        if let Some(replaced) = state.record(name).pending(state.now) {
            for other in jobs::requested(state, replaced.id) {
                let record = changes.record(other);
                record.request.take_if(|request| request.id != id);
                if let Some(order) = state.record(other).pending_restore(state.now) {
                    record.former_nodes.insert(order.node.clone());
                }
            }
        }

        let record = changes.record(name);
        record.request = Some(VolumeRequest::new(id, action.clone(), state.now));
        jobs::complete_backup_after_restore(record, "the restored data has a copy");
    }
    Ok(())
}

fn stored_request(state: &VolumeClusterState, name: &str, id: u64) -> Option<VolumeRequest> {
    state.record(name).request.clone().filter(|request| request.id == id)
}

/// Returns the lines that describe a volume's request now, or its failure. `reservation` is the id
/// of the command's reservation.
fn progress(
    state: &VolumeClusterState,
    name: &str,
    request: VolumeRequest,
    reservation: Option<u64>,
) -> Result<String> {
    if let Some(outcome) = request.outcome {
        return outcome.map(|summary| one_line(&summary));
    }

    let volume = command::existing(state, name)?;
    let node = match &request.action {
        VolumeAction::Restore(order) => &order.node,
        // That server frees the space only after its present job.
        VolumeAction::Backup { target, .. } if schedule::awaits_space(state, volume, target) => {
            state.surveyor_of(target).map_or(&volume.node, |receiver| &receiver.node)
        }
        VolumeAction::Backup { .. } => &volume.node,
    };
    // Once the destination has the data, the board that the volume leaves verifies its directory.
    let working_node = if request.stage == RestoreStage::Ordered { node } else { &volume.node };
    let busy = BusyBoard::find(state, working_node, reservation)
        .filter(|busy| !busy.job.is_some_and(|job| job.serves(name, &request)));

    if !request.is_pending(state.now) {
        let lapsed = || VolumeFailure::other("its board did not carry out the request in time");
        return Err(busy.as_ref().map_or_else(lapsed, BusyBoard::failure));
    }
    if !state.is_up(node) {
        let mut line = format!("waiting until {node} is reachable again");
        if *node != volume.node && state.is_up(&volume.node) {
            line += &format!("; `k3s-server volume backup {}` cancels the move", volume.label());
        }
        return Ok(line);
    }
    if let VolumeAction::Restore(order) = &request.action
        && schedule::awaits_source(state, &request)
    {
        return Ok(format!("waiting until {} is reachable again", order.target));
    }
    if busy.is_none() && request.starts > 0 {
        return Ok(request.progress);
    }

    let waited = state.now.abs_diff(request.time);
    Ok(describe_wait(state, working_node, busy.as_ref(), waited).unwrap_or(request.progress))
}

/// Returns the lines that explain a wait for a node, once that has taken long enough to need them.
fn describe_wait(
    state: &VolumeClusterState,
    node: &str,
    busy: Option<&BusyBoard<'_>>,
    seconds: u64,
) -> Option<String> {
    match busy {
        Some(busy) if seconds >= SHORT_JOB => Some(busy.explanation()),
        None if seconds > SLOW_START => {
            Some(format!("waiting, because {}", unresponsive(state, node)))
        }
        Some(_) | None => None,
    }
}

/// Describes a node that runs no job, and has not responded all the same.
pub(super) fn unresponsive(state: &VolumeClusterState, node: &str) -> String {
    let stores: Vec<_> = state.boards.iter().filter_map(|it| Some(it.store?.to_string())).collect();
    let stores = if stores.is_empty() { "a store".to_owned() } else { stores.join(" or ") };
    format!(
        "the volume agent of {node} is checking its directories and copies, does not run, or \
         cannot reach {stores}: a firewall may block that port, and a board in another network \
         needs servers that have their VPN address as `node-ip`; see `journalctl -u \
         k3s-server-volume-agent` there"
    )
}

/// The explanations of one wait for boards. Each is printed once.
pub(super) struct WaitNotices {
    began: i64,
    printed: BTreeSet<String>,
}

impl WaitNotices {
    pub(super) const fn since(began: i64) -> Self {
        Self { began, printed: BTreeSet::new() }
    }

    /// Returns the lines that say why the command waits for a node, if they are due now.
    pub(super) fn due(
        &mut self,
        state: &VolumeClusterState,
        node: &str,
        busy: Option<&BusyBoard<'_>>,
    ) -> Option<String> {
        let text = describe_wait(state, node, busy, state.now.abs_diff(self.began))?;
        let is_new = self.printed.insert(text.clone());
        if is_new { Some(text) } else { None }
    }
}
