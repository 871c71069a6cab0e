//! Tests which volumes are found in Kubernetes' objects, and what is reported about them.

use std::collections::BTreeSet;

use prost::Message;

use crate::model::annotations::{BACKUP, EXCLUDE, PAUSE};
use crate::model::records::{BackupPolicy, BackupTarget, Generation, VolumeRecord};
use crate::model::secrets::StoreFacts;
use crate::model::state::{NO_NODE, Volume, VolumeClusterState, VolumeHost};
use crate::rules::policy::{self, DueChange, PolicyChange};
use crate::rules::schedule;
use crate::rules::{apps, report};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::schema::*;
use k3s_server_k3s::objects::{self, Object};

pub const HOSTNAME: &str = "kubernetes.io/hostname";
const SLOT: &str = "home.example/slot";
pub const SELECTED: &str = "local.path.provisioner/selected-node";
const BY: &str = "pv.kubernetes.io/provisioned-by";

type Pairs<'a> = &'a [(&'a str, &'a str)];

fn metadata(name: &str, annotations: Pairs<'_>) -> ObjectMeta {
    let annotations = annotations.iter().map(|&(key, value)| (key.into(), value.into())).collect();
    ObjectMeta { name: name.into(), namespace: "home".into(), annotations, ..Default::default() }
}

pub fn stored<T: Object>(path: &str, object: &T) -> KeyValue {
    let mut value = b"k8s\0".to_vec();
    prost::encoding::bytes::encode(2, &Message::encode_to_vec(object), &mut value);
    KeyValue { key: T::key(path), value: value.into(), ..KeyValue::default() }
}

/// Returns a `local` volume whose claim has the same name.
pub fn volume(name: &str, annotations: Pairs<'_>, affinity: Pairs<'_>) -> PersistentVolume {
    let mut volume =
        PersistentVolume { metadata: metadata(name, annotations), ..Default::default() };
    volume.spec.source.local = Some(NamedField { name: format!("/srv/{name}") });
    volume.spec.claim =
        Some(ObjectReference { namespace: "home".into(), name: name.into(), uid: name.into() });
    let term = |&(key, value): &(&str, &str)| {
        let (key, operator, values) = (key.into(), "In".into(), vec![value.into()]);
        NodeSelectorTerm {
            labels: vec![NodeSelectorRequirement { key, operator, values }],
            fields: vec![],
        }
    };
    let terms: Vec<_> = affinity.iter().map(term).collect();
    volume.spec.affinity.required = (!terms.is_empty()).then_some(NodeSelector { terms });
    volume
}

/// Returns a pod that mounts claims, each read-only or not.
pub fn pod(uid: &str, node: &str, claims: &[(&str, bool)]) -> Pod {
    let mut pod = Pod { metadata: metadata(uid, &[]), ..Pod::default() };
    (pod.metadata.uid, pod.spec.node_name) = (uid.into(), node.into());
    for &(name, read_only) in claims {
        let claim = Some(NamedVolume { name: name.into(), read_only: false });
        let source = PodVolumeSource { claim, ..Default::default() };
        pod.spec.volumes.push(PodVolume { name: name.into(), source });
        let mounts = vec![NamedVolume { name: name.into(), read_only }];
        pod.spec.containers.push(Container { mounts });
    }
    pod
}

fn provisioned(name: &str) -> KeyValue {
    stored(name, &volume(name, &[(SELECTED, "pi-1")], &[(HOSTNAME, "pi-1")]))
}

fn claim(name: &str, annotations: Pairs<'_>) -> KeyValue {
    let claim =
        PersistentVolumeClaim { metadata: metadata(name, annotations), ..Default::default() };
    stored(&format!("home/{name}"), &claim)
}

