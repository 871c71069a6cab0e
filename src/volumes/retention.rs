//! Decides which generations are kept. Every function is pure.
//!
//! One rule, [`kept`], sees a volume's generations on the cards of all servers as one series, and
//! those on the second target as another. A backup applies it to its repository, and a previous
//! receiver deletes its repository when the rule keeps nothing of it.

use std::collections::BTreeSet;

use crate::generations::{ResticSnapshot, complete};
use crate::protocol::Retention;
use crate::records::{
    BackupPolicy, BackupTarget, Generation, Repository, VolumeAction, VolumeRecord, VolumeRequest,
};
use crate::state::{Volume, VolumeClusterState};
use crate::{apps, history};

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

/// The time for which the copies of a deleted or excluded volume are kept, in seconds.
const RETENTION_AFTER_DELETION: i64 = 30 * DAY;

fn is_shrink(before: &Generation, after: &Generation) -> bool {
    let lost = before.bytes.saturating_sub(after.bytes);
    after.bytes < lost && SHRINK_MIN <= lost
}

/// Returns the positions of the generations before a sharp shrink, the later one first. A volume
/// that shrinks all the time keeps only two: the latest, and the one with the most data.
fn before_shrinks(series: &[&Generation]) -> Vec<usize> {
    let now = series.last().map_or(0, |newest| newest.time);
    let mut all: Vec<_> = (0..series.len().saturating_sub(1)).collect();
    all.retain(|&at| {
        is_shrink(series[at], series[at + 1]) && now.saturating_sub(series[at].time) < SHRINK_KEPT
    });
    all.last().into_iter().chain(all.iter().max_by_key(|at| series[**at].bytes)).copied().collect()
}

/// Returns the ids of the generations to keep of a series, which is sorted oldest first.
fn kept_of(series: &[&Generation], retention: &Retention) -> BTreeSet<String> {
    let newest_first = || (0..series.len()).rev();
    let mut kept: BTreeSet<_> = newest_first().take(usize::from(retention.keep.max(1))).collect();
    if !retention.is_keep_explicit {
        for (count, length, offset) in [(DAYS, DAY, 0), (WEEKS, 7 * DAY, WEEK_OFFSET)] {
            let mut seen = BTreeSet::new();
            let is_last =
                |at: &usize| seen.insert(series[*at].time.saturating_add(offset) / length);
            kept.extend(newest_first().filter(is_last).take(count));
        }
    }
    kept.extend(newest_first().filter(|at| retention.pinned.contains(&series[*at].time)));
    for at in before_shrinks(series) {
        // If the volume has grown again, only the small generation still shows the shrink.
        let is_shown =
            kept.range(at + 1..).next().is_some_and(|it| is_shrink(series[at], series[*it]));
        kept.extend(at..=at + usize::from(!is_shown));
    }
    kept.into_iter().map(|at| series[at].id.clone()).collect()
}

fn sorted<'a>(all: impl Iterator<Item = &'a Generation>) -> Vec<&'a Generation> {
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|it| (it.number, it.time, &it.id));
    all.dedup_by_key(|it| &it.id);
    all
}

/// Returns the ids of the generations to keep. The unverified ones are a series of their own, so
/// they displace no consistent one, and they are kept only until a consistent one follows.
pub fn kept(own: &[Generation], retention: &Retention) -> BTreeSet<String> {
    let all = sorted(own.iter().chain(&retention.elsewhere));
    let consistent: Vec<_> = all.iter().copied().filter(|it| !it.is_unverified).collect();
    let later = all.iter().rposition(|it| !it.is_unverified).map_or(0, |index| index + 1);
    // Numbers repeat after a restore of the datastore, and clocks jump, so both orders count.
    let mut by_time = consistent.clone();
    by_time.retain(|it| all.last().is_some_and(|newest| it.time <= newest.time));
    by_time.sort_by_key(|generation| generation.time);
    [&consistent, &by_time, &all[later..]]
        .into_iter()
        .flat_map(|series| kept_of(series, retention))
        .collect()
}

/// Returns the input of [`kept`] for a volume's repository on a target.
pub fn of(state: &VolumeClusterState, volume: &Volume, target: &BackupTarget) -> Retention {
    let series = |volume: &Volume| {
        let all = state.record(&volume.name).repositories.iter();
        all.filter(|it| it.target.is_card() == target.is_card() && state.has_target(&it.target))
    };
    let pinned = apps::restored_together(state, volume).into_iter().skip(1).flat_map(|other| {
        let all =
            sorted(series(other).flat_map(|it| &it.generations).filter(|it| !it.is_unverified));
        before_shrinks(&all).into_iter().map(move |at| all[at].time)
    });
    let elsewhere = series(volume).filter(|it| it.target != *target).flat_map(|it| &it.generations);
    let policy = state.policy.clone().unwrap_or_default();
    Retention {
        keep: policy.keep,
        is_keep_explicit: policy.is_keep_explicit,
        elsewhere: elsewhere.map(|it| Generation { past: None, ..it.clone() }).collect(),
        pinned: pinned.collect(),
    }
}

