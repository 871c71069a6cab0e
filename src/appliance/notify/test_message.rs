//! Sends a test message and one heartbeat: in the running server, with its proxy and its sandbox,
//! or else in the command.

use k3s_server_base::env::threads;
use k3s_server_base::proto::node::{TestMessagesReply, TestMessagesRequest};
use k3s_server_settings::config::Config;
use sha2::{Digest as _, Sha256};

use super::message::Notification;
use super::post;

/// Names the URLs of a configuration, which are secrets.
pub fn request(config: &Config) -> TestMessagesRequest {
    let texts =
        ["notify-url", "notify-format", "heartbeat-url"].map(|key| config.texts(key).join("\n"));
    TestMessagesRequest { settings: Sha256::digest(texts.join("\0")).to_vec().into() }
}

/// Tries both URLs, whatever becomes of the first. Blocks.
pub fn send(config: &Config) -> TestMessagesReply {
    let sent = config
        .receiver()
        .map(|receiver| post::send(&receiver, &Notification::test(&config.node_name)));
    let called = config.heartbeat_url().map(|url| post::beat(&url));
    let why = |done: &Option<Result<_, post::Undelivered>>| {
        done.as_ref().and_then(|done| Some(done.as_ref().err()?.to_string())).unwrap_or_default()
    };
    let (message_error, heartbeat_error) = (why(&sent), why(&called));
    let by_ntfy = matches!(sent, Some(Ok(post::Delivered { by_ntfy: true })));
    TestMessagesReply { tried: true, message_error, heartbeat_error, by_ntfy }
}

/// The server's part. It tries nothing if the command has read other settings than it runs with.
pub async fn answer(config: Config, asked: TestMessagesRequest) -> TestMessagesReply {
    if asked != request(&config) {
        return TestMessagesReply::default();
    }
    threads::apart("notify", move || send(&config)).await.unwrap_or_default()
}
