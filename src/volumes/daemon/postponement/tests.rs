//! Tests the way from a claim's deletion to its volume's, on stored objects.

use std::time::Duration;

use super::{DEADLINE, Ending, Obstacle, Step, next_step};
use crate::model::annotations::BACKUP;
use crate::model::failure::VolumeFailureKind;
use crate::model::protocol::{BackupOccasion, JobResult, SessionRequest, VolumeJob, VolumeTask};
use crate::model::records::{BackupTarget, Generation, VolumeDirectory, VolumeRecord};
use crate::model::state::VolumeClusterState;
use crate::rules::restore::deleted::{self, Completeness, EarlierData, MissingData};
use crate::rules::{choice, jobs, report, schedule};
use crate::state_tests::{HOSTNAME, SELECTED, stored, volume};
use crate::tests;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::schema::{
    NodeObject, ObjectCondition, OwnerReference, PersistentVolume, PersistentVolumeClaim, Time,
};
use k3s_server_k3s::objects::volume::PROVISIONED_BY;
use k3s_server_k3s::objects::{Object as _, stored as samples, volume as edits};

const NAME: &str = "data";
const CLAIM: &str = "home/data";
const PROVISIONER: &str = "rancher.io/local-path";
const DAY: i64 = 86_400;

/// A cluster with one old volume on `pi-1`, which has a generation of 1 MB.
struct Home {
    state: VolumeClusterState,
    revision: i64,
}

type Change = fn(&mut Home);

impl Home {
    fn new() -> Self {
        let mut home = Self { state: tests::cluster(), revision: 0 };
        home.state.volumes.clear();
        home.write_claim(|_| {});

        let annotations = [(SELECTED, "pi-1"), (PROVISIONED_BY, PROVISIONER)];
        let mut object = volume(NAME, &annotations, &[(HOSTNAME, "pi-1")]);
        "Delete".clone_into(&mut object.spec.reclaim_policy);
        home.write(stored(NAME, &object));
        home.back_up(Ok(1_000_000));
        home.state.now += 3_600;
        home
    }

    /// Returns the cluster in the moment in which Kubernetes has released the postponed volume.
    fn released() -> Self {
        let mut home = Self::new();
        home.delete_claim();
        assert_eq!(home.take_step(), Some(Step::Postpone));
        home.release();
        home
    }

    fn write(&mut self, written: KeyValue) {
        self.revision += 1;
        self.state.add(&KeyValue { mod_revision: self.revision, ..written }).unwrap();
    }

    fn apply(&mut self, transaction: TxnRequest) {
        for operation in transaction.success {
            let Some(Request::RequestPut(put)) = operation.request else { continue };
            self.write(KeyValue { key: put.key, value: put.value, ..KeyValue::default() });
        }
    }

    fn write_claim(&mut self, edit: fn(&mut PersistentVolumeClaim)) {
        let mut claim = PersistentVolumeClaim::default();
        NAME.clone_into(&mut claim.metadata.uid);
        edit(&mut claim);
        self.write(stored(CLAIM, &claim));
    }

    fn delete_claim(&mut self) {
        self.write_claim(|claim| claim.metadata.deletion_timestamp = Some(Time::default()));
    }

    fn object(&self) -> PersistentVolume {
        PersistentVolume::read(&self.state.volumes[NAME].object.value).unwrap()
    }

    fn edit_volume(&mut self, edit: impl Fn(&mut PersistentVolume)) {
        let mut object = self.object();
        edit(&mut object);
        self.write(stored(NAME, &object));
    }

    fn release(&mut self) {
        self.state.claims.clear();
        self.edit_volume(|it| "Released".clone_into(&mut it.status.phase));
    }

    fn record(&mut self) -> &mut VolumeRecord {
        &mut self.state.records.get_mut(NAME).unwrap().0
    }

    fn step(&self) -> Option<Step> {
        next_step(&self.state, &self.state.volumes[NAME], Duration::ZERO)
    }

    fn take_step(&mut self) -> Option<Step> {
        let step = self.step()?;
        if let Some(transaction) = step.transaction(&self.state.volumes[NAME]) {
            self.apply(transaction);
        }
        Some(step)
    }

    fn job(&self) -> Option<VolumeJob> {
        schedule::next_job(&self.state, "pi-1")
    }

    fn occasion(&self) -> Option<BackupOccasion> {
        let VolumeTask::Backup(task) = self.job()?.task else { return None };
        Some(task.occasion)
    }

    fn start_job(&mut self) -> VolumeJob {
        let job = self.job().unwrap();
        self.apply(jobs::start(&self.state, job.clone()).0);
        job
    }

