//! Tests single decisions on the card of `pi-2`, which has 300 GB and so a limit of 100 GB.
//! `year_tests` runs them all together.

use super::{MeasuredCard, PruningNotes, plan};
use crate::model::card_space::CardSpace;
use crate::model::failure::VolumeFailure;
use crate::model::protocol::{JobResult, PruningStep, VolumeJob, VolumeTask};
use crate::model::records::{BackupTarget, Generation, Repository, SpaceRequest, SpaceStage};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::{new_volumes, retention, schedule};
use crate::tests;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::mvccpb::KeyValue;

const GB: u64 = 1_000_000_000;
const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;

fn card() -> BackupTarget {
    BackupTarget::Server("pi-2".to_owned())
}

/// A card whose generations each have their own data, and no unused data.
struct Fixture {
    state: VolumeClusterState,
    notes: PruningNotes,
    /// The space that everything but the copies takes.
    own_bytes: u64,
    /// The name of a volume whose steps fail.
    failing: Option<&'static str>,
    /// The size that each repository keeps, because only a rewrite of its packs would shrink it.
    shared_packs: Option<u64>,
    steps: u32,
}

impl Fixture {
    fn new() -> Self {
        let mut state = tests::cluster();
        state.volumes.clear();
        Self {
            state,
            notes: PruningNotes::default(),
            own_bytes: 50 * GB,
            failing: None,
            shared_packs: None,
            steps: 0,
        }
    }

    fn repository(&mut self, name: &str) -> &mut Repository {
        self.state.records.entry(name.to_owned()).or_default().0.repository_mut(&card())
    }

    /// Adds a volume on `pi-1` with generations of these sizes in GB, which are years old.
    fn with(mut self, name: &str, sizes: &[u64]) -> Self {
        let claim = format!("{name}/data");
        let volume = Volume { name: name.into(), claim, node: "pi-1".into(), ..Volume::default() };
        self.state.volumes.insert(name.to_owned(), volume);

        for (number, size) in (1..).zip(sizes) {
            let id = format!("{name}{number}");
            let generation = Generation { number, id, bytes: size * GB, ..Generation::default() };
            self.repository(name).generations.push(generation);
        }
        self
    }

    /// Adds a volume with a generation of this size in GB for each of these ages in hours.
    fn with_recent(mut self, name: &str, size: u64, ages: &[i64]) -> Self {
        self = self.with(name, &vec![size; ages.len()]);
        let now = self.state.now;
        for (generation, age) in self.repository(name).generations.iter_mut().zip(ages) {
            generation.time = now - age * HOUR;
        }
        self
    }

    /// Adds a volume that was created so many hours ago, and copied at once.
    fn with_new(mut self, name: &str, size: u64, age: i64) -> Self {
        self = self.with_recent(name, size, &[age]);
        self.repository(name).successes = 1;
        let created_at = self.state.now - age * HOUR;
        self.state.records.get_mut(name).unwrap().0.created_at = Some(created_at);
        self
    }

    fn deleted(mut self, name: &str) -> Self {
        self.state.volumes.remove(name);
        let (mut record, revision) = self.state.records.remove(name).unwrap();
        new_volumes::note_deletion(&self.state, name, &mut record);
        self.state.records.insert(name.to_owned(), (record, revision));
        self
    }

    fn awaiting_last_copy(mut self, name: &str) -> Self {
        let volume = self.state.volumes.get_mut(name).unwrap();
        volume.is_postponed = true;
        volume.is_disposable = true;
        volume.is_released = true;
        name.clone_into(&mut volume.claim_uid);
        self
    }

    fn refusal(&mut self, name: &str) -> VolumeFailure {
        assert_eq!(self.stage(name), Some(SpaceStage::Refused));
        self.repository(name).failure.clone().unwrap()
    }

    fn asking(mut self, name: &str, size: u64) -> Self {
        let now = self.state.now;
        let repository = self.repository(name);
        repository.space_request =
            Some(SpaceRequest { bytes: size * GB, stage: SpaceStage::Waiting });
        repository.attempted_at = now;
        self
    }

