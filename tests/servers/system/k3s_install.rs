//! Tests of `k3s-server k3s install`, from files and from a web server on the host's loopback.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc;
use std::thread;

use nix::sched::{CloneFlags, setns};
use sha2::{Digest as _, Sha256};

use super::fake::release as k3s;
use super::host::{Host, until};
use super::k3s::{K3S, TOKEN, property};
use super::lab::Lab;
use super::scenario::CONFIG;
use crate::support::events::assert_mentions;
use crate::support::fixes::expect_fix;
use crate::system::upgrading::repository::Repository;
use k3s_server::k3s::release::{Architecture, TESTED};
use k3s_server::systemctl::HANDOVER;

const NEXT: &str = "v1.37.1+k3s1";

fn checksum(text: &str) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn install(host: &Host, arguments: &[&str]) -> String {
    host.run(&[&["k3s-server", "k3s", "install"], arguments].concat())
}

/// Installs K3s, and checks that it runs when the command returns.
fn install_and_start(host: &Host, arguments: &[&str]) {
    let output = install(host, arguments);
    assert_eq!(property(host, K3S, "ActiveState"), "active", "{output}");
}

/// Runs an installation that must succeed without replacing the binary.
fn install_again(host: &Host, arguments: &[&str]) -> String {
    let binary = || host.shell("stat -c '%i %y' /usr/local/bin/k3s");
    let (before, output) = (binary(), install(host, arguments));
    assert_eq!(binary(), before, "{output}");
    output
}

/// Returns the output of an installation that must fail without changing /usr/local/bin.
fn refused(host: &Host, arguments: &[&str]) -> String {
    let programs = || host.shell("ls -Al --full-time /usr/local/bin");
    let before = programs();
    let (status, output) = host.command(&[&["k3s-server", "k3s", "install"], arguments].concat());
    assert_eq!(status, 1, "{output}");
    assert_eq!(programs(), before, "{output}");
    output
}

/// Serves complete HTTP responses by path, and returns the server's URL.
fn serve(host: &Host, answers: BTreeMap<String, String>) -> String {
    let network = File::open(format!("/proc/{}/ns/net", host.parts.network)).unwrap();
    let (sender, address) = mpsc::channel();
    thread::spawn(move || {
        setns(network, CloneFlags::CLONE_NEWNET).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        sender.send(listener.local_addr().unwrap()).unwrap();
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let answer = answers.get(head[0].split(' ').nth(1).unwrap());
            let answer = answer.map_or("404 Not Found\r\n\r\n", String::as_str);
            let answer = answer.replacen("\r\n", "\r\nConnection: close\r\n", 1);
            let _ = stream.write_all(format!("HTTP/1.1 {answer}").as_bytes());
        }
    });
    format!("http://{}", address.recv().unwrap())
}

