//! Tests of the catch-up, from the boards' reports to the rollout record and the conditions.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use super::*;
use crate::boards::K3sState;
use crate::boards::differences::{Difference, Lack, Resolution};
use crate::conditions::checks::missed_changes;
use crate::reconfigure::{plans, records};
use crate::rollout::leader::rules::missed_settings;
use crate::rollout::leader::sequencing::{self, OperatorRequest};
use crate::rollout::record::encryption_keys::EncryptionKeys;
use crate::rollout::record::settings::{BoardSettings, SettingsChange};
use crate::rollout::record::window::WindowState;
use crate::rollout::{
    BoardState, EncryptStep, PassScope, Rollout, RolloutAction, RolloutBoard, RolloutPlan,
    RolloutState, RolloutView,
};
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::shared_settings::entries::BoardEntries;
use k3s_server_k3s::shared_settings::shared_values::{self, K3sStart};
use k3s_server_k3s::shared_settings::three_way::AppliedFile;
use k3s_server_settings::config::{self, EnvVariables, MergedSettings};
use k3s_server_settings::critical_flags::{ClusterFlags, Flag, FlagValue};

const FIRST_DAY: &str = "kubelet-arg: [max-pods=100]";
const APPLIED: &str = "kubelet-arg: [max-pods=200]";

const LEADER: usize = 0;
const SERVER: usize = 1;
const WORKER: usize = 2;

fn merged(file: &str) -> MergedSettings {
    let layer = config::read_layer("config.yaml", file.as_bytes()).0;
    MergedSettings::merge(&[layer], &[], &EnvVariables::new())
}

/// Two servers and a worker, to which [`APPLIED`] was applied after [`FIRST_DAY`].
struct Cluster {
    desired: DesiredState,
    view: RolloutView,
    last: Rollout,
}

impl Cluster {
    fn new() -> Self {
        let mut file = AppliedFile::of(&merged(APPLIED));
        file.retire(&AppliedFile::of(&merged(FIRST_DAY)).outline());
        let desired = DesiredState {
            settings: SettingsChange { file: Some(file), ..SettingsChange::default() },
            token: Some("new".to_owned()),
            ..DesiredState::default()
        };

        let boards = [LEADER, SERVER, WORKER].map(|at| RolloutBoard {
            name: format!("pi-{}", at + 1),
            is_worker: at == WORKER,
            leads: at == LEADER,
            ..RolloutBoard::default()
        });
        let view =
            RolloutView { boards: boards.into(), history: Some(1), ..RolloutView::default() };
        let last =
            sequencing::begin(None, &view, &RolloutPlan::of("nothing", Vec::new()), 0).unwrap();

        let mut cluster = Self { desired, view, last };
        for at in [LEADER, SERVER, WORKER] {
            cluster.boot(at, APPLIED, "new");
        }
        cluster
    }

    fn boot(&mut self, at: usize, file: &str, token: &str) {
        let layer = config::read_layer("config.yaml", file.as_bytes()).0;
        let files = shared_values::digests(&shared_values::of(
            &merged(file),
            BoardRole::worker_if(at == WORKER),
        ));
        let token = Some(token.to_owned());
        let settings = BoardSettings {
            entries: Some(BoardEntries::of(
                &[layer],
                &merged(file),
                BoardRole::worker_if(at == WORKER),
            )),
            k3s: Some(K3sStart {
                given: files.clone(),
                token: token.clone(),
                ..K3sStart::default()
            }),
            edited: Some(BTreeSet::new()),
            files,
            token,
            ..BoardSettings::default()
        };
        self.view.boards[at].state = Some(BoardState {
            settings: Some(settings),
            k3s: K3sState::Ready,
            ..BoardState::default()
        });
    }

    fn edit(&mut self, at: usize, file: &str, key: &str) {
        self.boot(at, file, "new");
        self.settings(at).edited = Some([key.to_owned()].into());
    }

    fn add_to_file(&mut self, key: &str, value: &str) {
        self.desired.settings.file.as_mut().unwrap().set(key, vec![value.to_owned()]);
    }

    fn state(&mut self, at: usize) -> &mut BoardState {
        self.view.boards[at].state.as_mut().unwrap()
    }

