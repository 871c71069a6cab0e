//! Passes log lines to a dedicated thread, so that no task blocks on the journal.
//!
//! The journal is written over a blocking socket. When the card that holds `/var/log/journal`
//! stalls for seconds, journald stops reading, the socket fills after about a hundred lines, and
//! the next line blocks the thread that logs it. That must never be the WAL writer, Raft or the
//! state machine: a stall of the journal's card would cause a lost election, and a node whose own
//! card has failed could not even log that and exit.
//!
//! It is not enough to avoid logging in those tasks. They share the runtime's few threads with
//! everything else, including libraries: openraft logs every failed heartbeat, exactly when peers
//! are unreachable.
//!
//! # Structure
//!
//! [`forward`] takes the layer that writes, and returns the [`ForwardLayer`] layer to install in
//! its place. That layer copies each event and its enclosing spans into a queue. The thread replays
//! them, with the original call sites, to a private subscriber that contains the writing layer, so
//! any layer can be used.
//!
//! # Invariants
//!
//! - Logging never blocks. At most [`LINES_MAX`] lines are queued; further lines are counted and
//!   dropped.
//! - Lines keep their order. [`EventId::LinesLost`] is logged where lines are missing.
//! - Lines logged before [`FlushGuard`] is dropped are written, if the writer manages that within
//!   [`FLUSH_MAX`].

use std::fmt::{self, Write as _};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::thread;
use std::time::Duration;

use tracing::dispatcher::{self, Dispatch};
use tracing::field::{Field, Value, ValueSet, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Span, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};

/// The maximum number of queued lines.
pub const LINES_MAX: usize = 256;

/// The maximum size of one field's value, which bounds the queue's memory.
const VALUE_BYTES_MAX: usize = 16 * 1024;

/// The time for which an exiting process waits for its last lines to be written. The journal may be
/// on the card that has just failed.
pub const FLUSH_MAX: Duration = Duration::from_secs(2);

/// A layer that queues log lines for the writer thread without blocking.
#[derive(Debug)]
pub struct ForwardLayer {
    queue: Sender<Message>,
    load: Arc<QueueCounters>,
}

/// A guard that, when dropped, waits up to [`FLUSH_MAX`] for the queued lines to be written.
#[derive(Debug)]
#[must_use = "without it the last lines of the process are lost"]
pub struct FlushGuard {
    queue: Sender<Message>,
    timeout: Duration,
}

/// The counters shared by both ends of the queue.
#[derive(Debug, Default)]
struct QueueCounters {
    waiting: AtomicUsize,
    /// The number of lines dropped since the last queued one.
    lost: AtomicU64,
}

#[derive(Debug)]
enum Message {
    Line(Line),
    Flush(SyncSender<()>),
}

/// A queued event with its spans.
#[derive(Debug)]
struct Line {
    /// The number of lines dropped before this one.
    lost: u64,
    /// The enclosing spans, outermost first.
    spans: Vec<Captured>,
    event: Captured,
}

/// The field values of one event or span, in the order of its metadata.
#[derive(Clone, Debug)]
struct Captured {
    metadata: &'static Metadata<'static>,
    values: Vec<Option<String>>,
}

/// Starts the writer thread.
///
/// `filter` must be the one that [`ForwardLayer`] is used with. A call site is enabled if any
/// subscriber is interested in it, so a second subscriber without the filter would make disabled
/// call sites costly.
pub fn forward<L>(writer: L, filter: EnvFilter) -> io::Result<(ForwardLayer, FlushGuard)>
where
    L: Layer<tracing_subscriber::layer::Layered<EnvFilter, Registry>> + Send + Sync + 'static,
{
    let (queue, inbox) = mpsc::channel();
    let load = Arc::<QueueCounters>::default();
    let forward = ForwardLayer { queue: queue.clone(), load: load.clone() };
    let subscriber = Dispatch::new(tracing_subscriber::registry().with(filter).with(writer));
    thread::Builder::new().name("log".into()).spawn(move || write(&inbox, &subscriber, &load))?;
    Ok((forward, FlushGuard { queue, timeout: FLUSH_MAX }))
}

