//! Backups in S3-compatible storage: an object for each, called as its file.
//!
//! Every request waits for its answer, so a `Bucket` belongs on a thread of its own (`apart`).
//!
//! # Invariants
//!
//! - An object is there whole or not at all: the storage shows an upload when it is completed.
//! - Memory does not grow with a backup: one part of it is in memory.
//! - A request that fails for a reason that passes is sent again. Every other error is told in the
//!   storage's own words.

use std::io::{self, Read};
use std::thread;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use k3s_server_settings::config::{S3, S3Error};
use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rusty_s3::actions::{CompleteMultipartUploadResponse, CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Bucket as Place, Credentials, S3Action, UrlStyle};
use thiserror::Error;
use ureq::http::{Request, Response, StatusCode};
use ureq::{Agent, Body, BodyReader, Proxy};

use super::catalog::Entry;
use k3s_server_host::http_client::{self, Trust};

/// What one request brings there; S3 takes no smaller parts, but for the last one.
const PART_BYTES: u64 = 5 << 20;

/// How long a signature counts.
const SIGNED_FOR: Duration = Duration::from_secs(3_600);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Attempts of one request, and the pause after the first; each further one is twice as long.
const ATTEMPTS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(500);

/// An error's text is shorter.
const ERROR_BYTES_MAX: u64 = 64 << 10;

/// A list of a thousand objects is shorter.
const LIST_BYTES_MAX: u64 = 16 << 20;

/// A list may have empty pages, but a storage that never ends one is broken.
const LIST_PAGES_MAX: u32 = 1_000;

/// The XML namespace that `rusty_s3` expects.
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// Why storage does not do what it is asked for.
#[derive(Debug, Error)]
pub enum BucketError {
    /// The settings name no storage.
    #[error(transparent)]
    Settings(#[from] S3Error),
    /// A setting that only shows when it is used.
    #[error("{0}")]
    Unusable(String),
    /// No answer.
    #[error("{url} does not answer: {source}{}", tls_remedy(url, source))]
    Silent {
        /// The storage.
        url: String,
        /// Why.
        source: ureq::Error,
    },
    /// A no.
    #[error("{code}: {text}{}", remedy(code))]
    Refused {
        /// The HTTP status.
        status: StatusCode,
        /// S3's word for it.
        code: String,
        /// What else it says.
        text: String,
    },
    /// Something else than S3.
    #[error("{0} does not answer as S3 does: check etcd-s3-endpoint")]
    Strange(String),
    /// This host's part.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The code of a refusal without one of S3, as a TLS port answers plain HTTP.
const BAD_REQUEST: &str = "HTTP 400 Bad Request";

/// What the owner can do about an error of S3.
fn remedy(code: &str) -> &'static str {
    match code {
        "NoSuchBucket" => "; create the bucket, or correct etcd-s3-bucket",
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" => {
            "; correct etcd-s3-access-key and etcd-s3-secret-key"
        }
        "AccessDenied" => "; let this key list, read, write and delete in the bucket",
        "RequestTimeTooSkewed" => "; correct the clock of this host: see `timedatectl`",
        "PermanentRedirect"
        | "TemporaryRedirect"
        | "AuthorizationHeaderMalformed"
        | "AuthorizationQueryParametersError"
        | "IllegalLocationConstraintException" => "; correct etcd-s3-region",
        BAD_REQUEST => {
            "; check etcd-s3-endpoint, and that etcd-s3-insecure is set only for a storage without TLS"
        }
        _ => "",
    }
}

fn tls_error(error: &ureq::Error) -> Option<&rustls::Error> {
    if let ureq::Error::Io(error) = error {
        return error.get_ref()?.downcast_ref();
    }
    if let ureq::Error::Rustls(error) = error { Some(error) } else { None }
}

