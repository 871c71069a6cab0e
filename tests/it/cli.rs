//! Tests of the command line's output and exit statuses.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use k3s_server::config::keys::KEYS;
use k3s_server::config::{ConfigPaths, HostFacts};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::config::golden;
use k3s_server::cli::{self, CommandEnvironment, Exit};
use k3s_server::config::{ConfigKey, KeyRole};

struct Outcome {
    exit: Exit,
    out: String,
    err: String,
}

struct Sandbox {
    directory: TempDir,
    variables: BTreeMap<String, String>,
}

impl Sandbox {
    fn new(config: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        fs::write(&path, config).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let db_dir = directory.path().join("db").display().to_string();
        Self { directory, variables: [("STATE_DIRECTORY".to_owned(), db_dir)].into() }
    }

    fn world(&self, line: &[&str]) -> CommandEnvironment {
        CommandEnvironment {
            arguments: std::iter::once("k3s-server")
                .chain(line.iter().copied())
                .map(OsString::from)
                .collect(),
            variables: self.variables.clone(),
            host: HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() },
            paths: ConfigPaths {
                default_file: self.directory.path().join("config.yaml"),
                upstream_file: self.directory.path().join("upstream.yaml"),
            },
            width: Some(100),
        }
    }

    fn run(&self, line: &[&str]) -> Outcome {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let exit = cli::run_in(&self.world(line), &mut out, &mut err);
        let text = |bytes| {
            let text = String::from_utf8(bytes).unwrap();
            text.replace(&format!("{}/", self.directory.path().display()), "")
        };
        Outcome { exit, out: text(out), err: text(err) }
    }
}

#[test]
fn help_texts_are_as_printed() {
    let sandbox = Sandbox::new("");
    for (line, file) in [
        (&["--help"][..], "help.txt"),
        (&["server", "--help"], "help-server.txt"),
        (&["check", "--help"], "help-check.txt"),
        (&["config", "show", "--help"], "help-config-show.txt"),
        (&["wal", "dump", "--help"], "help-wal-dump.txt"),
        (&["etcd-snapshot", "save", "--help"], "help-etcd-snapshot-save.txt"),
        (&["flags", "--help"], "help-flags.txt"),
        (&["flags", "show", "--help"], "help-flags-show.txt"),
        (&["flags", "set", "--help"], "help-flags-set.txt"),
        (&["member", "--help"], "help-member.txt"),
        (&["member", "remove", "--help"], "help-member-remove.txt"),
        (&["token", "--help"], "help-token.txt"),
        (&["status", "--help"], "help-status.txt"),
        (&["install", "--help"], "help-install.txt"),
        (&["health", "--help"], "help-health.txt"),
        (&["wal", "repair", "--help"], "help-wal-repair.txt"),
    ] {
        let outcome = sandbox.run(line);
        assert_eq!((outcome.exit, outcome.err.as_str()), (Exit::Done, ""), "{line:?}");
        golden(file).assert_eq(&outcome.out);
    }
}

#[test]
fn every_visible_key_is_in_the_help_of_server() {
    let help = Sandbox::new("").run(&["server", "--help"]).out;
    for key in KEYS {
        let flag = format!("--{} ", key.name);
        let switch = format!("--{}[=", key.name);
        assert_eq!(help.contains(&flag) || help.contains(&switch), !key.hidden, "{}", key.name);
    }
}

#[test]
fn parser_is_sound() {
    cli::parser(None).debug_assert();
}

#[test]
fn exit_statuses_are_the_contract() {
    let statuses = [Exit::Done, Exit::Failed, Exit::Usage, Exit::Configuration].map(Exit::status);

    assert_eq!(statuses, [0, 1, 64, 78]);
}

#[test]
fn wrong_usage_is_64_and_wrong_configuration_is_78() {
    for line in [
        &[][..],
        &["nonsense"],
        &["server", "--nonsense"],
        &["server", "stray"],
        &["server", "--token"],
        &["server", "--cluster-init", "false"],
        &["wal"],
        &["wal", "dump"],
        &["completion", "tcsh"],
        &["check", "-o", "xml"],
        &["flags"],
        &["flags", "set", "disable"],
        &["member", "remove"],
        &["member", "list", "-o", "yaml"],
    ] {
        let outcome = Sandbox::new("").run(line);
        assert_eq!(outcome.exit, Exit::Usage, "{line:?}");
        assert!(!outcome.err.is_empty() && outcome.out.is_empty(), "{line:?}");
    }
    let outcome = Sandbox::new("cluster-cidr: x\n").run(&["server"]);
    assert_eq!((outcome.exit, outcome.out.as_str()), (Exit::Configuration, ""));
    assert!(outcome.err.starts_with("config.yaml:1:15: cluster-cidr "), "{}", outcome.err);
    assert_eq!(Sandbox::new("").run(&["server", "--flannel-backend=x"]).exit, Exit::Configuration);
}

