//! Tests of the recorder's decisions on a real store, with a simulated clock.

mod add_ons;
mod limits;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use serde_json::{Value as Json, json};
use tempfile::TempDir;

use super::assignment::{self, Now};
use super::format::{self, Deletion, INDEX_PREFIX, ObjectRecord};
use super::groups::DeletionGroup;
use super::steps::{Recorder, ServerState, Step};
use super::write_limit::WriteLimit;
use k3s_server_appliance::boards::record;
use k3s_server_base::env::host;
use k3s_server_base::proto::etcdserverpb::TxnRequest;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::types::Revision;
use k3s_server_k3s::objects::view::DatastoreView;
use k3s_server_k3s::objects::{self, registry, stored};
use k3s_server_store::mvcc::{DrainOn, KeyRange, RevisionPosition, Store, StoreOptions};
use k3s_server_volumes::model::records::{
    BackupTarget, DELETION_CURSOR_KEY, Generation, RECORD_PREFIX, VolumeRecord,
};

const MINUTE: u64 = 60;
const HOUR: u64 = 3_600;
const DAY: u64 = 86_400;

const WRITE_LIMIT: WriteLimit =
    WriteLimit { bytes: 3 << 19, requests: k3s_server_base::limits::TXN_OPS_MAX };

const CLAIMS: &str = registry::CLAIMS;

const AUTOMANAGED: &str = r#"{"apiVersion":"apiregistration.k8s.io/v1","kind":"APIService",
    "metadata":{"name":"v1.a.b","labels":{"kube-aggregator.kubernetes.io/automanaged":"true"}}}"#;

/// One server with its store.
struct Server {
    store: Store,
    recorder: Recorder,
    state: ServerState,
    /// The last revision whose deletions the recorder has been given.
    watched: i64,
    _dir: TempDir,
}

