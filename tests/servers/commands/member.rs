//! Tests of `member` on clusters of one and of three servers.

use serde_json::json;

use crate::commands::three_servers;
use crate::support::events::{assert_mentions, assert_numbers};
use crate::support::fixes::expect_fix;
use crate::support::machine::Machine;

#[test]
fn invalid_member_changes_on_a_single_server_are_refused() {
    let server = Machine::configured("pi-1", "").started();
    let table = server.cli(&["member", "list"]).done();
    assert!(table.contains("| leader "), "{table}");
    assert_numbers(&table, [1, 1, 1]);

    let refused = server.cli(&["member", "remove", "pi-1", "--yes"]);
    assert_eq!(refused.status, 1, "{refused:?}");
    assert!(
        refused.err.contains("re-configuration failed due to not enough started members"),
        "{refused:?}"
    );
    // The numbers of voters, of voters needed for a majority, and of responding voters after the
    // removal.
    assert_numbers(&refused.err, [0, 1, 0]);
    let unconfirmed = server.cli(&["member", "remove", "pi-1"]);
    assert_eq!(unconfirmed.status, 1);
    expect_fix(&unconfirmed.err, &["--yes"]);
    let unknown = server.cli(&["member", "promote", "pi-7"]);
    assert!(unknown.status == 1 && unknown.err.contains("pi-7"), "{unknown:?}");
    let voter = server.cli(&["member", "promote", "pi-1"]);
    assert!(voter.err.contains("can only promote a learner member"), "{voter:?}");
}

#[test]
fn member_is_removed_by_name_through_another_server() {
    let [first, second, third] = three_servers("", &[]);

    let list = second.cli(&["member", "list", "-o", "json"]).json();
    assert_eq!(
        (&list["voters"], &list["answering"], &list["needed"]),
        (&json!(3), &json!(3), &json!(2)),
        "{list}"
    );
    for (at, name) in ["pi-1", "pi-2", "pi-3"].iter().enumerate() {
        let member = &list["members"][at];
        assert_eq!(
            (&member["name"], &member["answers"], &member["starts"]),
            (&json!(name), &json!(true), &json!(1)),
            "{list}"
        );
    }
    let changed = third.cli(&["flags", "set", "disable", "traefik"]).done();
    assert_mentions(&changed, &["disable", "traefik"]);
    let shown = first.cli(&["flags", "show", "-o", "json"]).json();
    let disable = &shown["flags"][4];
    assert_eq!(
        (&disable["cluster"], &disable["set_by"]),
        (&json!("traefik"), &json!("pi-3")),
        "{shown}"
    );

    let removed = second.cli(&["member", "remove", "pi-3", "--yes"]).done();
    assert_mentions(&removed, &["pi-3"]);
    let list = first.cli(&["member", "list"]).done();
    assert!(!list.contains("pi-3"), "{list}");
    assert_eq!(first.quorum(), (2, 2));
}
