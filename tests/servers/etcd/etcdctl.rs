//! Tests the server with `etcdctl` over TLS, in Debian's version 3.4 and the newest available
//! version.

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::etcd::{Etcd, Release};
use crate::support::events::assert_mentions;
use crate::support::{Endpoint, Options, Subject};

/// The time after which a silent process counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `test` with the oldest and the newest client, each against a new server.
fn with_each_client(test: impl Fn(&Client)) {
    let releases = Release::all();
    let (oldest, newest) = (&releases[0], &releases[releases.len() - 1]);
    let mut chosen = vec![oldest];
    if oldest != newest {
        chosen.push(newest);
    }
    for release in chosen {
        let subject = Subject::start(&Options { tls: true, ..Default::default() });
        println!("etcdctl {}", release.version());
        test(&Client { release: release.clone(), endpoint: subject.endpoint().clone() });
    }
}

/// One version of `etcdctl`, pointed at one server.
struct Client {
    release: Release,
    endpoint: Endpoint,
}

impl Client {
    fn command(&self, arguments: &str) -> Command {
        let mut command = self.release.etcdctl(&self.endpoint);
        command.args(arguments.split_whitespace());
        if let Some(tls) = &self.endpoint.tls {
            // `check datascale` reads the metrics page with a client that trusts only the host's
            // CAs.
            command.env("SSL_CERT_FILE", &tls.ca);
        }
        command
    }

    /// Returns the output of a command that must succeed.
    fn run(&self, arguments: &str) -> String {
        let (ok, output) = self.attempt(arguments, "");
        assert!(ok, "etcdctl {arguments}: {output}");
        output
    }

    /// Returns the output of a command that must fail.
    fn fail(&self, arguments: &str) -> String {
        let (ok, output) = self.attempt(arguments, "");
        assert!(!ok, "etcdctl {arguments} was expected to fail: {output}");
        output
    }

    fn attempt(&self, arguments: &str, input: &str) -> (bool, String) {
        let mut child = self
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let mut printed = String::from_utf8_lossy(&output.stdout).into_owned();
        printed.push_str(&String::from_utf8_lossy(&output.stderr));
        (output.status.success(), printed)
    }

    fn json(&self, arguments: &str) -> serde_json::Value {
        serde_json::from_str(&self.run(&format!("{arguments} -w json"))).unwrap()
    }