    fn settings(&mut self, at: usize) -> &mut BoardSettings {
        self.state(at).settings.as_mut().unwrap()
    }

    fn set_keys(&mut self, at: usize, entries: &[&str]) {
        let entries = entries.iter().map(ToString::to_string).collect();
        self.state(at).facts.encryption_keys = Some(EncryptionKeys(entries));
    }

    fn begin(&mut self, action: RolloutAction) {
        let plan = RolloutPlan::one("a command", action, PassScope::All);
        self.last =
            sequencing::begin(Some(&self.last), &self.view, &plan, self.last.id + 100).unwrap();
    }

    fn finish(&mut self) {
        self.last.done = self.last.steps.len();
        self.last.state = RolloutState::Done;
    }

    fn run(&mut self, action: RolloutAction) {
        self.begin(action);
        self.finish();
    }

    fn cancel(&mut self) {
        self.last = sequencing::apply_request(Some(&self.last), OperatorRequest::Cancel).unwrap();
    }

    fn differences(&self) -> Vec<Difference> {
        differences(&self.desired, Some(&self.last), &self.view)
    }

    /// Lets the leader act, and returns the action of the catch-up that it has started.
    fn lead(&mut self) -> Option<RolloutAction> {
        if let Some(next) = newly_settled(&self.differences(), &self.last, &self.view) {
            self.last = next;
        }
        let catch_up = decide(&self.differences(), &self.last, &self.view)?;
        self.last = catch_up.begin(&self.last, &self.view, self.last.id + 100).unwrap();
        Some(catch_up.action)
    }

    /// Asserts that nothing starts by itself, and that the only condition prints this command.
    #[track_caller]
    fn assert_needs(&mut self, id: &str, command: &str) {
        assert_eq!(self.lead(), None);

        let findings = missed_changes::evaluate(&self.differences());
        let [finding] = &findings[..] else { panic!("expected one finding: {findings:?}") };
        assert_eq!(finding.kind.id(), id);
        assert!(finding.remedy.starts_with(&format!("run `k3s-server {command}")), "{finding:?}");
    }

    fn plan_of_encryption(&self) -> RolloutPlan {
        let mut flags = ClusterFlags::default();
        flags.set(Flag::SecretsEncryption, FlagValue::Switch(true), UNIX_EPOCH, "pi-1");
        plans::of_flag(Flag::SecretsEncryption, &flags, &self.view)
    }
}

#[test]
fn returning_worker_gets_the_token_and_then_the_settings_although_another_rollout_was_cancelled() {
    let mut cluster = Cluster::new();
    cluster.view.boards[WORKER].state = None;
    cluster.run(RolloutAction::ApplySettings);
    cluster.run(RolloutAction::ApplyToken);
    cluster.begin(RolloutAction::RestartK3s);
    cluster.cancel();

    cluster.boot(WORKER, FIRST_DAY, "old");
    cluster.state(WORKER).k3s = K3sState::Starting;
    assert_eq!(cluster.lead(), Some(RolloutAction::ApplyToken));

    cluster.finish();
    cluster.boot(WORKER, FIRST_DAY, "new");
    assert_eq!(cluster.lead(), Some(RolloutAction::ApplySettings));
}

#[test]
fn cancellation_outlasts_later_rollouts_until_all_boards_agree() {
    let mut cluster = Cluster::new();
    cluster.view.boards[WORKER].state = None;
    cluster.begin(RolloutAction::ApplySettings);
    cluster.cancel();
    cluster.run(RolloutAction::ApplyFlags);
    assert_eq!(cluster.lead(), None);

    cluster.boot(WORKER, FIRST_DAY, "new");
    cluster.assert_needs("settings-outdated", "config apply");

    cluster.boot(WORKER, APPLIED, "new");
    assert_eq!(cluster.lead(), None);
    cluster.boot(SERVER, FIRST_DAY, "new");
    assert_eq!(cluster.lead(), Some(RolloutAction::ApplySettings));
}

#[test]
fn k3s_that_still_accepts_the_old_token_is_reported_during_the_rollout_and_after_a_cancellation() {
    let mut cluster = Cluster::new();
    cluster.settings(SERVER).k3s.as_mut().unwrap().token = Some("old".to_owned());
    cluster.begin(RolloutAction::ApplyToken);
    assert_eq!(cluster.differences()[0].resolution, Resolution::Rollout);

    cluster.cancel();
    cluster.assert_needs("token-outdated", "token --show");
}

