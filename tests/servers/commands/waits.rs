//! A command says what it is waiting for.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};

use crate::support::events::assert_mentions;
use crate::support::machine::Machine;

/// Reads a command's standard output until a line has this word, and then ends the command.
fn prints(mut command: Child, word: &str) -> bool {
    let mut lines = BufReader::new(command.stdout.take().unwrap()).lines();
    let has_printed = lines.any(|line| line.unwrap().contains(word));

    command.kill().unwrap();
    command.wait().unwrap();
    has_printed
}

#[test]
fn commands_name_the_datastore_while_it_does_not_respond() {
    let machine = Machine::configured("pi-1", "cluster-init: true\n").started();
    let token_file = machine.new_token_file();
    let commands: [&[&str]; 4] = [
        &["reboot"],
        &["upgrade"],
        &["config", "apply", "--yes"],
        &["token", "rotate", "--new-token-file", &token_file],
    ];
    machine.pause();

    for arguments in commands {
        let command = machine.program(arguments).stdout(Stdio::piped()).spawn().unwrap();
        assert!(prints(command, "quorum"), "{arguments:?}");
    }
    machine.resume();
}

#[test]
fn upgrade_announces_its_backup() {
    let machine = Machine::configured("pi-1", "cluster-init: true\n").started();

    let output = machine.run(&["upgrade", "--no-wait"]);

    let (before_backup, _) = output.split_once("pre-upgrade-pi-1-").unwrap();
    assert_mentions(before_backup, &["Saving"]);
}

#[test]
fn upgrade_announces_its_request_to_the_release_channel() {
    let machine = Machine::configured("pi-1", "cluster-init: true\n");
    machine.set(&format!("k3s-mirror: http://{}\n", machine.at(1)));

    let ran = machine.cli(&["upgrade", "--k3s", "v1.36"]);

    assert_eq!(ran.status, 1, "{}", ran.output());
    assert_mentions(&ran.out, &["release"]);
}
