//! What can be wrong between three servers, one trouble after the other on the same cluster.

use std::fs;

use super::cards::{copy, garble, move_away};
use super::{Book, Case};
use crate::commands::server::Server;

pub const CASES: &[Case] = &[a_cluster_of_three];

/// What its log says since it was looked at last.
struct Journal(usize);

impl Journal {
    fn of(server: &Server) -> Self {
        Self(server.log().len())
    }

    fn says(&self, server: &mut Server, text: &str) -> String {
        server
            .wait_until(&format!("said {text:?}"), |server| server.log()[self.0..].contains(text));
        server.log()[self.0..].to_owned()
    }
}

fn is_listed(by: &Server, text: &str) -> bool {
    by.run(&["member", "list"]).out.contains(text)
}

fn a_cluster_of_three(book: &Book) {
    let mut three = Server::three("");
    lost_majority(book, &mut three);
    refused_removal(book, &mut three);
    let [first, second, third] = &mut three;
    let lines = |through: &Server| {
        let token = through.run(&["token", "--show"]).done();
        format!("server: {}\ntoken: {token}", through.url())
    };
    removed_server(book, first, third, &lines(first));
    let joining = lines(first);
    copied_card(book, second, &joining);
    needless_reset(book, third, &joining);
    damaged_log(book, first, third, &joining);
}

fn lost_majority(book: &Book, [first, second, third]: &mut [Server; 3]) {
    third.stop();
    let said = first.run(&["member", "list"]).said();
    book.follow(&said, "no other voter may fail now", |_| {
        third.restart();
        assert!(!is_listed(first, "may fail now"));
    });
    let journal = Journal::of(first);
    third.kill();
    second.kill();
    let listed = first.run(&["member", "list"]).said();
    let said = journal.says(first, "fix: start them, and look whether port 2380");
    let status = first.run(&["status"]);
    assert!(status.status == 1 && status.out.contains("start them, and look"), "{status:?}");
    book.follow(&said, "start them, and look whether port 2380 is reachable", |_| {
        second.restart();
        third.restart();
        first.wait_until("serves again", |first| first.run(&["status"]).status == 0);
    });
    book.follow(&listed, "start the servers that do not answer", |_| {
        assert!(!is_listed(first, "without a majority"));
    });
}

fn refused_removal(book: &Book, [first, second, third]: &mut [Server; 3]) {
    third.stop();
    let refused = first.run(&["member", "remove", "pi-2", "--yes"]);
    assert_eq!(refused.status, 1, "{refused:?}");
    let logs = first.log() + &second.log();
    book.follow(&logs, "bring the servers that do not answer back first", |_| {
        third.restart();
        assert!(is_listed(first, "3 answer"));
    });
}

/// It is told so, and comes back as a new server.
fn removed_server(book: &Book, first: &Server, third: &mut Server, joining: &str) {
    first.run(&["member", "remove", "pi-3", "--yes"]).done();
    third.wait_for_end();
    let said = third.refused().said();
    book.says_the_same(&third.log(), "if it shall be a member again, move its data");
    let checked = third.run(&["check"]);
    assert_eq!(checked.status, 78, "{checked:?}");
    book.says_the_same(&checked.said(), "move the data directory away, set `server` and `token`");
    book.follow(&said, "move the data directory away, set `server` and `token`, and start", |_| {
        move_away(&third.db_dir());
        third.write(joining);
        third.restart();
        assert!(is_listed(first, "3 voters"));
    });
}

fn copied_card(book: &Book, original: &Server, joining: &str) {
    let mut copied = Server::configure("pi-4", "127.0.0.4", "");
    copy(&original.db_dir(), &copied.db_dir());
    let said = copied.refused().said();
    book.follow(&said, "stop one of the two; for the copy to become", |_| ());
    book.follow(&said, "to make it a server of its own, move its data directory away", |_| {
        move_away(&copied.db_dir());
        copied.write(joining);
        copied.restart();
        copied.wait_for_log("add one more server, or remove one");
        let said = copied.log();
        book.follow(&said, "add one more server, or remove one: three bear", |_| {
            original.run(&["member", "remove", "pi-4", "--yes"]).done();
            copied.wait_for_end();
            assert!(is_listed(original, "3 voters"));
        });
    });
}

fn needless_reset(book: &Book, third: &mut Server, joining: &str) {
    third.stop();
    third.write("");
    let said = third.refused_with(&["--cluster-reset"]).said();
    book.follow(&said, "start k3s-server without cluster-reset, and it joins them again", |_| {
        third.restart();
    });
    third.write(joining);
}

/// The command for a lone server refuses to make a member forget.
fn damaged_log(book: &Book, first: &Server, third: &mut Server, joining: &str) {
    third.stop();
    garble(&third.db_dir().join("wal/slot-00.wal"), 4_096, 4_096);
    let db_dir = third.db_dir().display().to_string();
    let said = third.bare(&["wal", "repair", &db_dir]).said();
    book.follow(&said, "remove this node from the cluster and join it again", |_| {
        first.run(&["member", "remove", "pi-3", "--yes"]).done();
        fs::remove_dir_all(third.db_dir()).unwrap();
        third.write(joining);
        third.restart();
        assert!(is_listed(first, "3 voters"));
    });
}