    /// Runs the due job, which adds a generation of this size or fails.
    fn back_up(&mut self, outcome: Result<u64, VolumeFailureKind>) {
        let job = self.start_job();
        let mut generations = job.known.clone();
        if let Ok(bytes) = outcome {
            let number = generations.len() as u64 + 1;
            let id = format!("{number:08x}");
            let (time, node) = (job.time, job.node.clone());
            generations.push(Generation { number, id, time, bytes, node, ..Default::default() });
        }

        let past = generations.iter().map(|generation| generation.id.clone()).collect();
        let directory = VolumeDirectory { path: job.path.clone(), past, ..Default::default() };
        let outcome = outcome.map(|_| String::new()).map_err(|kind| kind.because("cause"));
        let result = JobResult {
            generations: Some(generations),
            directories: Some(vec![directory]),
            ..JobResult::new(job, outcome)
        };
        self.apply(jobs::finish(&self.state, "pi-1", &result).unwrap());
    }

    /// Returns what `undelete` says about the data, for the claim with this UID.
    fn completeness(&self, claim_uid: &str) -> Completeness {
        let data = deleted::missing_data(&self.state, &self.state.volumes[NAME]);
        let Some(MissingData::Newest(data)) = data else { panic!("{data:?}") };
        deleted::completeness(&self.state, claim_uid, &data)
    }

    fn make_new(&mut self) {
        let attempted_at = self.record().repositories[0].attempted_at;
        self.record().created_at = Some(attempted_at);
    }
}

fn turn_off(home: &mut Home) {
    home.state.policy.as_mut().unwrap().is_enabled = false;
}

fn exclude(home: &mut Home) {
    home.edit_volume(|it| drop(it.metadata.annotations.insert(BACKUP.into(), "false".into())));
}

fn retain(home: &mut Home) {
    home.edit_volume(|it| "Retain".clone_into(&mut it.spec.reclaim_policy));
}

fn fill_card(home: &mut Home) {
    home.record().directories[0].is_short_of_space = true;
}

fn report_disk_pressure(home: &mut Home) {
    let mut node = NodeObject::default();
    "pi-1".clone_into(&mut node.metadata.name);
    let pressure = ObjectCondition { kind: "DiskPressure".into(), status: "True".into() };
    node.status.conditions.push(pressure);
    home.state.nodes.push(node);
}

fn use_path_of_claim(home: &mut Home) {
    home.edit_volume(|it| {
        "/srv/shop/db".clone_into(&mut it.spec.source.local.as_mut().unwrap().name)
    });
}

fn refuse_only_deletions(home: &mut Home) {
    refuse_everywhere(home);
    home.record().repositories[0].failure = Some(VolumeFailureKind::Refused.because("cause"));
}

fn refuse_everywhere(home: &mut Home) {
    for server in ["pi-2", "pi-3"] {
        let repository = home.record().repository_mut(&BackupTarget::Server(server.to_owned()));
        repository.failure = Some(VolumeFailureKind::TooLarge.because("cause"));
    }
}

#[test]
fn volume_stays_until_its_pods_have_ended_and_its_last_copy_is_whole() {
    let mut home = Home::new();
    assert_eq!(home.step(), None);

    home.delete_claim();
    assert_eq!(home.take_step(), Some(Step::Postpone));
    assert_ne!(home.object().metadata.annotations[PROVISIONED_BY], PROVISIONER);
    assert_eq!(next_step(&home.state, &home.state.volumes[NAME], DEADLINE), Some(Step::Wait));
    assert_eq!(home.job(), None);

    home.release();
    assert_eq!(home.step(), Some(Step::Wait));
    assert_eq!(report::report(&home.state).conditions, []);
    assert!(matches!(deleted::earlier_data(&home.state, NAME), EarlierData::Unreachable(_)));
    home.back_up(Ok(1_000_001));
    assert_eq!(home.job(), None);

    assert_eq!(home.take_step(), Some(Step::End(Ending::Copied)));
    assert_eq!(home.object().metadata.annotations[PROVISIONED_BY], PROVISIONER);
    assert_eq!(home.step(), None);
    assert_eq!(home.completeness(NAME), Completeness::Last);
    assert_eq!(home.completeness("a later claim"), Completeness::Older);
}

