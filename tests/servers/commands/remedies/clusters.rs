//! What can be wrong between three servers, one trouble after the other on the same cluster.

use std::fs;

use super::cards::{copy, garble, move_away};
use super::{Book, Case};
use crate::commands::bare;
use crate::commands::three_servers;
use crate::support::machine::Machine;

pub const CASES: &[Case] = &[a_cluster_of_three];

/// What its log says since it was looked at last.
struct Journal(usize);

impl Journal {
    fn of(server: &Machine) -> Self {
        Self(server.log().len())
    }

    fn says(&self, server: &mut Machine, text: &str) -> String {
        server
            .wait_until(&format!("said {text:?}"), |server| server.log()[self.0..].contains(text));
        server.log()[self.0..].to_owned()
    }
}

fn is_listed(by: &Machine, text: &str) -> bool {
    by.cli(&["member", "list"]).out.contains(text)
}

fn a_cluster_of_three(book: &Book) {
    let mut three = three_servers("", &[]);
    lost_majority(book, &mut three);
    refused_removal(book, &mut three);
    let [first, second, third] = &mut three;
    let lines = |through: &Machine| {
        let token = through.cli(&["token", "--show"]).done();
        format!("server: {}\ntoken: {token}", through.url())
    };
    removed_server(book, first, third, &lines(first));
    let joining = lines(first);
    copied_card(book, second, &joining);
    needless_reset(book, third, &joining);
    damaged_log(book, first, third, &joining);
}

fn lost_majority(book: &Book, [first, second, third]: &mut [Machine; 3]) {
    third.stop();
    let said = first.cli(&["member", "list"]).said();
    book.follow(&said, "no other voter may fail now", |_| {
        third.up();
        assert!(!is_listed(first, "may fail now"));
    });
    let journal = Journal::of(first);
    third.kill();
    second.kill();
    let listed = first.cli(&["member", "list"]).said();
    let said = journal.says(first, "fix: start them, and look whether port 2380");
    let status = first.cli(&["status"]);
    assert!(status.status == 1 && status.out.contains("start them, and look"), "{status:?}");
    book.follow(&said, "start them, and look whether port 2380 is reachable", |_| {
        second.up();
        third.up();
        first.wait_until("serves again", |first| first.cli(&["status"]).status == 0);
    });
    book.follow(&listed, "start the servers that do not answer", |_| {
        assert!(!is_listed(first, "without a quorum"));
    });
}

fn refused_removal(book: &Book, [first, second, third]: &mut [Machine; 3]) {
    third.stop();
    let refused = first.cli(&["member", "remove", "pi-2", "--yes"]);
    assert_eq!(refused.status, 1, "{refused:?}");
    let logs = first.log() + &second.log();
    book.follow(&logs, "bring the servers that do not answer back first", |_| {
        third.up();
        assert!(is_listed(first, "3 answer"));
    });
}

/// It is told so, and comes back as a new server.
fn removed_server(book: &Book, first: &Machine, third: &mut Machine, joining: &str) {
    first.cli(&["member", "remove", "pi-3", "--yes"]).done();
    third.ended();
    let said = third.try_start(&[]).said();
    book.says_the_same(&third.log(), "if it shall be a member again, move its data");
    let checked = third.cli(&["check"]);
    assert_eq!(checked.status, 78, "{checked:?}");
    book.says_the_same(&checked.said(), "move the data directory away, set `server` and `token`");
    book.follow(&said, "move the data directory away, set `server` and `token`, and start", |_| {
        move_away(third.db_dir());
        third.configure(joining);
        third.up();
        assert!(is_listed(first, "3 voters"));
    });
}

fn copied_card(book: &Book, original: &Machine, joining: &str) {
    let mut copied = Machine::configured("pi-4", "");
    copy(original.db_dir(), copied.db_dir());
    let said = copied.try_start(&[]).said();
    book.follow(&said, "stop one of the two; for the copy to become", |_| ());
    book.follow(&said, "to make it a server of its own, move its data directory away", |_| {
        move_away(copied.db_dir());
        copied.configure(joining);
        copied.up();
        copied.says("add one more server, or remove one");
        let said = copied.log();
        book.follow(&said, "add one more server, or remove one: three bear", |_| {
            original.cli(&["member", "remove", "pi-4", "--yes"]).done();
            copied.ended();
            assert!(is_listed(original, "3 voters"));
        });
    });
}

fn needless_reset(book: &Book, third: &mut Machine, joining: &str) {
    third.stop();
    third.configure("");
    let said = third.try_start(&["--cluster-reset"]).said();
    book.follow(&said, "start k3s-server without cluster-reset, and it joins them again", |_| {
        third.up();
    });
    third.configure(joining);
}

/// The command for a lone server refuses to make a member forget.
fn damaged_log(book: &Book, first: &Machine, third: &mut Machine, joining: &str) {
    third.stop();
    garble(&third.db_dir().join("wal/slot-00.wal"), 4_096, 4_096);
    let db_dir = third.db_dir().display().to_string();
    let said = bare(&["wal", "repair", &db_dir]).said();
    book.follow(&said, "remove this node from the cluster and join it again", |_| {
        first.cli(&["member", "remove", "pi-3", "--yes"]).done();
        fs::remove_dir_all(third.db_dir()).unwrap();
        third.configure(joining);
        third.up();
        assert!(is_listed(first, "3 voters"));
    });
}
