//! Sends a test notification and one heartbeat. The running server sends them if possible, so that
//! its proxy and sandbox are tested too; otherwise the command does.

use k3s_server_base::env::threads;
use k3s_server_base::proto::node::{TestMessagesReply, TestMessagesRequest};
use k3s_server_host::http_client::KnownHosts;
use k3s_server_settings::config::Config;
use sha2::{Digest as _, Sha256};

use super::message::Notification;
use super::post;

/// Builds the request for a test. It identifies the configured URLs by a hash, because they are
/// secrets.
pub fn request(config: &Config) -> TestMessagesRequest {
    let texts =
        ["notify-url", "notify-format", "heartbeat-url"].map(|key| config.texts(key).join("\n"));
    TestMessagesRequest { settings: Sha256::digest(texts.join("\0")).to_vec().into() }
}

/// Sends the test notification and calls the heartbeat URL, even if the first fails. Blocks.
pub fn send(config: &Config) -> TestMessagesReply {
    // A last known address would hide that the receiver's name cannot be resolved.
    let hosts = KnownHosts::default();
    let sent = config
        .receiver()
        .map(|receiver| post::send(&receiver, &Notification::test(&config.node_name), &hosts));
    let called = config.heartbeat_url().map(|url| post::ping_heartbeat_url(&url));
    let why = |done: &Option<Result<_, post::DeliveryError>>| {
        done.as_ref().and_then(|done| Some(done.as_ref().err()?.to_string())).unwrap_or_default()
    };
    let message_error = why(&sent);
    let heartbeat_error = why(&called);
    let by_ntfy = matches!(sent, Some(Ok(post::DeliveryReceipt { by_ntfy: true })));
    TestMessagesReply { tried: true, message_error, heartbeat_error, by_ntfy }
}

/// Handles a test request in the server. Sends nothing if the command read different settings from
/// those that the server runs with.
pub async fn handle_request(config: Config, received: TestMessagesRequest) -> TestMessagesReply {
    if received != request(&config) {
        return TestMessagesReply::default();
    }

    let sent = threads::apart("notify", move || send(&config)).await;
    sent.unwrap_or_else(|error| TestMessagesReply {
        tried: true,
        message_error: error.to_string(),
        heartbeat_error: error.to_string(),
        by_ntfy: false,
    })
}
