//! `config apply`, edits by hand, and files that have become old.

use crate::support::events::assert_mentions;
use crate::support::fixes::quoted;
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, journal, property, ready};
use crate::system::lab::Lab;
use crate::system::rollouts::{
    WRAPPER, assert_stopped, cluster, follow, progress, status, succeeds, wait_until_healthy,
};
use crate::system::scenario::CONFIG;

const AGENT: &str = "k3s-agent.service";
const KEPT: &str = "/root/kept.yaml";
pub const DROPIN: &str = "/etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml";
const HANDOVER_DROPIN: &str = "/run/systemd/system/k3s-server-handover.service.d/test.conf";

/// A `systemctl` that hangs when a rollout step calls it with the text in `/hold`.
const HOLDING_SYSTEMCTL: &str = r#"#!/bin/sh
if [ -n "$STEADY_SECONDS" ] && [ -e /hold ] && echo "$*" | grep -qf /hold; then
    touch /run/held; exec sleep 600
fi
exec /usr/bin/systemctl "$@"
"#;

fn file(host: &Host) -> String {
    host.run(&["cat", CONFIG])
}

fn apply(host: &Host, text: &str, flags: &str) -> (i32, String) {
    host.write(KEPT, text);
    host.command(&["sh", "-c", &format!("timeout 240 k3s-server config apply {flags} - <{KEPT}")])
}

#[track_caller]
fn applies(host: &Host, text: &str, flags: &str) -> String {
    let (code, output) = apply(host, text, flags);
    assert_eq!(code, 0, "{output}");
    output
}

/// Returns the `disable` with which K3s was started last.
fn disabled(host: &Host) -> String {
    let journal = journal(host, K3S);
    let last = journal.lines().rev().find_map(|line| line.split_once("serving with disable:"));
    last.map_or("not started", |(_, value)| value.trim()).to_owned()
}

pub fn wait_for_condition(host: &Host, id: &str) -> (String, String) {
    let mut found = None;
    until(id, || {
        found = host.status().condition(id).map(|it| (it.sentence.clone(), it.remedy.clone()));
        found.is_some()
    });
    found.unwrap()
}

/// Makes K3s exit at once if its configuration contains `no-such-flag`.
fn reject_unknown_flag(host: &Host) {
    let exit = "echo 'Error: unknown flag: --no-such-flag'; sleep 0.2; exit 1";
    let check = format!("server* | agent*)\n    if grep -q no-such-flag {DROPIN}; then {exit}; fi");
    fake::install(host, WRAPPER.replace("server* | agent*)", &check));
    host.write("/etc/systemd/system/k3s.service.d/zz-soon.conf", "[Service]\nRestartSec=0.2\n");
    host.run(&["systemctl", "daemon-reload"]);
}

fn power_cycle(lab: &mut Lab) {
    lab.hosts.iter_mut().for_each(Host::power_cut);
    lab.boot_all();
}

