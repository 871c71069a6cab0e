//! Tests with configuration files as K3s users write, copy and save them.

use std::net::IpAddr;

use k3s_server::config::{
    ConfigPaths, ConfigSources, HostFacts, Problems, SourceFile, ValueKind, resolve,
};
use k3s_server::config::{LoadedConfig, Problem, ProblemSeverity, kinds};
use k3s_server::join::start_plan;
use k3s_server::pki::Names;

use crate::config::{of_bytes, of_text};

/// Returns every problem that a first start would report for a file.
fn problems_of(text: &str) -> Problems {
    match of_text(text) {
        Err(problems) => problems,
        Ok(LoadedConfig { config, mut problems, .. }) => {
            if let Err(refused) = start_plan(None, &config) {
                problems.append(refused.problems().clone());
            }
            problems.sorted()
        }
    }
}

fn count(problems: &Problems, severity: ProblemSeverity) -> usize {
    problems.iter().filter(|problem| problem.severity == severity).count()
}

#[test]
fn a_file_that_k3s_starts_with_starts_here() {
    for (text, warned) in [
        ("disable: [traefik, my-own-add-on]\n", ""),
        ("disable: coredns\ncluster-dns: 169.254.20.10\n", ""),
        ("disable: coredns\ncluster-dns: 169.254.20.10,10.43.0.10\n", ""),
        ("cluster-dns: 10.43.0.10,10.43.0.11\n", "cluster-dns"),
        ("write-kubeconfig-mode: 0644\n", "420"),
        ("write-kubeconfig-mode: 644\nwrite-kubeconfig-name: home\n", ""),
        ("cluster-cidr: 10.42.0.1/16\n", ""),
        (
            "node-ip: 192.0.2.10,2001:db8::10\ncluster-cidr: 10.42.0.0/16,2001:cafe:42:0::/56\n\
             service-cidr: 10.43.0.0/16,2001:cafe:42:1::/112\n",
            "service-cidr",
        ),
        ("service-node-port-range: 0-40000\n", ""),
        ("etcd-arg: [max-request-bytes=10485760]\n", "1572864"),
        ("https-listen-port: 06443\n", "`https-listen-port: 6443`"),
        ("etcd-s3-timeout: 5\n", "`etcd-s3-timeout: 5s`"),
        ("kubelet-arg:\n  max-pods: 200\n", "NAME=VALUE"),
        ("tls-san:\n- a.example\n---\nnode-name: other\n", "`---`"),
        ("profile: cis\n", "`profile`"),
    ] {
        let problems = problems_of(text);
        assert_eq!(count(&problems, ProblemSeverity::Error), 0, "{text}{problems}");
        let warnings = count(&problems, ProblemSeverity::Warning);
        assert_eq!(0 < warnings, !warned.is_empty(), "{text}{problems}");
        assert!(problems.to_string().contains(warned), "{text}{problems}");
    }
}

#[test]
fn a_datastore_endpoint_that_names_this_store_is_accepted_without_a_warning() {
    let request = ConfigSources {
        command_line: Vec::new(),
        environment: [].into(),
        host: HostFacts {
            name: Some("pi-1.lan".to_owned()),
            address: Some(IpAddr::from([192, 168, 1, 11])),
            addresses: ["127.0.0.1", "192.168.1.11", "10.0.0.11"]
                .map(|ip| ip.parse().unwrap())
                .into(),
            ..HostFacts::default()
        },
        paths: ConfigPaths::default(),
    };
    let ca =
        "datastore-cafile: /c/ca.crt\ndatastore-certfile: /c/a.crt\ndatastore-keyfile: /c/a.key\n";
    for (endpoint, more, is_this) in [
        ("https://127.0.0.1:2379", "", true),
        ("https://localhost:2379", "", true),
        ("https://192.168.1.11:2379", "", true),
        ("https://10.0.0.11:2379", "", true),
        ("https://pi-1:2379", "", true),
        ("https://PI-1.local:2379/", "", true),
        ("https://k3s.example:2379", "tls-san: k3s.example\n", true),
        ("https://192.168.1.11:2379,https://192.168.1.12:2379,https://192.168.1.13:2379", "", true),
        (
            "https://192.168.1.12:2379",
            "server: https://192.168.1.12:6443\ntoken: abcdefgh12345678\n",
            true,
        ),
        ("https://127.0.0.1:12379", "client-listen: 127.0.0.1:12379\n", true),
        ("https://192.168.1.12:2379", "", false),
        ("https://127.0.0.1:2378", "", false),
        ("http://127.0.0.1:2379", "", false),
        ("postgres://pi-1:2379/k3s", "", false),
    ] {
        let text = format!("datastore-endpoint: {endpoint}\n{ca}{more}");
        let source = SourceFile {
            name: "config.yaml".to_owned(),
            bytes: text.clone().into_bytes(),
            mode: 0o600,
        };
        let loaded = resolve(&[source], Problems::default(), &request).unwrap();
        assert_eq!(loaded.problems.is_empty(), is_this, "{text}{}", loaded.problems);
        assert_eq!(start_plan(None, &loaded.config).is_ok(), is_this, "{text}");
    }
}

