//! The settings for S3-compatible backup storage (`etcd-s3*`), with the same keys and meaning as in
//! K3s.
//!
//! The settings can come from the configuration, a command's flags, or a Kubernetes Secret. They
//! therefore stay unparsed ([`S3Texts`]) until the storage is used, when [`S3Texts::read`] turns
//! them into an [`S3`].

use std::collections::BTreeMap;
use std::time::Duration;

use thiserror::Error;

use super::check::Validator;
use super::keys::find;
use super::kinds;
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind};
use super::secret::Secret;

/// The key that enables S3, which is also the prefix of all other S3 keys.
pub const SWITCH: &str = "etcd-s3";

/// The key that names a Secret with the other settings.
const CONFIG_SECRET: &str = "etcd-s3-config-secret";
const RETENTION: &str = "etcd-s3-retention";

/// The required keys, which have no default.
const NEEDED: [&str; 3] = ["etcd-s3-bucket", "etcd-s3-access-key", "etcd-s3-secret-key"];

/// Amazon's default endpoint. Other regions have their own host names.
const AMAZON: &str = "s3.amazonaws.com";
const AMAZON_REGION: &str = "us-east-1";

/// The services that give each bucket its own DNS name.
const HOSTS_WITH_BUCKETS: [&str; 3] = [".amazonaws.com", ".googleapis.com", ".aliyuncs.com"];

/// The S3 keys that are set, with their unparsed values. An empty value stands for the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct S3Texts(BTreeMap<String, Secret>);

/// The complete, validated settings for connecting to S3 storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3 {
    /// The URL of the service.
    pub endpoint: String,
    /// Whether the bucket is part of the host name rather than the path.
    pub in_host: bool,
    pub bucket: String,
    pub region: String,
    /// The folder in the bucket, normalized and without leading or trailing slashes.
    pub folder: String,
    pub access_key: Secret,
    pub secret_key: Secret,
    pub session_token: Option<Secret>,
    /// The CA certificates from `etcd-s3-endpoint-ca`, each a file path or base64-encoded PEM.
    pub authorities: Vec<String>,
    /// Whether the service's certificate is verified, which `etcd-s3-skip-ssl-verify` disables.
    pub verify: bool,
    /// The proxy, or `None` to use the one from the environment.
    pub proxy: Option<Secret>,
    /// The timeout for each request.
    pub timeout: Duration,
    /// The number of scheduled backups to keep in S3; 0 keeps all.
    pub retention: usize,
}

/// The reason why the S3 settings cannot be used.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum S3Error {
    /// The listed required keys are not set.
    #[error("missing {0}")]
    Missing(String),
    /// A value is invalid. It came from a flag or a Secret, because the configuration was validated
    /// earlier.
    #[error("{key} {what}: expected {expected}")]
    Wrong {
        key: String,
        /// The predicate that follows the key in the message.
        what: &'static str,
        /// A description of a valid value.
        expected: String,
    },
}

impl S3Texts {
    /// Collects the non-empty S3 settings. Values are trimmed, because a Secret created from a file
    /// ends with a newline.
    pub fn new<K: Into<String>, V: AsRef<str>>(texts: impl IntoIterator<Item = (K, V)>) -> Self {
        let mut texts = Self::given(texts);
        texts.0.retain(|_, text| !text.expose().is_empty());
        texts
    }

    /// Collects the S3 settings from a command's flags. Empty values are kept, because they
    /// override the configuration.
    pub fn given<K: Into<String>, V: AsRef<str>>(texts: impl IntoIterator<Item = (K, V)>) -> Self {
        let texts =
            texts.into_iter().map(|(name, text)| (name.into(), Secret::new(text.as_ref().trim())));
        Self(texts.filter(|(name, _): &(String, Secret)| name.starts_with(SWITCH)).collect())
    }