/// Returns the number of existing generations that only an earlier policy has kept.
pub fn dropped_since(state: &VolumeClusterState, earlier: BackupPolicy) -> usize {
    let BackupPolicy { keep, is_keep_explicit, .. } = earlier;
    let mut ids = BTreeSet::new();
    for volume in state.volumes.values().filter(|volume| volume.exclusion.is_none()) {
        let all = state.record(&volume.name).repositories.iter();
        for repository in all.filter(|it| state.has_target(&it.target)) {
            let now = of(state, volume, &repository.target);
            let before = Retention { keep, is_keep_explicit, ..now.clone() };
            ids.extend(
                &kept(&repository.generations, &before) - &kept(&repository.generations, &now),
            );
        }
    }
    ids.len()
}

/// Returns the ids of the snapshots to forget: all of ours, except those of the kept generations.
/// Snapshots that the operator added are never forgotten.
pub fn obsolete(snapshots: &[ResticSnapshot], retention: &Retention) -> Vec<String> {
    let stored = complete(snapshots);
    let mut ids = kept(&Vec::from_iter(stored.iter().map(|it| it.generation.clone())), retention);
    // After a failed backup, the newer generations may all be on a server that is lost.
    let newest = stored.iter().rfind(|it| !it.generation.is_unverified);
    ids.extend(newest.map(|it| it.generation.id.clone()));
    let kept = stored.iter().filter(|one| ids.contains(&one.generation.id));
    let kept: Vec<&str> = kept.flat_map(|one| [&*one.generation.id, &one.changes]).collect();
    let ours = snapshots.iter().filter(|one| one.is_ours());
    let unused = ours.filter(|snapshot| !kept.iter().any(|id| snapshot.id.starts_with(id)));
    unused.map(|snapshot| snapshot.id.clone()).collect()
}

/// Returns whether the repository of a previous receiver can be deleted: none of its generations is
/// kept, and the present receiver has a descendant of them all.
pub fn is_superseded(
    state: &VolumeClusterState,
    volume: &Volume,
    repository: &Repository,
    receiver: &BackupTarget,
) -> bool {
    let Repository { target, generations, unreadable, .. } = repository;
    let record = state.record(&volume.name);
    // A requested backup may be going to this server, because the receiver was away. After a
    // restore, the operator may want to try the next generation.
    let is_recent = |request: &VolumeRequest| {
        let is_backup =
            matches!(request.action, VolumeAction::Backup { follows_restore: false, .. });
        request.is_pending(state.now) || (!is_backup && state.now - request.time < DAY)
    };
    let mut requests = apps::copied_together(state, volume)
        .into_iter()
        .filter_map(|it| state.record(&it.name).request.as_ref());
    let is_requested = requests.any(is_recent);
    let is_previous =
        target.is_card() && target != receiver && unreadable.is_none() && !is_requested;
    let newest = record.repository(receiver).and_then(Repository::newest);
    newest.filter(|_| is_previous && state.obstacle(receiver).is_none()).is_some_and(|newest| {
        let past = history::ancestors(newest, &record.generations());
        let kept = kept(generations, &of(state, volume, target));
        generations.iter().all(|it| past.contains(&it.id) && !kept.contains(&it.id))
    })
}

/// Starts or cancels the retention of a volume's copies, and returns whether it has ended. A clock
/// that may be wrong neither starts nor ends it.
pub fn update_expiry(
    state: &VolumeClusterState,
    name: &str,
    record: &mut VolumeRecord,
    is_clock_right: bool,
) -> bool {
    if state.volumes.get(name).is_some_and(|volume| volume.exclusion.is_none()) {
        record.expires_at = None;
    } else if is_clock_right {
        record.expires_at.get_or_insert(state.now + RETENTION_AFTER_DELETION);
    }
    // `volume forget` sets 0, which needs no clock.
    record.expires_at.is_some_and(|end| end == 0 || (is_clock_right && end <= state.now))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: Retention =
        Retention { keep: 8, is_keep_explicit: false, elsewhere: Vec::new(), pinned: Vec::new() };
    const TWO: Retention =
        Retention { keep: 2, is_keep_explicit: true, elsewhere: Vec::new(), pinned: Vec::new() };

    /// Makes a backup every six hours from a Monday on, and prunes after each. A backup is its
    /// size, and whether it is unverified.
    fn after(backups: &[(u64, bool)], retention: Retention) -> Vec<u64> {
        let mut all: Vec<Generation> = Vec::new();
        for (index, &(bytes, is_unverified)) in (0..).zip(backups) {
            let (number, time) = (u64::try_from(index).unwrap() + 1, 4 * DAY + index * DAY / 4);
            let id = number.to_string();
            all.push(Generation {
                number,
                id,
                time,
                bytes,
                is_unverified,
                ..Generation::default()
            });
            let ids = kept(&all, &retention);
            all.retain(|generation| ids.contains(&generation.id));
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
        let regrown = [90_000, 1, 90_000, 90_000, 90_000, 90_000].map(|bytes| (bytes, false));
        assert_eq!(after(&regrown, TWO), [1, 2, 5, 6]);
    }

    #[test]
    fn unverified_generations_displace_no_consistent_one() {
        let mut backups = [vec![(9, false); 3], vec![(9, true); 5]].concat();
        assert_eq!(after(&backups, TWO), [2, 3, 7, 8]);
        backups.push((9, false));
        assert_eq!(after(&backups, TWO), [3, 9]);
    }
}
