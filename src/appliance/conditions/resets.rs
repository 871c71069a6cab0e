//! Decides what a restore, a reset or a resync has left for the owner to know.

use std::time::{Duration, SystemTime};

use k3s_server_base::events::EventId;
use k3s_server_base::proto::node::Reset;
use k3s_server_cluster::start_check::LackOfSpace;
use k3s_server_cluster::start_check::splits::Split;

use super::condition::{Kind, Severity};
use super::formatting::{one_line, size, to_the_minute, unix};
use super::io_checks::SlowFacts;
use super::sections::MissingServers;
use super::tracker::Finding;

/// For so long what has happened is shown.
const NEWS: Duration = Duration::from_hours(24);

/// What to do about a card without room.
pub(super) const ROOM_REMEDY: &str = "free space on that card: `k3s-server aside list` there shows old data that \
    `k3s-server aside delete` removes, `k3s crictl rmi --prune` deletes unused images, and \
    `du -xh -d 3 /var` shows what takes the rest";

pub(super) fn split(splits: &[Split]) -> Option<Finding> {
    let mut names: Vec<&str> =
        splits.iter().flat_map(|one| &one.side.names).map(|name| &**name).collect();
    names.sort_unstable();
    names.dedup();
    let (words, names) = (&splits.first()?.words, names.join(", "));
    let sentence =
        format!("Two clusters go on where there was one: {words}. The other side is {names}");
    let remedy = EventId::SplitCluster.remedy().unwrap_or_default();
    Some(Finding::new(Kind::SplitCluster, one_line(&sentence), remedy).with(Severity::Critical))
}

pub(super) fn missed(MissingServers { name, .. }: &MissingServers) -> Finding {
    let remedy = format!(
        "switch {name} on, where `k3s-server status` says what it waits for; if it is gone for good, run \
         `k3s-server member remove {name}`"
    );
    let sentence = format!("{name} has not joined again since the restore or reset");
    Finding::new(Kind::ServerAway, sentence, &remedy).on(name)
}

pub(super) fn no_room(name: &str, LackOfSpace { needed, free }: LackOfSpace) -> Finding {
    let (needed, free) = (size(needed), size(free));
    let sentence = format!(
        "{name} cannot join: the cluster's data needs {needed}, and its card has {free} free"
    );
    Finding::new(Kind::CardFull, sentence, ROOM_REMEDY).with(Severity::Critical).on(name)
}

pub(super) fn restored(facts: &SlowFacts, wall: i64) -> Option<Finding> {
    let Reset { name, at_millis, .. } = facts.last_reset.as_ref().filter(|one| one.restored)?;
    let at =
        i64::try_from(at_millis / 1_000).ok().filter(|at| at.abs_diff(wall) < NEWS.as_secs())?;
    let sentence = format!("A backup was restored on {} at {}", one_line(name), to_the_minute(at));
    let remedy = "nothing, if you have ordered it; `k3s-server aside list` on a server shows the data before it";
    Some(Finding::new(Kind::Restored, sentence, remedy).with(Severity::Notice))
}

/// One that has followed a restore is told with that.
pub(super) fn set_aside(name: &str, facts: &SlowFacts, now: SystemTime) -> Option<Finding> {
    let last = facts.aside.iter().rfind(|one| one.is_quarantine() && one.age(now) < NEWS);
    let last = last.filter(|_| restored(facts, unix(now)).is_none())?;
    let sentence = format!(
        "{name} has set its data aside in {}, and has got the others'",
        one_line(&last.name)
    );
    let remedy = "nothing, unless writes are missing: `only-here.txt` in that directory lists those that only it has";
    Some(Finding::new(Kind::DataSetAside, sentence, remedy).with(Severity::Notice).on(name))
}
