//! Decides what may be deleted. Every function is pure.
//!
//! A copy is deleted unasked only if the same place holds a newer copy that continues it
//! ([`continuity`]). A volume's generations on the cards of all servers are one series, and those
//! on the second target are another. That newer copy must have been seen to be whole, and a
//! repository that was found damaged loses nothing. `card_limit` follows the same rule when a card
//! needs space, and only keeps fewer generations. Its one exception is a claim that was deleted on
//! its first day, whose copies it orders deleted as `volume forget` does.
//!
//! The functions that delete take [`DeletableSnapshots`], [`DeletableRepository`] or
//! [`ForgottenDirectory`]. Only this module creates those, by that rule or for `volume forget`.

mod proofs;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use crate::model::failure::{VolumeFailure, VolumeFailureKind};
use crate::model::history;
use crate::model::protocol::Retention;
use crate::model::records::{BackupPolicy, BackupTarget, Generation, Repository, VolumeAction};
use crate::model::state::{Volume, VolumeClusterState};
use crate::rules::{apps, choice};
use k3s_server_data::backup::continuity;

pub use proofs::{DeletableRepository, DeletableSnapshots, ForgottenDirectory};

const DAY: i64 = 86_400;

/// The days and the weeks of which the last generation is kept by default. Only those that have a
/// generation count, so a cluster that was off loses none of them.
const DAYS: usize = 7;

const WEEKS: usize = 4;

/// 1970 began on a Thursday, and a week begins on a Monday.
const WEEK_OFFSET: i64 = 3 * DAY;

/// The seconds by which every volume can go back, however much its card needs space.
const REACH_MIN: i64 = 2 * DAY;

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
    let newest_count = usize::from(retention.keep.max(1));
    let mut kept: BTreeSet<_> = (0..series.len()).rev().take(newest_count).collect();

    if !retention.is_keep_explicit {
        kept.extend(last_of_each_period(series, DAY, 0).into_iter().take(DAYS));
        kept.extend(last_of_each_period(series, 7 * DAY, WEEK_OFFSET).into_iter().take(WEEKS));
    }
    kept
}

/// Returns the position of the last generation in each period of `length` seconds, newest first.
fn last_of_each_period(series: &[&Generation], length: i64, offset: i64) -> Vec<usize> {
    let mut periods = BTreeSet::new();
    let mut positions = Vec::new();
    for (position, generation) in series.iter().enumerate().rev() {
        let is_new_period = periods.insert(generation.time.saturating_add(offset) / length);
        if is_new_period {
            positions.push(position);
        }
    }
    positions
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
pub fn for_repository(
    state: &VolumeClusterState,
    volume: &Volume,
    target: &BackupTarget,
) -> Retention {
    // The claims of an app are restored to one instant, so a shrink of one protects all of them.
    let mut pinned = Vec::new();
    for companion in apps::restored_together(state, volume).into_iter().skip(1) {
        let generations = in_same_place(state, companion, target).flat_map(|it| &it.generations);
        for series in all_series(generations) {
            let protected = continuity::before_shrinks(&sizes(&series));
            pinned.extend(protected.into_iter().map(|position| series[position].time));
        }
    }

    let elsewhere = in_same_place(state, volume, target)
        .filter(|repository| repository.target != *target && !repository.is_damaged())
        .flat_map(|repository| &repository.generations)
        .map(|generation| Generation { past: None, ..generation.clone() })
        .collect();

    let BackupPolicy { keep, is_keep_explicit, .. } = state.policy.clone().unwrap_or_default();
    Retention { keep, is_keep_explicit, elsewhere, pinned }
}

/// Returns a volume's repositories in the place of `target`: all cards, or the second target.
fn in_same_place<'a>(
    state: &'a VolumeClusterState,
    volume: &Volume,
    target: &BackupTarget,
) -> impl Iterator<Item = &'a Repository> {
    let repositories = state.record(&volume.name).repositories.iter();
    repositories
        .filter(|it| it.target.is_card() == target.is_card() && state.has_target(&it.target))
}

