//! Remedies about K3s and the data that it had, done as they are printed.

use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{INSTALLED, K3S, OWN, TOKEN, boot, handed_over, journal, property, ready};
use crate::system::story::CONFIG;

const K3S_FILE: &str = "/etc/rancher/k3s/config.yaml";
const K3S_UNIT: &str = "/etc/systemd/system/k3s.service";

/// What a command of ours prints when it refuses.
fn refused(host: &Host, arguments: &[&str]) -> String {
    let (status, said) = host.command(&[&["k3s-server"], arguments].concat());
    assert_ne!(status, 0, "{said}");
    said
}

/// The line for a shell that follows these words.
fn line<'a>(said: &'a str, after: &str) -> &'a str {
    let (_, rest) = said.split_once(after).unwrap_or_else(|| panic!("no {after:?} in {said}"));
    rest.lines().next().unwrap_or_default().trim()
}

#[test]
fn k3s_of_an_owner_comes_onto_the_datastore_and_back_by_the_printed_steps() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    let said = refused(host, &["kubeconfig"]);
    assert!(said.contains("run this as root, on a server where K3s has started"), "{said}");
    let flag = INSTALLED.replace("server \\", "server --datastore-endpoint=https://127.0.0.1:2379");
    host.write(K3S_UNIT, flag);
    host.write(K3S_FILE, OWN);
    host.write(CONFIG, "cluster-init: true\nkubelet-arg: max-pods=60\n");
    host.run(&["systemctl", "daemon-reload"]);
    host.run(&["systemctl", "start", UNIT, K3S]);
    ready(host, K3S);
    assert!(host.run(&["k3s-server", "kubeconfig"]).contains(&host.parts.address));

    host.run(&["systemctl", "stop", UNIT]);
    let adopt = ["k3s", "adopt"];
    host.shell(line(&refused(host, &adopt), "start the datastore first: "));
    let said = refused(host, &adopt);
    let words = "remove the flag there, then run `systemctl daemon-reload` and this again";
    assert!(said.contains(words), "{said}");
    host.write(K3S_UNIT, INSTALLED);
    host.shell("systemctl daemon-reload");
    let said = refused(host, &adopt);
    assert!(said.contains("make them equal, or remove the key from one of them"), "{said}");
    host.write(CONFIG, "cluster-init: true\n");
    for command in ["adopt", "release"] {
        let said = host.run(&["k3s-server", "k3s", command]);
        host.shell(line(&said, "now, on this board: "));
        ready(host, K3S);
    }
}

/// As after a backup of a cluster whose token was another one.
#[test]
fn k3s_reads_its_data_again_with_the_token_that_it_is_said_to_need() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);
    // K3s has written its token, and that is looked at.
    handed_over(host);
    host.run(&["systemctl", "stop", K3S]);
    let hash = host.shell("printf the-token-of-the-backup | sha256sum | cut -c -12");
    let key = host.ctl(&["get", "--prefix", "--keys-only", "/bootstrap/"]).trim().to_owned();
    let value = host.ctl(&["get", "--print-value-only", &key]).trim().to_owned();
    host.ctl(&["put", &format!("/bootstrap/{}", hash.trim()), &value]);
    host.ctl(&["del", &key]);

    host.run(&["systemctl", "restart", UNIT]);
    let told = || journal(host, "k3s-server-handover");
    until("it is said", || told().contains("Write that token into "));
    let said = told();
    let file = line(&said, "Write that token into ").split(',').next().unwrap();
    host.write(file, "the-token-of-the-backup\n");
    host.run(&["systemctl", "restart", K3S]);
    ready(host, K3S);
}

/// kine's table, with one key.
fn sqlite() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.db");
    let connection = rusqlite::Connection::open(&path).unwrap();
    connection
        .execute_batch(
            "CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name INTEGER, created INTEGER,
                 deleted INTEGER, create_revision INTEGER, prev_revision INTEGER, lease INTEGER,
                 value BLOB, old_value BLOB);
             INSERT INTO kine VALUES (1, 'kept', 1, 0, 0, 0, 0, 'yes', '');",
        )
        .unwrap();
    drop(connection);
    std::fs::read(path).unwrap()
}

#[test]
fn k3s_in_another_place_with_other_networks_is_imported_by_the_printed_lines() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.shell("mkdir -p /srv/k3s/server/db /srv/small && chmod 755 /srv/small");
    host.write("/srv/k3s/server/db/state.db", sqlite());
    let theirs = "data-dir: /srv/k3s\ncluster-cidr: 10.50.0.0/16\n";
    let is_refused = |config: &str, words: &str| {
        host.write(CONFIG, format!("cluster-init: true\n{config}"));
        host.run(&["systemctl", "start", "--no-block", UNIT]);
        until(words, || host.journal().contains(words));
        until("the start ends", || property(host, UNIT, "ActiveState") == "failed");
    };
    host.write("/srv/k3s.yaml", theirs);
    host.write(
        K3S_UNIT,
        "[Service]\nExecStart=/usr/local/bin/k3s server -d /srv/k3s -c '/srv/k3s.yaml\n",
    );
    is_refused("", "name K3s' directory in `data-dir`");
    is_refused("data-dir: /srv/k3s\n", "correct that file, then start again");
    host.write(K3S_UNIT, "[Service]\nExecStart=/usr/local/bin/k3s server -c /srv/k3s.yaml\n");
    is_refused("", "move that file to /etc/rancher/k3s/config.yaml, and remove `--config`");
    host.write(K3S_FILE, theirs);
    host.write(K3S_UNIT, INSTALLED);
    is_refused("data-dir: /srv/other\n", "set `data-dir: /srv/k3s`");
    let words = "write `cluster-cidr: 10.50.0.0/16` into /etc/k3s/config.yaml, then start again";
    is_refused("data-dir: /srv/k3s\ncluster-cidr: 10.60.0.0/16\n", words);
    host.write(CONFIG, format!("cluster-init: true\n{theirs}"));

    // A card that is too small.
    host.shell("mount -t tmpfs -o size=8m tmpfs /srv/small");
    let trial = ["import", "--dry-run", "--db-dir=/srv/small"];
    let said = refused(host, &trial);
    assert!(said.contains("make room, or set `db-dir` to a larger card"), "{said}");
    host.run(&["k3s-server", "import", "--dry-run"]);
    host.shell("umount /srv/small");

    host.run(&["systemctl", "restart", UNIT]);
    assert_eq!(host.value("kept"), "yes");
}
