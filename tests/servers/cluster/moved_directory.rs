//! Tests of a data directory that is replaced or loses its parts.

use std::fs;

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

use crate::support::events::{Code, assert_logged};
use crate::support::machine::Machine;

#[test]
fn write_to_a_replaced_directory_is_not_acknowledged() {
    let mut machine = Machine::configured("pi-1", "").started();
    let client = machine.kv();
    client.put("before", "yes").unwrap();
    let copy = machine.db_dir().with_extension("copy");
    machine.pause();
    machine.image(&copy);
    machine.resume();
    client.value("before").unwrap();

    renameat2(AT_FDCWD, &copy, AT_FDCWD, machine.db_dir(), RenameFlags::RENAME_EXCHANGE).unwrap();

    client.put("after", "lost").unwrap_err();
    assert_eq!(machine.ended().0, 1);
    machine.up();
    assert_eq!(machine.value("before"), "yes");
}

#[test]
fn single_server_with_only_its_identity_does_not_start() {
    let mut machine = Machine::configured("pi-1", "").started();
    machine.stop();
    fs::remove_dir_all(machine.db_dir().join("wal")).unwrap();
    fs::remove_file(machine.db_dir().join("state.redb")).unwrap();

    machine.start();

    assert_logged(&machine.ended().1, Code("data-directory-inconsistent"));
}
