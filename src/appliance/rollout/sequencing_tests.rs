//! The decisions of a rollout, on pictures of boards that are made by hand.

use super::super::action::NodeName;
use super::super::job::{BoardState, JobState, RootFacts};
use super::super::plan::Pass;
use super::*;

const PATIENCE: Duration = Duration::from_secs(600);

/// Servers `a`, which leads, `b` and `c`, and the worker `w`, with a rollout.
struct Scene {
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
    RolloutView { boards: ["a", "b", "c", "w"].map(board).into(), rollout: None, history: Some(1) }
}

impl Scene {
    fn of(action: Action) -> Self {
        let view = boards();
        let rollout = begin(None, &view, &RolloutPlan::one("test", action, Scope::All), 7).unwrap();
        let mut scene = Self { view, rollout };
        scene.settle();
        scene
    }

    fn board(&mut self, name: &str) -> &mut RolloutBoard {
        self.view.boards.iter_mut().find(|board| board.name == name).unwrap()
    }

    fn come_back(&mut self, name: &str) {
        self.board(name).state = boards().state(name).cloned();
    }

    /// The leader writes until nothing changes, and all servers learn of it.
    fn settle(&mut self) {
        while let Some(next) = step(&self.rollout, &self.view, WaitTimes::default(), PATIENCE) {
            self.rollout = next;
        }
        let knows = self.rollout.job.as_ref().map(|job| job.id);
        self.view.boards.iter_mut().for_each(|board| board.knows = knows);
    }

    fn wait(&mut self, time: Duration) {
        let (mut stopwatch, began) = (Stopwatch::default(), Instant::now());
        stopwatch.read(&self.rollout, 1, &self.view, began);
        let waited = stopwatch.read(&self.rollout, 1, &self.view, began + time);
        if let Some(next) = step(&self.rollout, &self.view, waited, PATIENCE) {
            self.rollout = next;
        }
        self.settle();
    }

    fn wish(&mut self, wish: OperatorRequest) {
        self.rollout = grant(Some(&self.rollout), wish).unwrap();
        self.settle();
    }

    /// What may begin now, on any board.
    fn due(&self) -> Option<Job> {
        let mut all =
            self.view.boards.iter().filter_map(|one| due(&self.rollout, &self.view, &one.name));
        let first = all.next().cloned();
        assert_eq!(all.next(), None, "beside {first:?}");
        first
    }

