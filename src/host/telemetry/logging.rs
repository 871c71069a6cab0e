//! Chooses where log lines go, and formats them for a terminal.
//!
//! Lines go to the journal if stderr is connected to it and its socket exists, and otherwise to
//! stderr as text. The choice depends only on the environment, so a daemon that is started manually
//! prints to its terminal.
//!
//! # Invariants
//!
//! - No task blocks on the journal; see [`super::forward`]. Text on stderr is written
//!   synchronously, because it is read as it appears and must not be lost when the process is
//!   killed.

use std::fmt;
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::MetadataExt;

use tracing::dispatcher::{self, Dispatch};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;

use super::forward::FlushGuard;
use super::http2;
use super::journal;
use super::repeat::RepeatFilter;
use k3s_server_base::announce;
use k3s_server_base::env::host;
use k3s_server_base::events::{EventId, fields};
use k3s_server_settings::config::{ProblemSeverity, Problems};

/// The default filter: INFO and above for our code, and only problems from libraries.
///
/// openraft warns about every failed heartbeat, several times a second for as long as a node is
/// down, and logs an error when a caller stops waiting for a response. Everything that matters has
/// an event of our own: a new leader, an unreachable member, and the reason why Raft stopped.
const FILTER: &str = "warn,openraft=error,openraft::raft=off,k3s_server=info";
/// The filter for `--debug`, which enables only our own debug lines. openraft would log fifty lines
/// a second on an idle server.
const FILTER_DEBUG: &str = "warn,openraft=error,openraft::raft=off,k3s_server=debug";

/// The library packages that a filter's module names are expanded to.
const LAYERS: [&str; 8] =
    ["base", "store", "settings", "cluster", "api", "host", "data", "appliance"];

/// The packages that a filter names as if each were a module: `k3s_server::raft`.
const PACKAGES_AS_MODULES: [&str; 4] = ["raft", "k3s", "volumes", "undelete"];

/// The logging options from the command line.
#[derive(Clone, Debug, Default)]
pub struct LogOptions {
    /// Whether `--debug` was given.
    pub debug: bool,
    /// A filter such as `k3s_server::raft=debug,info`, which overrides `debug`.
    pub filter: Option<String>,
}

/// An error while setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// The filter cannot be parsed.
    #[error(
        "invalid log filter: found `{filter}`, expected directives such as `info` or \
         `k3s_server::raft=debug`"
    )]
    Filter {
        filter: String,
        #[source]
        source: ParseError,
    },
    /// Logging was already set up in this process.
    #[error("logging is already set up")]
    AlreadySet,
}

/// The destination of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// The systemd journal, with fields.
    Journal,
    /// Text on stderr.
    Text {
        /// Whether to use terminal colours.
        colour: bool,
    },
}

/// The parts of the process environment that determine the log destination.
#[derive(Clone, Debug, Default)]
struct LogEnvironment {
    /// The value of `$JOURNAL_STREAM`: the device and inode of the stream that systemd connected to
    /// the journal.
    journal_stream: Option<String>,
    /// Device and inode of stderr.
    stderr: Option<(u64, u64)>,
    terminal: bool,
    no_colour: bool,
}

impl LogEnvironment {
    fn detect() -> Self {
        let stderr = std::fs::metadata("/proc/self/fd/2").ok();
        Self {
            journal_stream: std::env::var("JOURNAL_STREAM").ok(),
            stderr: stderr.map(|metadata| (metadata.dev(), metadata.ino())),
            terminal: io::stderr().is_terminal(),
            no_colour: std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()),
        }
    }

    /// Chooses the destination. `$JOURNAL_STREAM` is inherited by all descendants of a service,
    /// including login shells, so the journal is used only if the variable matches our own stderr.
    fn output(&self) -> LogOutput {
        let stream = self.stderr.map(|(device, inode)| format!("{device}:{inode}"));
        if stream.is_some() && stream == self.journal_stream {
            LogOutput::Journal
        } else {
            LogOutput::Text { colour: self.terminal && !self.no_colour }
        }
    }
}

/// A guard for the active logging setup. Keep it until the process ends: dropping it flushes the
/// last lines, including the reason for the exit.
#[derive(Debug)]
#[must_use = "without it the last lines of the process are lost"]
pub struct LogGuard {
    /// The destination of log lines.
    pub output: LogOutput,
    /// The rate limiter for repeated lines.
    pub repeats: RepeatFilter,
    _flush: Option<FlushGuard>,
}

impl Drop for LogGuard {
    fn drop(&mut self) {
        self.repeats.log_at_exit();
    }
}

