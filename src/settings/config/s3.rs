//! S3-compatible storage for backups (`etcd-s3*`), with K3s' keys and their meaning.
//!
//! What is set comes from three places: the configuration, the flags of a command, and a Secret of
//! the cluster. So it stays text ([`S3Texts`]) until the storage is asked; [`S3Texts::read`]
//! makes an [`S3`] of it.

use std::collections::BTreeMap;
use std::time::Duration;

use thiserror::Error;

use super::check::Check;
use super::keys::find;
use super::kinds;
use super::origin::Origin;
use super::problem::Problem;
use super::secret::Secret;

/// The key that switches it on, and what the names of the others begin with.
pub const SWITCH: &str = "etcd-s3";

/// Names the Secret that has the others.
const CONFIG_SECRET: &str = "etcd-s3-config-secret";
const RETENTION: &str = "etcd-s3-retention";

/// The keys without a default.
const NEEDED: [&str; 3] = ["etcd-s3-bucket", "etcd-s3-access-key", "etcd-s3-secret-key"];

/// Where Amazon's storage is; its regions have hosts of their own.
const AMAZON: &str = "s3.amazonaws.com";
const AMAZON_REGION: &str = "us-east-1";

/// Services whose buckets have names of their own in DNS.
const HOSTS_WITH_BUCKETS: [&str; 3] = [".amazonaws.com", ".googleapis.com", ".aliyuncs.com"];

/// The keys that are set, and their values. An empty one stands for its default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct S3Texts(BTreeMap<String, Secret>);

/// Storage that can be asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3 {
    /// URL of the service.
    pub endpoint: String,
    /// Whether the bucket is a part of the host's name, and not of the path.
    pub in_host: bool,
    /// `etcd-s3-bucket`
    pub bucket: String,
    /// `etcd-s3-region`
    pub region: String,
    /// `etcd-s3-folder`, as a clean path without slashes around it.
    pub folder: String,
    /// `etcd-s3-access-key`
    pub access_key: Secret,
    /// `etcd-s3-secret-key`
    pub secret_key: Secret,
    /// `etcd-s3-session-token`
    pub session_token: Option<Secret>,
    /// `etcd-s3-endpoint-ca`: files, or PEM in base64, between blanks.
    pub authorities: Vec<String>,
    /// Not with `etcd-s3-skip-ssl-verify`.
    pub verify: bool,
    /// `etcd-s3-proxy`; `None`: as the environment says.
    pub proxy: Option<Secret>,
    /// `etcd-s3-timeout`, for each request.
    pub timeout: Duration,
    /// `etcd-s3-retention`; 0 keeps all.
    pub retention: usize,
}

/// Why storage cannot be asked.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum S3Error {
    /// Keys that have no default.
    #[error("it needs {0}")]
    Missing(String),
    /// A value that only a command or a Secret can have: the configuration's are checked before.
    #[error("{key} {what}: expected {expected}")]
    Wrong {
        /// Which one.
        key: String,
        /// What is wrong with it.
        what: &'static str,
        /// What would be right.
        expected: String,
    },
}

impl S3Texts {
    /// Takes what belongs to S3. Values are trimmed: a file that became a Secret ends with a new
    /// line.
    pub fn new<K: Into<String>, V: AsRef<str>>(texts: impl IntoIterator<Item = (K, V)>) -> Self {
        let mut texts = Self::given(texts);
        texts.0.retain(|_, text| !text.expose().is_empty());
        texts
    }

    /// The same for a command's flags, where an empty value overrides the configuration's.
    pub fn given<K: Into<String>, V: AsRef<str>>(texts: impl IntoIterator<Item = (K, V)>) -> Self {
        let texts =
            texts.into_iter().map(|(name, text)| (name.into(), Secret::new(text.as_ref().trim())));
        Self(texts.filter(|(name, _): &(String, Secret)| name.starts_with(SWITCH)).collect())
    }

