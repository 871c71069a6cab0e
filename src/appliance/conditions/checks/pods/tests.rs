//! Tests of the whole check, on a store with objects that a real K3s has written.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;

use super::*;
use crate::boards::K3sState;
use crate::conditions::examples::rollout;
use crate::conditions::{VolumeOverview, VolumeReport};
use crate::node_failure::{NodeSeen, NodesSeen};
use crate::rollout::{BoardState, RolloutBoard, RolloutState, RolloutView};
use k3s_server_base::env::host;
use k3s_server_k3s::objects::progress::*;
use k3s_server_k3s::objects::schema::*;
use k3s_server_k3s::objects::{Object as _, stored};
use k3s_server_store::mvcc::{DrainOn, Store, StoreOptions};

/// A pending pod on `pi-2` with a local volume there. The claim `other` is on `pi-4`.
struct Case {
    pod: Pod,
    progress: PodProgress,
    /// The reason and the message of each event, oldest first.
    events: Vec<(&'static str, &'static str)>,
    nodes: Vec<NodeObject>,
    view: RolloutView,
    volumes: VolumeReport,
}

type Change = fn(&mut Case);

impl Case {
    fn new() -> Self {
        let mut pod = Pod::read(stored::FILES_POD).unwrap();
        pod.status = PodStatus { phase: "Pending".into(), conditions: Vec::new() };
        let nodes = [stored::NODE, stored::WORKER].map(|it| NodeObject::read(it).unwrap()).into();
        let state = Some(BoardState { k3s: K3sState::Ready, ..BoardState::default() });
        let boards = vec![RolloutBoard { name: "pi-2".into(), state, ..RolloutBoard::default() }];
        let view = RolloutView { boards, ..RolloutView::default() };
        let volumes = VolumeReport::default();
        Self { pod, progress: PodProgress::default(), events: Vec::new(), nodes, view, volumes }
    }

    fn waits(&mut self, reason: &str, message: &str) {
        let mut container = ContainerStatus::default();
        container.state.waiting =
            Some(WaitingState { reason: reason.into(), message: message.into() });
        self.progress.status.containers = vec![container];
    }

    fn rows(&self) -> Vec<(Bytes, Vec<u8>)> {
        let path = self.pod.path_of(&self.pod.metadata.name);
        let mut rows = vec![(
            Pod::key(&path),
            [self.pod.encode_to_vec(), self.progress.encode_to_vec()].concat(),
        )];
        rows.extend(
            self.nodes.iter().map(|it| (NodeObject::key(&it.metadata.name), it.encode_to_vec())),
        );
        for (name, node) in [("files-pi-2", "pi-2"), ("other", "pi-4")] {
            let mut claim = PersistentVolumeClaim::read(stored::CLAIM).unwrap();
            claim.spec.volume_name = name.into();
            rows.push((PersistentVolumeClaim::key(&self.pod.path_of(name)), claim.encode_to_vec()));
            let mut volume = PersistentVolume::read(stored::VOLUME).unwrap();
            volume.spec.affinity.required.as_mut().unwrap().terms[0].labels[0].values =
                vec![node.into()];
            rows.push((PersistentVolume::key(name), volume.encode_to_vec()));
        }
        for &(reason, message) in &self.events {
            let object = InvolvedObject { uid: self.pod.metadata.uid.clone() };
            let event = ObjectEvent { object, reason: reason.into(), message: message.into() };
            rows.push((ObjectEvent::key(&format!("{path}.{reason}")), event.encode_to_vec()));
        }
        rows
    }

    /// Makes the pod's board unreachable, while another board still runs K3s.
    fn lose_board(&mut self) {
        self.nodes[0].status.conditions.clear();
        let state = self.view.boards[0].state.take();
        self.view.boards.push(RolloutBoard { name: "pi-1".into(), state, ..Default::default() });
    }

    fn seen(&self) -> NodesSeen {
        let seen = |it: &NodeObject| {
            (it.metadata.name.clone(), NodeSeen { is_ready: it.is_ready(), ..NodeSeen::default() })
        };
        NodesSeen(self.nodes.iter().map(seen).collect())
    }

    /// Returns the id and the fix of the finding after so many minutes, or `app`, or `nothing`.
    fn result_after(&self, minutes: u64) -> String {
        let dir = tempfile::tempdir().unwrap();
        let store = store_with(dir.path(), self.rows());
        let seen = self.seen();
        let mut watch = PodWatch::default();
        let start = Instant::now();
        let now = start + Duration::from_mins(minutes);
        let [_, facts] = [start, now]
            .map(|at| watch.check(&store.read().unwrap(), &seen, &self.view.boards, at).unwrap());
        match evaluate(&facts, &self.view, &self.volumes, now).first() {
            Some(finding) => format!("{} {}", finding.kind.id(), finding.remedy),
            None if failing_apps(&facts, now).count == 1 => "app".to_owned(),
            None => "nothing".to_owned(),
        }
    }
}

fn store_with(directory: &Path, rows: Vec<(Bytes, Vec<u8>)>) -> Store {
    let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    let store = Store::open(&host::env(), &directory.join("state"), &options).unwrap();
    let written = store.write(|txn| {
        for (key, object) in rows {
            let mut value = b"k8s\0".to_vec();
            prost::encoding::bytes::encode(2, &object, &mut value);
            txn.put(&key, &value.into(), 0)?;
            txn.end_revision();
        }
        Ok(())
    });
    written.unwrap();
    store
}

