//! Tests reading and changing objects that a real K3s has stored.

use super::schema::*;
use super::stored::*;
use super::*;

fn read<T: Object>(value: &[u8]) -> T {
    T::read(value).unwrap()
}

fn taint(key: &str, effect: &str) -> Taint {
    Taint { key: key.to_owned(), value: "7".to_owned(), effect: effect.to_owned() }
}

#[test]
fn node_is_read_and_loses_only_its_taint_or_its_addresses() {
    let (server, worker): (NodeObject, NodeObject) = (read(NODE), read(WORKER));
    assert_eq!((server.is_server(), worker.is_server(), worker.is_ready()), (true, false, true));
    assert_eq!(server.address(), "10.88.0.2".parse().ok());

    let theirs = node::tainted(NODE, "theirs", Some(&taint("theirs", "NoSchedule"))).unwrap();
    let both = node::tainted(&theirs, "ours/", Some(&taint("ours/off", "NoSchedule"))).unwrap();
    assert_eq!(read::<NodeObject>(&both).spec.taints.len(), 2);
    assert_eq!(node::tainted(&both, "ours/", None), Some(theirs));
    assert_eq!(node::tainted(NODE, "ours/", None), None);

    let bare = node::without_addresses(NODE).unwrap();
    assert!(!String::from_utf8_lossy(&bare).contains("10.88.0.2\u{12}"));
    let mut expected = server;
    expected.status.addresses.clear();
    expected
        .metadata
        .annotations
        .retain(|key, _| !key.ends_with("al-ip") && !key.ends_with("node-ip"));
    assert_eq!(read::<NodeObject>(&bare), expected);
}

#[test]
fn node_takes_a_pod_by_its_labels_and_taints() {
    let (anywhere, picky) = (read::<Pod>(POD).spec, read::<Pod>(PICKY_POD).spec);
    let takes = |node: &NodeObject| [&anywhere, &picky].map(|pod| node.takes(pod));
    let mut node: NodeObject = read(NODE);
    assert_eq!((takes(&node), takes(&read(WORKER))), ([true, true], [true, false]));
    node.metadata.labels.remove("kubernetes.io/os");
    node.spec.taints = vec![taint("a", "PreferNoSchedule")];
    assert_eq!(takes(&node), [true, false]);
    node.spec.taints = vec![taint("a", "NoSchedule")];
    assert_eq!(takes(&node), [false, false]);
}

#[test]
fn pod_changes_are_idempotent_and_preserve_other_fields() {
    let before: Pod = read(POD);
    assert_eq!((before.is_ready(), &*before.spec.node_name), (true, "pi-2"));
    assert_eq!(before.controller().unwrap().uid, read::<ReplicaSet>(REPLICA_SET).metadata.uid);

    let marked = pod::not_ready(POD, 1_800_000_000).unwrap();
    assert_eq!((read::<Pod>(&marked).is_ready(), marked.len()), (false, POD.len() + 1));
    assert_eq!(pod::not_ready(&marked, 9), None);

    let deleted = pod::deleted(POD, 100).unwrap();
    let mut expected = before;
    expected.metadata.generation += 1;
    expected.metadata.deletion_timestamp = Some(Time { seconds: 130, nanos: Some(0) });
    assert_eq!((read::<Pod>(&deleted), pod::deleted(&deleted, 200)), (expected, None));
}

#[test]
fn templates_volumes_and_leases_are_read() {
    let templates =
        [read::<StatefulSet>(STATEFUL_SET).spec.template, read::<BatchJob>(JOB).spec.template];
    assert_eq!(templates.map(|it| it.spec.grace_seconds), [30, 30]);
    let claim = read::<Pod>(FILES_POD).spec.volumes.remove(0).source.claim.unwrap();
    assert_eq!(
        [claim.name, read::<PersistentVolumeClaim>(CLAIM).spec.volume_name],
        ["files-pi-2"; 2]
    );

    let (held, released) = (read::<KubernetesLease>(LEASE).spec, lease::released(LEASE).unwrap());
    assert!(held.holder.starts_with("pi-1_") && held.seconds == 45);
    assert_eq!(
        read::<KubernetesLease>(&released).spec,
        LeaseSpec { holder: String::new(), ..held }
    );
}

#[test]
fn removing_the_last_finalizer_deletes_a_terminating_object() {
    let protection = "kubernetes.io/pv-protection";
    let Some(ObjectChange::Write(freed)) = finalizer::removed(VOLUME, protection) else { panic!() };
    assert_eq!(read::<PersistentVolume>(&freed).spec, read::<PersistentVolume>(VOLUME).spec);
    assert_eq!(finalizer::removed(&freed, protection), None);
    let with = |pod: &[u8], names: &[&str]| {
        let add = |it: &mut wire::EncodedFields| names.iter().for_each(|name| it.add(14, *name));
        wire::edited(pod, |pod| pod.each(wire::METADATA, add)).unwrap()
    };
    let deleted = pod::deleted(POD, 1).unwrap();
    assert_eq!(finalizer::removed(&with(&deleted, &["a"]), "a"), Some(ObjectChange::Delete));
    let left = ObjectChange::Write(with(&deleted, &["b"]));
    assert_eq!(finalizer::removed(&with(&deleted, &["a", "b"]), "a"), Some(left));

    let json = |more| format!(r#"{{"metadata":{{{more}"finalizers":["a"]}}}}"#).into_bytes();
    let stays = ObjectChange::Write(br#"{"metadata":{}}"#.into());
    assert_eq!(finalizer::removed(&json(""), "a"), Some(stays));
    assert_eq!(
        finalizer::removed(&json(r#""deletionTimestamp":"t","#), "a"),
        Some(ObjectChange::Delete)
    );
}

#[test]
fn undecodable_values_are_not_changed() {
    for value in [&POD[..POD.len() - 9], b"k8s:enc:aescbc:v1:key:", b"{}", b""] {
        assert_eq!((Pod::read(value), pod::not_ready(value, 1)), (None, None));
        assert_eq!(finalizer::removed(value, "a"), None);
    }
}
