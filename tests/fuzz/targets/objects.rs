//! The parsers that get the cluster's content: Kubernetes' objects in protobuf and in JSON, Helm's
//! releases, and the product's own records.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use k3s_server::boards::record::ClusterRecord as _;
use k3s_server::k3s::objects::app::AppPod;
use k3s_server::k3s::objects::manifest::Manifest;
use k3s_server::k3s::objects::schema::{NodeObject, PersistentVolume, Pod};
use k3s_server::k3s::objects::{Object as _, finalizer, helm, lease, node, pod, stored, volume};
use k3s_server::proto::mvccpb::KeyValue;
use k3s_server::rollout::Rollout;
use k3s_server::volumes::model::state::VolumeClusterState;
use k3s_server::volumes::rules::{report, schedule};
use serde_json::{Value as Json, json};

/// The largest and the smallest number as a varint, and a length that exceeds any input.
pub const PROTOBUF_DICTIONARY: &[&[u8]] = &[
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01",
    b"\xff\xff\xff\xff\x0f",
    b"\x0a\x00",
];

pub const JSON_DICTIONARY: &[&[u8]] = &[
    b"9223372036854775807",
    b"-9223372036854775808",
    b"18446744073709551615",
    b"4294967295",
    b"null",
    b"{}",
    b"[[",
    br#""\u0000""#,
];

const NOW: i64 = 1_800_000_000;

fn key_value(key: &str, value: &[u8]) -> KeyValue {
    let key = Bytes::copy_from_slice(key.as_bytes());
    KeyValue { key, value: Bytes::copy_from_slice(value), mod_revision: 1, ..KeyValue::default() }
}

/// Returns a stored object with an encoded field added to its metadata.
fn with_metadata(object: &[u8], field: &[u8]) -> Vec<u8> {
    let mut message = Pod::read(object).map(|pod| prost::Message::encode_to_vec(&pod)).unwrap();
    prost::encoding::bytes::encode(1, &field.to_vec(), &mut message);

    let mut value = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod".to_vec();
    prost::encoding::bytes::encode(2, &message, &mut value);
    value
}

pub fn protobuf_seeds() -> Vec<Vec<u8>> {
    let objects = [
        stored::NODE,
        stored::LEASE,
        stored::POD,
        stored::PICKY_POD,
        stored::FILES_POD,
        stored::CLAIM,
        stored::VOLUME,
        stored::STATEFUL_SET,
        stored::SECRET,
    ];
    let last_generation = [b"\x38", PROTOBUF_DICTIONARY[0]].concat();
    let mut seeds: Vec<_> = objects.map(<[u8]>::to_vec).into();
    seeds.push(with_metadata(stored::POD, &last_generation));
    seeds
}

/// Treats the input as an object of every kind that a server decodes or changes.
pub fn run_protobuf(input: &[u8]) {
    run_json(input);

    let nodes = Vec::from_iter([stored::NODE, input].into_iter().filter_map(NodeObject::read));
    if let Some(pod) = Pod::read(input) {
        let _ = nodes.iter().filter(|node| node.takes(&pod.spec)).count();
    }
    if let Some(object) = PersistentVolume::read(input) {
        let _ = (object.node(&nodes), volume::moved(input, "pi-2", &nodes));
    }
    let _ = (AppPod::read(input), pod::not_ready(input, i64::MAX), pod::deleted(input, i64::MAX));
    let _ =
        (lease::released(input), node::without_addresses(input), node::tainted(input, "", None));
    let _ = (volume::held(input), volume::postponed(input), finalizer::removed(input, "a"));

    let keys = ["minions/pi-2", "persistentvolumeclaims/default/files-pi-2", "persistentvolumes/a"];
    let mut all = vec![key_value("/registry/minions/pi-1", stored::NODE)];
    all.extend(keys.map(|key| key_value(&format!("/registry/{key}"), input)));
    decide_on_volumes(&all);
}