/// What the owner can do about a handshake that fails.
fn tls_remedy(url: &str, error: &ureq::Error) -> &'static str {
    use CertificateError::{ExpiredContext, NotValidForNameContext, NotValidYetContext};
    use rustls::Error::{InvalidCertificate, InvalidMessage};
    let is_cut =
        matches!(error, ureq::Error::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof);
    match tls_error(error) {
        Some(InvalidMessage(_)) => "; the storage has no TLS: set `etcd-s3-insecure: true`",
        Some(InvalidCertificate(NotValidForNameContext { .. })) => {
            "; write a name of its certificate into etcd-s3-endpoint"
        }
        Some(InvalidCertificate(ExpiredContext { .. } | NotValidYetContext { .. })) => {
            "; renew its certificate, or correct the clock of this host"
        }
        Some(InvalidCertificate(_)) => "; name its certificate or its CA in etcd-s3-endpoint-ca",
        None if is_cut && url.starts_with("https:") => {
            "; if the storage has no TLS, set `etcd-s3-insecure: true`"
        }
        Some(_) | None => "",
    }
}

impl BucketError {
    /// Whether the same request may succeed in a moment.
    pub(super) fn passes(&self) -> bool {
        match self {
            Self::Silent { source, .. } => tls_error(source).is_none(),
            Self::Refused { status, code, .. } => {
                // An `InsufficientStorage` is a server error that stays.
                let is_busy =
                    status.is_server_error() && *status != StatusCode::INSUFFICIENT_STORAGE;
                is_busy || *status == StatusCode::TOO_MANY_REQUESTS || code == "RequestTimeout"
            }
            Self::Settings(_) | Self::Unusable(_) | Self::Strange(_) | Self::Io(_) => false,
        }
    }
}

/// Gives the bytes of a file from an offset on.
pub(super) type Source<'a> = dyn FnMut(u64, &mut [u8]) -> io::Result<()> + 'a;

/// A place for backups.
#[derive(Debug)]
pub(super) struct Bucket {
    agent: Agent,
    place: Place,
    credentials: Credentials,
    folder: String,
}

/// Asks on a thread of its own. The process does not wait for it when it ends.
pub(super) async fn apart<T: Send + 'static>(
    ask: impl FnOnce() -> Result<T, BucketError> + Send + 'static,
) -> Result<T, BucketError> {
    k3s_server_base::env::threads::apart("s3", ask).await?
}

fn agent(s3: &S3) -> Result<Agent, BucketError> {
    let timeout = Some(s3.timeout).filter(|timeout| !timeout.is_zero());
    let mut config = http_client::settings(&s3.endpoint)
        .http_status_as_error(false)
        // A signature counts for one host.
        .max_redirects(0)
        .max_redirects_will_error(false)
        .timeout_connect(Some(timeout.unwrap_or(CONNECT_TIMEOUT).min(CONNECT_TIMEOUT)))
        .timeout_send_body(timeout)
        .timeout_recv_response(timeout)
        .timeout_per_read(timeout);
    if let Some(proxy) = &s3.proxy {
        let proxy = match proxy.expose() {
            "none" => None,
            text => Some(Proxy::new(text).map_err(|_without_its_password| {
                let text = "etcd-s3-proxy is no URL of a proxy: expected one such as http://proxy.lan:3128";
                BucketError::Unusable(text.to_owned())
            })?),
        };
        config = config.proxy(proxy);
    }
    let trust = match &s3.authorities[..] {
        _ if !s3.verify => Trust::Any,
        [] => Trust::Board,
        texts => Trust::Only(certificates(texts).map_err(BucketError::Unusable)?),
    };
    Ok(http_client::client(config, trust))
}

/// The certificates in these texts: each is a PEM file's path, or its content in base64.
fn certificates(texts: &[String]) -> Result<Vec<CertificateDer<'static>>, String> {
    let parse = |pem: &[u8]| CertificateDer::pem_slice_iter(pem).flatten().collect::<Vec<_>>();
    let mut found = Vec::new();
    // `base64` breaks its lines, and K3s passes over the breaks.
    let joined = BASE64.decode(texts.concat()).ok().filter(|pem| pem.is_ascii());
    found.extend(joined.iter().flat_map(|pem| parse(pem)));
    for text in if found.is_empty() { texts } else { &[] } {
        // A path such as /etc/nasca12 is valid base64, too.
        match BASE64.decode(text).ok().filter(|pem| pem.is_ascii()) {
            Some(pem) => found.extend(parse(&pem)),
            None => found
                .extend(parse(&std::fs::read(text).map_err(|error| {
                    format!("cannot read etcd-s3-endpoint-ca {text}: {error}")
                })?)),
        }
    }
    let none =
        "etcd-s3-endpoint-ca has no certificate: expected PEM files, or such a file in base64";
    if found.is_empty() { Err(none.to_owned()) } else { Ok(found) }
}

