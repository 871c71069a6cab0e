//! Decides what a server shows after a period in which it did not run.

use std::time::Instant;

use super::overview::HealthOverview;
use super::servers::BoardOverview;
use crate::boards::own_pause::OwnPause;
use crate::boards::silence::WORKER_UNRESPONSIVE;
use k3s_server_base::formatting::span;

/// Describes a pause of the server `name`.
pub(super) fn sentence(name: &str, pause: OwnPause) -> String {
    let length = span(pause.length().as_secs());
    format!("{name} was away for {length}: its k3s-server did not run")
}

/// Returns whether a worker from the overview `before` the pause still has time to report again.
/// The report of an unreachable server never waits for that.
pub(super) fn awaits_workers(
    pause: OwnPause,
    before: &HealthOverview,
    current: &HealthOverview,
    now: Instant,
) -> bool {
    let has_lost_server = current.boards.iter().any(|board| is_newly_lost(board, before));
    if has_lost_server || now >= pause.ended + WORKER_UNRESPONSIVE {
        return false;
    }

    let mut responded = before.shared.workers.iter().filter(|(_, is_reachable)| *is_reachable);
    responded.any(|(name, _)| current.shared.workers.contains(&(name.clone(), false)))
}

fn is_newly_lost(server: &BoardOverview, before: &HealthOverview) -> bool {
    !server.is_reachable()
        && before.boards.iter().any(|old| old.id == server.id && old.is_reachable())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::boards::silence::UNREACHABLE;
    use crate::conditions::examples::board;

    fn with_worker(is_reachable: bool) -> HealthOverview {
        let mut overview = HealthOverview::of(&[board(1), board(2)]);
        overview.shared.workers = vec![("pi-4".to_owned(), is_reachable)];
        overview
    }

    #[test]
    fn worker_gets_its_usual_time_after_a_pause_unless_a_server_is_lost() {
        let began = Instant::now();
        let pause = OwnPause { began, ended: began + Duration::from_secs(30) };
        let responding = with_worker(true);
        let silent = with_worker(false);
        let mut without_server = with_worker(false);
        without_server.boards[1].unreachable_for = Some(UNREACHABLE);

        for (before, current, waited, expected) in [
            (&responding, &silent, UNREACHABLE, true),
            (&responding, &silent, WORKER_UNRESPONSIVE, false),
            (&responding, &responding, UNREACHABLE, false),
            (&silent, &silent, UNREACHABLE, false),
            (&responding, &without_server, UNREACHABLE, false),
        ] {
            assert_eq!(awaits_workers(pause, before, current, pause.ended + waited), expected);
        }
    }
}
