//! Validates the merged settings and converts them into [`ConfigValues`]. Each value is checked on
//! its own first, and then against the others.
//!
//! # Invariants
//!
//! - All problems are reported, not only the first. A rule that depends on an invalid value is
//!   skipped.
//! - `ConfigValues` are created only from settings without an error.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use k3s_server_base::limits::WAL_LINGER_MAX;

use super::check::Validator;
use super::key::{ConfigKey, KeyRole, RepeatMode, ValueKind};
use super::keys::KEYS;
use super::kinds::{self, ParseProblem};
use super::layer::ConfigItem;
use super::merge::MergedSettings;
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind, ProblemSeverity, Problems};
use super::secret::Secret;
use super::server_list::CLUSTER_SERVERS;
use super::suspicious_text;
use super::url::{CLIENT_PORT, ServerUrl};
use super::values::{
    ConfigValues, ListenAddresses, Passthrough, StartMode, StorageMedium, TokenSource,
};
use super::{HostFacts, etcd_args, node_labels};

/// The longest `wal-linger` that is accepted. Earlier releases allowed it, so it is only capped.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// The maximum number of names in this server's certificates, including its own.
const CERTIFICATE_NAMES_MAX: usize = 64;

/// Returns whether a key has an effect on a worker.
pub fn is_used_by_worker(key: &ConfigKey) -> bool {
    key.worker
}

/// Runs all checks. The values are `None` exactly if one of the problems is an error.
pub fn validate(settings: &MergedSettings, host: &HostFacts) -> (Option<ConfigValues>, Problems) {
    let mut check = Validator { settings, problems: Problems::default(), wrong: BTreeSet::new() };
    check.validate_each_value();

    let network = check.network(host);
    let start = check.start();
    let token = check.token(host);
    let node_name = check.node_name(host);
    let cluster_servers = check.server_list(&node_name, host);
    let datastore_arguments = check.datastore(host);

    check.contradictions();
    check.combinations();
    check.receivers();
    check.worker_keys();
    check.labels_and_taints();
    let backups = check.backups();
    check.own_address(host);
    check.absent_addresses(host);
    check.certificate_names(host, &node_name);

    let etcd = etcd_args::read(settings.items("etcd-arg"), &mut check.problems);
    let insecure_http = check.boolean("insecure-http");
    let values = ConfigValues {
        db_dir: check.directory("db-dir"),
        data_dir: check.directory("data-dir"),
        node_name,
        node_ips: check.node_ips(host),
        node_external_ips: check.addresses("node-external-ip"),
        cluster_address: check.cluster_address(&network),
        tls_sans: settings.items("tls-san").iter().map(|item| item.text.clone()).collect(),
        start,
        cluster_servers,
        datastore_arguments,
        token,
        client_listen: check.client_listen(insecure_http),
        peer_listen: check.listen("peer-listen", 2380, true),
        metrics_listen: check.listen("metrics-listen", 2381, check.boolean("etcd-expose-metrics")),
        insecure_http,
        etcd,
        wal_linger: check.linger(),
        storage_medium: check.storage_medium(),
        network,
        backups,
        debug: check.boolean("debug"),
        passthrough: passthrough(settings),
    };

    if check.problems.has_errors() {
        return (None, check.problems);
    }
    (Some(values), check.problems)
}

pub(super) fn passthrough(settings: &MergedSettings) -> Passthrough {
    let theirs = |role| matches!(role, KeyRole::Both | KeyRole::Upstream);
    let texts = |key: &ConfigKey, items: &[ConfigItem]| {
        let texts = items.iter().map(|item| item.text.clone());
        texts.filter(|text| key.name != "node-label" || node_labels::is_accepted(text)).collect()
    };
    Passthrough(
        settings
            .set()
            .filter(|(key, _)| theirs(key.role))
            .map(|(key, items)| (key, texts(key, items)))
            .collect(),
    )
}