    fn measured(&self) -> MeasuredCard {
        let mut repositories = std::collections::BTreeMap::new();
        for (name, (record, _)) in &self.state.records {
            let needed = record.generations().iter().map(|it| it.bytes).sum();
            repositories.insert(name.clone(), self.shared_packs.unwrap_or(needed));
        }
        let copies = repositories.values().sum();
        let space =
            CardSpace { capacity: 300 * GB, free: 300 * GB - self.own_bytes - copies, copies };
        MeasuredCard { target: card(), space, repositories }
    }

    /// Carries out a step, and returns the id of the generation that it has deleted.
    fn carry_out(&mut self, job: &VolumeJob) -> Option<String> {
        let VolumeTask::FreeSpace(task) = &job.task else { panic!("{job:?}") };
        let mut result = JobResult::new(job.clone(), Ok(String::new()));
        let mut deleted = None;
        self.steps += 1;
        let is_failing = self.failing == Some(&job.volume);
        let generations = &mut self.repository(&job.volume).generations;

        match &task.step {
            _ if is_failing => result.outcome = Err(VolumeFailure::other("no restic")),
            PruningStep::Measure(ids) => {
                let protected = generations.iter().filter(|it| ids.contains(&it.id));
                result.measured_bytes = Some(protected.map(|it| it.bytes).sum());
            }
            PruningStep::RemoveUnusedData => {}
            PruningStep::Delete(id) => {
                generations.retain(|generation| generation.id != *id);
                deleted = Some(id.clone());
            }
        }
        self.notes.finish(&self.state, &result);
        deleted
    }

    /// Follows the plans until there is no job, and returns what they have deleted.
    fn run(&mut self) -> Vec<String> {
        let mut deleted = Vec::new();
        loop {
            let plan = plan(&self.state, &self.measured(), &self.notes);
            for operation in plan.transaction(&self.state, &card()).success {
                let Some(Request::RequestPut(put)) = operation.request else { continue };
                let stored = KeyValue { key: put.key, value: put.value, ..KeyValue::default() };
                self.state.add(&stored).unwrap();
            }
            for name in &plan.forgotten {
                let repository = self.repository(name).clone();
                assert!(retention::is_wholly_forgotten(&self.state, name, &repository));
                self.state.records.remove(name);
                deleted.push(format!("all of {name}"));
            }
            if !plan.forgotten.is_empty() {
                continue;
            }
            let Some(job) = plan.job else { return deleted };
            deleted.extend(self.carry_out(&job));
        }
    }

    fn stage(&mut self, name: &str) -> Option<SpaceStage> {
        self.repository(name).space_stage()
    }
}

#[test]
fn volume_with_the_most_history_gives_up_its_oldest_generations_for_another() {
    let fixture = Fixture::new().with("a", &[10; 6]).with("b", &[7; 5]).with("c", &[]);
    let mut fixture = fixture.asking("c", 22);

    assert_eq!(fixture.run(), ["a1", "a2"]);
    assert_eq!(fixture.stage("c"), Some(SpaceStage::Granted));
    assert_eq!(schedule::receiver(&fixture.state, &fixture.state.volumes["a"]), Some(card()));
}

#[test]
fn nothing_is_deleted_for_a_volume_that_cannot_fit_and_that_volume_moves() {
    let mut fixture = Fixture::new().with("a", &[30; 3]).with("b", &[5]).asking("b", 70);

    assert_eq!(fixture.run(), [""; 0]);
    assert_eq!(fixture.stage("b"), Some(SpaceStage::Refused));
    assert_ne!(schedule::receiver(&fixture.state, &fixture.state.volumes["b"]), Some(card()));
}

