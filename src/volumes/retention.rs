//! Decides what may be deleted. Every function is pure.
//!
//! A copy is deleted unasked only if the same place holds a newer copy that continues it
//! ([`continuity`]). A volume's generations on the cards of all servers are one series, and those
//! on the second target are another.
//!
//! The functions that delete take [`DeletableSnapshots`], [`DeletableRepository`] or
//! [`ForgottenDirectory`]. Only this module creates those, by that rule or for `volume forget`.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::failure::VolumeFailureKind;
use crate::generations::{self, ResticSnapshot, complete};
use crate::protocol::{Retention, SurveyedTarget, VolumeJob};
use crate::records::{
    BackupPolicy, BackupTarget, Generation, Repository, VolumeAction, VolumeDirectory,
    VolumeRequest,
};
use crate::state::{Volume, VolumeClusterState};
use crate::{apps, choice, history};
use k3s_server_data::backup::continuity;

const DAY: i64 = 86_400;

/// The days and the weeks of which the last generation is kept by default. Only those that have a
/// generation count, so a cluster that was off loses none of them.
const DAYS: usize = 7;
const WEEKS: usize = 4;

/// 1970 began on a Thursday, and a week begins on a Monday.
const WEEK_OFFSET: i64 = 3 * DAY;

/// The age of its last generation from which a deleted or excluded volume keeps only the
/// generations that no newer one continues, in seconds.
const THINNED_AFTER: i64 = 30 * DAY;

/// The number of repositories that one survey thins out. The board's backups wait for it.
const THINNED_PER_SURVEY: usize = 16;

const ONLY_NEWEST: Retention =
    Retention { keep: 1, is_keep_explicit: true, elsewhere: Vec::new(), pinned: Vec::new() };

fn sizes(series: &[&Generation]) -> Vec<u64> {
    series.iter().map(|generation| generation.bytes).collect()
}

/// Returns the positions of the newest, daily and weekly generations of a series.
fn ordinary(series: &[&Generation], retention: &Retention) -> BTreeSet<usize> {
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
    kept
}

/// Returns the series that each keep their generations, oldest first. The consistent generations
/// are one, so that unverified ones displace none of them.
fn all_series<'a>(all: impl Iterator<Item = &'a Generation>) -> [Vec<&'a Generation>; 3] {
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|it| (it.number, it.time, &it.id));
    all.dedup_by_key(|it| &it.id);
    let consistent: Vec<_> = all.iter().copied().filter(|it| !it.is_unverified).collect();
    // Numbers repeat after a restore of the datastore, and clocks jump, so both orders count.
    let mut by_time = consistent.clone();
    by_time.retain(|it| all.last().is_some_and(|newest| it.time <= newest.time));
    by_time.sort_by_key(|generation| generation.time);
    [all, consistent, by_time]
}

/// Returns the ids of the generations to keep.
pub fn kept(own: &[Generation], retention: &Retention) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    for series in all_series(own.iter().chain(&retention.elsewhere)) {
        let mut kept = ordinary(&series, retention);
        kept.extend((0..series.len()).filter(|at| retention.pinned.contains(&series[*at].time)));
        continuity::keep_before_shrinks(&sizes(&series), &mut kept);
        ids.extend(kept.into_iter().map(|at| series[at].id.clone()));
    }
    ids
}

/// Returns the ids of the generations that are kept only because of a sharp shrink, and of the
/// earlier ones that would take their place if they were deleted.
pub fn kept_for_shrinks(own: &[Generation], retention: &Retention) -> BTreeSet<String> {
    let all_kept = kept(own, retention);
    let mut ids = all_kept.clone();
    for series in all_series(own.iter().chain(&retention.elsewhere)) {
        for at in ordinary(&series, retention) {
            ids.remove(&series[at].id);
        }
    }
    let last = own.iter().filter(|it| ids.contains(&it.id)).map(|it| it.number).max();
    let earlier = own.iter().filter(|it| Some(it.number) < last && !all_kept.contains(&it.id));
    ids.extend(earlier.map(|it| it.id.clone()));
    ids
}

