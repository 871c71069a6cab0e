//! Tests the rollout decisions against hand-built node states.

use super::*;
use crate::rollout::record::action::NodeName;
use crate::rollout::record::job::{BoardState, JobState, RootFacts};
use crate::rollout::record::plan::RolloutPass;
use k3s_server_base::fix_steps::Fixable as _;

const STEP_TIMEOUT: Duration = Duration::from_mins(10);

/// A rollout in a cluster with the servers `a` (the leader), `b` and `c`, and the worker `w`.
struct Scenario {
    view: RolloutView,
    rollout: Rollout,
}

fn boards() -> RolloutView {
    let board = |name: &str| {
        let facts = RootFacts { node: name.parse().ok(), ..RootFacts::default() };
        let state = Some(BoardState { k3s: K3sState::Ready, facts, ..BoardState::default() });
        let (is_worker, leads) = (name == "w", name == "a");
        RolloutBoard { name: name.to_owned(), is_worker, leads, state, ..RolloutBoard::default() }
    };
    RolloutView {
        boards: ["a", "b", "c", "w"].map(board).into(),
        history: Some(1),
        ..RolloutView::default()
    }
}

impl Scenario {
    fn of(action: RolloutAction) -> Self {
        let view = boards();
        let rollout =
            begin(None, &view, &RolloutPlan::one("test", action, PassScope::All), 7).unwrap();
        let mut scenario = Self { view, rollout };
        scenario.settle();
        scenario
    }

    fn board(&mut self, name: &str) -> &mut RolloutBoard {
        self.view.boards.iter_mut().find(|board| board.name == name).unwrap()
    }

    fn come_back(&mut self, name: &str) {
        self.board(name).state = boards().state(name).cloned();
    }

    /// Advances the record until it stops changing, and lets all servers learn of it.
    fn settle(&mut self) {
        while let Some(next) =
            step(&self.rollout, &self.view, &WaitTimes::default(), &Timeouts::new(STEP_TIMEOUT))
        {
            self.rollout = next;
        }
        let known_job = self.rollout.job.as_ref().map(|job| job.id);
        self.view.boards.iter_mut().for_each(|board| board.known_job = known_job);
    }

    fn wait(&mut self, time: Duration) {
        let (mut stopwatch, began) = (Stopwatch::default(), Instant::now());
        stopwatch.read(&self.rollout, 1, &self.view, began);
        let waited = stopwatch.read(&self.rollout, 1, &self.view, began + time);
        if let Some(next) = step(&self.rollout, &self.view, &waited, &Timeouts::new(STEP_TIMEOUT)) {
            self.rollout = next;
        }
        self.settle();
    }

    fn request(&mut self, request: OperatorRequest) {
        self.rollout = apply_request(Some(&self.rollout), request).unwrap();
        self.settle();
    }

    /// Returns the job that may start now, and asserts that there is at most one.
    fn due(&self) -> Option<RolloutJob> {
        let mut all =
            self.view.boards.iter().filter_map(|one| due(&self.rollout, &self.view, &one.name));
        let first = all.next().cloned();
        assert_eq!(all.next(), None, "in addition to {first:?}");
        first
    }

    /// Lets the node with the due job report `outcome`, and returns a description of that job.
    fn report(&mut self, outcome: Option<JobOutcome>) -> String {
        let job = self.due().unwrap_or_else(|| panic!("nothing is due: {:?}", self.rollout));
        let state = JobState { id: job.id, activity: job.task.to_string(), outcome };
        self.board(&job.board).state.as_mut().unwrap().job = Some(state);
        self.settle();
        format!("{} {}", job.board, job.task)
    }

    fn succeed(&mut self) -> String {
        self.report(Some(JobOutcome::Done))
    }

    fn rest(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.due().map(|_| self.succeed())).collect()
    }

    fn stopped(&self) -> &str {
        let RolloutState::Stopped(why) = &self.rollout.state else { panic!("{:?}", self.rollout) };
        why
    }
}

