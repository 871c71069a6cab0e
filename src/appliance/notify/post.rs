//! Sends one HTTP request to a receiver. Errors include neither the URL nor the response body,
//! which may repeat the URL.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::{Response, StatusCode};
use percent_encoding::percent_decode_str;
use thiserror::Error;
use ureq::{Agent, Body, RequestBuilder};

use super::message::Notification;
use k3s_server_host::http_client::{self, KnownHosts, TrustedCertificates};
use k3s_server_settings::config::{NotificationReceiver, Secret};

/// The timeout for a whole request.
const TIMEOUT: Duration = Duration::from_secs(15);

const RESPONSE_BYTES_MAX: u64 = 16 * 1024;

/// The result of a request that the receiver accepted.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryReceipt {
    /// Whether the response came from an ntfy server.
    pub by_ntfy: bool,
}

/// The reason why the receiver did not confirm a request.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum DeliveryError {
    /// The receiver is rate limiting requests, and may have specified how long to wait.
    #[error("the receiver responded with 429 Too Many Requests")]
    TooMany(Option<Duration>),
    /// The receiver returned an error status or a redirect.
    #[error("the receiver responded with {0}")]
    Refused(StatusCode),
    /// The check does not exist. Healthchecks returns status 200 in that case, but would never
    /// alert.
    #[error("the receiver responded with \"OK (not found)\": it has no check with this URL")]
    UnknownCheck,
    /// No HTTP response was received.
    #[error("cannot reach the receiver: {0}")]
    Unreached(String),
}

impl From<ureq::Error> for DeliveryError {
    #[allow(
        clippy::wildcard_enum_match_arm,
        reason = "the messages of the other errors may contain the URL"
    )]
    fn from(error: ureq::Error) -> Self {
        Self::Unreached(match error {
            ureq::Error::Timeout(_) => format!("no response within {} s", TIMEOUT.as_secs()),
            ureq::Error::HostNotFound => "its host name cannot be resolved".to_owned(),
            ureq::Error::Io(error) => match error.get_ref().and_then(|why| why.downcast_ref()) {
                Some(tls) => describe_tls_error(tls),
                None => error.to_string(),
            },
            ureq::Error::Rustls(error) => describe_tls_error(&error),
            _ => "the connection failed, or the response is not HTTP".to_owned(),
        })
    }
}

fn describe_tls_error(error: &rustls::Error) -> String {
    if let rustls::Error::General(no_authorities) = error {
        return no_authorities.clone();
    }
    let is_certificate = matches!(error, rustls::Error::InvalidCertificate(_));
    let why =
        "its TLS certificate is not valid for its name, according to this host's CAs and clock";
    if is_certificate { why } else { "the TLS handshake failed" }.to_owned()
}

/// Builds a blocking HTTP client with a timeout of 15 s. Each call reloads the system's CAs,
/// because the operator may have added one.
fn client(url: &Secret, hosts: &KnownHosts) -> Agent {
    let settings = http_client::settings(url.expose())
        .http_status_as_error(false)
        // A redirect turns a POST into a GET, which a receiver would accept without delivering
        // anything.
        .max_redirects(0)
        .max_redirects_will_error(false)
        .timeout_global(Some(TIMEOUT));
    http_client::client_with_resolver(settings, TrustedCertificates::Board, hosts.clone())
}

/// Sends a notification. Blocks for up to 15 s.
pub fn send(
    receiver: &NotificationReceiver,
    message: &Notification,
    hosts: &KnownHosts,
) -> Result<DeliveryReceipt, DeliveryError> {
    let formatted = message.formatted(receiver.format, receiver.url.expose());
    let mut request = with_credentials(client(&receiver.url, hosts).post(receiver.url.expose()));
    for (name, value) in formatted.headers {
        request = request.header(name, value);
    }
    check_response(request.send(formatted.body)?)
}

/// Calls the heartbeat URL with GET, which all services accept and Uptime Kuma before 2.0 requires.
/// It uses no last known address, so that a failure of DNS alone makes the service alert.
pub fn ping_heartbeat_url(url: &Secret) -> Result<DeliveryReceipt, DeliveryError> {
    check_response(with_credentials(client(url, &KnownHosts::default()).get(url.expose())).call()?)
}

/// Adds the URL's credentials as a Basic authorization header. ureq would send the password still
/// percent-encoded, for example with `%23` for `#`.
fn with_credentials<B>(request: RequestBuilder<B>) -> RequestBuilder<B> {
    let authority = request.uri_ref().and_then(|url| url.authority());
    let Some((account, _)) = authority.and_then(|all| all.as_str().rsplit_once('@')) else {
        return request;
    };
    let mut plain: Vec<u8> = percent_decode_str(account).collect();
    plain.extend((!account.contains(':')).then_some(b':'));
    request.header(http::header::AUTHORIZATION, format!("Basic {}", BASE64_STANDARD.encode(plain)))
}

fn check_response(mut response: Response<Body>) -> Result<DeliveryReceipt, DeliveryError> {
    let status = response.status();
    if status == StatusCode::TOO_MANY_REQUESTS {
        let retry_after = response.headers().get(http::header::RETRY_AFTER);
        let seconds =
            retry_after.and_then(|retry_after| retry_after.to_str().ok()?.trim().parse().ok());
        return Err(DeliveryError::TooMany(seconds.map(Duration::from_secs)));
    }
    if !status.is_success() {
        return Err(DeliveryError::Refused(status));
    }
    let text = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
    let text = text.unwrap_or_default();
    match text.trim_ascii() {
        b"OK (not found)" => return Err(DeliveryError::UnknownCheck),
        b"OK (rate limited)" => return Err(DeliveryError::TooMany(None)),
        _ => {}
    }
    let json: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    Ok(DeliveryReceipt { by_ntfy: json["event"] == "message" && json["topic"].is_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_percent_decoded() {
        let sent = |url| {
            let request = with_credentials(Agent::new_with_defaults().get(url));
            let value = request.headers_ref()?.get("authorization")?.to_str().ok()?;
            String::from_utf8(BASE64_STANDARD.decode(value.strip_prefix("Basic ")?).ok()?).ok()
        };
        assert_eq!(sent("https://me:a%23b%40@nas/topic").as_deref(), Some("me:a#b@"));
        assert_eq!(sent("https://:token@nas/topic").as_deref(), Some(":token"));
        assert_eq!(sent("https://nas/a@b"), None);
    }
}