fn whole(body: &str) -> String {
    format!("200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn download_must_be_complete_and_match_its_checksum() {
    let lab = Lab::boot(1);
    let (host, own) = (&lab.hosts[0], Architecture::own().unwrap());
    let path = |version: &str, file: &str| format!("/{}/{file}", version.replace('+', "%2B"));
    let list = format!("sha256sum-{}.txt", own.name);
    let line = |program: &str| whole(&format!("{}  {}\n", checksum(program), own.file));
    let (tested, forged) = (TESTED.to_string(), "#!/bin/sh\ntouch /run/executed\n");
    let cut = "v1.37.0+k3s1";
    let mut half = whole(&k3s(cut));
    half.truncate(half.len() - k3s(cut).len() / 2);
    let answers = BTreeMap::from([
        (path(&tested, &list), line(&k3s(&tested))),
        (path(&tested, own.file), whole(forged)),
        (path(cut, &list), line(&k3s(cut))),
        (path(cut, own.file), half),
        (path(NEXT, &list), line(&k3s(NEXT))),
        (path(NEXT, own.file), "302 Found\r\nLocation: /asset\r\nContent-Length: 0\r\n\r\n".into()),
        ("/asset".to_owned(), whole(&k3s(NEXT))),
    ]);
    let mirror = serve(host, answers).replace("://", "://user:a-password@");
    let from = |more: &[&'static str]| [&["--mirror", mirror.as_str()], more].concat();

    // The mirror has no channel, and its copy of the tested release is damaged.
    let output = refused(host, &from(&[]));
    assert_mentions(&output, &[&checksum(&k3s(&tested)), &checksum(forged)]);
    assert!(!output.contains("a-password"), "{output}");
    host.shell("test ! -e /run/executed");
    assert!(refused(host, &from(&["--version", "v1.99.0+k3s1"])).contains("404"));
    let output = refused(host, &from(&["--version", cut]));
    assert!(!output.contains(&checksum(&k3s(cut))), "expected a download error: {output}");
    expect_fix(&output, &["--file"]);
    host.write("/root/k3s", k3s(cut));
    install(host, &["--file", "/root/k3s"]);

    let output = install(host, &from(&["--version", NEXT]));
    // The replaced version, and the first steps on a board without a configuration.
    assert_mentions(&output, &[cut, "cluster-servers"]);
    assert!(host.run(&["kubectl", "--version"]).contains(NEXT));
    host.shell("sha256sum --check /usr/local/lib/k3s-server/k3s.sha256");
    for again in [from(&[]), from(&["--version", NEXT])] {
        assert_mentions(&install_again(host, &again), &[NEXT]);
    }
}

#[test]
fn install_replaces_a_foreign_binary_only_with_replace() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    for (name, version) in [("old", "v1.35.2+k3s1"), ("now", "v1.36.3+k3s1"), ("next", NEXT)] {
        host.write(&format!("/root/{name}"), k3s(version));
    }
    host.write("/root/page", "<html>Not Found</html>\n");
    host.write("/root/installer", "#!/bin/sh\n# INSTALL_K3S_VERSION\ntouch /run/executed\n");
    host.write("/root/riscv", [b"\x7fELF".as_slice(), &[0; 14], &[243, 0]].concat());
    let zeros = "0".repeat(64);
    let mut reasons = std::collections::BTreeSet::new();
    for (arguments, data) in [
        (&["--file", "/root/page"][..], &["--version"][..]),
        (&["--file", "/root/installer"], &[]),
        (&["--file", "/root/riscv"], &[]),
        (&["--file", "/root/none"], &["os error 2"]),
        (&["--file", "/root/now", "--version", NEXT], &["v1.36.3+k3s1", NEXT]),
        (&["--file", "/root/now", "--sha256", &zeros], &[zeros.as_str()]),
    ] {
        let output = refused(host, arguments);
        assert_mentions(&output, &[&[arguments[1]], data].concat());
        assert!(
            reasons.insert(output.replace(arguments[1], "")),
            "the same reason twice: {output}"
        );
    }
    host.shell("test ! -e /run/executed");
    let as_user = "setpriv --reuid=65534 k3s-server k3s install --file /etc/hostname";
    let (_, output) = host.command(&["sh", "-c", as_user]);
    expect_fix(&output, &["sudo k3s-server k3s install"]);

    // A K3s and a crictl that the operator installed, and the remains of an interrupted
    // installation.
    host.shell("install /root/old /usr/local/bin/k3s && install /bin/true /usr/bin/crictl");
    let output = refused(host, &["--file", "/root/now"]);
    assert_mentions(&output, &["/usr/local/bin/k3s", "v1.35.2+k3s1"]);
    expect_fix(&output, &["--replace"]);
    host.write("/usr/local/bin/.k3s.new", "half");
    host.write(CONFIG, "cluster-init: yes please\n");
    let replace = ["k3s-server", "k3s", "install", "--file", "/root/now", "--replace"];
    let (status, output) = host.command(&replace);
    assert!(status == 1 && output.contains("crictl"), "{output}");
    expect_fix(&output, &["journalctl -b -u k3s-server.service"]);
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.run(&replace);
    assert_eq!(host.shell("ls -A /usr/local/bin"), "ctr\nk3s\nkubectl\n");
    assert_eq!(property(host, K3S, "ActiveState"), "active");

    host.shell("mv /usr/local/bin/k3s /root/moved");
    let page = host.run(&["k3s-server", "status"]);
    let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_mentions(&page, &["k3s-server k3s install"]);
    install_and_start(host, &["--file", "/root/moved"]);

    let first = property(host, K3S, "MainPID");
    install_again(host, &["--file", "/root/now"]);
    let output = refused(host, &["--file", "/root/old"]);
    expect_fix(&output, &["--version", "--replace"]);
    assert_eq!(property(host, K3S, "MainPID"), first);
    install_and_start(host, &["--file", "/root/next"]);
    assert_ne!(property(host, K3S, "MainPID"), first);
    install_and_start(host, &["--file", "/root/old", "--replace"]);
}

/// A handover that started K3s would cancel the stop job that the installation waits for.
#[test]
fn program_is_replaced_while_a_handover_is_under_way() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.write("/root/now", k3s("v1.36.3+k3s1"));
    host.write("/root/next", k3s(NEXT));
    install_and_start(host, &["--file", "/root/now"]);

    // The next handover continues when K3s begins to stop, and that stop is slow.
    let held = "ExecStartPre=+/bin/sh -c 'until [ -e /run/stopping ]; do sleep 0.1; done'";
    let slow = "ExecStop=/bin/sh -c 'touch /run/stopping; sleep 5'";
    for (unit, line) in [(HANDOVER, held), (K3S, slow)] {
        host.write(&format!("/etc/systemd/system/{unit}.d/t.conf"), format!("[Service]\n{line}\n"));
    }
    host.shell("systemctl daemon-reload");
    until("a handover waits", || {
        install_and_start(host, &["--file", "/root/now"]);
        property(host, HANDOVER, "SubState") == "start-pre"
    });
    let first = property(host, K3S, "MainPID");
    install_and_start(host, &["--file", "/root/next"]);
    assert_ne!(property(host, K3S, "MainPID"), first);
}