impl Server {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { cache_bytes: 8 << 20, drain: DrainOn::Thread };
        let store = Store::open(&host::env(), &dir.path().join("state"), &options);
        let instant = Instant::now();
        let now = Now { seconds: 1_800_000_000, is_synchronized: true };
        Self {
            store: store.unwrap(),
            recorder: Recorder::new(assignment::limit(None), WRITE_LIMIT, instant),
            state: ServerState { instant, now, is_leader: true, is_full: false, has_alarm: false },
            watched: 0,
            _dir: dir,
        }
    }

    fn apply(&self, transaction: &TxnRequest) {
        let written = self.store.write(|txn| {
            for request in &transaction.success {
                match request.request.clone().unwrap() {
                    Request::RequestPut(put) => txn.put(&put.key, &put.value, 0)?,
                    Request::RequestDeleteRange(range) => {
                        txn.delete_range(&KeyRange::new(range.key, range.range_end))?;
                    }
                    Request::RequestRange(_) | Request::RequestTxn(_) => unreachable!(),
                }
            }
            txn.end_revision();
            Ok(())
        });
        written.unwrap();
    }

    fn put(&self, key: &str, value: impl Into<Bytes>) {
        let success = vec![format::put(key.to_owned(), value)];
        self.apply(&TxnRequest { success, ..TxnRequest::default() });
    }

    fn delete(&self, key: &str) {
        let success = vec![format::delete(key.to_owned())];
        self.apply(&TxnRequest { success, ..TxnRequest::default() });
    }

    /// Stores an object with these further fields, and returns its key.
    fn create(&self, resource: &str, path: &str, mut object: Json) -> String {
        let (namespace, name) = path.split_once('/').unwrap_or(("", path));
        let (version, kind) = match resource {
            "secrets" => ("v1", "Secret"),
            "namespaces" => ("v1", "Namespace"),
            "statefulsets" => ("apps/v1", "StatefulSet"),
            "clusterroles" => ("rbac.authorization.k8s.io/v1", "ClusterRole"),
            CLAIMS => ("v1", "PersistentVolumeClaim"),
            _ => ("v1", "ConfigMap"),
        };
        object["apiVersion"] = version.into();
        object["kind"] = kind.into();
        object["metadata"]["name"] = name.into();
        object["metadata"]["namespace"] = namespace.into();

        let key = registry::key(resource, namespace, name);
        self.put(&key, object.to_string());
        key
    }

    /// Installs a release with a StatefulSet and a password. Returns the keys in the order in which
    /// `helm uninstall` deletes them.
    fn install(&self, namespace: &str, release: &str, password: &str) -> Vec<String> {
        let metadata = json!({ "annotations": { "meta.helm.sh/release-name": release } });
        let spec = json!({
            "template": { "spec": { "containers": [{ "envFrom": [{ "secretRef": { "name": release } }] }] } },
            "volumeClaimTemplates": [{ "metadata": { "name": "data" } }],
        });
        let path = format!("{namespace}/{release}");
        vec![
            self.create("statefulsets", &path, json!({ "metadata": metadata, "spec": spec })),
            self.create(
                "secrets",
                &path,
                json!({ "metadata": metadata, "data": { "key": password } }),
            ),
            self.create(
                "secrets",
                &format!("{namespace}/sh.helm.release.v1.{release}.v1"),
                json!({}),
            ),
        ]
    }

    /// Creates the claim of a release, whose volume has a copy.
    fn claim_with_copy(&self, namespace: &str, release: &str) -> String {
        let volume = format!("pv-{namespace}-{release}");
        let mut record = VolumeRecord::default();
        record.repository_mut(&BackupTarget::S3).generations.push(Generation::default());
        self.put(&format!("{RECORD_PREFIX}{volume}"), serde_json::to_vec(&record).unwrap());

        let path = format!("{namespace}/data-{release}-0");
        self.create(CLAIMS, &path, json!({ "spec": { "volumeName": volume } }))
    }

    fn delete_all(&mut self, keys: &[String]) {
        keys.iter().for_each(|key| self.delete(key));
        self.pass(1);
    }

    /// Lets time pass, and then carries out all steps. Returns the number of writes.
    fn pass(&mut self, seconds: u64) -> usize {
        self.state.instant += Duration::from_secs(seconds);
        self.state.now.seconds += seconds.cast_signed();
        let mut writes = 0;
        loop {
            self.deliver_deletions();
            let store = self.store.read().unwrap();
            match self.recorder.next_step(&DatastoreView::new(&store), &self.state).unwrap() {
                Step::Rest => return writes,
                Step::ReadOn => {}
                Step::Write(transaction) => {
                    assert!(WRITE_LIMIT.allows(&transaction));
                    self.apply(&transaction);
                    self.recorder.written();
                    writes += 1;
                }
            }
        }
    }

    /// Gives the recorder the deletions that its watch would.
    fn deliver_deletions(&mut self) {
        let view = self.store.read().unwrap();
        let from = RevisionPosition { main: self.watched + 1, sub: 0 };
        view.changes(from, &mut |change| {
            if change.kind() == EventType::Delete {
                self.recorder.backlog.add(change.at.main, change.key());
            }
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
        self.recorder.backlog.end_revision();
        self.watched = view.revision().get();
    }

    fn compact(&self) {
        let revision: Revision = self.store.read().unwrap().revision();
        self.store.write(|txn| txn.compact(revision)).unwrap().unwrap();
    }

    fn groups(&self) -> Vec<DeletionGroup> {
        let mut deletions = Vec::<Deletion>::new();
        let add = &mut |it: k3s_server_base::proto::mvccpb::KeyValue| {
            deletions.push(serde_json::from_slice(&it.value).unwrap());
        };
        objects::each_stored(&self.store.read().unwrap(), INDEX_PREFIX, add).unwrap();
        DeletionGroup::all(deletions)
    }

    fn namespaces(&self) -> BTreeSet<String> {
        self.groups().iter().map(|group| group.namespace().to_owned()).collect()
    }

    /// Returns the records of a group, each with the name of its object.
    fn records(&self, group: &DeletionGroup) -> Vec<(String, ObjectRecord)> {
        let view = self.store.read().unwrap();
        let mut records = Vec::new();
        for part in group.parts() {
            objects::each_stored(&view, &part.objects_prefix(), &mut |stored| {
                let (_, key) = format::split_record_key(&stored.key).unwrap();
                let name = key.rsplit('/').next().unwrap().to_owned();
                records.push((name, ObjectRecord::decode(stored.value).unwrap()));
            })
            .unwrap();
        }
        records
    }

    /// Returns the names of the objects in each group.
    fn names(&self) -> Vec<String> {
        let names =
            |group| Vec::from_iter(self.records(group).into_iter().map(|it| it.0)).join(" ");
        self.groups().iter().map(names).collect()
    }

    /// Returns the size of all keys and values of the records.
    fn stored_bytes(&self) -> u64 {
        let mut bytes = 0;
        objects::each_stored(&self.store.read().unwrap(), "/k3s-server-deleted/", &mut |stored| {
            bytes += (stored.key.len() + stored.value.len()) as u64;
        })
        .unwrap();
        bytes
    }
}

fn text(record: &ObjectRecord) -> String {
    String::from_utf8_lossy(&record.value).into_owned()
}

fn sized(bytes: usize) -> Json {
    json!({ "data": { "content": "x".repeat(bytes) } })
}

#[test]
fn what_controllers_and_cron_jobs_delete_causes_no_write() {
    let mut server = Server::new();
    let of_pod = json!([{ "apiVersion": "v1", "kind": "Pod", "name": "a", "controller": true }]);
    let of_service = json!({ "objectset.rio.cattle.io/owner-gvk": "/v1, Kind=Service" });
    let release = |number| format!("shop/sh.helm.release.v1.shop.v{number}");
    server.create("secrets", &release(10), json!({}));

    let mut keys = vec![
        server.create("secrets", &release(9), json!({})),
        server.create(CLAIMS, "shop/scratch", json!({ "metadata": { "ownerReferences": of_pod } })),
        server.create(
            "configmaps",
            "shop/svclb",
            json!({ "metadata": { "annotations": of_service } }),
        ),
        server.create("secrets", "kube-system/pi-9.node-password.k3s", json!({})),
        server.create("events", "shop/started", json!({})),
    ];
    for (key, value) in [
        ("jobs/default/job-pi-2", stored::JOB),
        ("pods/default/web", stored::POD),
        ("pods/default/encrypted", b"k8s:enc:aescbc:v1:key:"),
        ("replicasets/default/web", stored::REPLICA_SET),
        ("persistentvolumes/files-pi-2", stored::VOLUME),
        ("leases/kube-system/kube-controller-manager", stored::LEASE),
        ("minions/pi-2", stored::NODE),
        ("things/shop/other", b"no object"),
        ("apiregistration.k8s.io/apiservices/v1.a.b", AUTOMANAGED.as_bytes()),
    ] {
        keys.push(format!("/registry/{key}"));
        server.put(&format!("/registry/{key}"), value);
    }

    keys.iter().for_each(|key| server.delete(key));
    assert_eq!(server.pass(1) + server.pass(DAY), 0);
}

#[test]
fn record_has_the_value_from_before_the_deletion_and_stays_encrypted() {
    let mut server = Server::new();
    server.create("configmaps", "shop/a", json!({ "status": "earlier" }));
    let key = server.create("configmaps", "shop/a", json!({ "status": "running" }));
    for status in ["stopping", "stopped"] {
        let metadata = json!({ "deletionTimestamp": "2027-01-01T00:00:00Z" });
        server.create("configmaps", "shop/a", json!({ "metadata": metadata, "status": status }));
    }
    let encrypted = &include_bytes!("../stored/secret.aescbc")[..];
    server.put("/registry/secrets/shop/db", encrypted);
    server.delete_all(&[key, "/registry/secrets/shop/db".to_owned()]);

    let records = server.records(&server.groups()[0]);
    assert!(text(&records[0].1).contains("running"), "{}", text(&records[0].1));
    assert_eq!(records[1].1.value, encrypted);
}

#[test]
fn claim_is_recorded_with_its_volume() {
    let mut server = Server::new();
    let key = "/registry/persistentvolumeclaims/default/files-pi-2".to_owned();
    server.put("/registry/persistentvolumes/files-pi-2", stored::VOLUME);
    server.put(&key, stored::CLAIM);
    server.delete_all(&[key]);

    let values = server.records(&server.groups()[0]).into_iter().map(|(_, record)| record.value);
    assert_eq!(Vec::from_iter(values), [stored::CLAIM, stored::VOLUME]);
}

#[test]
fn each_installation_and_each_release_is_a_deletion_of_its_own() {
    let mut server = Server::new();
    let wiki = server.install("home", "wiki", "of-wiki");
    for password in ["first", "second"] {
        let shop = server.install("home", "shop", password);
        server.delete_all(&shop);
    }
    server.delete_all(&wiki);

    let groups = server.groups();
    assert_eq!(groups.len(), 3);
    for (group, password) in groups.iter().zip(["first", "second", "of-wiki"]) {
        let records = server.records(group);
        assert_eq!(records.len(), 3);
        assert!(records.iter().any(|(_, record)| text(record).contains(password)), "{password}");
    }
}

#[test]
fn claim_that_is_deleted_later_joins_its_app_unless_that_was_brought_back() {
    for was_brought_back in [false, true] {
        let mut server = Server::new();
        let claim = server.claim_with_copy("home", "shop");
        let shop = server.install("home", "shop", "first");
        server.delete_all(&shop);

        server.pass(30 * MINUTE);
        server.delete_all(&[server.create("configmaps", "home/unrelated", json!({}))]);
        server.install("home", "shop", "second");
        if was_brought_back {
            let marked = Deletion { undeleted_at: Some(1), ..server.groups()[0].first().clone() };
            server.apply(&TxnRequest { success: vec![marked.storing()], ..TxnRequest::default() });
        }
        server.pass(30 * MINUTE);
        server.delete_all(&[claim]);

        let app = "sh.helm.release.v1.shop.v1 shop shop";
        let marker =
            server.store.read().unwrap().get(format::volume_key("pv-home-shop").as_bytes(), None);
        assert_eq!(marker.unwrap().is_some(), !was_brought_back);
        if was_brought_back {
            assert_eq!(server.names(), [app, "unrelated", "data-shop-0"]);
        } else {
            assert_eq!(server.names(), ["unrelated".to_owned(), format!("{app} data-shop-0")]);
        }
    }
}

#[test]
fn namespace_is_one_deletion_however_long_it_terminates() {
    let mut server = Server::new();
    server.create("namespaces", "home", json!({}));
    let mut keys =
        [server.install("home", "shop", "a"), server.install("home", "wiki", "b")].concat();
    let metadata = json!({ "deletionTimestamp": "2027-01-01T00:00:00Z" });
    keys.push(server.create("namespaces", "home", json!({ "metadata": metadata })));

    for key in keys {
        server.pass(HOUR);
        server.delete_all(&[key]);
    }

    let groups = server.groups();
    assert_eq!((groups.len(), groups[0].parts().len(), groups[0].first().objects), (1, 1, 7));
}

#[test]
fn follower_records_only_what_the_leader_has_left() {
    let mut server = Server::new();
    server.state.is_leader = false;
    server.delete_all(&[server.create("secrets", "shop/db", json!({}))]);
    assert_eq!(server.names(), [""; 0]);

    server.pass(10);
    assert_eq!(server.names(), ["db"]);
}

#[test]
fn records_last_thirty_days_of_a_right_clock_or_as_long_as_their_data() {
    let mut server = Server::new();
    let role =
        json!({ "metadata": { "annotations": { "meta.helm.sh/release-namespace": "copied" } } });
    let mut copied = server.install("copied", "db", "a");
    copied.push(server.claim_with_copy("copied", "db"));
    copied.push(server.create("clusterroles", "db", role));
    server.create(CLAIMS, "stayed/data-db-0", json!({}));
    let keys = [copied, server.install("stayed", "db", "b"), server.install("plain", "db", "c")];

    // The board has started without a clock, which then jumps ahead twice.
    server.state.now = Now { seconds: 1_000, is_synchronized: false };
    for app in keys {
        server.delete_all(&app);
        server.pass(2 * MINUTE);
    }
    server.pass(90 * DAY);
    server.state.now = Now { seconds: 1_800_000_000, is_synchronized: true };
    server.pass(HOUR);
    server.state.now = Now { seconds: 1_900_000_000, is_synchronized: false };
    server.pass(HOUR);
    server.state.now = Now { seconds: 1_800_000_000, is_synchronized: true };

    server.pass(30 * DAY);
    assert_eq!(Vec::from_iter(server.namespaces()), ["", "copied", "plain", "stayed"]);
    server.pass(DAY);
    assert_eq!(Vec::from_iter(server.namespaces()), ["", "copied", "stayed"]);

    server.delete(&format!("{RECORD_PREFIX}pv-copied-db"));
    server.pass(HOUR);
    assert_eq!(Vec::from_iter(server.namespaces()), ["stayed"]);
}

#[test]
fn full_quota_erases_nothing_and_a_lost_history_is_marked() {
    let mut server = Server::new();
    let mut copied = server.install("copied", "db", "a");
    copied.push(server.claim_with_copy("copied", "db"));
    server.delete_all(&[copied, server.install("plain", "db", "b")].concat());

    server.state.is_full = true;
    let late = server.install("late", "db", "c");
    server.delete_all(&late[..1]);
    server.pass(2 * HOUR);
    assert_eq!(Vec::from_iter(server.namespaces()), ["copied", "plain"]);

    server.compact();
    server.state.is_full = false;
    server.delete_all(&late[1..]);
    let groups = server.groups();
    let is_incomplete = Vec::from_iter(groups.iter().map(|group| group.first().is_incomplete));
    assert_eq!(is_incomplete, [false, false, true]);
}

#[test]
fn large_namespace_keeps_its_passwords_and_names_what_it_lacks() {
    let mut server = Server::new();
    let large = |number| server.create("configmaps", &format!("big/{number}"), sized(1 << 20));
    let mut keys = Vec::from_iter((0..20).map(large));
    keys.extend(server.install("big", "db", "opensesame"));
    server.delete_all(&keys);

    let group = &server.groups()[0];
    let records = server.records(group);
    assert_eq!(records.len(), 23);
    assert_eq!(records.iter().filter(|(_, record)| record.value.is_empty()).count(), 13);
    assert!(records.iter().any(|(_, record)| text(record).contains("opensesame")));
    assert!(!group.first().is_incomplete);
}

/// Every three hours for a month, GitOps replaces a ConfigMap and a CI system deletes a namespace
/// with a claim. That is more than twice the limit. For the rest of the year it happens weekly.
#[test]
fn churn_stays_within_the_limit_and_displaces_no_app_with_data() {
    let mut server = Server::new();
    let mut photos = server.install("photos", "db", "opensesame");
    photos.push(server.claim_with_copy("photos", "db"));
    server.delete_all(&photos);
    server.pass(HOUR);

    let pauses = [[3 * HOUR; 240].as_slice(), &[7 * DAY; 48]].concat();
    let mut peak_bytes = 0;
    for (run, pause) in pauses.into_iter().enumerate() {
        let namespace = format!("ci-{run}");
        let mut keys = server.install(&namespace, "test", "a");
        keys.push(server.create(CLAIMS, &format!("{namespace}/data-test-0"), json!({})));
        keys.push(server.create("configmaps", &format!("{namespace}/input"), sized(200_000)));
        keys.push(server.create("configmaps", &format!("photos/config-{run}"), sized(100_000)));
        server.delete_all(&keys);
        assert!(server.namespaces().contains(&namespace), "{namespace}");

        if run % 20 == 0 {
            peak_bytes = peak_bytes.max(server.stored_bytes());
            server.compact();
        }
        server.pass(pause);
    }

    let limit = assignment::limit(None);
    assert!((limit / 4 * 3..=limit).contains(&peak_bytes), "{peak_bytes}");
    assert!(server.stored_bytes() < limit / 16, "{}", server.stored_bytes());
    let records = server.records(&server.groups()[0]);
    assert_eq!(records.len(), 4);
    assert!(records.iter().any(|(_, record)| text(record).contains("opensesame")));
}

#[test]
fn ci_runs_whose_claims_have_copies_displace_no_larger_app() {
    let mut server = Server::new();
    let mut photos = server.install("photos", "db", "opensesame");
    photos.push(server.claim_with_copy("photos", "db"));
    photos.push(server.claim_with_copy("photos", "new"));
    photos.push(server.create("configmaps", "photos/albums", sized(1_000_000)));

    let mut short_lived = VolumeRecord { created_at: Some(0), ..VolumeRecord::default() };
    short_lived.repository_mut(&BackupTarget::S3).generations.push(Generation::default());
    let short_lived = serde_json::to_vec(&short_lived).unwrap();
    server.put(&format!("{RECORD_PREFIX}pv-photos-new"), short_lived.clone());
    server.delete_all(&photos);

    for run in 0..50 {
        server.pass(HOUR);
        let namespace = format!("ci-{run}");
        let mut keys = server.install(&namespace, "test", "a");
        keys.push(server.claim_with_copy(&namespace, "test"));
        let without_copy = json!({ "spec": { "volumeName": format!("scratch-{run}") } });
        keys.push(server.create(CLAIMS, &format!("{namespace}/scratch"), without_copy));
        keys.push(server.create("configmaps", &format!("{namespace}/input"), sized(900_000)));
        server.put(&format!("{RECORD_PREFIX}pv-{namespace}-test"), short_lived.clone());
        server.delete_all(&keys);
    }

    let namespaces = server.namespaces();
    assert!(namespaces.len() < 50 && namespaces.contains("photos"), "{namespaces:?}");
}

#[test]
fn volumes_know_the_key_of_the_cursor() {
    assert_eq!(record::key::<format::Cursor>(), DELETION_CURSOR_KEY.as_bytes());
}

/// Later releases have to read these bytes.
#[test]
fn stored_form_is_stable() {
    let mut server = Server::new();
    let claim = server.claim_with_copy("home", "shop");
    server.delete_all(&[server.install("home", "shop", "a"), vec![claim]].concat());

    let mut lines = Vec::new();
    let view = server.store.read().unwrap();
    for prefix in [INDEX_PREFIX, "/k3s-server-deleted/objects/", "/k3s-server/"] {
        objects::each_stored(&view, prefix, &mut |stored| {
            let value =
                if stored.value.starts_with(b"\x08") { &stored.value[..8] } else { &stored.value };
            if !stored.key.starts_with(RECORD_PREFIX.as_bytes()) {
                let value = value.escape_ascii().to_string().replace("\\\"", "\"");
                lines.push(format!("{} {value}", stored.key.escape_ascii()));
            }
        })
        .unwrap();
    }
    expect_test::expect![[r#"
        /k3s-server-deleted/index/home/00000000000000000007 {"namespace":"home","id":7,"began_at":1800000001,"ended_at":1800000001,"kept_since":1800000001,"objects":4,"bytes":10122,"is_incomplete":false,"examples":["/registry/statefulsets/home/shop","/registry/secrets/home/shop","/registry/secrets/home/sh.helm.release.v1.shop.v1"],"workloads":["/registry/statefulsets/home/shop"],"has_pods":true,"has_secrets":true,"claims":{"/registry/persistentvolumeclaims/home/data-shop-0":"pv-home-shop"},"needs":["/registry/persistentvolumeclaims/home/data-shop-","/registry/secrets/home/shop","owner:StatefulSet/shop","release:shop"],"follows":[],"serves":[],"has_release":true,"terminating_namespace":null,"undeleted_at":null}
        /k3s-server-deleted/objects/home/00000000000000000007/registry/persistentvolumeclaims/home/data-shop-0 \x08\x03\x10\x03\x1a\x8c\x01{
        /k3s-server-deleted/objects/home/00000000000000000007/registry/secrets/home/sh.helm.release.v1.shop.v1 \x08\x06\x10\x06\x1ag{"
        /k3s-server-deleted/objects/home/00000000000000000007/registry/secrets/home/shop \x08\x05\x10\x05\x1a\x97\x01{
        /k3s-server-deleted/objects/home/00000000000000000007/registry/statefulsets/home/shop \x08\x04\x10\x04\x1a\x9e\x02{
        /k3s-server/deletion-cursor {"revision":11,"sub":0}
        /k3s-server/volume-deletions/pv-home-shop 7"#]].assert_eq(&lines.join("\n"));
}