#[test]
fn card_above_the_limit_keeps_the_newest_the_one_before_a_loss_and_the_last_of_a_deleted_claim() {
    let mut fixture =
        Fixture::new().with("a", &[40, 45, 5, 5]).with("b", &[30, 30]).with("c", &[30, 30]);
    fixture.own_bytes = 0;
    fixture.state.volumes.remove("c");
    for (time, generation) in (0..).zip(&mut fixture.repository("c").generations) {
        generation.time = time;
    }

    assert_eq!(fixture.run(), ["a1", "c1", "b1", "a3"]);
}

#[test]
fn own_data_gets_space_only_on_a_nearly_full_card_whose_backups_are_on() {
    let mut fixture = Fixture::new().with("a", &[10; 6]);
    fixture.own_bytes = 235 * GB;
    assert_eq!(fixture.run(), [""; 0], "5 GB are free");

    fixture.own_bytes = 237 * GB;
    fixture.state.policy.as_mut().unwrap().is_enabled = false;
    assert_eq!(fixture.run(), [""; 0]);

    fixture.state.policy.as_mut().unwrap().is_enabled = true;
    assert_eq!(fixture.run(), ["a1"]);
}

#[test]
fn large_library_with_little_history_loses_none_of_it_for_a_camera() {
    let mut fixture = Fixture::new().with("photos", &[10, 50]).with("camera", &[5; 7]);
    fixture = fixture.asking("camera", 5);

    assert_eq!(fixture.run(), ["camera1"]);
}

#[test]
fn two_days_stay_and_the_backup_that_does_not_fit_beside_them_is_refused() {
    // It is 08:00 UTC, so the generations of 12, 36 and 60 hours ago are the last of their days.
    let ages = [84, 60, 54, 42, 36, 18, 12, 6, 0];
    let mut fixture = Fixture::new().with_recent("a", 10, &ages).with("b", &[]).asking("b", 52);
    assert_eq!(fixture.state.now % DAY, 8 * HOUR);
    assert_eq!(fixture.run(), ["a1", "a3", "a4", "a6", "a8"]);
    assert_eq!(fixture.stage("b"), Some(SpaceStage::Granted));

    fixture = fixture.asking("b", 58);
    assert_eq!(fixture.run(), [""; 0]);
    let refusal = fixture.refusal("b");
    assert!(refusal.message.contains("the copies of a/data take the most"), "{refusal}");
    assert!(refusal.fix.unwrap().contains("`k3s-server volume forget a/data`"));

    fixture.state.policy.as_mut().unwrap().second_target = Some(BackupTarget::S3);
    fixture = fixture.asking("b", 58);
    fixture.run();
    assert!(!fixture.refusal("b").fix.unwrap().contains("volume forget a/data"));

    fixture.state.now += 12 * HOUR;
    fixture = fixture.asking("b", 58);
    assert_eq!(fixture.run(), ["a2"]);
}

#[test]
fn volume_without_a_generation_of_two_days_keeps_its_oldest() {
    let mut fixture = Fixture::new().with_recent("a", 30, &[3, 2, 1]).asking("a", 30);

    assert_eq!(fixture.run(), ["a2"]);
}

#[test]
fn claims_that_were_deleted_on_their_first_day_go_before_any_history_and_the_oldest_first() {
    let mut fixture = Fixture::new().with("ledger", &[15; 4]);
    for (name, age) in [("a", 1), ("b", 3), ("c", 2)] {
        fixture = fixture.with_new(name, 10, age).deleted(name);
    }
    fixture.state.now += 30 * DAY;

    fixture = fixture.asking("ledger", 20);
    assert_eq!(fixture.run(), ["all of b", "all of c"]);
    fixture = fixture.asking("ledger", 40);
    assert_eq!(fixture.run(), ["all of a", "ledger1"]);
}

#[test]
fn small_app_that_was_deleted_on_its_first_day_outlasts_a_large_one_and_the_history_of_a_camera() {
    let mut fixture = Fixture::new().with("camera", &[10; 8]);
    for (name, size, age) in [("older", 2, 4), ("passwords", 2, 3), ("model", 10, 1)] {
        fixture = fixture.with_new(name, size, age).deleted(name);
    }
    fixture = fixture.asking("camera", 20);

    assert_eq!(fixture.run(), ["all of older", "all of model", "camera1"]);
}

