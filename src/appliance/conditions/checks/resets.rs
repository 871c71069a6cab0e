//! Builds the conditions that follow from a restore, a reset or a resync.

use std::time::{Duration, SystemTime};

use super::local_checks::FREE_SPACE_REMEDY;
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::io_checks::SlowFacts;
use crate::conditions::sections::MissingServers;
use crate::conditions::tracker::Finding;
use k3s_server_base::events::EventId;
use k3s_server_base::formatting::{one_line, size, to_the_minute, unix};
use k3s_server_base::proto::node::{Order, Reset};
use k3s_server_base::{fix_steps, versions};
use k3s_server_cluster::split_brain::incompatible::IncompatibleServer;
use k3s_server_cluster::split_brain::orders;
use k3s_server_cluster::split_brain::splits::{self, Split};
use k3s_server_cluster::split_brain::waiting::WaitingPeer;
use k3s_server_cluster::start_check::LackOfSpace;

/// The time for which a past restore or quarantine is shown.
const PAST_EVENT_SHOWN_FOR: Duration = Duration::from_hours(24);

pub(crate) fn split(splits: &[Split]) -> Option<Finding> {
    let sentence = splits::describe(splits)?;
    let fix = EventId::SplitCluster.fix().unwrap_or_default();
    Some(Finding::new(Kind::SplitCluster, one_line(&sentence), fix).with(Severity::Critical))
}

/// Reports the servers that run with the data from before a reset, and with a release that keeps
/// `resolve-split` from reaching them. `own` has the new data.
pub(crate) fn split_with_other_release(
    servers: &[IncompatibleServer],
    own: &str,
) -> Option<Finding> {
    let reason = &servers.first()?.reason;
    let names: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
    let sentence = format!(
        "Split brain: the data from before the restore or reset is still in use on {}, with an \
         incompatible release ({reason})",
        names.join(", ")
    );
    let fix = fix_steps::numbered([
        versions::INCOMPATIBLE_FIX.to_owned(),
        format!("to keep the new data, run `k3s-server resolve-split --keep-local` on {own}"),
    ]);
    Some(Finding::new(Kind::SplitCluster, one_line(&sentence), &fix).with(Severity::Critical))
}

/// Corrects the findings about servers that send no reports because they hold an order.
pub(crate) fn explain_orders(found: &mut [Finding], waiting: &[WaitingPeer], own: &str) {
    let members = waiting.iter().filter(|peer| peer.is_on_same_side);
    let members = members.map(|peer| one_line(&peer.name)).collect::<Vec<_>>().join(", ");
    let finish_or_cancel = format!(
        "to finish the restore or `resolve-split`, start the server that has the new data, which \
         `k3s-server status` on {members} names; to cancel it, delete the file `{}` in the data \
         directory on {members}, and restart k3s-server there",
        orders::FILE
    );

    for finding in found {
        let peer = waiting.iter().find(|peer| finding.board == Some(one_line(&peer.name)));
        if finding.kind == Kind::ServerAway
            && let Some(peer) = peer
        {
            let name = one_line(&peer.name);
            finding.sentence = format!(
                "{name} is running, but does not serve: it holds an order from a restore or from \
                 `resolve-split`, and waits for the new data"
            );
            finding.remedy = if peer.is_on_same_side {
                finish_or_cancel.clone()
            } else {
                format!(
                    "to give {name} the data of {own} instead, run `k3s-server resolve-split \
                     --keep-local` on {own}"
                )
            };
        } else if finding.kind == Kind::NoQuorum && !members.is_empty() {
            finding.sentence += &format!("; an order to replace the data has stopped {members}");
            finding.remedy.clone_from(&finish_or_cancel);
        }
    }
}

