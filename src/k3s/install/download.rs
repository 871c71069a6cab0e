//! Downloads the files of a K3s release over HTTP, through the proxy that the environment names.

use std::io::Read;
use std::time::Duration;

use ureq::{Agent, Body};

use super::error::InstallError;
use crate::release::{self, Architecture, Checksum, K3sVersion};
use k3s_server_host::http_client::{self, TrustedCertificates};

/// The timeout for connecting and for each read. The whole download has no limit, because links may
/// be slow.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A generous limit for a list of checksums.
const LIST_BYTES_MAX: u64 = 64 << 10;

fn agent(url: &str) -> Agent {
    let config = http_client::settings(url)
        // A redirect must not downgrade to plain HTTP.
        .https_only(url.starts_with("https:"))
        .timeout_resolve(Some(TIMEOUT))
        .timeout_connect(Some(TIMEOUT))
        .timeout_per_read(Some(TIMEOUT));
    http_client::client(config, TrustedCertificates::Board)
}

/// Returns the newest patch release of a minor version.
pub fn newest_patch(server: &str, of: K3sVersion) -> Result<K3sVersion, InstallError> {
    query_channel(server, &of.channel(), |found| of.has_minor_of(*found))
}

/// Returns the release that a channel such as `stable` or `v1.36` points to.
pub fn newest_in(server: &str, channel: &str) -> Result<K3sVersion, InstallError> {
    query_channel(server, channel, |_| true)
}

/// Queries a channel. K3s' server redirects to the page of the release, and a mirror may serve the
/// version in a file.
fn query_channel(
    server: &str,
    channel: &str,
    fits: impl Fn(&K3sVersion) -> bool,
) -> Result<K3sVersion, InstallError> {
    let url = format!("{}/channels/{channel}", server.trim_end_matches('/'));
    let failed = |why: String| InstallError::Download { url: without_password(&url), why };
    let request = agent(server).get(&url).config().max_redirects(0).build();
    let response = request.call().map_err(|error| failed(error.to_string()))?;
    let text = match response.headers().get(http::header::LOCATION) {
        Some(page) => String::from_utf8_lossy(page.as_bytes()).into_owned(),
        None => {
            let text =
                response.into_body().into_with_config().limit(LIST_BYTES_MAX).read_to_string();
            text.map_err(|error| failed(error.to_string()))?
        }
    };
    let name = text.trim().rsplit('/').next().unwrap_or_default().replace("%2B", "+");
    let found = name.parse().ok().filter(fits);
    found.ok_or_else(|| failed(format!("the response names no release of {channel}")))
}

/// Removes the credentials from a mirror's URL, for use in messages.
fn without_password(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    format!("{scheme}://{}", rest.rsplit('@').next().unwrap_or(rest))
}

/// A release on a server.
pub(super) struct ReleaseDownload {
    agent: Agent,
    directory: String,
    architecture: Architecture,
}

impl ReleaseDownload {
    pub(super) fn new(releases: &str, version: K3sVersion, architecture: Architecture) -> Self {
        let version = version.to_string().replace('+', "%2B");
        let directory = format!("{}/{version}", releases.trim_end_matches('/'));
        Self { agent: agent(releases), directory, architecture }
    }

    /// Returns the URL of the binary, for use in messages.
    pub(super) fn origin(&self) -> String {
        self.shown(self.architecture.file)
    }

    /// Returns the binary's checksum from the release's own list.
    pub(super) fn checksum(&self) -> Result<Checksum, InstallError> {
        let name = format!("sha256sum-{}.txt", self.architecture.name);
        let list = self.open(&name)?.into_with_config().limit(LIST_BYTES_MAX).read_to_string();
        let list = list.map_err(|error| self.failed(&name, error))?;
        let file = self.architecture.file;
        let listed = release::listed(&list, file).pop();
        listed.ok_or_else(|| self.failed(&name, format!("the response has no line for {file}")))
    }

    /// Opens the binary for reading.
    pub(super) fn program(&self) -> Result<impl Read + use<>, InstallError> {
        Ok(self.open(self.architecture.file)?.into_reader())
    }

    fn open(&self, name: &str) -> Result<Body, InstallError> {
        let response = self.agent.get(format!("{}/{name}", self.directory)).call();
        Ok(response.map_err(|error| self.failed(name, error))?.into_body())
    }

    fn failed(&self, name: &str, why: impl ToString) -> InstallError {
        InstallError::Download { url: self.shown(name), why: why.to_string() }
    }

    fn shown(&self, name: &str) -> String {
        without_password(&format!("{}/{name}", self.directory))
    }
}
