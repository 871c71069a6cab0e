//! `flags show` and `flags set` on a running server, and what a restart makes of it.

use serde_json::json;

use crate::commands::three_servers;
use crate::support::machine::Machine;
use crate::support::process::Ran;

const FLAGS: &str = "disable: [traefik]\ncluster-domain: k8s.local\n";

#[test]
fn flags_are_recorded_at_founding_and_shown_with_time_and_author() {
    let server = Machine::configured("pi-1", FLAGS).started();
    let shown = server.cli(&["flags", "show"]).done();
    let row = shown.lines().find(|line| line.starts_with("| disable ")).unwrap();

    assert!(
        row.contains("| traefik ") && row.contains("| pi-1 ") && row.contains("| same "),
        "{row}"
    );
    let json = server.cli(&["flags", "show", "-o", "json"]).json();
    assert_eq!((&json["server"], &json["may_be_old"]), (&json!("pi-1"), &json!(false)));
    let yaml = server.cli(&["flags", "show", "-o", "yaml"]).done();
    assert!(yaml.contains("\ncluster-domain: k8s.local\n"), "{yaml}");
}

#[test]
fn a_changed_flag_warns_until_the_configuration_agrees_and_another_value_is_refused() {
    let mut server = Machine::configured("pi-1", FLAGS).started();
    let changed = server.cli(&["flags", "set", "disable", "servicelb,traefik"]).done();
    assert!(
        changed.starts_with("disable of the cluster changed from traefik to servicelb, traefik\n")
    );
    assert!(changed.contains("write:  disable: [servicelb, traefik]\n"), "{changed}");
    server.says("this server still runs with another value");
    server.says("disable changed from traefik to servicelb, traefik by pi-1");
    let table = server.cli(&["flags", "show"]).done();
    // A long value goes on in the next line.
    let mut rows = table.lines().skip_while(|line| !line.starts_with("| disable "));
    let (row, more) = (rows.next().unwrap(), rows.next().unwrap());
    assert!(row.contains("| servicelb, ") && row.contains("| traefik "), "{row}");
    assert!(more.contains("| traefik "), "{more}");
    let check = server.cli(&["check"]).done();
    assert!(check.contains("goes on with values from before a change, and warns"), "{check}");
    server.stop();
    server.up();
    let warns =
        |server: &Machine| server.log().matches("this server still runs with another").count();
    server.wait_until("warns again", |server| 2 <= warns(server));
    server.stop();

    // What the cluster never had is refused.
    server.configure("disable: servicelb\ncluster-domain: k8s.local\n");
    let refused = refused_untouched(&server);
    let said = format!("{}{}", refused.out, refused.err);
    for part in
        ["1 setting differs", "servicelb, traefik", "set by pi-1", "disable: [servicelb, traefik]"]
    {
        assert!(said.contains(part), "{part}: {said}");
    }
    let line = server.config().display().to_string();
    assert!(said.contains(&format!("{line}:7:10")), "{said}");
    server.configure("disable: [traefik]\ndisable+: servicelb\ncluster-domain: k8s.local\n");
    let check = server.cli(&["check"]).done();
    assert!(check.contains("the critical flags are those of the datastore in "), "{check}");
    server.up();
    assert_eq!(server.cli(&["check"]).status, 0);
    server.stop();
}

/// A start that ends with status 78 and leaves every byte as it was.
fn refused_untouched(server: &Machine) -> Ran {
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

/// What the server has written down of the cluster's flags.
fn has_seen(server: &Machine, value: &str) -> bool {
    let file = std::fs::read(server.db_dir().join("flags")).unwrap_or_default();
    String::from_utf8_lossy(&file).contains(value)
}

#[test]
fn a_server_that_was_down_during_a_change_starts_and_hears_of_the_new_value() {
    let mut servers = three_servers("disable: [traefik]\n", &[]);
    let [first, second, third] = &mut servers;
    for server in [&mut *first, second, third] {
        server.wait_until("has seen the flags", |server| has_seen(server, "traefik"));
    }
    third.stop();
    first.cli(&["flags", "set", "disable", "runtimes"]).done();
    first.wait_until("has seen the change", |server| has_seen(server, "runtimes"));

    third.up();
    third.wait_until("has seen the change", |server| has_seen(server, "runtimes"));
    third.says("this server still runs with another value");
    third.set("disable: [runtimes]\n");
    third.stop();
    let check = third.cli(&["check"]).done();
    assert!(check.contains("the critical flags are those of "), "{check}");
    third.up();
    third.set("cluster-domain: k8s.local\n");
    third.stop();
    let again = refused_untouched(third);
    assert!(again.out.contains("cluster-domain"), "{again:?}");
    for server in [&mut *first, second] {
        server.kill();
    }
    // No server can say whether that is a value from after a change.
    let alone = third.cli(&["check"]);
    assert_eq!(alone.status, 1, "{alone:?}");
    assert!(alone.out.contains("a start waits for them"), "{alone:?}");
}
