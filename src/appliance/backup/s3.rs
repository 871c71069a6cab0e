//! Backups in S3-compatible storage: an object for each, called as its file.
//!
//! Every request waits for its answer, so a [`Bucket`] belongs on a thread of its own ([`apart`]).
//!
//! # Invariants
//!
//! - An object is there whole or not at all: the storage shows an upload when it is completed.
//! - Memory does not grow with a backup: one part of it is in memory.
//! - A request that fails for a reason that passes is sent again. Every other error is told in the
//!   storage's own words.

use std::io::{self, Read as _};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use rusty_s3::actions::{CompleteMultipartUploadResponse, CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Bucket as Place, Credentials, S3Action, UrlStyle};
use thiserror::Error;
use tokio::sync::oneshot;
use ureq::http::{Request, Response, StatusCode};
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, Body, Proxy};

use k3s_server_settings::config::{S3, S3Error};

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

/// Why storage does not do what it is asked for.
#[derive(Debug, Error)]
pub enum BucketError {
    /// Nobody can be asked.
    #[error(transparent)]
    Settings(#[from] S3Error),
    /// A setting that only shows when it is used.
    #[error("{0}")]
    Unusable(String),
    /// No answer.
    #[error("{url} does not answer: {source}")]
    Silent {
        /// Who.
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
        _ => "",
    }
}

impl BucketError {
    /// Whether the same request may succeed in a moment.
    fn passes(&self) -> bool {
        match self {
            Self::Silent { source, .. } => !matches!(source, ureq::Error::Rustls(_)),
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

/// One backup there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// Its name, without the folder.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// When it was written.
    pub changed: SystemTime,
}

/// Gives the bytes of a file from an offset on.
pub type Source<'a> = dyn FnMut(u64, &mut [u8]) -> io::Result<()> + 'a;

/// A place for backups.
#[derive(Debug)]
pub struct Bucket {
    agent: Agent,
    place: Place,
    credentials: Credentials,
    folder: String,
}

/// Asks on a thread of its own. The process does not wait for it when it ends.
pub async fn apart<T: Send + 'static>(
    ask: impl FnOnce() -> Result<T, BucketError> + Send + 'static,
) -> Result<T, BucketError> {
    let (done, answer) = oneshot::channel();
    thread::Builder::new().name("s3".to_owned()).spawn(move || drop(done.send(ask())))?;
    answer.await.map_err(io::Error::other)?
}

fn authorities(texts: &[String]) -> Result<RootCerts, BucketError> {
    if texts.is_empty() {
        return Ok(RootCerts::PlatformVerifier);
    }
    let mut found: Vec<Certificate<'static>> = Vec::new();
    for text in texts {
        let pem = match BASE64.decode(text) {
            Ok(pem) => pem,
            Err(_a_path) => std::fs::read(text).map_err(|error| {
                BucketError::Unusable(format!("cannot read etcd-s3-endpoint-ca {text}: {error}"))
            })?,
        };
        let items = parse_pem(&pem).filter_map(Result::ok);
        for item in items {
            if let PemItem::Certificate(certificate) = item {
                found.push(certificate);
            }
        }
    }
    if found.is_empty() {
        let text =
            "etcd-s3-endpoint-ca has no certificate: expected PEM files, or such a file in base64";
        return Err(BucketError::Unusable(text.to_owned()));
    }
    Ok(RootCerts::new_with_certs(&found))
}

fn agent(s3: &S3) -> Result<Agent, BucketError> {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(authorities(&s3.authorities)?)
        .disable_verification(!s3.verify);
    let timeout = Some(s3.timeout).filter(|timeout| !timeout.is_zero());
    let mut config = Agent::config_builder()
        .tls_config(tls.build())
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
    Ok(config.build().new_agent())
}

/// The text of an XML element, wherever it is. Errors differ between services in everything else.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once(&format!("</{name}>")).map(|(text, _)| text)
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
    /// Asks nobody yet.
    pub fn open(s3: &S3) -> Result<Self, BucketError> {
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
    pub fn location(&self, name: &str) -> String {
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

    /// The backups there.
    pub fn list(&self) -> Result<Vec<Object>, BucketError> {
        let strange = || BucketError::Strange(self.place.base_url().to_string());
        let prefix = self.key("");
        let (mut objects, mut next): (Vec<Object>, Option<String>) = (Vec::new(), None);
        loop {
            let mut action = self.place.list_objects_v2(Some(&self.credentials));
            action.with_prefix(prefix.as_str());
            // Not what is in folders of this one.
            action.with_delimiter("/");
            if let Some(token) = next.take() {
                action.with_continuation_token(token);
            }
            let mut answer = self.ask(&action, None, 0)?;
            let xml = text(&mut answer, LIST_BYTES_MAX).map_err(|error| self.silent(error))?;
            let page = ListObjectsV2::parse_response(&xml).map_err(|_error| strange())?;
            let before = objects.len();
            objects.extend(page.contents.into_iter().filter_map(|object| {
                let name = object.key.strip_prefix(&prefix).filter(|name| !name.is_empty())?;
                let changed = object.last_modified.and_then(|time| time.parse::<Timestamp>().ok());
                let changed = changed.and_then(|time| SystemTime::try_from(time).ok());
                Some(Object {
                    name: name.to_owned(),
                    bytes: object.size.unwrap_or(0),
                    changed: changed.unwrap_or(SystemTime::UNIX_EPOCH),
                })
            }));
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(objects);
            }
            if objects.len() == before && page.common_prefixes.is_empty() {
                return Err(strange());
            }
        }
    }

    /// Brings a backup there, in the place of one of its name.
    pub fn put(&self, name: &str, bytes: u64, source: &mut Source<'_>) -> Result<(), BucketError> {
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
        let created = CreateMultipartUpload::parse_response(&xml)
            .map_err(|_error| BucketError::Strange(self.place.base_url().to_string()))?;
        let upload = created.upload_id();
        let done = self.put_parts(&key, upload, bytes, source);
        if done.is_err() {
            // Parts that nobody completes cost room. What is wrong is told already.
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
        let completed = CompleteMultipartUploadResponse::parse(&xml);
        completed.map(drop).map_err(|_error| refused(answer.status(), &xml))
    }

    /// Reads a backup, and goes on where an answer broke off.
    pub fn get(
        &self,
        name: &str,
        take: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), BucketError> {
        let key = self.key(name);
        let (mut at, mut broken, mut piece) = (0_u64, 0, vec![0; 256 << 10]);
        loop {
            let action = self.place.get_object(Some(&self.credentials), &key);
            let answer = self.ask(&action, None, at)?;
            if at != 0 && answer.status() != StatusCode::PARTIAL_CONTENT {
                return Err(BucketError::Strange(self.place.base_url().to_string()));
            }
            let end = answer.body().content_length().map(|left| at + left);
            let mut reader = answer.into_body().into_with_config().limit(u64::MAX).reader();
            let error = loop {
                match reader.read(&mut piece) {
                    Ok(0) if end.is_none_or(|end| at == end) => return Ok(()),
                    Ok(0) => break io::ErrorKind::UnexpectedEof.into(),
                    Ok(length) => {
                        take(&piece[..length])?;
                        at += length as u64;
                    }
                    Err(error) => break error,
                }
            };
            broken += 1;
            if broken == ATTEMPTS {
                return Err(self.silent(ureq::Error::Io(error)));
            }
            thread::sleep(PAUSE);
        }
    }

    /// Removes a backup. One that is not there is none.
    pub fn remove(&self, name: &str) -> Result<(), BucketError> {
        let key = self.key(name);
        self.ask(&self.place.delete_object(Some(&self.credentials), &key), None, 0).map(drop)
    }
}