#[test]
fn first_day_copy_that_cannot_be_deleted_does_not_keep_a_backup_waiting() {
    let mut fixture = Fixture::new().with("a", &[10; 6]).with_new("tried", 30, 1).deleted("tried");
    fixture.repository("tried").forgotten = Some(["tried1".to_owned()].into());
    fixture = fixture.asking("a", 10);
    assert_eq!(fixture.run(), [""; 0]);
    assert_eq!(fixture.stage("a"), Some(SpaceStage::Waiting));

    for _ in 0..2 {
        fixture.notes.fail_deletion("tried", fixture.state.now, "EIO");
    }
    assert_eq!(fixture.run(), ["a1"]);
    assert_eq!(fixture.stage("a"), Some(SpaceStage::Granted));
}

#[test]
fn small_backup_gets_the_last_old_generation_of_a_camera_that_fills_the_limit() {
    let mut fixture = Fixture::new().with("camera", &[9, 88]).with("ledger", &[]);
    fixture = fixture.asking("ledger", 1);

    assert_eq!(fixture.run(), ["camera1"]);
    assert_eq!(fixture.stage("ledger"), Some(SpaceStage::Granted));
}

#[test]
fn empty_first_copy_does_not_take_the_place_of_the_oldest_data() {
    let mut fixture = Fixture::new().with_recent("a", 30, &[4, 3, 2, 1]).asking("a", 30);
    fixture.repository("a").generations[0].bytes = 0;

    assert_eq!(fixture.run(), ["a1", "a3"]);
}

#[test]
fn only_small_first_files_ask_for_space_before_the_first_scheduled_backup() {
    let may_ask = |copied: u64, added: u64| {
        let newest = Generation { bytes: copied, ..Generation::default() };
        new_volumes::may_ask_for_space(Some(&newest), added, 100 * GB)
    };

    assert!(may_ask(0, 2 * GB));
    assert!(!may_ask(0, 4 * GB));
    assert!(!may_ask(1, 2 * GB));
}

#[test]
fn only_copy_of_a_claim_stays_unless_that_claim_is_known_to_have_gone_on_its_first_day() {
    let mut fixture = Fixture::new().with_new("older", 30, 25).deleted("older");
    fixture = fixture.with_new("undeleted", 30, 1).deleted("undeleted").with("undeleted", &[]);
    fixture = fixture.with_new("tried", 30, 1).deleted("tried").with("b", &[]).asking("b", 38);

    assert_eq!(fixture.run(), [""; 0], "the backup would not fit without the tried app either");
    assert_eq!(fixture.stage("b"), Some(SpaceStage::Refused));
}

#[test]
fn only_copy_of_restored_data_stays_although_its_new_claim_has_gone_on_its_first_day() {
    let home = || Fixture::new().with_new("app", 60, 1).deleted("app").with("b", &[]);
    assert_eq!(home().asking("b", 60).run(), ["all of app"]);

    let mut restored = home();
    restored.state.records.get_mut("app").unwrap().0.has_inherited_data = true;
    assert_eq!(restored.asking("b", 60).run(), [""; 0]);
}

#[test]
fn last_copy_of_a_new_volume_takes_the_space_of_first_day_copies_but_no_history() {
    let home = |age| {
        let fixture = Fixture::new().with("ledger", &[15; 4]).with_new("tried", 30, 2);
        fixture.deleted("tried").with_new("app", 0, age).awaiting_last_copy("app")
    };

    let mut fitting = home(1).asking("app", 30);
    assert_eq!(fitting.run(), ["all of tried"]);
    assert_eq!(fitting.stage("app"), Some(SpaceStage::Granted));

    let mut large = home(1).asking("app", 50);
    assert_eq!(large.run(), [""; 0]);
    assert_eq!(large.stage("app"), Some(SpaceStage::Refused));

    assert_eq!(home(25).asking("app", 50).run(), ["all of tried", "ledger1"]);
}