pub fn json_seeds() -> Vec<Vec<u8>> {
    let owner = json!({ "apiVersion": "v1", "kind": "Pod", "name": "a", "controller": true });
    let metadata = json!({
        "name": "a", "namespace": "b", "labels": { "c": "d" }, "ownerReferences": [owner],
        "deletionTimestamp": "2027-01-01T00:00:00Z", "managedFields": [{ "manager": "helm" }],
    });
    let pod = json!({ "imagePullSecrets": [{ "name": "a" }], "containers": [{ "envFrom": [{}] }] });
    let versions = json!([{ "name": "v1", "additionalPrinterColumns": [{ "JSONPath": ".a" }] }]);

    let objects = [
        ("apps/v1", "StatefulSet", json!({ "template": { "spec": pod }, "replicas": 3 })),
        ("v1", "Service", json!({ "selector": {}, "ports": [{ "nodePort": 30_000 }] })),
        (
            "apiextensions.k8s.io/v1beta1",
            "CustomResourceDefinition",
            json!({ "validation": { "a": {} }, "versions": versions, "conversion": {} }),
        ),
    ];
    let encode = |(version, kind, spec)| {
        let object =
            json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec });
        object.to_string().into_bytes()
    };
    objects.map(encode).into()
}

/// Treats the input as a deleted object, in the recorder and in the command.
pub fn run_json(input: &[u8]) {
    for mut manifest in [Manifest::read_bounded(input), Manifest::read(input)].into_iter().flatten()
    {
        let _ = (manifest.references(), manifest.subject_namespaces(), manifest.volume_name());
        let _ = (manifest.content_hash(), manifest.managed_fields(), manifest.account_settings());
        let _ = (manifest.secret_data(), manifest.runs_to_completion(), manifest.memory_bytes());
        manifest.remove_owners();
        manifest.reset_pod();
        manifest.reserve_for_claim();
    }
}

pub fn release_seeds() -> Vec<Vec<u8>> {
    let info = json!({ "status": "uninstalling", "deleted": "2027-01-01T00:00:00Z" });
    let release = json!({ "name": "shop", "version": 1, "info": info, "manifest": "kind: Secret" });
    vec![release.to_string().into_bytes()]
}

/// Treats the input as the text of a Helm release, and as its compressed form.
pub fn run_release(input: &[u8]) {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
    encoder.write_all(input).unwrap();

    for compressed in [&encoder.finish().unwrap()[..], input] {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": { "name": "sh.helm.release.v1.shop.v1", "namespace": "shop" },
            "data": { "release": BASE64.encode(BASE64.encode(compressed)) },
        });
        let _ = helm::deployed(&Manifest::of_json(&secret).unwrap(), u32::MAX);
    }
}

/// Returns the records that released versions have stored, each after its name and a newline.
pub fn record_seeds() -> Vec<Vec<u8>> {
    let files = [
        (include_str!("../../released/0.10.0-records.json"), "records"),
        (include_str!("../../released/0.11.0-records.json"), "0.11.0"),
    ];
    let mut seeds = Vec::new();
    for (text, group) in files {
        let samples: Json = serde_json::from_str(text).unwrap();
        for (name, record) in samples[group].as_object().unwrap() {
            let name = name.replace("pvc-1", "files-pi-2");
            seeds.push(format!("{name}\n{record}").into_bytes());
        }
    }
    seeds
}

/// Treats the input as one of the product's records beside a volume with its claim and its Node.
pub fn run_records(input: &[u8]) {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else { return };
    let key = format!("/k3s-server/{}", String::from_utf8_lossy(&input[..end]));
    let value = &input[end + 1..];

    if let Ok(rollout) = serde_json::from_slice::<Rollout>(value) {
        let _ = rollout.converted().current_node();
    }
    decide_on_volumes(&[
        key_value(&key, value),
        key_value("/registry/minions/pi-2", stored::NODE),
        key_value("/registry/persistentvolumeclaims/default/files-pi-2", stored::CLAIM),
        key_value("/registry/persistentvolumes/files-pi-2", stored::VOLUME),
    ]);
}

/// Makes the decisions of the volume monitor, with backups turned on.
fn decide_on_volumes(keys: &[KeyValue]) {
    let Ok(mut state) = VolumeClusterState::new(keys, &[], NOW) else { return };
    state.policy.get_or_insert_default().is_enabled = true;
    let _ = (report::summary(&state), schedule::nodes_with_jobs(&state));
}
