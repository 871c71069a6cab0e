//! Fixes for a server that cannot start or join, and for commands that get no response.

use std::fs;
use std::net::TcpListener;

use super::{assert_serves_data, failed_start, run, shell, text, with_data};
use crate::commands::bare;
use crate::support::events::{Code, EventId, assert_logged, assert_mentions, find};
use crate::support::fixes::{expect_fix, quoted, word_with};
use crate::support::machine::Machine;

const TOKEN: &str = "token: a-long-random-text-1\n";

/// Starts the first server of a cluster whose token is [`TOKEN`].
fn first_server(lines: &str) -> Machine {
    Machine::configured("pi-1", &format!("cluster-init: true\n{TOKEN}{lines}")).started()
}

fn join_lines(first: &Machine) -> String {
    format!("server: {}\n{TOKEN}", first.url())
}

/// Returns the warnings of a `check` that must pass, each as its text and its fix.
fn warnings(server: &Machine) -> Vec<String> {
    let report = server.cli(&["check", "-o", "json"]).json();
    assert_eq!(report["valid"], true, "{report}");
    let problems = report["problems"].as_array().unwrap().iter();
    let warnings = problems.filter(|problem| problem["severity"] == "warning");
    warnings.map(|problem| format!("{}\n  fix: {}", problem["what"], problem["fix"])).collect()
}

#[test]
fn commands_work_once_the_first_start_has_made_their_files() {
    let mut server = Machine::configured("pi-1", "");
    assert_mentions(&server.cli(&["status"]).out, &["ca.crt"]);
    expect_fix(&server.cli(&["member", "list"]).output(), &["--cacert"]);
    expect_fix(&server.cli(&["token", "--show"]).output(), &["db-dir"]);
    server.up();
    server.cli(&["member", "list"]).done();
    server.cli(&["token", "--show"]).done();
}

#[test]
fn backups_work_once_their_directory_exists() {
    let disk = tempfile::tempdir().unwrap();
    let dir = disk.path().join("backups");
    let server = Machine::configured("pi-1", &format!("etcd-snapshot-dir: {}\n", text(&dir)));
    let server = server.started();
    fs::write(&dir, "").unwrap();
    let not_a_directory = warnings(&server).concat();
    fs::remove_file(&dir).unwrap();
    let missing = warnings(&server).concat();
    for warning in [&not_a_directory, &missing] {
        assert_mentions(warning, &[text(&dir)]);
    }
    assert_ne!(not_a_directory, missing);
    fs::create_dir(&dir).unwrap();
    assert_eq!(warnings(&server), [""; 0]);
    server.cli(&["etcd-snapshot", "save"]).done();
}

#[test]
fn token_file_warnings_end_with_their_fixes() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let lines = format!("cluster-init: true\ntoken-file: {}\n", text(&file));
    let server = Machine::configured("pi-1", &lines);
    assert_mentions(&warnings(&server).concat(), &["token-file", text(&file)]);
    fs::write(&file, "a-long-random-text-1\n").unwrap();
    assert_eq!(warnings(&server), [""; 0]);

    server.set(TOKEN);
    expect_fix(&warnings(&server).concat(), &["`token`"]);
    server.unset("token");
    assert_eq!(warnings(&server), [""; 0]);
}

#[test]
fn first_steps_of_check_and_status_form_a_cluster() {
    for command in ["check", "status"] {
        let dir = tempfile::tempdir().unwrap();
        let output =
            bare(&[command, "--config=", "--db-dir", text(&dir.path().join("db"))]).output();
        let steps = output.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_mentions(&steps, &["systemctl start k3s-server"]);

        let mut both = ["pi-1", "pi-2"].map(|name| Machine::configured(name, ""));
        let addresses = format!("{}, {}", both[0].address, both[1].address);
        let token = quoted(&steps, "token:").replace("TEXT", "a-long-secret-text");
        let list = quoted(&steps, "cluster-servers:").replace("ADDRESSES", &addresses);
        for machine in &mut both {
            machine.configure(&format!("{token}\n{list}\n"));
            machine.start();
        }
        for machine in &mut both {
            machine.ready();
        }
        crate::support::machine::until("both servers vote", || both[1].quorum() == (2, 2));
    }
}