    /// Why one of these flags, which are among the texts, would have no effect.
    pub fn unused(&self, flags: &[String]) -> Option<String> {
        let has = |name: &str| flags.iter().any(|flag| flag == name);
        let flag = flags.iter().find(|flag| *flag != SWITCH)?;
        if !self.is_on() {
            let text = format!("--{flag} has no effect, because S3 is off: add --{SWITCH}");
            return (!has(SWITCH)).then_some(text);
        }
        (has(CONFIG_SECRET) && !self.text(CONFIG_SECRET).is_empty() && self.has_others()).then(|| {
            format!("--{CONFIG_SECRET} has no effect beside other settings of S3: remove it, or those")
        })
    }

    /// These, where `over` has no others.
    #[must_use]
    pub fn under(&self, over: &Self) -> Self {
        let mut texts = self.0.clone();
        texts.extend(over.0.clone());
        Self(texts)
    }

    /// Names and values, secrets among them: for the server that is to use them.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, text)| (name.as_str(), text.expose()))
    }

    /// Whether backups go there.
    pub fn is_on(&self) -> bool {
        kinds::boolean(self.text(SWITCH)).unwrap_or(false)
    }

    /// The Secret that has everything else, unless something else is set; as in K3s.
    pub fn secret(&self) -> Option<&str> {
        let secret = Some(self.text(CONFIG_SECRET)).filter(|name| !name.is_empty())?;
        (!self.has_others()).then_some(secret)
    }

    fn has_others(&self) -> bool {
        let is_other = |name| ![SWITCH, CONFIG_SECRET, RETENTION].contains(&name);
        let is_default = |name, text| find(name).is_some_and(|key| key.default == text);
        self.pairs()
            .any(|(name, text)| is_other(name) && !text.is_empty() && !is_default(name, text))
    }

    fn text(&self, name: &'static str) -> &str {
        let default = || find(name).map_or("", |key| key.default);
        self.0.get(name).map(Secret::expose).filter(|text| !text.is_empty()).unwrap_or_else(default)
    }

    fn needed(&self) -> Result<[&str; 3], S3Error> {
        let missing: Vec<_> =
            NEEDED.into_iter().filter(|name| self.text(name).is_empty()).collect();
        if missing.is_empty() {
            return Ok(NEEDED.map(|name| self.text(name)));
        }
        Err(S3Error::Missing(missing.join(", ")))
    }

    /// What they mean.
    pub fn read(&self) -> Result<S3, S3Error> {
        for (name, text) in &self.0 {
            let Some(key) = find(name).filter(|_| !text.expose().is_empty()) else { continue };
            kinds::check(key.kind, text.expose()).map_err(|wrong| S3Error::Wrong {
                key: name.clone(),
                what: wrong.what,
                expected: wrong.expected,
            })?;
        }
        let is_set = |name| kinds::boolean(self.text(name)).unwrap_or(false);
        let secret = |name| Some(self.text(name)).filter(|text| !text.is_empty()).map(Secret::new);
        let [bucket, access_key, secret_key] = self.needed()?;
        let region = self.text("etcd-s3-region").to_owned();
        let endpoint = self.text("etcd-s3-endpoint");
        let endpoint = url(endpoint, is_set("etcd-s3-insecure"), &region, bucket);
        let in_host = match self.text("etcd-s3-bucket-lookup-type").to_ascii_lowercase().as_str() {
            "dns" => true,
            "path" => false,
            // A certificate for all buckets does not cover a name with dots.
            _ => {
                HOSTS_WITH_BUCKETS.iter().any(|host| endpoint.ends_with(host))
                    && !bucket.contains('.')
            }
        };
        let retention = kinds::integer(self.text(RETENTION), 0, i64::MAX).unwrap_or_default();
        Ok(S3 {
            endpoint,
            in_host,
            bucket: bucket.to_owned(),
            region,
            folder: folder(self.text("etcd-s3-folder")),
            access_key: Secret::new(access_key),
            secret_key: Secret::new(secret_key),
            session_token: secret("etcd-s3-session-token"),
            authorities: self
                .text("etcd-s3-endpoint-ca")
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
            verify: !is_set("etcd-s3-skip-ssl-verify"),
            proxy: secret("etcd-s3-proxy"),
            timeout: kinds::duration(self.text("etcd-s3-timeout")).unwrap_or_default(),
            retention: usize::try_from(retention).unwrap_or(usize::MAX),
        })
    }
}