#[test]
fn file_reaches_servers_and_a_worker_that_was_off_and_restarts_only_what_it_must() {
    const SECRET: &str = "secret-of-the-bucket";
    let lab = cluster(2, 1);
    let [first, second, worker] = &lab.hosts[..] else { unreachable!("three hosts") };
    let (kept, own) =
        (file(first), format!("{}# mine\nnode-label: [a=b]\ndrain-timeout: 9m\n", file(second)));
    second.write(CONFIG, &own);
    // The restart of K3s is then requested while the handover of the restarted daemon still runs.
    second.shell(
        "cd /run/systemd/system; mkdir -p k3s-server-handover.service.d
         printf '[Service]\\nExecStartPost=sleep 3\\n' >k3s-server-handover.service.d/slow.conf
         systemctl daemon-reload",
    );
    let processes = || {
        [(first, K3S), (second, K3S), (worker, AGENT)]
            .map(|(it, unit)| property(it, unit, "MainPID"))
    };
    let (before, line) = (processes(), format!("etcd-s3-secret-key: {SECRET}\n"));

    first.write(KEPT, format!("{kept}{line}"));
    let run =
        format!("(k3s-server config apply --yes {KEPT} 2>&1 && echo status 0 || echo status $?)");
    let both = first.shell(&format!("{run} & {run}; wait"));

    assert_mentions(
        &both,
        &["status 0", "status 1", "another rollout", "added    etcd-s3-secret-key"],
    );
    assert_eq!((file(second), processes()), (format!("{own}{line}"), before.clone()));
    assert_eq!(second.run(&["cat", &format!("{CONFIG}.previous")]), own);
    let readable = first.ctl(&["get", "--prefix", "/k3s-server/"]) + &second.shell("journalctl");
    assert!(![both, readable, file(worker)].concat().contains(SECRET));
    // Without `--yes`, only a file that changes nothing succeeds.
    applies(second, &format!("{kept}{line}"), "");

    worker.run(&["systemctl", "stop", UNIT]);
    until("the worker is missed", || {
        status(first)["boards"][2]["trouble"] == "pi-3 is not responding"
    });
    let output =
        applies(first, &format!("{kept}disable: traefik\nkubelet-arg+: v=2\n"), "--yes --no-wait");
    assert_mentions(&output, &["WARNING", "etcd-s3-secret-key", "pi-3"]);
    until("the servers are done", || progress(first).starts_with("config apply done"));
    assert_eq!([first, second].map(disabled), ["[traefik]"; 2]);

    // Another rollout replaces the record before the worker returns.
    succeeds(first, &["restart", "pi-2"]);
    worker.run(&["systemctl", "start", UNIT]);
    until("the worker has caught up", || progress(first) == "catch-up done 1/1");
    worker.shell(&format!("grep -q v=2 {DROPIN} && ! grep disable {CONFIG}"));
    assert!(file(second).contains("kubelet-arg+:") && !file(second).contains(SECRET));

    // A line that is deleted by hand comes back only by a command.
    until("the difference ends", || first.status().condition("settings-outdated").is_none());
    second.shell(&format!("sed -i /kubelet-arg/d {CONFIG}"));
    let (sentence, fix) = wait_for_condition(first, "settings-outdated");
    assert_mentions(&sentence, &["pi-2", "kubelet-arg"]);
    assert!(fix.starts_with("run "), "{fix}");
    first.shell(&format!("{} --yes", quoted(&fix, "k3s-server config").replace("FILE", KEPT)));
    until("the difference ends", || first.status().condition("settings-outdated").is_none());
}

#[test]
fn edit_back_by_hand_stays_and_the_good_file_works_after_a_restore() {
    let lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let first_day = file(server);
    let with = |lines: &str| format!("{first_day}{lines}\n");
    let edit = |host: &Host, unit: &str, pods: u32| {
        host.shell(&format!("sed -i -E 's/max-pods=[0-9]+/max-pods={pods}/' {CONFIG}; systemctl restart {UNIT} {unit}"));
        wait_until_healthy(server, 2);
    };
    applies(server, &with("kubelet-arg: [max-pods=100]"), "--yes");

    let good = with("kubelet-arg: [max-pods=120]");
    edit(server, K3S, 120);
    edit(worker, AGENT, 120);
    // Without `--yes`, only a file that changes nothing succeeds.
    until("both boards report the edit", || apply(server, &good, "").0 == 0);
    edit(worker, AGENT, 100);

    // The fix of a difference that the cluster is going to end begins with "wait".
    let (sentence, fix) = wait_for_condition(server, "settings-outdated");
    assert!(sentence.contains("pi-2") && fix.starts_with("run "), "{sentence}: {fix}");
    assert_mentions(&file(worker), &["max-pods=100"]);

    succeeds(server, &["etcd-snapshot", "save"]);
    applies(server, &with("kubelet-arg: [max-pods=12, v=9]"), "--yes");
    server.shell("k3s-server restore --yes /var/lib/k3s-server/backups/on-demand* 2>&1");
    wait_until_healthy(server, 2);
    applies(server, &good, "--yes");

    for text in [server, worker].map(file) {
        assert!(text.contains("max-pods=120") && !text.contains("v=9"), "{text}");
    }
}

