//! The true state of a simulated board.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use super::script::{BoardPart, Seconds, Topic};
use crate::boards::K3sState;
use crate::k3s_history::K3sHistory;
use crate::rollout::record::check::{Baseline, PodCheckState};
use crate::rollout::record::upgrade::Upgrade;
use crate::rollout::{JobFailure, JobState, JobTask, RolloutAction};
use k3s_server_k3s::release::K3sVersion;
use k3s_server_k3s::shared_settings::shared_values::SettingDigests;

pub(super) const NEVER: Seconds = Seconds::MAX;

/// The versions of [`Topic::Encryption`]: K3s' key file without a key, and with one.
pub(super) const KEY_FILE: u64 = 1;
pub(super) const KEY: u64 = 2;

/// The distance between two minor versions of [`Topic::K3s`]. 3602 stands for 1.36.2.
pub(super) const MINOR: u64 = 100;

/// A number for each topic, which grows with every new version.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Versions([u64; Topic::ALL.len()]);

impl Versions {
    pub(super) fn of_first_day() -> Self {
        let mut versions = Self::default();
        versions[Topic::K3s] = 36 * MINOR;
        versions
    }

    pub(super) fn raise(&mut self, topic: Topic, version: u64) {
        self[topic] = self[topic].max(version);
    }
}

impl Index<Topic> for Versions {
    type Output = u64;

    fn index(&self, topic: Topic) -> &u64 {
        &self.0[topic as usize]
    }
}

impl IndexMut<Topic> for Versions {
    fn index_mut(&mut self, topic: Topic) -> &mut u64 {
        &mut self.0[topic as usize]
    }
}

pub(super) fn setting_digests(version: u64) -> SettingDigests {
    [("kubelet-arg".to_owned(), version.to_string())].into()
}

pub(super) fn k3s_release(version: u64) -> K3sVersion {
    format!("v1.{}.{}+k3s1", version / MINOR, version % MINOR).parse().unwrap()
}

pub(super) fn k3s_number(release: &str) -> u64 {
    let parts: Vec<_> = release.split(['.', '+']).collect();
    parts[1].parse::<u64>().unwrap() * MINOR + parts[2].parse::<u64>().unwrap()
}

/// Returns whether Kubernetes allows this change of version.
pub(super) const fn is_allowed_k3s_change(from: u64, to: u64) -> bool {
    to / MINOR == from / MINOR || to / MINOR == from / MINOR + 1
}

pub(super) const fn topic_of(action: &RolloutAction) -> Topic {
    match action {
        RolloutAction::RestartK3s => Topic::Restart,
        RolloutAction::Reboot => Topic::Reboot,
        RolloutAction::RenewCertificates => Topic::Certificates,
        RolloutAction::ApplyFlags => Topic::Flags,
        RolloutAction::ApplySettings => Topic::Settings,
        RolloutAction::ApplyToken => Topic::Token,
        RolloutAction::SecretsEncrypt(_) => Topic::Encryption,
        RolloutAction::Upgrade(Upgrade::Updates) => Topic::Updates,
        RolloutAction::Upgrade(Upgrade::Packages(_)) => Topic::Package,
        RolloutAction::Upgrade(Upgrade::K3s(..)) => Topic::K3s,
    }
}

/// One version of one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Change {
    pub(super) topic: Topic,
    pub(super) version: u64,
}

