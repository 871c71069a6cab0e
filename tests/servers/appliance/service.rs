//! Tests of what the systemd unit relies on: watchdog, phases, exit statuses, credentials and
//! reload.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::expect_fix;
use crate::support::init::Init;
use crate::support::machine::{Machine, program};
use crate::support::process::CommandResult;

/// A plain timer would keep feeding the watchdog in this situation.
#[test]
fn hung_raft_loop_stops_the_watchdog_keep_alives() {
    let mut server = Machine::configured("pi-1", "");
    let variables = [("WATCHDOG_USEC", "3000000"), ("K3S_SERVER_TEST_HANG", "raft")];
    let init = Init::start(&mut server, &variables);
    init.notified("READY=1");
    init.notified("WATCHDOG=1");
    server.signal(Signal::SIGUSR2);
    server.wait_for(EventId::LoopSilent);

    // Observes for longer than the watchdog's interval.
    let end = std::time::Instant::now() + Duration::from_secs(4);
    let seen: Vec<String> = std::iter::from_fn(|| init.next_within(end)).collect();
    let reported = seen.iter().rposition(|message| message.starts_with("STATUS=")).unwrap();
    assert!(reported < 12, "the hang was noticed late: {seen:#?}");
    assert!(!seen[reported..].iter().any(|message| message == "WATCHDOG=1"), "{seen:#?}");
}

/// A start may wait for hours for its token file, or for the server that it joins through.
#[test]
fn waiting_start_feeds_the_watchdog() {
    let token = "a-long-random-text-1";
    for lines in [
        "cluster-init: true\ntoken-file: /nowhere/token\n".to_owned(),
        format!("server: https://127.0.0.1:1\ntoken: {token}\n"),
    ] {
        let mut server = Machine::configured("pi-1", &lines);
        let init = Init::start(&mut server, &[("WATCHDOG_USEC", "3000000")]);
        // Four keep-alives take longer than the watchdog's interval.
        for _ in 0..4 {
            let seen = init.notified("WATCHDOG=1");
            assert!(!seen.iter().any(|line| line == "READY=1"), "{seen:?}");
        }
        assert_eq!(server.logged(EventId::LoopSilent), [""; 0]);
    }
}

