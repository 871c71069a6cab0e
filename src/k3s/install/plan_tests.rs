//! Tests what the installer makes of the command lines that people and tools use.

use expect_test::expect;

use super::*;
use crate::existing_config::effective::tests::Board;
use k3s_server_settings::config::{ConfigPaths, Host};

type Pairs<'a> = &'a [(&'a str, &'a str)];

const TOKEN: (&str, &str) = ("K3S_TOKEN", "a-long-random-text");
const URL: (&str, &str) = ("K3S_URL", "https://pi-0:6443");
const SKIP_START: (&str, &str) = ("INSTALL_K3S_SKIP_START", "true");
const EXEC: &str = "INSTALL_K3S_EXEC";

/// Plans an installation on the host `pi-1`.
fn plan_on(board: &Board, line: &str, variables: Pairs<'_>) -> Result<InstallPlan, InstallRefusal> {
    board.put("own/config.yaml.d/paths.yaml", "db-dir: /nonexistent/db\ndata-dir: $D/data\n");
    let paths =
        ConfigPaths { default_file: board.path("own/config.yaml"), ..ConfigPaths::default() };
    let host = Host { name: Some("pi-1".to_owned()), ..Host::default() };
    let sources =
        ConfigSources { command_line: Vec::new(), environment: Variables::new(), host, paths };
    let arguments: Vec<String> = line.split_terminator(' ').map(str::to_owned).collect();
    let variables = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    plan(&InstallerArguments::parse(&arguments, &variables)?, sources, &board.places())
}

/// Returns the file without its header and the notes, or the refusal.
fn outcome(files: Pairs<'_>, line: &str, variables: Pairs<'_>) -> String {
    let board = Board::new(files);
    board.shown(&match plan_on(&board, line, variables) {
        Ok(InstallPlan { file, notes, .. }) => {
            let file = file.map_or("unchanged\n".to_owned(), |text| text.replace(HEADER, ""));
            notes.iter().fold(file, |text, note| format!("{text}{note}\n"))
        }
        Err(InstallRefusal { text, fix }) => {
            format!(
                "REFUSED {text}{}\n",
                fix.map(|fix| format!("\n  fix: {fix}")).unwrap_or_default()
            )
        }
    })
}

