//! Sends READY=1 when every component of the daemon is ready.
//!
//! Each component gets a [`Latch`] before startup begins, and sets it when it can serve. Until the
//! last latch is set, the status line lists the missing components, which shows where a start is
//! stuck.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::watch;

use super::Notifier;

/// A tracker of the components that are not ready yet during one start.
#[derive(Clone)]
pub struct Readiness(Arc<Shared>);

struct Shared {
    notifier: Notifier,
    waiting: Mutex<Vec<&'static str>>,
    ready: watch::Sender<bool>,
}

/// The token with which one component reports that it is ready. It can be set only once, and if it
/// is dropped unset, the service never becomes ready.
#[derive(Debug)]
#[must_use = "a latch that is never set keeps the service from becoming ready"]
pub struct Latch {
    name: &'static str,
    readiness: Readiness,
}

impl fmt::Debug for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Readiness").field("waiting", &self.waiting()).finish_non_exhaustive()
    }
}

impl Readiness {
    /// Creates the tracker, and one latch for each name in `parts`.
    pub fn new<const N: usize>(notifier: Notifier, parts: [&'static str; N]) -> (Self, [Latch; N]) {
        let ready = watch::Sender::new(N == 0);
        let waiting = Mutex::new(parts.to_vec());
        let readiness = Self(Arc::new(Shared { notifier, waiting, ready }));
        let latches = parts.map(|name| Latch { name, readiness: readiness.clone() });
        (readiness, latches)
    }

    /// Returns the names of the components that are not ready yet.
    pub fn waiting(&self) -> Vec<&'static str> {
        self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether all components are ready.
    pub fn is_ready(&self) -> bool {
        *self.0.ready.borrow()
    }

    /// Waits until all components are ready.
    pub async fn ready(&self) {
        let mut ready = self.0.ready.subscribe();
        // `self` holds the sender, so the wait cannot fail.
        let _closed = ready.wait_for(|ready| *ready).await.is_err();
    }

    fn set(&self, name: &'static str) {
        let mut waiting = self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|other| *other != name);
        if waiting.is_empty() {
            self.0.notifier.ready();
            self.0.ready.send_replace(true);
        } else {
            self.0.notifier.status(&format!("starting: waiting for {}", waiting.join(", ")));
        }
    }
}

impl Latch {
    /// Reports that this component is ready.
    pub fn set(self) {
        self.readiness.set(self.name);
    }
}

#[cfg(test)]
mod tests {
    use super::super::notify::tests::Listener;
    use super::*;

    #[test]
    fn ready_is_sent_once_and_only_after_the_last_latch() {
        const TEST: &str =
            concat!(module_path!(), "::ready_is_sent_once_and_only_after_the_last_latch");
        let Some((listener, notifier)) = Listener::in_child(TEST) else { return };
        let (readiness, [datastore, raft, api]) =
            Readiness::new(notifier, ["the datastore", "a leader", "port 2379"]);
        raft.set();
        datastore.set();
        assert!(!readiness.is_ready());
        assert_eq!(
            listener.drain(),
            [
                "STATUS=starting: waiting for the datastore, port 2379",
                "STATUS=starting: waiting for port 2379"
            ]
        );
        api.set();
        assert!(readiness.is_ready());
        assert_eq!(listener.drain(), ["READY=1"]);
    }

    #[test]
    fn a_dropped_latch_keeps_the_service_unready_and_named() {
        const TEST: &str =
            concat!(module_path!(), "::a_dropped_latch_keeps_the_service_unready_and_named");
        let Some((listener, notifier)) = Listener::in_child(TEST) else { return };
        let (readiness, [raft, api]) = Readiness::new(notifier, ["a leader", "port 2379"]);
        drop(raft);
        api.set();
        assert_eq!(readiness.waiting(), ["a leader"]);
        assert_eq!(listener.drain(), ["STATUS=starting: waiting for a leader"]);
    }

    #[tokio::test]
    async fn waiting_task_is_woken_when_all_latches_are_set() {
        let (readiness, [api]) = Readiness::new(Notifier::silent(), ["port 2379"]);
        let waiter = tokio::spawn({
            let readiness = readiness.clone();
            async move { readiness.ready().await }
        });
        api.set();
        waiter.await.unwrap();
        readiness.ready().await;
    }
}
