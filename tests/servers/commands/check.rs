//! `check`: before anything is restarted, without changing anything.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::support::machine::Machine;

#[test]
fn an_empty_disk_has_nothing_to_compare_with_and_stays_empty() {
    let server = Machine::configured("pi-1", "cluster-init: true\n");
    let out = server.cli(&["check"]).done();

    assert!(out.contains("a start would bootstrap a new cluster"), "{out}");
    assert!(!server.db_dir().exists());
}

#[test]
fn a_stopped_server_is_compared_with_its_disk_byte_for_byte_untouched() {
    let mut server = Machine::configured("pi-1", "cluster-init: true\n").started();
    server.stop();
    let before = server.contents();
    let good = server.cli(&["check"]).done();
    assert!(good.contains("note: there is a datastore already, so cluster-init"), "{good}");
    assert!(good.contains("the critical flags are those of the datastore in"), "{good}");
    server.configure("service-cidr: 10.99.0.0/16\n");
    let differs = server.cli(&["check", "-o", "json"]);

    assert_eq!(differs.status, 78, "{differs:?}");
    let flags = &differs.json()["flags"];
    let names: Vec<_> = flags["mismatches"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["flag"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["service-cidr"]);
    assert_eq!(flags["mismatches"][0]["origin"]["line"], 7);
    assert_eq!(server.contents(), before);
}

#[test]
fn a_cluster_is_asked_with_the_token_before_joining_it() {
    let founder = Machine::configured("pi-1", "cluster-init: true\ndisable: [traefik]\n").started();
    let token = founder.cli(&["token", "--show"]).done();
    let join = format!("server: {}\ntoken: \"{}\"\n", founder.url(), token.trim());
    let joiner = Machine::configured("pi-2", &join);

    let differs = joiner.cli(&["check"]);
    assert_eq!(differs.status, 78, "{differs:?}");
    assert!(
        differs.out.contains(&format!("compared with the cluster of {}", founder.url())),
        "{differs:?}"
    );
    assert!(differs.out.contains("disable: [traefik]"), "{differs:?}");
    let good = joiner.cli(&["check", "--disable=traefik"]).done();
    assert!(good.contains("a start would join the cluster of"), "{good}");

    let wrong = format!("{}x", token.trim());
    let wrong = joiner.cli(&["check", "--token", &wrong]);
    assert_eq!(wrong.status, 78, "{wrong:?}");
    assert!(wrong.out.contains("refuses the token"), "{wrong:?}");
    let absent = joiner.cli(&["check", "--server=https://127.0.0.3:2"]);
    assert_eq!(absent.status, 1, "{absent:?}");
    assert!(absent.out.contains("cannot be asked"), "{absent:?}");
    for ran in [&differs, &wrong, &absent] {
        let password = token.trim().rsplit(':').next().unwrap();
        assert!(!ran.out.contains(password) && !ran.err.contains(password), "{ran:?}");
    }
    assert!(!joiner.db_dir().exists(), "nothing was written");
    assert_eq!(fs::read_dir(joiner.config().parent().unwrap()).unwrap().count(), 1);
}

/// The command in the remedy, as it is printed.
fn remedy(said: &str) -> String {
    let fix = said.lines().find_map(|line| line.trim().strip_prefix("fix: "));
    fix.unwrap_or_else(|| panic!("no remedy in {said}")).to_owned()
}

fn shell(line: &str) {
    let ran = Command::new("sh").args(["-c", line]).output().unwrap();
    assert!(ran.status.success(), "{line}: {ran:?}");
}

/// Root checks, and another account runs the server. Each remedy is run as it stands.
#[test]
fn what_the_account_of_the_server_cannot_read_is_found_and_the_remedy_helps() {
    if !nix::unistd::Uid::effective().is_root() {
        println!("skipped: only root finds out what another account may read");
        return;
    }
    let server = Machine::configured("pi-1", "cluster-init: true\n");
    let place = server.dir.clone();
    fs::set_permissions(&place, fs::Permissions::from_mode(0o755)).unwrap();
    let token = place.join("token");
    fs::write(&token, "correct-horse-battery\n").unwrap();
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
    server.configure(&format!("cluster-init: true\ntoken-file: {}\n", token.display()));
    fs::create_dir(server.db_dir()).unwrap();
    shell(&format!("chown nobody: {}", server.db_dir().display()));
    // `chgrp {group} {path} && chmod {mode} {path}`
    for file in [token, server.config()] {
        let refused = server.cli(&["check"]);
        assert_eq!(refused.status, 78, "{refused:?}");
        let said = format!("{} cannot be read by nobody", file.display());
        assert!(refused.out.contains(&said), "{refused:?}");
        shell(&remedy(&refused.out));
    }
    server.cli(&["check"]).done();

    // What a command that ran as root has left behind.
    let left = server.db_dir().join("wal");
    fs::create_dir(&left).unwrap();
    fs::write(left.join("log"), "").unwrap();
    fs::set_permissions(left.join("log"), fs::Permissions::from_mode(0o600)).unwrap();
    let refused = server.cli(&["check"]);
    assert!(refused.status == 78 && refused.out.contains("cannot be read by"), "{refused:?}");
    shell(&remedy(&refused.out));
    server.cli(&["check"]).done();
}

#[test]
fn reset_that_was_done_and_left_in_the_file_is_refused_by_the_check_as_by_the_start() {
    let mut server = Machine::configured("pi-1", "cluster-init: true\n").started();
    server.stop();
    server.configure("cluster-reset: true\n");
    server.cli(&["check"]).done();
    assert_eq!(server.try_start(&[]).status, 0, "the reset itself");
    let checked = server.cli(&["check"]);
    assert_eq!((checked.status, server.try_start(&[]).status), (78, 78), "{checked:?}");
    assert!(remedy(&checked.out).starts_with("remove `cluster-reset`"), "{checked:?}");
    server.configure("");
    server.cli(&["check"]).done();
    server.up();
}