#[test]
fn differing_flags_in_the_file_are_fixed_by_the_printed_lines() {
    let first = first_server("");
    let lines = format!("{}disable: traefik\nflannel-backend: host-gw\n", join_lines(&first));
    let mut second = Machine::configured("pi-2", &lines);
    let output = failed_start(&second);
    assert_logged(&output, EventId::FlagsMismatch);
    // The cluster has no value for `disable`, so the fix is to remove that key.
    expect_fix(&output, &["`disable`", "flannel-backend: vxlan"]);
    second.unset("disable");
    second.set("flannel-backend: vxlan\n");
    second.up();
}

#[test]
fn differing_flags_on_the_command_line_are_fixed_by_the_printed_arguments() {
    let first = first_server("");
    let second = Machine::configured("pi-2", &join_lines(&first));
    let output = second.try_start(&["--disable=traefik", "--cluster-domain=k8s.local"]).output();
    expect_fix(&output, &["--disable"]);
    let fix = expect_fix(&output, &["--cluster-domain="]);
    second.run(&["check", word_with(&fix, "--cluster-domain=")]);
}

#[test]
fn differing_variable_is_fixed_by_the_printed_value() {
    const NAME: &str = "K3S_SYSTEM_DEFAULT_REGISTRY";
    let first = first_server("system-default-registry: registry.lan\n");
    let mut second = Machine::configured("pi-2", &join_lines(&first));
    second.environment.push((NAME, "other.lan"));
    expect_fix(&failed_start(&second), &[&format!("{NAME}=registry.lan")]);
    second.environment = vec![(NAME, "registry.lan")];
    second.up();
}

#[test]
fn outdated_flag_warning_ends_with_the_printed_line() {
    let mut server = with_data("").started();
    let changed = server.cli(&["flags", "set", "disable", "traefik"]).done();
    assert_mentions(&changed, &["systemctl restart k3s-server"]);
    let warning = server.wait_for(EventId::FlagsOutdated);
    expect_fix(&warning, &["systemctl restart k3s-server"]);
    server.set(&format!("{}\n", quoted(&warning, "disable:")));
    server.stop();
    assert_serves_data(&mut server);
    assert_eq!(find(&server.log(), EventId::FlagsOutdated, &[]).len(), 1);
}

#[test]
fn wrong_token_is_removed_or_replaced_from_the_named_file() {
    let mut server = with_data(TOKEN);
    for is_removed in [true, false] {
        expect_fix(&server.cli(&["check"]).output(), &["`token`"]);
        let fix = expect_fix(&failed_start(&server), &["`token`", "/token"]);
        let stored = fs::read_to_string(word_with(&fix, "/token")).unwrap();
        let line = format!("token: \"{}\"\n", stored.trim());
        server.configure(if is_removed { "" } else { &line });
        server.cli(&["check"]).done();
        assert_serves_data(&mut server);
        server.configure(TOKEN);
    }
}

#[test]
fn short_token_is_replaced_by_the_printed_command() {
    let mut server = Machine::configured("pi-1", "cluster-init: true\ntoken: short\n");
    let token = run(quoted(&expect_fix(&failed_start(&server), &["openssl"]), "openssl"));
    server.set(&format!("token: \"{}\"\n", token.trim()));
    server.up();
}

#[test]
fn token_of_an_existing_cluster_is_used_to_join_or_cut_to_its_password() {
    let first = first_server("");
    let token = first.token();
    let mut second = Machine::configured("pi-2", &format!("cluster-init: true\ntoken: {token}\n"));
    expect_fix(&failed_start(&second), &["`server`", "cluster-init", "server:"]);
    second.configure(&format!("server: {}\ntoken: {token}\n", first.url()));
    second.cli(&["check"]).done();
    let (_, password) = token.split_once("server:").unwrap();
    second.configure(&format!("cluster-init: true\ntoken: {password}\n"));
    second.up();
}

