//! Tests of `flags show` and `flags set`, and of restarts after a change.

use serde_json::json;

use super::check::passed_check;
use crate::commands::three_servers;
use crate::support::events::{EventId, assert_mentions, find};
use crate::support::machine::Machine;
use crate::support::process::CommandResult;

const FLAGS: &str = "disable: [traefik]\ncluster-domain: k8s.local\n";

#[test]
fn flags_are_recorded_at_bootstrap_with_time_and_author() {
    let server = Machine::configured("pi-1", FLAGS).started();
    let shown = server.cli(&["flags", "show"]).done();
    let row = shown.lines().find(|line| line.starts_with("| disable ")).unwrap();

    assert_mentions(row, &["| traefik ", "| pi-1 "]);
    let json = server.cli(&["flags", "show", "-o", "json"]).json();
    let mut flags = json["flags"].as_array().unwrap().iter();
    assert!(flags.all(|flag| flag["equal"] == true && flag["since"].is_string()), "{json}");
    assert_eq!((&json["server"], &json["may_be_old"]), (&json!("pi-1"), &json!(false)));
    let yaml = server.cli(&["flags", "show", "-o", "yaml"]).done();
    assert!(yaml.contains("\ncluster-domain: k8s.local\n"), "{yaml}");
}

#[test]
fn changed_flag_accepts_only_the_old_or_the_new_value() {
    let mut server = Machine::configured("pi-1", FLAGS).started();
    server.put("/registry/namespaces/default", "stored by K3s");
    let changed = server.cli(&["flags", "set", "disable", "servicelb,traefik"]).done();
    assert_mentions(&changed, &["servicelb, traefik", "disable: [servicelb, traefik]\n"]);
    server.wait_for_with(EventId::FlagsOutdated, &["flag=disable", "value_here=traefik"]);
    server.wait_for_with(EventId::FlagChanged, &["value_cluster=servicelb, traefik", "by=pi-1"]);
    let table = server.cli(&["flags", "show"]).done();
    // A long value continues in the next row.
    let mut rows = table.lines().skip_while(|line| !line.starts_with("| disable "));
    let (row, more) = (rows.next().unwrap(), rows.next().unwrap());
    assert!(row.contains("| servicelb, ") && row.contains("| traefik "), "{row}");
    assert!(more.contains("| traefik "), "{more}");
    assert_eq!(passed_check(&server, &[])["flags"]["outdated"], true);
    server.stop();
    server.up();
    server.wait_for(EventId::FlagsOutdated);
    server.stop();

    // A value that the cluster never had is refused.
    server.configure("disable: servicelb\ncluster-domain: k8s.local\n");
    let refused = refused_untouched(&server);
    let mismatches = find(&refused.output(), EventId::FlagsMismatch, &[]);
    let [mismatch] = &mismatches[..] else { panic!("{refused:?}") };
    let place = format!("{}:7:10", server.config().display());
    assert_mentions(mismatch, &["by=pi-1", "disable: [servicelb, traefik]", &place]);
    server.configure("disable: [traefik]\ndisable+: servicelb\ncluster-domain: k8s.local\n");
    assert_eq!(passed_check(&server, &[])["flags"]["equal"], true);
    server.up();
    assert_eq!(server.cli(&["check"]).status, 0);
    server.stop();
}

/// Asserts that a start exits with status 78 and changes no file.
fn refused_untouched(server: &Machine) -> CommandResult {
    let before = server.contents();
    let refused = server.try_start(&[]);
    assert_eq!(refused.status, 78, "{refused:?}");
    let after = server.contents();
    let touched = after.iter().filter(|(path, bytes)| before.get(*path) != Some(*bytes));
    let touched: Vec<_> =
        touched.map(|(path, _)| path.strip_prefix(server.db_dir()).unwrap()).collect();
    assert!(touched.is_empty() && before.len() == after.len(), "{touched:?}");
    refused
}

/// Returns whether the server's stored copy of the cluster's flags contains a value.
fn has_seen(server: &Machine, value: &str) -> bool {
    let file = std::fs::read(server.db_dir().join("flags")).unwrap_or_default();
    String::from_utf8_lossy(&file).contains(value)
}

#[test]
fn server_that_was_down_learns_of_a_changed_flag() {
    let mut servers = three_servers("disable: [traefik]\n", &[]);
    let [first, second, third] = &mut servers;
    for server in [&mut *first, second, third] {
        server.wait_until("has seen the flags", |server| has_seen(server, "traefik"));
    }
    third.put("/registry/namespaces/default", "stored by K3s");
    third.stop();
    first.cli(&["flags", "set", "disable", "runtimes"]).done();
    first.wait_until("has seen the change", |server| has_seen(server, "runtimes"));

    third.up();
    third.wait_until("has seen the change", |server| has_seen(server, "runtimes"));
    third.wait_for(EventId::FlagsOutdated);
    third.set("disable: [runtimes]\n");
    third.stop();
    assert_eq!(passed_check(third, &[])["flags"]["equal"], true);
    third.up();
    third.set("cluster-domain: k8s.local\n");
    third.stop();
    let again = refused_untouched(third);
    assert!(again.out.contains("cluster-domain"), "{again:?}");
    for server in [&mut *first, second] {
        server.kill();
    }
    // With all servers down, the check cannot know whether the cluster has changed this flag.
    let alone = third.cli(&["check", "-o", "json"]);
    assert_eq!(alone.status, 1, "{alone:?}");
    let flags = &alone.json()["flags"];
    assert!(flags["equal"].is_null(), "{flags}");
    assert_mentions(&flags["reason"].to_string(), &["cluster-domain"]);
}
