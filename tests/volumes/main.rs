//! Backups of volumes with real servers, stores, agents and restic, on ext4 file systems that can
//! lose their power. The tests take the places of systemd's path units and of Kubernetes, whose
//! objects they write into the datastore. `make test-k3s` has the events with a real K3s.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "test code")]
#![allow(clippy::let_underscore_must_use, reason = "tests clean up as far as they can")]

#[path = "../support/mod.rs"]
mod support;

#[path = "../servers/cluster/storage.rs"]
#[allow(dead_code, reason = "a module of another suite, used in part")]
mod s3;

mod as_root {
    mod apps;
    mod backups;
    mod budget;
    mod copies;
    mod damage;
    mod defaults;
    mod discovery;
    mod files;
    mod history;
    mod lab;
    mod last_copies;
    mod many_files;
    mod obstacles;
    mod port;
    mod power;
    mod released;
    mod restores;
    mod round_trip;
    mod secrets;
    mod targets;
    mod trial;
    mod two_days;
    mod waiting;
}
