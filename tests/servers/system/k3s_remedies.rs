//! Follows the printed fixes for problems with K3s and its earlier data.

use crate::support::events::{assert_mentions, contains_all};
use crate::support::fixes::{expect_fix, quoted, word_with};
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{INSTALLED, K3S, OWN, TOKEN, boot, handed_over, journal, property, ready};
use crate::system::scenario::CONFIG;

const K3S_FILE: &str = "/etc/rancher/k3s/config.yaml";
const K3S_UNIT: &str = "/etc/systemd/system/k3s.service";

/// Returns the output of a `k3s-server` command that must fail.
fn refused(host: &Host, arguments: &[&str]) -> String {
    let (status, output) = host.command(&[&["k3s-server"], arguments].concat());
    assert_ne!(status, 0, "{output}");
    output
}

#[test]
fn existing_k3s_is_adopted_by_the_printed_steps() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    let output = refused(host, &["kubeconfig"]);
    expect_fix(&output, &["root"]);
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
    host.shell(quoted(&refused(host, &adopt), "systemctl start"));
    let output = refused(host, &adopt);
    assert_mentions(&output, &[K3S_UNIT, "--datastore-endpoint", "systemctl daemon-reload"]);
    host.write(K3S_UNIT, INSTALLED);
    host.shell("systemctl daemon-reload");
    let output = refused(host, &adopt);
    assert_mentions(&output, &["kubelet-arg", "fix: "]);
    host.write(CONFIG, "cluster-init: true\n");
    for command in ["adopt", "release"] {
        let output = host.run(&["k3s-server", "k3s", command]);
        host.shell(quoted(&output, "systemctl restart"));
        ready(host, K3S);
    }
}

/// This happens after restoring a backup of a cluster that had another token.
#[test]
fn k3s_decrypts_its_data_once_the_named_file_has_the_token() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);
    // Wait until the handover has processed the token that K3s wrote.
    handed_over(host);
    host.run(&["systemctl", "stop", K3S]);
    let hash = host.shell("printf the-token-of-the-backup | sha256sum | cut -c -12");
    let key = host.ctl(&["get", "--prefix", "--keys-only", "/bootstrap/"]).trim().to_owned();
    let value = host.ctl(&["get", "--print-value-only", &key]).trim().to_owned();
    host.ctl(&["put", &format!("/bootstrap/{}", hash.trim()), &value]);
    host.ctl(&["del", &key]);

    host.run(&["systemctl", "restart", UNIT]);
    let handover_log = || journal(host, "k3s-server-handover");
    let advice = || {
        handover_log().lines().find(|it| it.contains("k3s-server token rotate")).map(str::to_owned)
    };
    until("the handover reports the token", || advice().is_some());
    let advice = advice().unwrap();
    let file = word_with(&advice, "/token");
    host.write(file, "the-token-of-the-backup\n");
    host.run(&["systemctl", "restart", K3S]);
    ready(host, K3S);
}

/// The fake takes no token on its port, so only the event `k3s-procedures` types the printed fix.
#[test]
fn short_token_of_k3s_is_reported_until_it_is_replaced() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.run(&["systemctl", "start", UNIT]);
    ready(host, K3S);

    host.shell("k3s token rotate 1234");

    until("the token is reported", || host.status().has("token-outdated"));
    let condition = host.status().condition("token-outdated").unwrap().clone();
    assert_eq!(condition.severity, "warning");
    host.shell("k3s-server etcd-snapshot save --name short");
    let backup = host.shell("find /var/lib/k3s-server -name 'short-pi-1-*'");
    let verify = ["k3s-server", "etcd-snapshot", "verify", backup.trim()];
    assert_mentions(&host.run(&verify), &["second token"]);

    host.shell("k3s token rotate a-long-secret-text");

    until("the condition ends", || !host.status().has("token-outdated"));
    assert_mentions(&refused(host, &verify[1..]), &["second token", "fix: "]);
}

/// Returns a SQLite datastore in kine's schema, with one key.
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
fn k3s_with_custom_settings_is_imported_by_the_printed_fixes() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    host.shell("mkdir -p /srv/k3s/server/db /srv/small && chmod 755 /srv/small");
    host.write("/srv/k3s/server/db/state.db", sqlite());
    let theirs = "data-dir: /srv/k3s\ncluster-cidr: 10.50.0.0/16\n";
    let is_refused = |config: &str, data: &[&str]| {
        host.write(CONFIG, format!("cluster-init: true\n{config}"));
        let before = host.journal().len();
        host.run(&["systemctl", "start", "--no-block", UNIT]);
        until(&format!("{data:?}"), || contains_all(&host.journal()[before..], data));
        until("the start fails", || property(host, UNIT, "ActiveState") == "failed");
    };
    host.write("/srv/k3s.yaml", theirs);
    host.write(
        K3S_UNIT,
        "[Service]\nExecStart=/usr/local/bin/k3s server -d /srv/k3s -c '/srv/k3s.yaml\n",
    );
    is_refused("", &[K3S_UNIT, "`ExecStart=`", "fix: "]);
    is_refused("data-dir: /srv/k3s\n", &[K3S_UNIT, "fix: "]);
    host.write(K3S_UNIT, "[Service]\nExecStart=/usr/local/bin/k3s server -c /srv/k3s.yaml\n");
    is_refused("", &[K3S_FILE, "--config"]);
    host.write(K3S_FILE, theirs);
    host.write(K3S_UNIT, INSTALLED);
    is_refused("data-dir: /srv/other\n", &["data-dir: /srv/k3s"]);
    let data = &["cluster-cidr: 10.50.0.0/16", CONFIG];
    is_refused("data-dir: /srv/k3s\ncluster-cidr: 10.60.0.0/16\n", data);
    host.write(CONFIG, format!("cluster-init: true\n{theirs}"));

    // A disk that is too small.
    host.shell("mount -t tmpfs -o size=8m tmpfs /srv/small");
    let trial = ["import", "--dry-run", "--db-dir=/srv/small"];
    let output = refused(host, &trial);
    expect_fix(&output, &["db-dir"]);
    host.run(&["k3s-server", "import", "--dry-run"]);
    host.shell("umount /srv/small");

    host.run(&["systemctl", "restart", UNIT]);
    assert_eq!(host.value("kept"), "yes");
}
