//! Remembers for a day that an upgrade has left out tests, so that the operator is notified.
//!
//! The record of a rollout has no time, and a server forgets its notifications when it restarts. So
//! only an upgrade that this process has seen unfinished counts.

use std::time::{Duration, Instant};

use super::plan::{Rollout, RolloutState};
use super::view::UncheckedUpgrade;

const SHOWN_FOR: Duration = Duration::from_hours(24);

/// The time that the notification gets, if a later upgrade has left out nothing.
const SHOWN_FOR_MIN: Duration = Duration::from_mins(2);

#[derive(Default)]
pub(crate) struct UncheckedWatch {
    /// The id of the rollout that was active at the last observation.
    active: Option<u64>,
    /// The latest such upgrade, and the time at which it ended or stopped.
    latest: Option<(UncheckedUpgrade, Instant)>,
    /// Whether a later upgrade is done, and has left out nothing.
    is_outdated: bool,
}

impl UncheckedWatch {
    /// Observes the stored rollout, and returns the upgrade to report.
    pub(crate) fn observe(
        &mut self,
        record: Option<&Rollout>,
        now: Instant,
    ) -> Option<UncheckedUpgrade> {
        // The next rollout may have replaced the observed one already.
        let previous = record.and_then(|it| it.backlog.previous.as_deref());
        let observed = record.into_iter().chain(previous).find(|it| Some(it.id) == self.active);
        if let Some(rollout) = observed.filter(|it| it.is_upgrade() && !it.is_active()) {
            if rollout.has_omitted_checks() {
                let name = rollout.name.clone();
                let notes = rollout.unchecked_notes();
                self.latest = Some((UncheckedUpgrade { name, notes }, now));
                self.is_outdated = false;
            } else if rollout.state == RolloutState::Done {
                self.is_outdated = true;
            }
        }
        self.active = record.filter(|it| it.is_active()).map(|it| it.id);

        let shown_for = if self.is_outdated { SHOWN_FOR_MIN } else { SHOWN_FOR };
        self.latest.take_if(|(_, ended)| now >= *ended + shown_for);
        self.latest.as_ref().map(|(upgrade, _)| upgrade.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::record::action::RolloutAction;
    use crate::rollout::record::check::OmittedTest;
    use crate::rollout::record::plan::PlannedStep;
    use crate::rollout::record::upgrade::Upgrade;

    const UPDATES: RolloutAction = RolloutAction::Upgrade(Upgrade::Updates);

    /// Returns a rollout that has left out a test, while it runs and when it is done.
    fn running_and_done(action: RolloutAction, is_postponed: bool) -> [Rollout; 2] {
        let test = OmittedTest { phrase: "DNS".to_owned(), is_postponed };
        let running = Rollout {
            steps: vec![PlannedStep { board: "pi-1".to_owned(), action }],
            omitted_tests: ["pi-1", "pi-2"].map(|it| (it.to_owned(), [test.clone()].into())).into(),
            ..Rollout::default()
        };
        [running.clone(), Rollout { state: RolloutState::Done, ..running }]
    }

    #[test]
    fn upgrade_is_reported_from_its_end_for_a_day_but_not_again_after_a_restart() {
        let [running, done] = running_and_done(UPDATES, false);
        let now = Instant::now();
        let mut watch = UncheckedWatch::default();

        assert_eq!(watch.observe(Some(&running), now), None);
        let reported = watch.observe(Some(&done), now).unwrap();
        assert_eq!(reported.notes, ["Not checked on pi-1, pi-2: DNS."]);
        assert_eq!(watch.observe(Some(&done), now + SHOWN_FOR / 2), Some(reported));
        assert_eq!(watch.observe(Some(&done), now + SHOWN_FOR), None);

        assert_eq!(UncheckedWatch::default().observe(Some(&done), now), None);
    }

    #[test]
    fn later_upgrade_with_every_test_ends_the_report() {
        let now = Instant::now();
        let mut watch = UncheckedWatch::default();
        for rollout in running_and_done(UPDATES, false) {
            watch.observe(Some(&rollout), now);
        }

        let [running, done] =
            running_and_done(UPDATES, false).map(|it| Rollout { omitted_tests: [].into(), ..it });
        assert!(watch.observe(Some(&running), now + SHOWN_FOR_MIN).is_some());
        assert_eq!(watch.observe(Some(&done), now + SHOWN_FOR_MIN), None);
    }

    #[test]
    fn reboot_or_a_test_that_runs_later_is_not_reported() {
        for (action, is_postponed) in [(RolloutAction::Reboot, false), (UPDATES, true)] {
            let mut watch = UncheckedWatch::default();
            for rollout in running_and_done(action, is_postponed) {
                assert_eq!(watch.observe(Some(&rollout), Instant::now()), None);
            }
        }
    }
}