#[test]
fn backup_that_would_take_the_reserve_gets_old_generations_or_a_refusal_that_names_the_images() {
    let mut fixture = Fixture::new().with("a", &[10; 3]).asking("a", 10);
    fixture.own_bytes = 230 * GB;
    assert_eq!(fixture.run(), ["a1"]);

    fixture = fixture.asking("a", 30);
    assert_eq!(fixture.run(), [""; 0]);
    assert!(fixture.refusal("a").fix.unwrap().contains("`k3s crictl rmi --prune`"));
}

#[test]
fn damaged_repository_and_one_that_is_being_written_lose_nothing() {
    let changes: [fn(&mut Repository); 3] = [
        |it| it.failure = Some(VolumeFailure::damaged("")),
        |it| it.unreadable = Some("EIO".to_owned()),
        |it| it.is_running = true,
    ];
    for change in changes {
        let mut fixture = Fixture::new().with("a", &[60, 60]);
        change(fixture.repository("a"));
        assert_eq!(fixture.run(), [""; 0]);
    }
}

#[test]
fn refusal_names_a_pruning_that_has_failed() {
    let mut fixture = Fixture::new().with("a", &[30; 3]).asking("a", 30);
    fixture.failing = Some("a");
    assert_eq!(fixture.run(), [""; 0]);
    assert_eq!(fixture.stage("a"), Some(SpaceStage::Waiting));

    fixture.state.now += 300;
    assert_eq!(fixture.run(), [""; 0]);
    assert!(fixture.repository("a").failure.as_ref().unwrap().message.contains("no restic"));
}

#[test]
fn pruning_that_keeps_failing_is_tried_about_once_a_week() {
    let mut fixture = Fixture::new().with("a", &[60, 60]);
    fixture.failing = Some("a");

    for _ in 0..365 * 24 {
        fixture.run();
        fixture.state.now += 3_600;
    }

    assert!((52..65).contains(&fixture.steps), "{}", fixture.steps);
}

#[test]
fn passing_failure_of_the_largest_volume_costs_the_others_nothing() {
    let mut fixture = Fixture::new().with("a", &[10; 7]).with("b", &[7; 5]);
    fixture.failing = Some("a");
    assert_eq!(fixture.run(), [""; 0]);

    fixture.failing = None;
    fixture.state.now += 300;
    assert_eq!(fixture.run(), ["a1"]);
}

#[test]
fn request_waits_while_a_granted_backup_writes() {
    let mut fixture = Fixture::new().with("a", &[25, 25]).with("b", &[]).asking("a", 25);
    fixture.run();
    fixture.repository("a").is_running = true;
    fixture = fixture.with("a", &[25]).asking("b", 15);

    assert_eq!(fixture.run(), [""; 0]);
    assert_eq!(fixture.stage("b"), Some(SpaceStage::Waiting));

    let finished = fixture.repository("a");
    finished.is_running = false;
    finished.space_request = None;
    assert_eq!(fixture.run(), [""; 0]);
    assert_eq!(fixture.stage("b"), Some(SpaceStage::Granted));
}

#[test]
fn full_card_stops_deleting_generations_that_share_their_packs() {
    let mut fixture = Fixture::new().with("a", &[10; 6]);
    fixture.own_bytes = 240 * GB;
    fixture.shared_packs = Some(60 * GB);

    assert_eq!(fixture.run(), ["a1"]);
}

#[test]
fn refused_backup_is_due_as_soon_as_it_fits() {
    let mut fixture = Fixture::new().with("a", &[60]).with("b", &[]).asking("b", 50);
    fixture.state.boards.truncate(2);
    let now = fixture.state.now;
    fixture.repository("a").generations[0].time = now;
    fixture.run();
    assert_eq!(schedule::next_job(&fixture.state, "pi-1"), None);

    fixture.state.volumes.remove("a");
    fixture.state.records.remove("a");
    fixture.run();
    assert_eq!(schedule::next_job(&fixture.state, "pi-1").unwrap().volume, "b");
}