#[test]
fn command_lines_for_k3s_become_configuration_files() {
    let exec = (EXEC, "server --disable traefik --node-label 'a=b c' -o \"/x y\"");
    let defaults = [
        ("AWS_ACCESS_KEY_ID", "personal"),
        ("INSTALL_K3S_NAME", ""),
        ("INSTALL_K3S_BIN_DIR", "/usr/local/bin/"),
        ("INSTALL_K3S_SKIP_SELINUX_RPM", "true"),
    ];
    let release = [("INSTALL_K3S_VERSION", "v1.36.4+k3s1"), ("INSTALL_K3S_CHANNEL", "stable")];
    let outcomes = [
        outcome(&[], "--config /etc/rancher/k3s/config.yaml --disable-apiserver=false", &defaults),
        outcome(&[], "server -cluster-init", &[TOKEN]),
        outcome(&[], "server", &[TOKEN, URL]),
        outcome(&[], "--node-name=w", &[TOKEN, URL, ("K3S_KUBECONFIG_MODE", "644")]),
        outcome(&[], "agent -s https://pi-0:6443 -t abcdef.0123456789abcdef", &[TOKEN]),
        outcome(&[], "--disable=servicelb --kube-controller-arg v=2", &[exec]),
        outcome(&[], "server --node-name server", &[(EXEC, "--disable traefik")]),
        outcome(&[], "server --cluster-init", &[TOKEN, URL]),
        outcome(&[], "server --cluster-init --server https://pi-1.local:6443", &[TOKEN]),
        outcome(&[], "", &[(EXEC, "agent --server https://pi-0:6443 "), SKIP_START]),
        outcome(&[], "", &release),
    ];
    expect![[r#""#]].assert_eq(&outcomes.join("---\n"));
}

#[test]
fn values_are_written_as_text() {
    for token in ["012345678901", "a\"b'c\\d#e:{f}(g)", "*anchor&[1,2]!!"] {
        let file = outcome(&[], "", &[("K3S_TOKEN", token)]);
        let (layer, _) = config::parse_text("", file.as_bytes()).unwrap();
        assert_eq!(layer.assignments[0].items[0].text, token);
    }
    assert_eq!(outcome(&[], "--node-taint a\nserver:x", &[]), "node-taint+: [\"a\\nserver:x\"]\n");
}

#[test]
fn command_line_that_cannot_work_is_refused_with_its_cause() {
    let outcomes = [
        outcome(&[], "", &[("INSTALL_K3S_NAME", "x"), ("INSTALL_K3S_BIN_DIR", "/opt")]),
        outcome(&[], "", &[("INSTALL_K3S_VERSION", "1.36")]),
        outcome(&[], "", &[("INSTALL_K3S_CHANNEL", "../x")]),
        outcome(&[], "", &[(SKIP_START.0, "later")]),
        outcome(&[], "", &[(EXEC, "--token 'open")]),
        outcome(&[], "sever", &[]),
        outcome(&[], "agent", &[(EXEC, "server")]),
        outcome(&[], "--cluster-int", &[]),
        outcome(&[], "--no-deploy traefik", &[]),
        outcome(&[], "--cluster-init true", &[]),
        outcome(&[], "--disable traefik servicelb", &[]),
        outcome(&[], "--node-name", &[]),
        outcome(&[], "--cluster-reset", &[]),
        outcome(&[], "--disable-apiserver", &[]),
        outcome(&[], "", &[("K3S_CONFIG_FILE", "/x")]),
        outcome(&[], "--cluster-cidr=x", &[]),
        outcome(&[], "--node-taint=a\u{7f}b", &[]),
        outcome(&[], "", &[("K3S_TOKEN", "SECRET"), URL]),
        outcome(&[], "agent", &[TOKEN]),
        outcome(&[], "server", &[URL, SKIP_START]),
        outcome(&[], "server --server https://pi-1:6443", &[TOKEN]),
        outcome(&[], "--datastore-endpoint postgres://nas/k3s", &[]),
        outcome(&[("k3s/config.yaml", "datastore-endpoint: postgres://nas/k3s\n")], "", &[]),
        outcome(&[("k3s/config.yaml", "server: pi-0\ntoken: a-long-random-text\n")], "", &[]),
        outcome(&[("data/server/db/state.db", "")], "", &[]),
    ];
    expect![[r#""#]].assert_eq(&outcomes.concat());
}

#[test]
fn existing_configuration_stays_and_must_agree() {
    let own = "cluster-init: yes\ntoken: a-long-random-text\ndisable: [traefik, ccm]\n";
    let (file, dropin) = ([("own/config.yaml", own)], [("own/config.yaml.d/a.yaml", own)]);
    let other = ("K3S_TOKEN", "another-long-text");
    let long_form = format!("K10{:064}::server:{}", 7, TOKEN.1);

    assert_eq!(outcome(&file, "--cluster-init --disable=ccm", &[TOKEN]), "unchanged\n");
    assert_eq!(outcome(&file, "", &[("K3S_TOKEN", &long_form)]), "unchanged\n");
    assert!(outcome(&file, "--debug", &[other]).contains(": token, debug\n"));
    assert_eq!(outcome(&dropin, "--debug", &[TOKEN]), "debug: \"true\"\n");
    assert!(outcome(&dropin, "--debug", &[other]).contains(": token\n"));
}

#[test]
fn second_run_adds_settings_only_before_the_first_start() {
    let first = format!("{HEADER}agent: \"true\"\n");
    let mut files = vec![("own/config.yaml", first.as_str())];
    let added = outcome(&files, "agent", &[URL, SKIP_START]);
    assert_eq!(added, "agent: \"true\"\nserver: \"https://pi-0:6443\"\n");

    files.push(("k3s/config.yaml.d/99-k3s-server.yaml", ""));
    assert!(outcome(&files, "agent", &[URL, SKIP_START]).starts_with("REFUSED"));
}

#[test]
fn flags_and_k3s_file_combine_as_they_do_in_k3s() {
    let theirs = "server: https://pi-0:6443\ntoken: a-long-random-text\ndisable: servicelb\n";
    let board = Board::new(&[("k3s/config.yaml", theirs)]);

    let planned = plan_on(&board, "--cluster-init --disable traefik", &[]).unwrap();
    board.put("own/config.yaml", &planned.file.unwrap());

    // The second plan reads the file, as the first start does.
    for config in [planned.config, plan_on(&board, "", &[]).unwrap().config] {
        assert_eq!(config.texts("disable"), ["servicelb", "traefik"]);
        assert_eq!((config.text("server"), config.boolean("cluster-init")), (URL.1, false));
    }
}
