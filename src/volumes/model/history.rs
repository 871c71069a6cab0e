//! Defines the ancestry of a volume's data. Every function is pure.
//!
//! A *state* is a generation, the result of a restore, or a directory with changes. Each has an id
//! that is a hash or random, so it does not repeat when the datastore, a card or a clock goes back.
//! The *past* of a generation or a directory lists the ids of the states that it descends from, or
//! that the operator has given up for it.

use std::collections::BTreeSet;

use sha2::{Digest as _, Sha256};

use crate::model::failure::{Result, VolumeFailureKind};
use crate::model::protocol::VolumeJob;
use crate::model::records::{DirectoryState, Generation, RestoreOrder, VolumeDirectory};

/// The number of ids that a past keeps in addition to those of the states that still exist.
const EXTRA_IDS: usize = 64;

/// Returns an id that depends only on a text.
pub fn id_of(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..6])
}

/// Returns the id that stands in a past for a former volume of the claim, once the operator has
/// decided about that volume's data.
pub fn id_of_volume(name: &str) -> String {
    id_of(&format!("volume {name}"))
}

/// Returns the ids of a generation and of its ancestors.
pub fn ancestors(generation: &Generation, known: &[Generation]) -> BTreeSet<String> {
    let earlier =
        known.iter().filter(|it| generation.past.is_none() && it.number < generation.number);
    let ids = generation.past.iter().flatten().chain(earlier.map(|it| &it.id));
    ids.chain([&generation.id]).cloned().collect()
}

/// Returns a past together with the ancestors of the known generations in it.
pub fn completed(past: &[String], known: &[Generation]) -> BTreeSet<String> {
    let mut all: BTreeSet<_> = past.iter().cloned().collect();
    let included = || known.iter().filter(|generation| past.contains(&generation.id));
    all.extend(included().flat_map(|generation| generation.past.iter().flatten().cloned()));
    let below = included().filter(|it| it.past.is_none()).map(|it| it.number).max().unwrap_or(0);
    all.extend(known.iter().filter(|it| it.number < below).map(|it| it.id.clone()));
    all
}

/// Returns the newest of the known generations that a past does not descend from.
pub fn lacks<'a>(past: &[String], known: &'a [Generation]) -> Option<&'a Generation> {
    let past = completed(past, known);
    known.iter().filter(|it| !past.contains(&it.id)).max_by_key(|it| it.number)
}

/// Returns the ids of these generations, and of the present and last recorded states of these
/// directories.
pub fn all_ids(known: &[Generation], directories: &[VolumeDirectory]) -> Vec<String> {
    let of_directories = directories
        .iter()
        .flat_map(|it| it.past.last().into_iter().chain(&it.changes).chain(&it.restored_from));
    let all: BTreeSet<_> = known.iter().map(|it| &it.id).chain(of_directories).collect();
    all.into_iter().cloned().collect()
}

/// Returns a past with further ids at its end, and without its oldest ids that are not `existing`.
fn extended(past: &[String], added: &[String], existing: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let newest_first = past.iter().chain(added).rev().filter(|id| seen.insert(*id));
    let mut extra = 0..EXTRA_IDS;
    let kept = newest_first.filter(|id| existing.contains(id) || extra.next().is_some());
    let mut kept: Vec<_> = kept.cloned().collect();
    kept.reverse();
    kept
}

/// Returns the past of the next generation of a directory. Fails unless the directory descends from
/// all known generations, because its copies would otherwise push out data that it lacks. With
/// `force`, the directory supersedes them and all other data of its claim.
pub fn before_backup(
    job: &VolumeJob,
    past: &[String],
    known: &[Generation],
    force: bool,
) -> Result<Vec<String>> {
    if !force && let Some(newest) = lacks(past, known) {
        return Err(VolumeFailureKind::Diverged.because(format!(
            "{} does not descend from generation {}, so it may hold older data",
            job.path.display(),
            newest.number
        )));
    }
    let existing = [all_ids(known, &job.directories), job.related.clone()].concat();
    let mut added = if force { existing.clone() } else { all_ids(known, &[]) };
    added.retain(|id| !past.contains(id));
    Ok(extended(past, &added, &existing))
}

/// Returns the past of a restored directory. `origin` is the past of the data that it got.
pub fn after_restore(
    job: &VolumeJob,
    order: &RestoreOrder,
    origin: &[String],
    known: &[Generation],
) -> Vec<String> {
    let mut added = all_ids(known, &[]);
    added.extend_from_slice(&order.basis.supersedes);
    added.push(id_of(&format!("restore {:?}", job.request)));
    extended(origin, &added, &[&added[..], &job.related].concat())
}

/// Checks the premise of an order: that a directory has no data besides what the order supersedes.
/// `views` describe the one directory, with its files examined or not.
pub fn check_superseded(order: &RestoreOrder, views: &[VolumeDirectory]) -> Result<()> {
    let Some(first) = views.first() else { return Ok(()) };
    let is_known = |it: &VolumeDirectory| order.basis.supersedes.iter().any(|id| id == it.id());
    if first.state != DirectoryState::Present || views.iter().any(is_known) {
        return Ok(());
    }
    let place = format!("{}:{}", first.node, first.path.display());
    Err(VolumeFailureKind::Outdated.because(format!("{place} has changed since the restore began")))
}

/// Returns the generation that an order means among those of its repository.
pub fn ordered<'a>(order: &RestoreOrder, all: &'a [Generation]) -> Option<&'a Generation> {
    let id = &order.basis.id;
    all.iter().rfind(|it| match order.generation {
        Some(number) => it.number == number && (id.is_empty() || *id == it.id),
        None => !it.is_unverified && (id.is_empty() || ancestors(it, all).contains(id)),
    })
}

/// Returns the generations of one repository as its record stores them: the past of a generation
/// that has a consistent descendant there adds nothing to that of the descendant.
pub fn for_record(mut all: Vec<Generation>) -> Vec<Generation> {
    let consistent = all.iter().filter(|it| !it.is_unverified);
    let mut inner: BTreeSet<_> =
        consistent.flat_map(|it| it.past.iter().flatten().cloned()).collect();
    // A directory's own last generation is usually the last or the last but one.
    inner.retain(|id| all.iter().rev().take(2).all(|recent| recent.id != *id));
    for past in all.iter_mut().filter(|it| inner.contains(&it.id)).filter_map(|it| it.past.as_mut())
    {
        past.clear();
    }
    all
}
