//! Delivers one request. Neither the URL nor the receiver's text, which may repeat it, gets into an
//! error.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::{Response, StatusCode};
use percent_encoding::percent_decode_str;
use thiserror::Error;
use ureq::{Agent, Body, RequestBuilder};

use super::message::Notification;
use k3s_server_host::http_client::{self, Trust};
use k3s_server_settings::config::{Receiver, Secret};

/// For one request as a whole.
const TIMEOUT: Duration = Duration::from_secs(15);

const ANSWER_BYTES_MAX: u64 = 16 * 1024;

/// What a receiver has taken.
#[derive(Clone, Copy, Debug)]
pub struct Delivered {
    /// The answer is ntfy's.
    pub by_ntfy: bool,
}

/// Why a receiver does not have a request, or has not said so.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Undelivered {
    /// It asks for a pause, perhaps of a given length.
    #[error("the receiver answers 429 Too Many Requests")]
    TooMany(Option<Duration>),
    /// It refuses, or sends us elsewhere.
    #[error("the receiver answers {0}")]
    Refused(StatusCode),
    /// Healthchecks answers with 200 for a check that it does not have, which never alerts.
    #[error("the receiver answers \"OK (not found)\": it does not know this check")]
    UnknownCheck,
    /// There is no answer.
    #[error("the receiver is not reached: {0}")]
    Unreached(String),
}

impl From<ureq::Error> for Undelivered {
    #[allow(clippy::wildcard_enum_match_arm, reason = "the texts of the others may hold the URL")]
    fn from(error: ureq::Error) -> Self {
        Self::Unreached(match error {
            ureq::Error::Timeout(_) => format!("no answer within {} s", TIMEOUT.as_secs()),
            ureq::Error::HostNotFound => "its name is not known".to_owned(),
            ureq::Error::Io(error) => match error.get_ref().and_then(|why| why.downcast_ref()) {
                Some(tls) => of_tls(tls),
                None => error.to_string(),
            },
            ureq::Error::Rustls(error) => of_tls(&error),
            _ => "no connection, or an answer that is not HTTP".to_owned(),
        })
    }
}

fn of_tls(error: &rustls::Error) -> String {
    if let rustls::Error::General(no_authorities) = error {
        return no_authorities.clone();
    }
    let is_certificate = matches!(error, rustls::Error::InvalidCertificate(_));
    let why = "its certificate is not valid for its name, by this board's CAs and clock";
    if is_certificate { why } else { "it does not speak TLS" }.to_owned()
}

/// Blocks for up to 15 s. Each call reads the board's CAs again: the owner may have added one.
fn client(url: &Secret) -> Agent {
    let settings = http_client::settings(url.expose())
        .http_status_as_error(false)
        // A redirected POST becomes a GET, which a receiver answers without taking anything.
        .max_redirects(0)
        .max_redirects_will_error(false)
        .timeout_global(Some(TIMEOUT));
    http_client::client(settings, Trust::Board)
}

/// Sends a message.
pub fn send(receiver: &Receiver, message: &Notification) -> Result<Delivered, Undelivered> {
    let written = message.written(receiver.format, receiver.url.expose());
    let mut request = signed_in(client(&receiver.url).post(receiver.url.expose()));
    for (name, value) in written.headers {
        request = request.header(name, value);
    }
    judge(request.send(written.body)?)
}

/// Calls the heartbeat. Uptime Kuma before 2.0 takes only GET, and all others take it, too.
pub fn beat(url: &Secret) -> Result<Delivered, Undelivered> {
    judge(signed_in(client(url).get(url.expose())).call()?)
}

/// ureq would send a password as the URL has it, with `%23` for `#`.
fn signed_in<B>(request: RequestBuilder<B>) -> RequestBuilder<B> {
    let authority = request.uri_ref().and_then(|url| url.authority());
    let Some((account, _)) = authority.and_then(|all| all.as_str().rsplit_once('@')) else {
        return request;
    };
    let mut plain: Vec<u8> = percent_decode_str(account).collect();
    plain.extend((!account.contains(':')).then_some(b':'));
    request.header(http::header::AUTHORIZATION, format!("Basic {}", BASE64_STANDARD.encode(plain)))
}

fn judge(mut answer: Response<Body>) -> Result<Delivered, Undelivered> {
    let status = answer.status();
    if status == StatusCode::TOO_MANY_REQUESTS {
        let pause = answer.headers().get(http::header::RETRY_AFTER);
        let seconds = pause.and_then(|pause| pause.to_str().ok()?.trim().parse().ok());
        return Err(Undelivered::TooMany(seconds.map(Duration::from_secs)));
    }
    if !status.is_success() {
        return Err(Undelivered::Refused(status));
    }
    let text = answer.body_mut().with_config().limit(ANSWER_BYTES_MAX).read_to_vec();
    let text = text.unwrap_or_default();
    match text.trim_ascii() {
        b"OK (not found)" => return Err(Undelivered::UnknownCheck),
        b"OK (rate limited)" => return Err(Undelivered::TooMany(None)),
        _ => {}
    }
    let json: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    Ok(Delivered { by_ntfy: json["event"] == "message" && json["topic"].is_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_sent_without_the_escapes_of_its_url() {
        let sent = |url| {
            let request = signed_in(Agent::new_with_defaults().get(url));
            let value = request.headers_ref()?.get("authorization")?.to_str().ok()?;
            String::from_utf8(BASE64_STANDARD.decode(value.strip_prefix("Basic ")?).ok()?).ok()
        };
        assert_eq!(sent("https://me:a%23b%40@nas/topic").as_deref(), Some("me:a#b@"));
        assert_eq!(sent("https://:token@nas/topic").as_deref(), Some(":token"));
        assert_eq!(sent("https://nas/a@b"), None);
    }
}
