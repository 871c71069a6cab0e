//! Tests single decisions on the card of `pi-2`, which has 300 GB and so a limit of 100 GB.
//! `year_tests` runs them all together.

use std::time::Duration;

use super::{ImageCollection, MeasuredCard, PruningNotes, plan};
use crate::card_space::CardSpace;
use crate::failure::VolumeFailure;
use crate::protocol::{JobResult, PruningStep, VolumeJob, VolumeTask};
use crate::records::{BackupTarget, Generation, Repository, SpaceRequest, SpaceStage};
use crate::state::{Volume, VolumeClusterState};
use crate::{schedule, tests};
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::mvccpb::KeyValue;

const GB: u64 = 1_000_000_000;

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

    /// Adds a volume on `pi-1` with generations of these sizes in GB.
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
        MeasuredCard { target: card(), space, repositories, are_images_collected: true }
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

    /// Follows the plans until there is no job, and returns the ids of the deleted generations.
    fn run(&mut self) -> Vec<String> {
        let mut deleted = Vec::new();
        loop {
            let plan = plan(&self.state, &self.measured(), &self.notes);
            for operation in plan.transaction(&self.state, &card()).success {
                let Some(Request::RequestPut(put)) = operation.request else { continue };
                let stored = KeyValue { key: put.key, value: put.value, ..KeyValue::default() };
                self.state.add(&stored).unwrap();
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
fn largest_volume_gives_up_its_oldest_generations_for_another() {
    let fixture = Fixture::new().with("a", &[10; 6]).with("b", &[7; 5]).with("c", &[]);
    let mut fixture = fixture.asking("c", 22);

    assert_eq!(fixture.run(), ["a1", "a2", "a3"]);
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

    fixture.state.is_format_held = true;
    assert_eq!(fixture.run(), [""; 0], "the upgrade may be undone");
    fixture.state.is_format_held = false;
    assert_eq!(fixture.run(), ["a1", "b1", "c1", "a3"]);
}

#[test]
fn own_data_gets_space_unless_backups_are_off() {
    let mut fixture = Fixture::new().with("a", &[10; 6]);
    fixture.own_bytes = 210 * GB;
    fixture.state.policy.as_mut().unwrap().is_enabled = false;
    assert_eq!(fixture.run(), [""; 0]);

    fixture.state.policy.as_mut().unwrap().is_enabled = true;
    assert_eq!(fixture.run(), ["a1", "a2"]);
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

#[test]
fn images_count_as_collected_only_after_an_uninterrupted_shortage() {
    let mut images = ImageCollection::default();
    let mut observe = |minute, is_low| {
        images.observe(is_low, Duration::from_mins(minute), Duration::from_mins(8));
        images.end_shortage();
        images.is_complete()
    };

    let observations = [(0, true), (5, false), (6, true), (13, true), (14, true), (15, false)];
    let results = observations.map(|(minute, is_low)| observe(minute, is_low));
    assert_eq!(results, [false, false, false, false, true, false]);
}
