//! A client for S3-compatible storage. Each backup is one object with the same name as its file.
//!
//! Every request blocks, so a `BucketClient` must be used on its own thread (`run_on_thread`).
//!
//! # Invariants
//!
//! - An object is either complete or absent, because S3 shows an upload only once it is completed.
//! - Memory use does not depend on the size of a backup: only one part is in memory at a time.
//! - Every upload carries `Content-MD5`, which a bucket with Object Lock requires.
//! - A download requests no more than its reader needs, because a connection with an unread
//!   response cannot be used again.
//! - A request that fails with a transient error is retried. Any other error is reported with the
//!   service's own message.

pub mod objects;

use std::io::{self, Read};
use std::ops::Range;
use std::thread;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use k3s_server_settings::config::{S3, S3Error};
use md5::{Digest as _, Md5};
use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rusty_s3::actions::{CompleteMultipartUploadResponse, ListObjectsV2};
use rusty_s3::{Bucket as Place, Credentials, S3Action, UrlStyle};
use thiserror::Error;
use ureq::http::{Request, Response, StatusCode};
use ureq::{Agent, Body, BodyReader, Proxy};

use super::catalog::ListedFile;
use k3s_server_host::http_client::{self, TrustedCertificates};

/// The size of one upload part. It is the smallest that S3 accepts, except for the last part.
const PART_BYTES: u64 = 5 << 20;

/// The validity period of a request's signature.
const SIGNED_FOR: Duration = Duration::from_hours(1);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of attempts per request. The backoff starts at [`INITIAL_BACKOFF`] and doubles each
/// time.
const ATTEMPTS: u32 = 4;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);

/// The size limit for the body of an error response.
const ERROR_BYTES_MAX: u64 = 64 << 10;

/// The size limit for one page of a listing, which has at most a thousand objects.
const LIST_BYTES_MAX: u64 = 16 << 20;

/// The maximum number of pages in a listing. Pages may be empty, but a service that never ends a
/// listing is broken.
const LIST_PAGES_MAX: u32 = 1_000;