#[test]
fn postponement_is_undone_byte_for_byte_and_keeps_the_policy() {
    assert_eq!(edits::postponed(samples::VOLUME), None, "it has no provisioner");
    let before = Home::new().state.volumes[NAME].object.value.clone();

    let postponed = edits::postponed(&before).unwrap();

    assert!(PersistentVolume::read(&postponed).unwrap().is_disposable());
    assert_eq!(edits::postponed(&postponed), None);
    assert_eq!(edits::without_postponement(&postponed).unwrap(), before);
    assert_eq!(edits::without_postponement(&before), None);
}

#[test]
fn volume_that_needs_no_last_copy_or_can_get_none_is_left_to_its_provisioner() {
    let skip = |obstacle| Some(Step::Skip(obstacle));
    let cases: [(Change, Option<Step>); 11] = [
        (turn_off, None),
        (exclude, None),
        (retain, None),
        (|home| home.record().repositories.clear(), None),
        (fill_card, skip(Obstacle::ShortOfSpace)),
        (report_disk_pressure, skip(Obstacle::ShortOfSpace)),
        (refuse_everywhere, skip(Obstacle::NoTarget)),
        (|home| home.state.boards.truncate(1), skip(Obstacle::NoTarget)),
        (use_path_of_claim, skip(Obstacle::ReusablePath)),
        (refuse_only_deletions, Some(Step::Postpone)),
        (Home::make_new, Some(Step::Postpone)),
    ];
    for (index, (change, expected)) in cases.into_iter().enumerate() {
        let mut home = Home::new();
        change(&mut home);
        home.delete_claim();
        assert_eq!(home.step(), expected, "case {index}");
    }
}

#[test]
fn claim_that_a_pod_controls_gets_a_last_copy_unless_it_is_ephemeral() {
    // Kubernetes names an ephemeral claim POD-VOLUME, and that of a StatefulSet TEMPLATE-POD.
    for (name, expected) in [("loki-0-data", None), ("data-loki-0", Some(Step::Postpone))] {
        let mut home = Home::new();
        home.edit_volume(|it| name.clone_into(&mut it.spec.claim.as_mut().unwrap().name));

        let mut claim = PersistentVolumeClaim::default();
        NAME.clone_into(&mut claim.metadata.uid);
        claim.metadata.deletion_timestamp = Some(Time::default());
        claim.metadata.owners.push(OwnerReference {
            kind: "Pod".into(),
            name: "loki-0".into(),
            is_controller: true,
            ..OwnerReference::default()
        });
        home.write(stored(&format!("home/{name}"), &claim));

        assert_eq!(home.step(), expected, "{name}");
    }
}

#[test]
fn first_files_of_a_new_volume_are_an_early_copy() {
    let mut home = Home::new();
    home.record().repositories[0].generations[0].bytes = 0;
    let now = home.state.now;
    home.record().directory_changed_at = now;
    assert_eq!(home.occasion(), Some(BackupOccasion::Regular));

    home.make_new();
    assert_eq!(home.occasion(), Some(BackupOccasion::NewVolume));
}

#[test]
fn new_volume_is_copied_whenever_its_age_has_doubled_in_its_first_hours() {
    let mut home = Home::new();
    home.make_new();
    let created_at = home.record().created_at.unwrap();

    let mut minutes = Vec::new();
    for minute in 0..24 * 60 {
        home.state.now = created_at + minute * 60;
        if home.job().is_some() {
            home.back_up(Ok(1));
            minutes.push(minute);
        }
    }

    assert_eq!(minutes, [10, 20, 40, 80, 160, 320, 680, 1_040, 1_400]);
}

#[test]
fn every_postponement_ends() {
    let uncopied = |obstacle| Some(Step::End(Ending::Uncopied(obstacle)));
    let cases: [(Change, Option<Step>); 8] = [
        (turn_off, uncopied(Obstacle::NotCopied)),
        (|home| home.state.policy = None, uncopied(Obstacle::NotCopied)),
        (exclude, uncopied(Obstacle::NotCopied)),
        (fill_card, uncopied(Obstacle::ShortOfSpace)),
        (refuse_everywhere, uncopied(Obstacle::NoTarget)),
        (retain, Some(Step::End(Ending::Kept))),
        (|home| home.state.boards[0].is_up = false, uncopied(Obstacle::Deadline)),
        (|home| home.state.boards.clear(), uncopied(Obstacle::Deadline)),
    ];
    for (index, (change, expected)) in cases.into_iter().enumerate() {
        let mut home = Home::released();
        change(&mut home);
        let policy = home.object().spec.reclaim_policy;
        let mut waited = Duration::ZERO;
        if expected == uncopied(Obstacle::Deadline) {
            assert_eq!(home.step(), Some(Step::Wait), "case {index}");
            waited = DEADLINE;
        }

        let step = next_step(&home.state, &home.state.volumes[NAME], waited);
        assert_eq!(step, expected, "case {index}");
        home.apply(step.unwrap().transaction(&home.state.volumes[NAME]).unwrap());
        assert_eq!(home.object().metadata.annotations[PROVISIONED_BY], PROVISIONER);
        assert_eq!(home.object().spec.reclaim_policy, policy);
    }
}