/// The text of an XML element, wherever it is. Errors differ between services in everything else.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once(&format!("</{name}>")).map(|(text, _)| text)
}

/// An answer in Amazon's XML namespace. Google has its own, and some services have none.
fn in_namespace(xml: &str) -> String {
    let is_root = |at: &usize| xml[at + 1..].starts_with(char::is_alphabetic);
    let root = xml.match_indices('<').map(|(at, _)| at).find(is_root);
    let Some((tag, rest)) = root.and_then(|at| xml[at..].split_once('>')) else {
        return xml.to_owned();
    };
    let (tag, end) = tag.strip_suffix('/').map_or((tag, ">"), |tag| (tag, "/>"));
    let words: Vec<_> = tag.split_whitespace().filter(|word| !word.starts_with("xmlns=")).collect();
    format!("{} xmlns=\"{NAMESPACE}\"{end}{rest}", words.join(" "))
}

fn text(answer: &mut Response<Body>, limit: u64) -> Result<String, ureq::Error> {
    answer.body_mut().with_config().limit(limit).lossy_utf8(true).read_to_string()
}

fn refused(status: StatusCode, xml: &str) -> BucketError {
    let code = element(xml, "Code").map_or_else(|| format!("HTTP {status}"), str::to_owned);
    let text = element(xml, "Message").unwrap_or("the storage says nothing more").to_owned();
    BucketError::Refused { status, code, text }
}

impl Bucket {
    /// Sends no request yet.
    pub(super) fn open(s3: &S3) -> Result<Self, BucketError> {
        let style = if s3.in_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let wrong = |why: String| {
            let text = format!(
                "etcd-s3-endpoint is no address: found {}, expected one such as nas.lan:9000 ({why})",
                s3.endpoint
            );
            BucketError::Unusable(text)
        };
        let endpoint = s3.endpoint.parse().map_err(|error| wrong(format!("{error}")))?;
        let place = Place::new(endpoint, style, s3.bucket.clone(), s3.region.clone());
        let (key, secret) = (s3.access_key.expose(), s3.secret_key.expose());
        let credentials = match &s3.session_token {
            Some(token) => Credentials::new_with_token(key, secret, token.expose()),
            None => Credentials::new(key, secret),
        };
        Ok(Self {
            agent: agent(s3)?,
            place: place.map_err(|error| wrong(error.to_string()))?,
            credentials,
            folder: s3.folder.clone(),
        })
    }

    fn key(&self, name: &str) -> String {
        if self.folder.is_empty() { name.to_owned() } else { format!("{}/{name}", self.folder) }
    }

    /// Where a backup is, as K3s writes it.
    pub(super) fn location(&self, name: &str) -> String {
        format!("s3://{}/{}", self.place.name(), self.key(name))
    }

    fn silent(&self, source: ureq::Error) -> BucketError {
        let url = self.place.base_url().origin().ascii_serialization();
        BucketError::Silent { url, source }
    }

    /// One request, until the answer is final.
    fn ask<'a, A: S3Action<'a>>(
        &self,
        action: &A,
        body: Option<&[u8]>,
        from: u64,
    ) -> Result<Response<Body>, BucketError> {
        let mut pause = PAUSE;
        for _ in 1..ATTEMPTS {
            match self.ask_once(action, body, from) {
                Err(error) if error.passes() => thread::sleep(pause),
                answer => return answer,
            }
            pause *= 2;
        }
        self.ask_once(action, body, from)
    }

