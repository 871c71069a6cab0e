//! Advises on a risk that the defaults leave: an image that gets no updates.

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::RolloutBoard;
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;

const DAYS_WITHOUT_UPDATE_MAX: i64 = 60;

/// Returns the notice about the boards that have had no update for a long time.
pub(crate) fn overdue_updates(boards: &[RolloutBoard], now: i64) -> Option<Finding> {
    let mut names = Vec::new();
    for board in boards {
        let updated_at = board.state.as_ref().and_then(|state| state.probe.image_updated_at);
        if updated_at.is_some_and(|time| time <= now - DAYS_WITHOUT_UPDATE_MAX * 86_400) {
            names.push(one_line(&board.name));
        }
    }
    if names.is_empty() {
        return None;
    }

    let sentence = format!(
        "No update has been installed on {} for at least {DAYS_WITHOUT_UPDATE_MAX} days",
        names.join(", ")
    );
    let fix = "run `k3s-server upgrade`; `auto-upgrade: \"Sun 03:00 Europe/Berlin\"` in your file, with \
         your time zone, does that every week";
    let kind = Kind::UpdatesOverdue;
    let silence =
        format!("or add `{}` to the list `silence-notices` in your file, and apply it", kind.id());
    let fix = fix_steps::numbered([fix, &silence]);
    Some(Finding::new(kind, sentence, &fix).with(Severity::Notice))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn updates_are_overdue_after_60_days_and_only_on_the_image() {
        const NOW: i64 = 1_800_000_000;
        for (age_in_days, is_overdue) in
            [(None, false), (Some(-400), false), (Some(59), false), (Some(60), true)]
        {
            let report =
                json!({ "image_updated_at": age_in_days.map(|days: i64| NOW - days * 86_400) });
            let board = RolloutBoard {
                state: serde_json::from_value(report).unwrap(),
                ..RolloutBoard::default()
            };

            assert_eq!(overdue_updates(&[board], NOW).is_some(), is_overdue, "{age_in_days:?}");
        }
    }
}
