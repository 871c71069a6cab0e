//! Makes a request to power off as root, and prints its progress.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::time::Duration;

use crate::boards::poweroff_files::{BOARDS, COMMAND, MERGED, now, read, write};
use crate::boards::poweroff_request::{
    BoardList, DpkgWait, PoweroffBoard, PoweroffRequest, PoweroffStage,
};
use crate::rollout::board::job_runner::boot;
use k3s_server_base::run_dir::{DAEMON, TURN};
use k3s_server_host::systemctl;

/// The root unit that carries out a request.
pub const UNIT: &str = "k3s-server-poweroff.service";

const POLL: Duration = Duration::from_millis(100);

/// The time without a line after which the command says what this board is waiting for.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// Starts to power the cluster off. `own_name` names this board if the daemon has not listed it.
/// Returns whether the daemon has listed any boards; if not, only this one powers off.
pub fn begin(own_name: &str, timeout: Duration, out: &mut dyn Write) -> io::Result<bool> {
    let mut boards: BoardList = read(DAEMON, BOARDS).unwrap_or_default();
    let boot = boot();
    let has_list = !boards.is_empty();

    let listed = boards.iter().find(|(_, board)| board.boot.as_ref() == Some(&boot));
    let name = listed.map_or(own_name, |(name, _)| name).to_owned();
    let own = boards.entry(name).or_default();
    own.boot = Some(boot);
    own.is_origin = true;
    let distant = describe_distant_boards(&boards);

    let timeout = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    let request = PoweroffRequest { deadline: now() + i64::from(timeout), timeout, boards };
    fs::create_dir_all(TURN)?;
    write(TURN, COMMAND, Some(&request))?;
    if let Err(error) = systemctl::run(&["start", UNIT]) {
        write::<()>(TURN, COMMAND, None)?;
        return Err(error);
    }

    if let Some(line) = distant {
        // The request has been made, so a closed terminal is no failure to begin.
        let _printed = writeln!(out, "{line}");
    }
    Ok(has_list)
}

/// Returns the line about the boards that have another router than the one with the command.
fn describe_distant_boards(boards: &BoardList) -> Option<String> {
    let own_router = boards.values().find(|board| board.is_origin)?.router.as_ref()?;
    let mut distant = Vec::new();
    for (name, board) in boards {
        if !board.is_down && board.router.as_ref().is_some_and(|router| router != own_router) {
            distant.push(name.as_str());
        }
    }

    if distant.is_empty() {
        return None;
    }
    Some(format!(
        "these boards have another router and may be at another site, where somebody has to switch \
         them on again: {}",
        distant.join(", ")
    ))
}

/// Prints the progress of all boards until this one powers off. Returns the last state, or `None`
/// if this board has not got that far within `timeout`.
pub fn follow(timeout: Duration, out: &mut dyn Write) -> io::Result<Option<PoweroffRequest>> {
    let boot = boot();
    let began = std::time::Instant::now();
    let mut shown = BTreeMap::new();
    let mut shown_wait = None;
    let mut last_line_at = began;
    while began.elapsed() < timeout {
        std::thread::sleep(POLL);
        let Some(request) = read::<PoweroffRequest>(TURN, MERGED) else { continue };
        for (name, board) in &request.boards {
            let Some(activity) = describe_activity(board) else { continue };
            if shown.insert(name.clone(), activity) != Some(activity) {
                writeln!(out, "{name} {activity}")?;
                last_line_at = std::time::Instant::now();
            }
        }

        if last_line_at.elapsed() >= QUIET_TIME
            && let Some(wait) = describe_wait(&request, &boot, now())
            && shown_wait.as_ref() != Some(&wait)
        {
            writeln!(out, "{wait}")?;
            shown_wait = Some(wait);
        }
        let has_ended =
            request.board(&boot).is_some_and(|own| own.stage == PoweroffStage::PoweringOff);
        if has_ended {
            unfinished_waits(&request).try_for_each(|line| writeln!(out, "{line}"))?;
        }
        out.flush()?;
        if has_ended {
            return Ok(Some(request));
        }
    }
    Ok(None)
}

/// Returns a line for each board that still waits for dpkg. Another server may wait for longer than
/// this board stays on, so the command cannot see how that ends.
fn unfinished_waits(request: &PoweroffRequest) -> impl Iterator<Item = String> {
    let waiting = request.boards.iter().filter(|(_, board)| {
        board.dpkg_wait != DpkgWait::NotBegun && board.stage != PoweroffStage::PoweringOff
    });
    waiting.map(|(name, _)| {
        format!(
            "{name} may power off before dpkg has finished; after its next boot, run \
             `sudo dpkg --configure -a` there"
        )
    })
}

