//! Messages to the owner, and the heartbeat, against a receiver that hangs, refuses and asks for a
//! pause. What is due when is the business of the unit tests of `notify`.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::events::{EventId, assert_logged, assert_mentions, contains_all};
use crate::support::machine::{CONFIGURATION, Machine, until};

const SECRET: &str = "s3cret-topic";

/// Stands for no answer at all.
const HANGS: &str = "";

#[derive(Default)]
struct Mail {
    /// For the next messages; after these 200.
    answers: VecDeque<&'static str>,
    hanging: Vec<TcpStream>,
    /// Head and body of each message that was answered with 200.
    taken: Vec<(String, String)>,
    heartbeats: usize,
}

struct Receiver {
    port: u16,
    mail: Arc<Mutex<Mail>>,
}

impl Receiver {
    fn new() -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let (port, mail) = (listener.local_addr().unwrap().port(), Arc::<Mutex<Mail>>::default());
        let shared = Arc::clone(&mail);
        thread::spawn(move || listener.incoming().flatten().for_each(|one| answer(&shared, one)));
        Self { port, mail }
    }

    fn lines(&self) -> String {
        let base = format!("http://127.0.0.1:{}", self.port);
        format!("notify-url: {base}/{SECRET}\nheartbeat-url: {base}/beat/{SECRET}\n")
    }

    fn mail(&self) -> MutexGuard<'_, Mail> {
        self.mail.lock().unwrap()
    }

    /// The states that were told of a condition, in order.
    fn states(&self, condition: &str, board: Option<&str>) -> Vec<String> {
        let mail = self.mail();
        let all = mail.taken.iter().map(|(_, body)| serde_json::from_str::<Value>(body).unwrap());
        let those =
            all.filter(|one| one["condition"] == condition && one["board"].as_str() == board);
        // A warning that becomes critical is told again.
        let mut told: Vec<_> =
            those.map(|one| (one["state"].clone(), one["severity"].clone())).collect();
        told.dedup_by(|next, before| next.0 == before.0 && next.1 != before.1);
        told.iter().map(|(state, _)| state.as_str().unwrap().to_owned()).collect()
    }

    fn hears(&self, state: &str, condition: &str, board: Option<&str>) {
        until(&format!("{state} of {condition} on {board:?}"), || {
            self.states(condition, board).last().is_some_and(|last| last == state)
        });
    }
}

fn answer(mail: &Mutex<Mail>, mut caller: TcpStream) {
    let (mut reader, mut head) = (BufReader::new(&caller), String::new());
    while reader.read_line(&mut head).is_ok_and(|length| length > 2) {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    if !head.ends_with("\r\n\r\n") || reader.read_exact(&mut body).is_err() {
        return;
    }
    let mut mail = mail.lock().unwrap();
    let status = if head.starts_with(&format!("GET /beat/{SECRET} ")) {
        mail.heartbeats += 1;
        "200 OK"
    } else if let Some(status) = mail.answers.pop_front() {
        status
    } else {
        mail.taken.push((head, String::from_utf8(body).unwrap()));
        "200 OK"
    };
    if status == HANGS {
        return mail.hanging.push(caller);
    }
    // As some web servers do, it repeats the path.
    let length = SECRET.len();
    drop(write!(caller, "HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{SECRET}"));
}

/// The test's own disk or clock may be a reason for an alarm.
fn blames_this_machine(machine: &Machine) -> bool {
    let page = machine.get("/metrics");
    let alarms = page.lines().filter(|line| line.starts_with("k3s_server_condition{"));
    alarms.into_iter().any(|line| line.contains("\"card-") || line.contains("\"clock-"))
}

#[test]
fn each_begin_and_end_is_told_once_by_the_servers_that_are_left() {
    let receiver = Receiver::new();
    let mut cluster = Cluster::of(3, &receiver.lines());
    until("a heartbeat", || receiver.mail().heartbeats > 0 || blames_this_machine(cluster.any()));

    // pi-1 has bootstrapped the cluster, leads it, and is the first to send.
    receiver.mail().answers = [HANGS, "429 Too Many\r\nretry-after: 1", "503 Away"].into();
    cluster.machines[0].kill();
    until("a message hangs", || !receiver.mail().hanging.is_empty());
    cluster.leader();
    cluster.serves("while the receiver hangs");
    let heartbeats = receiver.mail().heartbeats;
    receiver.mail().hanging.clear();
    receiver.hears("begin", "server-away", Some("pi-1"));
    let logs: String = cluster.machines.iter().map(Machine::log).collect();
    assert_logged(&logs, EventId::MessageUndelivered);

    cluster.machines[1].kill();
    receiver.hears("begin", "no-quorum", None);
    receiver.hears("begin", "server-away", Some("pi-2"));
    assert_eq!(receiver.mail().heartbeats, heartbeats, "no heartbeat while a server is away");

    cluster.machines[0].start();
    cluster.machines[1].start();
    let told = [("no-quorum", None), ("server-away", Some("pi-1")), ("server-away", Some("pi-2"))];
    for (condition, board) in told {
        receiver.hears("end", condition, board);
    }
    for (condition, board) in told {
        assert_eq!(receiver.states(condition, board), ["begin", "end"], "{condition} {board:?}");
    }
    for machine in &cluster.machines {
        let shown = [machine.run(&["config", "show"]), machine.get("/"), machine.log()].concat();
        assert!(!shown.contains(SECRET), "{shown}");
    }
}

#[test]
fn only_server_that_comes_back_after_a_power_cut_tells_that_it_has_no_quorum() {
    let receiver = Receiver::new();
    let mut cluster = Cluster::of(2, "");
    cluster.machines[0].set(&receiver.lines());
    let said = cluster.machines[0].run(&["notify", "test"]);
    assert!(said.lines().any(|line| contains_all(line, &["pi-1", "notify-url"])), "{said}");
    cluster.machines.iter_mut().for_each(Machine::kill);

    cluster.machines[0].start();
    receiver.hears("begin", "no-quorum", None);

    cluster.machines[1].start();
    receiver.hears("end", "no-quorum", None);
    cluster.machines[0].wait_for_with(EventId::MessagesUneven, &["pi-2"]);
}

#[test]
fn test_message_is_delivered_or_the_command_says_why_not() {
    let (receiver, machine) = (Receiver::new(), Machine::configured("pi-1", ""));
    let (status, said) = machine.command(&["notify", "test"]);
    assert!(status == CONFIGURATION && said.contains("notify-url: https"), "{said}");

    machine.set(&format!("{}notify-format: ntfy\n", receiver.lines()));
    receiver.mail().answers = ["404 Not Found"].into();
    let (status, said) = machine.command(&["notify", "test"]);
    assert!(status == 1 && contains_all(&said, &["notify-url", "404"]), "{said}");
    assert!(said.contains("fix: ") && !said.contains(SECRET), "{said}");

    let said = machine.run(&["notify", "test"]);
    assert_mentions(&said, &["notify-url", "ntfy", "heartbeat-url"]);
    assert!(0 < receiver.mail().heartbeats);
    let (head, body) = receiver.mail().taken.pop().unwrap();
    assert!(
        head.starts_with(&format!("POST /{SECRET} "))
            && head.lines().any(|line| line.starts_with("title: ") && line.contains("pi-1"))
    );
    assert!(body.contains("pi-1") && !body.starts_with('{'), "expected plain text: {body}");
}