    fn ask_once<'a, A: S3Action<'a>>(
        &self,
        action: &A,
        body: Option<&[u8]>,
        from: u64,
    ) -> Result<Response<Body>, BucketError> {
        let url = action.sign(SIGNED_FOR);
        let mut request = Request::builder().method(A::METHOD.to_str()).uri(url.as_str());
        if from != 0 {
            request = request.header("range", format!("bytes={from}-"));
        }
        let silent = |error: ureq::Error| self.silent(error);
        let answer = match body {
            Some(body) => self.agent.run(request.body(body).map_err(|error| silent(error.into()))?),
            None => self.agent.run(request.body(()).map_err(|error| silent(error.into()))?),
        };
        let mut answer = answer.map_err(silent)?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        let xml = text(&mut answer, ERROR_BYTES_MAX).unwrap_or_default();
        Err(refused(answer.status(), &xml))
    }

    /// The objects in the folder.
    pub(super) fn list(&self) -> Result<Vec<Entry>, BucketError> {
        let strange = || BucketError::Strange(self.place.base_url().to_string());
        let prefix = self.key("");
        let (mut objects, mut next): (Vec<Entry>, Option<String>) = (Vec::new(), None);
        for _ in 0..LIST_PAGES_MAX {
            let mut action = self.place.list_objects_v2(Some(&self.credentials));
            action.with_prefix(prefix.as_str());
            // Not what is in folders of this one.
            action.with_delimiter("/");
            if let Some(token) = next.take() {
                action.with_continuation_token(token);
            }
            let mut answer = self.ask(&action, None, 0)?;
            let xml = text(&mut answer, LIST_BYTES_MAX).map_err(|error| self.silent(error))?;
            let page =
                ListObjectsV2::parse_response(&in_namespace(&xml)).map_err(|_error| strange())?;

            objects.extend(page.contents.into_iter().filter_map(|object| {
                let name = object
                    .key
                    .strip_prefix(&prefix)
                    .filter(|name| !name.is_empty() && !name.contains('/'))?;
                let changed = object.last_modified.and_then(|time| time.parse::<Timestamp>().ok());
                let changed = changed.and_then(|time| SystemTime::try_from(time).ok());
                Some(Entry {
                    name: name.to_owned(),
                    bytes: object.size.unwrap_or(0),
                    changed: changed.unwrap_or(SystemTime::UNIX_EPOCH),
                })
            }));
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(objects);
            }
        }
        Err(strange())
    }

    /// Brings a backup there, in the place of one of its name.
    pub(super) fn put(
        &self,
        name: &str,
        bytes: u64,
        source: &mut Source<'_>,
    ) -> Result<(), BucketError> {
        let key = self.key(name);
        if bytes <= PART_BYTES {
            let mut all = vec![0; usize::try_from(bytes).unwrap_or(usize::MAX)];
            source(0, &mut all)?;
            let action = self.place.put_object(Some(&self.credentials), &key);
            return self.ask(&action, Some(&all), 0).map(drop);
        }
        let action = self.place.create_multipart_upload(Some(&self.credentials), &key);
        let mut answer = self.ask(&action, Some(&[]), 0)?;
        let xml = text(&mut answer, ERROR_BYTES_MAX).map_err(|error| self.silent(error))?;
        let created = CreateMultipartUpload::parse_response(&in_namespace(&xml))
            .map_err(|_error| BucketError::Strange(self.place.base_url().to_string()))?;
        let upload = created.upload_id();
        let done = self.put_parts(&key, upload, bytes, source);
        if done.is_err() {
            // Parts of an incomplete upload cost room. What is wrong is told already.
            let action = self.place.abort_multipart_upload(Some(&self.credentials), &key, upload);
            drop(self.ask_once(&action, None, 0));
        }
        done
    }

    fn put_parts(
        &self,
        key: &str,
        upload: &str,
        bytes: u64,
        source: &mut Source<'_>,
    ) -> Result<(), BucketError> {
        let credentials = Some(&self.credentials);
        let (mut tags, mut part, mut at) = (Vec::new(), Vec::new(), 0);
        for number in 1..=u16::MAX {
            let length = (bytes - at).min(PART_BYTES);
            part.resize(usize::try_from(length).unwrap_or(usize::MAX), 0);
            source(at, &mut part)?;
            let action = self.place.upload_part(credentials, key, number, upload);
            let answer = self.ask(&action, Some(&part), 0)?;
            let tag = answer.headers().get("etag").and_then(|tag| tag.to_str().ok());
            let strange = || BucketError::Strange(self.place.base_url().to_string());
            tags.push(tag.ok_or_else(strange)?.to_owned());
            at += length;
            if at == bytes {
                break;
            }
        }
        let tags = || tags.iter().map(String::as_str);
        let action = self.place.complete_multipart_upload(credentials, key, upload, tags());
        let body = self.place.complete_multipart_upload(credentials, key, upload, tags()).body();
        let mut answer = self.ask(&action, Some(body.as_bytes()), 0)?;
        // It may be an error all the same.
        let xml = text(&mut answer, ERROR_BYTES_MAX).map_err(|error| self.silent(error))?;
        let completed = CompleteMultipartUploadResponse::parse(&in_namespace(&xml));
        completed.map(drop).map_err(|_error| refused(answer.status(), &xml))
    }

    /// Reads an object from an offset on.
    pub(super) fn get(&self, name: &str, from: u64) -> Result<Download<'_>, BucketError> {
        let key = self.key(name);
        let answer = self.ask(&self.place.get_object(Some(&self.credentials), &key), None, from)?;
        // A storage may ignore the range and send everything.
        let begin = if answer.status() == StatusCode::PARTIAL_CONTENT { from } else { 0 };
        let end = answer.body().content_length().map(|left| begin + left);
        let mut body = answer.into_body().into_with_config().limit(u64::MAX).reader();
        let skipped = io::copy(&mut (&mut body).take(from - begin), &mut io::sink());
        skipped.map_err(|error| self.silent(error.into()))?;
        Ok(Download { bucket: self, name: name.to_owned(), body, at: from, end, broken: 0 })
    }

    /// Removes a backup. One that is not there is none.
    pub(super) fn remove(&self, name: &str) -> Result<(), BucketError> {
        let key = self.key(name);
        self.ask(&self.place.delete_object(Some(&self.credentials), &key), None, 0).map(drop)
    }
}