/// Returns a cluster with backups on, three servers, and these objects.
fn cluster(objects: &[KeyValue]) -> VolumeClusterState {
    let labels: [Pairs<'_>; 3] = [
        &[(HOSTNAME, "pi-1"), (SLOT, "one")],
        &[(HOSTNAME, "garden"), (SLOT, "two")],
        &[(HOSTNAME, "pi-3")],
    ];
    let (mut keys, mut boards) = (objects.to_vec(), Vec::new());
    for (number, labels) in (1..).zip(labels) {
        let (name, mut node) = (format!("pi-{number}"), NodeObject::default());
        (node.metadata.name, node.metadata.labels) =
            (name.clone(), metadata("", labels).annotations);
        node.status
            .conditions
            .push(ObjectCondition { kind: "Ready".into(), status: "True".into() });
        keys.push(stored(&name, &node));
        boards.push(VolumeHost {
            node: name.clone(),
            name,
            is_server: true,
            is_up: true,
            store: Some(([127, 0, 0, number], 2382).into()),
            facts: Some(StoreFacts::default()),
            ..VolumeHost::default()
        });
    }
    let policy = Some(BackupPolicy { is_enabled: true, ..BackupPolicy::default() });
    VolumeClusterState { policy, boards, ..VolumeClusterState::new(&keys, &[], 0).unwrap() }
}

fn conditions(state: &VolumeClusterState) -> Vec<String> {
    report::report(state).conditions.into_iter().map(|condition| condition.id).collect()
}

#[test]
fn volumes_of_the_provisioner_are_copied_from_their_node_under_any_name_and_label() {
    let helm = (BY, "cluster.local/local-path-provisioner");
    let cases: [(Pairs<'_>, Pairs<'_>, &str); 8] = [
        (&[helm], &[(HOSTNAME, "pi-1")], "pi-1"),
        (&[(BY, "example.com/ssd"), (SELECTED, "pi-1")], &[(HOSTNAME, "pi-1")], "pi-1"),
        (&[helm], &[(HOSTNAME, "garden")], "pi-2"),
        (&[(SELECTED, "pi-2")], &[(SLOT, "two")], "pi-2"),
        // The owner has moved the label together with the disk.
        (&[(SELECTED, "pi-2")], &[(SLOT, "one")], "pi-1"),
        // The Node was deleted.
        (&[(SELECTED, "pi-9")], &[(HOSTNAME, "shed")], "pi-9"),
        (&[helm], &[(HOSTNAME, "pi-9")], "pi-9"),
        // `sharedFileSystemPath`
        (&[(SELECTED, "pi-3")], &[], "pi-3"),
    ];
    for (annotations, affinity, node) in cases {
        let state = cluster(&[stored("a", &volume("a", annotations, affinity))]);
        let found = &state.volumes["a"];
        assert_eq!((&*found.node, found.exclusion), (node, None), "{annotations:?} {affinity:?}");
        let expected = Vec::from_iter((node == "pi-9").then_some("volume-directory-missing"));
        assert_eq!(conditions(&state), expected);
    }
}

#[test]
fn volume_without_a_copy_is_a_condition_until_it_is_included_or_excluded() {
    let hand_made = volume("a", &[], &[(HOSTNAME, "pi-1")]);
    let anywhere = volume("a", &[], &[(HOSTNAME, "pi-1"), (HOSTNAME, "pi-3")]);
    let mut device = hand_made.clone();
    device.spec.mode = "Block".into();
    for (volume, node, can_be_included) in
        [(hand_made, "pi-1", true), (anywhere, NO_NODE, false), (device, "pi-1", false)]
    {
        for (value, is_copied) in
            [(None, false), (Some("true"), can_be_included), (Some("false"), false)]
        {
            let annotations: Vec<_> = value.map(|value| (BACKUP, value)).into_iter().collect();
            let mut state = cluster(&[stored("a", &volume), claim("a", &annotations)]);
            let found = &state.volumes["a"];
            assert_eq!((&*found.node, found.exclusion.is_none()), (node, is_copied), "{value:?}");
            let is_reported = !is_copied && value != Some("false");
            assert_eq!(conditions(&state), ["volume-not-copied"][..is_reported.into()]);
            state.policy.as_mut().unwrap().is_enabled = false;
            assert_eq!(conditions(&state), [""; 0]);
        }
    }
}