#[test]
fn own_value_is_no_difference_and_an_edit_by_hand_is_not_overwritten() {
    let mut cluster = Cluster::new();
    cluster.boot(WORKER, "kubelet-arg: [max-pods=7, v=2]", "new");
    assert_eq!(cluster.differences(), []);

    cluster.boot(WORKER, FIRST_DAY, "new");
    cluster.settings(WORKER).edited = Some(["kubelet-arg".to_owned()].into());
    cluster.assert_needs("settings-outdated", "config apply");
}

#[test]
fn catch_up_that_was_cancelled_has_failed_or_has_not_helped_is_not_repeated() {
    let fail = |cluster: &mut Cluster| cluster.last.state = RolloutState::Stopped(String::new());

    for end in [Cluster::cancel, Cluster::finish, fail] {
        let mut cluster = Cluster::new();
        cluster.boot(WORKER, FIRST_DAY, "new");
        assert_eq!(cluster.lead(), Some(RolloutAction::ApplySettings));

        end(&mut cluster);
        cluster.assert_needs("settings-outdated", "config apply");
    }
}

#[test]
fn records_from_a_backup_overwrite_no_file() {
    let mut cluster = Cluster::new();
    cluster.run(RolloutAction::ApplySettings);
    cluster.view.history = Some(2);
    cluster.boot(SERVER, FIRST_DAY, "new");

    cluster.assert_needs("settings-outdated", "config apply");
}

#[test]
fn only_the_last_api_server_waits_for_the_window() {
    let mut cluster = Cluster::new();
    cluster.boot(LEADER, FIRST_DAY, "new");
    cluster.state(LEADER).window = Some(WindowState::Closed);
    assert!(decide(&cluster.differences(), &cluster.last, &cluster.view).is_some());

    cluster.state(SERVER).k3s = K3sState::default();
    assert_eq!(cluster.lead(), None);

    cluster.state(LEADER).window = Some(WindowState::Open);
    assert_eq!(cluster.lead(), Some(RolloutAction::ApplySettings));
}

#[test]
fn critical_flag_reaches_the_file_of_a_server_and_the_k3s_of_a_worker() {
    let file = format!("{APPLIED}\nflannel-backend: host-gw");
    let mut cluster = Cluster::new();
    cluster.settings(WORKER).fetched_flags = cluster.view.flags_for_workers();

    // `flags set` has changed the record, and has not started its rollout yet.
    cluster.desired.recorded.insert("flannel-backend".to_owned(), vec!["host-gw".to_owned()]);
    assert_eq!(cluster.lead(), None);

    cluster.boot(LEADER, &file, "new");
    assert_eq!(cluster.lead(), Some(RolloutAction::ApplyFlags));

    cluster.finish();
    cluster.boot(SERVER, &file, "new");
    assert_eq!(cluster.lead(), Some(RolloutAction::RestartK3s));

    cluster.cancel();
    cluster.assert_needs("worker-flags-outdated", "restart pi-3");
}

#[test]
fn interrupted_encryption_is_reported_and_continues_where_it_was() {
    let mut cluster = Cluster::new();
    cluster.desired.encrypts = true;
    cluster.set_keys(LEADER, &["identity"]);
    cluster.set_keys(SERVER, &["identity"]);
    cluster.assert_needs("encryption-unfinished", "flags set secrets-encryption true");
    assert!(plans::may_replace_a_key(&cluster.plan_of_encryption(), &cluster.view));

    cluster.set_keys(LEADER, &["aescbc:key", "identity"]);
    assert_eq!(cluster.differences()[0].lack, Lack::EncryptionKey);
    let first = cluster.plan_of_encryption().passes.remove(0);
    assert_eq!(first.action, RolloutAction::RestartK3s);
    assert_eq!(first.on, PassScope::Boards(vec!["pi-2".to_owned()]));

    let turning_off =
        plans::of_flag(Flag::SecretsEncryption, &ClusterFlags::default(), &cluster.view);
    assert_eq!(turning_off.passes[0].on, PassScope::Boards(vec!["pi-1".to_owned()]));

    cluster.set_keys(SERVER, &["aescbc:key", "identity"]);
    assert_eq!(cluster.differences(), []);

    cluster.set_keys(LEADER, &["identity", "aescbc:key"]);
    let first = cluster.plan_of_encryption().passes.remove(0);
    assert_eq!(first.action, RolloutAction::SecretsEncrypt(EncryptStep::Enable));
    assert_eq!(first.on, PassScope::Boards(vec!["pi-1".to_owned()]));
}

