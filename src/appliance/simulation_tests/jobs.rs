//! Models what a board does by itself: it boots, starts K3s, and runs its job.

use super::board::{
    Change, JobFault, KEY, KEY_FILE, NEVER, RunningJob, k3s_number, k3s_release, setting_digests,
    topic_of,
};
use super::script::{Defect, HOUR, MINUTE, Seconds, Topic};
use super::world::{IDS_PER_ROLLOUT, STEP_TIMEOUT, World};
use crate::boards::K3sState;
use crate::rollout::leader::decisions::Leader;
use crate::rollout::record::baseline;
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::{
    EncryptStep, JobFailure, JobOutcome, JobState, JobTask, RolloutAction, RolloutJob,
};
use crate::upgrade::k3s;

const JOB_TIME: Seconds = 40;
const REBOOT_TIME: Seconds = MINUTE;
const HUNG_AFTER: Seconds = 2 * HOUR;

type JobResult = Result<(), &'static str>;

impl World {
    pub(super) fn advance_board(&mut self, at: usize) {
        let now = self.now;
        let board = &self.boards[at];
        if now < board.next_timer() {
            return;
        }

        if !board.is_on() {
            self.boot(at);
        } else if let Some((time, change)) = board.dies
            && now >= time
        {
            self.kill(at, change);
        } else if board.hangs() {
            self.board_mut(at).reports_hang_at = None;
        } else if let Some(job) = board.job.clone() {
            let result = self.perform(at, &job);
            self.end_job(at, result);
        } else {
            self.repeat_check(at);
        }
    }

    pub(super) fn switch_off(&mut self, at: usize, until: Seconds) {
        self.excuse_recent_steps(at);

        let board = self.board_mut(at);
        board.off_until = board.off_until.max(Some(until));
        // Any other job is stored on the card, and continues after the boot.
        board.job.take_if(|job| job.task.runs_on_any_server());
    }

    fn kill(&mut self, at: usize, change: Change) {
        self.log(format_args!("board {at} dies of {change:?}"));
        self.note_victim(at, change);
        self.switch_off(at, NEVER);
    }

    fn boot(&mut self, at: usize) {
        let now = self.now;
        if at == self.leading_board {
            self.leader = Leader::new(STEP_TIMEOUT);
        }

        let board = self.board_mut(at);
        board.off_until = None;
        board.booted_at = now;
        board.needs_reboot = false;
        board.due.remove(&Topic::Reboot);

        board.reports_hang_at = None;
        if let Some(job) = &mut board.job {
            job.ends_at = now + JOB_TIME;
        }
        if board.rejoins {
            self.rejoin(at);
        }
        self.begin_pod_fault(at);
        self.start_k3s(at);
    }

    pub(super) fn start_k3s(&mut self, at: usize) {
        let wanted = self.store.wanted;
        let api_server =
            self.servers().find(|server| server.serves()).map_or(wanted, |server| server.in_k3s);

        let board = self.board_mut(at);
        board.due.retain(|topic| *topic == Topic::Reboot);
        board.in_k3s = board.on_card;
        if board.is_worker {
            board.in_k3s[Topic::Flags] = api_server[Topic::Flags];
        } else {
            // A server's K3s gets these from the datastore, whatever its file says.
            for topic in [Topic::Flags, Topic::Token, Topic::Encryption] {
                board.in_k3s[topic] = wanted[topic];
            }
        }

        let accepted = api_server[Topic::Token]..=wanted[Topic::Token];
        let is_token_refused = board.is_worker && !accepted.contains(&board.on_card[Topic::Token]);
        board.k3s = if board.broken_by.is_some() {
            K3sState::Down
        } else if is_token_refused {
            K3sState::Starting
        } else {
            K3sState::Ready
        };
        self.schedule_check(at);
    }

