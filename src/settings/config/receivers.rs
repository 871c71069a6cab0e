//! Parses the URLs for notifications and heartbeats. They are secrets, so no problem message
//! contains them.

use http::Uri;

use super::check::Validator;
use super::example_tokens::TOKEN_PLACEHOLDER;
use super::problem::{Problem, ProblemKind};
use super::secret::Secret;

/// The topics in the examples of this release and of earlier ones.
const EXAMPLE_TOPICS: [&str; 3] = [TOKEN_PLACEHOLDER, "TOPIC", "a-topic-that-is-hard-to-guess"];

/// The request format of a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageFormat {
    /// Plain text, with ntfy's headers.
    Ntfy,
    /// JSON, with the fields that Gotify and Home Assistant read.
    Json,
    /// JSON with `content`, for a Discord webhook.
    Discord,
    /// JSON with `text`, for a Slack or Mattermost incoming webhook.
    Slack,
    /// JSON with `text`, for a Telegram bot's `sendMessage` URL that names the chat.
    Telegram,
}

/// The destination of notifications.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotificationReceiver {
    /// The value of `notify-url`.
    pub url: Secret,
    /// The value of `notify-format`, with `auto` resolved.
    pub format: MessageFormat,
}

/// Returns the host of an HTTP URL, or a description of what is wrong with the URL.
fn host(text: &str) -> Result<String, &'static str> {
    let scheme = text.split_once("://").map(|(scheme, _)| scheme.to_lowercase());
    match scheme.as_deref() {
        Some("http" | "https") => {}
        Some(_) => return Err("a URL with another scheme"),
        None => return Err("text without http:// or https:// at the start"),
    }
    if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("a URL with a space, or with a character that must be percent-encoded");
    }
    if text.contains('#') {
        return Err("a URL with #, after which nothing would be sent; write it as %23");
    }
    let url = text.parse::<Uri>().map_err(|_| "text that is not a URL")?;
    let authority = url.authority().ok_or("a URL without a host")?;
    let has_more = !authority.as_str().ends_with(authority.host());
    if authority.host().is_empty() || (has_more && authority.port_u16().is_none()) {
        return Err("a URL with an invalid host or port");
    }
    Ok(authority.host().to_lowercase())
}

/// Returns whether a URL names the topic of an example. Every reader of the manual knows those.
fn has_example_topic(url: &str) -> bool {
    let path = url.split_once('?').map_or(url, |(path, _)| path);
    let topic = path.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    EXAMPLE_TOPICS.contains(&topic)
}

impl NotificationReceiver {
    /// Creates the receiver from the values of `notify-url` and `notify-format`.
    pub(super) fn of(url: &str, format: &str) -> Option<Self> {
        let host = host(url).ok()?;
        let is_at = |domain: &str| host == domain || host.ends_with(&format!(".{domain}"));
        let format = match format {
            "ntfy" => MessageFormat::Ntfy,
            "discord" => MessageFormat::Discord,
            "slack" => MessageFormat::Slack,
            "telegram" => MessageFormat::Telegram,
            "auto" if host.contains("ntfy") => MessageFormat::Ntfy,
            // Discord accepts Slack's format at URLs that end in `/slack`.
            "auto" if is_at("slack.com") || url.ends_with("/slack") => MessageFormat::Slack,
            "auto" if is_at("discord.com") || is_at("discordapp.com") => MessageFormat::Discord,
            "auto" if is_at("telegram.org") => MessageFormat::Telegram,
            _ => MessageFormat::Json,
        };
        Some(Self { url: Secret::new(url), format })
    }
}

impl Validator<'_> {
    pub(super) fn receivers(&mut self) {
        for (name, example) in [
            ("notify-url", "https://ntfy.sh/TOPIC"),
            ("heartbeat-url", "https://hc-ping.com/CHECK"),
        ] {
            let text = self.text(name);
            if let (false, Err(found)) = (text.is_empty(), host(text)) {
                let problem = Problem::error(
                    self.settings.origin(name),
                    format!("{name} is not a valid URL"),
                )
                .about(name)
                .found(found)
                .expected(format!("a URL such as {example}"))
                .fix("copy the whole URL from the receiving service, and put it in quotes");
                self.problems.push(problem);
            }
        }
        if has_example_topic(self.text("notify-url")) {
            let what = "notify-url has the topic of an example, which anyone can read";
            let problem = Problem::error(self.settings.origin("notify-url"), what)
                .about("notify-url")
                .expected("a topic that nobody can guess")
                .fix("end the URL with the output of `openssl rand -hex 16`, and subscribe to that topic");
            self.problems.push(problem);
        }
        if self.text("notify-format") != "auto" && self.text("notify-url").is_empty() {
            let origin = self.settings.origin("notify-format");
            let problem = Problem::warning(
                ProblemKind::Conflict,
                origin,
                "notify-format has no effect without notify-url",
            );
            self.problems.push(problem.fix("add `notify-url`, or remove the line"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_of_the_examples_are_refused() {
        for (url, is_refused) in [
            ("https://ntfy.sh/TOPIC", true),
            ("https://ntfy.sh/CHANGE-ME/", true),
            ("https://ntfy.sh/a-topic-that-is-hard-to-guess?priority=5", true),
            ("https://ntfy.sh/TOPIC-5f1c9a0b77e2", false),
        ] {
            let loaded = super::super::resolve_text(&format!("notify-url: {url}\n"));
            assert_eq!(loaded.is_err(), is_refused, "{url}");
        }
    }

    #[test]
    fn url_errors_do_not_reveal_the_url() {
        for (url, expected) in [
            ("https://NTFY.sh/secret", Ok("ntfy.sh")),
            ("http://me:secret@nas:8080/message?token=secret", Ok("nas")),
            ("http://[fd00::1]/secret", Ok("[fd00::1]")),
            ("ntfy.sh/secret", Err("without http://")),
            ("ntfy://secret", Err("another scheme")),
            ("https://ntfy.sh/my secret", Err("a space")),
            ("https://ntfy.sh/my#secret", Err("%23")),
            ("https://nas:80800/secret", Err("port")),
            ("https:///secret", Err("URL")),
        ] {
            match (host(url), expected) {
                (Ok(found), Ok(expected)) => assert_eq!(found, expected),
                (Err(found), Err(part)) => assert!(found.contains(part), "{url}: {found}"),
                (found, _) => panic!("{url}: {found:?}"),
            }
        }
    }
}
