//! Decides which deletions are erased. Every function is pure, apart from its reads through
//! [`Lookup`].
//!
//! A deletion stays for 30 days, and after that for as long as its app has data. When space is
//! short, the deletions that were repeated most often go first, so that an add-on displaces only
//! its own. The other deletions without an app follow, and then the apps without data, each the
//! oldest first. The apps with data lose their protection only if they alone take most of the
//! limit.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::assignment::{Lookup, Now};
use super::format::Deletion;
use super::groups::{DeletionGroup, PAUSE_MAX, ROUTINE_MIN};
use k3s_server_k3s::objects::references::{first_claim, refers_to};
use k3s_server_k3s::objects::view::ReadError;

/// The seconds for which a deletion is kept.
pub(super) const KEPT_FOR: i64 = 30 * 86_400;

/// The classes of deletions, in the order in which they make room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Importance {
    WithoutApp,
    App,
    AppWithData,
}

struct RankedGroup {
    group: DeletionGroup,
    importance: Importance,
    /// Whether all its claims with data were deleted on their first day, as those of a CI run are.
    is_short_lived: bool,
}

impl RankedGroup {
    fn bytes(&self) -> u64 {
        self.group.parts().iter().map(|part| part.bytes).sum()
    }

    fn has_expired(&self, now: Now) -> bool {
        let has_expired = |part: &Deletion| {
            part.kept_since.is_some_and(|since| now.seconds.saturating_sub(since) > KEPT_FOR)
        };
        now.is_synchronized && self.group.parts().iter().all(has_expired)
    }

    /// Returns how often the deletion was repeated, or 0 if that was too seldom to make it go
    /// first. The objects of an app outside its namespace stay as long as that app.
    fn frequent_repetitions(&self) -> usize {
        let repetitions = self.group.repetitions();
        let is_of_other_app = !self.group.is_app() && self.importance != Importance::WithoutApp;
        if repetitions >= ROUTINE_MIN && !is_of_other_app { repetitions } else { 0 }
    }

    /// Returns whether more objects may follow, which would look like a complete deletion.
    fn is_in_progress(&self, now: Now) -> bool {
        self.group.parts().iter().any(|part| now.seconds.abs_diff(part.ended_at) <= PAUSE_MAX)
    }
}

/// Returns the groups that have expired, and those that have to go so that the rest takes at most
/// `wanted_bytes`.
pub(super) fn to_erase(
    deletions: Vec<Deletion>,
    limit: u64,
    wanted_bytes: u64,
    now: Now,
    lookup: &dyn Lookup,
) -> Result<Vec<DeletionGroup>, ReadError> {
    let mut groups = rank(DeletionGroup::all(deletions), lookup)?;
    limit_protection(&mut groups, limit / 4 * 3);

    let mut used_bytes: u64 = groups.iter().map(RankedGroup::bytes).sum();
    groups.retain(|it| it.importance != Importance::AppWithData && !it.is_in_progress(now));
    groups.sort_by_key(|it| {
        (!it.has_expired(now), Reverse(it.frequent_repetitions()), it.importance)
    });

    let mut erased = Vec::new();
    for ranked in groups {
        if !ranked.has_expired(now) && used_bytes <= wanted_bytes {
            break;
        }
        used_bytes -= ranked.bytes();
        erased.push(ranked.group);
    }
    Ok(erased)
}

fn rank(groups: Vec<DeletionGroup>, lookup: &dyn Lookup) -> Result<Vec<RankedGroup>, ReadError> {
    let mut claims_with_data = BTreeSet::new();
    for part in groups.iter().flat_map(DeletionGroup::parts) {
        for (claim, volume) in &part.claims {
            if !volume.is_empty() && lookup.has_data(volume)? {
                claims_with_data.insert((claim.clone(), volume.clone()));
            }
        }
    }

    let mut ranked = Vec::new();
    for group in groups {
        let importance = if has_data(&group, &claims_with_data, lookup)? {
            Importance::AppWithData
        } else if group.is_app() {
            Importance::App
        } else {
            Importance::WithoutApp
        };
        let is_short_lived = is_short_lived(&group, lookup)?;
        ranked.push(RankedGroup { group, importance, is_short_lived });
    }

    share_importance(&mut ranked);
    Ok(ranked)
}

/// Returns whether a group has volumes with data, and all of those are short-lived.
fn is_short_lived(group: &DeletionGroup, lookup: &dyn Lookup) -> Result<bool, ReadError> {
    let mut has_short_lived = false;
    for volume in group.parts().iter().flat_map(Deletion::volumes) {
        if lookup.is_short_lived(volume)? {
            has_short_lived = true;
        } else if lookup.has_data(volume)? {
            return Ok(false);
        }
    }
    Ok(has_short_lived)
}

/// Returns whether a claim that was deleted with a group has data, or one that its workloads used.
fn has_data(
    group: &DeletionGroup,
    claims_with_data: &BTreeSet<(String, String)>,
    lookup: &dyn Lookup,
) -> Result<bool, ReadError> {
    let mut own_claims = group.parts().iter().flat_map(|part| part.claims.clone());
    if own_claims.any(|claim| claims_with_data.contains(&claim)) {
        return Ok(true);
    }
    // Without a Secret, a workload can be installed again on its claim.
    if !group.parts().iter().any(|part| part.has_secrets) {
        return Ok(false);
    }

    for need in group.needs().filter(|need| !group.has_claim(need)) {
        let Some(first_claim) = first_claim(need) else { continue };
        let has_stayed = lookup.created(&first_claim, None)?.is_some_and(|it| it < group.id());
        if has_stayed || claims_with_data.iter().any(|(claim, _)| refers_to(need, claim)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Gives the deletions of an app's objects outside its namespace the importance of that app.
fn share_importance(groups: &mut [RankedGroup]) {
    for index in 0..groups.len() {
        let outside = groups[index].group.parts();
        if outside.iter().all(|part| !part.namespace.is_empty() && part.serves.is_empty()) {
            continue;
        }

        let apps = groups.iter().filter(|app| outside.iter().any(|it| app.group.may_include(it)));
        let of_apps = apps.filter(|app| app.group.is_app()).map(|app| app.importance).max();
        groups[index].importance =
            groups[index].importance.max(of_apps.unwrap_or(Importance::WithoutApp));
    }
}

/// Takes the protection from the apps with data that exceed `bytes_max` together. The short-lived
/// ones lose it first, and then the largest, because those make room for the most others.
fn limit_protection(groups: &mut [RankedGroup], bytes_max: u64) {
    let mut protected: Vec<_> =
        groups.iter_mut().filter(|it| it.importance == Importance::AppWithData).collect();
    protected.sort_by_key(|it| (it.is_short_lived, it.bytes()));

    let mut bytes = 0;
    for ranked in protected {
        bytes += ranked.bytes();
        if bytes > bytes_max {
            ranked.importance = Importance::App;
        }
    }
}