#[test]
fn flags_are_read_as_k3s_reads_them() {
    let line = "config show -o json -cluster-init --disable servicelb -t x --debug=false \
                --kubelet-arg --v=2 --tls-san=a,b -tls-san c -c= --v 3";
    let outcome = Sandbox::new("disable: traefik\n").run(&Vec::from_iter(line.split(' ')));

    assert_eq!((outcome.exit, outcome.err.as_str()), (Exit::Done, ""));
    let shown: Value = serde_json::from_str(&outcome.out).unwrap();
    let keys = ["disable", "cluster-init", "debug", "tls-san", "kubelet-arg", "v"];
    assert_eq!(
        Value::from_iter(keys.map(|key| shown["keys"][key]["value"].clone())),
        json!([["servicelb"], true, false, ["a", "b", "c"], ["--v=2"], 3]),
        "-c= turns the file off"
    );
}

const MIXED: &str = "token: canary-secret\ncluster-init: true\ndisable: [traefik]\nclustr-dns: 1\netcd-arg: [max-txn-ops=1024, pre-vote]\n";

#[test]
fn check_reports_and_starts_nothing() {
    let good = Sandbox::new(MIXED);
    let text = good.run(&["check"]);
    let json = good.run(&["check", "-o", "json"]);
    let bad = Sandbox::new("cluster-cidr: [10.42.0.1/16]\nserver: http://x\nnope: 1\n");
    let bad_text = bad.run(&["check"]);
    let bad_json = bad.run(&["check", "--output=json"]);

    assert_eq!(
        [text.exit, json.exit, bad_text.exit, bad_json.exit].map(Exit::status),
        [0, 0, 78, 78]
    );
    assert!(!good.directory.path().join("db").exists());
    for outcome in [&text, &json, &bad_text, &bad_json] {
        assert_eq!(outcome.err, "");
    }
    let all = format!("{}\n{}\n{}\n{}", text.out, json.out, bad_text.out, bad_json.out);
    golden("check.txt").assert_eq(&all);
}

#[test]
fn check_reports_every_error_of_a_first_start() {
    let sandbox = Sandbox::new("cluster-init: true\nserver: https://pi-9:6443\n");
    let text = sandbox.run(&["check"]);
    let json = sandbox.run(&["check", "-o", "json"]);

    assert_eq!([text.exit, json.exit], [Exit::Configuration; 2]);
    assert!(text.out.starts_with("config.yaml:"), "{}", text.out);
    let report: Value = serde_json::from_str(&json.out).unwrap();
    assert_eq!(report["valid"], false);
    let problems = report["problems"].as_array().unwrap();
    assert_eq!(problems.len(), 2, "{report}");
    for key in ["token-file", "cluster-init"] {
        let names_key = |problem: &&Value| problem["what"].as_str().unwrap().contains(key);
        assert_eq!(problems.iter().find(names_key).unwrap()["severity"], "error", "{report}");
    }
}

#[test]
fn token_prints_the_secret_only_with_show() {
    let sandbox = Sandbox::new("");
    let directory = sandbox.directory.path().to_str().unwrap().to_owned();
    let db_dir = format!("--db-dir={directory}");
    let missing = sandbox.run(&["token", "--show", &db_dir]);
    assert_eq!(missing.exit, Exit::Failed);
    assert!(missing.err.contains("fix: ") && missing.err.contains("db-dir"), "{}", missing.err);

    fs::write(sandbox.directory.path().join("token"), "K10ab::server:canary\n").unwrap();
    assert_eq!(sandbox.run(&["token", &db_dir]).out, "token\n");
    assert_eq!(sandbox.run(&["token", "--show", &db_dir]).out, "K10ab::server:canary\n");
}

#[test]
fn check_takes_the_flags_of_server() {
    let sandbox = Sandbox::new("");

    assert_eq!(sandbox.run(&["check", "--cluster-init", "--disable=traefik"]).exit, Exit::Done);
    assert_eq!(sandbox.run(&["check", "--flannel-backend=nope"]).exit, Exit::Configuration);
    let other = sandbox.directory.path().join("other.yaml");
    assert_eq!(
        sandbox.run(&["check", "--config", other.to_str().unwrap()]).exit,
        Exit::Configuration
    );
}