/// Sets up logging for the process. Call it once, at the very start.
pub fn init(logging: &LogOptions) -> Result<LogGuard, LoggingError> {
    let filter = filter(logging)?;
    let output = LogEnvironment::detect().output();
    let repeats = RepeatFilter::new(host::env().clock);
    let colour = match output {
        LogOutput::Text { colour } => colour,
        LogOutput::Journal => match journal::open(filter.clone()) {
            Ok((journal, flush)) => {
                let journal = tracing_subscriber::registry().with(filter).with(journal);
                set(journal.with(repeats.clone()))?;
                return Ok(LogGuard { output, repeats, _flush: Some(flush) });
            }
            // Without the socket, stderr still reaches the journal as plain lines.
            Err(_) => false,
        },
    };
    let text = tracing_subscriber::fmt::layer()
        .with_ansi(colour)
        .with_writer(io::stderr)
        .event_format(TextFormatter);
    set(tracing_subscriber::registry().with(filter).with(text).with(repeats.clone()))?;
    Ok(LogGuard { output: LogOutput::Text { colour }, repeats, _flush: None })
}

fn set(subscriber: impl Into<Dispatch>) -> Result<(), LoggingError> {
    dispatcher::set_global_default(subscriber.into()).map_err(|_| LoggingError::AlreadySet)
}

fn filter(logging: &LogOptions) -> Result<EnvFilter, LoggingError> {
    let default = if logging.debug { FILTER_DEBUG } else { FILTER };
    let text = match &logging.filter {
        Some(filter) => filter.clone(),
        None => format!("{default},{}", http2::FILTER),
    };
    EnvFilter::builder()
        .parse(in_every_layer(&text))
        .map_err(|source| LoggingError::Filter { filter: text, source })
}

/// Expands a directive such as `k3s_server::peers` to `k3s_server_cluster::peers` and every other
/// package. A log target begins with its package, and users should not need to know which package
/// holds a module.
fn in_every_layer(filter: &str) -> String {
    let mut all = filter.to_owned();
    for module in filter.split(',').filter_map(|part| part.trim().strip_prefix("k3s_server::")) {
        all.extend(LAYERS.map(|layer| format!(",k3s_server_{layer}::{module}")));
        if PACKAGES_AS_MODULES.iter().any(|package| module.starts_with(package)) {
            all.push_str(&format!(",k3s_server_{module}"));
        }
    }
    all
}

/// A formatter for one event as text: time, level, message and fields, with the fix on its own
/// line.
///
/// Control characters are escaped and continuation lines are indented, so that text from a peer or
/// a file cannot forge a log line.
#[derive(Clone, Copy, Debug)]
pub struct TextFormatter;

impl<S, N> FormatEvent<S, N> for TextFormatter
where
    S: Subscriber + for<'span> LookupSpan<'span>,
    N: for<'writer> FormatFields<'writer> + 'static,
{
    fn format_event(
        &self,
        _context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = Line::default();
        event.record(&mut line);
        SystemTime.format_time(&mut writer)?;
        let (name, colour) = level(*event.metadata().level());
        if writer.has_ansi_escapes() {
            write!(writer, " \x1b[{colour}m{name}\x1b[0m")?;
        } else {
            write!(writer, " {name}")?;
        }
        writeln!(writer, " {}{}", line.message, line.fields)?;
        if let Some(remedy) = line.remedy {
            writeln!(writer, "  fix: {remedy}")?;
        }
        Ok(())
    }
}

/// Returns a level's padded name and its terminal colour.
const fn level(level: Level) -> (&'static str, u8) {
    match level {
        Level::ERROR => ("ERROR", 31),
        Level::WARN => ("WARN ", 33),
        Level::INFO => ("INFO ", 32),
        Level::DEBUG => ("DEBUG", 34),
        Level::TRACE => ("TRACE", 35),
    }
}

/// The parts of an event, already safe to print.
#[derive(Debug, Default)]
struct Line {
    message: String,
    fields: String,
    remedy: Option<String>,
}

impl Line {
    fn put(&mut self, name: &str, value: &str) {
        match name {
            "message" => self.message = printable(value),
            fields::REMEDY => self.remedy = Some(printable(value)),
            // The event's name is as easy to search for as its number, and easier to read.
            fields::MESSAGE_ID => {
                let number = u128::from_str_radix(value, 16).ok();
                if let Some(event) = EventId::ALL.iter().find(|it| Some(it.number()) == number) {
                    self.fields.push_str(&format!(" event={event:?}"));
                }
            }
            _ => {
                let name = name.trim_prefix("k3s.");
                self.fields.push_str(&format!(" {name}={}", printable(value)));
            }
        }
    }
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field.name(), value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field.name(), &format!("{value:?}"));
    }
}

fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => out.push_str("\n  "),
            '\t' => out.push('\t'),
            control if control.is_control() => out.extend(control.escape_default()),
            other => out.push(other),
        }
    }
    out
}