impl Validator<'_> {
    fn storage_medium(&self) -> StorageMedium {
        match self.text("storage-medium") {
            "sd" => StorageMedium::Sd,
            "ssd" => StorageMedium::Ssd,
            _ => StorageMedium::Auto,
        }
    }

    fn labels_and_taints(&mut self) {
        let labels = node_labels::refused_labels(self.settings, "so K3s does not get it");
        self.problems.extend(labels.into_iter().chain(node_labels::refused_taints(self.settings)));
    }

    fn worker_keys(&mut self) {
        if !self.boolean("agent") {
            return;
        }
        let keys = self.settings.set().map(|(key, _)| key);
        let unused = keys.filter(|key| !is_used_by_worker(key));
        let unused: Vec<_> = unused.map(|key| key.name).collect();
        // A file with the list is meant for all boards, so the servers' keys belong in it.
        if !unused.is_empty() && !self.settings.items(CLUSTER_SERVERS).is_empty() {
            let what = format!("only the servers use {}", unused.join(", "));
            return self.problems.push(Problem::note(self.settings.origin("agent"), what));
        }
        for name in unused {
            let origin = self.settings.origin(name);
            let what = format!("{name} has no effect on a worker, which uses the servers' setting");
            self.problems.push(
                Problem::warning(ProblemKind::Advice, origin, what)
                    .fix(format!("remove `{name}` here")),
            );
        }
    }

    /// Validates every value against its key's kind.
    fn validate_each_value(&mut self) {
        for (key, items) in self.settings.set() {
            for item in items {
                self.validate_value(key, item);
            }
        }
    }

    fn validate_value(&mut self, key: &'static ConfigKey, item: &ConfigItem) {
        let parsed =
            if item.text.is_empty() { empty(key) } else { kinds::check(key.kind, &item.text) };
        let problem = match parsed {
            Err(wrong) => Some(problem(key, item, wrong)),
            Ok(()) => suspicious_text_warning(key, item),
        };
        if let Some(problem) = problem {
            if problem.severity == ProblemSeverity::Error {
                self.wrong.insert(key.name);
            }
            self.problems.push(problem);
        }

        if key.is_secret() && item.origin == ValueOrigin::CommandLine && !item.text.is_empty() {
            let what = format!("{} is readable by every user of this host (ps)", key.name);
            self.problems.push(
                Problem::warning(ProblemKind::Exposed, ValueOrigin::CommandLine, what)
                    .fix(advice_for_secret(key)),
            );
        }
    }

    /// Warns about configured addresses that this host does not have, because they cannot be bound.
    fn absent_addresses(&mut self, host: &HostFacts) {
        if host.addresses.is_empty() {
            return;
        }
        for name in ["node-ip", "client-listen", "peer-listen", "metrics-listen"] {
            for item in self.settings.items(name) {
                let socket = kinds::socket_address(&item.text).map(|address| address.ip());
                let Ok(address) = kinds::address(&item.text).or(socket) else { continue };
                if address.is_loopback()
                    || address.is_unspecified()
                    || host.addresses.contains(&address)
                {
                    continue;
                }
                let others = host.addresses.iter().filter(|address| !address.is_loopback());
                let others: Vec<String> = others.map(ToString::to_string).collect();
                let expected = if others.is_empty() {
                    "an address of this host, which has none now".to_owned()
                } else {
                    format!("one of {}", others.join(", "))
                };
                self.problems.push(
                    Problem::warning(
                        ProblemKind::Host,
                        item.origin.clone(),
                        format!("no interface of this host has the address in {name}"),
                    )
                    .found(address.to_string())
                    .expected(expected)
                    .fix(format!(
                        "correct `{name}`, or give the address to an interface before the start"
                    )),
                );
            }
        }
    }

    /// Checks that the names fit into one certificate.
    fn certificate_names(&mut self, host: &HostFacts, node_name: &str) {
        let mut names: BTreeSet<String> =
            ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into();
        names.insert(node_name.to_owned());
        names.extend(self.node_ips(host).iter().map(ToString::to_string));
        names.extend(self.addresses("node-external-ip").iter().map(ToString::to_string));
        names.extend(self.settings.items("tls-san").iter().map(|item| item.text.to_lowercase()));
        if CERTIFICATE_NAMES_MAX < names.len() {
            self.problems.push(
                Problem::error(
                    self.settings.origin("tls-san"),
                    "tls-san has too many names for a certificate",
                )
                .about("tls-san")
                .found(format!("{} names, including this server's own", names.len()))
                .expected(format!("at most {CERTIFICATE_NAMES_MAX}"))
                .fix("use a wildcard such as `*.example.net`"),
            );
        }
    }

    /// Returns the configured node name or else the host name, in lower case, as K3s does.
    fn node_name(&mut self, host: &HostFacts) -> String {
        let configured = self.settings.one("node-name").map(|item| item.text.to_lowercase());
        let Some(name) = configured.or_else(|| host.name.as_ref().map(|name| name.to_lowercase()))
        else {
            return "localhost".to_owned();
        };
        let is_usable = |kind| kinds::check(kind, &name).is_ok();
        if !is_usable(ValueKind::Domain) || !is_usable(ValueKind::Host) {
            self.problems.push(
                Problem::error(
                    self.settings.origin("node-name"),
                    "node-name is not usable in Kubernetes",
                )
                .found(name.clone())
                .expected("a letter, then letters, digits, `-` and `.`, such as pi-1")
                .fix("write such a name as `node-name`"),
            );
        }
        name
    }

    fn linger(&mut self) -> Option<Duration> {
        let linger = kinds::duration(self.text("wal-linger")).ok()?;
        if LINGER_MAX < linger {
            self.problems.push(
                Problem::error(self.settings.origin("wal-linger"), "wal-linger is too long")
                    .about("wal-linger")
                    .found(self.text("wal-linger").to_owned())
                    .expected("at most 700ms, because Kubernetes counts a write of 1s as failed")
                    .fix("write `wal-linger: 700ms` or less"),
            );
        } else if WAL_LINGER_MAX < linger {
            let what =
                "wal-linger is limited to 700ms, because Kubernetes counts a write of 1s as failed";
            self.problems.push(
                Problem::warning(ProblemKind::Advice, self.settings.origin("wal-linger"), what)
                    .fix("write `wal-linger: 700ms` or less"),
            );
        }
        Some(linger.min(WAL_LINGER_MAX))
    }

    fn listen(&self, name: &'static str, port: u16, node_addresses: bool) -> ListenAddresses {
        let given: Vec<_> = self
            .settings
            .items(name)
            .iter()
            .filter_map(|item| kinds::socket_address(&item.text).ok())
            .collect();
        if given.is_empty() {
            ListenAddresses::Port { port, node_addresses }
        } else {
            ListenAddresses::At(given)
        }
    }

    fn client_listen(&mut self, insecure_http: bool) -> ListenAddresses {
        let listen = self.listen("client-listen", CLIENT_PORT, !insecure_http);
        if insecure_http && let ListenAddresses::At(addresses) = &listen {
            for address in addresses.iter().filter(|address| !address.ip().is_loopback()) {
                self.problems.push(
                    Problem::error(
                        self.settings.origin("client-listen"),
                        "client-listen is not loopback, and insecure-http is on",
                    )
                    .found(address.to_string())
                    .expected("127.0.0.1:PORT or [::1]:PORT")
                    .fix("turn `insecure-http` off"),
                );
            }
        }
        listen
    }

    /// Determines the requested start mode. Whether a contradicting setting is ignored is decided
    /// later, because that depends on the data on disk.
    fn start(&mut self) -> StartMode {
        let init = self.boolean("cluster-init");
        let reset = self.boolean("cluster-reset");
        let server = self.settings.one("server").and_then(|item| {
            ServerUrl::parse(&item.text).ok().map(|url| (url, item.origin.clone()))
        });
        let restore =
            self.settings.one("cluster-reset-restore-path").map(|item| PathBuf::from(&item.text));
        if restore.is_some() && !reset {
            let origin = self.settings.origin("cluster-reset-restore-path");
            self.problems.push(
                Problem::error(origin, "cluster-reset-restore-path needs cluster-reset")
                    .fix("remove `cluster-reset-restore-path`"),
            );
        }
        if let Some((url, origin)) = &server
            && url.is_for_clients()
        {
            let text = "server has the port of the etcd client API, which does not accept joins";
            self.problems.push(
                Problem::warning(ProblemKind::SuspiciousValue, origin.clone(), text)
                    .found(url.to_string())
                    .fix("write 6443 instead of 2379, or no port"),
            );
        }
        match (server, reset, init) {
            (Some((_, origin)), true, _) => {
                self.problems.push(
                    Problem::error(origin, "server and cluster-reset contradict each other: a reset keeps this server only")
                        .fix("remove `server` while resetting"),
                );
                StartMode::Standalone
            }
            (_, false, _) if !self.settings.items(CLUSTER_SERVERS).is_empty() => StartMode::Listed,
            (Some((url, _)), false, _) => StartMode::Join(url),
            (None, true, _) => StartMode::Reset { restore },
            (None, false, true) => StartMode::Bootstrap,
            (None, false, false) => StartMode::Standalone,
        }
    }

    /// Selects the token source. `token-file` overrides `token`, and both override the unit's
    /// credential.
    fn token(&mut self, host: &HostFacts) -> Option<TokenSource> {
        let inline = self.settings.one("token");
        let file = self.settings.one("token-file");
        if inline.is_some()
            && let Some(file) = file
        {
            self.problems.push(
                Problem::warning(
                    ProblemKind::Conflict,
                    file.origin.clone(),
                    "token-file takes precedence over token, as in K3s",
                )
                .fix("remove `token`"),
            );
        }
        match (file, inline) {
            (Some(file), _) => Some(TokenSource::File(PathBuf::from(&file.text))),
            (None, Some(item)) => Some(TokenSource::Inline(Secret::new(item.text.clone()))),
            (None, None) => host.token_credential.clone().map(TokenSource::Credential),
        }
    }

    /// Reports `disable-etcd`, which leaves this daemon without a purpose, and the unsafe
    /// `insecure-http`.
    fn contradictions(&mut self) {
        if self.boolean("disable-etcd") {
            self.problems.push(
                Problem::error(
                    self.settings.origin("disable-etcd"),
                    "disable-etcd is not supported, because k3s-server is the datastore",
                )
                .fix(
                    "run K3s without k3s-server on this server, with `datastore-endpoint` \
                     pointing at the other servers",
                ),
            );
        }
        if self.boolean("insecure-http") {
            let text = "insecure-http serves the datastore to every user of this host without a certificate";
            self.problems.push(Problem::warning(
                ProblemKind::Exposed,
                self.settings.origin("insecure-http"),
                text,
            ));
        }
    }
}