/// K3s' `node-token` has the hash of K3s' CA, which may differ from the datastore's.
#[test]
fn token_with_the_hash_of_another_ca_joins_with_its_password_alone() {
    let first = first_server("");
    let token = first.token();
    let (_, password) = token.split_once("server:").unwrap();
    let mut second = Machine::configured("pi-2", "");
    let hash = "0".repeat(64);
    second.configure(&format!("server: {}\ntoken: K10{hash}::server:{password}\n", first.url()));

    expect_fix(&failed_start(&second), &["node-token", "`server:`"]);

    second.set(&format!("token: {password}\n"));
    second.up();
}

#[test]
fn damaged_token_is_replaced_from_the_token_file() {
    let mut first = first_server("");
    let token = first.token();
    let (head, hash) = token.split_at("K10".len());
    let other = if hash.starts_with('0') { '1' } else { '0' };
    let second = Machine::configured("pi-2", "");
    for wrong in [
        format!("{token}x"),
        format!("{head}{other}{}", &hash[1..]),
        token.replace("::server:", "::node:"),
        token.replacen("K10", "K100", 1),
    ] {
        second.configure(&format!("server: {}\ntoken: \"{wrong}\"\n", first.url()));
        expect_fix(&failed_start(&second), &["token"]);
        second.set(&format!("token: {token}\n"));
        second.cli(&["check"]).done();
    }
    expect_fix(&first.wait_for(EventId::JoinRefused), &["token"]);
}

#[test]
fn wrong_arguments_and_variables_are_replaced_by_the_printed_ones() {
    let server = Machine::configured("pi-1", "");
    let check = format!("k3s-server check --config {}", text(&server.config()));
    let fix = expect_fix(&shell(&format!("{check} --flannel-backend=wireguard")).output(), &["--"]);
    run(&format!("{check} {}", word_with(&fix, "--flannel-backend=")));
    let fix = expect_fix(&shell(&format!("K3S_SELINUX=on {check}")).output(), &["K3S_SELINUX="]);
    run(&format!("{} {check}", word_with(&fix, "K3S_SELINUX=")));
    expect_fix(&shell(&format!("K3S_CONFIG_FILE=/nowhere {check}")).output(), &["--config"]);
    run(&format!("K3S_CONFIG_FILE={} k3s-server check", text(&server.config())));
}

#[test]
fn secret_on_the_command_line_is_moved_to_the_named_place() {
    let server = Machine::configured("pi-1", "");
    let (config, token) = (server.config(), server.dir.join("token"));
    fs::write(&token, "a-long-random-text-1\n").unwrap();
    // Returns the fix of each problem that `check` finds.
    let fixes = |variables: &str, arguments: &str| -> Vec<String> {
        let check = format!("k3s-server check -o json --config {} {arguments}", text(&config));
        let report = shell(&format!("{variables} {check}")).json();
        let problems = report["problems"].as_array().unwrap().iter();
        problems.map(|problem| problem["fix"].to_string()).collect()
    };
    let assert_fixed = |before: Vec<String>, place: &str, after: Vec<String>| {
        assert_mentions(&before.concat(), &[place]);
        assert_eq!(before.len(), after.len() + 1, "{before:?}, then {after:?}");
    };
    let in_file = fixes("", &format!("--token-file={}", text(&token)));
    assert_fixed(fixes("", "--token=a-long-random-text-1"), "--token-file", in_file);
    server.configure("etcd-s3: true\netcd-s3-bucket: b\netcd-s3-access-key: a\n");
    let in_variable = fixes("AWS_SECRET_ACCESS_KEY=abcdefgh", "");
    assert_fixed(fixes("", "--etcd-s3-secret-key=abcdefgh"), "AWS_SECRET_ACCESS_KEY", in_variable);
    server.set("etcd-s3-secret-key: abcdefgh\n");
    let exposed = fixes("", "--etcd-s3-proxy=http://abcdefgh");
    server.set("etcd-s3-proxy: http://abcdefgh\n");
    assert_fixed(exposed, "configuration", fixes("", ""));
}

