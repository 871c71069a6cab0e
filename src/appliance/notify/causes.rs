//! Decides which conditions follow from another, so that one cause gives one notification.

use crate::conditions::{Condition, Kind, OF_A_LOST_BOARD};

/// Each cause, and the conditions that it raises on the same board.
const EFFECTS: [(Kind, &[Kind]); 7] = [
    (Kind::ServerAway, OF_A_LOST_BOARD),
    (Kind::WorkerAway, OF_A_LOST_BOARD),
    (Kind::K3sStateDamaged, OF_A_FAILED_K3S),
    (Kind::K3sNotReady, OF_A_FAILED_K3S),
    (Kind::K3sRestarting, OF_A_FAILED_K3S),
    (Kind::RolloutStopped, &[Kind::SettingsOutdated, Kind::SettingsDiffer]),
    (Kind::NodeNotReady, &[Kind::PodsWaiting, Kind::AppNotReturned]),
];

const OF_A_FAILED_K3S: &[Kind] = &[
    Kind::K3sNotReady,
    Kind::K3sRestarting,
    Kind::NodeNotReady,
    Kind::PodsWaiting,
    Kind::AppNotReturned,
];

/// The conditions that one cause raises on several boards, and that one fix ends on all. Boards on
/// one weak power supply notice it minutes apart, each under its own load.
const SHARED: [Kind; 3] = [Kind::AddressUnusable, Kind::VolumeDirectoryMissing, Kind::UnderVoltage];

/// The time within which all boards detect a shared cause.
const SHARED_WITHIN_SECONDS: u64 = 600;

/// Returns whether a notification about `cause` makes one about `effect` unnecessary.
pub(super) fn explains(cause: &Condition, effect: &Condition) -> bool {
    if cause.id == effect.id {
        return cause.board != effect.board
            && SHARED.iter().any(|kind| cause.is(*kind))
            && cause.remedy.lines().next() == effect.remedy.lines().next()
            && cause.since.abs_diff(effect.since) <= SHARED_WITHIN_SECONDS;
    }
    let mut effects = EFFECTS.iter().filter(|(kind, _)| cause.is(*kind)).flat_map(|(_, all)| *all);
    cause.board == effect.board && effects.any(|kind| effect.is(*kind))
}

/// Returns whether an effect may still be expected after its cause has ended. K3s and its Node have
/// their own grace periods after a boot, so a warning about them is a new fault.
pub(super) fn outlasts_its_cause(effect: &Condition) -> bool {
    let is_of_k3s = effect.is(Kind::K3sNotReady) || effect.is(Kind::NodeNotReady);
    !effect.is_alarm() || !(is_of_k3s || effect.is_independent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::Severity::Warning;
    use crate::conditions::examples::condition;

    #[test]
    fn weak_supply_covers_the_boards_that_notice_it_within_ten_minutes() {
        let weak = |board, since| condition(Kind::UnderVoltage, Some(board), Warning, since);
        assert!(explains(&weak("pi-1", 0), &weak("w-1", 600)));
        assert!(!explains(&weak("pi-1", 0), &weak("w-1", 601)));
    }

    #[test]
    fn stopped_rollout_hides_no_fault_of_pods() {
        let stop = condition(Kind::RolloutStopped, None, Warning, 1000);
        assert!(!explains(&stop, &condition(Kind::PodsNotStarting, Some("pi-2"), Warning, 1000)));
    }
}
