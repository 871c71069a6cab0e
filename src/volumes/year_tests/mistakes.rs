//! The owner's mistakes in a simulated home, and the check that each can be undone for two days.

use super::data::{App, Mistake, Pieces, Shape};
use super::home::{DAY, Home};
use crate::rules::report;
use k3s_server_appliance::conditions::Condition;

/// The time for which a mistake must be undoable, in seconds.
const UNDOABLE_FOR: i64 = 2 * DAY;

/// The age from which a file is in a daily generation of two days ago, in seconds.
const SETTLED_AFTER: i64 = 4 * DAY;

impl Home {
    /// Returns the time and the content of each stored generation of a volume.
    fn stored_generations(&self, name: &str) -> Vec<(i64, &Pieces)> {
        let places = self.cards.iter().map(|card| &card.repositories).chain([&self.disk]);
        let generations = places.filter_map(|it| it.get(name)).flat_map(|it| &it.generations);
        generations.map(|(generation, pieces)| (generation.time, pieces)).collect()
    }

    /// Deletes a fifth of a volume's files, as with an album, or overwrites all of them in place.
    pub fn make_mistake(&mut self) {
        let names = Vec::from_iter(self.state.volumes.keys().cloned());
        let volume = names[self.random.index_in(&names)].clone();

        let app = self.apps.get_mut(&volume).unwrap();
        let mut lost = app.pieces.clone();
        if app.shape == Shape::Growing {
            app.delete_a_fifth();
        } else {
            app.overwrite();
        }
        lost.retain(|id, _| !app.pieces.contains_key(id));

        let time = self.state.now;
        let mut recent = self.stored_generations(&volume);
        // The retention thins out the early copies of a volume's first day.
        let is_older_than_a_day = recent.iter().any(|(copied_at, _)| time - copied_at >= DAY);
        recent.retain(|(copied_at, _)| time - copied_at < SETTLED_AFTER);
        lost.retain(|id, _| recent.iter().all(|(_, pieces)| pieces.contains_key(id)));
        if recent.is_empty() {
            lost.clear();
        }

        if is_older_than_a_day {
            self.counts.mistakes += 1;
            self.mistakes.push(Mistake { volume, time, lost });
        }
    }

    /// Installs an app that downloads up to a fifth of a card, and deletes it minutes later.
    pub fn try_app(&mut self) {
        let bytes = self.cards[0].capacity / 100 * self.random.pick(&[1, 3, 10, 22]);
        let name = self.install_app(App::new(Shape::Tried, 0));
        self.work_until_idle();

        self.apps.get_mut(&name).unwrap().fill(bytes);
        self.state.now += 15 * 60;
        self.work_until_idle();
        self.delete_claim(&name);
    }

    /// Returns whether a generation from before a mistake has the files that it has cost.
    fn can_undo(&self, mistake: &Mistake) -> bool {
        let has_all = |pieces: &Pieces| mistake.lost.keys().all(|id| pieces.contains_key(id));
        let mut stored = self.stored_generations(&mistake.volume).into_iter();
        stored.any(|(copied_at, pieces)| copied_at <= mistake.time && has_all(pieces))
    }

    /// Checks that each volume could undo a mistake of two days ago, whether or not one was made.
    fn check_reach(&mut self, warns: bool) {
        let now = self.state.now;
        for name in Vec::from_iter(self.state.volumes.keys().cloned()) {
            let oldest = self.stored_generations(&name).iter().map(|(time, _)| *time).min();
            let app = self.apps.get_mut(&name).unwrap();
            app.first_copied_at = app.first_copied_at.or(oldest);

            // The first daily generation may be a day later than the first copy.
            let is_old_enough =
                app.first_copied_at.is_some_and(|it| now - it >= UNDOABLE_FOR + DAY);
            if is_old_enough && oldest.is_none_or(|time| now - time < UNDOABLE_FOR) {
                self.counts.short_reaches += 1;
                self.counts.unreported += u64::from(!warns);
                self.check(false, || format!("{name} cannot go back two days"));
            }
        }
    }

    /// Checks that a generation has the files of each recent mistake, or that `status` warns.
    pub fn check_mistakes(&mut self) {
        let warns = report::report(&self.state).conditions.iter().any(Condition::is_alarm);
        self.counts.steps += 1;
        self.counts.steps_with_warning += u64::from(warns);
        self.check_reach(warns);

        for mistake in std::mem::take(&mut self.mistakes) {
            // The owner may forget the copies of a deleted claim.
            let is_deleted = !self.state.volumes.contains_key(&mistake.volume);
            if is_deleted || self.state.now - mistake.time >= UNDOABLE_FOR {
                continue;
            }
            if self.can_undo(&mistake) {
                self.mistakes.push(mistake);
                continue;
            }

            self.counts.lasting_mistakes += 1;
            self.counts.unreported += u64::from(!warns);
            self.check(warns, || {
                format!("a mistake in {} cannot be undone, and nothing warns", mistake.volume)
            });
        }
    }
}
