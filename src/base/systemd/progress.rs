//! Extends systemd's timeout while a start or a stop makes progress.
//!
//! The unit has no start timeout, although the operator may set one, and it has a stop timeout. All
//! long operations write data: replaying a log, importing a datastore, a resync, or a last
//! checkpoint on a slow card. Progress is therefore measured in bytes written by this process. A
//! start that only waits for other servers writes nothing, and gets no extension.

use std::time::Duration;

use super::Notifier;
use crate::env::Clock;

/// The interval between progress checks, well below [`EXTENSION`].
const TICK: Duration = Duration::from_secs(5);

/// The time by which each request extends the timeout.
const EXTENSION: Duration = Duration::from_mins(1);

/// Extends systemd's timeout whenever `amount` has grown. Never returns.
pub async fn extend_while_moving(notifier: Notifier, clock: &dyn Clock, amount: impl Fn() -> u64) {
    let mut before = amount();
    loop {
        clock.sleep(TICK).await;
        let now = amount();
        if before < now {
            notifier.extend_timeout(EXTENSION);
        }
        before = now;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::super::notify::tests::Listener;
    use super::*;
    use crate::env::host::HostClock;

    #[tokio::test(start_paused = true)]
    async fn timeout_is_extended_only_while_there_is_progress() {
        const TEST: &str =
            concat!(module_path!(), "::timeout_is_extended_only_while_there_is_progress");
        let Some((listener, notifier)) = Listener::in_child(TEST) else { return };
        let written = std::sync::Arc::new(AtomicU64::new(0));
        let amount = std::sync::Arc::clone(&written);
        let extender = tokio::spawn(async move {
            let amount = move || amount.load(Ordering::Relaxed);
            extend_while_moving(notifier, &HostClock, amount).await;
        });
        tokio::time::sleep(TICK * 3).await;
        assert!(listener.drain().is_empty(), "there was no progress");
        written.store(1, Ordering::Relaxed);
        tokio::time::sleep(TICK * 3).await;
        assert_eq!(listener.drain(), ["EXTEND_TIMEOUT_USEC=60000000"]);
        extender.abort();
    }
}