#[test]
fn hang_signal_kills_a_server_without_the_test_variable() {
    let mut server = Machine::configured("pi-1", "");
    // A process inherits ignored signals, and the program that runs the tests may ignore this one.
    server.shell = Some(r#"exec env --default-signal=USR2 "$0" "$@""#);
    let init = Init::start(&mut server, &[]);
    init.notified("READY=1");
    server.signal(Signal::SIGUSR2);
    assert_ne!(server.ended().0, 0);
}

#[test]
fn phase_file_follows_start_and_stop() {
    let mut server = Machine::configured("pi-1", "");
    let init = Init::start(&mut server, &[]);
    init.notified("READY=1");
    server.wait_until("is ready", |_| init.phase()["phase"] == "ready");
    let run = init.runtime_dir.display().to_string();
    let health =
        CommandResult::of(program().args(["health", "--runtime-dir", &run, "--timeout", "30"]));
    assert_eq!(health.status, 0, "{health:?}");
    server.stop();
    assert_eq!(init.phase()["phase"], "stopping");
}

#[test]
fn health_fails_for_a_refused_configuration() {
    let mut server = Machine::configured("pi-1", "cluster-cidr: nonsense\n");
    let init = Init::start(&mut server, &[]);
    assert_eq!(server.ended().0, 78);
    assert_eq!(init.phase()["exit"], 78);
    let run = init.runtime_dir.display().to_string();
    let health =
        CommandResult::of(program().args(["health", "--runtime-dir", &run, "--timeout", "600"]));
    assert_eq!(health.status, 1);
    assert_mentions(&health.err, &["cluster-cidr"]);
}

/// After a power cut every server starts alone, which must not cause a rollback of its release.
#[test]
fn health_passes_while_other_servers_are_unreachable() {
    let token = "K10".to_owned() + &"0".repeat(64) + "::server:" + &"x".repeat(40);
    let mut server =
        Machine::configured("pi-1", &format!("server: https://127.0.0.1:1\ntoken: \"{token}\"\n"));
    let init = Init::start(&mut server, &[]);
    server.wait_until("tries to join", |_| init.phase()["phase"] == "joining");
    let run = init.runtime_dir.display().to_string();
    let health =
        CommandResult::of(program().args(["health", "--runtime-dir", &run, "--timeout", "60"]));
    assert_eq!(health.status, 0, "{health:?}");
    assert_eq!(init.phase()["phase"], "joining");
}

#[test]
fn token_comes_from_the_units_credentials() {
    let mut server = Machine::configured("pi-1", "");
    let credentials = server.dir.join("credentials");
    fs::create_dir(&credentials).unwrap();
    let password = "a-credential-of-the-unit";
    fs::write(credentials.join("token"), format!("{password}\n")).unwrap();
    let init =
        Init::start(&mut server, &[("CREDENTIALS_DIRECTORY", credentials.to_str().unwrap())]);
    init.notified("READY=1");
    let kept = fs::read_to_string(server.db_dir().join("token")).unwrap();
    assert!(kept.trim_end().ends_with(&format!("::server:{password}")), "{kept}");
    server.stop();
    assert_eq!(server.logged(EventId::SecretExposed), [""; 0]);
    assert!(!server.printed().contains(password));
}

#[test]
fn reload_applies_only_a_valid_configuration() {
    let mut server = Machine::configured("pi-1", "");
    let init = Init::start(&mut server, &[]);
    init.notified("READY=1");
    let issued = server.logged(EventId::CertificateRenewed).len();
    server.set("tls-san: pi-1.lan\nquota-backend-bytes: 4294967296\n");
    server.signal(Signal::SIGHUP);
    server.wait_for_with(EventId::Reloaded, &["tls-san"]);
    server.wait_until("issued a certificate with the new name", |server| {
        issued < server.logged(EventId::CertificateRenewed).len()
    });
    server.set("cluster-cidr: nonsense\n");
    server.signal(Signal::SIGHUP);
    server.wait_for_with(EventId::ConfigurationError, &["cluster-cidr"]);
    assert_eq!(server.logged(EventId::Reloaded).len(), 1);
    server.stop();
}

#[test]
fn status_shows_a_running_and_a_stopped_server() {
    let mut server = Machine::configured("pi-1", "");
    let init = Init::start(&mut server, &[]);
    let seen = init.notified("READY=1");
    assert!(seen.iter().any(|line| line.starts_with("STATUS=")), "{seen:#?}");
    let nowhere = [("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/nonexistent")];
    let shown = CommandResult::of(server.program(&["status", "--details"]).envs(nowhere));
    let page = shown.out;
    assert_eq!(shown.status, 0, "{page}{}", shown.err);
    let node = format!("{:x}", server.id());
    assert_mentions(&page, &["pi-1", &node, &server.pid().to_string(), "p99", "| leader "]);
    // A reader such as `head` closes the pipe early.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let cut = CommandResult::of(server.program(&["status"]).envs(nowhere).stdout(writer));
    assert_eq!((cut.status, cut.err.as_str()), (141, ""));
    let json = CommandResult::of(server.program(&["status", "-o", "json"]).envs(nowhere));
    let json = json.json();
    assert_eq!(json["server"]["role"], "leader");
    assert!(json["server"]["barriers"]["p99_micros"].as_u64().unwrap() > 0);
    server.stop();
    let shown = CommandResult::of(server.program(&["status"]).envs(nowhere));
    let page = shown.out;
    assert_eq!(shown.status, 1, "{page}");
    assert_mentions(&page, &[&node, &server.client_url()]);
}

/// Only a port that K3s' own etcd holds is a configuration error.
#[test]
fn port_in_use_is_not_a_configuration_error() {
    let mut server = Machine::configured("pi-1", "");
    let _held = std::net::TcpListener::bind(server.at(2379)).unwrap();
    let nowhere = [("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/nonexistent")];
    let _init = Init::start(&mut server, &nowhere);
    assert_eq!(server.ended().0, 1);
    expect_fix(&server.printed(), &["sport = :2379"]);
}

/// A developer's machine may run a real k3s-server, which no test may query or stop.
#[test]
fn command_of_a_test_does_not_call_systemctl() {
    let programs = tempfile::tempdir().unwrap();
    let systemctl = programs.path().join("systemctl");
    fs::write(&systemctl, "#!/bin/sh\n: >\"$0.called\"\n").unwrap();
    fs::set_permissions(&systemctl, Permissions::from_mode(0o755)).unwrap();
    let server = Machine::configured("pi-1", "");

    let status = CommandResult::of(server.program(&["status"]).env("PATH", programs.path()));

    assert_mentions(&status.output(), &[&server.db_dir().display().to_string()]);
    assert!(!programs.path().join("systemctl.called").exists());
}