#[derive(Clone, Debug)]
pub(super) struct RunningJob {
    pub(super) id: u64,
    pub(super) task: JobTask,
    /// The change that the job makes. It is `None` for a drain, an uncordon and a job that fails
    /// before it changes anything.
    pub(super) change: Option<Change>,
    pub(super) ends_at: Seconds,
    /// What worked before the job, if it is checked.
    pub(super) before: Option<Baseline>,
    /// Whether the board lacked the job's version.
    pub(super) is_new: bool,
    /// Whether K3s worked before the job.
    pub(super) has_served: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobFault {
    Fails,
    Hangs,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Board {
    pub(super) name: String,
    pub(super) is_worker: bool,
    /// Whether the server was removed, or the worker's Node was deleted.
    pub(super) is_removed: bool,
    /// Whether a restore has removed the server, which joins again at its next start.
    pub(super) rejoins: bool,

    pub(super) off_until: Option<Seconds>,
    pub(super) booted_at: Seconds,
    /// The time at which a bad change will stop the board.
    pub(super) dies: Option<(Seconds, Change)>,

    pub(super) on_card: Versions,
    pub(super) updated_at: Option<Seconds>,
    pub(super) needs_reboot: bool,
    /// The restart, reboot or renewal of certificates that is due.
    pub(super) due: BTreeSet<Topic>,

    pub(super) k3s: K3sState,
    /// The versions with which K3s was started.
    pub(super) in_k3s: Versions,
    /// The topic whose bad version keeps K3s from starting.
    pub(super) broken_by: Option<Topic>,
    pub(super) is_cordoned: bool,
    pub(super) is_drained: bool,

    pub(super) job: Option<RunningJob>,
    /// The time at which the daemon will report the running job as hung.
    pub(super) reports_hang_at: Option<Seconds>,
    pub(super) last_job: Option<JobState>,
    pub(super) last_failure: Option<JobFailure>,
    pub(super) next_job_fault: Option<JobFault>,
    pub(super) unchanged_job: Option<u64>,

    pub(super) pod_fault: Option<PodFault>,
    /// The part that the installed updates break, from the time at which they need no reboot.
    pub(super) broken_part: Option<BoardPart>,
    /// The end of a crash of this board's add-on, which no change has caused.
    pub(super) add_on_crashes_until: Seconds,
    pub(super) failing_queries: u64,
    pub(super) check: PodCheckState,
    /// The next repetition of the check that may have another result.
    pub(super) repeats_check_at: Option<Seconds>,

    pub(super) k3s_history: K3sHistory,
    pub(super) baseline: SettingDigests,
    pub(super) choices: Choices,
}

/// A change after which no new pod starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct PodFault {
    pub(super) change: Change,
    pub(super) delay: Seconds,
    /// The time at which the fault begins, or `None` until the board has rebooted.
    pub(super) begins_at: Option<Seconds>,
}

/// The operator's last actions on a board, which only the checks read.
#[derive(Clone, Debug, Default)]
pub(super) struct Choices {
    /// Whether the operator has chosen the board's settings since the last apply.
    pub(super) has_own_settings: bool,
    /// The release of K3s from which the board has gone back.
    pub(super) left_k3s: Option<u64>,
    /// Whether the operator has rebooted the board, because its drain was refused.
    pub(super) is_rebooted: bool,
}

impl Board {
    pub(super) fn new(name: String, is_worker: bool, versions: Versions) -> Self {
        Self {
            name,
            is_worker,
            on_card: versions,
            in_k3s: versions,
            k3s: K3sState::Ready,
            baseline: setting_digests(versions[Topic::Settings]),
            ..Self::default()
        }
    }

    pub(super) const fn is_on(&self) -> bool {
        self.off_until.is_none()
    }

    pub(super) fn is_dead(&self) -> bool {
        self.off_until == Some(NEVER)
    }

    pub(super) fn serves(&self) -> bool {
        self.is_on() && self.k3s == K3sState::Ready
    }

    pub(super) fn starts_pods(&self, now: Seconds) -> bool {
        let fault_begins = self.pod_fault.and_then(|fault| fault.begins_at);
        self.serves() && fault_begins.is_none_or(|time| now < time)
    }

    pub(super) fn has_broken(&self, part: BoardPart) -> bool {
        self.broken_part == Some(part) && !self.needs_reboot
    }

    pub(super) fn replace_k3s(&mut self, version: u64) {
        let present = self.on_card[Topic::K3s];
        self.k3s_history.note(k3s_release(present));
        if version != present {
            self.choices.left_k3s = if version < present { Some(present) } else { None };
        }
        self.on_card[Topic::K3s] = version;
    }

    pub(super) fn hangs(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.ends_at == NEVER)
    }

    pub(super) fn is_working(&self) -> bool {
        self.is_on() && self.job.is_some() && !self.hangs()
    }

    pub(super) fn job_topic(&self) -> Option<Topic> {
        Some(self.job.as_ref()?.change?.topic)
    }

    /// Returns the next time at which the board changes by itself.
    pub(super) fn next_timer(&self) -> Seconds {
        if let Some(until) = self.off_until {
            return until;
        }

        let job_ends = self.job.as_ref().map_or(NEVER, |job| job.ends_at);
        let dies = self.dies.map_or(NEVER, |(time, _)| time);
        let check = if self.job.is_none() { self.repeats_check_at } else { None };
        job_ends.min(dies).min(check.unwrap_or(NEVER)).min(self.reports_hang_at.unwrap_or(NEVER))
    }
}
