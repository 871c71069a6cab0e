//! The `notify test` command, which sends one notification and one heartbeat.

use std::io::Write;

use clap::Subcommand;
use k3s_server_appliance::boards;
use k3s_server_appliance::notify::{self, test_message};
use k3s_server_base::proto::node::TestMessagesReply;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_cluster::client::{self, ClientTarget};
use k3s_server_settings::config::{Config, MessageFormat, NotificationReceiver};

use super::call::CommandContext;
use super::failure::CommandFailure;
use super::options::ConfigFlags;

/// Send a test notification
#[derive(Subcommand)]
pub(super) enum NotifyCommand {
    /// Send a test notification to notify-url and a request to heartbeat-url
    ///
    /// Uses the URLs in this board's current configuration, and lists the running servers that have
    /// no notify-url. If the server is running, it sends the requests, which also tests its proxy
    /// settings and sandbox. Otherwise this command sends them. The URLs are never printed.
    #[command(after_help = EXIT_STATUS)]
    Test {
        #[command(flatten)]
        keys: ConfigFlags,
    },
}

const EXIT_STATUS: &str =
    "Exit status: 0 delivered, 1 not delivered, 64 invalid usage, 78 no URL is set.";

/// Tests both URLs, even if the first one fails.
pub(super) fn test(call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let config = &call.config()?;
    let out = &mut *call.out;
    let receiver = config.receiver();
    let heartbeat = config.heartbeat_url();
    if receiver.is_none() && heartbeat.is_none() {
        return Err(CommandFailure::configuration("neither notify-url nor heartbeat-url is set").fix(
            "write `notify-url: https://ntfy.sh/TOPIC` into /etc/k3s/config.yaml, with a topic that nobody can guess in place of TOPIC",
        ));
    }

    let (reply, sender_note) = match client::block_on(send_through_server(config))? {
        Some(reply) if reply.tried => (reply, Some("sent by the running server")),
        Some(_) => {
            let note = "sent by this command, because the running server uses different URLs until \
                        it is restarted";
            (test_message::send(config), Some(note))
        }
        None => (test_message::send(config), None),
    };

    let mut errors = Vec::new();
    if !reply.message_error.is_empty() {
        errors.push(format!("notify-url: {}", reply.message_error));
    } else if let Some(receiver) = receiver {
        delivered(&receiver, reply.by_ntfy, config, out)?;
    }

    if !reply.heartbeat_error.is_empty() {
        errors.push(format!("heartbeat-url: {}", reply.heartbeat_error));
    } else if heartbeat.is_some() {
        writeln!(out, "heartbeat-url: delivered")?;
    }

    if !errors.is_empty() {
        return Err(CommandFailure::failed(errors.join("\n")).fix(
            "compare the URL with the one that the receiving service shows, including its token \
             and `https`",
        ));
    }
    if let Some(note) = sender_note {
        writeln!(out, "{note}")?;
    }
    Ok(())
}

async fn send_through_server(config: &Config) -> Option<TestMessagesReply> {
    let mut server = AdminClient::new(ClientTarget::of(config).open().await.ok()?);
    Some(server.test_messages(test_message::request(config)).await.ok()?.into_inner())
}

fn delivered(
    receiver: &NotificationReceiver,
    by_ntfy: bool,
    config: &Config,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let is_ntfy = receiver.format == MessageFormat::Ntfy;
    let form = match receiver.format {
        MessageFormat::Ntfy => "ntfy text",
        MessageFormat::Json => "JSON",
        MessageFormat::Discord => "a Discord message",
        MessageFormat::Slack => "a Slack message",
        MessageFormat::Telegram => "a Telegram message",
    };
    writeln!(out, "notify-url: delivered as {form}")?;
    if by_ntfy && !is_ntfy {
        writeln!(
            out,
            "the receiver is ntfy, which displays JSON unformatted: add `notify-format: ntfy`"
        )?;
    }
    if let Ok(Ok(all)) = client::block_on(boards::fetch_reports(&ClientTarget::of(config))) {
        for name in notify::without_receiver(&all) {
            writeln!(
                out,
                "{name} has no notify-url: set it on that server and restart k3s-server there"
            )?;
        }
    }
    Ok(())
}
