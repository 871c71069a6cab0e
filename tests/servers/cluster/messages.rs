//! Tests of notifications and the heartbeat, against a receiver that hangs, fails and rate-limits.
//! The unit tests of `notify` cover which notification is due when.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use serde_json::Value;

use crate::security::worker_client;
use crate::support::cluster::Cluster;
use crate::support::events::{EventId, assert_logged, assert_mentions, contains_all};
use crate::support::machine::{CONFIGURATION, Machine, until};

const SECRET: &str = "s3cret-topic";

/// A response status that makes the receiver hang instead of responding.
const NO_RESPONSE: &str = "";

#[derive(Default)]
struct Inbox {
    /// The statuses for the next notifications. After these the receiver responds with 200.
    next_statuses: VecDeque<&'static str>,
    hanging: Vec<TcpStream>,
    /// The head and body of each notification that got a 200.
    taken: Vec<(String, String)>,
    heartbeats: usize,
}

struct Receiver {
    port: u16,
    inbox: Arc<Mutex<Inbox>>,
}

impl Receiver {
    fn new() -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let (port, inbox) = (listener.local_addr().unwrap().port(), Arc::<Mutex<Inbox>>::default());
        let shared = Arc::clone(&inbox);
        thread::spawn(move || listener.incoming().flatten().for_each(|one| answer(&shared, one)));
        Self { port, inbox }
    }

    fn lines(&self) -> String {
        let base = format!("http://127.0.0.1:{}", self.port);
        format!("notify-url: {base}/{SECRET}\nheartbeat-url: {base}/beat/{SECRET}\n")
    }

    fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap()
    }

    /// Returns the states that were delivered for a condition, in order.
    fn states(&self, condition: &str, board: Option<&str>) -> Vec<String> {
        let inbox = self.inbox();
        let all = inbox.taken.iter().map(|(_, body)| serde_json::from_str::<Value>(body).unwrap());
        let is_about_board = |one: &Value| match board {
            Some(name) => one["boards"].as_array().unwrap().contains(&name.into()),
            None => one["board"].is_null(),
        };
        let those = all.filter(|one| one["condition"] == condition && is_about_board(one));
        // A warning that becomes critical is delivered again.
        let mut expected: Vec<_> =
            those.map(|one| (one["state"].clone(), one["severity"].clone())).collect();
        expected.dedup_by(|next, before| next.0 == before.0 && next.1 != before.1);
        expected.iter().map(|(state, _)| state.as_str().unwrap().to_owned()).collect()
    }

    fn wait_for(&self, state: &str, condition: &str, board: Option<&str>) {
        until(&format!("{state} of {condition} on {board:?}"), || {
            self.states(condition, board).last().is_some_and(|last| last == state)
        });
    }
}

