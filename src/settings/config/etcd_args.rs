//! Parses `etcd-arg`, which holds settings under their etcd names.
//!
//! Settings that apply to this daemon are validated and honoured. Settings for features that it
//! lacks (bbolt tuning, snapshot counts) are accepted with a warning, so that a K3s file works
//! unchanged. For settings that have their own key here, such as addresses, the warning names that
//! key.
//!
//! A number outside the supported range does not prevent a start. It is clamped, with a warning.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::key::ValueKind;
use super::kinds::{self, ParseProblem};
use super::layer::ConfigItem;
use super::problem::{Problem, ProblemKind, Problems};
use super::suggest;
use k3s_server_base::limits;

/// The size limit of the datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// A limit in bytes, above which only reads, deletes and compactions work.
    Bytes(u64),
    /// No limit other than the disk's capacity.
    Unlimited,
}

/// The server's own compaction of old revisions. It is off by default, because Kubernetes requests
/// compactions itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Compact only on request.
    Off,
    /// Keep the revisions of this period.
    Periodic(Duration),
    /// Keep this many revisions.
    Revisions(i64),
}

/// The settings given in `etcd-arg`, with defaults filled in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdOptions {
    /// The size limit of the datastore (`quota-backend-bytes`).
    pub quota: Quota,
    /// The interval between the leader's heartbeats (`heartbeat-interval`).
    pub heartbeat_interval: Duration,
    /// The minimum time without a heartbeat before an election starts (`election-timeout`).
    pub election_timeout: Duration,
    /// The interval between progress notifications to watchers (`watch-progress-notify-interval`).
    pub watch_progress_notify_interval: Duration,
    /// The maximum size of a client request (`max-request-bytes`).
    pub max_request_bytes: u64,
    /// The maximum number of operations in a transaction (`max-txn-ops`).
    pub max_txn_ops: usize,
    /// The maximum number of streams per client connection (`max-concurrent-streams`).
    pub max_concurrent_streams: u32,
    /// The automatic compaction (`auto-compaction-mode` and `auto-compaction-retention`).
    pub auto_compaction: AutoCompaction,
    /// The log level (`log-level`).
    pub log_level: LogLevel,
    /// Whether `metrics=extensive` is set.
    pub extensive_metrics: bool,
}

/// etcd's log levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
}

impl Default for EtcdOptions {
    fn default() -> Self {
        Self {
            quota: Quota::Bytes(limits::QUOTA_BACKEND_BYTES),
            heartbeat_interval: limits::HEARTBEAT,
            election_timeout: limits::ELECTION_MIN,
            // This is K3s' value. etcd's own default of 10 minutes delays the API server's
            // consistent reads from its cache.
            watch_progress_notify_interval: Duration::from_secs(5),
            max_request_bytes: limits::REQUEST_BYTES_MAX,
            max_txn_ops: limits::TXN_OPS_MAX,
            max_concurrent_streams: limits::CONCURRENT_STREAMS_MAX,
            auto_compaction: AutoCompaction::Off,
            log_level: LogLevel::Info,
            extensive_metrics: false,
        }
    }
}