/// Logs the configuration's warnings.
pub fn announce_warnings(problems: &Problems) {
    for problem in problems.iter().filter(|problem| problem.severity == ProblemSeverity::Warning) {
        announce!(
            EventId::ConfigurationWarning,
            { fields::PATH } = %problem.origin,
            "{problem}"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;
    use k3s_server_base::announce;
    use k3s_server_base::events::EventId;

    fn environment() -> LogEnvironment {
        LogEnvironment { stderr: Some((26, 4711)), ..LogEnvironment::default() }
    }

    #[test]
    fn stderr_connected_to_the_journal_means_journal() {
        let stream = Some("26:4711".to_owned());
        let here = LogEnvironment { journal_stream: stream, ..environment() };
        assert_eq!(here.output(), LogOutput::Journal);
    }

    /// A login shell inherits JOURNAL_STREAM from the session that systemd started.
    #[test]
    fn inherited_variable_does_not_hide_lines_from_a_terminal() {
        let here = LogEnvironment {
            journal_stream: Some("26:1".to_owned()),
            terminal: true,
            ..environment()
        };
        assert_eq!(here.output(), LogOutput::Text { colour: true });
        let dumb = LogEnvironment { no_colour: true, ..here };
        assert_eq!(dumb.output(), LogOutput::Text { colour: false });
    }

    #[test]
    fn bad_filter_is_named() {
        let logging = LogOptions { filter: Some("k3s_server=loud".into()), debug: false };
        let error = filter(&logging).unwrap_err();
        assert!(error.to_string().contains("k3s_server=loud"), "{error}");
        assert!(filter(&LogOptions { debug: true, filter: None }).is_ok());
    }

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn text_of(emit: impl FnOnce()) -> String {
        let sink = Sink::default();
        let writer = sink.clone();
        let layer = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .with_writer(move || writer.clone())
            .event_format(TextFormatter);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), emit);
        let bytes = sink.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn debug_shows_our_own_steps_and_not_those_of_a_library() {
        let sink = Sink::default();
        let writer = sink.clone();
        let text = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
        let filter = filter(&LogOptions { debug: true, filter: None }).unwrap();
        let subscriber = tracing_subscriber::registry().with(filter).with(text);
        tracing::subscriber::with_default(subscriber, || {
            tracing::debug!(target: "k3s_server_raft", "a step of ours");
            tracing::debug!(target: "openraft::core::raft_core", "a step of openraft");
            tracing::info!(target: "zbus::connection", "a step of another library");
            tracing::warn!(target: "zbus::connection", "something is wrong");
        });
        let bytes = sink.0.lock().unwrap().clone();
        let logged = String::from_utf8(bytes).unwrap();
        assert!(logged.contains("of ours") && logged.contains("something is wrong"), "{logged}");
        assert_eq!(logged.lines().count(), 2, "{logged}");
    }

    #[test]
    fn filter_names_a_module_without_its_layer() {
        let sink = Sink::default();
        let writer = sink.clone();
        let text = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
        let requested = "info,k3s_server::raft=debug,k3s_server::telemetry=debug".to_owned();
        let filter = filter(&LogOptions { debug: false, filter: Some(requested) }).unwrap();
        let subscriber = tracing_subscriber::registry().with(filter).with(text);
        tracing::subscriber::with_default(subscriber, || {
            tracing::debug!(target: "k3s_server_raft::node", "a step of Raft");
            tracing::debug!(target: "k3s_server_cluster::peers", "a step of another module");
            tracing::debug!("a step of this module");
        });
        let logged = String::from_utf8(sink.0.lock().unwrap().clone()).unwrap();
        assert!(logged.contains("of Raft") && logged.contains("of this module"), "{logged}");
        assert_eq!(logged.lines().count(), 2, "{logged}");
    }

    #[test]
    fn text_line_reads_like_a_sentence_with_fields_and_a_fix() {
        let text = text_of(|| {
            announce!(
                EventId::ListenFailed,
                { fields::ADDRESS } = "127.0.0.1:2379",
                "cannot listen"
            );
        });
        let (time, rest) = text.split_once(' ').unwrap();
        assert!(time.ends_with('Z'), "{time}");
        let remedy = EventId::ListenFailed.fix().unwrap();
        let expected = format!(
            "ERROR cannot listen event=ListenFailed address=127.0.0.1:2379\n  fix: {remedy}\n"
        );
        assert_eq!(rest, expected);
    }

    #[test]
    fn values_from_outside_cannot_forge_lines_or_move_the_cursor() {
        let text = text_of(|| tracing::info!(peer = "pi\x1b[2J\nERROR all is lost", "hello"));
        let (_, rest) = text.split_once(' ').unwrap();
        assert_eq!(rest, "INFO  hello peer=pi\\u{1b}[2J\n  ERROR all is lost\n");
    }
}