    /// Returns an explanation if one of `flags`, whose values are among these settings, would have
    /// no effect.
    pub fn unused(&self, flags: &[String]) -> Option<String> {
        let has = |name: &str| flags.iter().any(|flag| flag == name);
        let flag = flags.iter().find(|flag| *flag != SWITCH)?;
        if !self.is_on() {
            let text = format!("--{flag} has no effect, because S3 is off: add --{SWITCH}");
            return (!has(SWITCH)).then_some(text);
        }
        (has(CONFIG_SECRET) && !self.text(CONFIG_SECRET).is_empty() && self.has_others()).then(|| {
            format!("--{CONFIG_SECRET} has no effect together with other S3 settings: remove either \
                 it or them")
        })
    }

    /// Returns these settings, overridden by those in `over`.
    #[must_use]
    pub fn under(&self, over: &Self) -> Self {
        let mut texts = self.0.clone();
        texts.extend(over.0.clone());
        Self(texts)
    }

    /// Returns all names and values, including secrets, for sending to the server that uses them.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, text)| (name.as_str(), text.expose()))
    }

    /// Returns whether backups to S3 are enabled.
    pub fn is_on(&self) -> bool {
        kinds::boolean(self.text(SWITCH)).unwrap_or(false)
    }

    /// Returns the name of the Secret with the settings. As in K3s, it is used only if no other S3
    /// setting is given.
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

    fn boolean(&self, name: &'static str) -> bool {
        kinds::boolean(self.text(name)).unwrap_or(false)
    }

    fn optional_secret(&self, name: &'static str) -> Option<Secret> {
        match self.text(name) {
            "" => None,
            text => Some(Secret::new(text)),
        }
    }

    fn check_values(&self) -> Result<(), S3Error> {
        for (name, text) in &self.0 {
            let Some(key) = find(name) else { continue };
            if !text.expose().is_empty()
                && let Err(wrong) = kinds::check(key.kind, text.expose())
            {
                return Err(S3Error::Wrong {
                    key: name.clone(),
                    what: wrong.what,
                    expected: wrong.expected,
                });
            }
        }
        Ok(())
    }

    /// Returns whether a request has the bucket in its host name instead of in its path.
    fn is_bucket_in_host(&self, endpoint: &str, bucket: &str) -> bool {
        match self.text("etcd-s3-bucket-lookup-type").to_ascii_lowercase().as_str() {
            "dns" => true,
            "path" => false,
            // A wildcard certificate does not cover a bucket name that contains dots.
            _ => {
                HOSTS_WITH_BUCKETS.iter().any(|host| endpoint.ends_with(host))
                    && !bucket.contains('.')
            }
        }
    }

    /// Parses and validates the settings.
    pub fn read(&self) -> Result<S3, S3Error> {
        self.check_values()?;
        let [bucket, access_key, secret_key] = self.needed()?;

        let region = self.text("etcd-s3-region").to_owned();
        let endpoint =
            url(self.text("etcd-s3-endpoint"), self.boolean("etcd-s3-insecure"), &region, bucket);
        let in_host = self.is_bucket_in_host(&endpoint, bucket);
        let retention = kinds::integer(self.text(RETENTION), 0, i64::MAX).unwrap_or_default();

        Ok(S3 {
            endpoint,
            in_host,
            bucket: bucket.to_owned(),
            region,
            folder: folder(self.text("etcd-s3-folder")),
            access_key: Secret::new(access_key),
            secret_key: Secret::new(secret_key),
            session_token: self.optional_secret("etcd-s3-session-token"),
            authorities: self
                .text("etcd-s3-endpoint-ca")
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
            verify: !self.boolean("etcd-s3-skip-ssl-verify"),
            proxy: self.optional_secret("etcd-s3-proxy"),
            timeout: kinds::duration(self.text("etcd-s3-timeout")).unwrap_or_default(),
            retention: usize::try_from(retention).unwrap_or(usize::MAX),
        })
    }
}

/// Resolves `.`, `..` and double slashes, as K3s does. URLs are normalized in this way too, but the
/// prefix of a listing is not.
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

/// Builds the service URL. K3s expects a host and a port, but users also paste the URL that their
/// storage service shows, with the bucket at the end.
fn url(endpoint: &str, insecure: bool, region: &str, bucket: &str) -> String {
    let (scheme, host) =
        endpoint.split_once("://").unwrap_or((if insecure { "http" } else { "https" }, endpoint));
    let host = host.trim_end_matches('/').to_ascii_lowercase();
    let host = host.trim_suffix(&format!("/{bucket}"));
    let scheme = scheme.to_ascii_lowercase();
    if host == AMAZON && region != AMAZON_REGION {
        return format!("{scheme}://s3.{region}.amazonaws.com");
    }
    format!("{scheme}://{host}")
}