/// The etcd settings that have no effect here, each with the reason.
const WITHOUT_EFFECT: &[(&str, &str)] = &[
    ("snapshot-count", "k3s-server truncates its log by size"),
    ("snapshot-catchup-entries", "k3s-server truncates its log by size"),
    ("max-snapshots", "k3s-server keeps no Raft snapshot files"),
    ("max-wals", "k3s-server recycles its log files"),
    ("backend-batch-interval", "k3s-server does not use bbolt"),
    ("backend-batch-limit", "k3s-server does not use bbolt"),
    ("backend-bbolt-freelist-type", "k3s-server does not use bbolt"),
    (
        "bootstrap-defrag-threshold-megabytes",
        "k3s-server reuses free space without defragmentation",
    ),
    ("compaction-batch-limit", "k3s-server compacts only the keys that changed"),
    ("compaction-sleep-interval", "k3s-server compacts only the keys that changed"),
    ("initial-corrupt-check", "k3s-server always verifies checksums"),
    ("corrupt-check-time", "k3s-server always verifies checksums"),
    ("compact-hash-check-enabled", "k3s-server always verifies checksums"),
    ("compact-hash-check-time", "k3s-server always verifies checksums"),
    ("enable-lease-checkpoint", "k3s-server always checkpoints leases"),
    ("enable-lease-checkpoint-persist", "k3s-server always checkpoints leases"),
    ("pre-vote", "it is always enabled"),
    ("strict-reconfig-check", "it is always enabled"),
    ("initial-election-tick-advance", "k3s-server times elections differently"),
    ("unsafe-no-fsync", "k3s-server never acknowledges a write before it is on disk"),
    ("logger", "logs go to the journal"),
    ("log-outputs", "logs go to the journal"),
    ("log-format", "logs go to the journal"),
    ("enable-pprof", "k3s-server has no Go runtime"),
    ("enable-v2", "k3s-server has no v2 API"),
    ("socket-reuse-port", "k3s-server does not need it"),
    ("socket-reuse-address", "k3s-server does not need it"),
    ("warning-apply-duration", "k3s-server does not use it"),
    ("warning-unary-request-duration", "k3s-server does not use it"),
    ("max-learners", "the limit on learners is not configurable"),
    ("grpc-keepalive-min-time", "k3s-server does not use it"),
    ("grpc-keepalive-interval", "k3s-server does not use it"),
    ("grpc-keepalive-timeout", "k3s-server does not use it"),
    ("auth-token", "k3s-server authenticates clients by certificate"),
    ("bcrypt-cost", "k3s-server authenticates clients by certificate"),
    ("cert-file", "k3s-server issues its own certificates"),
    ("key-file", "k3s-server issues its own certificates"),
    ("trusted-ca-file", "k3s-server issues its own certificates"),
    ("client-cert-auth", "it is always enabled"),
    ("peer-cert-file", "k3s-server issues its own certificates"),
    ("peer-key-file", "k3s-server issues its own certificates"),
    ("peer-trusted-ca-file", "k3s-server issues its own certificates"),
    ("peer-client-cert-auth", "it is always enabled"),
];

/// The etcd settings that are replaced by a configuration key, each with the fix to suggest.
const ELSEWHERE: &[(&str, &str)] = &[
    ("listen-client-urls", "use `client-listen`"),
    ("advertise-client-urls", "use `node-ip`"),
    ("listen-peer-urls", "use `peer-listen`"),
    ("initial-advertise-peer-urls", "use `node-ip`"),
    ("listen-metrics-urls", "use `metrics-listen`"),
    ("listen-client-http-urls", "use `metrics-listen`"),
    ("data-dir", "use `db-dir`"),
    ("wal-dir", "use `db-dir`"),
    ("name", "use `node-name`"),
    ("initial-cluster", "use `server` and `token`"),
    ("initial-cluster-state", "use `cluster-init` or `server`"),
    ("initial-cluster-token", "use `token`"),
    ("force-new-cluster", "use `cluster-reset`"),
];

/// The etcd settings that this daemon honours.
const HONOURED: &[&str] = &[
    "quota-backend-bytes",
    "heartbeat-interval",
    "election-timeout",
    "watch-progress-notify-interval",
    "max-request-bytes",
    "max-txn-ops",
    "max-concurrent-streams",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "log-level",
    "metrics",
];

/// The longest election timeout that etcd accepts, in milliseconds.
const ELECTION_MILLIS_MAX: i64 = 50_000;

