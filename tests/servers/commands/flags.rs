//! `flags show` and `flags set` on a running server, and what a restart makes of it.

use serde_json::json;

use crate::commands::server::{Ran, Server};

const FLAGS: &str = "disable: [traefik]\ncluster-domain: k8s.local\n";

#[test]
fn flags_are_recorded_at_founding_and_shown_with_time_and_author() {
    let server = Server::configure("pi-1", "127.0.0.1", FLAGS).start();
    let shown = server.run(&["flags", "show"]).done();
    let row = shown.lines().find(|line| line.starts_with("| disable ")).unwrap();

    assert!(
        row.contains("| traefik ") && row.contains("| pi-1 ") && row.contains("| same "),
        "{row}"
    );
    let json = server.run(&["flags", "show", "-o", "json"]).json();
    assert_eq!((&json["server"], &json["may_be_old"]), (&json!("pi-1"), &json!(false)));
    let yaml = server.run(&["flags", "show", "-o", "yaml"]).done();
    assert!(yaml.contains("\ncluster-domain: k8s.local\n"), "{yaml}");
}

#[test]
fn a_changed_flag_warns_until_the_configuration_agrees_and_another_value_is_refused() {
    let mut server = Server::configure("pi-1", "127.0.0.1", FLAGS).start();
    let changed = server.run(&["flags", "set", "disable", "servicelb,traefik"]).done();
    assert!(
        changed.starts_with("disable of the cluster changed from traefik to servicelb, traefik\n")
    );
    assert!(changed.contains("write:  disable: [servicelb, traefik]\n"), "{changed}");
    server.wait_for_log("this server still runs with another value");
    server.wait_for_log("disable changed from traefik to servicelb, traefik by pi-1");
    let table = server.run(&["flags", "show"]).done();
    // A long value goes on in the next line.
    let mut rows = table.lines().skip_while(|line| !line.starts_with("| disable "));
    let (row, more) = (rows.next().unwrap(), rows.next().unwrap());
    assert!(row.contains("| servicelb, ") && row.contains("| traefik "), "{row}");
    assert!(more.contains("| traefik "), "{more}");
    let check = server.run(&["check"]).done();
    assert!(check.contains("goes on with values from before a change, and warns"), "{check}");
    server.stop();
    server.restart();
    let warns =
        |server: &Server| server.log().matches("this server still runs with another").count();
    server.wait_until("warns again", |server| 2 <= warns(server));
    server.stop();

    // What the cluster never had is refused.
    server.write("disable: servicelb\ncluster-domain: k8s.local\n");
    let refused = refused_untouched(&server);
    let said = format!("{}{}", refused.out, refused.err);
    for part in
        ["1 setting differs", "servicelb, traefik", "set by pi-1", "disable: [servicelb, traefik]"]
    {
        assert!(said.contains(part), "{part}: {said}");
    }
    let line = server.config().display().to_string();
    assert!(said.contains(&format!("{line}:7:10")), "{said}");
    server.write("disable: [traefik]\ndisable+: servicelb\ncluster-domain: k8s.local\n");
    let check = server.run(&["check"]).done();
    assert!(check.contains("the critical flags are those of the datastore in "), "{check}");
    server.restart();
    assert_eq!(server.run(&["check"]).status, 0);
    server.stop();
}

/// A start that ends with status 78 and leaves every byte as it was.
fn refused_untouched(server: &Server) -> Ran {
    let before = server.contents();
    let refused = server.refused();
    assert_eq!(refused.status, 78, "{refused:?}");
    let after = server.contents();
    let touched = after.iter().filter(|(path, bytes)| before.get(*path) != Some(*bytes));
    let touched: Vec<_> =
        touched.map(|(path, _)| path.strip_prefix(server.db_dir()).unwrap()).collect();
    assert!(touched.is_empty() && before.len() == after.len(), "{touched:?}");
    refused
}

/// What the server has written down of the cluster's flags.
fn has_seen(server: &Server, value: &str) -> bool {
    let file = std::fs::read(server.db_dir().join("flags")).unwrap_or_default();
    String::from_utf8_lossy(&file).contains(value)
}

#[test]
fn a_server_that_was_down_during_a_change_starts_and_hears_of_the_new_value() {
    let mut servers = Server::three("disable: [traefik]\n");
    let [first, second, third] = &mut servers;
    for server in [&mut *first, second, third] {
        server.wait_until("has seen the flags", |server| has_seen(server, "traefik"));
    }
    third.stop();
    first.run(&["flags", "set", "disable", "runtimes"]).done();
    first.wait_until("has seen the change", |server| has_seen(server, "runtimes"));

    third.restart();
    third.wait_until("has seen the change", |server| has_seen(server, "runtimes"));
    third.wait_for_log("this server still runs with another value");
    third.put("disable: [runtimes]\n");
    third.stop();
    let check = third.run(&["check"]).done();
    assert!(check.contains("the critical flags are those of "), "{check}");
    third.restart();
    third.put("cluster-domain: k8s.local\n");
    third.stop();
    let again = refused_untouched(third);
    assert!(again.out.contains("cluster-domain"), "{again:?}");
    for server in [&mut *first, second] {
        server.kill();
    }
    // Nobody can say whether that is a value from after a change.
    let alone = third.run(&["check"]);
    assert_eq!(alone.status, 1, "{alone:?}");
    assert!(alone.out.contains("a start waits for them"), "{alone:?}");
}
