//! Rate-limits repeated log lines: the first few are written, followed by one count per minute.
//!
//! An unreachable peer, a client with a wrong certificate or a stalling card can each produce the
//! same line several times a second for days. That wears a card that holds the journal, and hides
//! important lines. journald's own rate limit does not help, because it drops any line, whereas
//! this one drops only repeats.
//!
//! # Structure
//!
//! [`Window`] decides for one message, without I/O. [`RepeatFilter`] is a layer in front of the
//! writing layers, and [`RepeatFilter::log_pending`] logs the counts of suppressed lines. `server`
//! calls it every few seconds.
//!
//! # Invariants
//!
//! - The first [`BURST`] lines of a minute are written immediately. The number of suppressed lines
//!   is logged later, at the same level.
//! - DEBUG and TRACE lines are not limited, because the operator enabled them to see everything.
//! - At most [`TEXTS_MAX`] messages are tracked. Further messages are always written.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::telemetry::http2::InterceptedProblems;
use k3s_server_base::env::Clock;
use k3s_server_base::events::{EventId, fields, trouble};

/// The number of identical lines that are written per window.
const BURST: u32 = 5;

/// The length of a window, measured from a message's first line.
const WINDOW: Duration = Duration::from_mins(1);

/// The maximum number of messages that are tracked at the same time.
const TEXTS_MAX: usize = 256;

/// The length to which a tracked message is truncated.
const TEXT_BYTES_MAX: usize = 512;

/// The counts for one message in one window.
#[derive(Clone, Copy, Debug)]
struct Window {
    began: Instant,
    written: u32,
    suppressed: u32,
}

impl Window {
    const fn new(now: Instant) -> Self {
        Self { began: now, written: 0, suppressed: 0 }
    }

    /// Counts one more line, and returns whether to write it.
    const fn admit(&mut self) -> bool {
        let admitted = self.written < BURST;
        if admitted {
            self.written += 1;
        } else {
            self.suppressed += 1;
        }
        admitted
    }

    fn is_over(&self, now: Instant) -> bool {
        WINDOW <= now.saturating_duration_since(self.began)
    }
}

/// The message and event id by which repeated lines are recognized.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Text {
    message: String,
    id: Option<String>,
}

impl Text {
    fn event(&self) -> Option<EventId> {
        let number = u128::from_str_radix(self.id.as_deref()?, 16).ok()?;
        EventId::ALL.iter().copied().find(|event| event.number() == number)
    }
}

impl Visit for Text {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.message = cut(value.to_owned()),
            fields::MESSAGE_ID => self.id = Some(value.to_owned()),
            _ => {}
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if matches!(field.name(), "message" | fields::MESSAGE_ID) {
            self.record_str(field, &format!("{value:?}"));
        }
    }
}

fn cut(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text
}

/// A shared layer that suppresses repeated log lines.
#[derive(Clone)]
pub struct RepeatFilter {
    clock: Arc<dyn Clock>,
    texts: Arc<Mutex<HashMap<(Level, Text), Window>>>,
    intercepted: InterceptedProblems,
}

impl fmt::Debug for RepeatFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Repeats").field("texts", &self.texts().len()).finish_non_exhaustive()
    }
}

impl RepeatFilter {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, texts: Arc::default(), intercepted: InterceptedProblems::default() }
    }

    fn texts(&self) -> MutexGuard<'_, HashMap<(Level, Text), Window>> {
        self.texts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether to write this line. A new window starts if the previous one has ended
    /// without suppressing anything.
    fn admit(&self, level: Level, text: Text) -> bool {
        let now = self.clock.now();
        let mut texts = self.texts();
        let key = (level, text);
        if let Some(window) = texts.get_mut(&key) {
            if window.is_over(now) && window.suppressed == 0 {
                *window = Window::new(now);
            }
            return window.admit();
        }
        if TEXTS_MAX <= texts.len() {
            texts.retain(|_, window| !window.is_over(now) || 0 < window.suppressed);
        }
        if texts.len() < TEXTS_MAX {
            let mut window = Window::new(now);
            window.admit();
            texts.insert(key, window);
        }
        true
    }

    /// Logs the intercepted `h2` problems, and the suppressed counts of all windows that have
    /// ended. Call it every few seconds.
    pub fn log_pending(&self) {
        self.close_windows(|window, now| window.is_over(now));
    }

    /// Logs like [`Self::log_pending`], but includes the windows that are still open.
    pub fn log_at_exit(&self) {
        self.close_windows(|_, _| true);
    }

    fn close_windows(&self, should_close: impl Fn(&Window, Instant) -> bool) {
        self.intercepted.log_pending();
        let now = self.clock.now();
        trouble::expire(now);
        let mut over = Vec::new();
        self.texts().retain(|key, window| {
            let is_over = should_close(window, now);
            if is_over && 0 < window.suppressed {
                over.push((key.clone(), *window));
            }
            !is_over
        });
        // Log only after releasing the lock, because these lines pass through this layer too.
        for ((level, text), window) in over {
            log_suppressed(
                level,
                &text,
                window.suppressed,
                now.saturating_duration_since(window.began),
            );
        }
    }
}