/// Parses all items; a later item overrides an earlier one. Every invalid item is reported and
/// leaves the default in place.
pub fn read(items: &[ConfigItem], problems: &mut Problems) -> EtcdOptions {
    let mut reading = Reading::default();
    for item in items {
        // A malformed item was reported when its kind was checked.
        let Ok((name, value)) = kinds::argument(&item.text) else {
            continue;
        };
        let name = name.trim_prefix("experimental-");
        if !HONOURED.contains(&name) {
            problems.push(without_effect(item, name));
            continue;
        }
        let result = match value {
            Some(value) => reading.apply(name, value, item),
            None => Err(ParseProblem::new("has no value", format!("{name}=VALUE"))),
        };
        if let Err(wrong) = result {
            problems.push(problem(item, name, value.unwrap_or("nothing"), wrong));
        }
    }
    reading.finish(problems)
}

fn problem(item: &ConfigItem, name: &str, found: &str, wrong: ParseProblem) -> Problem {
    let fix = match (wrong.value, wrong.advice) {
        (Some(value), _) => format!("write `{name}={value}`"),
        (None, Some(advice)) => advice.to_owned(),
        (None, None) => format!("correct `{name}`, or remove it to get the default"),
    };
    Problem::error(item.origin.clone(), format!("etcd-arg {name} {}", wrong.what))
        .about("etcd-arg")
        .at(wrong.severity)
        .found(found)
        .expected(wrong.expected)
        .fix(fix)
}

fn without_effect(item: &ConfigItem, name: &str) -> Problem {
    let problem =
        |text: String| Problem::warning(ProblemKind::LineIgnored, item.origin.clone(), text);
    let look_up = |table: &[(&str, &'static str)]| {
        table.iter().find(|(known, _)| *known == name).map(|(_, reason)| *reason)
    };
    if let Some(advice) = look_up(ELSEWHERE) {
        return problem(format!("etcd-arg {name} is ignored")).fix(advice);
    }
    if let Some(reason) = look_up(WITHOUT_EFFECT) {
        return problem(format!("etcd-arg {name} is ignored: {reason}"))
            .fix(format!("remove `{name}`"));
    }
    let shown: String = name.chars().take(64).collect();
    let unknown = problem(format!("etcd-arg {shown} is ignored: k3s-server does not know it"));
    match suggest::nearest(name, HONOURED.iter().copied()) {
        Some(near) => unknown.fix(format!("write `{near}=...` if that is what you mean")),
        None => unknown.fix("remove it"),
    }
}

#[derive(Default)]
struct Reading<'a> {
    options: EtcdOptions,
    /// The warnings about numbers that were clamped.
    beyond: Vec<Problem>,
    compaction_by_revision: bool,
    retention: Option<(&'a str, &'a ConfigItem)>,
    election: Option<&'a ConfigItem>,
}

impl<'a> Reading<'a> {
    fn apply(
        &mut self,
        name: &str,
        value: &'a str,
        item: &'a ConfigItem,
    ) -> Result<(), ParseProblem> {
        match name {
            "quota-backend-bytes" => self.options.quota = self.quota(value, item)?,
            "heartbeat-interval" => {
                let millis = self.limited(name, value, item, 10..=10_000)?;
                self.options.heartbeat_interval = Duration::from_millis(millis);
            }
            "election-timeout" => {
                self.options.election_timeout = millis(value, 50, ELECTION_MILLIS_MAX)?;
                self.election = Some(item);
            }
            "watch-progress-notify-interval" => {
                let interval = kinds::duration(value)?;
                if interval.is_zero() {
                    return Err(ParseProblem::new(
                        "is too short",
                        "a duration above 0, such as 5s",
                    ));
                }
                self.options.watch_progress_notify_interval = interval;
            }
            "max-request-bytes" => {
                let bytes = self.limited(name, value, item, 1..=limits::REQUEST_BYTES_MAX);
                self.options.max_request_bytes = bytes.map_err(|wrong| in_bytes(wrong, value))?;
            }
            "max-txn-ops" => {
                let ops = self.limited(name, value, item, 1..=100_000)?;
                self.options.max_txn_ops = usize::try_from(ops).unwrap_or(usize::MAX);
            }
            "max-concurrent-streams" => {
                let streams = self.limited(name, value, item, 1..=u64::from(u32::MAX))?;
                self.options.max_concurrent_streams = u32::try_from(streams).unwrap_or(u32::MAX);
            }
            "auto-compaction-mode" => {
                kinds::check(ValueKind::OneOf(&["periodic", "revision"]), value)?;
                self.compaction_by_revision = value == "revision";
            }
            "auto-compaction-retention" => self.retention = Some((value, item)),
            "log-level" => self.options.log_level = log_level(value)?,
            "metrics" => {
                kinds::check(ValueKind::OneOf(&["basic", "extensive"]), value)?;
                self.options.extensive_metrics = value == "extensive";
            }
            _ => unreachable!("{name} is listed as honoured but has no parser"),
        }
        Ok(())
    }