/// Returns the condition of a server that holds an order and cannot find the new data.
pub(crate) fn ordered(order: &Order, own: &str) -> Finding {
    let names = one_line(&orders::sources(order));
    let sentence = format!("{own} was ordered to take the data of {names}, and waits for it");
    let fix = format!(
        "start k3s-server on {names}; to keep the data of {own} instead, delete the file `{}` in \
         its data directory, and restart k3s-server there",
        orders::FILE
    );
    Finding::new(Kind::NoQuorum, sentence, &fix).with(Severity::Critical)
}

/// Reports a server with the data from before a reset. `own` has the new data.
pub(crate) fn missed(MissingServers { name, .. }: &MissingServers, own: &str) -> Finding {
    let fix = format!(
        "wait if {name} was online during the restore, because it is then resyncing\n\
         or switch it on, then run `k3s-server resolve-split --keep-local` on {own}, which has the \
         new data\n\
         or, if {name} is gone for good, run `k3s-server member remove {name}` on {own}"
    );
    let sentence = format!("{name} has not rejoined since the restore or reset");
    Finding::new(Kind::ServerAway, sentence, &fix).on(name)
}

pub(crate) fn insufficient_space(name: &str, LackOfSpace { needed, free }: LackOfSpace) -> Finding {
    let needed = size(needed);
    let free = size(free);
    let sentence = format!(
        "{name} cannot join: the cluster's data needs {needed}, and its card has {free} free"
    );
    Finding::new(Kind::CardFull, sentence, FREE_SPACE_REMEDY).with(Severity::Critical).on(name)
}

pub(crate) fn restored(facts: &SlowFacts, wall: i64) -> Option<Finding> {
    let Reset { name, at_millis, .. } = facts.last_reset.as_ref().filter(|one| one.restored)?;
    let at = i64::try_from(at_millis / 1_000)
        .ok()
        .filter(|at| at.abs_diff(wall) < PAST_EVENT_SHOWN_FOR.as_secs())?;
    let sentence = format!("A backup was restored on {} at {}", one_line(name), to_the_minute(at));
    let fix = "no action is needed if this was intended; `k3s-server quarantine list` on a server \
         shows the data from before the restore";
    Some(Finding::new(Kind::Restored, sentence, fix).with(Severity::Notice))
}

/// Returns the notice about recently quarantined data, unless the notice about a restore covers it.
pub(crate) fn data_quarantined(name: &str, facts: &SlowFacts, now: SystemTime) -> Option<Finding> {
    let (directory, since) = facts.last_resync.as_ref()?;
    let is_recent = now.duration_since(*since).unwrap_or_default() < PAST_EVENT_SHOWN_FOR;
    if !is_recent || restored(facts, unix(now)).is_some() {
        return None;
    }
    let sentence =
        format!("{name} moved its data to {} and resynced from the leader", one_line(directory));
    let fix = "no action is needed unless writes are missing: `only-here.txt` in that directory lists \
         the writes that the cluster does not have";
    Some(Finding::new(Kind::DataSetAside, sentence, fix).with(Severity::Notice).on(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::silence::UNREACHABLE;
    use crate::conditions::HealthOverview;
    use crate::conditions::examples::{board, condition};
    use crate::conditions::sections::ConditionsSection;

    #[test]
    fn split_that_one_reachable_server_reports_is_shown_once_on_every_server() {
        let cluster = vec![condition(Kind::SplitCluster, None, Severity::Critical, 7)];
        let sees_split = ConditionsSection { cluster, ..ConditionsSection::default() };
        let shown = |boards: &[_]| {
            let conditions = HealthOverview::of(boards).conditions;
            conditions.iter().filter(|one| one.is(Kind::SplitCluster)).count()
        };
        let mut boards = [board(1), board(2), board(3).with(&sees_split)];
        assert_eq!(shown(&boards), 1);
        boards[2].silent_for = UNREACHABLE;
        assert_eq!(shown(&boards), 0);
        assert_eq!(shown(&[board(1).with(&sees_split), board(2).with(&sees_split)]), 1);
    }
}