#[test]
fn refused_or_unconfirmed_file_changes_nothing() {
    let lab = cluster(1, 0);
    let (host, kept) = (&lab.hosts[0], file(&lab.hosts[0]));
    let with = |line: &str| format!("{kept}debug: true\n{line}\n");
    for (text, cause) in [
        (with("service-cidr: 10.99.0.0/16"), "service-cidr cannot be changed"),
        (with("disable: treafik"), "traefik"),
        (with("notify-ulr: x"), "notify-url"),
        (with("---\nv: 2"), "no effect"),
        (with("no-deploy: traefik"), "no effect"),
        (with("kubelet-arg: {v: 2}"), "no effect"),
        (with("etcd-s3-secret-key: '********'"), "redacted"),
        (with("token: a-token-of-another-cluster"), "token rotate"),
        (with("lb-server-port: many"), "lb-server-port"),
        (with("disable: [traefik"), "(standard input):"),
        ("debug: true\n".to_owned(), "a part"),
        (String::new(), "no settings"),
    ] {
        let (code, output) = apply(host, &text, "--yes");
        assert!(code == 78 && output.contains(cause), "{text}: {code} {output}");
    }
    let from_notepad = format!("\u{feff}{}", with("node-name: other").replace('\n', "\r\n"));
    assert_mentions(
        &applies(host, &from_notepad, "--yes --dry-run"),
        &["debug: true", "skipped  node-name"],
    );
    assert_mentions(&applies(host, "debug: true\n", "--force --dry-run"), &["WARNING", "a part"]);
    assert_eq!(apply(host, &kept, "--yes --make-equal=debug,node-name").0, 78);
    applies(host, &kept, "--make-equal");
    assert_eq!(apply(host, &with(""), "").0, 1);
    assert_eq!((&file(host), status(host)["rollout"].is_null()), (&kept, true));
    host.write(CONFIG, with("notify_url: x"));
    assert_eq!(host.command(&["k3s-server", "config", "apply", "--yes"]).0, 78);
}

