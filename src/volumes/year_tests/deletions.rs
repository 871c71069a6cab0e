//! The deletions in a simulated home: the owner's apps, and the claims of a CI system.

use std::time::Duration;

use super::data::{App, Shape};
use super::home::Home;
use crate::daemon::postponement::{self, Ending, Obstacle, Step};
use crate::model::state::ClaimFacts;
use crate::rules::new_volumes;

/// The time between two looks of the servers at a released volume, in seconds.
const LOOK_INTERVAL: i64 = 120;

/// The time for which a directory may stay after its pods.
const STAY_MAX: Duration = Duration::from_mins(30);

/// The duration of a CI run, in seconds, and the share of a card that it fills.
const RUN_SECONDS: i64 = 25 * 60;
const WORKSPACE_PERCENT: u64 = 1;

impl Home {
    fn step(&self, name: &str, waited: Duration) -> Option<Step> {
        postponement::next_step(&self.state, &self.state.volumes[name], waited)
    }

    /// Deletes a volume's claim, and the volume when the servers allow that.
    pub fn delete_claim(&mut self, name: &str) {
        let claim = self.state.volumes[name].claim.clone();
        let uid = name.to_owned();
        let facts = ClaimFacts { uid, revision: 1, is_deleted: true, ..ClaimFacts::default() };
        self.state.claims.insert(claim.clone(), facts);
        let step = self.step(name, Duration::ZERO);
        self.state.claims.remove(&claim);

        self.counts.deletions += 1;
        let lifetime = self.state.now - self.state.volumes[name].created_at;
        self.apps.get_mut(name).unwrap().lifetime = Some(lifetime);
        if step == Some(Step::Postpone) {
            let volume = self.state.volumes.get_mut(name).unwrap();
            volume.is_postponed = true;
            volume.is_released = true;
            let ending = self.wait_for_last_copy(name);
            self.check_ending(name, ending);
        }
        self.state.volumes.remove(name);

        let Some((mut record, revision)) = self.state.records.remove(name) else { return };
        new_volumes::note_deletion(&self.state, name, &mut record);
        self.state.records.insert(name.to_owned(), (record, revision));
    }

    fn wait_for_last_copy(&mut self, name: &str) -> Option<Ending> {
        let released_at = self.state.now;
        loop {
            self.work_until_idle();
            let waited = Duration::from_secs(self.state.now.abs_diff(released_at));
            if let Some(Step::End(ending)) = self.step(name, waited) {
                return Some(ending);
            } else if waited >= STAY_MAX {
                return None;
            }
            self.state.now += LOOK_INTERVAL;
        }
    }

    fn check_ending(&mut self, name: &str, ending: Option<Ending>) {
        let places = self.cards.iter().map(|card| &card.repositories).chain([&self.disk]);
        let newest = places.filter_map(|place| place.get(name)?.generations.last());
        let has_last_data = newest.into_iter().any(|(_, pieces)| *pieces == self.apps[name].pieces);
        let has_board_off = self.state.boards.iter().any(|board| !board.is_up);
        let is_refused = self.state.record(name).repositories.iter().any(|it| it.failure.is_some());

        let is_justified = match ending {
            Some(Ending::Copied) => has_last_data,
            Some(Ending::Uncopied(Obstacle::Deadline)) => has_board_off || is_refused,
            Some(Ending::Uncopied(Obstacle::NoTarget)) => is_refused,
            Some(_) | None => false,
        };
        self.counts.last_copies += u64::from(ending == Some(Ending::Copied));
        self.check(is_justified, || format!("the wait for the last copy of {name}: {ending:?}"));
    }

    /// Gives a new claim its first copy while it is empty, fills it, and deletes it.
    pub fn run_ci_job(&mut self) {
        let workspace = self.cards[0].capacity / 100 * WORKSPACE_PERCENT;
        let name = self.install_app(App::new(Shape::Workspace, 0));
        self.work_until_idle();

        self.apps.get_mut(&name).unwrap().fill(workspace);
        self.state.now += RUN_SECONDS;
        self.work_until_idle();
        self.delete_claim(&name);
    }
}
