//! Tests of a whole restore on a disk that fails at each step.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use k3s_server_base::env::{Env, host};
use k3s_server_base::layout::{RESTORING, STATE};
use k3s_server_cluster::client::block_on;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::token;
use k3s_server_settings::config::{self, Config, ConfigPaths, HostFacts, Problems, SourceFile};
use k3s_server_store::apply;
use k3s_server_store::mvcc::{DrainOn, Store, StoreOptions};

use super::replace_files;
use super::{Restore, RestoreRequest, RestoreScope};
use crate::etcd_file::snapshot::tests::with_sum;
use crate::import::tests::{database, ending_after};

fn config(directory: &Path) -> Config {
    let request = config::ConfigSources {
        command_line: Vec::new(),
        environment: Default::default(),
        host: HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() },
        paths: ConfigPaths::default(),
    };
    let text = format!("db-dir: {0}/db\ndata-dir: {0}/k3s\n", directory.display());
    let source = SourceFile { name: "config.yaml".to_owned(), bytes: text.into(), mode: 0o600 };
    config::resolve(&[source], Problems::default(), &request).unwrap().config
}

/// Runs a restore, and returns whether it completed.
async fn restores(config: &Config, env: &Env, backup: &Path) -> bool {
    let request = RestoreRequest::open(config, &host::env(), backup).await.unwrap();
    let restore = Restore { config, env, request: &request, scope: RestoreScope::All };
    restore.replace(&mut |_| {}).await.is_ok()
}

/// Does what the next start does, and returns the number of restores in the data.
async fn next_start(dir: &Path) -> usize {
    let env = host::env();
    replace_files::finish(&env, dir).await.unwrap();
    assert!(!dir.join(RESTORING).exists());
    if Identity::load(&env, dir).unwrap().is_none() {
        assert!(!dir.join(STATE).exists() && token::load(&env, dir).unwrap().is_none());
        return 0;
    }
    k3s_server_k3s::credentials::read(dir).unwrap();
    let options = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    let store = Store::open(&env, &dir.join(STATE), &options).unwrap();
    store.verify().unwrap();
    let resets = apply::resets(&store.read().unwrap()).unwrap().len();
    store.close().await.unwrap();
    resets
}

/// Restores onto a new card, and then over that data. Each attempt fails one step later than the
/// previous one, and starts from the same files, because every restore adds steps to the next.
#[test]
fn restore_that_ends_at_any_step_is_finished_or_has_not_happened() {
    let directory = tempfile::tempdir().unwrap();
    let (config, backup) = (config(directory.path()), directory.path().join("backup"));
    std::fs::write(&backup, with_sum(database(9))).unwrap();
    let restored = directory.path().join("restored");
    for before in [0, 1] {
        let (mut kept, mut finished) = (0, 0);
        for steps in 0.. {
            assert!(steps < 1_000, "the restore never ends");
            drop(std::fs::remove_dir_all(&config.db_dir));
            if before == 1 {
                let copied =
                    Command::new("cp").arg("-a").args([&restored, &config.db_dir]).status();
                assert!(copied.unwrap().success());
            }
            let env = Env { disk: Arc::new(ending_after(steps)), ..host::env() };
            let is_done = block_on(restores(&config, &env, &backup)).unwrap();
            let after = block_on(next_start(&config.db_dir)).unwrap();
            match (after.checked_sub(before), is_done) {
                (Some(0), false) => kept += 1,
                (Some(1), false) => finished += 1,
                (Some(1), true) => break,
                _ => panic!("step {steps}: {before} restores, then {after}; done: {is_done}"),
            }
        }
        assert!(20 < kept && 20 < finished, "{kept} and {finished}");
        if before == 0 {
            std::fs::rename(&config.db_dir, &restored).unwrap();
        }
    }
}
