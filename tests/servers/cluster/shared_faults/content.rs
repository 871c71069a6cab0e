//! Objects and requests that the API server or etcd accept, and that are far larger than usual.

use std::fs;

use etcd_client::{GetOptions, Txn, TxnOp, TxnOpResponse, WatchOptions};
use k3s_server::k3s::objects::schema::{NodeObject, PersistentVolume, PersistentVolumeClaim};
use k3s_server::k3s::objects::{Object, stored};
use serde_json::json;

use super::{
    feature_process, record_secret, recorded_keys, reserve_processor, task_faults,
    while_clients_write,
};
use crate::cluster::faults::prepare;
use crate::cluster::ledger::{connect, runtime};
use crate::support::cluster::Cluster;
use crate::support::events::assert_mentions;
use crate::support::machine::{Machine, until};

/// The peak memory of a daemon in these tests. The unit's limit is 384 MiB.
const DAEMON_MIB_MAX: u64 = 250;

fn encoded(object: &impl Object) -> Vec<u8> {
    let mut value = b"k8s\0".to_vec();
    prost::encoding::bytes::encode(2, &object.encode_to_vec(), &mut value);
    value
}

/// Writes the values with few requests, as far as their size allows.
fn put_all(machine: &Machine, values: impl Iterator<Item = (String, Vec<u8>)>) {
    runtime().block_on(async {
        let mut client = connect(machine).await;
        let mut values = values.peekable();
        while let Some((_, first)) = values.peek() {
            let count = (1_000_000 / first.len()).clamp(1, 100);
            let puts = values.by_ref().take(count).map(|(key, value)| TxnOp::put(key, value, None));
            client.txn(Txn::new().and_then(Vec::from_iter(puts))).await.unwrap();
        }
    });
}

/// Runs `event` on three servers, whose feature processes must outlast it, and checks their memory.
fn survives(event: impl FnOnce(&Cluster)) {
    reserve_processor();
    let mut cluster = Cluster::of(3, "");
    let processes: Vec<_> = cluster.machines.iter().map(feature_process).collect();

    while_clients_write(&mut cluster, |cluster| {
        event(cluster);
        record_secret(cluster.any(), "last");
    });

    for (machine, process) in cluster.machines.iter().zip(processes) {
        assert_eq!(feature_process(machine), process, "{}", machine.log());
        let status = fs::read_to_string(format!("/proc/{}/status", machine.pid())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_circumfix("VmHWM:", "kB")).unwrap();
        assert!(peak.trim().parse::<u64>().unwrap() >> 10 < DAEMON_MIB_MAX, "{peak} KiB");
    }
}

#[test]
fn deleted_objects_with_huge_contents_get_one_record_each() {
    let namespace = "n".repeat(63);
    let metadata = json!({ "name": "huge", "namespace": namespace });
    let secrets: Vec<_> = (0..25_000).map(|it| json!({ "name": format!("s{it}") })).collect();
    let spec = json!({ "template": { "spec": { "imagePullSecrets": secrets } } });
    let deployment = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec });

    let maps = vec![r#"{"":0}"#; 170_000].join(",");
    let definition = format!(
        r#"{{"apiVersion":"apiextensions.k8s.io/v1beta1","kind":"CustomResourceDefinition",
        "metadata":{{"name":"a.example.com"}},"spec":{{"validation":[{maps}],"versions":[{{}},{{}}]}}}}"#
    );
    let objects = [
        (format!("/registry/deployments/{namespace}/huge"), deployment.to_string(), &*namespace),
        (
            "/registry/apiextensions.k8s.io/customresourcedefinitions/a.example.com".into(),
            definition,
            "",
        ),
    ];

    survives(|cluster| {
        for (key, value, namespace) in objects {
            cluster.any().put(&key, &value);
            cluster.any().kv().delete(&key).unwrap();
            record_secret(cluster.any(), &format!("after-{}", value.len()));
            assert_eq!(recorded_keys(cluster.any(), namespace), [key]);
        }
    });
}

#[test]
fn claims_with_huge_annotations_leave_one_condition_each_up_to_the_limit() {
    let volumes = (0..30).flat_map(|number| {
        let name = format!("data-{number}");
        let mut claim = PersistentVolumeClaim::read(stored::CLAIM).unwrap();
        claim.spec.volume_name.clone_from(&name);
        let unknown = (0..9_000).map(|it| (format!("k3s-server.io/backup{it}"), String::new()));
        claim.metadata.annotations.extend(unknown);

        let mut volume = PersistentVolume::read(stored::VOLUME).unwrap();
        volume.metadata.name.clone_from(&name);
        volume.metadata.annotations.insert("note".to_owned(), "x".repeat(250_000));
        volume.spec.claim.as_mut().unwrap().name.clone_from(&name);
        [
            (format!("{}default/{name}", PersistentVolumeClaim::PREFIX), encoded(&claim)),
            (format!("{}{name}", PersistentVolume::PREFIX), encoded(&volume)),
        ]
    });

    survives(|cluster| {
        put_all(cluster.any(), volumes);
        for machine in &cluster.machines {
            until("the volumes above the limit are named", || {
                task_faults(machine).contains("leaves out /registry/persistentvolumes/data-")
            });
        }
    });
}