fn log_suppressed(level: Level, text: &Text, count: u32, time: Duration) {
    let message = &text.message;
    let id = text.id.as_deref();
    let seconds = time.as_secs().max(1);
    macro_rules! at {
        ($level:ident) => {
            tracing::event!(
                Level::$level,
                { fields::MESSAGE_ID } = id,
                { fields::COUNT } = count,
                "{message} (repeated {count} times in {seconds} s)"
            )
        };
    }
    match level {
        Level::ERROR => at!(ERROR),
        Level::WARN => at!(WARN),
        Level::INFO | Level::DEBUG | Level::TRACE => at!(INFO),
    }
}

impl<S: Subscriber> Layer<S> for RepeatFilter {
    fn event_enabled(&self, event: &Event<'_>, _context: Context<'_, S>) -> bool {
        if self.intercepted.intercept(event) {
            return false;
        }
        let level = *event.metadata().level();
        if Level::INFO < level {
            return true;
        }
        let mut text = Text::default();
        event.record(&mut text);
        match (level, text.event()) {
            (Level::ERROR, event) => trouble::remember(event, &text.message, &*self.clock),
            (_, Some(event)) => trouble::resolve_by(event),
            (_, None) => {}
        }
        self.admit(level, text)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;
    use k3s_server_base::announce;

    use k3s_server_base::testkit::ManualClock;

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

    /// Runs `act` with a rate-limited log, and returns the lines written.
    fn lines(act: impl FnOnce(&RepeatFilter, &ManualClock)) -> Vec<String> {
        let clock = ManualClock::new();
        let repeats = RepeatFilter::new(Arc::new(clock.clone()));
        let sink = Sink::default();
        let writer = sink.clone();
        let text = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .without_time()
            .with_target(false)
            .with_writer(move || writer.clone());
        let subscriber = tracing_subscriber::registry().with(text).with(repeats.clone());
        tracing::subscriber::with_default(subscriber, || act(&repeats, &clock));
        let bytes = sink.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn repeated_line_is_summarized_with_its_count() {
        let lines = lines(|repeats, clock| {
            for _ in 0..42 {
                tracing::warn!(peer = "x", "pi-2 does not answer");
                tracing::info!("something else");
                tracing::debug!("all of it");
            }
            repeats.log_pending();
            clock.advance(WINDOW);
            repeats.log_pending();
            repeats.log_pending();
        });
        let count = |part: &str| lines.iter().filter(|line| line.contains(part)).count();
        assert_eq!(count("pi-2 does not answer peer"), 5);
        assert_eq!(count("pi-2 does not answer (repeated 37 times in 60 s)"), 1, "{lines:#?}");
        assert_eq!(count("something else (repeated 37 times in 60 s)"), 1);
        assert_eq!(count("all of it"), 42, "debug lines are not limited");
        let summary = lines.iter().find(|line| line.contains("pi-2 does not answer (rep")).unwrap();
        assert!(summary.trim_start().starts_with("WARN"), "{summary}");
    }

    #[test]
    fn occasional_line_is_never_suppressed_and_exit_flushes_the_counts() {
        let lines = lines(|repeats, clock| {
            for _ in 0..20 {
                tracing::warn!("rare");
                clock.advance(WINDOW);
            }
            for _ in 0..7 {
                announce!(EventId::LeaderLost, "no leader");
            }
            repeats.log_at_exit();
        });
        assert_eq!(lines.iter().filter(|line| line.contains("rare")).count(), 20);
        let summary = lines.last().unwrap();
        assert!(summary.contains("no leader (repeated 2 times in 1 s)"), "{summary}");
        assert!(summary.contains(&EventId::LeaderLost.to_string()), "{summary}");
    }

    #[test]
    fn distinct_messages_are_all_written_with_bounded_memory() {
        let lines = lines(|repeats, _clock| {
            for number in 0..TEXTS_MAX * 2 {
                tracing::info!("number {number}");
            }
            assert!(repeats.texts().len() <= TEXTS_MAX);
        });
        assert_eq!(lines.len(), TEXTS_MAX * 2);
    }

    #[test]
    fn errors_are_remembered_for_the_status() {
        lines(|_repeats, _clock| tracing::error!("the card is gone, says this test"));
        assert!(trouble::last().is_some());
    }
}
