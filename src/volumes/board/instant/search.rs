//! Repeats the reading of changed files until all volumes of an app are of one instant.

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use super::capture::Capture;
use super::file_system::wait_for_writes;
use super::idle::WATCHED;
use super::pause::{LiftedLimits, PAUSE_MAX, Pods};
use super::scan::TICK;
use super::stage::Reading;
use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};

/// The most rounds while the app runs. The first ones copy whole files, and give a volume that has
/// changed once the chance to hold still.
const ROUNDS: u32 = 6;
const ROUNDS_BEFORE_PAUSE: u32 = 3;

/// The most pauses of one search. A probe with the default threshold acts on its third failure.
const PAUSES: u32 = 2;

/// The longest wait in a pause for writes in flight. The frozen app has not seen those complete, so
/// it also recovers if the copy has only a part of them, as after a power cut.
const IN_FLIGHT_MAX: Duration = Duration::from_millis(250);

/// The limits of the search without a pause.
const COMPARISONS: u32 = 300;
const COMPARING_MAX: Duration = Duration::from_secs(30);

/// Brings all captures to one instant, and returns the durations of the pauses that this took.
pub fn find_instant(captures: &mut [Capture], pods: &Pods<'_>) -> Result<Vec<Duration>> {
    captures.iter().try_for_each(Capture::check_names)?;
    let _limits = LiftedLimits::new();
    let mut pauses = Vec::new();
    if let Some(obstacle) = run_rounds(captures, pods, &mut pauses)? {
        compare_without_pause(captures, &obstacle)?;
    }
    captures.iter_mut().try_for_each(Capture::flush)?;
    Ok(pauses)
}

/// Returns `None` if an instant was found, and otherwise the reason why no pause has given one.
fn run_rounds(
    captures: &mut [Capture],
    pods: &Pods<'_>,
    pauses: &mut Vec<Duration>,
) -> Result<Option<VolumeFailure>> {
    let mut obstacle = VolumeFailureKind::Inconsistent.because("no pause was possible");
    let mut failed_pauses = 0;

    for round in 1..=ROUNDS {
        let estimate = read_and_scan(captures)?;
        if captures.iter().all(|capture| capture.changed().is_none()) {
            return Ok(None);
        }

        // A pause that would run out of time only harms.
        let fewest_entries = captures.iter().map(|it| it.hot_count() + 2 * WATCHED).sum();
        let shortest_pause = estimate.for_entries(fewest_entries);
        if shortest_pause > PAUSE_MAX {
            let seconds = shortest_pause.as_secs_f32();
            obstacle = VolumeFailureKind::Inconsistent.because(format!(
                "the app would have to be paused for {seconds:.1} s to read its changing files"
            ));
        } else if round >= ROUNDS_BEFORE_PAUSE {
            // The last pause looks at every entry if it can, so that no idle one can spoil it.
            let is_last_pause = failed_pauses + 1 == PAUSES;
            let can_watch_all = estimate.for_entries(estimate.entries) <= PAUSE_MAX;
            let watched = if is_last_pause && can_watch_all { estimate.entries } else { WATCHED };

            obstacle =
                match pause_without_idle(captures, watched, |it| read_in_pause(it, pods, pauses)) {
                    Ok(()) => return Ok(None),
                    Err(failure) if failure.kind == VolumeFailureKind::Inconsistent => failure,
                    Err(failure) => return Err(failure),
                };
            if is_last_pause {
                break;
            }
            failed_pauses += 1;
        }

        captures.iter_mut().try_for_each(Capture::settle)?;
    }

    Ok(Some(obstacle))
}

/// The durations of a round while the app runs, which predict that of a pause.
struct PauseEstimate {
    reading: Duration,
    scanning: Duration,
    /// The number of entries that were scanned.
    entries: usize,
}

