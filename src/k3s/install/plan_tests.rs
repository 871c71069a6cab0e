//! Tests what the installer makes of the command lines that people and tools use.

use expect_test::expect;

use super::*;
use crate::service::effective::tests::Board;
use k3s_server_settings::config::{ConfigPaths, HostFacts};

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
    let host = HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() };
    let sources =
        ConfigSources { command_line: Vec::new(), environment: EnvVariables::new(), host, paths };
    let arguments: Vec<String> = line.split_terminator(' ').map(str::to_owned).collect();
    let variables = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    plan(&InstallerArguments::parse(&arguments, &variables)?, sources, &board.paths())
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
    expect![[r#"
        ---
        token: "a-long-random-text"
        cluster-init: "true"
        ---
        token: "a-long-random-text"
        server: "https://pi-0:6443"
        ---
        token: "a-long-random-text"
        server: "https://pi-0:6443"
        agent: "true"
        node-name: "w"
        ignored write-kubeconfig-mode, because it has no effect on a worker
        ---
        token: "abcdef.0123456789abcdef"
        server: "https://pi-0:6443"
        agent: "true"
        ---
        disable+: ["traefik", "servicelb"]
        write-kubeconfig: "/x y"
        kube-controller-manager-arg+: ["v=2"]
        node-label+: ["a=b c"]
        ---
        disable+: ["traefik"]
        node-name: "server"
        ---
        token: "a-long-random-text"
        server: "https://pi-0:6443"
        ignored cluster-init, because this board joins the cluster that `server` names
        ---
        token: "a-long-random-text"
        cluster-init: "true"
        ignored server, because it names this board, which bootstraps the cluster
        ---
        server: "https://pi-0:6443"
        agent: "true"
        ---
        ignored INSTALL_K3S_CHANNEL, because INSTALL_K3S_VERSION is set
    "#]]
    .assert_eq(&outcomes.join("---\n"));
}

#[test]
fn flags_that_only_k3s_may_know_are_written_and_can_be_changed() {
    let line = "--fast-start server --zone a --zone=b --node-external-zone --debug";
    let written = outcome(&[], line, &[]);
    let unlisted = "fast-start: \"true\"\nzone: [\"a\", \"b\"]\nnode-external-zone: \"true\"\n";
    assert_eq!(written, format!("debug: \"true\"\n{unlisted}"));

    let again = |file: &str, line| outcome(&[("own/config.yaml", file)], line, &[]);
    assert_eq!(again(&written, line), "unchanged\n");
    let without_zone = written.replace("zone: [\"a\", \"b\"]\n", "");
    assert_eq!(again(&written, "--zone c"), without_zone + "zone: \"c\"\nchanged zone\n");
    assert!(again("zone: a # mine\n", "--zone c").starts_with("REFUSED cannot change zone"));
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

fn outcomes_of_unusable_command_lines() -> String {
    [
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
    ]
    .concat()
}

#[test]
fn command_line_that_cannot_work_is_refused_with_its_cause() {
    expect![[r#"
        REFUSED the installer does not support INSTALL_K3S_BIN_DIR other than /usr/local/bin, INSTALL_K3S_NAME
          fix: run the installer again without that variable
        REFUSED INSTALL_K3S_VERSION is invalid: found "1.36", expected a release of K3s such as v1.36.3+k3s1
        REFUSED INSTALL_K3S_CHANNEL is invalid: found "../x", expected a channel such as stable or v1.36
        REFUSED INSTALL_K3S_SKIP_START is invalid: found "later", expected true or false
        REFUSED INSTALL_K3S_EXEC has an opening ' that is not closed
        REFUSED the first argument is not `server`, `agent` or a flag
        REFUSED the arguments contain both `server` and `agent`
          fix: check INSTALL_K3S_EXEC, and keep one of them
        REFUSED --cluster-int is not a known flag
          fix: write --cluster-init
        REFUSED --no-deploy is not a flag of `k3s server` any more
          fix: use `disable`
        REFUSED the argument after --cluster-init is not a flag
          fix: write the value of a switch after `=`, as in --cluster-init=false
        REFUSED the argument after --disable is not a flag
          fix: repeat --disable for each value, and quote a value that contains a space
        REFUSED --node-name needs a value
        REFUSED command line: cluster-reset is not supported
          fix: remove the flag; `k3s-server restore BACKUP` restores a backup
        REFUSED command line: disable-apiserver is not supported
          fix: remove the flag, because K3s needs its API server on an external datastore; for a board that only votes, install the packages without K3s
        REFUSED environment variable K3S_CONFIG_FILE: config is not supported
          fix: move that file to /etc/rancher/k3s/config.yaml, and remove the flag
        REFUSED command line: cluster-cidr is not a network: found x, expected a network such as 10.42.0.0/16 or fd00:42::/56
          fix: correct the value of `cluster-cidr`, or remove it to get the default
        REFUSED node-taint contains a control character
        REFUSED the token's password is too short: found 6 characters, expected at least 12
          fix: omit `token` on the first server to have a strong one generated, or create one with `openssl rand -hex 32`
        REFUSED command line: `agent` needs `token`, and `cluster-servers` or `server`
          fix: add `server: https://HOST:6443` and `token:`, as on the other boards
        REFUSED environment variable K3S_URL: server needs token or token-file to join: expected the cluster's token, which `k3s-server token --show` prints on any of its servers
          fix: add `token:` or `token-file:`; to bootstrap a new cluster instead, remove `server`
        REFUSED command line: server points to this server itself: found pi-1:2380, which is this server, expected another server of the cluster
          fix: set `server` to another server; on the first server, use `cluster-init: true` instead
        REFUSED command line: datastore-endpoint points to an external datastore, but k3s-server is itself the datastore: expected an address of this server, such as https://127.0.0.1:2379, or none
          fix: remove `datastore-endpoint`; the data in that datastore is not imported, see docs/import.md
        REFUSED $D/k3s/config.yaml sets datastore-endpoint, but k3s-server is the datastore
          fix: remove `datastore-endpoint` there, and run the installer again
        REFUSED K3s' configuration is not valid: server is not the URL of a server
          fix: correct K3s' configuration, and run the installer again
        REFUSED this board already has a K3s: found $D/data/server/db/state.db
          fix: install only the packages, with `sh -s - packages` as the end of the command. Then run `k3s-server import --dry-run`, and follow /usr/share/doc/k3s-server/docs/import.md
    "#]].assert_eq(&outcomes_of_unusable_command_lines());
}

#[test]
fn existing_configuration_must_agree_on_the_cluster() {
    let own = "cluster-init: yes\ntoken: a-long-random-text\ndisable: [traefik, ccm]\n";
    let (file, dropin) = ([("own/config.yaml", own)], [("own/config.yaml.d/a.yaml", own)]);
    let other = ("K3S_TOKEN", "another-long-text");
    let long_form = format!("K10{:064}::server:{}", 7, TOKEN.1);

    assert_eq!(outcome(&file, "--cluster-init --disable=ccm", &[TOKEN]), "unchanged\n");
    assert_eq!(outcome(&file, "", &[("K3S_TOKEN", &long_form)]), "unchanged\n");
    assert!(outcome(&file, "--debug", &[other]).contains(": token\n"));
    let refusal = outcome(&file, "--disable=servicelb --node-name=a --server https://b", &[]);
    assert!(["disable", "node-name", "server", "flags set"].iter().all(|it| refusal.contains(it)));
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
fn later_run_changes_the_settings_of_this_board_and_removes_none() {
    let own = format!(
        "{HEADER}agent: true\nserver: https://pi-9:6443\ntoken: {}\n# The rack\n\
         node-label+:\n  - zone=a\n  - disk=ssd\nsnapshotter: native\n",
        TOKEN.1
    );
    let mut files = vec![("own/config.yaml", &*own), ("k3s/config.yaml.d/99-k3s-server.yaml", "")];
    let line = "agent --node-label zone=b --kubelet-arg max-pods=50";
    let output = outcome(&files, line, &[URL, TOKEN]);
    expect![[r#"
        agent: true
        server: "https://pi-0:6443"
        token: a-long-random-text
        # The rack
        node-label+:
          - "zone=b"
          - disk=ssd
        snapshotter: native
        kubelet-arg+: ["max-pods=50"]
        changed server
        changed node-label
        changed kubelet-arg
        kept values that the arguments lack; remove them in $D/own/config.yaml: node-label, snapshotter
    "#]]
    .assert_eq(&output);

    let edited = format!("{HEADER}{}", output.split("changed").next().unwrap());
    files[0].1 = &edited;
    assert!(outcome(&files, line, &[URL, TOKEN]).starts_with("unchanged\n"));
    files.push(("own/config.yaml.d/z.yaml", "node-label: [zone=c]\n"));
    assert!(outcome(&files, line, &[URL, TOKEN]).contains("other values for: node-label\n"));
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
