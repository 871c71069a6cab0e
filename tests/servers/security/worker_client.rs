//! A client that sends a worker's requests to a real server, one at a time.

use std::time::Duration;

use k3s_server::client::block_on;
use k3s_server::env::host;
use k3s_server::join::worker_session::{WorkerRequestError, WorkerSession};
use k3s_server::token::Token;
use serde_json::{Value, json};
use tonic::Code;

use crate::support::machine::{Machine, until};

/// Sends a request, with a proof of `token` if there is one. Returns the response, or the code of
/// the refusal.
pub async fn send(server: &Machine, token: Option<&str>, request: &Value) -> Result<Value, Code> {
    let env = host::env();
    let session = WorkerSession::open(&env, server.at(2380).parse().unwrap()).await.unwrap();

    loop {
        let message = request.to_string().into();
        let response = match token {
            Some(token) => {
                session.prove(&env, &Token::parse(token).unwrap().password, message).await
            }
            None => session.send(message).await.map(Vec::from),
        };
        match response {
            Ok(bytes) => return Ok(serde_json::from_slice(&bytes).unwrap_or_default()),
            // The server limits the rate of proofs after wrong ones.
            Err(WorkerRequestError::Refused(status))
                if status.code() == Code::ResourceExhausted =>
            {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            Err(WorkerRequestError::Refused(status)) => return Err(status.code()),
            Err(error) => panic!("{request}: {error}"),
        }
    }
}

/// Calls [`send`] from a test without a runtime.
pub fn send_blocking(
    server: &Machine,
    token: Option<&str>,
    request: &Value,
) -> Result<Value, Code> {
    block_on(send(server, token, request)).unwrap()
}

/// Registers a worker with the server's token, and returns its key.
pub fn register(server: &Machine, name: &str) -> String {
    let request = json!({ "name": name });
    let response =
        until("the registration", || send_blocking(server, Some(&server.token()), &request).ok());
    response["key"].as_str().unwrap().to_owned()
}