#[test]
fn pods_whose_claims_take_too_long_to_read_are_left_out_and_named() {
    let mut case = Case::new();
    case.lose_board();
    let mut rows = case.rows();

    let mut claim = PersistentVolumeClaim::read(stored::CLAIM).unwrap();
    claim.spec.volume_name = "files-pi-2".into();
    claim.metadata.annotations.insert("note".into(), "x".repeat(1 << 20));
    rows.push((PersistentVolumeClaim::key(&case.pod.path_of("files-pi-2")), claim.encode_to_vec()));
    for number in 0..300 {
        rows.push((Pod::key(&case.pod.path_of(&format!("z{number}"))), case.pod.encode_to_vec()));
    }

    let dir = tempfile::tempdir().unwrap();
    let store = store_with(dir.path(), rows);
    let view = store.read().unwrap();
    let facts = PodWatch::default().check(&view, &case.seen(), &case.view.boards, Instant::now());

    let facts = facts.unwrap();
    assert!((100..300).contains(&facts.waiting.len()), "{}", facts.waiting.len());
    assert!(format!("{:?}", facts.left_out.fault()).contains("/z"));
}

fn assert_results(prepare: Change, cases: &[(Change, &str, &str)]) {
    for (number, (change, id, fix)) in cases.iter().enumerate() {
        let mut case = Case::new();
        prepare(&mut case);
        change(&mut case);
        let found = case.result_after(30);
        assert!(found.starts_with(id) && found.contains(fix), "case {number}: {found}");
    }
}

#[test]
fn scheduled_pod_is_an_alarm_only_if_its_board_or_its_volume_is_at_fault() {
    const SANDBOX: (&str, &str) = ("FailedCreatePodSandBox", "failed to setup network");
    let stuck = "pods-not-starting";
    assert_results(
        |it| it.waits("ContainerCreating", ""),
        &[
            (|_| (), stuck, "repair"),
            (|it| it.events = vec![("Pulling", ""), SANDBOX], stuck, "repair"),
            (|it| it.events = vec![SANDBOX, ("Pulling", "")], "nothing", ""),
            (|it| it.events = vec![(SANDBOX.0, "no runtime for \"wasm\"")], "app", ""),
            (|it| it.events = vec![("FailedMount", "volume \"files-pi-2\"")], stuck, "disk"),
            (|it| it.events = vec![("FailedMount", "hostPath type check failed")], stuck, "disk"),
            (|it| it.events = vec![("FailedMount", "secret \"a\" not found")], "app", ""),
            (|it| it.waits("CrashLoopBackOff", "back-off 5m0s"), "app", ""),
            (|it| it.waits("ErrImagePull", "not found"), "app", ""),
            (|it| it.waits("ErrImagePull", "no space left on device"), stuck, ""),
            (|it| it.pod.status.phase = "Failed".into(), "nothing", ""),
            (
                |it| it.view.boards[0].state.as_mut().unwrap().k3s = K3sState::Starting,
                "nothing",
                "",
            ),
            (|it| it.nodes[0].status.conditions.clear(), "pods-waiting", "is online"),
            (Case::lose_board, "pods-waiting", "NoExecute"),
            (
                |it| {
                    it.nodes[0]
                        .status
                        .conditions
                        .iter_mut()
                        .for_each(|one| one.status = "True".into())
                },
                stuck,
                "describe node",
            ),
        ],
    );
}

#[test]
fn taint_is_advised_only_for_a_pod_that_does_not_move_with_its_volume() {
    let mut case = Case::new();
    case.lose_board();
    case.volumes.volumes = vec![VolumeOverview {
        claim: "default/files-pi-2".into(),
        node: "pi-2".into(),
        move_command: Some("the move".into()),
        ..VolumeOverview::default()
    }];
    let found = case.result_after(30);
    assert!(found.contains("the move") && !found.contains("taint"), "{found}");
    assert!(found.contains("powered off"), "{found}");

    case.pod.spec.volumes.clear();
    case.pod.metadata.owners.clear();
    assert!(case.result_after(30).contains("NoExecute"));
}

#[test]
fn taint_is_reported_once_its_node_is_ready_although_no_pod_waits() {
    let tainted: Change = |it| {
        it.nodes[0]
            .spec
            .taints
            .push(Taint { key: cause::OUT_OF_SERVICE.into(), ..Taint::default() });
        it.pod.status.phase = "Succeeded".into();
    };
    assert_results(
        tainted,
        &[
            (|_| (), "pods-not-starting", "taint node pi-2 node.kubernetes.io/out-of-service-`"),
            (Case::lose_board, "nothing", ""),
        ],
    );
}

#[test]
fn pod_gets_time_to_start() {
    assert_eq!(Case::new().result_after(1), "nothing");
}

#[test]
fn unscheduled_pod_is_an_alarm_if_it_is_tied_to_a_node_that_does_not_take_it() {
    let second_claim: Change = |it| {
        let mut volume = PodVolume::default();
        volume.source.claim = Some(NamedVolume { name: "other".into(), read_only: false });
        it.pod.spec.volumes.push(volume);
    };
    let drained: Change = |it| {
        it.nodes[0].spec.unschedulable = true;
        it.view.rollout = Some(rollout(RolloutState::Running));
    };
    let all_cordoned: Change = |it| {
        it.pod.spec.volumes.clear();
        it.nodes.iter_mut().for_each(|node| node.spec.unschedulable = true);
    };
    let waiting = "pods-waiting";
    assert_results(
        |it| it.pod.spec.node_name.clear(),
        &[
            (|_| (), "app", ""),
            (|it| it.pod.spec.volumes.clear(), "app", ""),
            (Case::lose_board, waiting, "bring pi-2 back"),
            (|it| drop(it.nodes.remove(0)), waiting, "bring pi-2 back"),
            (|it| it.nodes[0].spec.unschedulable = true, waiting, "uncordon pi-2"),
            (second_claim, waiting, "volume restore default/other --to pi-2"),
            (drained, "nothing", ""),
            (all_cordoned, waiting, "uncordon"),
        ],
    );
}