#[test]
fn volume_that_cannot_be_decoded_gets_no_advice_to_delete_it() {
    let cluster = Cluster::with(1, "", |machine| prepare(machine, "10"));
    let machine = cluster.any();

    machine.put("/registry/persistentvolumes/photos", "k8s:enc:aescbc:v1:key:text");

    until("the error is reported", || task_faults(machine).contains("keeps failing"));
    assert_mentions(&task_faults(machine), &["photos", "not protobuf"]);
    assert!(!task_faults(machine).contains("leaves out"));
}

#[test]
fn thousands_of_unready_nodes_give_few_conditions_and_are_counted() {
    let nodes = (0..3_000).map(|number| {
        let mut node = NodeObject::default();
        node.metadata.name = format!("gone-{number}");
        (format!("{}gone-{number}", NodeObject::PREFIX), encoded(&node))
    });

    survives(|cluster| {
        put_all(cluster.any(), nodes);
        let machine = cluster.any();
        let faults = until("all Nodes are counted", || {
            Some(task_faults(machine)).filter(|faults| faults.contains("and 2743 more"))
        });
        assert_mentions(&faults, &["leaves out /registry/minions/gone-"]);
        assert!(machine.cli_status().conditions().len() < 30);
    });
}

#[test]
fn transaction_that_reads_its_own_large_write_gets_its_whole_response() {
    const READS: usize = 20;
    survives(|cluster| {
        for machine in &cluster.machines {
            let mut requests = vec![TxnOp::put(&*machine.name, vec![b'x'; 1_400_000], None)];
            requests.extend(std::iter::repeat_n(TxnOp::get(&*machine.name, None), READS));

            let response = runtime().block_on(async {
                let client = connect(machine).await.kv_client();
                let mut client = client.max_decoding_message_size(64 << 20);
                client.txn(Txn::new().and_then(requests)).await.unwrap()
            });

            let size_of_read = |response| match response {
                TxnOpResponse::Get(read) => Some(read.kvs()[0].value().len()),
                TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) | TxnOpResponse::Txn(_) => None,
            };
            let sizes: Vec<_> =
                response.op_responses().into_iter().filter_map(size_of_read).collect();
            assert_eq!(sizes, [1_400_000; READS]);
        }
    });
}

/// A server that has not applied a compaction yet may serve a watch that begins below it, which etcd's
/// leader would refuse. It must then have every event.
#[test]
fn watch_below_a_compaction_gets_every_event_or_is_refused() {
    const WRITES: i64 = 30;
    let mut cluster = Cluster::of(3, "");
    let follower = cluster.followers()[0];
    let other = (follower + 1) % 3;
    let mut served = 0;

    for round in 0..8 {
        let runtime = runtime();
        let mut writer = runtime.block_on(connect(&cluster.machines[other]));
        let mut last = 0;
        for number in 0..WRITES {
            let written = runtime.block_on(writer.put("watched", number.to_string(), None));
            last = written.unwrap().header().unwrap().revision();
        }
        let first = runtime
            .block_on(writer.get("watched", Some(GetOptions::new().with_revision(last - 10))));
        let first = first.unwrap().kvs()[0].clone();

        let machine = &mut cluster.machines[follower];
        machine.pause();
        runtime.block_on(writer.compact(last, None)).unwrap();
        if round % 2 == 0 {
            machine.resume();
        } else {
            machine.kill();
            machine.up();
        }

        let versions = runtime.block_on(versions_from(machine, first.mod_revision(), last));
        if let Some(versions) = versions {
            let end = first.version() + i64::try_from(versions.len()).unwrap();
            assert_eq!(versions, Vec::from_iter(first.version()..end), "round {round}");
            served += 1;
        }
    }
    println!("{served} of 8 watches were served");
}

/// Returns the versions that a watch delivers up to the revision `last`, or `None` if it is refused
/// before its first event.
async fn versions_from(machine: &Machine, start: i64, last: i64) -> Option<Vec<i64>> {
    let options = WatchOptions::new().with_start_revision(start);
    let mut watch = connect(machine).await.watch("watched", Some(options)).await.unwrap();
    let mut versions = Vec::new();
    loop {
        let response = watch.message().await.unwrap().unwrap();
        if response.canceled() {
            return if versions.is_empty() { None } else { Some(versions) };
        }
        for written in response.events().iter().filter_map(|event| event.kv()) {
            versions.push(written.version());
            if written.mod_revision() >= last {
                return Some(versions);
            }
        }
    }
}