#[test]
fn owner_who_returns_the_volume_to_its_provisioner_is_not_overruled() {
    let mut home = Home::new();
    home.delete_claim();
    home.take_step();

    home.edit_volume(|it| {
        it.metadata.annotations.insert(PROVISIONED_BY.into(), PROVISIONER.into());
    });

    assert_eq!(home.step(), None);
}

#[test]
fn reserved_volume_is_not_returned_to_its_provisioner_while_it_is_still_released() {
    let mut home = Home::released();
    home.back_up(Ok(1_000_000));

    home.edit_volume(|it| it.spec.claim.as_mut().unwrap().uid.clear());

    assert_eq!(next_step(&home.state, &home.state.volumes[NAME], DEADLINE), Some(Step::Wait));
    home.edit_volume(|it| "Available".clone_into(&mut it.status.phase));
    assert_eq!(home.step(), Some(Step::End(Ending::Kept)));
}

#[test]
fn claim_that_is_created_again_does_not_end_the_wait() {
    let mut home = Home::released();

    home.write_claim(|claim| "another".clone_into(&mut claim.metadata.uid));

    assert_eq!(home.step(), Some(Step::Wait));
    assert_eq!(home.occasion(), Some(BackupOccasion::DeletedClaim(NAME.to_owned())));
}

#[test]
fn interrupted_or_failed_attempts_are_repeated_at_growing_intervals() {
    for is_interrupted in [true, false] {
        let mut home = Home::released();
        let began_at = home.state.now;

        let mut seconds = Vec::new();
        for second in 0..DEADLINE.as_secs().cast_signed() {
            home.state.now = began_at + second;
            if home.job().is_none() {
                continue;
            }
            seconds.push(second);
            if is_interrupted {
                home.start_job();
            } else {
                home.back_up(Err(VolumeFailureKind::Other));
            }
        }

        assert_eq!(seconds, [0, 15, 45, 105, 225, 465, 945]);
        assert_eq!(home.step(), Some(Step::Wait));
    }
}

#[test]
fn last_copy_is_tried_again_after_a_restart_of_its_receiver() {
    let mut home = Home::released();
    home.back_up(Err(VolumeFailureKind::Interrupted));
    assert_eq!(home.step(), Some(Step::Wait));

    home.state.now += 15;
    assert!(home.job().is_some());
}

#[test]
fn generation_before_a_loss_at_the_deletion_is_named() {
    let mut emptied = Home::released();
    emptied.back_up(Err(VolumeFailureKind::Diverged));
    assert_eq!(emptied.step(), Some(Step::End(Ending::Emptied)));
    assert_eq!(emptied.completeness(NAME), Completeness::BeforeEmptying);

    let mut shrunk = Home::released();
    let before = shrunk.record().last_generation().unwrap().clone();
    shrunk.back_up(Ok(10));
    assert_eq!(shrunk.completeness(NAME), Completeness::LastAfterLoss(before.into()));
}

#[test]
fn backup_cannot_add_a_generation_once_the_provisioner_may_delete_files() {
    for end_postponement in [turn_off, exclude] {
        let mut home = Home::released();
        let session = SessionRequest::writing(NAME, &home.record().repositories[0].target);
        assert!(schedule::may_open(&home.state, "pi-1", &session));

        end_postponement(&mut home);
        home.take_step();

        assert!(!schedule::may_open(&home.state, "pi-1", &session));
    }
}

#[test]
fn last_copies_are_of_one_instant_only_within_one_installation() {
    let mut home = Home::released();
    home.back_up(Ok(1_000_000));
    let copied_at = home.state.now;

    for (created_at, expected) in [(copied_at - DAY, true), (copied_at + 1, false)] {
        let mut other = home.record().clone();
        other.created_at = Some(created_at);
        other.repositories[0].generations[1].time += 20;
        home.state.records.insert("other".to_owned(), (other, 1));

        let [own, other] = [NAME, "other"].map(|name| {
            let mut all = choice::everything(&home.state, name).into_iter();
            all.find(|data| choice::is_last_copy(&home.state, data)).unwrap()
        });
        assert_eq!(choice::are_of_one_instant(&home.state, &own, &other), expected);
    }
}
