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
use crate::failure::{Result, VolumeFailure, VolumeFailureKind};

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
    let (_limits, mut pauses) = (LiftedLimits::new(), Vec::new());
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
    let (mut obstacle, mut tries) = (None, 0);
    for round in 1..=ROUNDS {
        let reading = captures.iter_mut().map(|it| it.read(Reading::Live));
        let reading = reading.sum::<Result<Duration>>()?;
        let began = Instant::now();
        captures.iter_mut().try_for_each(|it| it.scan(Reading::Live))?;
        let scanning = began.elapsed();
        if captures.iter().all(|capture| capture.changed().is_none()) {
            return Ok(None);
        }
        // A pause repeats the reading and scans twice. One that would run out of time only harms.
        let all: usize = captures.iter().map(|it| it.entries().0).sum();
        let few: usize = captures.iter().map(|it| it.entries().1 + 2 * WATCHED).sum();
        let expected =
            |entries: usize| reading + scanning.mul_f64(2.0 * entries.min(all) as f64 / all as f64);
        if PAUSE_MAX < expected(few) {
            let seconds = expected(few).as_secs_f32();
            let message = format!(
                "the app would have to be paused for {seconds:.1} s to read its changing files"
            );
            obstacle = Some(VolumeFailureKind::Inconsistent.because(message));
        } else if ROUNDS_BEFORE_PAUSE <= round {
            // The last pause looks at every entry if it can, so that no idle one can spoil it.
            let watched =
                if tries + 1 == PAUSES && expected(all) <= PAUSE_MAX { all } else { WATCHED };
            match pause_without_idle(captures, watched, |it| read_in_pause(it, pods, pauses)) {
                Ok(()) => return Ok(None),
                Err(failure) if failure.kind != VolumeFailureKind::Inconsistent => {
                    return Err(failure);
                }
                Err(failure) => (obstacle, tries) = (Some(failure), tries + 1),
            }
            if tries == PAUSES {
                break;
            }
        }
        captures.iter_mut().try_for_each(Capture::settle)?;
    }
    Ok(obstacle.or_else(|| Some(VolumeFailureKind::Inconsistent.because("no pause was possible"))))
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
                path.display(), capture.entries().0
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
    let (began, how, mut last) = (Instant::now(), Reading::Compared, PathBuf::new());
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