/// K3s ignores an unknown key, and would bootstrap a cluster of its own.
#[test]
fn misspelled_bootstrap_key_refuses_a_first_start() {
    const URL: &str = "https://192.0.2.9:6443";
    const TOKEN: &str = "a-long-random-text-1";
    for (text, line, key) in [
        (format!("sever: {URL}\ntoken: {TOKEN}\n"), 1, "server"),
        (format!("server_url: {URL}\ntoken: {TOKEN}\n"), 1, "server"),
        (format!("debug: true\nK3S_URL: {URL}\n"), 2, "server"),
        (format!("Server: {URL}\n"), 1, "server"),
        (format!("cluster-init: true\nK3S_TOKEN: {TOKEN}\n"), 2, "token"),
        ("clusterinit: true\n".to_owned(), 1, "cluster-init"),
        ("token_file: /x\n".to_owned(), 1, "token-file"),
        (format!("k3os:\n  server_url: {URL}\n"), 2, "server"),
        (format!("x-join: &join\n  server: {URL}\n<<: *join\n"), 3, "server"),
        (format!("debug: true\n---\nserver: {URL}\n"), 3, "server"),
    ] {
        let loaded = of_text(&text).unwrap();
        assert!(!loaded.problems.has_errors(), "a server that has a datastore starts: {text}");
        let refused = start_plan(None, &loaded.config).unwrap_err().to_string();
        assert!(refused.starts_with(&format!("config.yaml:{line}:")), "{text}{refused}");
        assert!(
            refused.contains(&format!("`{key}`")) && refused.contains("fix: "),
            "{text}{refused}"
        );
        assert!(!refused.contains(TOKEN), "{refused}");
    }
}

#[test]
fn unexpanded_token_placeholder_refuses_a_first_start() {
    for token in [
        "${K3S_TOKEN}",
        "\"{{ k3s_token }}\"",
        "$K3S_TOKEN",
        "$(cat /run/token)",
        "<your-token-here>",
    ] {
        let output = problems_of(&format!("cluster-init: true\ntoken: {token}\n")).to_string();
        assert!(
            output.starts_with("config.yaml:2:8: ") && output.contains("token"),
            "{token}: {output}"
        );
        assert!(output.contains("fix: "), "{output}");
    }
}

/// A file with a typing mistake, the line of the mistake, and the text that the message must quote.
const TYPOS: &[(&str, usize, &str)] = &[
    ("kubelet-arg: \"max-pods=200\"\ntoken=a-long-random-text-1\n", 2, "`token: "),
    ("K3S_TOKEN=abc\nK3S_URL=https://x\n", 1, "`token: "),
    ("```yaml\ncluster-init: true\n```\n", 1, ""),
    ("cluster-init: true\n```\n", 2, ""),
    (
        "node-name: pi-1\ncluster-init: true\nsecrets-encryption:\u{a0} true\ncluster-cidr: 10.1.0.0/16\n",
        3,
        "U+00A0",
    ),
    ("server:https://pi-1:6443\ntoken: x\n", 1, "`server: "),
    ("server:https://pi-1:6443\n", 1, "`server: "),
    ("cluster-init true\n", 1, "`cluster-init: "),
    ("debug: true\n--cluster-init\n", 2, "`cluster-init: "),
    ("- --server=https://pi-1:6443\n", 1, "`server: "),
    ("debug: true\n\tselinux: true\n", 2, "tab"),
    ("[k3s]\ndebug: true\n", 1, "`[k3s]`"),
    ("// first server\ndebug: true\n", 1, "`#`"),
    ("tls-san: *.example.net\n", 1, "`*`"),
    ("node-name: \"pi-1\ndebug: true\n", 1, "quote"),
    ("tls-san: [a, b\ndebug: true\n", 1, "bracket"),
    ("node-ip: 10.46.0.13\n10.138.105.2\nadvertise-address: 10.46.0.13\n", 2, "`key: value`"),
    ("cluster-init: true\n{% if x %}\n", 2, "template"),
    ("cluster-cidr: “10.44.0.0/16”\n", 1, "`10.44.0.0/16`"),
    ("x-common: &common\n  disable: [traefik]\n<<: *common\n", 3, "`disable`"),
    ("disable: traefik servicelb\n", 1, "`disable: [traefik, servicelb]`"),
    ("node-ip: 10.0.0.1 fd00::1\n", 1, "`node-ip: [10.0.0.1, fd00::1]`"),
    ("etcd-arg: quota-backend-bytes=8GB\n", 1, "`quota-backend-bytes=8589934592`"),
    (
        "server: https://192.168.001.010:6443\ntoken: abcdefgh12345678\n",
        1,
        "`server: https://192.168.1.10:6443`",
    ),
    ("node-ip: 192.168.001.010\n", 1, "`192.168.1.10`"),
    ("tls-san:\n  - https://pi.example.net\n", 2, "`pi.example.net`"),
    ("tls-san:\n  - a\n  - pi.example.net:6443\n", 3, "`pi.example.net`"),
    ("node-ip: ${NODE_IP}\n", 1, "${NODE_IP}"),
    ("cluster-init: true\ntoken: SECRET\n", 2, "openssl rand"),
];