    pub(super) fn start_job(
        &mut self,
        at: usize,
        RolloutJob { id, board: name, task }: RolloutJob,
    ) {
        self.log(format_args!("{name} {task}"));
        let checked = self.begin_check(at, id, &task);
        let change = match &task {
            _ if checked.is_err() => None,
            JobTask::Act(action) => self.change_by(action, at),
            JobTask::Reboot => Some(Change { topic: Topic::Reboot, version: 0 }),
            JobTask::Drain(_) | JobTask::Uncordon(_) => None,
        };
        let now = self.now;
        let board = &self.boards[at];
        let mut job = RunningJob {
            id,
            task,
            change,
            ends_at: now + JOB_TIME,
            before: checked.unwrap_or_default(),
            is_new: change.is_some_and(|it| board.on_card[it.topic] != it.version),
            has_served: board.serves(),
        };
        self.check_job_is_harmless(at, &job);
        if let Some(Change { topic: Topic::Updates, version }) = change {
            self.crash_add_on_elsewhere(at, version);
        }

        if !job.task.runs_on_any_server() {
            self.latest = at;
            self.note_step(at);
        }

        let topic = change.map(|change| change.topic);
        let board = self.board_mut(at);
        if let JobTask::Drain(node) = &job.task {
            self.board_mut(self.position(node.as_str())).is_cordoned = true;
        } else if job.task == JobTask::Reboot {
            board.off_until = Some(now + REBOOT_TIME);
        } else if topic.is_some() && board.next_job_fault == Some(JobFault::Hangs) {
            job.ends_at = NEVER;
            board.next_job_fault = None;
            board.reports_hang_at = Some(now + HUNG_AFTER);
            self.excuse_recent_steps(at);
        } else if topic.is_some_and(restarts_k3s) {
            board.k3s = K3sState::Starting;
        }

        let board = self.board_mut(at);
        board.job = Some(job);
        board.last_failure = None;
    }

    /// Returns the change that `action` makes on a board, or `None` if it cannot begin.
    fn change_by(&self, action: &RolloutAction, at: usize) -> Option<Change> {
        let topic = topic_of(action);
        let present = self.boards[at].on_card[topic];
        if matches!(topic, Topic::Updates | Topic::K3s) && self.now < self.outside.offline_until {
            return None;
        }

        let version = match action.upgrade() {
            None => self.store.wanted[topic],
            Some(Upgrade::Updates) => self.outside.newest[topic],
            Some(Upgrade::Packages(files)) => {
                files[0].to_string().split(' ').nth(1)?.parse().ok()?
            }
            Some(Upgrade::K3s(release, source)) => {
                let history = self.k3s_history(&self.boards[at]);
                let has_previous = false;
                match k3s::step(
                    *release,
                    source,
                    Some(k3s_release(present)),
                    has_previous,
                    &history,
                )
                .ok()?
                {
                    k3s::Step::Replace => k3s_number(&release.to_string()),
                    k3s::Step::Leave | k3s::Step::Finish => present,
                }
            }
        };
        Some(Change { topic, version })
    }

    fn perform(&mut self, at: usize, job: &RunningJob) -> JobResult {
        match &job.task {
            JobTask::Drain(node) => return self.drain(self.position(node.as_str()), job.id),
            JobTask::Uncordon(node) => {
                let board = self.board_mut(self.position(node.as_str()));
                board.is_cordoned = false;
                board.is_drained = false;
                return Ok(());
            }
            JobTask::Reboot => {}
            JobTask::Act(RolloutAction::SecretsEncrypt(step)) => self.encrypt(at, *step)?,
            JobTask::Act(_) => {
                let change = job.change.ok_or("cannot get that version")?;
                let result = self.install(at, change);
                if restarts_k3s(change.topic) {
                    self.start_k3s(at);
                }
                result?;
            }
        }

        if !self.boards[at].serves() {
            return Err("K3s has not become ready");
        }
        if let Some(before) = &job.before
            && !self.passes_check(at, before)
        {
            return Err("the board has not passed its check");
        }
        Ok(())
    }

    fn drain(&mut self, at: usize, job: u64) -> JobResult {
        if self.now < self.outside.budget_refuses_until {
            self.notes.refused_drains.insert((at, job - job % IDS_PER_ROLLOUT));
            return Err("the disruption budget shop/db refuses");
        }
        self.board_mut(at).is_drained = true;
        Ok(())
    }