/// Runs the writer thread until all senders are dropped.
fn write(inbox: &Receiver<Message>, subscriber: &Dispatch, load: &QueueCounters) {
    for message in inbox {
        // Set the subscriber per message: while any thread has a scoped subscriber, all threads
        // take the slower lookup path.
        dispatcher::with_default(subscriber, || match message {
            Message::Line(line) => {
                report_lost(line.lost);
                line.replay();
                load.waiting.fetch_sub(1, Ordering::Relaxed);
            }
            Message::Flush(done) => {
                report_lost(load.lost.swap(0, Ordering::Relaxed));
                // The caller may have stopped waiting.
                let _gone = done.send(()).is_err();
            }
        });
    }
}

fn report_lost(lost: u64) {
    if lost > 0 {
        announce!(
            EventId::LinesLost,
            { fields::LINES_LOST } = lost,
            "the journal could not keep up; log lines lost before this one: {lost}"
        );
    }
}

impl Line {
    /// Replays the event, recreating its spans for the duration.
    fn replay(&self) {
        fn within(spans: &[Captured], event: &Captured) {
            match spans.split_first() {
                Some((span, inner)) => span
                    .with_values(|values| Span::new(span.metadata, values))
                    .in_scope(|| within(inner, event)),
                None => event.with_values(|values| Event::dispatch(event.metadata, values)),
            }
        }
        within(&self.spans, &self.event);
    }
}

impl Captured {
    fn nothing(metadata: &'static Metadata<'static>) -> Self {
        Self { metadata, values: vec![None; metadata.fields().len()] }
    }

    /// Passes the values to `use_values` as a tracing `ValueSet`, built with the call that
    /// tracing's macros expand to.
    fn with_values<T>(&self, use_values: impl FnOnce(&ValueSet<'_>) -> T) -> T {
        let values: Vec<Option<&dyn Value>> =
            self.values.iter().map(|value| value.as_ref().map(|text| text as &dyn Value)).collect();
        use_values(&self.metadata.fields().value_set_all(&values))
    }

    fn put(&mut self, field: &Field, mut value: String) {
        value.truncate(value.floor_char_boundary(VALUE_BYTES_MAX));
        if let Some(slot) = self.values.get_mut(field.index()) {
            *slot = Some(value);
        }
    }
}

impl Visit for Captured {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let mut text = String::new();
        if write!(text, "{value:?}").is_ok() {
            self.put(field, text);
        }
    }
}

