//! Translates the simulated boards into the reports and records that the product's decisions read.

use std::sync::LazyLock;

use super::board::{Board, KEY, KEY_FILE, Versions, k3s_release, setting_digests};
use super::script::{Topic, VERSIONS_MAX, WINDOW};
use super::world::{World, WrongRule};
use crate::boards::ReportedBoard;
use crate::boards::config_report::{FileReport, UnappliedSetting};
use crate::boards::differences::Difference;
use crate::conditions::{Finding, examples};
use crate::k3s_history::K3sHistory;
use crate::k3s_version::InstalledK3s;
use crate::reconfigure::catch_up::{self, DesiredState};
use crate::rollout::record::baseline;
use crate::rollout::record::encryption_keys::{EncryptionKeys, IDENTITY};
use crate::rollout::record::settings::BoardSettings;
use crate::rollout::record::window::OverdueUpgrades;
use crate::rollout::{BoardState, JobState, RolloutBoard, RootFacts, WindowState};
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::shared_settings::entries::BoardEntries;
use k3s_server_k3s::shared_settings::shared_values::{K3sStart, SettingDigests, digest};
use k3s_server_k3s::shared_settings::three_way::AppliedFile;
use k3s_server_raft::Member;
use k3s_server_settings::config::{self, EnvVariables, MergedSettings, UpgradeWindow};
use k3s_server_settings::critical_flags::Flag;

/// The critical flag that the operator changes. Workers fetch it from a server.
pub(super) const FLAG: Flag = Flag::SystemDefaultRegistry;

pub(super) static UPGRADE_WINDOW: LazyLock<UpgradeWindow> =
    LazyLock::new(|| UpgradeWindow::parse(WINDOW).unwrap());

/// The settings of each version. They are parsed only once, because that takes longer than a run.
static SETTINGS: LazyLock<Vec<ParsedSettings>> = LazyLock::new(parse_settings);

struct ParsedSettings {
    file: AppliedFile,
    entries: BoardEntries,
    flags: SettingDigests,
}

fn parse_settings() -> Vec<ParsedSettings> {
    let mut versions: Vec<ParsedSettings> = Vec::new();

    for version in 0..=VERSIONS_MAX {
        let text = format!("kubelet-arg: [max-pods={}]", 100 + version);
        let layers = [config::read_layer("config.yaml", text.as_bytes()).0];
        let merged = MergedSettings::merge(&layers, &[], &EnvVariables::new());

        let mut file = AppliedFile::of(&merged);
        for earlier in &versions {
            file.retire(&earlier.file.outline());
        }

        let flags = [(FLAG.name().to_owned(), digest(&[version.to_string()]).unwrap())].into();
        versions.push(ParsedSettings {
            file,
            entries: BoardEntries::of(&layers, &merged, BoardRole::Server),
            flags,
        });
    }

    versions
}

fn parsed(versions: &Versions, topic: Topic) -> &'static ParsedSettings {
    &SETTINGS[usize::try_from(versions[topic]).unwrap()]
}

fn settings_of(board: &Board) -> BoardSettings {
    let digests = setting_digests(board.on_card[Topic::Settings]);
    let mut k3s =
        K3sStart { token: Some(board.in_k3s[Topic::Token].to_string()), ..K3sStart::default() };
    let mut settings = BoardSettings {
        entries: Some(parsed(&board.on_card, Topic::Settings).entries.clone()),
        token: Some(board.on_card[Topic::Token].to_string()),
        edited: Some(baseline::differing_keys(&board.baseline, &digests)),
        configures_k3s: true,
        ..BoardSettings::default()
    };

    let flags_in_k3s = parsed(&board.in_k3s, Topic::Flags).flags.clone();
    if board.is_worker {
        settings.fetched_flags = Some(flags_in_k3s);
    } else {
        settings.files = parsed(&board.on_card, Topic::Flags).flags.clone();
        k3s.given = flags_in_k3s;
    }
    settings.files.extend(digests);

    BoardSettings { k3s: Some(k3s), ..settings }
}

fn facts_of(board: &Board, history: &K3sHistory) -> RootFacts {
    let release = k3s_release(board.on_card[Topic::K3s]);
    let keys = match board.in_k3s[Topic::Encryption] {
        KEY => vec!["aescbc:key".to_owned(), IDENTITY.to_owned()],
        KEY_FILE => vec![IDENTITY.to_owned()],
        _ => Vec::new(),
    };

    RootFacts {
        node: board.name.parse().ok(),
        k3s: Some(release),
        withdrawn_k3s: history.withdrawn(release),
        boot: Some(board.booted_at.to_string()),
        pod_check: Some(board.check.clone()),
        unchanged_job: board.unchanged_job,
        updated: board.updated_at.map(u64::cast_signed),
        failure: board.last_failure.clone(),
        encryption_keys: Some(EncryptionKeys(keys)),
        ..RootFacts::default()
    }
}

impl World {
    pub(super) fn k3s_history(&self, board: &Board) -> K3sHistory {
        if self.wrong_rule == Some(WrongRule::ForgetsDowngrades) {
            return K3sHistory::default();
        }
        board.k3s_history.clone()
    }