/// Returns the phrase that follows a board's name, once that board has confirmed the request.
const fn describe_activity(board: &PoweroffBoard) -> Option<&'static str> {
    Some(match (board.stage, board.dpkg_wait) {
        (PoweroffStage::Requested, _) => return None,
        (PoweroffStage::StoppingApps, _) => "is stopping its apps",
        (PoweroffStage::AppsStopped, DpkgWait::NotBegun) => "has stopped its apps",
        (PoweroffStage::AppsStopped, DpkgWait::Begun | DpkgWait::TimedOut) => {
            "is waiting for dpkg to finish"
        }
        (PoweroffStage::PoweringOff, DpkgWait::NotBegun | DpkgWait::Begun) => "is powering off",
        (PoweroffStage::PoweringOff, DpkgWait::TimedOut) => {
            "is powering off although dpkg has not finished; after its next boot, run \
             `sudo dpkg --configure -a` there"
        }
    })
}

/// Returns what the board with this boot id is waiting for, once its apps have stopped. A wait for
/// dpkg has its own line.
fn describe_wait(request: &PoweroffRequest, boot: &str, now: i64) -> Option<String> {
    let own = request.board(boot)?;
    if own.stage != PoweroffStage::AppsStopped || own.dpkg_wait != DpkgWait::NotBegun {
        return None;
    }

    let awaited = request.awaited(boot, now);
    if awaited.is_empty() {
        return Some("waiting for this board's system pods to stop".to_owned());
    }

    // The other boards wait for an unconfirmed one too, so their names would hide the cause.
    let mut unconfirmed = request.unreached();
    unconfirmed.retain(|name| awaited.contains(name));
    if !unconfirmed.is_empty() {
        return Some(format!("waiting for {} to confirm the request", unconfirmed.join(", ")));
    }
    Some(format!("waiting for {} before this board powers off", awaited.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::PoweroffStage::{AppsStopped, PoweringOff, Requested, StoppingApps};
    use super::*;

    #[test]
    fn board_that_still_waits_for_dpkg_at_the_end_is_named() {
        let boards = [board("a", PoweringOff), board("b", AppsStopped), board("c", AppsStopped)];
        let mut request = PoweroffRequest { deadline: 0, timeout: 0, boards: boards.into() };
        request.note_dpkg_wait("a", DpkgWait::Begun);
        request.note_dpkg_wait("b", DpkgWait::Begun);

        let lines = Vec::from_iter(unfinished_waits(&request));

        assert!(matches!(&lines[..], [only] if only.starts_with("b ")), "{lines:?}");
    }

    fn board(name: &str, stage: PoweroffStage) -> (String, PoweroffBoard) {
        let boot = Some(name.to_owned());
        (name.to_owned(), PoweroffBoard { boot, stage, ..PoweroffBoard::default() })
    }

    #[test]
    fn only_boards_that_are_known_to_have_another_router_are_named() {
        let line = |routers: [Option<&str>; 3]| {
            let mut boards = BoardList::new();
            for (name, router) in ["pi-1", "pi-2", "pi-3"].into_iter().zip(routers) {
                let router = router.map(str::to_owned);
                let board = PoweroffBoard { is_origin: name == "pi-1", router, ..<_>::default() };
                boards.insert(name.to_owned(), board);
            }
            describe_distant_boards(&boards)
        };
        let home = Some("02:00:00:00:00:01");
        let elsewhere = Some("02:00:00:00:00:02");

        assert!(line([home, home, elsewhere]).unwrap().ends_with(": pi-3"));
        assert!(line([elsewhere, home, home]).unwrap().ends_with(": pi-2, pi-3"));
        assert_eq!(line([home, home, None]), None);
        assert_eq!(line([None, home, home]), None);
    }

    #[test]
    fn wait_after_the_apps_names_the_other_board_and_then_the_system_pods() {
        let for_confirmation = Some("waiting for pi-2 to confirm the request");
        let for_board = Some("waiting for pi-2 before this board powers off");
        let for_pods = Some("waiting for this board's system pods to stop");

        for (own, other, seconds, expected) in [
            (StoppingApps, Requested, 3, None),
            (AppsStopped, Requested, 3, for_confirmation),
            (AppsStopped, Requested, 20, for_pods),
            (AppsStopped, StoppingApps, 20, for_board),
            (AppsStopped, PoweringOff, 3, for_pods),
            (PoweringOff, PoweringOff, 3, None),
        ] {
            let boards = [board("pi-1", own), board("pi-2", other)].into();
            let request = PoweroffRequest { deadline: 120_000, timeout: 120_000, boards };
            let wait = describe_wait(&request, "pi-1", seconds * 1_000);
            assert_eq!(wait.as_deref(), expected, "{own:?} and {other:?} after {seconds} s");
        }
    }
}