    /// Parses a positive number and clamps it to the limits, with a warning if that changes it.
    fn limited(
        &mut self,
        name: &str,
        value: &str,
        item: &ConfigItem,
        limits: RangeInclusive<u64>,
    ) -> Result<u64, ParseProblem> {
        let min = *limits.start();
        let max = *limits.end();
        let requested = kinds::integer(value, 1, i64::MAX)
            .map_err(|wrong| ParseProblem {
                expected: format!("a number from {min} to {max}"),
                ..wrong
            })?
            .unsigned_abs();
        let holds = requested.clamp(min, max);
        if holds != requested {
            let beyond = if holds == max { "at most" } else { "at least" };
            let what = format!(
                "etcd-arg {name} is outside the range that k3s-server supports, so the \
                     nearest limit is used"
            );
            self.beyond.push(
                Problem::warning(ProblemKind::Advice, item.origin.clone(), what)
                    .found(value)
                    .expected(format!("{beyond} {holds}"))
                    .fix(format!("write `{name}={holds}`")),
            );
        }
        Ok(holds)
    }

    fn quota(&mut self, value: &str, item: &ConfigItem) -> Result<Quota, ParseProblem> {
        /// The smallest quota, which leaves space for the database's own tables.
        const BYTES_MIN: u64 = 16 << 20;
        let bytes = kinds::integer(value, i64::MIN, i64::MAX).map_err(|wrong| {
            let expected = "a number of bytes, 0 for the default, below 0 for no quota".to_owned();
            in_bytes(ParseProblem { expected, ..wrong }, value)
        })?;
        Ok(match bytes {
            ..0 => Quota::Unlimited,
            0 => Quota::Bytes(limits::QUOTA_BACKEND_BYTES),
            1.. => {
                let sizes = BYTES_MIN..=u64::MAX;
                Quota::Bytes(self.limited("quota-backend-bytes", value, item, sizes)?)
            }
        })
    }

    /// Resolves the options that depend on more than one setting.
    fn finish(mut self, problems: &mut Problems) -> EtcdOptions {
        problems.extend(std::mem::take(&mut self.beyond));
        if let Some((value, item)) = self.retention {
            match retention(value, self.compaction_by_revision) {
                Ok(compaction) => self.options.auto_compaction = compaction,
                Err(wrong) => {
                    problems.push(problem(item, "auto-compaction-retention", value, wrong));
                }
            }
        }

        let heartbeat = self.options.heartbeat_interval;
        let election = self.options.election_timeout;
        match self.election {
            // A longer heartbeat interval raises the default election timeout in proportion.
            None => self.options.election_timeout = election.max(limits::election_min(heartbeat)),
            Some(item) if election < heartbeat * 5 => problems.push(
                Problem::error(
                    item.origin.clone(),
                    "etcd-arg election-timeout is too short for the heartbeat interval",
                )
                .found(format!("{} ms", election.as_millis()))
                .expected(format!("at least 5 x {} ms", heartbeat.as_millis()))
                .fix(format!("write `election-timeout={}` or more", 5 * heartbeat.as_millis())),
            ),
            Some(_) => {}
        }
        self.options
    }
}