#[test]
fn passes_go_through_followers_then_the_leader_then_workers() {
    let pass = |on| RolloutPass { action: RolloutAction::RestartK3s, on };
    let named = PassScope::Boards(vec!["w".into(), "c".into(), "c".into()]);
    let scopes =
        [PassScope::OneServer, PassScope::All, PassScope::Servers, PassScope::Workers, named];
    let plan = RolloutPlan::of("test", scopes.map(pass).into());

    let order = |view: &RolloutView| -> String {
        begin(None, view, &plan, 7).unwrap().steps.into_iter().map(|step| step.board).collect()
    };

    assert_eq!(order(&boards()), ["b", "bcaw", "bca", "w", "cw"].concat());
    let mut view = boards();
    view.boards[2].state.as_mut().unwrap().k3s = K3sState::Down;
    assert_eq!(
        order(&view),
        ["b", "cbaw", "cba", "w", "cw"].concat(),
        "c goes first, because its step may repair it"
    );
}

#[test]
fn rollout_is_rejected_during_another_or_with_an_unknown_node() {
    let plan = |on| RolloutPlan::one("test", RolloutAction::Reboot, on);
    let refusal = |before: Option<&Rollout>, view: &RolloutView, on| {
        begin(before, view, &plan(on), 7).unwrap_err().to_string()
    };
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    scenario.request(OperatorRequest::Pause);
    assert!(
        refusal(Some(&scenario.rollout), &boards(), PassScope::All).contains("has not finished")
    );
    assert_eq!(
        refusal(None, &boards(), PassScope::Boards(vec!["x".into()])),
        "found no board \"x\", expected one of: a, b, c, w"
    );
}

#[test]
fn only_a_reboot_needs_a_drain_and_another_server_runs_it() {
    let mut scenario = Scenario::of(RolloutAction::RestartK3s);
    assert_eq!(scenario.succeed(), "b is restarting K3s");
    assert_eq!(scenario.report(Some(JobOutcome::NeedsReboot)), "c is restarting K3s");
    let rest = [
        "a is draining c",
        "c is rebooting",
        "a is uncordoning c",
        "a is restarting K3s",
        "w is restarting K3s",
    ];
    assert_eq!(scenario.rest(), rest);
    assert_eq!((&scenario.rollout.state, scenario.rollout.is_over()), (&RolloutState::Done, true));
}

#[test]
fn job_that_may_stop_the_datastore_needs_a_quorum_that_knows_of_it() {
    let faults: [fn(&mut RolloutBoard); 5] = [
        |board| board.state = None,
        |board| board.known_job = None,
        |board| board.unreachable_peer = Some("a".into()),
        |board| board.state.as_mut().unwrap().datastore_problem = Some("has no leader".into()),
        |board| {
            let job = JobState { id: 1, activity: "reboots".into(), outcome: None };
            board.state.as_mut().unwrap().job = Some(job);
        },
    ];
    for (at, fault) in faults.into_iter().enumerate() {
        let mut scenario = Scenario::of(RolloutAction::ApplyFlags);
        scenario.board("b").state.as_mut().unwrap().k3s = K3sState::Down;
        assert!(scenario.due().is_some(), "its own K3s may be down");
        fault(scenario.board("c"));
        assert_eq!(scenario.due(), None, "trouble {at}");
        scenario.wait(STEP_TIMEOUT * 100);
        assert_eq!(scenario.rollout.state, RolloutState::Running, "trouble {at}");
    }
}

#[test]
fn node_that_stays_down_stops_the_rollout_keeps_its_step_and_is_uncordoned() {
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    assert_eq!([scenario.succeed(), scenario.report(None)], ["a is draining b", "b is rebooting"]);
    scenario.board("b").state = None;
    scenario.wait(STEP_TIMEOUT / 2);
    assert_eq!((scenario.rollout.current_node(), scenario.due()), (Some("b"), None));

    scenario.wait(STEP_TIMEOUT);
    assert_eq!(scenario.stopped(), "b is not responding (timed out after 10 minutes)");
    assert_eq!(scenario.rest(), ["a is uncordoning b"]);
    scenario.request(OperatorRequest::Resume);
    assert_eq!((scenario.rollout.done, scenario.due()), (0, None));

    scenario.view.boards.retain(|board| board.name != "b");
    scenario.settle();
    assert_eq!((scenario.stopped(), scenario.due()), ("b is no longer a member", None));
    scenario.request(OperatorRequest::Resume);
    assert_eq!(scenario.succeed(), "a is draining c", "after `member remove`");
}