#[test]
fn config_show_names_origins_and_hides_secrets() {
    let mut sandbox = Sandbox::new(MIXED);
    sandbox.variables.insert("K3S_NODE_NAME".to_owned(), "pi-9".to_owned());
    let text = sandbox.run(&["config", "show", "--tls-san=a"]);
    let json = sandbox.run(&["config", "show", "-o", "json"]);
    let all = sandbox.run(&["config", "show", "--all"]);

    assert_eq!([text.exit, json.exit, all.exit], [Exit::Done; 3]);
    golden("config-show.txt").assert_eq(&format!("{}\n{}", text.out, json.out));
    for outcome in [&text, &json, &all] {
        assert!(!outcome.out.contains("canary"), "{}", outcome.out);
    }
    let is_shown =
        |key: &&ConfigKey| key.name != "config" && !matches!(key.role, KeyRole::Renamed(_));
    for key in KEYS.iter().filter(is_shown) {
        assert!(all.out.contains(&format!("\n{}: ", key.name)), "{}", key.name);
    }
}

#[test]
fn output_of_config_show_is_a_valid_configuration() {
    let shown = Sandbox::new("disable: [traefik]\nnode-label: ['a=b c']\nwrite-kubeconfig-mode: '0644'\nserver: https://x:6443\ntoken-file: /t\n")
        .run(&["config", "show", "--all"])
        .out;
    let shown = shown.replace("\"db\"", "\"/var/lib/db\"");
    let again = Sandbox::new(&shown).run(&["config", "show", "--all"]).out;
    let values = |text: &str| {
        text.lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| line.split("  # ").next().unwrap().to_owned())
            .collect::<Vec<_>>()
    };

    assert_eq!(values(&again), values(&shown));
}

#[test]
fn version_and_completion_are_printed() {
    let sandbox = Sandbox::new("");
    let expected = format!("k3s-server version {}\n", env!("CARGO_PKG_VERSION"));

    assert_eq!(sandbox.run(&["version"]).out, expected);
    assert_eq!(sandbox.run(&["--version"]).out, expected);
    for shell in ["bash", "zsh", "fish"] {
        let script = sandbox.run(&["completion", shell]).out;
        for word in ["cluster-init", "wireguard-native", "completion", "wal"] {
            assert!(script.contains(word), "{shell}: {word}");
        }
    }
}

/// Runs the completion function in Bash, as the TAB key does.
#[test]
fn bash_completes_every_word_and_not_only_the_first() {
    let sandbox = Sandbox::new("");
    let (script, file) =
        (sandbox.run(&["completion", "bash"]).out, sandbox.directory.path().join("completion"));
    for (typed, offered) in [
        ("fl", "flags"),
        ("flags s", "show set"),
        ("member li", "list"),
        ("wal verify --out", "--output"),
        ("server --db-d", "--db-dir"),
        ("flags show -o j", "json"),
    ] {
        let (before, last) = typed.rsplit_once(' ').unwrap_or(("", typed));
        let completion_script = format!(
            "{script}\nCOMP_WORDS=(k3s-server {typed}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))\n\
             _k3s__server k3s-server '{last}' '{}'; echo \"${{COMPREPLY[@]}}\"",
            before.rsplit(' ').next().unwrap_or_default()
        );
        // The script is too long for a command-line argument.
        fs::write(&file, completion_script).unwrap();
        let output = Command::new("bash").arg("--norc").arg(&file).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(printed.trim(), offered, "{typed}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// A pipe whose reader has closed it.
struct Closed;

impl Write for Closed {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn closed_pipe_ends_a_command_silently_with_the_status_of_sigpipe() {
    let sandbox = Sandbox::new("");
    let mut err = Vec::new();
    let exit = cli::run_in(&sandbox.world(&["server", "--help"]), &mut Closed, &mut err);

    assert_eq!((exit.status(), err.as_slice()), (141, &b""[..]));
}

#[test]
fn usage_errors_do_not_repeat_secrets() {
    for line in [
        &["server", "--tokn=canary"][..],
        &["server", "--token=canary", "--nonsense"],
        &["server", "--token", "canary", "stray"],
    ] {
        let outcome = Sandbox::new("").run(line);
        assert_eq!(outcome.exit, Exit::Usage);
        assert!(!outcome.err.contains("canary"), "{}", outcome.err);
    }
}
