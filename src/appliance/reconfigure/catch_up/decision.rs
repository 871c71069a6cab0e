//! Decides how each difference ends, and which catch-up starts next. It does no I/O.

use super::comparison::DesiredState;
use crate::boards::K3sState;
use crate::boards::differences::{Difference, Lack, Resolution};
use crate::rollout::leader::rules::missed_settings;
use crate::rollout::leader::sequencing;
use crate::rollout::leader::sequencing::TRIAL_ID;
use crate::rollout::record::baseline;
use crate::rollout::record::settled::{Attempt, Subject};
use crate::rollout::{
    CATCH_UP, PassScope, Rollout, RolloutAction, RolloutBoard, RolloutError, RolloutPlan,
    RolloutState, RolloutView,
};

/// A rollout that gives one board what it has missed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatchUp {
    pub board: String,
    pub subject: Subject,
    pub action: RolloutAction,
}

impl CatchUp {
    /// Builds the record that replaces `last`. `id` must be a random number.
    pub fn begin(
        &self,
        last: &Rollout,
        view: &RolloutView,
        id: u64,
    ) -> Result<Rollout, RolloutError> {
        let scope = PassScope::Boards(vec![self.board.clone()]);
        let plan = RolloutPlan::one(CATCH_UP, self.action.clone(), scope);

        let mut rollout = sequencing::begin(Some(last), view, &plan, id)?;
        rollout.limit_to(self.subject, Some(last));
        rollout
            .settled
            .attempts
            .insert(Attempt { board: self.board.clone(), subject: self.subject });
        Ok(rollout)
    }
}

/// Returns the ways in which the responding boards differ from `desired`. `last` is the rollout
/// record, even if that rollout is over.
pub fn differences(
    desired: &DesiredState,
    last: Option<&Rollout>,
    view: &RolloutView,
) -> Vec<Difference> {
    let mut found = Vec::new();

    for board in &view.boards {
        for (lack, possible) in lacks_of(desired, board, last, view) {
            let is_allowed = last.is_some_and(|last| allows_catch_up(last, view, board, &lack));
            let resolution = if last.is_some_and(|last| will_supply(last, &lack)) {
                Resolution::Rollout
            } else if possible == Resolution::CatchUp && !is_allowed {
                Resolution::Command
            } else {
                possible
            };
            found.push(Difference { board: board.name.clone(), lack, resolution });
        }
    }

    found
}

/// Returns what a board lacks, each with the resolution that the boards' files allow.
fn lacks_of(
    desired: &DesiredState,
    board: &RolloutBoard,
    last: Option<&Rollout>,
    view: &RolloutView,
) -> Vec<(Lack, Resolution)> {
    let mut found = Vec::new();
    for lack in desired.lacks_of(board, view) {
        let resolution = if is_hand_edit(board, &lack) {
            Resolution::HandEdit
        } else if desired.is_on_a_server(&lack, view) {
            Resolution::CatchUp
        } else {
            Resolution::Command
        };
        found.push((lack, resolution));
    }

    let settings = missed_settings::compare(&desired.settings, board, last, view);
    for (keys, resolution) in [
        (settings.missed, Resolution::CatchUp),
        (settings.edited, Resolution::HandEdit),
        (settings.without_source, Resolution::Command),
    ] {
        if !keys.is_empty() {
            found.push((Lack::Settings(keys.into_iter().map(str::to_owned).collect()), resolution));
        }
    }
    found
}

/// Returns whether a rollout is running that gives the board what it lacks, or that leads to a
/// catch-up if it has no step for the board.
fn will_supply(rollout: &Rollout, lack: &Lack) -> bool {
    rollout.state == RolloutState::Running && rollout.subjects().contains(&Subject::of_lack(lack))
}

/// Returns whether a catch-up would overwrite a value that the operator has edited on this board.
fn is_hand_edit(board: &RolloutBoard, lack: &Lack) -> bool {
    let Some(edited) = board.settings().and_then(|settings| settings.edited.as_ref()) else {
        return false;
    };

    match lack {
        Lack::Settings(keys) | Lack::RecordedValues(keys) => {
            keys.iter().any(|key| edited.contains(key))
        }
        Lack::TokenInFile | Lack::TokenInK3s => edited.contains(baseline::TOKEN),
        Lack::FetchedFlags(_) | Lack::EncryptionKey | Lack::Encryption => false,
    }
}