/// Returns the number of existing generations that only an earlier policy has kept.
pub fn dropped_since(state: &VolumeClusterState, earlier: BackupPolicy) -> usize {
    let BackupPolicy { keep, is_keep_explicit, .. } = earlier;
    let mut ids = BTreeSet::new();
    for volume in state.volumes.values().filter(|volume| volume.exclusion.is_none()) {
        let all = state.record(&volume.name).repositories.iter();
        for repository in all.filter(|it| state.has_target(&it.target)) {
            let now = for_repository(state, volume, &repository.target);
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
    // These two are expensive, and most surveys have nothing to thin out.
    let offered = LazyCell::new(|| offered_for_restore(state));
    let kept_instants = LazyCell::new(|| last_instants(state));

    let mut surplus = BTreeMap::new();
    let mut thinned_count = 0;
    for (name, (record, _)) in &state.records {
        let Some(repository) = record.repository(target) else { continue };
        if repository.unreadable.is_some() || being_read.contains(name) {
            continue;
        }

        if repository.forgotten.is_some() {
            let forgotten = forgotten_generations(state, name, repository);
            if !forgotten.is_empty() {
                surplus.insert(name.clone(), forgotten);
            }
        } else if thinned_count < THINNED_PER_SURVEY
            && may_be_thinned(state, name, repository)
            && !offered.contains(name)
        {
            let continued = continued_generations(&repository.generations, &kept_instants);
            if !continued.is_empty() {
                surplus.insert(name.clone(), continued);
                thinned_count += 1;
            }
        }
    }

    surplus
}

/// Returns the names of the volumes whose data a restore could give to an existing claim.
pub(crate) fn offered_for_restore(state: &VolumeClusterState) -> BTreeSet<String> {
    state
        .bound_volumes()
        .flat_map(|volume| [choice::predecessors(state, volume), choice::candidates(state, volume)])
        .flatten()
        .map(|candidate| candidate.volume)
        .collect()
}

/// Returns the ids of the generations that a survey deletes now on the operator's order.
fn forgotten_generations(
    state: &VolumeClusterState,
    name: &str,
    repository: &Repository,
) -> BTreeSet<String> {
    let Some(forgotten) = &repository.forgotten else { return BTreeSet::new() };

    // The store deletes a wholly forgotten repository, as a `DeletableRepository`.
    let is_being_written = state.gets_new_copies(name) && repository.is_running;
    if is_being_written || is_wholly_forgotten(state, name, repository) {
        return BTreeSet::new();
    }

    let existing = repository.generations.iter().map(|generation| generation.id.clone());
    existing.filter(|id| forgotten.contains(id)).collect()
}

/// Returns whether a repository is this cluster's own, is intact, and holds several generations of
/// a volume that has long had no backups.
fn may_be_thinned(state: &VolumeClusterState, name: &str, repository: &Repository) -> bool {
    let Some(last) = state.record(name).last_generation() else { return false };
    let is_long_unused =
        !state.gets_new_copies(name) && state.now.saturating_sub(last.time) > THINNED_AFTER;

    is_long_unused
        && repository.generations.len() > 1
        && repository.is_written()
        && !repository.is_damaged()
}

/// Returns the ids of the last generation's ancestors, except for those of the `kept_instants`.
pub(crate) fn continued_generations(
    generations: &[Generation],
    kept_instants: &BTreeSet<(&String, i64)>,
) -> BTreeSet<String> {
    let Some(last) = generations.last() else { return BTreeSet::new() };
    let ancestors = history::ancestors(last, generations);

    generations
        .iter()
        .filter(|generation| ancestors.contains(&generation.id))
        .filter(|generation| !kept_instants.contains(&(&generation.node, generation.time)))
        .map(|generation| generation.id.clone())
        .collect()
}

/// Returns the ids of the generations in a used volume's repository on a card that a newer whole
/// one on the cards continues. Those from before a sharp shrink are not among them.
pub(crate) fn continued_on_cards(
    state: &VolumeClusterState,
    volume: &Volume,
    repository: &Repository,
) -> BTreeSet<String> {
    let record = state.record(&volume.name);
    let rule = for_repository(state, volume, &repository.target);
    let rule = Retention { keep: 1, is_keep_explicit: true, ..rule };
    let mut protected = kept(&repository.generations, &rule);
    // Until the next backup, only this generation has the data that the operator went back to.
    protected.extend(record.choice.as_ref().map(|choice| choice.id.clone()));

    // restic checks this repository before it deletes, but another card must be known to be whole.
    let mut descendants = Vec::from_iter(repository.newest());
    if !has_recent_request(state, volume) {
        let others = in_same_place(state, volume, &repository.target).filter(|other| {
            let was_checked =
                !other.is_running && other.failure.as_ref().is_none_or(is_for_lack_of_space);
            other.target != repository.target && other.successes > 0 && was_checked
        });
        descendants.extend(others.filter_map(|other| newest_readable_copy(state, other)));
    }

    let known = record.generations();
    let mut continued = BTreeSet::new();
    for descendant in descendants {
        let ancestors = history::ancestors(descendant, &known);
        continued.extend(ancestors.into_iter().filter(|id| *id != descendant.id));
    }
    // A volume that never holds still has only unverified generations after its last consistent
    // one.
    if let Some(last) = repository.generations.last() {
        let ancestors = history::ancestors(last, &known);
        let unverified = repository.generations.iter().filter(|it| it.is_unverified);
        let earlier = unverified.filter(|it| it.id != last.id && ancestors.contains(&it.id));
        continued.extend(earlier.map(|generation| generation.id.clone()));
    }
    &continued - &protected
}

/// Returns the ids of the generations on the cards with which a volume can go back two days.
///
/// They are the last ones of each day, back to the first that is so old. Any other of that age
/// would not do, because the next backup's retention may delete it. A volume that has none keeps
/// its oldest generation with data.
pub(crate) fn needed_to_go_back(state: &VolumeClusterState, name: &str) -> BTreeSet<String> {
    let on_cards = state.record(name).repositories.iter().filter(|repository| {
        let Repository { target, unreadable, .. } = repository;
        let is_intact = unreadable.is_none() && !repository.is_damaged();
        target.is_card() && state.has_target(target) && is_intact
    });

    let mut ids = BTreeSet::new();
    for series in all_series(on_cards.flat_map(|repository| &repository.generations)) {
        let is_old_enough = |at: usize| series[at].time <= state.now - REACH_MIN;
        let mut needed = last_of_each_period(&series, DAY, 0);
        match needed.iter().position(|at| is_old_enough(*at)) {
            Some(last_needed) => needed.truncate(last_needed + 1),
            None => needed.extend(series.iter().position(|generation| generation.bytes > 0)),
        }
        ids.extend(needed.into_iter().map(|at| series[at].id.clone()));
    }
    ids
}

/// Returns whether a backup has failed for space, which it does only after it has checked its
/// repository.
const fn is_for_lack_of_space(failure: &VolumeFailure) -> bool {
    matches!(failure.kind, VolumeFailureKind::TooLarge | VolumeFailureKind::Full)
}

/// Returns whether a used volume's repository on a card gets no more generations, because the
/// volume is on an encrypted device, or has outgrown the cards and has a newer copy elsewhere.
pub fn is_abandoned(state: &VolumeClusterState, name: &str, repository: &Repository) -> bool {
    let Some(volume) = state.volumes.get(name) else { return false };
    if !repository.target.is_card() || repository.generations.is_empty() {
        return false;
    }
    state.is_kept_off_cards(volume) || has_outgrown_cards(state, volume, &repository.target)
}

fn has_outgrown_cards(state: &VolumeClusterState, volume: &Volume, card: &BackupTarget) -> bool {
    let newest_number = |it: &Repository| it.generations.last().map(|last| last.number);
    let on_cards = in_same_place(state, volume, card).max_by_key(|it| newest_number(it));
    let Some(on_cards) = on_cards.filter(|newest| newest.is_refused()) else { return false };

    let record = state.record(&volume.name);
    let Some(second) = state.second_target().and_then(|it| record.repository(&it)) else {
        return false;
    };
    let is_whole = second.successes > 0 && second.unreadable.is_none() && !second.is_damaged();
    is_whole
        && state.obstacle(&second.target).is_none()
        && second.newest().map(|newest| newest.number) > newest_number(on_cards)
}

/// Returns the node and the time of each generation of an unused volume that nothing continues, in
/// its repository or in its place. The other claims of its app keep that instant too.
pub(crate) fn last_instants(state: &VolumeClusterState) -> BTreeSet<(&String, i64)> {
    let mut instants = BTreeSet::new();
    for (name, (record, _)) in &state.records {
        if state.gets_new_copies(name) {
            continue;
        }

        let cards = record.repositories.iter().filter(|it| it.target.is_card());
        let on_cards: Vec<_> = cards.flat_map(|it| it.generations.clone()).collect();
        let kept_on_cards = kept(&on_cards, &ONLY_NEWEST);

        for Repository { generations, .. } in &record.repositories {
            let kept_here = kept(generations, &ONLY_NEWEST);
            for Generation { id, node, time, .. } in generations {
                if kept_here.contains(id) || kept_on_cards.contains(id) {
                    instants.insert((node, *time));
                }
            }
        }
    }
    instants
}

/// Returns whether the operator has ordered all of a repository deleted that gets no new copies.
pub fn is_wholly_forgotten(
    state: &VolumeClusterState,
    name: &str,
    repository: &Repository,
) -> bool {
    let Some(forgotten) = &repository.forgotten else { return false };
    (!state.gets_new_copies(name) || is_abandoned(state, name, repository))
        && repository.generations.iter().all(|it| forgotten.contains(&it.id))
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
    let is_previous_receiver = target.is_card() && target != receiver;
    let is_intact = unreadable.is_none() && !repository.is_damaged();
    if !is_previous_receiver || !is_intact || has_recent_request(state, volume) {
        return false;
    }
    // The volume may follow another claim of its app to that card, and the record has the answer.
    let has_just_asked =
        repository.space_request.is_some() && state.now - repository.attempted_at < DAY;
    if generations.is_empty() && has_just_asked {
        return false;
    }
    // Without its successor, a damaged repository would have the volume's name again.
    if state.earlier_repositories(&volume.name).any(|(_, it)| it.repository(target).is_some()) {
        return false;
    }
    let on_receiver = state.record(&volume.name).repository(receiver);
    let confirmed = on_receiver.filter(|repository| repository.was_found_whole());
    let Some(newest) = confirmed.and_then(|it| newest_readable_copy(state, it)) else {
        return false;
    };

    let ancestors = history::ancestors(newest, &state.record(&volume.name).generations());
    let kept = kept(generations, &for_repository(state, volume, target));
    generations.iter().all(|it| ancestors.contains(&it.id) && !kept.contains(&it.id))
}

/// Returns whether the operator's last command for a volume's app may need a previous receiver.
///
/// A requested backup may be going to that server, because the receiver was away. After a restore,
/// the operator may want to try the next generation.
fn has_recent_request(state: &VolumeClusterState, volume: &Volume) -> bool {
    apps::copied_together(state, volume).iter().any(|volume| {
        let Some(request) = &state.record(&volume.name).request else { return false };
        let is_plain_backup =
            matches!(request.action, VolumeAction::Backup { follows_restore: false, .. });
        let is_recent_restore = !is_plain_backup && state.now - request.time < DAY;
        request.is_pending(state.now) || is_recent_restore
    })
}

/// Returns the newest generation of a repository on a card, if that is known to be readable now and
/// to survive a reboot.
fn newest_readable_copy<'a>(
    state: &VolumeClusterState,
    repository: &'a Repository,
) -> Option<&'a Generation> {
    let server = state.surveyor_of(&repository.target)?;
    // The card may have been replaced since the record was written.
    let has_surveyed_since_start = state.survey_of(&server.node)?.time != 0;
    if !has_surveyed_since_start || server.is_store_volatile() {
        return None;
    }

    if repository.unreadable.is_some() || state.obstacle(&repository.target).is_some() {
        return None;
    }
    repository.newest()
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
            let number = u64::try_from(index).unwrap() + 1;
            let time = 4 * DAY + index * DAY / 4;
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
        let weekly = [84, 112, 140];
        let daily = [144, 148, 152, 156, 160];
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
        let smaller = [4_000_000, 1, 3_000_000, 1, 200_000, 1, 1].map(|bytes| (bytes, false));
        assert_eq!(after(&smaller, TWO), [1, 2, 3, 5, 6, 7], "only 2 shows that 1 was lost");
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