impl ForwardLayer {
    fn send(&self, spans: Vec<Captured>, event: Captured) {
        if self.load.waiting.fetch_add(1, Ordering::Relaxed) >= LINES_MAX {
            self.load.waiting.fetch_sub(1, Ordering::Relaxed);
            self.load.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let lost = self.load.lost.swap(0, Ordering::Relaxed);
        // The thread lives as long as this sender does.
        let _gone = self.queue.send(Message::Line(Line { lost, spans, event })).is_err();
    }
}

impl<S> Layer<S> for ForwardLayer
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut captured = Captured::nothing(attributes.metadata());
        attributes.record(&mut captured);
        span.extensions_mut().replace(captured);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        if let Some(captured) = span.extensions_mut().get_mut::<Captured>() {
            values.record(captured);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut captured = Captured::nothing(event.metadata());
        event.record(&mut captured);
        let spans = context
            .event_scope(event)
            .into_iter()
            .flat_map(|scope| scope.from_root())
            .filter_map(|span| span.extensions().get::<Captured>().cloned())
            .collect();
        self.send(spans, captured);
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let (done, finished) = mpsc::sync_channel(1);
        if self.queue.send(Message::Flush(done)).is_ok() {
            let _late = finished.recv_timeout(self.timeout).is_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// A layer that writes events to a channel, and blocks while the gate is locked, like the
    /// journal's layer.
    struct Writer {
        gate: Arc<Mutex<()>>,
        written: Sender<String>,
    }

    #[derive(Default)]
    struct Text(String);

    impl Visit for Text {
        fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
            write!(self.0, " {}={value:?}", field.name()).unwrap();
        }
    }

    impl<S> Layer<S> for Writer
    where
        S: Subscriber + for<'span> LookupSpan<'span>,
    {
        fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
            let mut text = Text(attributes.metadata().name().to_owned());
            attributes.record(&mut text);
            context.span(id).unwrap().extensions_mut().insert(text);
        }

        fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
            let _open = self.gate.lock().unwrap();
            let mut text =
                Text(format!("{} {}", event.metadata().level(), event.metadata().target()));
            for span in context.event_scope(event).into_iter().flat_map(|scope| scope.from_root()) {
                write!(text.0, " [{}]", span.extensions().get::<Text>().unwrap().0).unwrap();
            }
            event.record(&mut text);
            // The test may already have dropped the receiver.
            let _gone = self.written.send(text.0).is_err();
        }
    }

    struct Fixture {
        gate: Arc<Mutex<()>>,
        written: Receiver<String>,
        flush: FlushGuard,
        _guard: dispatcher::DefaultGuard,
    }

    impl Fixture {
        /// Forwards this thread's log lines until the fixture is dropped.
        fn new() -> Self {
            let gate = Arc::<Mutex<()>>::default();
            let (sender, written) = mpsc::channel();
            let writer = Writer { gate: gate.clone(), written: sender };
            let (forward, flush) = forward(writer, EnvFilter::new("info")).unwrap();
            let subscriber =
                tracing_subscriber::registry().with(EnvFilter::new("info")).with(forward);
            let _guard = dispatcher::set_default(&subscriber.into());
            Self { gate, written, flush, _guard }
        }

        fn next(&self) -> String {
            self.written.recv_timeout(Duration::from_secs(20)).unwrap()
        }
    }

    #[test]
    fn event_arrives_with_its_call_site_its_fields_and_its_spans() {
        let fixture = Fixture::new();
        let node = tracing::info_span!("node", id = 7, leader = tracing::field::Empty);
        node.in_scope(|| {
            node.record("leader", "pi-2");
            tracing::info_span!("term", term = 3_u64).in_scope(
                || tracing::warn!(target: "raft", peer = "pi\n3", late = true, "hello {}", 1),
            );
        });
        tracing::debug!("not for this filter");
        tracing::info!("outside");

        assert_eq!(
            fixture.next(),
            r#"WARN raft [node id="7" leader="pi-2"] [term term="3"] message="hello 1" peer="pi\n3" late="true""#
        );
        let outside = fixture.next();
        assert!(outside.ends_with(r#"tests message="outside""#), "{outside}");
    }

    /// A journal on a stalled card must not block the server, which is the reason for this module.
    #[test]
    fn stalled_writer_drops_lines_and_reports_how_many() {
        const TOO_MANY: usize = 100;
        let fixture = Fixture::new();
        let stall = fixture.gate.lock().unwrap();
        for line in 0..LINES_MAX + TOO_MANY {
            tracing::info!(line, "early");
        }
        drop(stall);

        for line in 0..LINES_MAX {
            let written = fixture.next();
            assert!(written.ends_with(&format!(r#"message="early" line="{line}""#)), "{written}");
        }
        tracing::info!("after");
        let lost = fixture.next();
        assert!(lost.contains(&format!("message_id={}", EventId::LinesLost)), "{lost}");
        assert!(lost.contains(&format!("k3s.lines_lost={TOO_MANY}")), "{lost}");
        assert!(fixture.next().ends_with(r#"message="after""#));
        tracing::info!("later");
        assert!(fixture.next().ends_with(r#"message="later""#));
    }

    #[test]
    fn flush_writes_the_last_lines_and_the_lost_count() {
        let mut fixture = Fixture::new();
        // Do not depend on the machine's load.
        fixture.flush.timeout = Duration::MAX;
        let Fixture { gate, written, flush, _guard } = fixture;
        let stall = gate.lock().unwrap();
        for line in 0..=LINES_MAX {
            tracing::info!(line, "last words");
        }
        drop(stall);
        drop(flush);

        let lines: Vec<String> = written.try_iter().collect();
        assert_eq!(lines.len(), LINES_MAX + 1);
        assert!(lines[LINES_MAX].contains("k3s.lines_lost=1"), "{}", lines[LINES_MAX]);
    }

    #[test]
    fn flush_gives_up_on_a_writer_that_hangs() {
        let mut fixture = Fixture::new();
        fixture.flush.timeout = Duration::from_millis(1);
        let Fixture { gate, written, flush, _guard } = fixture;
        let stall = gate.lock().unwrap();
        tracing::info!("never written");
        drop(flush);
        assert!(written.try_recv().is_err());
        drop(stall);
    }

    #[test]
    fn oversized_values_are_truncated_at_a_character() {
        let fixture = Fixture::new();
        tracing::info!(table = "é".repeat(VALUE_BYTES_MAX), "x");
        let line = fixture.next();
        assert_eq!(line.matches('é').count(), VALUE_BYTES_MAX / 2);
    }
}
