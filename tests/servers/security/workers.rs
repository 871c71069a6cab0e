//! A worker's key speaks only for that worker, and the operator can take it away.

use k3s_server::client::block_on;
use k3s_server::env::host;
use k3s_server::join::worker_session::WorkerSession;
use k3s_server::listen::ConnectionLimits;
use k3s_server::token::Token;
use serde_json::{Value, json};
use tonic::Code;

use crate::security::worker_client::{register, send_blocking};
use crate::support::cluster::Cluster;
use crate::support::events::assert_mentions;
use crate::support::fixes::quoted;
use crate::support::machine::{Machine, until};

const AGENT_TOKEN: &str = "only-for-the-workers";

/// Rotates the token, waits until the server has the new one, and returns the command's output.
pub(super) fn rotate(server: &Machine, flags: &[&str]) -> String {
    let before = server.token();
    let output = server.rotate_token(flags);
    until("the new token", || server.token() != before);
    output
}

fn report(server: &Machine, name: &str, key: &str) -> Result<(), Code> {
    send_blocking(server, None, &json!({ "name": name, "key": key })).map(drop)
}

fn registered(server: &Machine) -> Vec<String> {
    let record: Value = serde_json::from_str(&server.value("/k3s-server/workers")).unwrap();
    record["keys"].as_object().unwrap().keys().cloned().collect()
}

#[test]
fn worker_that_a_rotation_leaves_out_can_neither_report_nor_register() {
    let cluster = Cluster::of(1, "");
    let server = cluster.any();
    let leaked = server.token();
    let key_of_absent = register(server, "pi-4");
    let key = register(server, "pi-5");
    assert_eq!(report(server, "pi-4", &key), Err(Code::Unauthenticated));

    let file = server.new_token_file();
    for name in ["pi-1", "mistyped"] {
        let rotate = ["token", "rotate", "--new-token-file", &file, "--without=pi-4"];
        let (status, output) = server.command(&[&rotate[..], &["--without", name]].concat());
        assert!(status == 1 && output.contains(name), "{output}");
    }
    server.run(&["token", "rotate", "--without=pi-4", "--dry-run"]);
    assert_eq!(registered(server), ["pi-4", "pi-5"]);
    assert_eq!(server.token(), leaked);

    until("the server shows the report", || {
        report(server, "pi-5", &key).unwrap();
        server.run(&["token", "rotate", "--dry-run"]).contains("pi-5 (worker)")
    });
    report(server, "pi-5", &key).unwrap();
    let (status, refusal) = server.command(&["rollout", "forget", "pi-5"]);
    assert_eq!(status, 1, "{refusal}");
    let fix = quoted(&refusal, "k3s-server token rotate").replace("FILE", &file);
    let output = server.run(&Vec::from_iter(fix.split_whitespace().skip(1)));

    assert_mentions(&output, &["pi-1 (server)", "pi-4 (worker; not responding"]);
    assert!(!output.contains("pi-5 (worker"), "{output}");
    assert_eq!(report(server, "pi-5", &key), Err(Code::Unauthenticated));
    // The server may not have applied the new token yet.
    assert!(send_blocking(server, Some(&leaked), &json!({ "name": "pi-5" })).is_err());
    assert_eq!(report(server, "pi-4", &key_of_absent), Ok(()));

    // The operator can let the board in again, with the new token.
    until("the new token", || server.token() != leaked);
    register(server, "pi-5");
}

#[test]
fn worker_that_changes_to_the_agent_token_loses_its_key() {
    let cluster = Cluster::of(1, &format!("agent-token: {AGENT_TOKEN}\n"));
    let server = cluster.any();
    let password = Token::parse(&server.token()).unwrap().password.text();

    let file = server.run(&["config", "new-board", "--worker"]);
    assert!(
        file.contains(&format!("K10::node:{AGENT_TOKEN}")) && !file.contains(&password),
        "{file}"
    );
    assert!(server.run(&["config", "new-board", "--worker", "--server-token"]).contains(&password));

    // This worker has the agent token as a bare password, which only a server can recognize.
    let key = register(server, "pi-4");
    let proof =
        Token::parse(AGENT_TOKEN).unwrap().password.proof(&format!("k3s-server worker {key}"));
    let digits: Vec<String> = proof.iter().map(|byte| format!("{byte:02x}")).collect();
    let request = json!({ "name": "pi-4", "key": key, "token_proof": digits.concat() });
    assert_eq!(send_blocking(server, None, &request), Err(Code::Unauthenticated));
    assert_eq!(
        send_blocking(server, Some(AGENT_TOKEN), &json!({ "name": "pi-4" })),
        Err(Code::PermissionDenied)
    );

    let key = register(server, "pi-5");
    register(server, "pi-6");
    assert!(send_blocking(server, None, &json!({ "name": "pi-6", "returned_key": key })).is_err());
    send_blocking(server, None, &json!({ "name": "pi-5", "returned_key": key })).unwrap();
    assert_eq!(registered(server), ["pi-6"]);
}

#[test]
fn workers_keep_more_connections_than_joining_servers_may_have() {
    let cluster = Cluster::of(1, "");
    let server = cluster.any();
    let request = json!({ "name": "pi-4", "key": register(server, "pi-4") }).to_string();
    let address = server.at(2380).parse().unwrap();

    let reports = async {
        let mut sessions = Vec::new();
        for _ in 0..=ConnectionLimits::JOINERS.total {
            let session = WorkerSession::open(&host::env(), address).await.unwrap();
            session.send(request.clone().into()).await.unwrap();
            sessions.push(session);
        }
        sessions[0].send(request.clone().into()).await.unwrap()
    };
    let response: Value = serde_json::from_slice(&block_on(reports).unwrap()).unwrap();
    assert_eq!(response["is_busy"], false);
}