#[test]
fn failed_or_stuck_job_stops_the_rollout_and_resume_retries_a_failed_job() {
    let mut scenario = Scenario::of(RolloutAction::RestartK3s);
    scenario.report(Some(JobOutcome::Failed("no room".into())));
    assert_eq!((scenario.stopped(), scenario.due()), ("b: no room", None));
    scenario.request(OperatorRequest::Resume);
    assert_eq!(scenario.report(None), "b is restarting K3s");

    scenario.wait(STEP_TIMEOUT * 2);
    assert_eq!(scenario.rollout.state, RolloutState::Running);
    scenario.wait(Duration::from_hours(2));
    assert_eq!(scenario.stopped(), "b is restarting K3s (timed out after 120 minutes)");
}

#[test]
fn pause_finishes_the_step_but_cancel_finishes_only_delegated_jobs() {
    for (request, expected) in [
        (OperatorRequest::Pause, &["a is draining b", "b is rebooting", "a is uncordoning b"][..]),
        (OperatorRequest::Cancel, &["a is draining b", "a is uncordoning b"]),
    ] {
        let mut scenario = Scenario::of(RolloutAction::Reboot);
        scenario.request(request);
        assert_eq!(scenario.rest(), expected);
        assert_eq!(scenario.rollout.is_over(), request == OperatorRequest::Cancel);
    }
}

#[test]
fn drain_blocked_by_a_budget_stops_the_rollout_until_budgets_are_ignored() {
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    scenario.report(Some(JobOutcome::Failed("the budget web".to_owned())));
    assert_eq!(scenario.stopped(), "the job \"a is draining b\" failed: the budget web");
    assert_eq!(scenario.rest(), ["a is uncordoning b"]);
    for (request, ignores_budgets) in
        [(OperatorRequest::Resume, false), (OperatorRequest::ResumePastBudgets, true)]
    {
        scenario.request(request);
        assert_eq!(scenario.rollout.ignores_budgets, ignores_budgets);
    }
    assert_eq!(scenario.succeed(), "a is uncordoning b");
    assert!(wanted_delegated_job(&scenario.rollout).is_some());
    scenario.request(OperatorRequest::Cancel);
    assert_eq!(wanted_delegated_job(&scenario.rollout), None);
}

#[test]
fn node_that_fails_before_its_drain_stops_the_rollout() {
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    scenario.report(Some(JobOutcome::Failed("no API".to_owned())));
    scenario.rest();
    scenario.board("b").state = None;
    scenario.request(OperatorRequest::Resume);
    scenario.wait(STEP_TIMEOUT);
    assert_eq!(scenario.stopped(), "b is not responding (timed out after 10 minutes)");
}

#[test]
fn next_rollout_takes_over_the_cordon_of_a_cancelled_one() {
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    scenario.request(OperatorRequest::Cancel);
    let plan = RolloutPlan::one("next", RolloutAction::Reboot, PassScope::Workers);
    scenario.rollout = begin(Some(&scenario.rollout), &scenario.view, &plan, 100).unwrap();

    let rest = [
        "a is draining b",
        "a is uncordoning b",
        "a is draining w",
        "w is rebooting",
        "a is uncordoning w",
    ];
    assert_eq!(scenario.rest(), rest);
}

#[test]
fn failure_of_another_server_during_the_drain_postpones_the_reboot() {
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    scenario.board("c").state = None;
    assert_eq!(scenario.rest(), ["a is draining b"]);
    scenario.wait(STEP_TIMEOUT);
    assert_eq!(scenario.stopped(), "c is not responding (timed out after 10 minutes)");
    assert_eq!(scenario.rest(), ["a is uncordoning b"]);

    scenario.come_back("c");
    scenario.request(OperatorRequest::Resume);
    assert_eq!(scenario.rest()[..3], ["a is draining b", "b is rebooting", "a is uncordoning b"]);
}