/// The XML namespace that `rusty_s3` expects.
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// An error from an S3 operation.
#[derive(Debug, Error)]
pub enum BucketError {
    /// The S3 settings are invalid or incomplete.
    #[error(transparent)]
    Settings(#[from] S3Error),
    /// A setting turned out to be unusable, or the operation cannot be carried out.
    #[error("{0}")]
    Unusable(String),
    /// No HTTP response was received.
    #[error("cannot reach {url}: {source}{}", tls_remedy(url, source))]
    Unreachable {
        /// The URL of the service.
        url: String,
        source: ureq::Error,
    },
    /// The service returned an error.
    #[error("{code}: {text}{}", fix(code))]
    Refused {
        status: StatusCode,
        /// The S3 error code.
        code: String,
        /// The service's error message.
        text: String,
    },
    /// The response is not valid S3.
    #[error("{0} did not return a valid S3 response: check etcd-s3-endpoint")]
    InvalidResponse(String),
    /// A local I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The code used for a 400 response without an S3 error code, which is what a TLS port returns to
/// plain HTTP.
const BAD_REQUEST: &str = "HTTP 400 Bad Request";

/// Returns the suggested fix for an S3 error code, as a suffix for the message.
fn fix(code: &str) -> &'static str {
    match code {
        "NoSuchBucket" => "; create the bucket, or correct etcd-s3-bucket",
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" => {
            "; correct etcd-s3-access-key and etcd-s3-secret-key"
        }
        "AccessDenied" => "; allow this key to list, read, write and delete objects in the bucket",
        "InvalidObjectState" => {
            "; restore the object from the bucket's archive, and let no lifecycle rule archive backups"
        }
        "RequestTimeTooSkewed" => "; correct the clock of this host: see `timedatectl`",
        "PermanentRedirect"
        | "TemporaryRedirect"
        | "AuthorizationHeaderMalformed"
        | "AuthorizationQueryParametersError"
        | "IllegalLocationConstraintException" => "; correct etcd-s3-region",
        BAD_REQUEST => {
            "; check etcd-s3-endpoint, and set etcd-s3-insecure only if the service does not \
             use TLS"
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

/// Returns the suggested fix for a failed TLS handshake, as a suffix for the message.
fn tls_remedy(url: &str, error: &ureq::Error) -> &'static str {
    use CertificateError::{ExpiredContext, NotValidForNameContext, NotValidYetContext};
    use rustls::Error::{InvalidCertificate, InvalidMessage};
    let is_cut =
        matches!(error, ureq::Error::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof);
    match tls_error(error) {
        Some(InvalidMessage(_)) => "; the service does not use TLS: set `etcd-s3-insecure: true`",
        Some(InvalidCertificate(NotValidForNameContext { .. })) => {
            "; set etcd-s3-endpoint to a host name that its certificate is valid for"
        }
        Some(InvalidCertificate(ExpiredContext { .. } | NotValidYetContext { .. })) => {
            "; renew its certificate, or correct the clock of this host"
        }
        Some(InvalidCertificate(_)) => "; set etcd-s3-endpoint-ca to its certificate or its CA",
        None if is_cut && url.starts_with("https:") => {
            "; if the service does not use TLS, set `etcd-s3-insecure: true`"
        }
        Some(_) | None => "",
    }
}

impl BucketError {
    /// Returns whether the error is transient, so that a retry may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { source, .. } => tls_error(source).is_none(),
            Self::Refused { status, code, .. } => {
                // `InsufficientStorage` is a server error, but a persistent one.
                let is_busy =
                    status.is_server_error() && *status != StatusCode::INSUFFICIENT_STORAGE;
                is_busy
                    || [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(status)
                    || code == "RequestTimeout"
            }
            Self::Settings(_) | Self::Unusable(_) | Self::InvalidResponse(_) | Self::Io(_) => false,
        }
    }
}

/// A callback that fills a buffer with a file's bytes from the given offset.
pub(super) type ReadAtOffset<'a> = dyn FnMut(u64, &mut [u8]) -> io::Result<()> + 'a;

/// The part of a request that is not in its URL.
#[derive(Clone, Copy)]
enum Payload<'a> {
    None,
    Body(&'a [u8]),
    /// The bytes to download. The range must not be empty.
    Range(&'a Range<u64>),
}

/// A client for one folder of an S3 bucket. Clones share their connections.
#[derive(Clone, Debug)]
pub(super) struct BucketClient {
    agent: Agent,
    endpoint_bucket: Place,
    credentials: Credentials,
    folder: String,
}

/// Runs blocking S3 work on its own thread, which the process does not wait for when it exits.
pub(super) async fn run_on_thread<T: Send + 'static>(
    send: impl FnOnce() -> Result<T, BucketError> + Send + 'static,
) -> Result<T, BucketError> {
    k3s_server_base::env::threads::apart("s3", send).await?
}

fn agent(s3: &S3) -> Result<Agent, BucketError> {
    let timeout = Some(s3.timeout).filter(|timeout| !timeout.is_zero());
    let mut config = http_client::settings(&s3.endpoint)
        .http_status_as_error(false)
        // Do not follow redirects, because a signature is valid for only one host.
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
                let text = "etcd-s3-proxy is not a valid proxy URL: expected one such as \
                     http://proxy.lan:3128";
                BucketError::Unusable(text.to_owned())
            })?),
        };
        config = config.proxy(proxy);
    }
    let trust = match &s3.authorities[..] {
        _ if !s3.verify => TrustedCertificates::Any,
        [] => TrustedCertificates::Board,
        texts => TrustedCertificates::Only(certificates(texts).map_err(BucketError::Unusable)?),
    };
    Ok(http_client::client(config, trust))
}

/// Loads CA certificates. Each of `texts` is the path of a PEM file, or such a file encoded in
/// base64.
fn certificates(texts: &[String]) -> Result<Vec<CertificateDer<'static>>, String> {
    let parse = |pem: &[u8]| CertificateDer::pem_slice_iter(pem).flatten().collect::<Vec<_>>();
    let mut found = Vec::new();
    // The `base64` tool wraps its output, and K3s ignores the line breaks.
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
    let none = "etcd-s3-endpoint-ca contains no certificate: expected paths of PEM files, or a PEM \
         file encoded in base64";
    if found.is_empty() { Err(none.to_owned()) } else { Ok(found) }
}

/// Returns the text of the first XML element called `name`, at any depth. Services structure their
/// error responses differently.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once(&format!("</{name}>")).map(|(text, _)| text)
}

/// Moves a response into Amazon's XML namespace. Google uses its own, and some services use none.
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

