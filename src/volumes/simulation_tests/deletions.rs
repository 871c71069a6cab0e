//! Checks every deletion of a generation against the manual, with none of the product's functions.

use std::collections::BTreeSet;

use super::world::World;
use crate::model::records::{BackupTarget, Generation};

pub const DAY: i64 = 86_400;

impl World {
    /// Returns a volume's generations on all cards, or on the disk, the last one made first.
    fn series(&self, target: &BackupTarget, volume: &str) -> Vec<&Generation> {
        let places = if target.is_card() {
            self.cards.iter().map(|it| &it.repositories).collect()
        } else {
            vec![&self.disk]
        };
        let mut all: Vec<_> =
            places.into_iter().filter_map(|it| it.get(volume)).flatten().map(|it| &it.0).collect();
        // The simulation's ids count up, whatever the clock does.
        all.sort_by(|a, b| b.id.cmp(&a.id));
        all
    }

    /// Returns the newest, daily and weekly generations that a volume in use is promised.
    fn promised<'a>(&self, all: &[&'a Generation]) -> Vec<&'a Generation> {
        let policy = self.state.policy.as_ref().unwrap();
        let mut promised: Vec<_> = all.iter().take(policy.keep.into()).copied().collect();
        for (count, days) in [(7, 1), (4, 7)].into_iter().filter(|_| !policy.is_keep_explicit) {
            let period = |it: &Generation| (it.time / DAY + 3) / days;
            let mut seen = BTreeSet::new();
            promised.extend(all.iter().filter(|it| seen.insert(period(it))).take(count));
        }
        promised
    }

    /// Returns the rule that forbids deleting a generation unasked, if one does.
    fn protection(
        &self,
        target: &BackupTarget,
        volume: &str,
        gone: &Generation,
    ) -> Option<&'static str> {
        let all = self.series(target, volume);
        let consistent: Vec<_> = all.iter().copied().filter(|it| !it.is_unverified).collect();
        let shrunk = all
            .windows(2)
            .filter(|it| 2 * it[0].bytes < it[1].bytes && it[0].bytes + 4096 <= it[1].bytes);
        let shrunk: Vec<_> = shrunk.map(|it| it[1]).collect();
        let largest = shrunk.iter().rev().max_by_key(|it| it.bytes);
        let is_used = self.state.volumes.get(volume).is_some_and(|it| it.exclusion.is_none());
        if [all.first(), consistent.first()].contains(&Some(&gone)) {
            Some("rule 7, the last in its place")
        } else if [shrunk.first(), largest].contains(&Some(&gone)) {
            Some("rule 7, before a shrink")
        } else if !is_used && self.adopted.contains(&gone.id) {
            Some("rule 7, adopted")
        } else {
            (is_used && [all, consistent].iter().any(|it| self.promised(it).contains(&gone)))
                .then_some("rule 4")
        }
    }

    /// Checks that these generations of one repository may be deleted.
    pub fn check_deletion(&mut self, target: &BackupTarget, volume: &str, all: &[Generation]) {
        for gone in all {
            let rule = self
                .protection(target, volume, gone)
                .filter(|_| !self.forgotten.contains(&gone.id));
            if let Some(rule) = rule {
                let series = Vec::from_iter(
                    self.series(target, volume).iter().map(|it| (it.number, it.bytes)),
                );
                self.check(false, || {
                    format!(
                        "{rule}: generation {} of {volume} on {target} was deleted from {series:?}",
                        gone.number
                    )
                });
            }
        }
    }
}
