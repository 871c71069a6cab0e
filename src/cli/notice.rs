//! Tells the operator what a command is waiting for, if a step that is normally quick takes long.

use std::io::Write;
use std::pin::pin;
use std::time::Duration;

/// The time for which a step may run without a notice.
const DELAY: Duration = Duration::from_secs(2);

/// The notice of a request to the datastore, which waits up to 15 s for a quorum.
pub(super) const CLUSTER: &str = "Waiting for the datastore, which needs a quorum of the servers.";

/// Runs `step` to its end, and prints `notice` once if it is slow.
pub(super) async fn if_slow<T>(
    notice: &str,
    out: &mut dyn Write,
    step: impl Future<Output = T>,
) -> T {
    let mut step = pin!(step);
    if let Ok(result) = tokio::time::timeout(DELAY, &mut step).await {
        return result;
    }

    // A closed output must not abandon a change halfway.
    drop(writeln!(out, "{notice}").and_then(|()| out.flush()));
    step.await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn step_of(seconds: u64) -> u64 {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        seconds
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_step_gets_a_notice() {
        for (seconds, expected) in [(1, ""), (3, "notice\n"), (600, "notice\n")] {
            let mut out = Vec::new();
            assert_eq!(if_slow("notice", &mut out, step_of(seconds)).await, seconds);
            assert_eq!(String::from_utf8(out).unwrap(), expected, "{seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn step_ends_although_the_notice_cannot_be_written() {
        let mut full: &mut [u8] = &mut [];
        assert_eq!(if_slow("notice", &mut full, step_of(3)).await, 3);
    }
}
