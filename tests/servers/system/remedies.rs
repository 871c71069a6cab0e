//! Follows the printed fixes that name accounts, units and paths of a real host.
//!
//! `commands::remedies` follows the other fixes.

use k3s_server::events::EventId;

use super::journal::{logged, wait_for, wait_for_voters};
use crate::support::events::assert_mentions;
use crate::support::fixes::{expect_fix, quoted};
use crate::system::host::{Host, UNIT};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

/// Returns the output of a `k3s-server` command as it was printed, whatever its exit status.
fn command_output(host: &Host, arguments: &[&str]) -> String {
    host.command(&[&["k3s-server"], arguments].concat()).1
}

/// The operator bootstraps the second host by mistake, and then follows the printed steps.
#[test]
fn two_hosts_form_a_cluster_by_the_printed_steps() {
    let lab = Lab::boot(2);
    let [first, second] = &lab.hosts[..] else { unreachable!("two hosts") };
    first.run(&["systemctl", "start", UNIT]);
    assert_mentions(&first.journal(), &[CONFIG, "cluster-servers:"]);
    let steps = command_output(first, &["status"]);
    let [token, list, new_board, start] =
        ["token:", "cluster-servers:", "k3s-server config", "systemctl start"]
            .map(|start| quoted(&steps, start));
    for host in [first, second] {
        let file = format!("{token}\n{list}\n").replace("TEXT", "a-long-secret-text");
        host.write(CONFIG, file.replace("ADDRESSES", &host.parts.address));
        host.shell(start);
    }

    second.write(CONFIG, first.shell(new_board));
    let checked = command_output(second, &["check"]);
    let join = quoted(&checked, "k3s-server join");
    let asked = second.shell(&format!("{join} --yes"));
    second.shell(quoted(&asked, "systemctl restart"));
    wait_for_voters(second, 2);
    wait_for_voters(first, 2);
}

/// Root creates files with the wrong owner or mode on one server.
#[test]
fn wrong_permissions_are_corrected_by_the_printed_commands() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    let fix = |command: &str| {
        let (_, output) = host.command(&["k3s-server", "check"]);
        quoted(&expect_fix(&output, &[command]), command).to_owned()
    };
    host.write(CONFIG, "cluster-init: true\ntoken: a-long-secret-text\n");
    host.shell(&format!("chown root: {CONFIG} && chmod 644 {CONFIG}"));
    host.shell(&fix("chgrp"));
    host.run(&["k3s-server", "check"]);

    host.write("/root/token", "a-long-secret-text\n");
    host.write(CONFIG, "cluster-init: true\ntoken-file: /root/token\n");
    let install = fix("install -m");
    let end = install.find("/etc/k3s/token").expect(&install) + "/etc/k3s/token".len();
    host.shell(&install[..end]);
    host.write(CONFIG, "cluster-init: true\ntoken-file: /etc/k3s/token\n");
    host.run(&["k3s-server", "check"]);
    host.shell("chown root: /etc/k3s/token && chmod 644 /etc/k3s/token");
    host.run(&["systemctl", "start", UNIT]);
    let exposed = wait_for(host, EventId::SecretExposed, &["/etc/k3s/token", "0644"]);
    let warnings = || logged(host, EventId::SecretExposed).len();
    let before = warnings();
    for command in ["chgrp", "chmod"] {
        host.shell(&format!("{} /etc/k3s/token", quoted(exposed.field("K3S_REMEDY"), command)));
    }
    host.run(&["systemctl", "stop", UNIT]);
    host.shell("rm -rf /var/lib/k3s-server/* /etc/k3s/.datastore && systemctl start k3s-server");
    assert_eq!(warnings(), before);
    host.put("kept", "yes");

    host.run(&["systemctl", "stop", UNIT]);
    host.shell("chown root: /var/lib/k3s-server/node.json");
    host.shell("systemctl start --no-block k3s-server");
    wait_for(host, EventId::Failed, &["node.json", "k3s-server check"]);
    host.shell(&fix("chown -R"));
    host.shell("systemctl restart k3s-server");
    assert_eq!(host.value("kept"), "yes");

    // The command that is printed when the quorum is lost.
    host.run(&["systemctl", "stop", UNIT]);
    let remedy = EventId::MajorityForgot.fix().unwrap();
    let reset = quoted(remedy, "runuser");
    host.shell(reset);
    host.run(&["systemctl", "start", UNIT]);
    assert_eq!(host.value("kept"), "yes");
}

#[test]
fn data_directory_at_the_root_of_a_disk_leaves_the_apps_files_alone() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    let follow_fix = || {
        let fix = expect_fix(&command_output(host, &["check"]), &["chown"]);
        host.shell(quoted(&fix, "chown"));
        host.run(&["systemctl", "restart", UNIT]);
    };
    let etcdctl = |directory: &str, arguments: &str| {
        let tls = "--cacert=ca.crt --cert=client.crt --key=client.key";
        host.shell(&format!("cd {directory}/tls; etcdctl --command-timeout=60s {tls} {arguments}"))
    };
    host.shell("mkdir -p /mnt/ssd/photos && touch /mnt/ssd/photos/a && chown -R 1234 /mnt/ssd/*");
    host.write(CONFIG, "cluster-init: true\ndb-dir: /mnt/ssd\n");
    host.shell("systemctl start --no-block k3s-server");
    wait_for(host, EventId::Failed, &["/mnt/ssd", "k3s-server check"]);

    follow_fix();
    etcdctl("/mnt/ssd", "put kept yes");
    assert_eq!(host.shell("stat -c %u /mnt/ssd/photos/a").trim(), "1234");

    // A disk that is mounted at `backups` has a directory that only root can read.
    host.shell("install -d -o k3s-server -g k3s-server /mnt/ssd/backups");
    host.shell("mkdir -m 700 /mnt/ssd/backups/lost+found");
    host.shell("mv /mnt/ssd/photos /mnt; k3s-server check; mv /mnt/photos /mnt/ssd");

    // `cp -r` gives every file to root.
    host.shell("systemctl stop k3s-server; cp -r /mnt/ssd /mnt/copy");
    host.write(CONFIG, "cluster-init: true\ndb-dir: /mnt/copy\n");
    follow_fix();
    assert_eq!(etcdctl("/mnt/copy", "get --print-value-only kept").trim(), "yes");
}