#[test]
fn ephemeral_volume_is_skipped_and_a_released_one_ignores_the_new_claim_of_its_name() {
    let mut owned = PersistentVolumeClaim::default();
    let pod = OwnerReference { kind: "Pod".into(), is_controller: true, ..Default::default() };
    owned.metadata.owners.push(OwnerReference { name: "job".into(), ..pod });
    let mut released = volume("b", &[(SELECTED, "pi-1")], &[(HOSTNAME, "pi-1")]);
    (released.status.phase, released.spec.reclaim_policy) = ("Released".into(), "Retain".into());
    let new_claim = claim("b", &[(BACKUP, "false")]);
    let state = cluster(&[
        provisioned("job-a"),
        stored("home/job-a", &owned),
        stored("b", &released),
        new_claim,
    ]);
    assert_eq!(["job-a", "b"].map(|it| state.volumes[it].exclusion), [Some("ephemeral"), None]);
    assert_eq!(conditions(&state), [""; 0]);
}

#[test]
fn invalid_annotation_is_a_condition_and_the_volume_is_still_copied() {
    let state = cluster(&[provisioned("a"), claim("a", &[(BACKUP, "no"), (EXCLUDE, "cache")])]);
    let (volume, found) = (&state.volumes["a"], report::report(&state).conditions);
    assert_eq!((volume.exclusion, &volume.options.excludes[..]), (None, &["cache".to_owned()][..]));
    assert_eq!(conditions(&state), ["volume-annotation-invalid"]);
    assert!(found[0].remedy.contains("kubectl annotate -n home pvc a k3s-server.io/backup-`"));
}

#[test]
fn move_uses_the_labels_of_the_destination_and_is_refused_without_them() {
    let moved = |affinity, to| {
        let state = cluster(&[stored("a", &volume("a", &[(SELECTED, "pi-1")], affinity))]);
        let value = state.moved(&state.volumes["a"], to).ok()??;
        let volume = PersistentVolume::read(&value).unwrap();
        assert_eq!(volume.metadata.annotations[SELECTED], to);
        Some(volume.spec.affinity.required?.terms[0].labels[0].values.join(" "))
    };
    assert_eq!(moved(&[(HOSTNAME, "pi-1")], "pi-2").unwrap(), "garden");
    assert_eq!(moved(&[(SLOT, "one")], "pi-2").unwrap(), "two");
    assert_eq!(moved(&[(SLOT, "one")], "pi-3"), None);
    assert_eq!(moved(&[], "pi-2"), None, "the old node would rename the shared directory");
}

#[test]
fn pods_that_write_to_connected_claims_form_one_group() {
    let mut ended = pod("job", "pi-1", &[("data", false), ("films", false)]);
    ended.status.phase = "Succeeded".into();
    let pods = [
        pod("db", "pi-1", &[("data", false), ("log", false), ("cache", false)]),
        pod("archiver", "pi-1", &[("log", false), ("archive", false)]),
        pod("browser", "pi-1", &[("data", true), ("films", true)]),
        pod("player", "pi-1", &[("films", false), ("cache", false), ("nfs", true)]),
        pod("pending", "", &[("data", false)]),
        ended,
    ];
    let mut objects = ["data", "log", "archive", "cache", "films"].map(provisioned).to_vec();
    objects.extend([claim("cache", &[(BACKUP, "false")]), claim("nfs", &[(PAUSE, "false")])]);
    objects.extend(pods.iter().map(|pod| stored(&pod.metadata.name, pod)));
    let state = cluster(&objects);
    let group = |name: &str| {
        let all = apps::copied_together(&state, &state.volumes[name]);
        let options: Vec<_> = all.iter().map(|volume| apps::copy_options(&state, volume)).collect();
        let pods: BTreeSet<_> = options.iter().flat_map(|it| it.pod_uids.clone()).collect();
        (
            Vec::from_iter(pods).join(" "),
            names(&all),
            options.iter().any(|it| it.is_pause_forbidden),
        )
    };
    assert_eq!(group("data"), ("archiver db".into(), "data log archive".into(), false));
    assert_eq!(group("films"), ("player".into(), "films".into(), true));
    assert_eq!(apps::moved_together(&state, &state.volumes["archive"]).len(), 5);
    assert_eq!(names(&apps::restored_together(&state, &state.volumes["log"])), "log");
}