#[test]
fn new_board_gets_stable_or_else_what_an_older_mirror_has() {
    const PATCH: &str = "v1.36.9+k3s1";
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    let mirror = Repository::unknown_to(&lab.hosts);
    let tested = TESTED.to_string();
    for release in [&tested, PATCH, NEXT] {
        mirror.release(release, &k3s(release));
    }
    let installs = |release: &str, channel: &str| {
        host.shell("rm -f /usr/local/bin/k3s");
        let output = install(host, &["--mirror", &mirror.url]);
        let reason = output.lines().rfind(|line| line.starts_with("taking")).unwrap_or_default();
        assert_mentions(reason, &[release, channel]);
        assert!(host.run(&["k3s", "--version"]).contains(release), "{output}");
    };

    installs(&tested, "tested");
    mirror.put(&format!("channels/{}", TESTED.channel()), PATCH);
    installs(PATCH, "channel");
    mirror.put("channels/stable", "v1.99.0+k3s1");
    installs(PATCH, "channel");
    mirror.put("channels/stable", NEXT);
    // An installed K3s keeps its version.
    assert_mentions(&install_again(host, &["--mirror", &mirror.url]), &[PATCH]);
    assert_mentions(&install_again(host, &["--mirror", &mirror.url, "--replace"]), &[PATCH]);
    installs(NEXT, "stable");

    // The board is not bound to that release when it joins.
    host.shell("test ! -e /usr/local/lib/k3s-server/k3s.requested");
}

#[test]
fn image_names_the_same_tested_release_as_the_command() {
    let script = fs::read_to_string(super::layout::root().join("image/k3s")).unwrap();
    assert!(script.contains(&format!("\nTESTED={TESTED}\n")));
}

#[test]
fn k3s_gets_the_proxy_of_its_installation_and_goes_without_the_volumes() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    let uninstall =
        |more: &[&str]| host.command(&[&["k3s-server", "k3s", "uninstall"], more].concat());
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.write("/usr/local/bin/k3s", k3s(NEXT));
    let (status, output) = uninstall(&[]);
    assert!(status == 1 && output.contains("k3s-uninstall.sh"), "{output}");
    host.shell("mv /usr/local/bin/k3s /root");

    host.shell("https_proxy=http://10.88.0.9:3128 k3s-server k3s install --file /root/k3s");
    let variables = host.shell(&format!("cat /proc/{}/environ", property(host, K3S, "MainPID")));
    assert!(variables.contains("HTTPS_PROXY=http://10.88.0.9:3128\0"), "{variables}");

    let (volume, mounted) =
        ("/var/lib/rancher/k3s/storage/pvc-1", "/var/lib/kubelet/pods/1/volume");
    host.write(&format!("{volume}/photo"), "kept");
    host.shell(&format!("mkdir -p {mounted} && mount --bind {volume} {mounted}"));
    let (status, output) = uninstall(&[]);
    assert!(status == 0 && output.contains("/var/lib/rancher/k3s/storage"), "{output}");
    assert_eq!(host.shell(&format!("cat {volume}/photo; ls /usr/local/bin")), "kept");
    assert_eq!((property(host, K3S, "MainPID"), host.is_active()), ("0".to_owned(), true));
    assert_eq!(uninstall(&[]).0, 1, "K3s is not installed any more");

    install_and_start(host, &["--file", "/root/k3s"]);
    assert_eq!(uninstall(&["--delete-volumes"]).0, 0);
    host.shell(&format!("test ! -e {volume}"));

    // The operator reads the question for longer than a silent connection would last.
    install_and_start(host, &["--file", "/root/k3s"]);
    host.write(&format!("{volume}/photo"), "deleted");
    host.shell(&format!(
        "{{ until grep -qs y/N /root/screen; do sleep 0.2; done; sleep 13; echo y; }} |
             script --quiet --return --command 'k3s-server k3s uninstall' /dev/null >/root/screen
         test ! -e {volume}"
    ));
}