fn answer(inbox: &Mutex<Inbox>, mut caller: TcpStream) {
    let (mut reader, mut head) = (BufReader::new(&caller), String::new());
    while reader.read_line(&mut head).is_ok_and(|length| length > 2) {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    if !head.ends_with("\r\n\r\n") || reader.read_exact(&mut body).is_err() {
        return;
    }
    let mut inbox = inbox.lock().unwrap();
    let status = if head.starts_with(&format!("GET /beat/{SECRET} ")) {
        inbox.heartbeats += 1;
        "200 OK"
    } else if let Some(status) = inbox.next_statuses.pop_front() {
        status
    } else {
        inbox.taken.push((head, String::from_utf8(body).unwrap()));
        "200 OK"
    };
    if status == NO_RESPONSE {
        return inbox.hanging.push(caller);
    }
    // Some web servers echo the request path, which is a secret here.
    let length = SECRET.len();
    drop(write!(caller, "HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{SECRET}"));
}

/// Returns whether the test machine's own disk or clock causes a condition.
fn has_test_machine_condition(machine: &Machine) -> bool {
    let page = machine.get("/metrics");
    let alarms = page.lines().filter(|line| line.starts_with("k3s_server_condition{"));
    alarms.into_iter().any(|line| line.contains("\"card-") || line.contains("\"clock-"))
}

#[test]
fn surviving_servers_notify_each_begin_and_end_once() {
    let receiver = Receiver::new();
    let mut cluster = Cluster::of(3, &receiver.lines());
    until("a heartbeat", || {
        receiver.inbox().heartbeats > 0 || has_test_machine_condition(cluster.any())
    });

    // pi-1 bootstrapped the cluster, is its leader, and is the first server to send.
    receiver.inbox().next_statuses =
        [NO_RESPONSE, "429 Too Many\r\nretry-after: 1", "503 Away"].into();
    cluster.machines[0].kill();
    until("a notification hangs", || !receiver.inbox().hanging.is_empty());
    cluster.leader();
    cluster.serves("while the receiver hangs");
    let heartbeats = receiver.inbox().heartbeats;
    receiver.inbox().hanging.clear();
    receiver.wait_for("begin", "server-away", Some("pi-1"));
    let logs: String = cluster.machines.iter().map(Machine::log).collect();
    assert_logged(&logs, EventId::MessageUndelivered);

    cluster.machines[1].kill();
    receiver.wait_for("begin", "no-quorum", None);
    receiver.wait_for("begin", "server-away", Some("pi-2"));
    assert_eq!(receiver.inbox().heartbeats, heartbeats, "no heartbeat while a server is away");

    cluster.machines[0].start();
    cluster.machines[1].start();
    let expected =
        [("no-quorum", None), ("server-away", Some("pi-1")), ("server-away", Some("pi-2"))];
    for (condition, board) in expected {
        receiver.wait_for("end", condition, board);
    }
    for (condition, board) in expected {
        assert_eq!(receiver.states(condition, board), ["begin", "end"], "{condition} {board:?}");
    }
    for machine in &cluster.machines {
        let shown = [machine.run(&["config", "show"]), machine.get("/"), machine.log()].concat();
        assert!(!shown.contains(SECRET), "{shown}");
    }
}

#[test]
fn server_that_restarts_alone_notifies_the_lost_quorum() {
    let receiver = Receiver::new();
    let mut cluster = Cluster::of(2, "");
    cluster.machines[0].set(&receiver.lines());
    let output = cluster.machines[0].run(&["notify", "test"]);
    assert!(output.lines().any(|line| contains_all(line, &["pi-1", "notify-url"])), "{output}");
    cluster.machines.iter_mut().for_each(Machine::kill);

    cluster.machines[0].start();
    receiver.wait_for("begin", "no-quorum", None);

    cluster.machines[1].start();
    receiver.wait_for("end", "no-quorum", None);
    cluster.machines[0].wait_for_with(EventId::MessagesUneven, &["pi-2"]);
}

#[test]
fn notify_test_delivers_or_reports_the_failure() {
    let (receiver, machine) = (Receiver::new(), Machine::configured("pi-1", ""));
    let (status, output) = machine.command(&["notify", "test"]);
    assert!(status == CONFIGURATION && output.contains("notify-url: https"), "{output}");

    machine.set(&format!("{}notify-format: ntfy\n", receiver.lines()));
    receiver.inbox().next_statuses = ["404 Not Found"].into();
    let (status, output) = machine.command(&["notify", "test"]);
    assert!(status == 1 && contains_all(&output, &["notify-url", "404"]), "{output}");
    assert!(output.contains("fix: ") && !output.contains(SECRET), "{output}");

    let output = machine.run(&["notify", "test"]);
    assert_mentions(&output, &["notify-url", "ntfy", "heartbeat-url"]);
    assert!(0 < receiver.inbox().heartbeats);
    let (head, body) = receiver.inbox().taken.pop().unwrap();
    assert!(
        head.starts_with(&format!("POST /{SECRET} "))
            && head.lines().any(|line| line.starts_with("title: ") && line.contains("pi-1"))
    );
    assert!(body.contains("pi-1") && !body.starts_with('{'), "expected plain text: {body}");
}

#[test]
fn each_board_that_joins_after_the_first_day_is_notified_once() {
    let receiver = Receiver::new();
    let mut cluster = Cluster::of(1, &receiver.lines());
    worker_client::register(cluster.any(), "early");
    cluster.any().put("/k3s-server/joins", r#"{"established":1}"#);

    worker_client::register(cluster.any(), "late");
    cluster.add();
    let joining = cluster.machines[1].joining(&cluster.machines[0]);
    cluster.machines[1].configure(&(joining + &receiver.lines()));
    cluster.machines[1].up();

    for board in ["late", "pi-2"] {
        until(board, || !receiver.states("board-joined", Some(board)).is_empty());
    }
    for (board, count) in [("pi-1", 0), ("early", 0), ("late", 1), ("pi-2", 1)] {
        assert_eq!(receiver.states("board-joined", Some(board)).len(), count, "{board}");
    }
}