fn text(response: &mut Response<Body>, limit: u64) -> Result<String, ureq::Error> {
    response.body_mut().with_config().limit(limit).lossy_utf8(true).read_to_string()
}

fn refused(status: StatusCode, xml: &str) -> BucketError {
    let code = element(xml, "Code").map_or_else(|| format!("HTTP {status}"), str::to_owned);
    let text = element(xml, "Message").unwrap_or("the service gave no further details").to_owned();
    BucketError::Refused { status, code, text }
}

/// Adds the checksum of `body` to the signed headers of an upload.
fn with_checksum<'a, A: S3Action<'a>>(mut action: A, body: &[u8]) -> A {
    action.headers_mut().insert("content-md5", BASE64.encode(Md5::digest(body)));
    action
}

/// Returns the offset at which the response to a request for the bytes from `from` on begins, or
/// `None` if the response lacks the first of these bytes.
///
/// The status alone does not show that: rclone sends a range with the status 200, and other
/// services use that status when they ignore the range.
fn first_byte(status: StatusCode, content_range: Option<&str>, from: u64) -> Option<u64> {
    let Some(content_range) = content_range else {
        return Some(if status == StatusCode::PARTIAL_CONTENT { from } else { 0 });
    };
    let (first, _) = content_range.strip_prefix("bytes ")?.split_once('-')?;
    first.parse().ok().filter(|first| *first <= from)
}

impl BucketClient {
    /// Creates a client, without sending a request.
    pub(super) fn open(s3: &S3) -> Result<Self, BucketError> {
        let style = if s3.in_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let wrong = |why: String| {
            let text = format!(
                "etcd-s3-endpoint is not a valid address: found {}, expected one such as \
                 nas.lan:9000 ({why})",
                s3.endpoint
            );
            BucketError::Unusable(text)
        };
        let endpoint = s3.endpoint.parse().map_err(|error| wrong(format!("{error}")))?;
        let endpoint_bucket = Place::new(endpoint, style, s3.bucket.clone(), s3.region.clone());
        let key = s3.access_key.expose();
        let secret = s3.secret_key.expose();
        let credentials = match &s3.session_token {
            Some(token) => Credentials::new_with_token(key, secret, token.expose()),
            None => Credentials::new(key, secret),
        };
        Ok(Self {
            agent: agent(s3)?,
            endpoint_bucket: endpoint_bucket.map_err(|error| wrong(error.to_string()))?,
            credentials,
            folder: s3.folder.clone(),
        })
    }

    fn key(&self, name: &str) -> String {
        if self.folder.is_empty() { name.to_owned() } else { format!("{}/{name}", self.folder) }
    }

    /// Returns the `s3://` URL of a backup, in the form that K3s uses.
    pub(super) fn location(&self, name: &str) -> String {
        format!("s3://{}/{}", self.endpoint_bucket.name(), self.key(name))
    }

    fn unreachable(&self, source: ureq::Error) -> BucketError {
        let url = self.endpoint_bucket.base_url().origin().ascii_serialization();
        BucketError::Unreachable { url, source }
    }

    fn invalid_response(&self) -> BucketError {
        BucketError::InvalidResponse(self.endpoint_bucket.base_url().to_string())
    }

