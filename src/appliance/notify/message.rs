//! Formats a notification for its receiver: ntfy, Discord, Slack, Telegram or generic JSON.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::delivery_state::DueNotification;
use crate::conditions::{Condition, Severity};
use k3s_server_settings::config::MessageFormat;

/// The maximum length of the text. Above 4,096 bytes, ntfy turns a message into an attachment and
/// Telegram rejects it; for Telegram that includes the title.
const TEXT_BYTES_MAX: usize = 3_700;

/// The maximum length of `content` that Discord accepts.
const DISCORD_CHARACTERS_MAX: usize = 2_000;

/// The most boards that a title names.
const TITLE_BOARDS_MAX: usize = 3;

#[derive(Clone, Debug)]
enum NotificationSubject {
    Begin(Condition),
    End(Condition),
    Test,
}

/// One notification to the operator.
#[derive(Clone, Debug)]
pub struct Notification {
    about: NotificationSubject,
    /// The names of the affected boards.
    boards: Vec<String>,
    /// The affected apps, as `NAMESPACE/NAME`.
    apps: Vec<String>,
    /// The name of the sending server.
    server: String,
}

/// The headers and body of a notification request.
#[derive(Debug)]
pub(super) struct FormattedRequest {
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: String,
}

impl Notification {
    /// Creates the notification that `k3s-server notify test` sends.
    pub fn test(server: &str) -> Self {
        Self {
            about: NotificationSubject::Test,
            boards: Vec::new(),
            apps: Vec::new(),
            server: server.to_owned(),
        }
    }

    pub(super) fn of(due: &DueNotification, server: &str) -> Self {
        let about =
            if due.first.is_over { NotificationSubject::End } else { NotificationSubject::Begin };
        let group = due.group();
        let boards = group.boards().into_iter().map(str::to_owned).collect();
        let conditions = [&group.first].into_iter().chain(&group.others);
        let apps = conditions.filter_map(|condition| condition.app.clone()).collect();
        Self { about: about(group.summary()), boards, apps, server: server.to_owned() }
    }

    pub(super) fn title(&self) -> String {
        let subject = match &self.boards[..] {
            [] => "the cluster".to_owned(),
            boards if boards.len() <= TITLE_BOARDS_MAX => boards.join(", "),
            boards => format!("{} boards", boards.len()),
        };
        match &self.about {
            NotificationSubject::Begin(one) => format!("K3s {}: {subject}", one.severity.word()),
            NotificationSubject::End(_) => format!("K3s resolved: {subject}"),
            NotificationSubject::Test => format!("K3s test: {}", self.server),
        }
    }

    fn text(&self) -> String {
        let mut text = match &self.about {
            NotificationSubject::Begin(one) if one.remedy.contains('\n') => {
                format!("{}.\nFix:\n{}", one.sentence, one.remedy)
            }
            NotificationSubject::Begin(one) => format!("{}.\nFix: {}", one.sentence, one.remedy),
            NotificationSubject::End(one) => format!("Resolved: {}.", one.sentence),
            NotificationSubject::Test => {
                format!("This is a test notification from {}.", self.server)
            }
        };
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text
    }

