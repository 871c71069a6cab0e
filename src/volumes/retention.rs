//! Decides which snapshots of a repository are kept.

use std::collections::BTreeSet;

use crate::generations::{ResticSnapshot, complete};
use crate::records::Generation;

const DAY: i64 = 86_400;

/// The days and the weeks of which the last generation is kept by default. Only those that have a
/// generation count, so a cluster that was off loses none of them.
const DAYS: usize = 7;
const WEEKS: usize = 4;

/// 1970 began on a Thursday, and a week begins on a Monday.
const WEEK_OFFSET: i64 = 3 * DAY;

/// A volume has shrunk sharply if it has lost more than half of its bytes, and at least this many.
const SHRINK_MIN: u64 = 4096;

/// The seconds for which the last generation before a sharp shrink is kept.
const SHRINK_KEPT: i64 = 35 * DAY;

/// The operator's settings.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The number of the newest generations to keep.
    pub keep: u16,
    /// Whether daily and weekly generations are kept as well.
    pub has_calendar: bool,
}

/// Returns the numbers of the generations to keep of a series, which is sorted oldest first.
fn kept_of(series: &[&Generation], retention: Retention) -> BTreeSet<u64> {
    let newest_first = || series.iter().rev().copied();
    let mut kept: Vec<_> = newest_first().take(usize::from(retention.keep.max(1))).collect();
    if retention.has_calendar {
        for (count, length, offset) in [(DAYS, DAY, 0), (WEEKS, 7 * DAY, WEEK_OFFSET)] {
            let mut seen = BTreeSet::new();
            let is_last = |it: &&Generation| seen.insert(it.time.saturating_add(offset) / length);
            kept.extend(newest_first().filter(is_last).take(count));
        }
    }
    // A volume that shrinks all the time keeps only two: the latest, and the one with the most
    // data.
    let now = series.last().map_or(0, |newest| newest.time);
    let before_shrink = series.windows(2).filter(|pair| {
        let (before, after) = (pair[0], pair[1]);
        let lost = before.bytes.saturating_sub(after.bytes);
        after.bytes < lost && SHRINK_MIN <= lost && now.saturating_sub(before.time) < SHRINK_KEPT
    });
    let before_shrink: Vec<_> = before_shrink.map(|pair| pair[0]).collect();
    kept.extend(before_shrink.last());
    kept.extend(before_shrink.iter().max_by_key(|generation| generation.bytes));
    kept.iter().map(|generation| generation.number).collect()
}

/// Returns the numbers of the generations to keep. The unverified ones are a series of their own,
/// so they displace no consistent one, and they are kept only until a consistent one follows.
fn kept(all: &[&Generation], retention: Retention) -> BTreeSet<u64> {
    let consistent: Vec<_> = all.iter().copied().filter(|it| !it.is_unverified).collect();
    let later = all.iter().rposition(|it| !it.is_unverified).map_or(0, |index| index + 1);
    &kept_of(&consistent, retention) | &kept_of(&all[later..], retention)
}

/// Returns the ids of the snapshots to forget: all of ours, except those of the kept generations.
/// Snapshots that the operator added are never forgotten.
pub fn obsolete(snapshots: &[ResticSnapshot], retention: Retention) -> Vec<String> {
    let stored = complete(snapshots);
    let numbers = kept(&stored.iter().map(|it| &it.generation).collect::<Vec<_>>(), retention);
    let kept = stored.iter().filter(|one| numbers.contains(&one.generation.number));
    let kept: Vec<&str> = kept.flat_map(|one| [&*one.generation.id, &one.changes]).collect();
    let ours = snapshots.iter().filter(|one| one.is_ours());
    let unused = ours.filter(|snapshot| !kept.iter().any(|id| snapshot.id.starts_with(id)));
    unused.map(|snapshot| snapshot.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: Retention = Retention { keep: 8, has_calendar: true };
    const TWO: Retention = Retention { keep: 2, has_calendar: false };

    /// Makes a backup every six hours from a Monday on, and prunes after each. A backup is its
    /// size, and whether it is unverified.
    fn after(backups: &[(u64, bool)], retention: Retention) -> Vec<u64> {
        let mut all: Vec<Generation> = Vec::new();
        for (index, &(bytes, is_unverified)) in (0..).zip(backups) {
            let (number, time) = (u64::try_from(index).unwrap() + 1, 4 * DAY + index * DAY / 4);
            all.push(Generation { number, time, bytes, is_unverified, ..Generation::default() });
            let numbers = kept(&all.iter().collect::<Vec<_>>(), retention);
            all.retain(|generation| numbers.contains(&generation.number));
        }
        all.iter().map(|generation| generation.number).collect()
    }

    #[test]
    fn daily_and_weekly_generations_are_kept_unless_the_operator_has_set_a_number() {
        let six_weeks = [(9, false); 168];
        let (weekly, daily) = ([84, 112, 140], [144, 148, 152, 156, 160]);
        let expected = weekly.into_iter().chain(daily).chain(161..=168);
        assert_eq!(after(&six_weeks, DEFAULT), expected.collect::<Vec<_>>());
        assert_eq!(after(&six_weeks, TWO), [167, 168]);
    }

    #[test]
    fn the_last_generation_before_a_sharp_shrink_is_kept_for_five_weeks() {
        let reset = |count| [vec![(20 << 20, false); 2], vec![(19, false); count]].concat();
        assert_eq!(after(&reset(139), TWO), [2, 140, 141]);
        assert_eq!(after(&reset(140), TWO), [141, 142]);
        let gradual = [90_000, 60_000, 40_000, 30_000].map(|bytes| (bytes, false));
        assert_eq!(after(&gradual, TWO), [3, 4]);
        let sawtooth = [900_000, 1, 50_000, 1, 60_000, 1, 1, 1].map(|bytes| (bytes, false));
        assert_eq!(after(&sawtooth, TWO), [1, 5, 7, 8]);
    }

    #[test]
    fn unverified_generations_displace_no_consistent_one() {
        let mut backups = [vec![(9, false); 3], vec![(9, true); 5]].concat();
        assert_eq!(after(&backups, TWO), [2, 3, 7, 8]);
        backups.push((9, false));
        assert_eq!(after(&backups, TWO), [3, 9]);
    }
}