#[test]
fn server_starts_once_a_finished_reset_is_removed_from_the_file() {
    let mut server = with_data("cluster-reset: true\n");
    assert_eq!(server.try_start(&[]).status, 0, "the reset failed");
    expect_fix(&server.cli(&["check"]).output(), &["cluster-reset", "systemctl start k3s-server"]);
    server.configure("");
    assert_serves_data(&mut server);
}

#[test]
fn server_starts_once_its_port_is_free() {
    let mut server = with_data("");
    let holder = TcpListener::bind(server.at(2379)).unwrap();
    expect_fix(&failed_start(&server), &["ss -ltnp sport = :2379"]);
    drop(holder);
    assert_serves_data(&mut server);
}

#[test]
fn server_starts_once_an_absent_address_is_corrected() {
    let mut server = with_data("");
    server.set("metrics-listen: 192.0.2.77:2381\n");
    let output = failed_start(&server);
    expect_fix(&output, &["k3s-server check"]);
    assert_mentions(&server.cli(&["check"]).output(), &["metrics-listen", "192.0.2.77"]);
    expect_fix(&output, &["node-ip", "ip address"]);
    server.configure("");
    assert_serves_data(&mut server);
}

#[test]
fn unknown_backup_is_replaced_by_a_listed_one() {
    let mut server = with_data("");
    let restore = |server: &Machine, name: &str| {
        server.try_start(&["--cluster-reset", "--cluster-reset-restore-path", name])
    };
    expect_fix(&restore(&server, "yesterday").output(), &["k3s-server etcd-snapshot ls"]);
    server.up();
    let listed = server.cli(&["etcd-snapshot", "ls", "-o", "json"]).json();
    server.stop();
    let mut names = listed["items"].as_array().unwrap().iter();
    let name = names.find_map(|item| item["spec"]["snapshotName"].as_str()).unwrap();
    let ran = restore(&server, name);
    assert_eq!(ran.status, 0, "{ran:?}");
    assert_serves_data(&mut server);
}

#[test]
fn unresolvable_server_name_is_replaced_by_an_address() {
    let first = first_server("");
    let lines = format!("server: https://no-such-board.invalid:6443\n{TOKEN}");
    let mut second = Machine::configured("pi-2", &lines);
    expect_fix(&second.cli(&["check"]).output(), &["server: https://"]);
    second.configure(&join_lines(&first));
    second.up();
}

#[test]
fn client_options_are_corrected_as_printed() {
    let mut server = with_data("");
    let url = server.client_url();
    let list = |server: &Machine, more: &[&str]| server.cli(&[&["member", "list"], more].concat());
    expect_fix(&list(&server, &[]).output(), &["systemctl status k3s-server", "--endpoint"]);
    server.up();
    expect_fix(&list(&server, &["--endpoint", "ftp://x"]).output(), &["--endpoint"]);
    list(&server, &["--endpoint", &url]).done();

    for wrong in ["/nowhere/client.crt", text(&server.config())] {
        expect_fix(&list(&server, &["--cert", wrong]).output(), &["--cacert", "--cert", "--key"]);
    }
    let [ca, certificate, key] =
        ["ca.crt", "client.crt", "client.key"].map(|name| server.tls_dir().join(name));
    list(&server, &["--cacert", text(&ca), "--cert", text(&certificate), "--key", text(&key)])
        .done();
}

#[test]
fn unknown_member_and_flag_are_found_by_the_printed_commands() {
    let server = with_data("").started();
    for (wrong, command, listed) in [
        (&["member", "promote", "pi-7"][..], "k3s-server member", "pi-1"),
        (&["flags", "set", "no-such-flag", "x"], "k3s-server flags", "cluster-cidr"),
    ] {
        let output = server.cli(wrong).output();
        let arguments: Vec<&str> = quoted(&output, command).split(' ').skip(1).collect();
        assert_mentions(&server.cli(&arguments).done(), &[listed]);
    }
}

#[test]
fn server_joins_once_its_address_and_name_are_corrected() {
    let first = first_server("");
    let mut second = Machine::configured("pi-2", &format!("server: https://127.0.0.4:1\n{TOKEN}"));
    expect_fix(&second.cli(&["check"]).output(), &["2380"]);
    second.configure(&join_lines(&first));
    second.cli(&["check"]).done();

    second.set("node-name: pi-1\n");
    let output = failed_start(&second);
    assert_logged(&output, Code("name-taken"));
    expect_fix(&output, &["node-name"]);
    second.set("node-name: pi-2\n");
    second.up();
}