/// Resolves `.`, `..` and double slashes, as K3s does. A URL does that, too, but a listing not.
fn folder(text: &str) -> String {
    let mut parts = Vec::new();
    for part in text.split('/') {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().saturating_sub(1)),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// K3s takes a host and a port. People also paste what their storage shows them: a URL, with the
/// bucket at its end.
fn url(endpoint: &str, insecure: bool, region: &str, bucket: &str) -> String {
    let (scheme, host) =
        endpoint.split_once("://").unwrap_or((if insecure { "http" } else { "https" }, endpoint));
    let host = host.trim_end_matches('/').to_ascii_lowercase();
    let host = host.strip_suffix(&format!("/{bucket}")).unwrap_or(&host);
    let scheme = scheme.to_ascii_lowercase();
    if host == AMAZON && region != AMAZON_REGION {
        return format!("{scheme}://s3.{region}.amazonaws.com");
    }
    format!("{scheme}://{host}")
}

impl Check<'_> {
    /// What is wrong with it never keeps the datastore from starting, as in K3s.
    pub(super) fn s3(&mut self) -> S3Texts {
        let mut texts = S3Texts::new(self.right(SWITCH));
        let common = self.settings.one("etcd-snapshot-retention");
        if let Some(common) = common.filter(|_| !texts.0.contains_key(RETENTION)) {
            texts.0.insert(RETENTION.to_owned(), Secret::new(&common.text));
        }
        // A default that is written down says nothing; the example file has them all.
        texts.0.retain(|name, text| find(name).is_none_or(|key| key.default != text.expose()));
        let origin = self.settings.origin(SWITCH);
        if texts.is_on() && texts.secret().is_none() {
            if let Err(error) = texts.read() {
                let text = format!("no backup goes to S3: {error}");
                let fix = "add that, or remove `etcd-s3`";
                self.problems.push(Problem::warning(origin, text).fix(fix));
            } else if !texts.text(CONFIG_SECRET).is_empty() {
                let text =
                    format!("{CONFIG_SECRET} is not used, because other settings of S3 are there");
                self.problems.push(Problem::warning(origin, text).fix("remove it, or the others"));
            }
        } else if texts.is_on() && self.boolean("secrets-encryption") {
            let text = format!(
                "no backup goes to S3: with secrets-encryption only K3s can read the Secret that {CONFIG_SECRET} names"
            );
            let fix = "write the Secret's settings into this file instead of that line";
            self.problems
                .push(Problem::warning(self.settings.origin(CONFIG_SECRET), text).fix(fix));
        } else if self.settings.one(SWITCH).is_none() && texts.has_others() {
            let text = "S3 is off, so this has no effect";
            // Other programs have variables of the same names.
            let written =
                |origin: &Origin| matches!(origin, Origin::File(..) | Origin::CommandLine);
            let names = texts.0.keys().filter(|name| *name != RETENTION);
            if let Some(origin) = names.map(|name| self.settings.origin(name)).find(written) {
                let fix = "write `etcd-s3: true`, or remove the settings of S3";
                self.problems.push(Problem::warning(origin, text).fix(fix));
            }
        }
        texts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [(&str, &str); 4] = [
        ("etcd-s3", "true"),
        ("etcd-s3-bucket", "backups"),
        ("etcd-s3-access-key", "AK"),
        ("etcd-s3-secret-key", "SK\n"),
    ];

    fn read(more: &[(&str, &str)]) -> Result<S3, S3Error> {
        S3Texts::new(KEYS).under(&S3Texts::new(more.iter().copied())).read()
    }

    #[test]
    fn the_defaults_are_those_of_k3s() {
        let s3 = read(&[]).unwrap();
        assert_eq!((s3.endpoint.as_str(), s3.in_host), ("https://s3.amazonaws.com", true));
        assert_eq!((s3.region.as_str(), s3.retention, s3.verify), ("us-east-1", 5, true));
        assert_eq!((s3.timeout, s3.secret_key.expose()), (Duration::from_secs(300), "SK"));
    }

    #[test]
    fn an_endpoint_may_be_written_in_several_ways() {
        let endpoint = |text, more| {
            let s3 = read(&[("etcd-s3-endpoint", text), more]).unwrap();
            (s3.endpoint, s3.in_host)
        };
        let none = ("etcd-s3-folder", "x");
        let nas = |scheme| (format!("{scheme}://nas.lan:9000"), false);
        assert_eq!(endpoint("nas.lan:9000", none), nas("https"));
        assert_eq!(endpoint("HTTPS://NAS.lan:9000/", none), nas("https"));
        assert_eq!(endpoint("nas.lan:9000", ("etcd-s3-insecure", "true")), nas("http"));
        assert_eq!(endpoint("http://nas.lan:9000", none), nas("http"));
        assert_eq!(endpoint("https://nas.lan:9000/backups", none), nas("https"), "with the bucket");
        let frankfurt = ("https://s3.eu-central-1.amazonaws.com".to_owned(), true);
        assert_eq!(endpoint("s3.amazonaws.com", ("etcd-s3-region", "eu-central-1")), frankfurt);
        assert!(endpoint("nas.lan", ("etcd-s3-bucket-lookup-type", "dns")).1);
        assert!(!endpoint("s3.amazonaws.com", ("etcd-s3-bucket", "my.bucket")).1);
    }

    #[test]
    fn what_is_missing_or_wrong_is_named() {
        assert_eq!(S3Texts::new([KEYS[0]]).read(), Err(S3Error::Missing(NEEDED.join(", "))));
        let error = read(&[("etcd-s3-timeout", "fast")]).unwrap_err().to_string();
        assert!(error.starts_with("etcd-s3-timeout is not a duration: expected "), "{error}");
    }

    #[test]
    fn a_folder_is_a_clean_path() {
        for (text, clean) in [("./k3s", "k3s"), ("/a//b/", "a/b"), ("a/../../b", "b"), (".", "")] {
            assert_eq!(read(&[("etcd-s3-folder", text)]).unwrap().folder, clean, "{text}");
        }
    }

    #[test]
    fn a_flag_overrides_also_with_nothing_and_is_never_without_effect() {
        let configured = S3Texts::new(KEYS).under(&S3Texts::new([("etcd-s3-folder", "home")]));
        let emptied = configured.under(&S3Texts::given([("etcd-s3-folder", "")]));
        assert_eq!(emptied.read().unwrap().folder, "");
        let unused = |texts: &S3Texts, name: &str| {
            texts.under(&S3Texts::given([(name, "x")])).unused(&[name.to_owned()])
        };
        assert_eq!(unused(&configured, "etcd-s3-bucket"), None);
        assert!(unused(&S3Texts::default(), "etcd-s3-bucket").unwrap().ends_with("add --etcd-s3"));
        assert!(unused(&configured, CONFIG_SECRET).unwrap().contains("other settings"));
    }

    #[test]
    fn a_secret_counts_only_alone() {
        let named = S3Texts::new([("etcd-s3", "true"), (CONFIG_SECRET, "s3"), (RETENTION, "9")]);
        assert_eq!(named.secret(), Some("s3"));
        assert_eq!(named.under(&S3Texts::new(KEYS)).secret(), None);
        let of_a_secret = S3Texts::new([("etcd-s3-bucket", "b"), ("other", "x")]);
        assert_eq!(of_a_secret.pairs().collect::<Vec<_>>(), [("etcd-s3-bucket", "b")]);
    }
}