impl PauseEstimate {
    /// Returns the duration of a pause, which repeats the reading and scans `count` entries twice.
    fn for_entries(&self, count: usize) -> Duration {
        let share = count.min(self.entries) as f64 / self.entries as f64;
        self.reading + self.scanning.mul_f64(2.0 * share)
    }
}

/// Reads the changed entries while the app runs, and then scans for further changes.
fn read_and_scan(captures: &mut [Capture]) -> Result<PauseEstimate> {
    let reading = captures.iter_mut().map(|it| it.read(Reading::Live)).sum::<Result<Duration>>()?;

    let began = Instant::now();
    captures.iter_mut().try_for_each(|capture| capture.scan(Reading::Live))?;
    let entries = captures.iter().map(Capture::entry_count).sum();
    Ok(PauseEstimate { reading, scanning: began.elapsed(), entries })
}

/// Runs a pause that looks at only `watched` cold directories and files, and checks the rest after
/// it.
pub(super) fn pause_without_idle(
    captures: &mut [Capture],
    watched: usize,
    pause: impl FnOnce(&mut [Capture]) -> Result<()>,
) -> Result<()> {
    captures.iter_mut().for_each(|capture| capture.skip_idle(watched));
    let mut result = pause(captures);
    for capture in captures {
        if let Some(path) = capture.check_idle()? {
            result = result.and(Err(VolumeFailureKind::Inconsistent.because(format!(
                "the old file ./{} changed too, and a pause cannot look at all {} files; exclude those that need no copy",
                path.display(), capture.entry_count()
            ))));
        }
    }
    result
}

fn read_in_pause(
    captures: &mut [Capture],
    pods: &Pods<'_>,
    pauses: &mut Vec<Duration>,
) -> Result<()> {
    let frozen = pods.freeze()?;
    let since = frozen.since;
    let how = Reading::Frozen(since + PAUSE_MAX);
    let mut read = || {
        captures.iter().for_each(|it| wait_for_writes(it.root.device, IN_FLIGHT_MAX));
        captures.iter_mut().try_for_each(|it| it.scan(how))?;
        // A process outside of the pods may write too. After a tick, its writes change the stamps.
        thread::sleep(TICK);
        captures.iter_mut().try_for_each(|it| it.read(how).map(drop))?;
        let message = match first_change(captures, |it| it.confirm(how))? {
            _ if !frozen.holds() => "the pause ended before the files were compared".to_owned(),
            Some(path) => format!("./{} changed while the pods were paused", path.display()),
            None => return Ok(()),
        };
        Err(VolumeFailureKind::Inconsistent.because(message))
    };
    let result = read();
    pauses.push(since.elapsed());
    result
}

/// Reads the changed files twice, until both readings agree and no other entry has changed. All
/// files then had that content at the instant between the two readings.
fn compare_without_pause(captures: &mut [Capture], obstacle: &VolumeFailure) -> Result<()> {
    let began = Instant::now();
    let how = Reading::Compared;
    let mut last = PathBuf::new();
    for _ in (0..COMPARISONS).take_while(|_| began.elapsed() < COMPARING_MAX) {
        captures.iter_mut().try_for_each(|it| it.scan(how))?;
        captures.iter_mut().try_for_each(|it| it.read(how).map(drop))?;
        let changed = match first_change(captures, Capture::read_again)? {
            None => first_change(captures, |it| it.confirm(how))?,
            changed => changed,
        };
        let Some(path) = changed else { return Ok(()) };
        last = path;
        thread::sleep(Duration::from_millis(10));
    }
    let message = format!("./{} never stopped changing, and {obstacle}", last.display());
    Err(VolumeFailureKind::Inconsistent.because(message))
}

fn first_change(
    captures: &mut [Capture],
    check: impl Fn(&mut Capture) -> Result<Option<PathBuf>>,
) -> Result<Option<PathBuf>> {
    captures.iter_mut().find_map(|capture| check(capture).transpose()).transpose()
}
