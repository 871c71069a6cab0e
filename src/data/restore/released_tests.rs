//! Verifies and restores the backups that the programs of earlier releases have saved.
//!
//! Release 0.10.0 did not encrypt its backups. Its server wrote `value n` to map `n % 10`, for n
//! from 1 to 40, and deleted map 3. It then wrote the other keys of `expected_objects`, and
//! compacted a part of its history.
//!
//! The backup of 0.12.0 has only the records of a deleted app, which the tests of `undelete` read.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use k3s_server_base::env::host;
use k3s_server_base::layout::STATE;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::credentials;
use k3s_server_settings::config::{self, Config, ConfigPaths, HostFacts, Problems, SourceFile};
use k3s_server_store::mvcc::{DrainOn, KeyRange, ReadTxn, Store, StoreOptions, StoreView};

use super::{OpenBackup, Restore, RestoreRequest, RestoreScope, verify};

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released");

const TOKEN: &str = "the-token-of-the-sample";

/// The hash of the CA of the server that saved the backups of 0.10.0.
const AUTHORITY_HASH: &str = "d239e01a9c545f31913e73e8fcdde10486ace480af5c7a096710b15d93a45f6a";

const LEASED_KEY: &str = "/registry/leases/pi-1";

#[derive(Debug, PartialEq)]
struct Object {
    value: Vec<u8>,
    version: i64,
}

fn expected_objects() -> BTreeMap<String, Object> {
    let mut objects = BTreeMap::new();
    for number in (31..=40).filter(|number| *number != 33) {
        let key = format!("/registry/configmaps/shop/c{}", number % 10);
        objects.insert(key, Object { value: format!("value {number}").into(), version: 4 });
    }

    for (key, value) in [
        ("/registry/secrets/shop/db", b"k8s\0\xff\n".to_vec()),
        ("/registry/empty", Vec::new()),
        ("/registry/large", vec![b'x'; 5_000]),
        (LEASED_KEY, b"held".to_vec()),
    ] {
        objects.insert(key.to_owned(), Object { value, version: 1 });
    }
    objects
}

fn all_objects(view: &ReadTxn) -> BTreeMap<String, Object> {
    let mut objects = BTreeMap::new();
    let everything = KeyRange::From("\0".into());
    let visited = view.visit(&everything, view.revision(), &mut |key, entry| {
        let stored = view.load(key, entry)?;
        let object = Object { value: stored.value.to_vec(), version: stored.version };
        objects.insert(String::from_utf8(key.to_vec()).unwrap(), object);
        Ok(ControlFlow::Continue(()))
    });
    visited.unwrap();
    objects
}

fn config_of_new_card(directory: &Path) -> Config {
    let sources = config::ConfigSources {
        command_line: Vec::new(),
        environment: Default::default(),
        host: HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() },
        paths: ConfigPaths::default(),
    };
    let text = format!("token: {TOKEN}\ndb-dir: {0}/db\ndata-dir: {0}/k3s\n", directory.display());
    let file = SourceFile { name: "config.yaml".to_owned(), bytes: text.into(), mode: 0o600 };
    config::resolve(&[file], Problems::default(), &sources).unwrap().config
}

/// Verifies and restores a backup, and opens the resulting store.
async fn restored_store(config: &Config, backup: &Path) -> Store {
    let env = host::env();
    verify(config, &env, backup).await.unwrap();
    let request = RestoreRequest::open(config, &env, backup).await.unwrap();
    let restore = Restore { config, env: &env, request: &request, scope: RestoreScope::All };
    restore.replace(&mut |_| {}).await.unwrap();

    let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    Store::open(&env, &config.db_dir.join(STATE), &options).unwrap()
}

async fn assert_restored_whole(name: &str) {
    let directory = tempfile::tempdir().unwrap();
    let config = config_of_new_card(directory.path());

    let store = restored_store(&config, &Path::new(SAMPLES).join(name)).await;

    assert_eq!(credentials::read(&config.db_dir).unwrap().hash.to_string(), AUTHORITY_HASH);

    let view = store.read().unwrap();
    assert_eq!(all_objects(&view), expected_objects());

    let leases = view.leases().unwrap();
    assert_eq!(leases.len(), 1);
    assert_eq!(view.lease_keys(leases[0].id).unwrap(), [LEASED_KEY]);

    drop(view);
    store.close().await.unwrap();
}

async fn assert_deletions_restored(name: &str) {
    let directory = tempfile::tempdir().unwrap();
    let config = config_of_new_card(directory.path());
    let backup = Path::new(SAMPLES).join(name);

    let mut saved = BTreeMap::new();
    let mut database = OpenBackup::open(&config, &host::env(), &backup).await.unwrap().database;
    let visited = database.for_each_live(
        |_| true,
        |key, value| {
            saved.insert(String::from_utf8(key.to_vec()).unwrap(), value.to_vec());
        },
    );
    visited.unwrap();
    // Three summaries, seven objects, the cursor, and the deletion of one volume.
    assert_eq!(saved.len(), 12);

    let store = restored_store(&config, &backup).await;

    let objects = all_objects(&store.read().unwrap());
    let restored: BTreeMap<_, _> =
        objects.into_iter().map(|(key, object)| (key, object.value)).collect();
    assert_eq!(restored, saved);

    store.close().await.unwrap();
}

#[test]
fn backup_of_release_0_10_0_is_restored_whole() {
    block_on(assert_restored_whole("0.10.0-backup")).unwrap();
}

#[test]
fn compressed_backup_of_release_0_10_0_is_restored_whole() {
    block_on(assert_restored_whole("0.10.0-backup.zip")).unwrap();
}

#[test]
fn backup_of_release_0_12_0_is_restored_with_its_deleted_objects() {
    block_on(assert_deletions_restored("0.12.0-backup.zip")).unwrap();
}
