//! The rules of the simulated year. They look at the stored data, and use their own figures instead
//! of those that they test.

use super::data::{Shape, StoredRepository, total};
use super::home::{DAY, Home};
use crate::model::records::{BackupTarget, Generation, Repository};
use crate::rules::report;
use k3s_server_appliance::conditions::Condition;

/// The time by which a copy may be late under the headline "All is well", in seconds.
const GRACE: i64 = 3_600;

/// Returns the free space below which a card has `card-full`.
fn nearly_full(capacity: u64) -> u64 {
    (capacity / 10).min(4 << 30)
}

impl Home {
    /// Records the first violation of a rule.
    pub fn check(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            let day = (self.state.now - self.began_at) / DAY;
            self.violation = Some(format!("day {day}: {}", violation()));
        }
    }

    /// Returns a volume's generations in the place of a target: all cards, or the disk.
    fn in_same_place(&self, target: &BackupTarget, name: &str) -> Vec<&Generation> {
        let repositories: Vec<_> = if target.is_card() {
            self.cards.iter().filter_map(|card| card.repositories.get(name)).collect()
        } else {
            self.disk.get(name).into_iter().collect()
        };
        repositories.into_iter().flat_map(|it| &it.generations).map(|(it, _)| it).collect()
    }

    /// Checks a generation that has just been deleted without the owner's order.
    pub fn check_deleted(&mut self, target: &BackupTarget, name: &str, deleted: &Generation) {
        let mut newer = self.in_same_place(target, name);
        newer.retain(|generation| generation.number > deleted.number);
        let newer_count = newer.len();
        let is_loss_repeated = newer.iter().any(|it| 2 * it.bytes > deleted.bytes);

        self.check(newer_count > 0, || format!("the newest generation of {name} was deleted"));
        let is_before_loss =
            self.apps[name].before_loss.as_ref().is_some_and(|it| it.0 == deleted.id);
        self.check(!is_before_loss || is_loss_repeated, || {
            format!("the generation before the loss of {name} was deleted")
        });
        self.check(target.is_card() || newer_count >= 8, || {
            format!("the disk has deleted one of the newest generations of {name}")
        });
    }

    fn waiting_on(&self, card: usize) -> Vec<(&String, u64)> {
        let target = self.target_of(card);
        let mut waiting = Vec::new();
        for name in self.state.volumes.keys() {
            let repository = self.state.record(name).repository(&target);
            let request = repository.filter(|it| !it.is_refused()).and_then(|it| it.space_request);
            waiting.extend(request.map(|request| (name, request.bytes)));
        }
        waiting
    }

    fn was_deleted_on_first_day(&self, name: &str) -> bool {
        self.apps[name].lifetime.is_some_and(|lifetime| lifetime < DAY)
    }

    /// Checks the volumes whose copies a card is about to delete as a whole.
    pub fn check_forgotten(&mut self, names: &[String]) {
        for name in names {
            self.check(self.was_deleted_on_first_day(name), || {
                format!("the last generation of {name} is deleted for space")
            });
        }
    }

    /// Checks the reason for which a card is about to delete a generation of a volume.
    pub fn check_deletion_for_space(&mut self, card: usize, name: &str) {
        let mut waiting = self.waiting_on(card);
        waiting.retain(|(volume, _)| !self.was_deleted_on_first_day(volume));
        // The first files of a tried app or a CI run may take history only if they are small.
        waiting.retain(|(volume, bytes)| {
            let is_short_lived =
                matches!(self.apps[*volume].shape, Shape::Workspace | Shape::Tried);
            !is_short_lived || *bytes < self.cards[card].capacity / 100
        });
        let is_for_itself = waiting.iter().any(|(volume, _)| *volume == name);
        let wanted: u64 = waiting.iter().map(|(_, bytes)| 2 * bytes).sum();

        let space = self.cards[card].space();
        let percent = space.capacity / 100;
        let is_too_little = space.copies + wanted + percent > space.capacity / 3
            || space.free < wanted + 12 * percent;
        let is_needed = (!waiting.is_empty() && is_too_little)
            || space.copies > space.capacity / 3
            || space.free < nearly_full(space.capacity);
        self.check(is_needed, || format!("{name} has lost a generation for nothing: {space:?}"));

        self.check(self.apps[name].shape != Shape::Small || is_for_itself, || {
            format!("the small volume {name} has lost a generation for another")
        });

        let stored = self.cards[card].repositories.iter();
        let first_day_copies = stored.filter(|(name, _)| self.is_gone_since_first_day(name));
        let first_day_bytes: u64 = first_day_copies.map(|(_, copy)| copy.bytes()).sum();
        self.check(first_day_bytes <= percent, || {
            format!("{name} has lost a generation beside the copy of a tried app or a CI run")
        });
    }

    fn is_gone_since_first_day(&self, name: &str) -> bool {
        self.was_deleted_on_first_day(name) && !self.state.volumes.contains_key(name)
    }

    /// Returns the space that a repository could give up beyond doubt.
    fn surplus(&self, capacity: u64, name: &str, repository: &StoredRepository) -> u64 {
        if self.is_gone_since_first_day(name) {
            return if repository.bytes() > capacity / 100 { repository.bytes() } else { 0 };
        }
        if self.apps[name].shape == Shape::Shrinking {
            return 0;
        }

        // The daily generation that reaches back two days may be three days old.
        let times = repository.generations.iter().map(|(generation, _)| generation.time);
        let Some(reach) = times.filter(|time| *time <= self.state.now - 3 * DAY).max() else {
            return 0;
        };
        let needed = total(&repository.needed_by(|generation| generation.time >= reach));
        let surplus = repository.bytes().saturating_sub(needed / 8 * 9);
        if surplus > capacity / 100 { surplus } else { 0 }
    }

    fn surplus_on(&self, card: usize) -> u64 {
        let capacity = self.cards[card].capacity;
        let repositories = self.cards[card].repositories.iter();
        repositories.map(|(name, repository)| self.surplus(capacity, name, repository)).sum()
    }

    /// Checks that a card has refused only backups for which no old generations make space.
    pub fn check_refusals(&mut self, card: usize, refused_before: &[String]) {
        let target = self.target_of(card);
        let space = self.cards[card].space();
        let percent = space.capacity / 100;
        let surplus = self.surplus_on(card);
        let promised: u64 = self.waiting_on(card).iter().map(|(_, bytes)| bytes).sum();

        for name in self.refused_on(card).iter().filter(|name| !refused_before.contains(name)) {
            if self.was_deleted_on_first_day(name) {
                continue;
            }
            self.counts.refusals += 1;
            let repository = self.state.record(name).repository(&target);
            let needed = repository.and_then(|it| it.space_request).unwrap().bytes + promised;

            let fits_in_limit = space.copies - surplus + needed + percent < space.capacity / 3;
            let is_small = self.apps[name].shape == Shape::Small;
            let is_within_bounds =
                space.copies <= space.capacity / 3 && space.free >= needed + 12 * percent;
            self.counts.small_refusals += u64::from(is_small && is_within_bounds);
            let freeable = space.free + surplus;
            self.check(!fits_in_limit || freeable < needed + 12 * percent, || {
                format!("{target} has refused {name}, although {needed} bytes fit in {space:?} after {surplus} are freed")
            });
        }
    }

    /// Checks the rules that hold whenever the boards are idle.
    pub fn check_step(&mut self) {
        for card in 0..self.cards.len() {
            self.check_card(card);
        }
        self.check_headline();

        let largest = self.cards.iter().map(|card| card.capacity).max().unwrap_or(0);
        let tolerated = self.counts.written_bytes / 10 + largest;
        self.check(self.counts.wasted_bytes <= tolerated, || {
            "failed backups keep writing to the cards".to_owned()
        });
    }

    fn check_card(&mut self, card: usize) {
        let target = self.target_of(card);
        let space = self.cards[card].space();
        let inherited = &mut self.cards[card].inherited_bytes;
        *inherited = space.copies.min(*inherited);

        let limit = (space.capacity / 3).max(*inherited);
        self.check(space.copies <= limit, || format!("the copies on {target} exceed the limit"));

        // The card of a board that is off cannot be changed.
        let could_give_back = self.state.boards[card].is_up && self.surplus_on(card) > 0;
        self.check(space.copies <= space.capacity / 3 || !could_give_back, || {
            format!("old generations keep {target} above the limit")
        });
        self.check(space.free >= nearly_full(space.capacity) || !could_give_back, || {
            format!("old generations crowd {target}")
        });
    }

    fn check_headline(&mut self) {
        let report = report::report(&self.state);
        let has_board_off = self.state.boards.iter().any(|board| !board.is_up);
        if report.lacks_copies || has_board_off || report.conditions.iter().any(Condition::is_alarm)
        {
            return;
        }

        for name in Vec::from_iter(self.state.volumes.keys().cloned()) {
            let stored =
                [self.target_of(0), BackupTarget::S3].map(|it| self.in_same_place(&it, &name));
            let copied_at = stored.iter().flatten().map(|generation| generation.time).max();
            let due_at = match copied_at {
                Some(time) => time + self.interval(),
                None => self.state.volumes[&name].created_at,
            };
            let repositories = &self.state.record(&name).repositories;
            let failures: Vec<_> = repositories.iter().map(describe).collect();
            self.check(self.state.now <= due_at + GRACE, || {
                format!("all is well, but {name} has no fresh copy: {failures:?}")
            });
        }
    }
}

fn describe(repository: &Repository) -> String {
    let Repository { target, failure, space_request, .. } = repository;
    format!("{target}: {:?}, {space_request:?}", failure.as_ref().map(|failure| failure.kind))
}
