//! Remedies that name accounts, units and paths of a real host, done as they are printed.
//!
//! `tests/servers/commands/remedies` follows all others.

use k3s_server::events::EventId;

use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::story::CONFIG;

/// What a command of ours prints, on one line, whatever its status.
fn said(host: &Host, arguments: &[&str]) -> String {
    let (_, said) = host.command(&[&["k3s-server"], arguments].concat());
    said.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// What the events of the unit advise; `journalctl -x` shows it, too.
fn advised(host: &Host) -> String {
    let line = "journalctl --sync; journalctl -b -o cat --output-fields=K3S_REMEDY -u k3s-server";
    host.shell(line)
}

/// What stands in backticks after these words.
fn quoted<'a>(said: &'a str, after: &str) -> Vec<&'a str> {
    let (_, rest) = said.split_once(after).unwrap_or_else(|| panic!("no {after:?} in {said}"));
    rest.split('`').skip(1).step_by(2).collect()
}

/// The operator bootstraps on the second host by mistake, and goes the way that is printed from
/// there on.
#[test]
fn two_hosts_become_a_cluster_by_doing_what_they_print() {
    let lab = Lab::boot(2);
    let [first, second] = &lab.hosts[..] else { unreachable!("two hosts") };
    first.run(&["systemctl", "start", UNIT]);
    assert!(first.journal().contains("nothing is configured yet. In /etc/k3s/config.yaml write"));
    let steps = said(first, &["status"]);
    let [found, server, token, show, start, ..] = quoted(&steps, "nothing is configured yet")[..]
    else {
        panic!("{steps}")
    };
    first.write(CONFIG, format!("{found}\n"));
    first.shell(start);
    second.write(CONFIG, format!("{found}\n"));
    second.shell(start);

    let server = server.replace("ADDRESS", &first.parts.address);
    let token = token.replace("TEXT", first.shell(show).trim());
    second.write(CONFIG, format!("{server}\n{token}\n"));
    let checked = said(second, &["check"]);
    let join = quoted(&checked, "to join https://")[0];
    assert_eq!(join, "k3s-server join");
    let asked = second.shell(&format!("{join} --yes"));
    let (_, restart) = asked.trim().split_once(": systemctl").expect("the next start joins");
    second.shell(&format!("systemctl{restart}"));
    second.says("of 2 servers");
    assert!(said(first, &["member", "list"]).contains("2 voters"));
}

/// One server, on which root does what root does.
#[test]
fn what_root_has_left_behind_is_put_right_by_the_printed_commands() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    let fix = |what: &str| {
        let (_, said) = host.command(&["k3s-server", "check"]);
        let fixes = said.lines().filter_map(|line| line.trim().strip_prefix("fix: "));
        let found: Vec<&str> = fixes.filter(|fix| fix.contains(what)).collect();
        found.first().unwrap_or_else(|| panic!("no {what:?} in {said}")).to_string()
    };
    host.write(CONFIG, "cluster-init: true\ntoken: a-long-random-text\n");
    host.shell(&format!("chown root: {CONFIG} && chmod 644 {CONFIG}"));
    host.shell(&fix("chgrp k3s-server /etc/k3s/config.yaml && chmod 640"));
    host.run(&["k3s-server", "check"]);

    host.write("/root/token", "a-long-random-text\n");
    host.write(CONFIG, "cluster-init: true\ntoken-file: /root/token\n");
    let (install, rest) = fix("install -m 640 -g k3s-server /root/token")
        .split_once(", and name that file instead")
        .map(|(install, rest)| (install.to_owned(), rest.to_owned()))
        .unwrap();
    assert_eq!(rest, "");
    host.shell(&install);
    host.write(CONFIG, "cluster-init: true\ntoken-file: /etc/k3s/token\n");
    host.run(&["k3s-server", "check"]);
    host.shell("chown root: /etc/k3s/token && chmod 644 /etc/k3s/token");
    host.run(&["systemctl", "start", UNIT]);
    let words = "look in `k3s-server member list` for a server that you do not know";
    assert!(host.journal().contains("/etc/k3s/token holds the token and has mode 0644"));
    let told = || host.journal().matches("holds the token and has mode").count();
    let before = told();
    let exposed = advised(host);
    assert!(exposed.contains(words), "{exposed}");
    let exposed = exposed.lines().find(|line| line.contains(words)).unwrap();
    for command in quoted(exposed, "run ").iter().take(2) {
        host.shell(&format!("{command} /etc/k3s/token"));
    }
    host.run(&["systemctl", "stop", UNIT]);
    host.shell("rm -rf /var/lib/k3s-server/* && systemctl start k3s-server");
    assert_eq!(told(), before);
    host.put("kept", "yes");

    host.run(&["systemctl", "stop", UNIT]);
    host.shell("chown root: /var/lib/k3s-server/node.json");
    host.shell("systemctl start --no-block k3s-server");
    for words in [
        "`k3s-server check`, run as root, names a file of the wrong owner",
        "read the reason above; systemd starts the service again",
    ] {
        until("the remedy", || (host.journal() + &advised(host)).contains(words));
    }
    host.shell(&fix("chown -R k3s-server: /var/lib/k3s-server"));
    host.shell("systemctl restart k3s-server");
    assert_eq!(host.value("kept"), "yes");

    // The command that is printed where a quorum is lost.
    host.run(&["systemctl", "stop", UNIT]);
    let remedy = EventId::MajorityForgot.remedy().unwrap();
    let reset = quoted(remedy, "remove `server` from the configuration file, run ")[0];
    host.shell(reset);
    host.run(&["systemctl", "start", UNIT]);
    assert_eq!(host.value("kept"), "yes");

    // A place for backups that the unit's sandbox closes.
    let line = "cluster-init: true\ntoken-file: /etc/k3s/token\netcd-snapshot-dir: /srv/backups\n";
    host.write(CONFIG, line);
    host.shell("mkdir /srv/backups && chown k3s-server: /srv/backups");
    host.run(&["systemctl", "restart", UNIT]);
    let (status, said) = host.command(&["k3s-server", "etcd-snapshot", "save"]);
    assert_ne!(status, 0, "{said}");
    let words = "a place outside of /var/lib/k3s-server needs `ReadWritePaths=` in the unit";
    assert!(advised(host).contains(words), "{}", host.journal());
    let dropin = "/etc/systemd/system/k3s-server.service.d/override.conf";
    host.write(dropin, "[Service]\nReadWritePaths=/srv/backups\n");
    host.shell("systemctl daemon-reload && systemctl restart k3s-server");
    host.run(&["k3s-server", "etcd-snapshot", "save"]);
}