#[test]
fn first_board_whose_k3s_cannot_start_takes_everything_back() {
    let lab = cluster(2, 0);
    lab.hosts.iter().for_each(reject_unknown_flag);
    let files = || lab.hosts.iter().map(file).collect::<Vec<_>>();
    let (host, before) = (&lab.hosts[0], files());
    let good = format!("{}disable: traefik\ncluster-address: 10.88.0.50\n", before[0]);

    assert_eq!(apply(host, &format!("{good}kubelet-arg: no-such-flag=1\n"), "--yes").0, 1);

    assert_stopped(host, &["has exited", "unknown flag: --no-such-flag", "previous settings"]);
    assert_eq!(files(), before);
    assert!(lab.hosts.iter().all(|host| disabled(host).is_empty()));
    assert!(!host.shell("k3s-server address").contains("10.88.0.50"));
    // The corrected file replaces the stopped rollout.
    assert_mentions(&applies(host, &good, "--yes"), &["other device"]);
    assert!(lab.hosts.iter().all(|host| disabled(host) == "[traefik]"));
    until("the address is held", || follow(host, &["address"]).1.contains("10.88.0.50"));

    // Only the first K3s accepts the next address, and notes which one the cluster has meanwhile.
    let start = format!(
        r#"server* | agent*)
    if grep -q 10.88.0.51 {DROPIN} && grep -q v=3 {DROPIN}; then
        accepted=$(ctl get --print-value-only /accepted)
        [ -z "$accepted" ] || [ -e /accepted ] || exit 1
        touch /accepted
        ctl put /accepted "$(ctl get --print-value-only /k3s-server/cluster-address)"
    fi"#
    );
    for board in &lab.hosts {
        fake::install(board, WRAPPER.replace("server* | agent*)", &start));
    }
    let moved = format!("{}kubelet-arg: v=3\n", good.replace("10.88.0.50", "10.88.0.51"));

    assert_eq!(apply(host, &moved, "--yes").0, 1);

    assert_mentions(&host.value("/accepted"), &[r#""address":"10.88.0.50""#]);
    assert_mentions(&host.value("/k3s-server/cluster-address"), &[r#""address":"10.88.0.51""#]);
    assert_stopped(host, &["cluster-address", "previous settings"]);
}

#[test]
fn cancelled_job_does_not_undo_its_correction() {
    let lab = cluster(1, 0);
    let host = &lab.hosts[0];
    reject_unknown_flag(host);
    let hold = format!(
        "while [ \"$*\" = 'reset-failed {K3S}' ] && [ ! -e /go ]; do touch /held; sleep 1; done"
    );
    host.write(
        "/usr/local/sbin/systemctl",
        format!("#!/bin/sh\n{hold}\nexec /usr/bin/systemctl \"$@\"\n"),
    );
    host.shell("chmod +x /usr/local/sbin/systemctl");
    let good = format!("{}disable: traefik\n", file(host));

    applies(host, &format!("{good}kubelet-arg: no-such-flag=1\n"), "--yes --no-wait");
    until("the step is held", || host.command(&["test", "-e", "/held"]).0 == 0);
    until("the daemon reports again", || {
        status(host)["boards"][0]["trouble"] != "pi-1 is starting"
    });
    succeeds(host, &["rollout", "cancel"]);
    applies(host, &good, "--yes --no-wait");
    host.write("/go", "");

    succeeds(host, &["rollout", "status", "--watch"]);
    assert_eq!(disabled(host), "[traefik]");
}

#[test]
fn new_card_joins_with_the_flag_of_an_apply_that_waits_for_it() {
    let lab = cluster(3, 0);
    let [first, _, dead] = &lab.hosts[..] else { unreachable!("three hosts") };
    first.put("/registry/object", "1");
    dead.shell(&format!("systemctl stop {K3S} {UNIT}; rm -r /var/lib/k3s-server/*"));
    until("the server is missed", || {
        status(first)["boards"][2]["trouble"] == "pi-3 is not responding"
    });

    applies(first, &format!("{}disable: traefik\n", file(first)), "--yes --no-wait");
    until("the flag is recorded", || follow(first, &["flags", "show"]).1.contains("traefik"));
    dead.write(CONFIG, format!("{}disable: traefik\n", file(dead)));
    dead.run(&["systemctl", "start", UNIT, K3S]);

    succeeds(first, &["rollout", "status", "--watch"]);
    assert!(lab.hosts.iter().all(|host| disabled(host) == "[traefik]"));
}

/// Starts a handover that reads the present inputs, and ends only when K3s is about to restart.
fn hold_handover_until_restart(host: &Host, unit: &str) {
    host.write(
        "/run/hold-handover",
        format!(
            "mkdir /run/handover-held || exit 0
             until systemctl list-jobs | grep -qF ' {unit} '; do sleep 0.5; done"
        ),
    );
    host.write(
        HANDOVER_DROPIN,
        "[Service]\nTimeoutStartSec=infinity\nExecStartPost=+/bin/sh /run/hold-handover\n",
    );
    host.run(&["systemctl", "daemon-reload"]);
    until("a handover is held", || {
        host.run(&["systemctl", "start", "--no-block", "k3s-server-handover"]);
        host.command(&["test", "-e", "/run/handover-held"]).0 == 0
    });
}

#[test]
fn step_succeeds_only_when_k3s_has_the_setting_whatever_the_handover_does() {
    const UNDO: &str = "/var/lib/k3s-server-turn/settings-undo.json";
    let lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let kept = file(server);
    let copy_at_start = format!("server* | agent*)\n    cp {DROPIN} /run/started-with");
    for (host, unit) in [(server, K3S), (worker, AGENT)] {
        ready(host, unit);
        fake::install(host, WRAPPER.replace("server* | agent*)", &copy_at_start));
        hold_handover_until_restart(host, unit);
    }
    // The damaged record of an earlier job blocks nothing.
    worker.write(UNDO, [0; 64]);

    applies(server, &format!("{kept}disable: traefik\nkubelet-arg: max-pods=150\n"), "--yes");

    assert_mentions(&server.run(&["cat", "/run/started-with"]), &["traefik", "max-pods=150"]);
    assert_mentions(&worker.run(&["cat", "/run/started-with"]), &["max-pods=150"]);

    // With the next file, every handover fails, and the step's record is lost too.
    let fail = format!("grep -q max-pods=160 {CONFIG} || exit 0; : >{UNDO}; exit 1");
    server.write(HANDOVER_DROPIN, format!("[Service]\nRestart=no\nExecStartPre=+sh -c '{fail}'\n"));
    server.shell("systemctl daemon-reload; systemctl restart k3s-server-handover");

    let next = format!("{kept}disable: traefik\nkubelet-arg: max-pods=160\n");
    let (code, output) = apply(server, &next, "--yes");

    assert_eq!(code, 1, "{output}");
    assert_stopped(server, &["kubelet-arg", UNDO]);
}

#[test]
fn undo_does_not_start_k3s_from_a_handover_that_read_the_rejected_flags() {
    let lab = cluster(1, 0);
    let host = &lab.hosts[0];
    // During the undo, the handover reads the flags before the step resets them, and ends later.
    let sleep = |seconds| format!("[ ! -e {CONFIG}.rejected ] || sleep {seconds}");
    host.write(
        "/run/systemd/system/k3s-server-handover.service.d/slow.conf",
        format!("[Service]\nExecStartPost=sh -c '{}'\n", sleep(12)),
    );
    let delay = format!("[ \"$*\" != '--no-block restart {UNIT}' ] || {}", sleep(8));
    host.write(
        "/usr/local/sbin/systemctl",
        format!("#!/bin/sh -e\n/usr/bin/systemctl \"$@\"\n{delay}\n"),
    );
    host.shell("chmod +x /usr/local/sbin/systemctl");
    reject_unknown_flag(host);
    let rejected = format!("{}disable: traefik\nkubelet-arg: no-such-flag=1\n", file(host));

    applies(host, &rejected, "--yes --no-wait");

    until("the change is undone", || progress(host) == "config apply stopped 0/1");
    assert_eq!(disabled(host), "");
}

#[test]
fn power_cut_at_each_step_ends_with_the_change_or_with_its_undo() {
    let mut lab = cluster(1, 0);
    let kept = format!("{}disable: [traefik]\n", file(&lab.hosts[0]));
    reject_unknown_flag(&lab.hosts[0]);
    lab.hosts[0].write("/usr/local/sbin/systemctl", HOLDING_SYSTEMCTL);
    lab.hosts[0].shell("chmod +x /usr/local/sbin/systemctl; echo Job >/hold");
    let cut_and_hold = |lab: &mut Lab, next: &str| {
        until("the step is held", || lab.hosts[0].command(&["test", "-e", "/run/held"]).0 == 0);
        lab.hosts[0].write("/hold", next);
        power_cycle(lab);
    };

    applies(&lab.hosts[0], &kept, "--yes --no-wait");
    for next in ["restart k3s-server.service", "restart k3s.service", "nothing"] {
        cut_and_hold(&mut lab, next);
    }
    until("the change is done", || progress(&lab.hosts[0]) == "config apply done 1/1");
    assert_eq!(
        (file(&lab.hosts[0]), disabled(&lab.hosts[0])),
        (kept.clone(), "[traefik]".to_owned())
    );

    // This edit is in the board's own file, so that file is not the one to return to.
    lab.hosts[0]
        .write(CONFIG, kept.replace("traefik", "coredns") + "kubelet-arg: no-such-flag=1\n");
    lab.hosts[0].write("/hold", "restart k3s.service");
    succeeds(&lab.hosts[0], &["config", "apply", "--yes", "--no-wait"]);
    for next in ["restart k3s-server.service", "nothing"] {
        cut_and_hold(&mut lab, next);
    }
    let host = &lab.hosts[0];
    until("the change is undone", || progress(host) == "config apply stopped 0/1");
    assert_eq!((file(host), disabled(host)), (kept, "[traefik]".to_owned()));
    host.shell(&format!("grep -q no-such-flag {CONFIG}.rejected"));
}

#[test]
fn edit_by_hand_stops_no_server_and_takes_effect_once_all_have_it() {
    let lab = cluster(2, 0);
    let [first, second] = &lab.hosts[..] else { unreachable!("two hosts") };
    first.put("/registry/object", "1");
    let edit = format!("echo 'disable: traefik' >>{CONFIG}; systemctl restart");

    first.shell(&format!("{edit} {UNIT} {K3S}"));

    assert_mentions(&wait_for_condition(second, "edit-not-applied").0, &["pi-1", "traefik"]);
    assert_eq!(disabled(first), "");
    assert_eq!(
        [&["check"][..], &["check", "--would-start"]].map(|it| follow(first, it).0),
        [78, 0]
    );

    // A playbook restarts only K3s.
    second.shell(&format!("{edit} {K3S}"));
    until("the edit is applied", || progress(first) == "config apply done 2/2");
    assert_eq!([first, second].map(disabled), ["[traefik]"; 2]);
    until("the warning ends", || first.status().condition("edit-not-applied").is_none());
}

#[test]
fn status_names_a_refused_server_until_its_fix_is_applied() {
    let lab = super::nodes::cluster(1, 1, "disable: traefik\n");
    let [member, new] = &lab.hosts[..] else { unreachable!("two hosts") };
    let old = file(member)
        .replace("cluster-init: true", "server: https://10.88.0.1:6443")
        .replace("disable: traefik\n", "");
    new.write(CONFIG, &old);

    new.command(&["systemctl", "start", UNIT]);

    assert_eq!(new.property("ExecMainStatus"), "78");
    let (sentence, fix) = wait_for_condition(member, "server-refused");
    assert_mentions(&sentence, &["pi-2", "10.88.0.2", "disable"]);
    new.write(CONFIG, format!("{old}{}\n", quoted(&fix, "disable")));
    new.run(&["systemctl", "start", UNIT]);
    until("the refusal ends", || member.status().condition("server-refused").is_none());
}

#[test]
fn old_file_turns_encryption_off_neither_by_apply_nor_by_a_restore() {
    let lab = super::nodes::cluster(1, 0, "");
    let (host, old) = (&lab.hosts[0], file(&lab.hosts[0]));
    host.put("/registry/secrets/default/password", "plain");
    wait_until_healthy(host, 1);
    applies(host, &format!("{old}secrets-encryption: true\ndisable: traefik\n"), "--yes");
    assert_eq!(host.value("/registry/secrets/default/password"), "k8s:enc:aescbc:v1:");
    let (code, output) = apply(host, &old, "--yes");
    assert!(code == 78 && output.contains("flags set secrets-encryption false"), "{output}");
    succeeds(host, &["etcd-snapshot", "save"]);
    host.write(CONFIG, format!("{old}disable: coredns\n"));

    let output = host.shell("k3s-server restore --yes /var/lib/k3s-server/backups/on-demand* 2>&1");

    assert_mentions(&output, &["secrets-encryption", "traefik", "coredns"]);
    ready(host, K3S);
    assert_mentions(&wait_for_condition(host, "edit-not-applied").0, &["secrets-encryption"]);
    assert_eq!(disabled(host), "[traefik]");
    host.shell(&format!("grep -q '^secrets-encryption: .true' {DROPIN}"));
}

#[test]
fn servers_finish_a_rotation_whose_command_has_failed_and_report_an_old_token() {
    const NEW: &str = "the-token-after-the-rotation";
    let lab = cluster(1, 0);
    let (host, old) = (&lab.hosts[0], file(&lab.hosts[0]));
    // K3s does not answer the command, and takes the token later.
    host.shell(&format!("systemctl stop k3s-server-handover.path; systemctl kill -s STOP {K3S}; echo {NEW} >/run/new"));
    host.shell(
        "systemd-run --quiet --unit=rotate k3s-server token rotate --new-token-file /run/new",
    );
    until("the token is announced", || {
        host.ctl(&["get", "--keys-only", "/k3s-server/token.next"]).contains("next")
    });
    until("the command says that it waits for K3s", || journal(host, "rotate").contains("K3s"));
    host.shell(&format!(
        "systemctl stop rotate; systemctl kill -s CONT {K3S}; k3s token rotate {NEW}"
    ));

    until("the rollout ends", || progress(host) == "token rotate done 1/1");

    assert!(file(host).contains(NEW));
    wait_for_condition(host, "token-changed");
    assert_mentions(&apply(host, &old, "--yes").1, &["previous token"]);
    until("the difference ends", || host.status().condition("token-outdated").is_none());
    host.write(CONFIG, old);
    let (_, fix) = wait_for_condition(host, "token-outdated");
    host.shell(quoted(&fix, "k3s-server token --show"));
    assert!(file(host).contains(NEW));
    // After a restore, the file would have the newer token instead.
    assert_mentions(&fix, &["`k3s-server token rotate --new-token-file FILE`"]);
}

#[test]
fn worker_that_k3s_refuses_gets_the_servers_agent_token() {
    const PASSWORDS: &str = "/var/lib/rancher/k3s/server/cred/passwd";
    let lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let login = "server* | agent*)\n    \
        grep -q node:for-agents /var/lib/rancher/k3s/agent/join-token || exec sleep 600";
    fake::install(worker, WRAPPER.replace("server* | agent*)", login));
    worker.run(&["systemctl", "--no-block", "restart", AGENT]);
    until("the worker's K3s waits", || !status(server)["boards"][1]["trouble"].is_null());

    server.write(PASSWORDS, "for-agents,node,node,k3s:agent\nother,server,server,k3s:server\n");
    server.run(&["systemctl", "restart", crate::system::rollouts::TURN]);

    ready(worker, AGENT);
    let access = server.shell("stat -c '%a %G' /run/k3s-server-turn/agent-password");
    assert_eq!(access, "640 k3s-server\n");

    server.run(&["k3s-server", "k3s", "before-start"]);
    assert_eq!(server.run(&["stat", "-c", "%Y", PASSWORDS]), "0\n", "K3s exits if it is newer");
}

#[test]
fn registries_that_only_another_board_has_are_named_by_status_and_check() {
    const FILE: &str = "/etc/rancher/k3s/registries.yaml";
    let lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };

    for (having, lacking) in [(server, worker), (worker, server)] {
        having.write(FILE, "mirrors:\n  nas.lan:\n");
        lacking.run(&["rm", "-f", FILE]);

        let (sentence, _) = wait_for_condition(server, "registries-missing");
        assert!(sentence.starts_with(lacking.name()), "{sentence}");
        until("`check` names the file", || follow(lacking, &["check"]).1.contains(FILE));

        lacking.write(FILE, "");
        until("an empty file ends the notice", || !server.status().has("registries-missing"));
    }
}