/// Adds the number of bytes to suggest for a value such as `8GB`. The units are taken as powers of
/// two.
fn in_bytes(wrong: ParseProblem, value: &str) -> ParseProblem {
    let digits = value.find(|c: char| !c.is_ascii_digit()).unwrap_or(value.len());
    let (number, unit) = value.split_at(digits);
    let power = match unit.trim().to_ascii_lowercase().trim_end_matches('b').trim_end_matches('i') {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        _ => return wrong,
    };
    let bytes = number.parse::<i64>().ok().and_then(|number| number.checked_mul(1 << (10 * power)));
    match bytes {
        Some(bytes) => wrong.value(bytes.to_string()),
        None => wrong,
    }
}

fn millis(value: &str, min: i64, max: i64) -> Result<Duration, ParseProblem> {
    let millis = kinds::integer(value, min, max).map_err(|wrong| {
        ParseProblem::new(wrong.what, format!("milliseconds from {min} to {max}"))
    })?;
    Ok(Duration::from_millis(millis.unsigned_abs()))
}

/// Parses `auto-compaction-retention`. In periodic mode a bare number means hours, as in etcd.
fn retention(value: &str, by_revision: bool) -> Result<AutoCompaction, ParseProblem> {
    if by_revision {
        return Ok(match kinds::integer(value, 0, i64::MAX)? {
            0 => AutoCompaction::Off,
            revisions => AutoCompaction::Revisions(revisions),
        });
    }
    let period = match kinds::integer(value, 0, 100_000) {
        Ok(hours) => Duration::from_secs(hours.unsigned_abs() * 3_600),
        Err(_) => kinds::duration(value)?,
    };
    Ok(if period.is_zero() { AutoCompaction::Off } else { AutoCompaction::Periodic(period) })
}

