//! `notify test`: sends one message and one heartbeat, and says which servers would send.

use std::io::Write;

use k3s_server_appliance::boards;
use k3s_server_appliance::notify::{self, Message, Undelivered};
use k3s_server_cluster::client::{self, Connection};
use k3s_server_settings::config::{Config, MessageFormat, Receiver};

use super::call::Call;
use super::failure::Failure;
use super::options::with_keys;

pub(super) fn parser() -> clap::Command {
    let test = with_keys(clap::Command::new("test"), false)
        .about("Send a message to notify-url, and call heartbeat-url")
        .long_about(
            "Send a message to notify-url and call heartbeat-url, as this board's configuration \
             has them now, and name the running servers that have no notify-url. Needs no running \
             server. The URLs are not printed.",
        )
        .after_help("Exit status: 0 delivered, 1 not delivered, 64 wrong usage, 78 no URL is set.");
    clap::Command::new("notify")
        .about("Try the messages to the owner")
        .subcommand_required(true)
        .disable_help_subcommand(true)
        .subcommand(test)
}

/// Tries both URLs, whatever becomes of the first.
pub(super) fn run(call: &mut Call<'_>) -> Result<(), Failure> {
    let (config, out) = (&call.config()?, &mut *call.out);
    let (receiver, heartbeat) = (config.receiver(), config.heartbeat_url());
    if receiver.is_none() && heartbeat.is_none() {
        return Err(Failure::configuration("neither notify-url nor heartbeat-url is set").fix(
            "write `notify-url: https://ntfy.sh/TOPIC` into /etc/k3s/config.yaml, with a topic that is hard to guess",
        ));
    }
    let mut failed = Vec::new();
    if let Some(receiver) = &receiver {
        let sent = message(receiver, config, out)?;
        failed.extend(sent.err().map(|why| format!("notify-url: {why}")));
    }
    match heartbeat.map(|url| notify::beat(&url)) {
        Some(Ok(_)) => writeln!(out, "heartbeat-url: called")?,
        Some(Err(why)) => failed.push(format!("heartbeat-url: {why}")),
        None => {}
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(failed.join("\n")).fix(
        "compare the URL with the one that the receiver shows, its token and `https` included",
    ))
}

fn message(
    receiver: &Receiver,
    config: &Config,
    out: &mut dyn Write,
) -> Result<Result<(), Undelivered>, Failure> {
    let delivered = match notify::send(receiver, &Message::test(&config.node_name)) {
        Ok(delivered) => delivered,
        Err(why) => return Ok(Err(why)),
    };
    let is_ntfy = receiver.format == MessageFormat::Ntfy;
    let form = match receiver.format {
        MessageFormat::Ntfy => "ntfy's text",
        MessageFormat::Json => "JSON",
        MessageFormat::Discord => "a message for Discord",
        MessageFormat::Slack => "a message for Slack",
        MessageFormat::Telegram => "a message for Telegram",
    };
    writeln!(out, "notify-url: delivered, as {form}")?;
    if delivered.by_ntfy && !is_ntfy {
        writeln!(
            out,
            "the receiver is ntfy, which shows JSON as it is: add `notify-format: ntfy`"
        )?;
    }
    if let Ok(Ok(all)) = client::block_on(boards::ask(&Connection::of(config))) {
        for name in notify::without_receiver(&all) {
            writeln!(out, "{name} runs without notify-url: set it there, and restart k3s-server")?;
        }
    }
    Ok(Ok(()))
}