/// Returns the input of [`kept`] for a volume's repository on a target.
pub fn of(state: &VolumeClusterState, volume: &Volume, target: &BackupTarget) -> Retention {
    let series = |volume: &Volume| {
        let all = state.record(&volume.name).repositories.iter();
        all.filter(|it| it.target.is_card() == target.is_card() && state.has_target(&it.target))
    };
    let pinned = apps::restored_together(state, volume).into_iter().skip(1).flat_map(|other| {
        all_series(series(other).flat_map(|it| &it.generations)).into_iter().flat_map(|all| {
            continuity::before_shrinks(&sizes(&all)).into_iter().map(move |at| all[at].time)
        })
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

/// Returns the volumes whose data a pending restore reads.
pub fn being_read(state: &VolumeClusterState) -> BTreeSet<&String> {
    let orders = state.records.values().filter_map(|(it, _)| it.pending_restore(state.now));
    orders.map(|order| &order.source).collect()
}

/// Returns the generations on a target that no backup will delete, by the name of their volume:
/// those that the operator has forgotten, and the continued ones of volumes that are long unused.
pub fn surplus(
    state: &VolumeClusterState,
    target: &BackupTarget,
) -> BTreeMap<String, BTreeSet<String>> {
    let being_read = being_read(state);
    let offered = LazyCell::new(|| {
        let all = state
            .bound_volumes()
            .flat_map(|it| [choice::predecessors(state, it), choice::candidates(state, it)]);
        BTreeSet::from_iter(all.flatten().map(|it| it.volume))
    });
    let instants = LazyCell::new(|| last_instants(state));
    let (mut all, mut thinned) = (BTreeMap::new(), 0..THINNED_PER_SURVEY);
    for (name, (record, _)) in state.records.iter().filter(|it| !being_read.contains(it.0)) {
        let Some(repository) = record.repository(target).filter(|it| it.unreadable.is_none())
        else {
            continue;
        };
        let Repository { generations, forgotten, failure, .. } = repository;
        let is_protected = state.is_protected(name);
        let is_thinned = !is_protected
            && 1 < generations.len()
            && record
                .last_generation()
                .is_some_and(|it| THINNED_AFTER < state.now.saturating_sub(it.time))
            && repository.is_written()
            && failure.as_ref().is_none_or(|it| it.kind != VolumeFailureKind::Damaged);
        let mut gone: Vec<_> = generations.iter().collect();
        match (forgotten, generations.last()) {
            (Some(ids), _)
                if !(is_wholly_forgotten(state, name, repository)
                    || (is_protected && repository.is_running)) =>
            {
                gone.retain(|it| ids.contains(&it.id));
            }
            (None, Some(last)) if is_thinned && !offered.contains(name) => {
                let past = history::ancestors(last, generations);
                gone.retain(|it| past.contains(&it.id) && !instants.contains(&(&it.node, it.time)));
                if gone.is_empty() || thinned.next().is_none() {
                    continue;
                }
            }
            (_, _) => continue,
        }
        let ids: BTreeSet<_> = gone.into_iter().map(|it| it.id.clone()).collect();
        all.extend((!ids.is_empty()).then(|| (name.clone(), ids)));
    }
    all
}

/// Returns the node and the time of each generation of an unused volume that nothing continues, in
/// its repository or in its place. The other claims of its app keep that instant too.
fn last_instants(state: &VolumeClusterState) -> BTreeSet<(&String, i64)> {
    let mut instants = BTreeSet::new();
    for (_, (record, _)) in state.records.iter().filter(|it| !state.is_protected(it.0)) {
        let cards = record.repositories.iter().filter(|it| it.target.is_card());
        let on_cards =
            kept(&Vec::from_iter(cards.flat_map(|it| it.generations.clone())), &ONLY_NEWEST);
        for Repository { generations, .. } in &record.repositories {
            let ids = &kept(generations, &ONLY_NEWEST) | &on_cards;
            instants.extend(
                generations.iter().filter(|it| ids.contains(&it.id)).map(|it| (&it.node, it.time)),
            );
        }
    }
    instants
}

/// Snapshots of one repository that may be deleted. Those that the operator added never are.
pub struct DeletableSnapshots(Vec<String>);

impl DeletableSnapshots {
    /// Returns what a backup deletes: all except the [`kept`] generations.
    pub fn after_backup(snapshots: &[ResticSnapshot], retention: &Retention) -> Self {
        let own = Vec::from_iter(complete(snapshots).into_iter().map(|it| it.generation));
        let mut ids = kept(&own, retention);
        // After a failed backup, the newer generations may all be on a server that is lost.
        let newest = own.iter().rfind(|it| !it.is_unverified).into_iter().chain(own.last());
        ids.extend(newest.map(|it| it.id.clone()));
        Self::except(snapshots, |id| ids.contains(id))
    }

    /// Returns the [`surplus`] of a repository, unless that has changed since it was decided.
    pub fn in_survey(
        snapshots: &[ResticSnapshot],
        surveyed: &SurveyedTarget,
        volume: &str,
    ) -> Option<Self> {
        let listing = generations::listing(snapshots.iter().map(|it| &*it.id));
        let ids = surveyed
            .surplus
            .get(volume)
            .filter(|_| surveyed.listings.get(volume) == Some(&listing))?;
        Some(Self::except(snapshots, |id| !ids.contains(id)))
    }

    fn except(snapshots: &[ResticSnapshot], is_kept: impl Fn(&str) -> bool) -> Self {
        let stored = complete(snapshots);
        let kept = stored.iter().filter(|one| is_kept(&one.generation.id));
        let kept: Vec<&str> = kept.flat_map(|one| [&*one.generation.id, &one.changes]).collect();
        let ours = snapshots.iter().filter(|one| one.is_ours());
        let unused = ours.filter(|snapshot| !kept.iter().any(|id| snapshot.id.starts_with(id)));
        Self(unused.map(|snapshot| snapshot.id.clone()).collect())
    }

    pub fn ids(&self) -> &[String] {
        &self.0
    }
}

/// A renamed directory that the operator has ordered deleted.
pub struct ForgottenDirectory<'a>(&'a Path);

impl<'a> ForgottenDirectory<'a> {
    /// Returns those among the directories that a board has just found.
    pub fn among(job: &VolumeJob, found: &'a [VolumeDirectory]) -> Vec<Self> {
        let named = found.iter().filter(|it| job.forgotten_directories.contains(&it.key()));
        named.filter(|it| it.path != job.path).map(|it| Self(&it.path)).collect()
    }

    pub const fn path(&self) -> &'a Path {
        self.0
    }
}

/// A whole repository that may be deleted, for as long as it has the snapshots of its record.
pub struct DeletableRepository {
    listing: String,
}

impl DeletableRepository {
    /// Decides on a repository of a volume whose scheduled backups go to `receiver`.
    pub fn of(
        state: &VolumeClusterState,
        name: &str,
        repository: &Repository,
        receiver: Option<&BackupTarget>,
    ) -> Option<Self> {
        let Repository { generations, listing, unreadable, .. } = repository;
        let is_deletable = if state.is_protected(name) {
            is_superseded(state, &state.volumes[name], repository, receiver?)
        } else {
            // The first backup has failed, and may have left data without a snapshot.
            let is_leftover = generations.is_empty()
                && listing.is_empty()
                && repository.attempted_at != 0
                && repository.successes == 0;
            is_leftover || is_wholly_forgotten(state, name, repository)
        };
        // Snapshots that no password of this cluster has opened may belong to another one.
        let is_foreign = unreadable.is_some() && generations.is_empty();
        (is_deletable && !is_foreign).then(|| Self { listing: listing.clone() })
    }

    /// Returns whether the decision holds for a repository with this digest of its snapshots.
    pub fn covers(&self, listing: &str) -> bool {
        listing.is_empty() || listing == self.listing
    }
}

/// Returns whether the operator has ordered all of an unused volume's repository deleted.
pub fn is_wholly_forgotten(
    state: &VolumeClusterState,
    name: &str,
    repository: &Repository,
) -> bool {
    let ids = repository.forgotten.as_ref().filter(|_| !state.is_protected(name));
    ids.is_some_and(|ids| repository.generations.iter().all(|it| ids.contains(&it.id)))
}

/// Returns whether the repository of a previous receiver can be deleted: none of its generations is
/// kept, and the present receiver has a descendant of them all.
pub(crate) fn is_superseded(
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
    // The receiver's card may have been replaced since its record was written.
    let board = state.surveyor_of(receiver).filter(|it| !it.is_store_volatile());
    let is_certain = board.and_then(|it| state.survey_of(&it.node)).is_some_and(|it| it.time != 0);
    let newest = record
        .repository(receiver)
        .filter(|it| is_certain && it.unreadable.is_none())
        .and_then(Repository::newest);
    newest.filter(|_| is_previous && state.obstacle(receiver).is_none()).is_some_and(|newest| {
        let past = history::ancestors(newest, &record.generations());
        let kept = kept(generations, &of(state, volume, target));
        generations.iter().all(|it| past.contains(&it.id) && !kept.contains(&it.id))
    })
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
    fn the_last_generation_before_a_sharp_shrink_stays() {
        let reset = |count| [vec![(20 << 20, false); 2], vec![(19, false); count]].concat();
        assert_eq!(after(&reset(400), TWO), [2, 401, 402]);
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
        assert_eq!(after(&backups, TWO), [3, 8, 9]);
        assert_eq!(after(&[(90_000, true), (2, false), (2, false), (2, false)], TWO), [1, 3, 4]);
    }
}