fn log_level(value: &str) -> Result<LogLevel, ParseProblem> {
    match value {
        "debug" => Ok(LogLevel::Debug),
        "info" => Ok(LogLevel::Info),
        "warn" => Ok(LogLevel::Warn),
        "error" | "dpanic" | "panic" | "fatal" => Ok(LogLevel::Error),
        _ => Err(ParseProblem::new("has an unknown value", "one of debug, info, warn, error")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::origin::ValueOrigin;

    fn options(texts: &[&str]) -> (EtcdOptions, String) {
        let items: Vec<ConfigItem> = texts
            .iter()
            .map(|text| ConfigItem { text: (*text).to_owned(), origin: ValueOrigin::CommandLine })
            .collect();
        let mut problems = Problems::default();
        let options = read(&items, &mut problems);
        (options, problems.to_string())
    }

    #[test]
    fn honoured_names_are_honoured() {
        let (options, problems) = options(&[
            "quota-backend-bytes=4294967296",
            "--heartbeat-interval=200",
            "election-timeout=3000",
            "experimental-watch-progress-notify-interval=1m",
            "max-request-bytes=1000000",
            "max-txn-ops=1024",
            "max-concurrent-streams=64",
            "auto-compaction-retention=2",
            "log-level=fatal",
            "metrics=extensive",
        ]);

        assert_eq!(problems, "");
        assert_eq!(
            options,
            EtcdOptions {
                quota: Quota::Bytes(4 << 30),
                heartbeat_interval: Duration::from_millis(200),
                election_timeout: Duration::from_secs(3),
                watch_progress_notify_interval: Duration::from_mins(1),
                max_request_bytes: 1_000_000,
                max_txn_ops: 1024,
                max_concurrent_streams: 64,
                auto_compaction: AutoCompaction::Periodic(Duration::from_hours(2)),
                log_level: LogLevel::Error,
                extensive_metrics: true,
            }
        );
    }

    #[test]
    fn slower_heartbeat_alone_costs_no_elections() {
        for (heartbeat, election) in [(200, 1_500), (500, 1_500), (1_000, 3_000)] {
            let (options, problems) = options(&[&format!("heartbeat-interval={heartbeat}")]);
            assert_eq!(problems, "");
            assert_eq!(options.election_timeout, Duration::from_millis(election), "{heartbeat}");
        }
    }

    #[test]
    fn every_honoured_name_reaches_its_reader() {
        for name in HONOURED {
            let mut reading = Reading::default();
            let item = ConfigItem { text: String::new(), origin: ValueOrigin::Default };
            drop(reading.apply(name, "1", &item));
        }
    }

    #[test]
    fn later_items_win_and_quota_has_its_two_special_values() {
        assert_eq!(options(&["max-txn-ops=5", "max-txn-ops=6"]).0.max_txn_ops, 6);
        assert_eq!(options(&["quota-backend-bytes=-1"]).0.quota, Quota::Unlimited);
        assert_eq!(options(&["quota-backend-bytes=0"]).0, EtcdOptions::default());
    }

    #[test]
    fn retention_is_read_after_its_mode_whatever_the_order() {
        let (options, problems) =
            options(&["auto-compaction-retention=1000", "auto-compaction-mode=revision"]);

        assert_eq!(problems, "");
        assert_eq!(options.auto_compaction, AutoCompaction::Revisions(1_000));
    }

    #[test]
    fn wrong_values_are_errors_and_leave_the_default() {
        for text in [
            "quota-backend-bytes=2GB",
            "heartbeat-interval=0",
            "heartbeat-interval=1s",
            "election-timeout=100000",
            "watch-progress-notify-interval=0",
            "max-request-bytes=10MB",
            "max-txn-ops=0",
            "max-txn-ops",
            "auto-compaction-mode=x",
            "auto-compaction-retention=x",
            "log-level=loud",
            "metrics=",
        ] {
            let (options, problems) = options(&[text]);
            assert_eq!(options, EtcdOptions::default(), "{text}");
            assert!(problems.starts_with("command line: etcd-arg "), "{text}: {problems}");
        }
        let (_, problems) = options(&["election-timeout=1000"]);
        assert!(problems.contains("too short for the heartbeat interval"), "{problems}");
    }

    #[test]
    fn beyond_a_limit_the_limit_holds_and_is_named() {
        let (options, problems) = options(&[
            "max-request-bytes=10485760",
            "quota-backend-bytes=1000",
            "max-txn-ops=1000000",
            "heartbeat-interval=1",
        ]);

        assert_eq!(options.max_request_bytes, limits::REQUEST_BYTES_MAX);
        assert_eq!(options.quota, Quota::Bytes(16 << 20));
        assert_eq!(options.max_txn_ops, 100_000);
        assert_eq!(options.heartbeat_interval, Duration::from_millis(10));
        assert_eq!(problems.matches("warning").count(), 4, "{problems}");
        assert!(problems.contains("found 10485760, expected at most 1572864"), "{problems}");
    }

    #[test]
    fn sizes_with_a_unit_are_refused_with_the_number_to_write() {
        for (text, fix) in [
            ("quota-backend-bytes=8GB", "write `quota-backend-bytes=8589934592`"),
            ("quota-backend-bytes=4 GiB", "write `quota-backend-bytes=4294967296`"),
            ("max-request-bytes=1m", "write `max-request-bytes=1048576`"),
            ("quota-backend-bytes=much", "correct `quota-backend-bytes`"),
        ] {
            let (_, problems) = options(&[text]);
            assert!(problems.contains(fix), "{text}: {problems}");
        }
    }

    #[test]
    fn other_names_warn_and_suggest_a_replacement() {
        let (_, problems) = options(&[
            "snapshot-count=1",
            "listen-client-urls=http://x",
            "max-txn-opps=1",
            "zzz=1",
        ]);

        assert_eq!(problems.matches("warning").count(), 4, "{problems}");
        assert!(problems.contains("fix: use `client-listen`"));
        assert!(problems.contains("fix: write `max-txn-ops=...`"));
    }
}
