//! A command does what it has announced, however long the operator reads its question.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use super::orders::{quarantined, split_command};
use super::other_servers::{three, wait_for_value};
use crate::support::cluster::{Cluster, members};
use crate::support::machine::{Machine, until};

/// The time for which the operator reads. The servers close a silent connection after ten seconds.
const READING: Duration = Duration::from_secs(13);

/// A command on a terminal.
struct Terminal {
    script: Child,
    screen: PathBuf,
}

impl Terminal {
    fn start(machine: &Machine, arguments: &[&str]) -> Self {
        let command = machine.program(arguments);
        let words = [command.get_program()].into_iter().chain(command.get_args());
        let line: Vec<_> = words.map(|word| format!("'{}'", word.to_str().unwrap())).collect();
        let screen = machine.dir.join(format!("screen-{}", arguments[0]));
        let mut script = Command::new("/usr/bin/script");
        script.env_clear().envs(command.get_envs().filter_map(|(key, value)| Some((key, value?))));
        script.args(["--quiet", "--return", "--command", &line.join(" "), "/dev/null"]);
        script.stdin(Stdio::piped()).stdout(File::create(&screen).unwrap());
        Self { script: script.spawn().unwrap(), screen }
    }

    /// Runs the command until it asks its question.
    fn ask(machine: &Machine, arguments: &[&str]) -> Self {
        let mut terminal = Self::start(machine, arguments);
        until(&format!("{arguments:?} asks"), || {
            let has_ended = terminal.script.try_wait().unwrap().is_some();
            assert!(!has_ended, "{}", terminal.screen());
            terminal.screen().contains("[y/N]")
        });
        terminal
    }

    fn screen(&self) -> String {
        fs::read_to_string(&self.screen).unwrap()
    }

    fn type_yes(&mut self) {
        self.script.stdin.as_ref().unwrap().write_all(b"y\n").unwrap();
    }

    /// Waits for the command's end, and returns whether it has succeeded.
    fn has_succeeded(&mut self) -> bool {
        until("the command ends", || self.script.try_wait().unwrap().is_some());
        self.script.wait().unwrap().success()
    }

    fn confirm(mut self) {
        self.type_yes();
        assert!(self.has_succeeded(), "{}", self.screen());
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        drop((self.script.kill(), self.script.wait()));
    }
}

/// Returns a split brain: `kept` is `then` on the first server, and `since` on the others.
fn split_brain() -> Cluster {
    let (mut cluster, backup) = three();
    cluster.machines.iter_mut().for_each(Machine::stop);
    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    cluster.machines.iter_mut().for_each(Machine::start);
    for machine in &mut cluster.machines {
        machine.ready();
        split_command(machine);
    }
    cluster
}

#[test]
fn one_of_two_opposite_resolutions_is_carried_out_after_a_slow_answer() {
    let cluster = split_brain();
    let keep = |machine| Terminal::ask(machine, &["resolve-split", "--keep-local"]);
    let mut terminals = [keep(&cluster.machines[0]), keep(&cluster.machines[1])];
    let former = quarantined(&cluster.machines[0]).remove(0);
    let delete = Terminal::ask(&cluster.machines[0], &["quarantine", "delete", &former]);
    thread::sleep(READING);

    delete.confirm();
    terminals.iter_mut().for_each(Terminal::type_yes);

    let kept = match terminals.each_mut().map(Terminal::has_succeeded) {
        [true, false] => "then",
        [false, true] => "since",
        both => panic!("{both:?}: {:?}", terminals.each_ref().map(Terminal::screen)),
    };
    cluster.machines.iter().for_each(|machine| wait_for_value(machine, "kept", kept));
    assert!(!quarantined(&cluster.machines[0]).contains(&former));
}

#[test]
fn resolution_is_refused_if_the_opposite_one_has_run_since_its_question() {
    let cluster = split_brain();
    let mut waiting = Terminal::ask(&cluster.machines[0], &["resolve-split", "--keep-local"]);

    cluster.machines[1].run(&["resolve-split", "--keep-local", "--yes"]);
    waiting.type_yes();

    assert!(!waiting.has_succeeded(), "{}", waiting.screen());
    cluster.machines.iter().for_each(|machine| wait_for_value(machine, "kept", "since"));
}

#[test]
fn restore_whose_output_is_closed_reports_no_success_and_changes_nothing() {
    let (mut cluster, backup) = three();
    cluster.machines.iter_mut().for_each(Machine::stop);
    let machine = &cluster.machines[0];
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);

    let ended = machine.program(&["restore", &backup, "--yes"]).stdout(writer).output().unwrap();

    assert_eq!((ended.status.code(), ended.stderr.as_slice()), (Some(141), &b""[..]));
    assert_eq!(quarantined(machine), [""; 0]);
}

#[test]
fn removal_restore_and_join_are_carried_out_after_a_slow_answer() {
    let (mut cluster, backup) = three();
    cluster.machines[2].stop();
    until("two servers serve", || cluster.machines[0].etcdctl(&["put", "two", "yes"]).0 == 0);
    let remove = Terminal::ask(&cluster.machines[0], &["member", "remove", "pi-3"]);
    let restore = Terminal::ask(&cluster.machines[0], &["restore", &backup]);
    let join = Terminal::ask(&cluster.machines[2], &["join"]);
    thread::sleep(READING);

    remove.confirm();
    assert_eq!(members(&cluster.machines[0]).len(), 2);
    cluster.machines[0].stop();
    restore.confirm();
    cluster.machines[0].up();
    wait_for_value(&cluster.machines[1], "kept", "then");
    join.confirm();
    cluster.machines[2].up();
    wait_for_value(&cluster.machines[2], "kept", "then");
}

#[test]
fn restore_names_a_silent_server_while_it_waits_and_asks_it_once_after_the_answer() {
    let (mut cluster, backup) = three();
    cluster.machines.iter_mut().for_each(Machine::stop);
    let peer_url = cluster.machines[2].peer_url();
    let silent = TcpListener::bind(peer_url.trim_start_matches("https://")).unwrap();
    silent.set_nonblocking(true).unwrap();

    // The first attempt lasts until its connection is accepted and closed.
    let mut restore = Terminal::start(&cluster.machines[0], &["restore", &backup]);
    until("the command names pi-3", || {
        restore.screen().lines().any(|line| line.contains("Waiting") && line.contains("pi-3"))
    });
    let mut attempts = 0;
    until("the command asks", || {
        attempts += usize::from(silent.accept().is_ok());
        restore.screen().contains("[y/N]")
    });
    assert_eq!(attempts, 3, "{}", restore.screen());

    restore.type_yes();
    until("the command ends", || {
        attempts += usize::from(silent.accept().is_ok());
        restore.script.try_wait().unwrap().is_some()
    });
    assert!(restore.has_succeeded(), "{}", restore.screen());
    assert_eq!(attempts, 4, "{}", restore.screen());
}
