//! Makes a request to power off as root, and prints its progress.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::time::Duration;

use crate::boards::poweroff_files::{BOARDS, COMMAND, MERGED, now, read, write};
use crate::boards::poweroff_request::{BoardList, PoweroffRequest, PoweroffStage};
use crate::rollout::board::job_runner::boot;
use k3s_server_base::run_dir::{DAEMON, TURN};
use k3s_server_host::systemctl;

/// The root unit that carries out a request.
pub const UNIT: &str = "k3s-server-poweroff.service";

const POLL: Duration = Duration::from_millis(100);

/// Starts to power the cluster off. `own_name` names this board if the daemon has not listed it.
/// Returns whether the daemon has listed any boards; if not, only this one powers off.
pub fn begin(own_name: &str, timeout: Duration) -> io::Result<bool> {
    let mut boards: BoardList = read(DAEMON, BOARDS).unwrap_or_default();
    let boot = boot();
    let has_list = !boards.is_empty();

    let listed = boards.iter().find(|(_, board)| board.boot.as_ref() == Some(&boot));
    let name = listed.map_or(own_name, |(name, _)| name).to_owned();
    let own = boards.entry(name).or_default();
    own.boot = Some(boot);
    own.is_origin = true;

    let timeout = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    let request = PoweroffRequest { deadline: now() + i64::from(timeout), timeout, boards };
    fs::create_dir_all(TURN)?;
    write(TURN, COMMAND, Some(&request))?;
    if let Err(error) = systemctl::run(&["start", UNIT]) {
        write::<()>(TURN, COMMAND, None)?;
        return Err(error);
    }
    Ok(has_list)
}

/// Prints the progress of all boards until this one powers off. Returns the last state, or `None`
/// if this board has not got that far within `timeout`.
pub fn follow(timeout: Duration, out: &mut dyn Write) -> io::Result<Option<PoweroffRequest>> {
    let boot = boot();
    let began = std::time::Instant::now();
    let mut shown = BTreeMap::new();
    while began.elapsed() < timeout {
        std::thread::sleep(POLL);
        let Some(request) = read::<PoweroffRequest>(TURN, MERGED) else { continue };
        for (name, board) in &request.boards {
            let activity = match board.stage {
                PoweroffStage::Requested => continue,
                PoweroffStage::StoppingApps => "is stopping its apps",
                PoweroffStage::AppsStopped => "has stopped its apps",
                PoweroffStage::PoweringOff => "is powering off",
            };
            if shown.insert(name.clone(), board.stage) != Some(board.stage) {
                writeln!(out, "{name} {activity}")?;
            }
        }
        out.flush()?;
        if request.board(&boot).is_some_and(|own| own.stage == PoweroffStage::PoweringOff) {
            return Ok(Some(request));
        }
    }
    Ok(None)
}
