//! Configuration files with a mistake, and the same files after the fix that `check` prints.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::{template, text};
use crate::commands::bare;
use crate::support::fixes::code_spans;

/// Runs `check` on a file, and returns the fix of each problem, or `None` where it has no fix.
fn check(db_dir: &Path, content: &str) -> Vec<Option<String>> {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("config.yaml");
    fs::write(&config, content).unwrap();
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600)).unwrap();
    let report =
        bare(&["check", "-o", "json", "--config", text(&config), "--db-dir", text(db_dir)]);
    let report = report.json();
    let problems = report["problems"].as_array().unwrap().iter();
    problems.map(|problem| problem["fix"].as_str().map(str::to_owned)).collect()
}

/// Returns whether a span in backticks is a complete `key: value` line, without a placeholder.
fn is_setting(span: &str) -> bool {
    let placeholders = ["key: value", "VALUE", "HOST", "ADDRESS", "TOPIC", "<", "…", "...", "*"];
    span.contains(": ") && !placeholders.iter().any(|placeholder| span.contains(placeholder))
}

/// Checks that a faulty file gets a fix, and that each corrected file passes. If the fix quotes
/// complete settings, the correction must have used one of them.
fn assert_fix_works(db_dir: &Path, (faulty, corrected): &Edit) {
    let fixes: Vec<String> = check(db_dir, faulty).into_iter().flatten().collect();
    assert!(!fixes.is_empty(), "no fix for {faulty:?}");
    for file in *corrected {
        let left = check(db_dir, file);
        assert!(left.is_empty(), "{faulty:?}\n  fix: {fixes:?}\n{file:?}\n  fix: {left:?}");
    }
    let is_changed = |setting: &&str| {
        corrected.iter().any(|file| file.contains(setting) != faulty.contains(setting))
    };
    for fix in &fixes {
        let settings: Vec<&str> = code_spans(fix).into_iter().filter(|it| is_setting(it)).collect();
        assert!(settings.is_empty() || settings.iter().any(is_changed), "{faulty:?}: {fix}");
    }
}

#[test]
fn configuration_fixes_work_before_the_first_start() {
    let dir = tempfile::tempdir().unwrap();
    WITHOUT_DATA.iter().for_each(|edit| assert_fix_works(&dir.path().join("db"), edit));
}

#[test]
fn configuration_fixes_work_on_an_existing_datastore() {
    WITH_DATA.iter().for_each(|edit| assert_fix_works(template(), edit));
}