/// An object's bytes. Goes on where an answer broke off.
pub(super) struct Download<'a> {
    bucket: &'a Bucket,
    name: String,
    body: BodyReader<'static>,
    at: u64,
    end: Option<u64>,
    broken: u32,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let error = match self.body.read(buffer) {
                Ok(0) if !buffer.is_empty() && self.end.is_some_and(|end| self.at < end) => {
                    io::ErrorKind::UnexpectedEof.into()
                }
                Ok(length) => {
                    self.at += length as u64;
                    return Ok(length);
                }
                Err(error) => error,
            };
            let broken = self.broken + 1;
            if broken == ATTEMPTS {
                return Err(io::Error::other(self.bucket.silent(ureq::Error::Io(error))));
            }
            thread::sleep(PAUSE);
            let again = self.bucket.get(&self.name, self.at).map_err(io::Error::other)?;
            *self = Self { broken, ..again };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_in_any_namespace() {
        for attributes in [
            "",
            " xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
            " xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"",
        ] {
            let xml = format!(
                "<?xml version='1.0' encoding='UTF-8'?>\n<ListBucketResult{attributes}><Name>b</Name>\
                 <IsTruncated>false</IsTruncated><Contents><Key>a-1</Key><Generation>17</Generation>\
                 <Size>5</Size></Contents></ListBucketResult>"
            );
            let page = ListObjectsV2::parse_response(&in_namespace(&xml)).unwrap();
            let found: Vec<_> = page.contents.iter().map(|one| (&*one.key, one.size)).collect();
            assert_eq!(found, [("a-1", Some(5))], "{attributes}");
        }
        assert!(ListObjectsV2::parse_response(&in_namespace("<html>Log in</html>")).is_err());
    }
}