    /// Sends a request, and retries it after transient errors.
    fn send<'a>(
        &self,
        mut action: impl S3Action<'a>,
        payload: Payload<'_>,
    ) -> Result<Response<Body>, BucketError> {
        let mut backoff = INITIAL_BACKOFF;
        for _ in 1..ATTEMPTS {
            match self.send_once(&mut action, payload) {
                Err(error) if error.is_transient() => thread::sleep(backoff),
                response => return response,
            }
            backoff *= 2;
        }
        self.send_once(&mut action, payload)
    }

    fn send_once<'a, A: S3Action<'a>>(
        &self,
        action: &mut A,
        payload: Payload<'_>,
    ) -> Result<Response<Body>, BucketError> {
        let url = action.sign(SIGNED_FOR);
        let mut request = Request::builder().method(A::METHOD.to_str()).uri(url.as_str());
        for (name, value) in action.headers_mut().iter() {
            request = request.header(name, value);
        }
        if let Payload::Range(range) = payload {
            request = request.header("range", format!("bytes={}-{}", range.start, range.end - 1));
        }
        let unreachable = |error: ureq::Error| self.unreachable(error);
        let response = match payload {
            Payload::Body(body) => {
                self.agent.run(request.body(body).map_err(|error| unreachable(error.into()))?)
            }
            Payload::None | Payload::Range(_) => {
                self.agent.run(request.body(()).map_err(|error| unreachable(error.into()))?)
            }
        };
        let mut response = response.map_err(unreachable)?;
        if response.status().is_success() {
            return Ok(response);
        }
        let xml = text(&mut response, ERROR_BYTES_MAX).unwrap_or_default();
        Err(refused(response.status(), &xml))
    }

    /// Lists the objects in the folder.
    pub(super) fn list(&self) -> Result<Vec<ListedFile>, BucketError> {
        let prefix = self.key("");
        let mut objects: Vec<ListedFile> = Vec::new();
        let mut next: Option<String> = None;
        for _ in 0..LIST_PAGES_MAX {
            let mut action = self.endpoint_bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(prefix.as_str());
            // Exclude subfolders.
            action.with_delimiter("/");
            if let Some(token) = next.take() {
                action.with_continuation_token(token);
            }
            let mut response = self.send(action, Payload::None)?;
            let xml =
                text(&mut response, LIST_BYTES_MAX).map_err(|error| self.unreachable(error))?;
            let page = ListObjectsV2::parse_response(&in_namespace(&xml))
                .map_err(|_error| self.invalid_response())?;

            objects.extend(page.contents.into_iter().filter_map(|object| {
                let name = object
                    .key
                    .strip_prefix(&prefix)
                    .filter(|name| !name.is_empty() && !name.contains('/'))?;
                let changed = object.last_modified.and_then(|time| SystemTime::try_from(time).ok());
                Some(ListedFile {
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
        Err(self.invalid_response())
    }

    /// Uploads a backup, replacing any object with the same name.
    pub(super) fn put(
        &self,
        name: &str,
        bytes: u64,
        source: &mut ReadAtOffset<'_>,
    ) -> Result<(), BucketError> {
        let key = self.key(name);
        if bytes <= PART_BYTES {
            let mut all = vec![0; usize::try_from(bytes).unwrap_or(usize::MAX)];
            source(0, &mut all)?;
            let action = self.endpoint_bucket.put_object(Some(&self.credentials), &key);
            return self.send(with_checksum(action, &all), Payload::Body(&all)).map(drop);
        }
        let action = self.endpoint_bucket.create_multipart_upload(Some(&self.credentials), &key);
        let mut response = self.send(action, Payload::Body(&[]))?;
        let xml = text(&mut response, ERROR_BYTES_MAX).map_err(|error| self.unreachable(error))?;
        // rclone gives the root element another name than Amazon does.
        let upload = element(&xml, "UploadId").ok_or_else(|| self.invalid_response())?;
        let done = self.put_parts(&key, upload, bytes, source);
        if done.is_err() {
            // Abort the upload, because its parts use storage. Errors are ignored in favour of the
            // first one.
            let mut action =
                self.endpoint_bucket.abort_multipart_upload(Some(&self.credentials), &key, upload);
            drop(self.send_once(&mut action, Payload::None));
        }
        done
    }

    fn put_parts(
        &self,
        key: &str,
        upload: &str,
        bytes: u64,
        source: &mut ReadAtOffset<'_>,
    ) -> Result<(), BucketError> {
        let credentials = Some(&self.credentials);
        let mut tags = Vec::new();
        let mut part = Vec::new();
        let mut offset = 0;

        for number in 1..=u16::MAX {
            let length = (bytes - offset).min(PART_BYTES);
            part.resize(usize::try_from(length).unwrap_or(usize::MAX), 0);
            source(offset, &mut part)?;

            let action = self.endpoint_bucket.upload_part(credentials, key, number, upload);
            let response = self.send(with_checksum(action, &part), Payload::Body(&part))?;
            let tag = response.headers().get("etag").and_then(|tag| tag.to_str().ok());
            tags.push(tag.ok_or_else(|| self.invalid_response())?.to_owned());

            offset += length;
            if offset == bytes {
                break;
            }
        }

        self.complete_upload(key, upload, &tags)
    }

    /// Joins the parts with these ETags into one object.
    fn complete_upload(&self, key: &str, upload: &str, tags: &[String]) -> Result<(), BucketError> {
        let tags = tags.iter().map(String::as_str);
        let action = self.endpoint_bucket.complete_multipart_upload(
            Some(&self.credentials),
            key,
            upload,
            tags,
        );
        let body = action.clone().body().map_err(|_error| self.invalid_response())?;
        let mut response = self.send(action, Payload::Body(body.as_bytes()))?;

        // The body may contain an error despite the success status.
        let xml = text(&mut response, ERROR_BYTES_MAX).map_err(|error| self.unreachable(error))?;
        let completed = CompleteMultipartUploadResponse::parse(&in_namespace(&xml));
        completed.map(drop).map_err(|_error| refused(response.status(), &xml))
    }

    /// Downloads the part of an object that lies within `range`.
    pub(super) fn get(
        &self,
        name: &str,
        range: Range<u64>,
    ) -> Result<ObjectReader<'_>, BucketError> {
        let reader = |body, left| ObjectReader {
            bucket: self,
            name: name.to_owned(),
            body,
            left,
            broken: 0,
        };
        if range.is_empty() {
            return Ok(reader(None, range));
        }
        let key = self.key(name);
        let action = self.endpoint_bucket.get_object(Some(&self.credentials), &key);
        let response = match self.send(action, Payload::Range(&range)) {
            Err(BucketError::Refused { status: StatusCode::RANGE_NOT_SATISFIABLE, .. }) => {
                return Ok(reader(None, range));
            }
            response => response?,
        };
        let content_range = response.headers().get("content-range").and_then(|it| it.to_str().ok());
        let begin = first_byte(response.status(), content_range, range.start)
            .ok_or_else(|| self.invalid_response())?;
        let mut body = response.into_body().into_with_config().limit(u64::MAX).reader();
        let skipped = io::copy(&mut (&mut body).take(range.start - begin), &mut io::sink());
        skipped.map_err(|error| self.unreachable(error.into()))?;
        Ok(reader(Some(body), range))
    }

    /// Deletes a backup. Deleting a missing object is not an error.
    pub(super) fn remove(&self, name: &str) -> Result<(), BucketError> {
        let key = self.key(name);
        self.send(self.endpoint_bucket.delete_object(Some(&self.credentials), &key), Payload::None)
            .map(drop)
    }
}

/// A reader for an object that resumes the download if the connection breaks.
pub(super) struct ObjectReader<'a> {
    bucket: &'a BucketClient,
    name: String,
    /// The response, or `None` if the object has no bytes in the range.
    body: Option<BodyReader<'static>>,
    /// The part of the range that has not been read.
    left: Range<u64>,
    broken: u32,
}

impl Read for ObjectReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let Some(body) = &mut self.body else { return Ok(0) };
            // A response that ends before its announced length is an error.
            let error = match body.take(self.left.end - self.left.start).read(buffer) {
                Ok(length) => {
                    self.left.start += length as u64;
                    return Ok(length);
                }
                Err(error) => error,
            };
            let broken = self.broken + 1;
            if broken == ATTEMPTS {
                return Err(io::Error::other(self.bucket.unreachable(ureq::Error::Io(error))));
            }
            thread::sleep(INITIAL_BACKOFF);
            let again = self.bucket.get(&self.name, self.left.clone()).map_err(io::Error::other)?;
            *self = Self { broken, ..again };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_alone_decides_whether_a_response_without_a_code_is_repeated() {
        for (status, expected) in
            [(408, true), (429, true), (503, true), (403, false), (507, false)]
        {
            let status = StatusCode::from_u16(status).unwrap();
            let error = BucketError::Refused { status, code: String::new(), text: String::new() };
            assert_eq!(error.is_transient(), expected, "{status}");
        }
    }

    #[test]
    fn content_range_decides_where_a_response_begins() {
        for (status, content_range, expected) in [
            (StatusCode::PARTIAL_CONTENT, Some("bytes 10-19/50"), Some(10)),
            (StatusCode::OK, Some("bytes 10-19/50"), Some(10)),
            (StatusCode::PARTIAL_CONTENT, Some("bytes 0-49/50"), Some(0)),
            (StatusCode::OK, None, Some(0)),
            (StatusCode::PARTIAL_CONTENT, None, Some(10)),
            (StatusCode::PARTIAL_CONTENT, Some("bytes 11-19/50"), None),
            (StatusCode::OK, Some("bytes */50"), None),
        ] {
            assert_eq!(first_byte(status, content_range, 10), expected, "{content_range:?}");
        }
    }

    #[test]
    fn listing_is_parsed_in_any_xml_namespace() {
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