#[test]
fn cancelled_job_leaves_the_records_only_to_a_correction() {
    let mut cluster = Cluster::new();
    cluster.begin(RolloutAction::ApplySettings);
    cluster.last.last_job += 1;
    let job = cluster.last.last_job;
    cluster.cancel();
    assert!(!records::supersedes(&cluster.last, job));

    cluster.run(RolloutAction::RestartK3s);
    assert!(!records::supersedes(&cluster.last, job));

    cluster.begin(RolloutAction::ApplySettings);
    assert!(records::supersedes(&cluster.last, job));
}

#[test]
fn flags_are_recorded_early_only_while_a_running_apply_lacks_a_server() {
    let mut cluster = Cluster::new();
    cluster.begin(RolloutAction::ApplySettings);
    cluster.view.boards[WORKER].state = None;
    assert!(!records::are_needed_early(&cluster.last, &cluster.view));

    cluster.view.boards[SERVER].state = None;
    assert!(records::are_needed_early(&cluster.last, &cluster.view));

    cluster.cancel();
    assert!(!records::are_needed_early(&cluster.last, &cluster.view));
}

#[test]
fn new_card_gets_what_the_servers_have_and_no_line_that_was_deleted_by_hand() {
    let mut cluster = Cluster::new();
    cluster.add_to_file("auto-upgrade", "Sun 03:00 UTC");
    cluster.edit(LEADER, APPLIED, "auto-upgrade");
    assert_eq!(cluster.lead(), None);
    assert!(cluster.differences().iter().all(|it| it.resolution == Resolution::HandEdit));

    cluster.boot(SERVER, FIRST_DAY, "new");
    assert_eq!(cluster.lead(), Some(RolloutAction::ApplySettings));
    let Cluster { desired, view, last } = &cluster;
    let change = missed_settings::change_for(&desired.settings, &view.boards[SERVER], last, view);
    assert_eq!(change.file.unwrap().order, ["kubelet-arg"]);
}

#[test]
fn value_that_the_servers_have_replaced_by_hand_is_not_copied() {
    let mut cluster = Cluster::new();
    for server in [LEADER, SERVER] {
        cluster.edit(server, "kubelet-arg: [max-pods=300]", "kubelet-arg");
    }

    cluster.boot(WORKER, FIRST_DAY, "new");
    cluster.assert_needs("settings-outdated", "config apply");
}

#[test]
fn list_of_servers_is_copied_only_over_an_earlier_one() {
    for (on_card, expected) in [("old", Some(RolloutAction::ApplySettings)), ("a, b", None)] {
        let mut cluster = Cluster::new();
        cluster.add_to_file("cluster-servers", "a");
        let earlier = vec![shared_values::digest(&["old".to_owned()])];
        cluster.desired.settings.replaced.insert("cluster-servers".to_owned(), earlier);

        for (at, list) in [(LEADER, "a"), (SERVER, on_card), (WORKER, "a")] {
            cluster.boot(at, &format!("{APPLIED}\ncluster-servers: [{list}]"), "new");
        }
        assert_eq!(cluster.lead(), expected, "{on_card}");
    }
}

#[test]
fn missed_apply_replaces_an_earlier_edit_and_not_a_later_one() {
    for (at_return, expected) in [(FIRST_DAY, Some(RolloutAction::ApplySettings)), ("", None)] {
        let mut cluster = Cluster::new();
        cluster.edit(WORKER, FIRST_DAY, "kubelet-arg");
        assert_eq!(cluster.lead(), None);

        cluster.view.boards[WORKER].state = None;
        cluster.run(RolloutAction::ApplySettings);
        missed_settings::overrule_edits(&mut cluster.last, &cluster.view);

        cluster.edit(WORKER, at_return, "kubelet-arg");
        assert_eq!(cluster.lead(), expected);
    }
}
