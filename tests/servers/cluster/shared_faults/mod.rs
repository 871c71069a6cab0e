//! Faults that all servers meet together, because they run the same features on the same data. None
//! may stop the datastore, or fail a client's write.
//!
//! [`planted`] puts faults into the features' code, and [`content`] puts objects into the datastore.

mod content;
mod planted;

use std::fs;
use std::time::Duration;

use tokio::sync::watch;

use super::ledger::{connect_within, runtime};
use crate::support::cluster::Cluster;
use crate::support::load;
use crate::support::machine::{LONG, Machine, until};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Reserves the processor for three servers whose feature processes are busy too. On an overloaded
/// machine a write can fail by itself.
fn reserve_processor() {
    load::reserve(8);
}

/// Runs `event` while a client of each server writes, and checks that no write fails and no server
/// ends.
fn while_clients_write(cluster: &mut Cluster, event: impl FnOnce(&Cluster)) {
    let runtime = runtime();
    let (stop, stopped) = watch::channel(());
    let mut writers = Vec::new();
    for machine in &cluster.machines {
        let mut client = runtime.block_on(connect_within(machine, LONG));
        let stopped = stopped.clone();
        writers.push(runtime.spawn(async move {
            while stopped.has_changed().is_ok() {
                client.put("written", "during the event", None).await.unwrap();
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            client.put("written", "after the event", None).await.unwrap();
        }));
    }

    event(cluster);

    drop(stop);
    for writer in writers {
        runtime.block_on(writer).expect("every write succeeds");
    }
    for machine in &mut cluster.machines {
        assert!(!machine.has_ended(), "{}", machine.log());
    }
}

/// Returns the sentence of a server's condition about its background tasks, which may be empty.
fn task_faults(machine: &Machine) -> String {
    let status = machine.cli_status();
    let mut conditions = status.conditions().iter();
    let own =
        conditions.find(|it| it.id == "duty-failing" && it.board.as_ref() == Some(&machine.name));
    own.map(|condition| condition.sentence.clone()).unwrap_or_default()
}

/// Waits until a server has a feature process, and returns the id of that.
fn feature_process(machine: &Machine) -> u32 {
    until("the server has a feature process", || {
        let threads = fs::read_dir(format!("/proc/{}/task", machine.pid())).unwrap();
        let lists =
            threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("children")).ok());
        let mut children = Vec::new();
        for list in lists {
            children.extend(list.split_whitespace().map(|pid| pid.parse::<u32>().unwrap()));
        }
        children.into_iter().find(|pid| is_feature_process(*pid))
    })
}

fn is_feature_process(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == b"k3s-server-features\0")
}

/// Deletes a new Secret, and waits for its record, which shows that the recorder has passed all
/// earlier deletions.
fn record_secret(machine: &Machine, name: &str) {
    let key = format!("/registry/secrets/proof/{name}");
    let metadata = serde_json::json!({ "name": name, "namespace": "proof" });
    let secret = serde_json::json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata });
    machine.put(&key, &secret.to_string());
    machine.kv().delete(&key).unwrap();

    until("the deletion has a record", || recorded_keys(machine, "proof").contains(&key));
}

/// Returns the keys that the recorded objects of a namespace had, once for each record.
fn recorded_keys(machine: &Machine, namespace: &str) -> Vec<String> {
    let prefix = format!("/k3s-server-deleted/objects/{namespace}/");
    let records = machine.ctl(&["get", "--prefix", "--keys-only", &prefix]);
    records.lines().filter_map(|line| Some(line[line.find("/registry/")?..].to_owned())).collect()
}