#[test]
fn delegated_job_of_an_unreachable_server_moves_to_another() {
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    scenario.report(None);
    scenario.board("a").state = None;
    scenario.wait(Duration::from_mins(1));
    assert_eq!(scenario.rest(), ["c is uncordoning b"]);
}

#[test]
fn restored_record_starts_no_step_and_its_node_is_uncordoned() {
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    scenario.succeed();
    let backup = scenario.rollout.clone();
    assert_eq!([scenario.succeed(), scenario.succeed()], ["b is rebooting", "a is uncordoning b"]);

    scenario.come_back("b");
    (scenario.rollout, scenario.view.history) = (backup, Some(2));
    scenario
        .view
        .boards
        .iter_mut()
        .for_each(|board| board.known_job = Some(scenario.rollout.last_job));
    assert_eq!(scenario.due(), None);
    scenario.settle();

    assert_eq!(scenario.rest(), ["a is uncordoning b"]);
    assert_eq!(scenario.rollout.summary(), "test: 0 of 4 done, cancelled by a restore or a reset");
}

#[test]
fn task_with_an_unknown_action_or_invalid_node_name_does_not_parse() {
    assert!("pi-1.home".parse::<NodeName>().is_ok());
    for task in [r#"{"drain":"--all"}"#, r#"{"drain":"a b"}"#, r#"{"drain":""}"#, r#"{"act":"sh"}"#]
    {
        assert!(serde_json::from_str::<JobTask>(task).is_err(), "{task}");
    }
}

#[test]
fn stop_by_a_budget_or_a_removed_server_is_told_from_a_failed_board() {
    use crate::rollout::record::error::stopped_remedy;
    use k3s_server_k3s::node_sync::drain::DrainError;

    let failing = |why: String| {
        let mut scenario = Scenario::of(RolloutAction::Reboot);
        scenario.report(Some(JobOutcome::Failed(why)));
        scenario
    };
    let budget =
        DrainError::Budget { pod: "a/osd".into(), budget: "osd".into(), has_evicted: true };
    let mut removed = Scenario::of(RolloutAction::Reboot);
    removed.view.boards.retain(|board| board.name != "c");
    removed.settle();
    for (scenario, is_retried, fix) in [
        (failing(budget.to_string()), true, "drain-timeout"),
        (failing("kubectl: timeout".into()), true, "journalctl"),
        (removed, false, "remaining boards"),
    ] {
        let why = scenario.stopped();
        assert_eq!(scenario.rollout.awaits_retry(), is_retried, "{why}");
        assert!(stopped_remedy(why).contains(fix), "{why}");
    }
}

#[test]
fn drain_is_not_reassigned_within_the_longest_drain_timeout_of_any_server() {
    let mut scenario = Scenario::of(RolloutAction::Reboot);
    scenario.board("c").state.as_mut().unwrap().facts.drain_seconds = Some(6 * 3_600);
    scenario.report(None);
    let drain = scenario.rollout.delegated_job.clone();
    scenario.wait(Duration::from_hours(6));
    assert_eq!(scenario.rollout.delegated_job, drain);
    scenario.wait(Duration::from_hours(7));
    assert_ne!(scenario.rollout.delegated_job, drain);
}

#[test]
fn only_a_failed_update_advises_holding_a_package() {
    let updates = || RolloutAction::Upgrade(Upgrade::Updates);
    let failing = |action| {
        let mut scenario = Scenario::of(action);
        scenario.report(Some(JobOutcome::Failed("no pod starts".into())));
        scenario
    };
    let mut removed = Scenario::of(updates());
    removed.view.boards.retain(|board| board.name != "c");
    removed.settle();

    for (scenario, advises_holding) in
        [(failing(updates()), true), (failing(RolloutAction::RestartK3s), false), (removed, false)]
    {
        let remedy = scenario.view.stop_error(&scenario.rollout).unwrap().fix().unwrap();
        assert_eq!(remedy.contains("apt-mark hold"), advises_holding, "{remedy}");
    }
}