fn names(volumes: &[&Volume]) -> String {
    Vec::from_iter(volumes.iter().map(|volume| &*volume.name)).join(" ")
}

#[test]
fn the_claims_of_a_stopped_replica_belong_together_and_avoid_its_siblings() {
    let mut template = pod("db", "", &[("data", false), ("log", false)]);
    template.spec.volumes.clear();
    template.metadata.labels = [("app".into(), "db".into())].into();
    template.spec.affinity.pod_anti.required.push(PodAffinityTerm {
        selector: Some(PodLabelSelector {
            labels: template.metadata.labels.clone(),
            ..Default::default()
        }),
        topology_key: HOSTNAME.into(),
        ..Default::default()
    });
    let mut sibling = template.clone();
    sibling.spec.node_name = "pi-2".into();
    let claims = ["data-db-0", "log-db-0", "data-db-1", "log-db-1"];
    let mut state = cluster(&[claims.map(provisioned), claims.map(|it| claim(it, &[]))].concat());
    let set = Workload { metadata: metadata("db", &[]), spec: WorkloadSpec { template } };
    state.add(&stored("home/db", &set)).unwrap();
    state.add(&stored("home/db-1", &sibling)).unwrap();
    let replica = apps::restored_together(&state, &state.volumes["data-db-0"]);
    assert_eq!(names(&replica), "data-db-0 log-db-0");
    let takes = |node| apps::check_placement(&state, &replica, node).is_ok();
    assert_eq!(["pi-2", "pi-3"].map(takes), [false, true]);
}

#[test]
fn a_hold_keeps_the_node_survives_a_move_and_leaves_no_trace() {
    let original = stored("a", &volume("a", &[], &[(SLOT, "one")]));
    let with = |value: Vec<u8>| cluster(&[KeyValue { value: value.into(), ..original.clone() }]);
    let held = objects::volume::held(&original.value).unwrap();
    assert_eq!(objects::volume::without_hold(&held).unwrap(), original.value);
    let affinity = PersistentVolume::read(&held).unwrap().spec.affinity.required.unwrap();
    let state = with(held);
    assert!(state.nodes.iter().all(|node| !node.matches(&affinity)));
    let moved = with(state.moved(&state.volumes["a"], "pi-2").unwrap().unwrap());
    assert_eq!(
        [&state, &moved].map(|it| (&*it.volumes["a"].node, it.volumes["a"].is_held)),
        [("pi-1", true), ("pi-2", true)]
    );
}

#[test]
fn a_released_volume_is_copied_only_if_it_was_before_or_asks_for_it() {
    // Its own annotation, that of its deleted claim, whether it has a copy, and whether it gets
    // one.
    for (own, remembered, has_copy, expected) in [
        (None, None, false, false),
        (None, None, true, true),
        (None, Some("false"), true, false),
        (Some("true"), Some("false"), false, true),
    ] {
        let mut released = volume("a", &[(SELECTED, "pi-1")], &[(HOSTNAME, "pi-1")]);
        released.metadata.annotations.extend(own.map(|it| (BACKUP.into(), it.into())));
        released.status.phase = "Released".into();
        let mut state = cluster(&[]);
        let record = &mut state.records.entry("a".into()).or_default().0;
        record.claim_annotations.extend(remembered.map(|it| (BACKUP.into(), it.into())));
        record
            .repository_mut(&BackupTarget::S3)
            .generations
            .extend(has_copy.then(Generation::default));
        state.add(&stored("a", &released)).unwrap();
        assert_eq!(
            schedule::is_scheduled(&state, &state.volumes["a"]),
            expected,
            "{own:?} {remembered:?}"
        );
    }
}