#[test]
fn join_command_on_an_empty_server_leads_to_a_normal_join() {
    let first = first_server("");
    let lines = format!("{}cluster-init: true\n", join_lines(&first));
    let mut empty = Machine::configured("pi-2", &lines);
    assert_mentions(&empty.cli(&["join"]).output(), &["cluster-init", "fix: "]);
    empty.configure("");
    expect_fix(&empty.cli(&["join"]).output(), &["server: https://", "token"]);
    empty.configure(&join_lines(&first));
    expect_fix(&empty.cli(&["join"]).output(), &["k3s-server"]);
    empty.up();
    assert_eq!(empty.quorum().0, 2);
}

#[test]
fn server_that_bootstrapped_by_mistake_joins_with_the_join_command() {
    let first = first_server("");
    let mut lone = Machine::configured("pi-2", "").started();
    lone.stop();
    lone.configure(&join_lines(&first));
    expect_fix(&failed_start(&lone), &["k3s-server join"]);
    expect_fix(&lone.cli(&["join"]).output(), &["--yes"]);
    assert_mentions(&lone.cli(&["join", "--yes"]).done(), &["systemctl restart k3s-server"]);
    lone.up();
    assert_eq!(lone.quorum().0, 2);
}

/// Only a first start reads `token-file`, so this server starts and has to warn instead.
#[test]
fn running_server_that_bootstrapped_by_mistake_joins_with_the_join_command() {
    let first = first_server("");
    let mut lone = Machine::configured("pi-2", "").started();
    lone.stop();
    lone.configure(&lone.joining(&first));
    expect_fix(&lone.cli(&["check"]).output(), &["k3s-server join"]);
    lone.up();
    expect_fix(&lone.wait_for(EventId::LoneCluster), &["k3s-server join"]);
    let status = lone.cli(&["status", "-o", "json"]).json();
    assert_mentions(status["server"]["notice"].as_str().unwrap(), &["k3s-server join"]);
    lone.cli(&["join", "--yes"]).done();
    lone.stop();
    lone.up();
    assert_eq!(lone.quorum().0, 2);
}

#[test]
fn join_request_without_a_target_is_withdrawn_by_removing_the_named_file() {
    let first = first_server("");
    let mut server = with_data(&join_lines(&first));
    server.cli(&["join", "--yes"]).done();
    server.configure("");
    let fix = expect_fix(&failed_start(&server), &["/leaving"]);
    fs::remove_file(word_with(&fix, "/leaving")).unwrap();
    assert_serves_data(&mut server);
}

#[test]
fn unusable_configuration_files_each_have_their_own_fix() {
    let server = Machine::configured("pi-1", "");
    let config = server.config().display().to_string();
    let check = |file: &str| bare(&["check", "--db-dir", text(server.db_dir()), "--config", file]);
    let (large, dropins) = (format!("{config}.large"), format!("{config}.d"));
    fs::write(&large, "#".repeat(8 << 20)).unwrap();
    fs::write(&dropins, "").unwrap();
    let files = ["https://127.0.0.9/x", "/nowhere/x", &large, text(&server.dir), &config];
    let fixes = files.map(|file| expect_fix(&check(file).output(), &[]));
    assert_eq!(std::collections::BTreeSet::from_iter(&fixes).len(), files.len(), "{fixes:#?}");
    fs::remove_file(&dropins).unwrap();
    check(&config).done();
}

#[test]
fn too_many_certificate_names_are_replaced_by_the_printed_wildcard() {
    let names: Vec<String> = (0..70).map(|number| format!("n{number}.example.net")).collect();
    let server = Machine::configured("pi-1", &format!("tls-san: [{}]\n", names.join(", ")));
    let fix = expect_fix(&server.cli(&["check"]).output(), &["*."]);
    server.configure(&format!("tls-san: \"{}\"\n", quoted(&fix, "*.")));
    server.cli(&["check"]).done();
}