/// Validates an empty value. For a key without a default it means "not set". An empty number,
/// boolean or duration is an error, because K3s does not start with one.
fn empty(key: &ConfigKey) -> Result<(), ParseProblem> {
    if key.default.is_empty() {
        return Ok(());
    }
    let ends_k3s = matches!(key.kind, ValueKind::Bool | ValueKind::Int(..) | ValueKind::Duration);
    let severity = if ends_k3s { ProblemSeverity::Error } else { ProblemSeverity::Warning };
    Err(ParseProblem::new("is empty", "a value")
        .advice("remove the line to get the default")
        .tolerated(severity))
}

fn problem(key: &ConfigKey, item: &ConfigItem, wrong: ParseProblem) -> Problem {
    let severity =
        if key.is_used() { wrong.severity } else { wrong.severity.max(ProblemSeverity::Warning) };
    let kind = if severity == ProblemSeverity::Error {
        ProblemKind::Invalid
    } else {
        ProblemKind::SuspiciousValue
    };
    let mut problem =
        Problem::warning(kind, item.origin.clone(), format!("{} {}", key.name, wrong.what))
            .about(key.name)
            .at(severity)
            .expected(wrong.expected);
    if !key.is_secret() && !item.text.is_empty() {
        problem = problem.found(&item.text);
    }
    if suspicious_text::is_unfilled(&item.text) {
        return problem.fix(UNFILLED);
    }
    match (wrong.value.or_else(|| meant(key, &item.text)), wrong.advice) {
        (Some(value), _) => problem.fix(written(key, item, &value)),
        (None, Some(advice)) => problem.fix(advice),
        (None, None) if key.default.is_empty() && key.default_note.is_empty() => {
            problem.fix(format!("correct the value of `{}`", key.name))
        }
        (None, None) => problem
            .fix(format!("correct the value of `{}`, or remove it to get the default", key.name)),
    }
}