/// A faulty file, and one corrected file for each choice that the fix offers.
type Edit = (&'static str, &'static [&'static str]);

/// The settings that backups to S3 need.
const S3: &str = "etcd-s3: true\netcd-s3-bucket: b\netcd-s3-access-key: a\netcd-s3-secret-key: s\n";

/// Mistakes on a server that has never started.
const WITHOUT_DATA: &[Edit] = &[
    // Notifications.
    ("notify-url: nas/topic\n", &["notify-url: 'http://nas/topic'\n"]),
    (
        "notify-format: ntfy\n",
        &["notify-format: ntfy\nnotify-url: http://nas/topic\n", "debug: true\n"],
    ),
    (
        "agent: true\nserver: https://pi-1:6443\ntoken: a-long-secret-text\nnotify-url: http://nas/topic\ndisable: traefik\n",
        &["agent: true\nserver: https://pi-1:6443\ntoken: a-long-secret-text\n"],
    ),
    // Invalid YAML.
    ("```yaml\ncluster-init: true\n", &["cluster-init: true\n"]),
    ("cluster-init: true\n{% if x %}\n", &["cluster-init: true\n"]),
    ("debug: true\n\tselinux: true\n", &["debug: true\nselinux: true\n"]),
    (
        "secrets-encryption:\u{a0} true\ndebug: true\n",
        &["secrets-encryption:  true\ndebug: true\n"],
    ),
    ("cluster-init: true\n\u{200b}debug:\n  - a: b: c\n", &["cluster-init: true\ndebug: true\n"]),
    ("cluster-init：true\ndebug: true\n", &["cluster-init: true\ndebug: true\n"]),
    ("cluster-init＝true\ndebug: true\n", &["cluster-init: true\ndebug: true\n"]),
    ("tls-san: [“a, b”\n", &["tls-san: [a, b]\n", "tls-san: [\"a\", \"b\"]\n"]),
    ("debug: true\n--cluster-init\n", &["debug: true\ncluster-init: true\n"]),
    ("// first server\ndebug: true\n", &["# first server\ndebug: true\n"]),
    ("[k3s]\ndebug: true\n", &["debug: true\n"]),
    ("debug: true\ncluster-init=true\n", &["debug: true\ncluster-init: true\n"]),
    ("cluster-init:true\ndebug: true\n", &["cluster-init: true\ndebug: true\n"]),
    ("cluster-init true\n", &["cluster-init: true\n"]),
    ("kubelet-arg: \"a=\\d\"\n", &["kubelet-arg: 'a=\\d'\n", "kubelet-arg: \"a=\\\\d\"\n"]),
    (
        "node-name: \"pi-1\ndebug: true\n",
        &["node-name: \"pi-1\"\ndebug: true\n", "node-name: pi-1\ndebug: true\n"],
    ),
    ("tls-san: [a, b\ndebug: true\n", &["tls-san: [a, b]\ndebug: true\n"]),
    ("tls-san: *.example.net\n", &["tls-san: \"*.example.net\"\n"]),
    ("tls-san: *other\n", &["tls-san: other\n"]),
    ("kubelet-arg: a=b: c\n", &["kubelet-arg: \"a=b: c\"\n"]),
    ("? [a, b]\n: c\n", &["debug: true\n"]),
    ("tls-san:\n- a\nb: c\n- d\n", &["tls-san:\n- a\n- d\n"]),
    ("node-ip: 127.0.0.1\n127.0.0.2\ndebug: true\n", &["node-ip: 127.0.0.1\ndebug: true\n"]),
    ("debug: true\n  selinux: true\n", &["debug: true\nselinux: true\n"]),
    ("- debug\n- selinux\n", &["debug: true\nselinux: true\n"]),
    (
        "[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[[\n",
        &["debug: true\n"],
    ),
    ("debug: true\nnode-name: a\0b\n", &["debug: true\nnode-name: ab\n"]),
    ("\0\0\0\0\0\0", &["cluster-init: true\n"]),
    ("tls-san:\n  - a\n  b: c\n", &["tls-san:\n  - a\n  - b\n", "tls-san:\n  - a\n"]),
    ("tls-san: &a [*a]\n", &["tls-san: [a]\n"]),
    // UTF-16 without a byte order mark.
    ("d\0e\0b\0u\0g\0:\0 \0\x31\0", &["debug: 1\n"]),
    // Unknown keys, and keys in places where they are not read.
    (
        "sever: https://127.0.0.9:6443\ntoken: a-long-random-text-1\n",
        &[
            "server: https://127.0.0.9:6443\ntoken: a-long-random-text-1\n",
            "token: a-long-random-text-1\n",
        ],
    ),
    ("cluster-cird: 10.42.0.0/16\n", &["cluster-cidr: 10.42.0.0/16\n"]),
    ("xyzzy: 1\n", &[""]),
    ("k3os:\n  token: a-long-random-text-1\n", &["token: a-long-random-text-1\n"]),
    ("<<: [a]\n", &[""]),
    ("x-common: &common\n  disable: [traefik]\n<<: *common\n", &["disable: [traefik]\n"]),
    ("debug: true\n---\nselinux: true\n", &["debug: true\nselinux: true\n"]),
    ("config: /x\n", &[""]),
    ("kube-controller-arg: a=b\n", &["kube-controller-manager-arg: a=b\n"]),
    ("no-deploy: traefik\n", &["disable: traefik\n"]),
    ("no-flannel: true\n", &["flannel-backend: none\n"]),
    ("storage-backend: etcd3\n", &[""]),
    ("disable-selinux: true\n", &[""]),
    ("disable-apiserver-lb: true\n", &[""]),
    (
        "storage-endpoint: https://127.0.0.1:2379\nstorage-cafile: /a\nstorage-certfile: /b\nstorage-keyfile: /c\n",
        &[
            "datastore-endpoint: https://127.0.0.1:2379\ndatastore-cafile: /a\ndatastore-certfile: /b\ndatastore-keyfile: /c\n",
        ],
    ),
    // Values of the wrong type.
    ("node-name: a\nnode-name: b\n", &["node-name: a\n", "node-name: b\n"]),
    ("tls-san: a\ntls-san: b\n", &["tls-san: a\n", "tls-san: a\ntls-san+: b\n"]),
    ("node-name: [a, b]\n", &["node-name: b\n"]),
    ("node-name: {a: 1}\n", &["node-name: a\n"]),
    ("kubelet-arg:\n  max-pods: 200\n", &["kubelet-arg:\n  - max-pods=200\n"]),
    ("tls-san:\n  a: 1\n", &["tls-san:\n  - a\n"]),
    ("token: 012345678901\n", &["token: \"012345678901\"\n"]),
    (
        "write-kubeconfig-mode: 0644\n",
        &["write-kubeconfig-mode: \"0644\"\n", "write-kubeconfig-mode: \"420\"\n"],
    ),
    // Values.
    ("cluster-init: maybe\n", &["cluster-init: true\n", ""]),
    ("cluster-init:\n", &[""]),
    ("node-external-ip: here\n", &["node-external-ip: 127.0.0.1\n"]),
    ("cluster-address: fd00::50\n", &["cluster-address: 192.168.1.50\n"]),
    ("cluster-address: 10.43.0.50\n", &["cluster-address: 192.168.1.50\n"]),
    (
        "agent: true\nserver: https://a:6443\ntoken: a-long-secret-text\ncluster-address: 10.0.0.50\n",
        &["agent: true\nserver: https://a:6443\ntoken: a-long-secret-text\n"],
    ),
    ("node-ip: here\n", &["node-ip: 127.0.0.1\n"]),
    ("node-ip: fe80::1\n", &["node-ip: 127.0.0.1\n"]),
    ("https-listen-port: 06443\n", &["https-listen-port: 6443\n"]),
    (
        "cluster-cidr: “10.44.0.0/16”\n",
        &["cluster-cidr: 10.44.0.0/16\n", "cluster-cidr: [10.44.0.0/16]\n"],
    ),
    ("disable: traefik servicelb\n", &["disable: [traefik, servicelb]\n"]),
    ("node-name: ${NAME}\n", &["node-name: pi-1\n"]),
    ("agent-token: “a-long-random-text-1”\n", &["agent-token: a-long-random-text-1\n"]),
    ("node-label: =x\n", &["node-label: a=x\n"]),
    ("node-label: node-role.kubernetes.io/worker=true\n", &[""]),
    ("node-label: model=Pi 4\n", &["node-label: model=Pi-4\n"]),
    ("node-taint: a=b\n", &["node-taint: a=b:NoSchedule\n"]),
    ("token: \"a-long-random\\n-text-1\"\n", &["token: \"a-long-random-text-1\"\n"]),
    ("disable: network-policy\n", &["disable-network-policy: true\n"]),
    ("disable: kube-proxy\n", &["disable-kube-proxy: true\n"]),
    ("disable: helm-controller\n", &["disable-helm-controller: true\n"]),
    ("disable: cloud-controller\n", &["disable-cloud-controller: true\n"]),
    ("disable: scheduler\n", &["disable-scheduler: true\n"]),
    ("disable: flannel\n", &["flannel-backend: none\n"]),
    ("disable: local-path\n", &["disable: local-storage\n"]),
    ("disable: svclb\n", &["disable: servicelb\n"]),
    ("disable: dns\n", &["disable: coredns\n"]),
    ("etcd-snapshot-name: .hidden\n", &["etcd-snapshot-name: daily\n", ""]),
    ("etcd-snapshot-schedule-cron: soon\n", &["etcd-snapshot-schedule-cron: \"0 */12 * * *\"\n"]),
    ("etcd-snapshot-dir: backups\n", &["etcd-snapshot-dir: /tmp\n"]),
    ("node-name: 1.2.3.4.5\n", &["node-name: pi-1\n"]),
    ("wal-linger: 2s\n", &["wal-linger: 700ms\n", "wal-linger: 250ms\n"]),
    ("etcd-s3: true\n", &[S3, ""]),
    ("etcd-s3-bucket: b\n", &[S3, ""]),
    (
        "etcd-s3: true\netcd-s3-bucket: b\netcd-s3-access-key: a\netcd-s3-secret-key: s\n\
         etcd-s3-config-secret: s3\n",
        &[S3, "etcd-s3: true\netcd-s3-config-secret: s3\n"],
    ),
    ("secrets-encryption: true\netcd-s3: true\netcd-s3-config-secret: s3\n", &[S3]),
    // Networks.
    ("node-ip: 192.0.2.77\n", &["node-ip: 127.0.0.1\n"]),
    (
        "cluster-cidr: 10.42.0.0/16,10.50.0.0/16\n",
        &["cluster-cidr: 10.42.0.0/16\n", "cluster-cidr: 10.50.0.0/16\n"],
    ),
    (
        "cluster-cidr: 10.42.0.0/16,fd00:42::/56\n",
        &[
            "node-ip: 127.0.0.1\ncluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112\n",
        ],
    ),
    (
        "cluster-cidr: 10.0.0.0/8\n",
        &[
            "cluster-cidr: 10.44.0.0/16\n",
            "node-ip: 127.0.0.1\ncluster-cidr: 10.0.0.0/8\nservice-cidr: 172.20.0.0/16\n",
        ],
    ),
    (
        "node-ip: 127.0.0.1\ncluster-cidr: fd00:42::/56,10.42.0.0/16\nservice-cidr: fd00:43::/112,10.43.0.0/16\n",
        &[
            "node-ip: 127.0.0.1\ncluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112\n",
        ],
    ),
    (
        "cluster-cidr: 10.42.0.0/26\n",
        &[
            "cluster-cidr: 10.42.0.0/16\n",
            "cluster-cidr: 10.42.0.0/26\nkube-controller-manager-arg: node-cidr-mask-size-ipv4=28\n",
        ],
    ),
    ("service-cidr: 10.43.0.0/30\n", &["service-cidr: 10.43.0.0/16\n"]),
    ("cluster-dns: 10.44.0.10\n", &[""]),
    (
        "cluster-dns: 10.43.0.10,10.43.0.11\n",
        &["cluster-dns: 10.43.0.10\n", "cluster-dns: 10.43.0.11\n"],
    ),
    // Keys that conflict.
    ("insecure-http: true\nclient-listen: 0.0.0.0:2379\n", &["client-listen: 0.0.0.0:2379\n"]),
    ("cluster-reset-restore-path: /x\n", &[""]),
    ("datastore-cafile: /x\n", &[""]),
    ("cluster-reset: true\n", &[""]),
    (
        "server: https://127.0.0.9:6443\n",
        &["", "server: https://127.0.0.9:6443\ntoken: a-long-random-text-1\n"],
    ),
    (
        "server: https://127.0.0.9:2379\ntoken: a-long-random-text-1\n",
        &[
            "server: https://127.0.0.9:6443\ntoken: a-long-random-text-1\n",
            "server: https://127.0.0.9\ntoken: a-long-random-text-1\n",
        ],
    ),
    (
        "server: https://127.0.0.9:6443\ntoken: a-long-random-text-1\ncluster-init: true\n",
        &[
            "server: https://127.0.0.9:6443\ntoken: a-long-random-text-1\n",
            "token: a-long-random-text-1\ncluster-init: true\n",
        ],
    ),
    (
        "node-ip: 127.0.0.9\nserver: https://127.0.0.9:6443\ntoken: a-long-random-text-1\n",
        &[
            "node-ip: 127.0.0.9\nserver: https://127.0.0.8:6443\ntoken: a-long-random-text-1\n",
            "node-ip: 127.0.0.9\ntoken: a-long-random-text-1\ncluster-init: true\n",
        ],
    ),
    ("datastore-endpoint: https://127.0.0.1:1\n", &[""]),
    // The token of a first start.
    (
        "cluster-init: true\ntoken: ${K3S_TOKEN}\n",
        &["cluster-init: true\n", "cluster-init: true\ntoken: a-long-random-text-1\n"],
    ),
    (
        "cluster-init: true\ntoken: a-long-“random”-text\n",
        &["cluster-init: true\ntoken: \"a-long-secret-text\"\n"],
    ),
    (
        "cluster-init: true\ntoken: a long random text\n",
        &["cluster-init: true\n", "cluster-init: true\ntoken: a-long-secret-text\n"],
    ),
    ("cluster-init: true\ntoken: SECRET\n", &["cluster-init: true\n"]),
    // Settings of etcd.
    ("etcd-arg: [snapshot-count=1]\n", &[""]),
    (
        "etcd-arg: [listen-client-urls=http://127.0.0.1:2379]\n",
        &["client-listen: 127.0.0.1:2379\n"],
    ),
    ("etcd-arg: [advertise-client-urls=http://127.0.0.1:2379]\n", &["node-ip: 127.0.0.1\n"]),
    ("etcd-arg: [listen-peer-urls=http://127.0.0.1:2380]\n", &["peer-listen: 127.0.0.1:2380\n"]),
    (
        "etcd-arg: [listen-metrics-urls=http://127.0.0.1:2381]\n",
        &["metrics-listen: 127.0.0.1:2381\n"],
    ),
    ("etcd-arg: [data-dir=/mnt/card]\n", &["db-dir: /mnt/card\n"]),
    ("etcd-arg: [name=pi-1]\n", &["node-name: pi-1\n"]),
    (
        "etcd-arg: [\"initial-cluster=pi-1=https://127.0.0.9:2380\"]\n",
        &["server: https://127.0.0.9:6443\ntoken: a-long-random-text-1\n"],
    ),
    (
        "etcd-arg: [initial-cluster-state=new]\n",
        &["cluster-init: true\n", "server: https://127.0.0.9:6443\ntoken: a-long-random-text-1\n"],
    ),
    (
        "etcd-arg: [initial-cluster-token=a-long-random-text-1]\n",
        &["token: a-long-random-text-1\n"],
    ),
    ("etcd-arg: [quota-backend-bytes=8GB]\n", &["etcd-arg: [quota-backend-bytes=8589934592]\n"]),
    (
        "etcd-arg: [quota-backend-bytes=much]\n",
        &["", "etcd-arg: [quota-backend-bytes=4294967296]\n"],
    ),
    ("etcd-arg: [max-txn-opps=200]\n", &["etcd-arg: [max-txn-ops=200]\n"]),
    ("etcd-arg: [zzz=1]\n", &[""]),
    ("etcd-arg: [max-request-bytes=10485760]\n", &["etcd-arg: [max-request-bytes=1572864]\n"]),
    (
        "etcd-arg: [heartbeat-interval=500, election-timeout=1000]\n",
        &["etcd-arg: [heartbeat-interval=500, election-timeout=2500]\n"],
    ),
];

/// Mistakes on a server that has a datastore.
const WITH_DATA: &[Edit] = &[
    ("etcd-arg: [force-new-cluster=true]\n", &["cluster-reset: true\n"]),
    ("server: https://127.0.0.9:6443\ncluster-reset: true\n", &["cluster-reset: true\n"]),
];