fn allows_catch_up(last: &Rollout, view: &RolloutView, board: &RolloutBoard, lack: &Lack) -> bool {
    let subject = Subject::of_lack(lack);
    let attempt = Attempt { board: board.name.clone(), subject };

    // A catch-up could undo an edit by hand that is unknown, as on a server that is starting.
    let mut involved = view.server_settings().chain(board.settings());
    let has_enough_facts =
        subject == Subject::Token || involved.all(|settings| settings.edited.is_some());

    has_enough_facts
        && action_for(lack).is_some()
        && last.settled_subjects(view.history).contains(&subject)
        && !has_unfinished_change(last, subject)
        && !last.settled.attempts.contains(&attempt)
}

fn has_unfinished_change(last: &Rollout, subject: Subject) -> bool {
    last.unfinished().any(|rollout| rollout.subjects().contains(&subject))
}

const fn action_for(lack: &Lack) -> Option<RolloutAction> {
    match lack {
        Lack::Settings(_) => Some(RolloutAction::ApplySettings),
        Lack::RecordedValues(_) => Some(RolloutAction::ApplyFlags),
        Lack::FetchedFlags(_) => Some(RolloutAction::RestartK3s),
        Lack::TokenInFile | Lack::TokenInK3s => Some(RolloutAction::ApplyToken),
        // The encryption skips no server, and a K3s that returns loads the keys by itself. So the
        // operator has cancelled it, or is rotating keys by hand, which a restart would break.
        Lack::EncryptionKey | Lack::Encryption => None,
    }
}

/// Returns the most urgent catch-up that can start now.
pub fn decide(differences: &[Difference], last: &Rollout, view: &RolloutView) -> Option<CatchUp> {
    let mut startable = Vec::new();

    for Difference { board, lack, resolution } in differences {
        let Some(action) = action_for(lack) else { continue };
        let catch_up = CatchUp { board: board.clone(), subject: Subject::of_lack(lack), action };
        if *resolution == Resolution::CatchUp
            && is_good_time(&catch_up, view)
            && catch_up.begin(last, view, TRIAL_ID).is_ok()
        {
            startable.push(catch_up);
        }
    }

    startable.into_iter().min_by_key(|catch_up| catch_up.subject)
}

fn is_good_time(catch_up: &CatchUp, view: &RolloutView) -> bool {
    let Some(state) = view.state(&catch_up.board) else { return false };

    // A new card first completes its start. With an old token, a worker's K3s never does.
    if state.k3s == K3sState::Starting && catch_up.subject != Subject::Token {
        return false;
    }

    // Pods keep running while K3s restarts, so only the loss of the API is a disruption.
    view.may_disrupt() || !is_only_api_server(&catch_up.board, view)
}

fn is_only_api_server(name: &str, view: &RolloutView) -> bool {
    let servers = view.boards.iter().filter(|board| !board.is_worker);
    let names = servers.map(|board| board.name.as_str());
    let is_ready =
        |server: &&str| view.state(server).is_some_and(|state| state.k3s == K3sState::Ready);

    names.filter(is_ready).eq([name])
}

/// Returns the record that allows catch-ups again where a difference has ended, if any has.
pub fn newly_settled(
    differences: &[Difference],
    last: &Rollout,
    view: &RolloutView,
) -> Option<Rollout> {
    if last.is_active() {
        return None;
    }
    let mut next = last.clone();

    let remaining: Vec<_> = differences
        .iter()
        .map(|it| Attempt { board: it.board.clone(), subject: Subject::of_lack(&it.lack) })
        .collect();
    next.settled.attempts.retain(|attempt| remaining.contains(attempt));

    // After a cancellation, a failure or a restore, all boards must be seen to agree.
    if view.boards.iter().all(is_fully_known) {
        let before = last.settled_subjects(view.history);
        let mut subjects = before.clone();
        for subject in Subject::ALL {
            if remaining.iter().all(|it| it.subject != subject)
                && !has_unfinished_change(last, subject)
            {
                subjects.insert(subject);
            }
        }

        if subjects != before {
            next.settled.edits.clear();
            next.settled.history = view.history;
            next.settled.subjects = subjects;
        }
    }

    missed_settings::note_edits(&mut next, view);
    if next == *last { None } else { Some(next) }
}

/// Returns whether a board reports everything that is compared, and no job is changing it.
fn is_fully_known(board: &RolloutBoard) -> bool {
    board.unhealthy_reason().is_none()
        && board.settings().is_some_and(|settings| settings.edited.is_some())
}