impl Validator<'_> {
    /// Validates the S3 settings. As in K3s, a problem with them never prevents the datastore from
    /// starting.
    pub(super) fn s3(&mut self) -> S3Texts {
        let mut texts = S3Texts::new(self.valid_values(SWITCH));
        if let Some(local_retention) = self.settings.one("etcd-snapshot-retention") {
            texts
                .0
                .entry(RETENTION.to_owned())
                .or_insert_with(|| Secret::new(&local_retention.text));
        }
        // Ignore values that equal the default, because the example file sets all of them.
        texts.0.retain(|name, text| find(name).is_none_or(|key| key.default != text.expose()));

        let warning = if !texts.is_on() {
            self.unused_s3_warning(&texts)
        } else if texts.secret().is_some() {
            self.encrypted_s3_secret_warning()
        } else {
            self.s3_settings_warning(&texts)
        };
        self.problems.extend(warning);

        texts
    }

    fn s3_settings_warning(&self, texts: &S3Texts) -> Option<Problem> {
        let origin = self.settings.origin(SWITCH);
        if let Err(error) = texts.read() {
            let text = format!("backups are not uploaded to S3: {error}");
            let fix = "add the missing settings, or remove `etcd-s3`";
            return Some(Problem::warning(ProblemKind::Conflict, origin, text).fix(fix));
        }

        if texts.text(CONFIG_SECRET).is_empty() {
            return None;
        }
        let text = format!("{CONFIG_SECRET} is ignored, because other S3 settings are given");
        Some(
            Problem::warning(ProblemKind::LineIgnored, origin, text)
                .fix("remove either this key or the other S3 settings"),
        )
    }

    fn encrypted_s3_secret_warning(&self) -> Option<Problem> {
        if !self.boolean("secrets-encryption") {
            return None;
        }

        let text = format!(
            "backups are not uploaded to S3: with secrets-encryption, only K3s can read the \
             Secret that {CONFIG_SECRET} names"
        );
        let fix = "replace that line with the settings from the Secret";
        Some(
            Problem::warning(ProblemKind::Conflict, self.settings.origin(CONFIG_SECRET), text)
                .fix(fix),
        )
    }

    /// Warns about S3 settings in a configuration that lacks `etcd-s3`.
    fn unused_s3_warning(&self, texts: &S3Texts) -> Option<Problem> {
        if self.settings.one(SWITCH).is_some() || !texts.has_others() {
            return None;
        }

        // Ignore environment variables, because other programs use the same names.
        let names = texts.0.keys().filter(|name| *name != RETENTION);
        let origin = names
            .map(|name| self.settings.origin(name))
            .find(|origin| matches!(origin, ValueOrigin::File(..) | ValueOrigin::CommandLine))?;

        let fix = "write `etcd-s3: true`, or remove the S3 settings";
        Some(
            Problem::warning(
                ProblemKind::Conflict,
                origin,
                "S3 is off, so this setting has no effect",
            )
            .fix(fix),
        )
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
        assert_eq!((s3.timeout, s3.secret_key.expose()), (Duration::from_mins(5), "SK"));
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
    fn missing_and_invalid_settings_are_named() {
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
        assert!(unused(&configured, CONFIG_SECRET).unwrap().contains("other S3 settings"));
    }

    #[test]
    fn config_secret_is_used_only_without_other_settings() {
        let named = S3Texts::new([("etcd-s3", "true"), (CONFIG_SECRET, "s3"), (RETENTION, "9")]);
        assert_eq!(named.secret(), Some("s3"));
        assert_eq!(named.under(&S3Texts::new(KEYS)).secret(), None);
        let of_a_secret = S3Texts::new([("etcd-s3-bucket", "b"), ("other", "x")]);
        assert_eq!(of_a_secret.pairs().collect::<Vec<_>>(), [("etcd-s3-bucket", "b")]);
    }
}