#[test]
fn message_about_a_typing_mistake_has_its_line_and_a_fix() {
    let mut all = String::new();
    for (text, line, quoted) in TYPOS {
        let message = problems_of(text).to_string();
        assert!(message.starts_with(&format!("config.yaml:{line}:")), "{text}{message}");
        assert!(message.contains(quoted) && message.contains("\n  fix: "), "{text}{message}");
        assert!(!message.contains("a-long-random") && !message.contains("abc"), "{message}");
        all.push_str(&format!("{text:?}\n{message}\n\n"));
    }
    crate::config::golden("config-typos.txt").assert_eq(&all);
}

/// Line endings, encodings and white space that editors and Windows tools produce.
#[test]
fn encoding_and_white_space_do_not_change_the_meaning() {
    let clean = "# first server\ncluster-init: true\nnode-name: pi-é\ntls-san:\n  - a.example\n  - b.example\n";
    let clean = clean.replace("pi-é", "pi-2");
    let expected = of_text(&clean).unwrap().config;
    let windows = clean.replace('\n', "\r\n");
    let wide = |text: &str, bytes: fn(u16) -> [u8; 2]| {
        format!("\u{feff}{text}").encode_utf16().flat_map(bytes).collect::<Vec<u8>>()
    };
    for bytes in [
        windows.clone().into_bytes(),
        clean.replace('\n', "\r").into_bytes(),
        format!("\u{feff}{clean}").into_bytes(),
        wide(&windows, u16::to_le_bytes),
        wide(&clean, u16::to_be_bytes),
        clean.replace('\n', "\n\n").into_bytes(),
        clean.replace('\n', "  \t\n").into_bytes(),
        clean.replace(": ", ":\t").into_bytes(),
        clean.replace("a.example", "\"a.example\"").replace("tls-san", "'tls-san'").into_bytes(),
        format!("---\n{clean}...\n").into_bytes(),
        clean.trim_end().as_bytes().to_vec(),
    ] {
        let shown = String::from_utf8_lossy(&bytes).into_owned();
        let loaded = of_bytes(&bytes).unwrap_or_else(|problems| panic!("{shown}\n{problems}"));
        assert_eq!(*loaded.config, *expected, "{shown}");
        assert!(loaded.problems.is_empty(), "{shown}\n{}", loaded.problems);
    }
}

#[test]
fn tls_san_accepts_exactly_the_names_that_a_certificate_does() {
    for name in [
        "pi-1",
        "Pi-1.local",
        "*.lan",
        "192.168.1.10",
        "fd00::10",
        "pi_1",
        "",
        "pi 1",
        "pi..lan",
        ".lan",
        "-pi",
        "192.168.1",
        "1.2.3.4.5",
        "a/b",
        "pié",
        "*",
        "*.*.lan",
        "https://a",
        "a:1",
        "[fd00::1]",
        "a.",
    ] {
        let here = kinds::check(ValueKind::Host, name).is_ok();
        assert_eq!(here, Names::loopback().add(name).is_ok(), "{name}");
    }
    let text = |count: usize| {
        let names: Vec<String> = (0..count).map(|number| format!("n{number}.example")).collect();
        format!("node-ip: 10.0.0.5\ntls-san: [{}]\n", names.join(", "))
    };
    for count in 58..62 {
        let mut names = Names::loopback();
        names.add("pi-1").unwrap();
        names.add("10.0.0.5").unwrap();
        let all = (0..count).all(|number| names.add(&format!("n{number}.example")).is_ok());
        assert_eq!(of_text(&text(count)).is_ok(), all, "{count} names");
    }
}

#[test]
fn an_address_that_no_interface_has_is_a_warning() {
    let host = HostFacts {
        name: Some("pi-1".to_owned()),
        addresses: ["127.0.0.1", "192.168.1.11"].map(|ip| ip.parse().unwrap()).into(),
        ..HostFacts::default()
    };
    for (text, warned) in [
        ("node-ip: 192.0.2.77\n", true),
        ("client-listen: 192.0.2.77:2379\n", true),
        (
            "node-ip: 192.168.1.11\nmetrics-listen: 127.0.0.9:2381\npeer-listen: 0.0.0.0:2380\n",
            false,
        ),
        ("node-external-ip: 192.0.2.77\n", false),
    ] {
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: [].into(),
            host: host.clone(),
            paths: ConfigPaths::default(),
        };
        let source = SourceFile { name: "config.yaml".to_owned(), bytes: text.into(), mode: 0o600 };
        let problems = resolve(&[source], Problems::default(), &request).unwrap().problems;
        let output: Vec<&Problem> = problems.iter().collect();
        assert_eq!(output.len(), usize::from(warned), "{text}{problems}");
        assert!(!warned || output[0].to_string().contains("192.0.2.77"), "{problems}");
    }
}