    /// The board that has something to do reports this. Returns what it was.
    fn report(&mut self, outcome: Option<JobOutcome>) -> String {
        let job = self.due().unwrap_or_else(|| panic!("nothing is due: {:?}", self.rollout));
        let state = JobState { id: job.id, doing: job.task.to_string(), outcome };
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
    let pass = |on| Pass { action: Action::RestartK3s, on };
    let named = Scope::Boards(vec!["w".into(), "c".into(), "c".into()]);
    let scopes = [Scope::OneServer, Scope::All, Scope::Servers, Scope::Workers, named];
    let plan = RolloutPlan::of("test", scopes.map(pass).into());

    let order = |view: &RolloutView| -> String {
        begin(None, view, &plan, 7).unwrap().steps.into_iter().map(|step| step.board).collect()
    };

    assert_eq!(order(&boards()), ["b", "bcaw", "bca", "w", "cw"].concat());
    let mut view = boards();
    view.boards[2].state.as_mut().unwrap().k3s = K3sState::Down;
    assert_eq!(order(&view), ["b", "cbaw", "cba", "w", "cw"].concat(), "its turn may cure c");
}

#[test]
fn rollout_is_refused_beside_another_one_an_older_release_or_an_unknown_name() {
    let plan = |on| RolloutPlan::one("test", Action::Reboot, on);
    let refusal = |before: Option<&Rollout>, view: &RolloutView, on| {
        begin(before, view, &plan(on), 7).unwrap_err().to_string()
    };
    let mut scene = Scene::of(Action::Reboot);
    scene.wish(OperatorRequest::Pause);
    assert!(refusal(Some(&scene.rollout), &boards(), Scope::All).contains("is not over"));
    assert_eq!(
        refusal(None, &boards(), Scope::Boards(vec!["x".into()])),
        "found no board \"x\", expected one of: a, b, c, w"
    );
    *scene.board("c") =
        RolloutBoard { name: "c".into(), is_older: true, ..RolloutBoard::default() };
    assert!(refusal(None, &scene.view, Scope::All).starts_with("c runs a release"));
}

#[test]
fn only_a_reboot_is_preceded_by_a_drain_and_another_server_does_that() {
    let mut scene = Scene::of(Action::RestartK3s);
    assert_eq!(scene.succeed(), "b restarts K3s");
    assert_eq!(scene.report(Some(JobOutcome::NeedsReboot)), "c restarts K3s");
    let rest = ["a drains c", "c reboots", "a uncordons c", "a restarts K3s", "w restarts K3s"];
    assert_eq!(scene.rest(), rest);
    assert_eq!((&scene.rollout.state, scene.rollout.is_over()), (&RolloutState::Done, true));
}

#[test]
fn job_begins_only_while_all_others_are_well_and_know_of_it() {
    let troubles: [fn(&mut RolloutBoard); 6] = [
        |board| board.state = None,
        |board| board.knows = None,
        |board| board.misses = Some("a".into()),
        |board| board.state.as_mut().unwrap().k3s = K3sState::Starting,
        |board| board.state.as_mut().unwrap().trouble = Some("has no leader".into()),
        |board| {
            let job = JobState { id: 1, doing: "reboots".into(), outcome: None };
            board.state.as_mut().unwrap().job = Some(job);
        },
    ];
    for (at, trouble) in troubles.into_iter().enumerate() {
        let mut scene = Scene::of(Action::RestartK3s);
        scene.board("b").state.as_mut().unwrap().k3s = K3sState::Down;
        assert!(scene.due().is_some(), "its own K3s may be down");
        trouble(scene.board("c"));
        assert_eq!(scene.due(), None, "trouble {at}");
        scene.wait(PATIENCE * 100);
        assert_eq!(scene.rollout.state, RolloutState::Running, "trouble {at}");
    }
}

#[test]
fn board_that_stays_off_stops_the_rollout_keeps_its_turn_and_is_uncordoned() {
    let mut scene = Scene::of(Action::Reboot);
    assert_eq!([scene.succeed(), scene.report(None)], ["a drains b", "b reboots"]);
    scene.board("b").state = None;
    scene.wait(PATIENCE / 2);
    assert_eq!((scene.rollout.turn(), scene.due()), (Some("b"), None));

    scene.wait(PATIENCE);
    assert_eq!(scene.stopped(), "b does not answer, for 10 minutes");
    assert_eq!(scene.rest(), ["a uncordons b"]);
    scene.wish(OperatorRequest::Resume);
    assert_eq!((scene.rollout.done, scene.due()), (0, None));

    scene.view.boards.retain(|board| board.name != "b");
    scene.settle();
    assert_eq!((scene.stopped(), scene.due()), ("b is no longer a member", None));
    scene.wish(OperatorRequest::Resume);
    assert_eq!(scene.succeed(), "a drains c", "after `member remove`");
}

#[test]
fn failed_or_endless_job_stops_the_rollout_and_a_resume_tries_the_failed_one_again() {
    let mut scene = Scene::of(Action::RestartK3s);
    scene.report(Some(JobOutcome::Failed("no room".into())));
    assert_eq!((scene.stopped(), scene.due()), ("b: no room", None));
    scene.wish(OperatorRequest::Resume);
    assert_eq!(scene.report(None), "b restarts K3s");

    scene.wait(PATIENCE * 2);
    assert_eq!(scene.rollout.state, RolloutState::Running);
    scene.wait(PATIENCE * WORK_FACTOR);
    assert_eq!(scene.stopped(), "b restarts K3s, for 120 minutes");
}

#[test]
fn pause_finishes_the_turn_and_cancel_only_its_errands() {
    for (wish, expected) in [
        (OperatorRequest::Pause, &["a drains b", "b reboots", "a uncordons b"][..]),
        (OperatorRequest::Cancel, &["a drains b", "a uncordons b"]),
    ] {
        let mut scene = Scene::of(Action::Reboot);
        scene.wish(wish);
        assert_eq!(scene.rest(), expected);
        assert_eq!(scene.rollout.is_over(), wish == OperatorRequest::Cancel);
    }
}

#[test]
fn drain_that_a_budget_holds_stops_the_rollout_and_only_the_owners_flag_goes_past() {
    let mut scene = Scene::of(Action::Reboot);
    scene.report(Some(JobOutcome::Failed("the budget web".to_owned())));
    assert_eq!(scene.stopped(), "a, which drains b: the budget web");
    assert_eq!(scene.rest(), ["a uncordons b"]);
    for (wish, ignores_budgets) in
        [(OperatorRequest::Resume, false), (OperatorRequest::ResumePastBudgets, true)]
    {
        scene.wish(wish);
        assert_eq!(scene.rollout.ignores_budgets, ignores_budgets);
    }
    assert_eq!(scene.succeed(), "a uncordons b");
    assert!(wanted_errand(&scene.rollout).is_some());
    scene.wish(OperatorRequest::Cancel);
    assert_eq!(wanted_errand(&scene.rollout), None);
}

#[test]
fn board_that_dies_before_its_drain_stops_the_rollout() {
    let mut scene = Scene::of(Action::Reboot);
    scene.report(Some(JobOutcome::Failed("no API".to_owned())));
    scene.rest();
    scene.board("b").state = None;
    scene.wish(OperatorRequest::Resume);
    scene.wait(PATIENCE);
    assert_eq!(scene.stopped(), "b does not answer, for 10 minutes");
}

#[test]
fn next_rollout_takes_over_the_cordon_of_a_cancelled_one() {
    let mut scene = Scene::of(Action::Reboot);
    scene.wish(OperatorRequest::Cancel);
    let plan = RolloutPlan::one("next", Action::Reboot, Scope::Workers);
    scene.rollout = begin(Some(&scene.rollout), &scene.view, &plan, 100).unwrap();

    let rest = ["a drains b", "a uncordons b", "a drains w", "w reboots", "a uncordons w"];
    assert_eq!(scene.rest(), rest);
}

#[test]
fn neighbour_that_dies_during_the_drain_prevents_the_reboot_and_the_node_is_drained_again() {
    let mut scene = Scene::of(Action::Reboot);
    scene.board("c").state = None;
    assert_eq!(scene.rest(), ["a drains b"]);
    scene.wait(PATIENCE);
    assert_eq!(scene.stopped(), "c does not answer, for 10 minutes");
    assert_eq!(scene.rest(), ["a uncordons b"]);

    scene.come_back("c");
    scene.wish(OperatorRequest::Resume);
    assert_eq!(scene.rest()[..3], ["a drains b", "b reboots", "a uncordons b"]);
}

#[test]
fn errand_of_a_server_that_is_gone_passes_to_another_one() {
    let mut scene = Scene::of(Action::Reboot);
    scene.report(None);
    scene.board("a").state = None;
    scene.wait(PATIENCE / ERRAND_DIVISOR);
    assert_eq!(scene.rest(), ["c uncordons b"]);
}

#[test]
fn record_that_a_restore_brings_back_gives_no_turn_and_its_node_is_uncordoned() {
    let mut scene = Scene::of(Action::Reboot);
    scene.succeed();
    let backup = scene.rollout.clone();
    assert_eq!([scene.succeed(), scene.succeed()], ["b reboots", "a uncordons b"]);

    scene.come_back("b");
    (scene.rollout, scene.view.history) = (backup, Some(2));
    scene.view.boards.iter_mut().for_each(|board| board.knows = Some(scene.rollout.last_job));
    assert_eq!(scene.due(), None);
    scene.settle();

    assert_eq!(scene.rest(), ["a uncordons b"]);
    assert_eq!(scene.rollout.summary(), "test: 0 of 4 done, cancelled by a restore or a reset");
}

#[test]
fn order_with_anything_but_a_fixed_action_or_a_name_does_not_parse() {
    assert!("pi-1.home".parse::<NodeName>().is_ok());
    for task in [r#"{"drain":"--all"}"#, r#"{"drain":"a b"}"#, r#"{"drain":""}"#, r#"{"act":"sh"}"#]
    {
        assert!(serde_json::from_str::<JobTask>(task).is_err(), "{task}");
    }
}