    /// Starts a command that keeps running.
    fn start(&self, arguments: &str) -> Running {
        let mut child =
            self.command(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let printed = BufReader::new(child.stdout.take().unwrap()).lines();
        let (sender, lines) = mpsc::channel();
        // The thread ends when the child exits or the receiver is dropped.
        thread::spawn(move || printed.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Running { child, lines }
    }

    fn revision(&self) -> i64 {
        self.json("get revision")["header"]["revision"].as_i64().unwrap()
    }
}

/// A running `etcdctl`.
struct Running {
    child: Child,
    lines: Receiver<String>,
}

impl Running {
    /// Returns the next line of its output.
    fn line(&mut self) -> String {
        let line = self.lines.recv_timeout(HANG_TIMEOUT).expect("a line from etcdctl");
        line.trim_end().to_owned()
    }

    /// Stops the command with SIGTERM. SIGINT would be ignored when the tests run in a shell's
    /// background.
    fn end(mut self) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap());
        kill(pid, Signal::SIGTERM).unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn put_get_del_and_txn() {
    with_each_client(|client| {
        assert_eq!(client.run("put a 1"), "OK\n");
        client.run("put a 2");
        client.run("put b 3");
        assert_eq!(client.run("get a"), "a\n2\n");
        assert_eq!(client.run("get a --rev=2 --print-value-only"), "1\n");
        assert_eq!(client.run("get --from-key a --keys-only"), "a\n\nb\n\n");
        assert_eq!(client.run("get a c --limit=1 --sort-by=KEY --order=DESCEND"), "b\n3\n");
        assert_eq!(client.run("get --prefix x"), "");
        assert_eq!(client.run("put a 4 --prev-kv"), "OK\na\n2\n");
        let txn = "value(\"a\") = \"4\"\n\nput c yes\nget c\n\nput c no\n\n";
        assert_eq!(client.attempt("txn", txn), (true, "SUCCESS\n\nOK\n\nc\nyes\n".to_owned()));
        let txn = "mod(\"a\") > \"100\"\n\nput c yes\n\nget a\n\n";
        assert_eq!(client.attempt("txn", txn), (true, "FAILURE\n\na\n4\n".to_owned()));
        assert_eq!(client.run("del --from-key --prev-kv b"), "2\nb\n3\nc\nyes\n");
        assert_eq!(client.run("del nothing"), "0\n");
        assert!(client.fail("put a x --lease=abc").contains("requested lease not found"));
        assert!(client.fail("get a --rev=1000").contains("future revision"));
    });
}

#[test]
fn watch_delivers_old_and_new_events() {
    with_each_client(|client| {
        client.run("put w/1 old");
        let mut watch = client.start("watch --prefix w/ --rev=2 --prev-kv");
        assert_eq!([watch.line(), watch.line(), watch.line()], ["PUT", "w/1", "old"]);
        client.run("put w/1 new");
        let lines: Vec<_> = (0..5).map(|_| watch.line()).collect();
        assert_eq!(lines, ["PUT", "w/1", "old", "w/1", "new"]);
        client.run("del w/1");
        assert_eq!(watch.line(), "DELETE");
        watch.end();
        client.run("compaction 3");
        let mut late = client.command("watch w/1 --rev=2").stderr(Stdio::piped()).spawn().unwrap();
        let mut output = String::new();
        BufReader::new(late.stderr.take().unwrap()).read_line(&mut output).unwrap();
        assert!(output.contains("compacted"), "{output}");
        let _ = late.kill();
        late.wait().unwrap();
    });
}

#[test]
fn leases_are_granted_kept_alive_listed_and_revoked() {
    with_each_client(|client| {
        let output = client.run("lease grant 60");
        let id = output.split_whitespace().nth(1).unwrap();
        assert_eq!(output, format!("lease {id} granted with TTL(60s)\n"));
        client.run(&format!("put leased 1 --lease={id}"));
        let mut alive = client.start(&format!("lease keep-alive {id}"));
        assert_eq!(alive.line(), format!("lease {id} keepalived with TTL(60)"));
        alive.end();
        let output = client.run(&format!("lease timetolive {id} --keys"));
        assert!(output.contains("granted with TTL(60s), remaining("), "{output}");
        assert!(output.contains("attached keys([leased])"), "{output}");
        assert!(client.run("lease list").contains(id));
        assert_eq!(client.run(&format!("lease revoke {id}")), format!("lease {id} revoked\n"));
        assert_eq!(client.run("get leased"), "");
        let output = client.run(&format!("lease timetolive {id}"));
        assert!(output.contains("already expired"), "{output}");
        assert!(client.fail(&format!("lease revoke {id}")).contains("lease not found"));
    });
}

#[test]
fn expired_lease_deletes_its_keys() {
    with_each_client(|client| {
        let mut watch = client.start("watch short --rev=1");
        // On a busy machine a short lease may expire before the second client has started.
        let leased = [2, 8, 32].into_iter().find_map(|ttl| {
            // Take the time before the request, because the lease begins when the server grants it.
            let requested_at = std::time::Instant::now();
            let output = client.run(&format!("lease grant {ttl}"));
            let id = output.split_whitespace().nth(1).unwrap();
            let (is_put, output) = client.attempt(&format!("put short 1 --lease={id}"), "");
            let end = requested_at + Duration::from_secs(ttl);
            assert!(is_put || end <= std::time::Instant::now(), "{output}");
            is_put.then_some(end)
        });
        let end = leased.expect("a put with a lease");
        // etcdctl prints an empty line for the missing value of a delete.
        let lines: Vec<_> = (0..4).map(|_| watch.line()).collect();
        assert_eq!(lines, ["PUT", "short", "1", "DELETE"]);
        assert!(end <= std::time::Instant::now(), "expired early");
    });
}

#[test]
fn compaction_and_defragmentation() {
    with_each_client(|client| {
        for n in 0..5 {
            client.run(&format!("put a {n}"));
        }
        assert_eq!(client.run("compaction 4 --physical"), "compacted revision 4\n");
        assert!(client.fail("get a --rev=3").contains("has been compacted"));
        assert_eq!(client.run("get a --rev=4 --print-value-only"), "2\n");
        assert!(client.fail("compaction 4").contains("has been compacted"));
        assert!(client.fail("compaction 100").contains("future revision"));
        assert!(client.run("defrag").contains("Finished defragmenting"));
        assert_eq!(client.run("get a --print-value-only"), "4\n");
    });
}

#[test]
fn endpoint_and_member_answers() {
    with_each_client(|client| {
        client.run("put a 1");
        let (ok, output) = client.attempt("endpoint health", "");
        assert!(ok && output.contains("is healthy: successfully committed proposal"), "{output}");
        let status = client.json("endpoint status");
        let status = &status[0]["Status"];
        let member = status["header"]["member_id"].as_u64().unwrap();
        assert_eq!(status["leader"].as_u64(), Some(member));
        assert_eq!(status["header"]["revision"], 2);
        assert!(status["version"].as_str().unwrap().starts_with("3."));
        assert!(0 < status["dbSize"].as_u64().unwrap());
        let hash = client.json("endpoint hashkv");
        assert!(hash[0]["HashKV"]["hash"].as_u64().is_some());
        let members = client.json("member list");
        assert_eq!(members["members"].as_array().unwrap().len(), 1);
        assert_eq!(members["members"][0]["ID"].as_u64(), Some(member));
        let urls = members["members"][0]["clientURLs"][0].as_str().unwrap();
        assert_eq!(urls, client.endpoint.url());
        assert!(client.fail("member remove 1234").contains("member not found"));
        assert!(client.fail("move-leader 1234").contains("bad leader transferee"));
        let refused = client.fail("member add pi-4 --peer-urls=https://127.0.0.1:1");
        assert_mentions(&refused, &["`server`", "`token`"]);
    });
}

#[test]
fn alarms_are_listed_and_disarmed() {
    with_each_client(|client| {
        assert_eq!(client.run("alarm list"), "");
        assert_eq!(client.run("alarm disarm"), "");
    });
}

#[test]
fn auth_stays_off_without_a_root_user() {
    with_each_client(|client| {
        assert!(client.fail("auth enable").contains("root user does not exist"));
        client.run("put a 1");
    });
}

#[test]
fn lock_and_elect() {
    with_each_client(|client| {
        let mut first = client.start("lock printer");
        let key = first.line();
        assert!(key.starts_with("printer/"), "{key}");
        // The second client waits until the first one releases the lock.
        let mut second = client.start("lock printer");
        let mut waiting = client.start("watch --prefix printer --rev=1");
        // Once the second client has queued, the history contains the creation of both keys.
        for _ in 0..6 {
            waiting.line();
        }
        assert_eq!(client.json("get --prefix printer")["count"], 2);
        first.end();
        assert!(second.line().starts_with("printer/"));
        second.end();
        let mut leader = client.start("elect boss me");
        assert!(leader.line().starts_with("boss/"));
        assert_eq!(leader.line(), "me");
        let mut observer = client.start("elect --listen boss");
        assert!(observer.line().starts_with("boss/"));
        assert_eq!(observer.line(), "me");
        leader.end();
    });
}

/// Only the newest client is used, because the smallest load takes a minute.
#[test]
fn check_perf_runs_to_its_end() {
    let release = Release::newest();
    let subject = Subject::start(&Options { tls: true, ..Default::default() });
    let client = Client { release, endpoint: subject.endpoint().clone() };
    // The result depends on the speed of the machine, so it is only printed.
    let (_, output) = client.attempt("check perf --load=s --auto-compact --auto-defrag", "");
    println!("{output}");
    assert!(output.contains("Throughput") && output.contains("Slowest request"), "{output}");
    assert_eq!(client.run("get --prefix /etcdctl-check-perf/ --limit=1"), "");
}

/// `check datascale` reads the server's memory use from `/metrics` on the client port.
#[test]
fn check_datascale_reports_memory_use() {
    let release = Release::newest();
    let subject = Subject::start(&Options { tls: true, ..Default::default() });
    let client = Client { release, endpoint: subject.endpoint().clone() };
    let output = client.run("check datascale --load=s --auto-compact --auto-defrag");
    assert!(output.contains("PASS: Approximate system memory used"), "{output}");
    assert_eq!(client.run("get --prefix /etcdctl-check-datascale/ --limit=1"), "");
}

/// etcd serves these pages on the client port for load balancers, scripts and scrape jobs.
#[test]
fn client_port_has_the_pages_for_metrics_and_health() {
    let subject = Subject::start(&Options { tls: true, ..Default::default() });
    let page = |path: &str, with_certificate: bool| {
        let endpoint = subject.endpoint();
        let tls = endpoint.tls.as_ref().unwrap();
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--max-time", "20", "--write-out", "\n%{http_code}", "--cacert"]);
        curl.arg(&tls.ca).arg(format!("{}{path}", endpoint.url()));
        if with_certificate {
            curl.arg("--cert").arg(&tls.certificate).arg("--key").arg(&tls.key);
        }
        String::from_utf8(curl.output().expect("curl").stdout).unwrap()
    };
    for (path, output) in [
        ("/health", r#"{"health":"true","reason":""}"#),
        ("/livez", "ok"),
        ("/readyz?verbose", "[+]linearizable_read ok"),
        ("/version", r#""etcdserver":"3."#),
        ("/metrics", "\nprocess_resident_memory_bytes "),
    ] {
        let page = page(path, true);
        assert!(page.contains(output) && page.ends_with("\n200"), "{path}: {page}");
    }
    assert!(page("/nothing", true).ends_with("404 page not found\n\n404"));
    assert_eq!(page("/metrics", false), "\n000", "no certificate, no answer");
}

#[test]
fn a_backup_restores_into_a_real_etcd() {
    with_each_client(|client| {
        let mut keys = String::new();
        for n in 0..60 {
            client.run(&format!("put k/{n:02} value-{n}"));
            // Writing to a string cannot fail.
            let _ = write!(keys, "k/{n:02}\nvalue-{n}\n");
        }
        client.run("put gone 1");
        client.run("del gone");
        client.run("compaction 30");
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup.db");
        client.run(&format!("snapshot save {}", file.display()));
        let revision = client.revision();
        restore(&client.release, &file, dir, |restored| {
            let restored =
                Client { release: client.release.clone(), endpoint: restored.endpoint().clone() };
            assert_eq!(restored.run("get --prefix k/"), keys);
            assert_eq!(restored.revision(), revision);
            assert!(restored.fail("get k/00 --rev=29").contains("has been compacted"));
            assert_eq!(restored.run("get gone"), "");
        });
    });
}

/// Restores with etcd's tool and starts a real etcd on the result.
fn restore(release: &Release, file: &Path, dir: tempfile::TempDir, check: impl Fn(&Etcd)) {
    let status = release.etcdutl().args(["snapshot", "status"]).arg(file).output().unwrap();
    assert!(status.status.success(), "{}", String::from_utf8_lossy(&status.stderr));
    let data = dir.path().join("restored");
    let output = release
        .etcdutl()
        .args(["snapshot", "restore", "--name=default"])
        .args(["--initial-cluster=default=http://127.0.0.1:1"])
        .args(["--initial-advertise-peer-urls=http://127.0.0.1:1", "--data-dir"])
        .arg(&data)
        .arg(file)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(fs::exists(&data).unwrap());
    check(&Etcd::start_in(release, &Options::default(), dir, &data, "default"));
}

#[test]
fn client_without_a_certificate_is_refused() {
    with_each_client(|client| {
        let mut endpoint = client.endpoint.clone();
        let tls = endpoint.tls.take().expect("a server with TLS");
        let mut command = client.release.etcdctl(&endpoint);
        command.arg(format!("--endpoints={}", client.endpoint.url()));
        command.arg(format!("--cacert={}", tls.ca.display()));
        command.args(["--command-timeout=2s", "--dial-timeout=2s", "get", "a"]);
        assert!(!command.output().unwrap().status.success());
        client.run("get a");
    });
}