    pub(super) fn formatted(&self, format: MessageFormat, url: &str) -> FormattedRequest {
        // The tuple holds ntfy's priority, the tag that ntfy shows as an emoji, and Gotify's
        // priority.
        let (state, condition, (ntfy, tag, gotify)) = match &self.about {
            NotificationSubject::Begin(one) if one.severity == Severity::Critical => {
                ("begin", Some(one), (5, "rotating_light", 8))
            }
            NotificationSubject::Begin(one) if one.is_past_event() => {
                ("begin", Some(one), (3, "information_source", 4))
            }
            NotificationSubject::Begin(one) => ("begin", Some(one), (4, "warning", 5)),
            NotificationSubject::End(one) => ("end", Some(one), (3, "white_check_mark", 4)),
            NotificationSubject::Test => ("test", None, (3, "wave", 4)),
        };
        let chat = |body: Value| FormattedRequest {
            headers: vec![("Content-Type", "application/json".to_owned())],
            body: body.to_string(),
        };
        let whole = format!("{}\n{}", self.title(), self.text());
        match format {
            // A name in the text must not become a mention of a chat member, or a link.
            MessageFormat::Discord => {
                let content: String = whole.chars().take(DISCORD_CHARACTERS_MAX).collect();
                chat(json!({ "content": content, "allowed_mentions": { "parse": [] } }))
            }
            MessageFormat::Slack => {
                let text = whole.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                chat(json!({ "text": text }))
            }
            MessageFormat::Telegram => {
                let id = url.split(['?', '&']).find_map(|part| part.strip_prefix("chat_id="));
                let id = percent_decode_str(id.unwrap_or_default()).decode_utf8_lossy();
                chat(json!({ "chat_id": id, "text": whole }))
            }
            MessageFormat::Ntfy => FormattedRequest {
                headers: vec![
                    ("Content-Type", "text/plain; charset=utf-8".to_owned()),
                    ("Title", in_header(&self.title())),
                    ("Priority", ntfy.to_string()),
                    ("Tags", tag.to_owned()),
                ],
                body: self.text(),
            },
            // No field is named `id`, because Gotify rejects an `id` that is not a number.
            MessageFormat::Json => FormattedRequest {
                headers: vec![("Content-Type", "application/json".to_owned())],
                body: json!({
                    "title": self.title(),
                    "message": self.text(),
                    "priority": gotify,
                    "state": state,
                    "condition": condition.map(|one| &one.id),
                    "board": condition.map(|one| &one.board),
                    "boards": self.boards,
                    "app": condition.map(|one| &one.app),
                    "apps": self.apps,
                    "severity": condition.map(|one| one.severity),
                    "since": condition.map(|one| one.since),
                    "server": self.server,
                })
                .to_string(),
            },
        }
    }
}

/// Encodes a header value. Anything other than plain ASCII becomes an RFC 2047 encoded word, which
/// ntfy decodes.
fn in_header(text: &str) -> String {
    if text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && !text.contains("=?") {
        return text.to_owned();
    }
    format!("=?UTF-8?B?{}?=", STANDARD.encode(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_names_in_headers_and_json_and_truncates_long_text() {
        let name = "pi\r\nActions: \"ü\"";
        let condition = Condition {
            app: Some("shop/web".to_owned()),
            is_independent: false,
            id: "too-hot".to_owned(),
            board: Some(name.to_owned()),
            severity: Severity::Warning,
            since: 7,
            sentence: format!("{}{}", "x".repeat(1_001), "ü".repeat(3_000)),
            remedy: String::new(),
        };
        let message = Notification {
            about: NotificationSubject::Begin(condition),
            boards: vec![name.to_owned()],
            apps: vec!["shop/web".to_owned()],
            server: "pi-1".to_owned(),
        };

        let FormattedRequest { headers, body } = message.formatted(MessageFormat::Ntfy, "");
        let title = headers[1].1.strip_prefix("=?UTF-8?B?").unwrap().strip_suffix("?=").unwrap();
        assert_eq!(STANDARD.decode(title).unwrap(), format!("K3s warning: {name}").as_bytes());
        assert_eq!(body.len(), TEXT_BYTES_MAX - 1);

        let body = message.formatted(MessageFormat::Json, "").body;
        let json: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!((&json["board"], &json["severity"]), (&json!(name), &json!("warning")));
        assert_eq!((&json["app"], &json["apps"]), (&json!("shop/web"), &json!(["shop/web"])));

        let chat = |format, url| -> Value {
            serde_json::from_str(&message.formatted(format, url).body).unwrap()
        };
        let discord = chat(MessageFormat::Discord, "");
        assert_eq!(discord["content"].as_str().unwrap().chars().count(), DISCORD_CHARACTERS_MAX);
        assert_eq!(
            chat(MessageFormat::Telegram, "/sendMessage?chat_id=%40home")["chat_id"],
            "@home"
        );
    }
}