const UNFILLED: &str = "write the actual value; variables are not expanded in this file";

/// Guesses the intended value by removing stray quotes, or by splitting several values that were
/// written as one.
fn meant(key: &ConfigKey, text: &str) -> Option<String> {
    let is_right = |text: &str| kinds::check(key.kind, text).is_ok();
    let clean = suspicious_text::cleaned(text);
    let words: Vec<&str> = clean
        .as_deref()
        .unwrap_or(text)
        .split(|c: char| c.is_whitespace() || matches!(c, ';' | '|'))
        .map(|word| word.trim_matches(['"', '\'']))
        .filter(|word| !word.is_empty())
        .collect();
    if key.repeat == RepeatMode::Split && 1 < words.len() && words.iter().copied().all(is_right) {
        return Some(words.join(","));
    }
    clean.filter(|clean| !key.is_secret() && is_right(clean))
}

/// Warns about unexpanded variables and look-alike characters in an otherwise valid value. Problems
/// with the token are reported where it is used.
fn suspicious_text_warning(key: &ConfigKey, item: &ConfigItem) -> Option<Problem> {
    if key.name == "token" || key.name == "datastore-endpoint" {
        return None;
    }
    let problem = |what| {
        Problem::warning(
            ProblemKind::SuspiciousValue,
            item.origin.clone(),
            format!("{} {what}", key.name),
        )
        .about(key.name)
    };
    if suspicious_text::is_unfilled(&item.text) {
        return Some(problem("contains a variable that was not expanded").fix(UNFILLED));
    }
    if suspicious_text::is_placeholder(&item.text) {
        return Some(problem("looks like a placeholder").fix(UNFILLED));
    }
    if super::input_files::is_relative(key, &item.text) {
        let fix = "write the whole path, which begins with `/`";
        return Some(problem("names a file by a relative path").fix(fix));
    }

    let name = suspicious_text::first_misleading_character(&item.text)?;
    let problem = problem("contains a character that looks like another").found(name);
    Some(match suspicious_text::cleaned(&item.text).filter(|_| !key.is_secret()) {
        Some(clean) => problem.fix(written(key, item, &clean)),
        None => problem.fix(format!("type the value of `{}` again", key.name)),
    })
}

/// Formats the fix that sets `value`, in the syntax of the item's origin.
fn written(key: &ConfigKey, item: &ConfigItem, value: &str) -> String {
    match &item.origin {
        ValueOrigin::File(_) if key.is_list() && value.contains(',') => {
            format!("write `{}: [{}]`", key.name, value.replace(',', ", "))
        }
        ValueOrigin::File(_) if key.is_list() => format!("write `{value}` in `{}`", key.name),
        ValueOrigin::File(_) | ValueOrigin::Default => format!("write `{}: {value}`", key.name),
        ValueOrigin::CommandLine => format!("write --{}={value}", key.name),
        ValueOrigin::Environment(name) => format!("write {name}={value}"),
    }
}

fn advice_for_secret(key: &ConfigKey) -> String {
    let file_key = format!("{}-file", key.name);
    let file = KEYS.iter().find(|other| other.name == file_key);
    match (file, key.environment.first()) {
        (Some(file), _) => {
            let name = file.name;
            format!("put it into a file with group k3s-server and mode 0640, and use --{name}")
        }
        (None, Some(variable)) => format!("use the configuration file or {variable}"),
        (None, None) => "use the configuration file".to_owned(),
    }
}