    fn state_of(&self, board: &Board) -> BoardState {
        let job = match &board.job {
            Some(job) => {
                Some(JobState { id: job.id, activity: job.task.to_string(), outcome: None })
            }
            None => board.last_job.clone(),
        };
        let window = if self.is_window_open() { WindowState::Open } else { WindowState::Closed };

        BoardState {
            k3s: board.k3s,
            settings: Some(settings_of(board)),
            facts: facts_of(board, &self.k3s_history(board)),
            job,
            is_job_hung: board.hangs() && board.reports_hang_at.is_none(),
            window: if self.has_window { Some(window) } else { None },
            wants_renewal: board.serves() && board.due.contains(&Topic::Certificates),
            ..BoardState::default()
        }
    }

    fn is_listed(&self, board: &Board) -> bool {
        if board.is_worker {
            return self.store.workers.keys.contains_key(&board.name);
        }

        let is_overlooked =
            self.wrong_rule == Some(WrongRule::OverlooksAbsentServers) && !board.is_on();
        !board.is_removed && !is_overlooked
    }

    /// Updates the reports of the boards that have changed.
    pub(super) fn refresh_boards(&mut self) {
        while let Some(at) = self.changed_boards.pop_first() {
            let board = &self.boards[at];
            self.view.boards.retain(|listed| listed.name != board.name);
            if !self.is_listed(board) {
                continue;
            }

            let report = RolloutBoard {
                name: board.name.clone(),
                is_worker: board.is_worker,
                leads: at == self.leading_board,
                state: if board.is_on() { Some(self.state_of(board)) } else { None },
                known_job: self.current_job(),
                ..RolloutBoard::default()
            };
            let position = self.view.boards.partition_point(|listed| listed.name < board.name);
            self.view.boards.insert(position, report);
        }
    }

    fn current_job(&self) -> Option<u64> {
        Some(self.store.rollout.as_ref()?.job.as_ref()?.id)
    }

    /// Updates the servers' copies of the rollout record.
    pub(super) fn refresh_record(&mut self) {
        let record = self.store.rollout.as_ref();
        self.view.history = Some(self.history);
        self.view.backlog = record.map(|rollout| rollout.backlog.clone()).unwrap_or_default();
        self.view.rollout = record.filter(|rollout| !rollout.is_over()).cloned();

        let job = self.current_job();
        for board in &mut self.view.boards {
            board.known_job = job;
        }
    }

    /// Returns the differences that the product derives from the reports.
    pub(super) fn reported_differences(&self) -> Vec<Difference> {
        if self.wrong_rule == Some(WrongRule::ForgetsMissedChanges) {
            return Vec::new();
        }

        let wanted = &self.store.wanted;
        let mut desired = DesiredState {
            recorded: [(FLAG.name().to_owned(), vec![wanted[Topic::Flags].to_string()])].into(),
            token: Some(wanted[Topic::Token].to_string()),
            encrypts: self.store.encrypts,
            has_plain_secrets: self.store.has_plain_secrets,
            ..DesiredState::default()
        };
        if wanted[Topic::Settings] > 0 {
            desired.settings.file = Some(parsed(wanted, Topic::Settings).file.clone());
        }

        if self.wrong_rule == Some(WrongRule::TrustsAppliedFile) {
            let mut view = self.view.clone();
            view.boards[0].state = Some(self.state_of(&Board::new(String::new(), false, *wanted)));
            return catch_up::differences(&desired, self.store.rollout.as_ref(), &view);
        }
        catch_up::differences(&desired, self.store.rollout.as_ref(), &self.view)
    }

    fn server_report(&self, server: &Board, overdue: &OverdueUpgrades) -> ReportedBoard {
        let mut file = FileReport::default();
        if server.is_on() && server.on_card[Topic::Flags] != self.store.wanted[Topic::Flags] {
            file.unapplied.push(UnappliedSetting {
                key: FLAG.name().to_owned(),
                is_old: true,
                ..UnappliedSetting::default()
            });
        }

        ReportedBoard::new(Member { name: server.name.clone(), ..Member::default() }, false)
            .with(&InstalledK3s { k3s: Some(k3s_release(server.on_card[Topic::K3s])) })
            .with(&file)
            .with(overdue)
    }

    /// Returns the conditions that `status` shows about rollouts and their results.
    pub(super) fn conditions(&mut self) -> Vec<Finding> {
        self.refresh_boards();
        let nodes = self.store.workers.nodes.iter();
        self.view.worker_versions =
            nodes.filter_map(|(name, node)| Some((name.clone(), node.k3s?))).collect();

        let boards = self.store.update_log.overdue(&UPGRADE_WINDOW, &self.view, self.wall());
        let overdue = OverdueUpgrades { boards, ..OverdueUpgrades::default() };
        let reports: Vec<_> =
            self.servers().map(|server| self.server_report(server, &overdue)).collect();
        let findings =
            examples::rollout_findings(&reports, &self.view, &self.reported_differences());

        // Of several findings with one kind and board, only the first becomes a condition.
        let mut shown: Vec<Finding> = Vec::new();
        for finding in findings {
            if !shown.iter().any(|first| first.kind == finding.kind && first.board == finding.board)
            {
                self.log(format_args!("{}: {}", finding.kind.id(), finding.sentence));
                shown.push(finding);
            }
        }
        shown
    }
}
