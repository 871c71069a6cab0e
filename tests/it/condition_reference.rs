//! Checks that the reference page of the conditions has one row for each kind.

use k3s_server::condition_kinds::Kind;

const PAGE: &str = include_str!("../../docs/reference/conditions.md");

/// Returns the first cell of each row in the tables of conditions.
fn documented_ids() -> Vec<&'static str> {
    let mut ids = Vec::new();
    for table in PAGE.split("\n\n").filter(|block| block.starts_with("| Id |")) {
        let rows = table.lines().skip(2);
        ids.extend(rows.map(|row| row.split('`').nth(1).unwrap()));
    }
    ids
}

#[test]
fn page_lists_every_condition_once_and_no_other() {
    let mut documented = documented_ids();
    let mut known: Vec<_> = Kind::ALL.iter().map(|kind| kind.id()).collect();
    documented.sort_unstable();
    known.sort_unstable();

    assert_eq!(documented, known);
}
