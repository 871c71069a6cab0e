//! Coordinates the shutdown of the process.
//!
//! A signal, a failed component and an operator's command all call [`Shutdown::begin`]. Every task
//! that must clean up waits on [`Shutdown::begun`]. The first reason is kept, because it explains
//! any later ones.

use std::fmt;
use std::io;
use std::sync::Arc;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The reason why the process stops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// systemd or an operator sent this signal.
    Signal(&'static str),
    /// The named source requested a graceful shutdown.
    Requested(&'static str),
    /// A component failed, so the server cannot continue.
    Failed(String),
}

impl StopReason {
    /// Returns whether the stop was requested, as opposed to caused by a failure.
    pub const fn is_requested(&self) -> bool {
        match self {
            Self::Signal(_) | Self::Requested(_) => true,
            Self::Failed(_) => false,
        }
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Signal(name) => write!(f, "received {name}"),
            Self::Requested(by) => write!(f, "requested by {by}"),
            Self::Failed(what) => f.write_str(what),
        }
    }
}

/// A handle that starts the shutdown and notifies all tasks of it. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Shutdown(Arc<watch::Sender<Option<StopReason>>>);

impl Default for Shutdown {
    fn default() -> Self {
        Self::new()
    }
}

impl Shutdown {
    /// Creates a handle for a shutdown that has not begun.
    pub fn new() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }

    /// Starts the shutdown. Returns `false` if it had already begun.
    pub fn begin(&self, reason: StopReason) -> bool {
        self.0.send_if_modified(|current| {
            let first = current.is_none();
            if first {
                *current = Some(reason);
            }
            first
        })
    }

    /// Returns the reason for the shutdown, if one has begun.
    pub fn reason(&self) -> Option<StopReason> {
        self.0.borrow().clone()
    }

    /// Returns whether the shutdown has begun.
    pub fn has_begun(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits until the shutdown has begun, and returns its reason.
    pub async fn begun(&self) -> StopReason {
        let mut receiver = self.0.subscribe();
        let reason = match receiver.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone(),
            Err(_) => unreachable!("the sender lives in `self`"),
        };
        match reason {
            Some(reason) => reason,
            None => unreachable!("waited for a reason and found none"),
        }
    }

    /// Starts the shutdown on SIGTERM and SIGINT. It also disables SIGHUP's default action, which
    /// would end the process: SIGHUP is used later to reload the configuration, and closing a
    /// terminal must not stop a server.
    ///
    /// This needs a tokio runtime. The handlers are installed when it returns.
    pub fn on_signals(&self) -> io::Result<JoinHandle<()>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        // The handler stays installed after its stream is dropped.
        drop(signal(SignalKind::hangup())?);
        let shutdown = self.clone();
        Ok(tokio::spawn(async move {
            loop {
                let name = tokio::select! {
                    _ = terminate.recv() => "SIGTERM",
                    _ = interrupt.recv() => "SIGINT",
                };
                shutdown.begin(StopReason::Signal(name));
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, raise};

    use super::*;

    #[tokio::test]
    async fn first_reason_is_kept_and_reaches_every_waiter() {
        let shutdown = Shutdown::new();
        let early = tokio::spawn({
            let shutdown = shutdown.clone();
            async move { shutdown.begun().await }
        });
        assert!(shutdown.begin(StopReason::Failed("fsync failed".into())));
        assert!(!shutdown.begin(StopReason::Signal("SIGTERM")));
        let reason = early.await.unwrap();
        assert_eq!(reason, StopReason::Failed("fsync failed".into()));
        assert_eq!(shutdown.begun().await, reason);
    }

    /// All signals are covered by one test, because they are sent to the whole test process, in
    /// which other tests run.
    #[tokio::test]
    async fn terminate_stops_and_hangup_does_not() {
        let shutdown = Shutdown::new();
        let handlers = shutdown.on_signals().unwrap();
        raise(Signal::SIGHUP).unwrap();
        raise(Signal::SIGTERM).unwrap();
        assert_eq!(shutdown.begun().await, StopReason::Signal("SIGTERM"));
        handlers.abort();
    }
}
