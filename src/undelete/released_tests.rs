//! Reads the records of deleted objects that release 0.12.0 has stored.
//!
//! Before its server saved the backup, the Helm release `shop` was uninstalled, which deleted a
//! ClusterRole too. The namespace was then deleted, with the claim `media` and its volume `nas`.

#[path = "../../tests/released/samples.rs"]
#[allow(dead_code, reason = "shared with other packages, and used in part")]
mod samples;

use std::collections::BTreeMap;
use std::path::Path;

use prost::Message as _;
use samples::{assert_kept, assert_record_kept, lost_values};
use serde_json::Value as Json;

use crate::contents::{Contents, ObjectId, Relation, Scope};
use crate::records::format::{self, Cursor, Deletion, INDEX_PREFIX, ObjectRecord};
use crate::records::groups::DeletionGroup;
use k3s_server_appliance::boards::ReportSection;
use k3s_server_appliance::boards::record::{self, ClusterRecord};
use k3s_server_base::env::{Open, host};
use k3s_server_cluster::token::Token;
use k3s_server_data::etcd_file::snapshot;
use k3s_server_k3s::objects::encryption::SecretKeys;

const BACKUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/0.12.0-backup.zip");

/// The ids of the deletions in the backup.
const UNINSTALL: i64 = 9;
const ROLE_DELETION: i64 = 10;
const NAMESPACE_DELETION: i64 = 15;

/// The values of a datastore, by key.
type Values = BTreeMap<String, Vec<u8>>;

fn values_in_backup() -> Values {
    let path = Path::new(BACKUP);
    let file = host::env().disk.open(path, Open::Read).unwrap();
    let password = Token::parse("the-token-of-the-sample").unwrap().password;
    let mut database = snapshot::open_in_place(path, file, &[password]).unwrap();

    let mut values = Values::new();
    let visited = database.for_each_live(
        |_| true,
        |key, value| {
            values.insert(String::from_utf8(key.to_vec()).unwrap(), value.to_vec());
        },
    );
    visited.unwrap();
    values
}

fn deletions(values: &Values) -> Vec<Deletion> {
    let summaries = values.iter().filter(|(key, _)| key.starts_with(INDEX_PREFIX));
    summaries.map(|(_, summary)| serde_json::from_slice(summary).unwrap()).collect()
}

/// Returns the objects of a deletion, by the key that each had.
fn objects(values: &Values, deletion: &Deletion) -> BTreeMap<String, ObjectRecord> {
    let prefix = deletion.objects_prefix();
    let mut objects = BTreeMap::new();
    for (record_key, value) in values.iter().filter(|(key, _)| key.starts_with(&prefix)) {
        let (id, key) = format::split_record_key(record_key.as_bytes()).unwrap();
        assert_eq!(id, deletion.id);
        assert_eq!(deletion.record_key(key), *record_key);
        objects.insert(key.to_owned(), ObjectRecord::decode(value.as_slice()).unwrap());
    }
    objects
}

#[test]
fn summary_and_cursor_keep_their_values() {
    assert_kept::<Deletion>("0.12.0", "Deletion");
    assert_record_kept::<Cursor>();
}

#[test]
fn records_in_the_backup_keep_their_keys_and_values() {
    let values = values_in_backup();
    let deletions = deletions(&values);
    assert_eq!(deletions.len(), 3);

    for deletion in &deletions {
        let key = deletion.index_key();
        let stored: Json = serde_json::from_slice(&values[&key]).unwrap();
        let lost = lost_values(&key, &stored, &serde_json::to_value(deletion).unwrap());
        assert!(lost.is_empty(), "these values are lost or changed: {lost:#?}");

        for (key, object) in objects(&values, deletion) {
            assert_eq!(object.encode_to_vec(), values[&deletion.record_key(&key)], "{key}");
        }
    }

    let cursor_key = String::from_utf8(record::key::<Cursor>().to_vec()).unwrap();
    let cursor: Cursor = serde_json::from_slice(&values[&cursor_key]).unwrap();
    assert_eq!(cursor, Cursor { revision: 18, sub: 0 });
    assert_eq!(values[&format::volume_key("nas")], NAMESPACE_DELETION.to_string().into_bytes());
}

#[test]
fn deletions_in_the_backup_belong_to_one_app() {
    let groups = DeletionGroup::all(deletions(&values_in_backup()));
    assert_eq!(groups.len(), 2);
    let app = groups.iter().find(|group| group.id() == UNINSTALL).unwrap();
    let role = groups.iter().find(|group| group.id() == ROLE_DELETION).unwrap();

    assert!(app.is_app());
    assert!(app.is_uninstall());
    assert!(app.has_release("shop"));
    assert!(app.contains(NAMESPACE_DELETION));
    assert!(app.may_include(role.first()));
    assert_eq!(Vec::from_iter(app.volumes()), ["nas"]);
}

#[test]
fn deleted_objects_in_the_backup_are_read_whole() {
    let values = values_in_backup();
    let scope = Scope { namespace: "shop".to_owned(), ..Scope::default() };
    let keys = SecretKeys::default();

    let mut contents = Contents::default();
    for deletion in deletions(&values) {
        for (key, object) in objects(&values, &deletion) {
            contents.add_record(&scope, &keys, &key, object, Relation::Part);
        }
    }

    let names: Vec<_> = contents.objects.keys().map(ObjectId::to_string).collect();
    let expected = [
        "ClusterRole reader",
        "Deployment web",
        "Namespace shop",
        "PersistentVolumeClaim media",
        "Secret db",
        "Secret sh.helm.release.v1.shop.v1",
    ];
    assert_eq!(names, expected);
    assert_eq!(Vec::from_iter(contents.volumes.keys()), ["nas"]);
    assert_eq!(contents.volume_of(&ObjectId::core("PersistentVolumeClaim", "media")), "nas");

    let secret = &contents.objects[&ObjectId::core("Secret", "db")];
    assert_eq!(secret.position.revision, 7);
    assert_eq!(secret.manifest.as_ref().unwrap().secret_data()["password"], "c2VjcmV0");
}
