//! A K3s that its installer set up, with settings in its unit file, is imported with one line of
//! configuration.

use sha2::{Digest, Sha256};

use crate::support::machine::until;
use crate::system::host::UNIT;
use crate::system::k3s::handed_over;
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

const PASSWORD: &str = "a-long-secret-text";

const INSTALLED: &str = "[Service]\nEnvironmentFile=-/etc/systemd/system/%N.service.env\n\
    ExecStart=/usr/local/bin/k3s \\\n    server \\\n\t'--data-dir' \\\n\t'/srv/ssd/k3s' \\\n\
    \t'--cluster-cidr=10.52.0.0/16' \\\n\t'--disable' \\\n\t'traefik' \\\n\
    \t'--etcd-snapshot-dir=/srv/usb disk' \\\n\n";

/// More snapshot objects than the import reads in one batch.
const SNAPSHOT_FILES: usize = 20;

/// Returns a SQLite datastore that [`PASSWORD`] opens, with objects that have a finalizer of K3s'
/// etcd.
fn datastore() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.db");
    let connection = rusqlite::Connection::open(&path).unwrap();
    let table = "CREATE TABLE kine (id INTEGER PRIMARY KEY, name, created, deleted, create_revision, \
                 prev_revision, lease, value, old_value)";
    connection.execute_batch(table).unwrap();
    let put = |key: &str, value: &str| {
        let row = "INSERT INTO kine VALUES (NULL, ?1, 1, 0, 0, 0, 0, ?2, NULL)";
        connection.execute(row, [key, value]).unwrap();
    };
    let hash: String =
        Sha256::digest(PASSWORD)[..6].iter().map(|byte| format!("{byte:02x}")).collect();
    put(&format!("/bootstrap/{hash}"), "sealed");
    let object = |more: &str, controller: &str| {
        format!(r#"{{"metadata":{{{more}"finalizers":["wrangler.cattle.io/{controller}"]}}}}"#)
    };
    put("/registry/minions/pi-1", &object("", "managed-etcd-controller"));
    let deleted = r#""deletionTimestamp":"2026-01-01T00:00:00Z","#;
    put("/registry/minions/pi-2", &object(deleted, "managed-etcd-controller"));
    for number in 0..SNAPSHOT_FILES {
        let key = format!("/registry/k3s.cattle.io/etcdsnapshotfiles/local-{number}");
        put(&key, &object("", "managed-etcd-snapshots-controller"));
    }
    drop(connection);
    std::fs::read(path).unwrap()
}

#[test]
fn import_keeps_the_settings_from_the_k3s_unit() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    // The datastore and `db-dir` are symbolic links, and root owns the backup disk.
    host.shell(
        "mkdir -p /srv/ssd/k3s/server/db && chmod 755 /srv && install -d -m 700 '/srv/usb disk' \
         && ln -s /srv/ssd/state.db /srv/ssd/k3s/server/db/ \
         && mkdir -p /var/lib/k3s-server && ln -s /var/lib/k3s-server /srv/db",
    );
    host.write("/srv/ssd/state.db", datastore());
    host.write("/srv/ssd/k3s/server/token", format!("K10{:064}::server:{PASSWORD}\n", 7));
    host.shell("ln -s /bin/false /usr/local/bin/k3s");
    host.write("/etc/systemd/system/k3s.service", INSTALLED);
    host.write("/etc/systemd/system/k3s.service.env", "AWS_SECRET_ACCESS_KEY='hush-hush'\n");
    host.write("/etc/rancher/k3s/config.yaml", "disable: servicelb\netcd-snapshot-retention: 28\n");
    host.write(CONFIG, "cluster-init: true\ndb-dir: /srv/db\n");
    host.shell("chown k3s-server: /var/lib/k3s-server && systemctl daemon-reload");

    let trial = host.run(&["k3s-server", "import", "--dry-run"]);
    for line in ["cluster-cidr: 10.52.0.0/16", "etcd-snapshot-retention: 28", "/srv/ssd/k3s/"] {
        assert!(trial.contains(line) && !trial.contains("hush"), "{line}: {trial}");
    }
    host.shell("test -z \"$(ls /etc/k3s/config.yaml.d)\"");
    host.run(&["systemctl", "start", UNIT]);
    until("the handover has configured K3s", || {
        host.command(&["test", "-e", "/etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml"]).0 == 0
    });
    handed_over(host);

    let flags = host.run(&["k3s-server", "flags", "show", "-o", "yaml"]);
    assert!(
        flags.contains("10.52.0.0/16") && flags.contains("disable: [servicelb, traefik]"),
        "{flags}"
    );
    let generated = host.shell("cat /etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml");
    for line in ["cluster-cidr: []", "disable: [\"servicelb\"]", "/srv/ssd/k3s/server/token"] {
        assert!(generated.contains(line), "{line}: {generated}");
    }
    host.run(&["k3s-server", "etcd-snapshot", "save"]);
    host.shell("ls '/srv/usb disk' | grep on-demand");
    let objects = host.ctl(&["get", "--prefix", "/registry/", "--print-value-only"]);
    assert_eq!(objects.lines().collect::<Vec<_>>(), [r#"{"metadata":{}}"#; SNAPSHOT_FILES + 1]);
    assert_eq!(host.value("/registry/minions/pi-2"), "");
}

#[test]
fn import_stays_on_the_disk_of_the_old_datastore_and_is_not_repeated_by_accident() {
    const DB: &str = "/var/lib/rancher/k3s/server/db";
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    host.shell(&format!(
        "mkdir -p {DB} && mount -t tmpfs -o mode=700 ssd {DB} && chmod 700 {DB}/.."
    ));
    host.write(&format!("{DB}/state.db"), datastore());
    host.write(CONFIG, "cluster-init: true\n");
    let db_dir = format!("{DB}/k3s-server-datastore");

    assert!(host.run(&["k3s-server", "import", "--dry-run"]).contains(&db_dir));
    assert_eq!(host.shell(&format!("ls {DB}")), "state.db\n");
    host.run(&["systemctl", "start", UNIT]);

    host.shell(&format!("test -e {db_dir}/node.json"));
    assert!(host.journal().contains(&format!("{db_dir}/backups")), "{}", host.journal());

    host.shell(&format!("systemctl stop k3s-server && rm -r {db_dir}"));
    assert_ne!(host.command(&["systemctl", "start", UNIT]).0, 0);
    host.shell("k3s-server import && systemctl start k3s-server");
}