    fn install(&mut self, at: usize, change: Change) -> JobResult {
        let Change { topic, version } = change;
        let now = self.now;
        if self.boards[at].next_job_fault == Some(JobFault::Fails) {
            self.board_mut(at).next_job_fault = None;
            self.excuse_recent_steps(at);
            return Err("the job has failed halfway");
        }

        let defect = self.outside.defects.get(&change).copied();
        if defect.is_none() {
            self.board_mut(at).pod_fault.take_if(|fault| fault.change.topic == topic);
        }
        if topic == Topic::Updates {
            self.board_mut(at).broken_part = None;
        }
        match defect {
            Some(Defect::Breaks(part)) => self.break_part(at, part),
            Some(Defect::Reverted) => {
                self.note_victim(at, change);
                return Err("the change was reverted");
            }
            Some(Defect::BreaksK3s) => {
                self.note_victim(at, change);
                self.board_mut(at).broken_by = Some(topic);
                self.start_k3s(at);
            }
            Some(Defect::KillsBoard(0)) => self.kill(at, change),
            Some(Defect::KillsBoard(delay)) => {
                self.board_mut(at).dies = Some((now + delay, change))
            }
            None if self.boards[at].broken_by == Some(topic) => {
                self.board_mut(at).broken_by = None;
                self.start_k3s(at);
            }
            Some(Defect::StopsPods(_)) | None => {}
        }

        let is_new = self.boards[at].on_card[topic] != version;
        let kernel = self.outside.kernel;
        let flags = self.store.wanted[Topic::Flags];
        let board = self.board_mut(at);
        if topic == Topic::Updates {
            board.updated_at = Some(now);
            board.needs_reboot |= board.on_card[topic] < kernel;
        } else if topic == Topic::Settings {
            board.on_card[Topic::Flags] = flags;
            baseline::observe(&mut board.baseline, &setting_digests(version), |_| true);
        } else if topic == Topic::K3s {
            board.replace_k3s(version);
        }
        board.on_card[topic] = version;

        if let Some(Defect::StopsPods(delay)) = defect
            && is_new
        {
            self.stop_pods(at, change, delay);
        }
        Ok(())
    }

    fn encrypt(&mut self, at: usize, step: EncryptStep) -> JobResult {
        let key_file = match step {
            EncryptStep::Enable => KEY_FILE,
            EncryptStep::RotateKeys => KEY,
            EncryptStep::Encrypt if self.boards[at].in_k3s[Topic::Encryption] == KEY => {
                self.store.has_plain_secrets = false;
                return Ok(());
            }
            EncryptStep::Encrypt => return Err("the Secrets could not be rewritten"),
            EncryptStep::Disable | EncryptStep::Decrypt => unreachable!("no script decrypts"),
        };

        self.store.encrypts = true;
        self.store.wanted.raise(Topic::Encryption, key_file);
        self.board_mut(at).in_k3s.raise(Topic::Encryption, key_file);
        Ok(())
    }

    pub(super) fn abort_job(&mut self, at: usize) {
        self.end_job(at, Err("the job was aborted"));
        self.notes.failures.clear();
    }

    fn end_job(&mut self, at: usize, result: JobResult) {
        let board = self.board_mut(at);
        let Some(job) = board.job.take() else { return };
        board.reports_hang_at = None;

        let uses_apt =
            job.change.is_some_and(|it| matches!(it.topic, Topic::Updates | Topic::Package));
        let outcome = match result {
            Ok(()) if uses_apt && board.needs_reboot => JobOutcome::NeedsReboot,
            Ok(()) => JobOutcome::Done,
            Err(why) => JobOutcome::Failed(why.to_owned()),
        };
        board.last_job =
            Some(JobState { id: job.id, activity: String::new(), outcome: Some(outcome) });

        let has_installed_nothing =
            result.is_ok() && !job.is_new && job.change.is_some_and(|it| it.topic.is_software());
        let has_failed_before_change =
            result.is_err() && matches!(job.task, JobTask::Act(_)) && job.change.is_none();
        let is_unchanged = has_installed_nothing || has_failed_before_change;
        board.unchanged_job = if is_unchanged { Some(job.id) } else { None };

        if result.is_err() {
            if let JobTask::Act(action) = job.task {
                board.last_failure =
                    Some(JobFailure { job: job.id, action, has_changed: job.change.is_some() });
            }
            self.check_failure_is_quiet(job.id);
        } else if let Some(change) = job.change {
            self.store.installed[change.topic] = change.version;
            self.notes.completed.insert(change.topic);
            self.notes.failures.clear();
        }
        self.schedule_check(at);
    }
}

const fn restarts_k3s(topic: Topic) -> bool {
    !matches!(topic, Topic::Updates | Topic::Package | Topic::Encryption)
}