#[test]
fn the_servers_keys_apply_unless_they_contradict_each_other() {
    // The keys of two servers, whether the policy changes, and the number of conditions.
    for (keys, is_due, count) in [
        (["true", "s3"], true, 0),
        (["true", "on"], false, 0),
        (["s3", "pi-1:/mnt"], false, 2),
        (["true", "false"], false, 1),
    ] {
        let mut state = cluster(&[]);
        for (board, key) in state.boards.iter_mut().zip(keys) {
            board.facts.as_mut().unwrap().setting = Some(key.to_owned());
        }
        assert_eq!(policy::due(&state).is_some(), is_due, "{keys:?}");
        assert_eq!(conditions(&state), vec!["volume-setting-ignored"; count], "{keys:?}");
        assert!(
            PolicyChange::default().contradicted_by(&state).is_some(),
            "`volume disable` is refused"
        );
    }
}

#[test]
fn a_bucket_that_only_some_servers_name_is_a_condition() {
    let mut state = cluster(&[]);
    state.policy.as_mut().unwrap().second_target = Some(BackupTarget::S3);
    for (board, bucket) in state.boards.iter_mut().zip(["a/", "a/", "b/"]) {
        board.has_s3 = true;
        board.bucket = Some(bucket.to_owned());
    }
    assert_eq!(conditions(&state), ["volume-setting-ignored"]);
}

#[test]
fn store_in_memory_receives_copies_only_as_a_last_resort_and_is_then_a_condition() {
    let mut state = cluster(&[provisioned("a")]);
    let receiver =
        |state: &VolumeClusterState| schedule::targets(state, &state.volumes["a"]).remove(0);
    let in_memory = Some(StoreFacts { is_volatile: true, ..StoreFacts::default() });
    for (volatile, other) in [(1, "pi-3"), (2, "pi-2")] {
        let mut state = state.clone();
        state.boards[volatile].facts = in_memory.clone();
        assert_eq!(
            (receiver(&state), conditions(&state)),
            (BackupTarget::Server(other.into()), vec![])
        );
    }
    state.boards.truncate(2);
    state.boards[1].facts = in_memory;
    let mut record = VolumeRecord::default();
    record.repository_mut(&receiver(&state));
    state.records.insert("a".into(), (record, 1));
    assert_eq!(conditions(&state), ["volume-copies-volatile"]);
}

#[test]
fn backups_begin_by_default_with_a_volume_and_a_server_for_its_copy_unless_the_owner_has_chosen() {
    fn on_worker_of_one_server(state: &mut VolumeClusterState) {
        state.boards.drain(1..3);
        state.volumes.get_mut("a").unwrap().node = "pi-4".to_owned();
    }

    type Change = fn(&mut VolumeClusterState);
    let cases: [(&str, Change, bool); 9] = [
        ("three servers", |_| (), true),
        ("one has not reported", |it| it.boards[2].facts = None, true),
        ("only its own server", |it| it.boards.truncate(1), false),
        ("one server, and the volume on a worker", on_worker_of_one_server, true),
        ("no volume", |it| it.volumes.clear(), false),
        ("excluded", |it| it.volumes.get_mut("a").unwrap().exclusion = Some("excluded"), false),
        ("turned off", |it| it.policy = Some(BackupPolicy::default()), false),
        ("key", |it| it.boards[1].facts.as_mut().unwrap().setting = Some("false".into()), false),
        ("rollout", |it| it.has_rollout = true, false),
    ];
    for (case, change, expected) in cases {
        let mut state = VolumeClusterState { policy: None, ..cluster(&[provisioned("a")]) };
        change(&mut state);
        assert_eq!(matches!(policy::due(&state), Some(DueChange::Default)), expected, "{case}");
    }
}
