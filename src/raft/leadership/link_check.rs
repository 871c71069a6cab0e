//! Monitors this server's links to its peers, logs broken links, and makes a leader resign if it is
//! cut off.
//!
//! A follower pings its leader once a second, and reports a failed ping in its response to the
//! leader's probe. The leader adds whether its entries arrive (`delivery`). [`super::links`] makes
//! the decisions.
//!
//! A leader resigns by setting a flag in one probe, and the followers then proceed as if its
//! process had exited (`failover`). openraft's leadership transfer is unsuitable, because it needs
//! a successor with the complete log, and stops the leader's writes whether or not an election
//! follows. A resignation changes nothing unless a quorum of the followers can reach each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::types::NodeId;
use k3s_server_base::{announce, limits};

use super::links::{BrokenLink, Followers, Link, Links, Observed, Resignation};
use crate::change::{PROBE, Roster};
use crate::late_responses::LateResponses;
use crate::storage::free_space::Health;
use crate::transport::{CallError, Method};
use crate::{Member, Node, Role, Status};

/// The minimum time for which a link must fail to count as broken. It is longer than reopening all
/// streams after a network outage takes.
const TIMEOUT_MIN: Duration = Duration::from_secs(4);

/// The time for which a forwarded read or write proves that a follower can reach its leader, even
/// if the follower's ping times out behind such requests.
const FORWARDED: Duration = Duration::from_secs(2);

/// The time within which a leader probes each follower twice.
const PROBED: Duration = Duration::from_secs(2);

/// The maximum interval at which a server without a leader queries the other voters
/// (`quorum_loss`).
const LEADER_SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(4);

/// The time that writes in progress get to finish before a leader resigns.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The time allowed for the followers to elect a new leader.
const ELECTION: Duration = Duration::from_secs(2);

/// The state that a node keeps between link checks.
#[derive(Debug)]
pub(crate) struct LinkCheck {
    decisions: Mutex<(Links, Resignation)>,
    /// The time at which the last probe from a leader arrived.
    probed: Mutex<Option<Instant>>,
    late_pings: LateResponses<()>,
}

impl LinkCheck {
    pub(crate) fn new(leader_silent_max: Duration) -> Self {
        let links = Links::new(TIMEOUT_MIN.max(leader_silent_max));
        Self {
            decisions: Mutex::new((links, Resignation::default())),
            probed: Mutex::default(),
            late_pings: LateResponses::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, (Links, Resignation)> {
        self.decisions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the arrival of a probe from a leader.
    pub(crate) fn note_probe(&self, now: Instant) {
        *self.probed.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
    }

    fn was_probed_lately(&self, now: Instant) -> bool {
        let probed = *self.probed.lock().unwrap_or_else(PoisonError::into_inner);
        probed.is_some_and(|at| now.saturating_duration_since(at) < PROBED)
    }
}

const fn observed(fails: bool) -> Observed {
    if fails { Observed::Fails } else { Observed::Works }
}

impl Node {
    /// Returns the broken links to and from this server.
    pub fn broken_links(&self) -> Vec<BrokenLink> {
        let status = self.status();
        let mut broken = self.link_check().lock().0.broken();
        broken.retain(|one| {
            [one.link.from, one.link.to].iter().all(|id| status.member(*id).is_some())
        });
        broken
    }

    /// Returns whether the last ping to `node` got no response.
    pub(crate) fn fails_to_reach(&self, node: NodeId) -> bool {
        self.link_check().lock().0.fails(Link::calls(self.id(), node))
    }

    /// Returns whether the link to `node` is known to lose entries.
    pub(super) fn loses_entries_to(&self, node: NodeId) -> bool {
        self.link_check().lock().0.is_broken(Link::entries(self.id(), node))
    }

    /// Checks the links of a follower that is in contact with `leader`.
    pub(super) async fn check_links_to(&self, leader: NodeId, status: &Status) {
        let own = self.id();
        let others: Vec<_> = status.members.iter().filter(|member| member.id != own).collect();

        let broken = self.broken_links();
        let mut pings = Vec::new();
        for member in &others {
            let was_broken = broken.iter().any(|it| it.link == Link::calls(own, member.id));
            if member.id == leader || was_broken {
                pings.push(async move { (member.id, self.ping(member).await) });
            }
        }

        // A failure counts only for the leader, because any other server that does not respond may
        // be down.
        let mut observations = BTreeMap::new();
        for (id, responded) in join_all(pings).await {
            if responded || id == leader {
                observations.insert(Link::calls(own, id), observed(!responded));
            }
        }

        // A recent probe from the leader proves that the port is open. Contact alone does not,
        // because a deposed leader may know of its successor only from a response.
        if self.link_check().was_probed_lately(self.env().clock.now()) {
            for member in &others {
                observations.insert(Link::calls(member.id, own), Observed::Works);
            }
        }

        self.note_links(&observations);
    }

    /// Records that the incoming links from `leaders` fail. These nodes lead a quorum, but this
    /// server receives nothing from them.
    pub(super) fn check_links_from(&self, leaders: impl Iterator<Item = NodeId>) {
        let incoming = leaders.map(|leader| (Link::calls(leader, self.id()), Observed::Fails));
        self.note_links(&incoming.collect());
    }

    /// Returns whether a member responds to a ping. A refusal counts as a response, because it
    /// shows that the link works.
    async fn ping(&self, to: &Member) -> bool {
        let call = self.transport().call(to, Method::Ping, Bytes::new(), limits::PEER_TIMEOUT);
        let response = Box::pin(async move {
            match call.await {
                Ok(_) | Err(CallError::Refused(_)) => Ok(()),
                Err(error) => Err(error),
            }
        });
        self.link_check().late_pings.wait_for(to.id, PROBE, response).await == Some(Ok(()))
    }

    /// Checks the leader's links, using the responses to its latest probe.
    pub(super) fn check_links_of_leader(&self, roster: &Roster, alive: &BTreeMap<NodeId, Health>) {
        let own = self.id();
        let matched = self.matched();
        // While the leader's card is stalled, entries cannot be read and resent, so a missing
        // acknowledgement does not indicate a broken link.
        let card_is_responsive = self.health().stalled < limits::CARD_SLOW;

        let mut observations = BTreeMap::new();
        for id in roster.members.iter().map(|member| member.id).filter(|id| *id != own) {
            let Some(health) = alive.get(&id) else {
                if self.follower_activity().was_active_within(id, LEADER_SEARCH_INTERVAL_MAX) {
                    observations.insert(Link::calls(own, id), Observed::Fails);
                }
                continue;
            };

            observations.insert(Link::calls(own, id), Observed::Works);
            let is_locked_out =
                health.misses_leader && !self.follower_activity().was_active_within(id, FORWARDED);
            observations.insert(Link::calls(id, own), observed(is_locked_out));

            let lacks_entries = matched.get(&id).is_none_or(|matched| *matched < roster.last_index);
            if card_is_responsive {
                let entries = match self.deliveries().unacknowledged_for(id) {
                    Some(duration) if lacks_entries => Observed::Unacknowledged(duration),
                    Some(_) | None => Observed::Works,
                };
                observations.insert(Link::entries(own, id), entries);
            }
        }
        self.note_links(&observations);
    }

    fn note_links(&self, observations: &BTreeMap<Link, Observed>) {
        let changes = self.link_check().lock().0.update(self.env().clock.now(), observations);
        let status = self.status();
        let other = |link: &Link| if link.from == self.id() { link.to } else { link.from };
        for link in changes.broken {
            announce!(
                EventId::LinkBroken,
                fix: link.fix(),
                { fields::PEER } = %status.name_of(other(&link)),
                "{}",
                link.describe(&status)
            );
        }
        for link in changes.recovered {
            let from = status.name_of(link.from);
            let to = status.name_of(link.to);
            tracing::info!("the link from {from} to {to} works again");
        }
    }

    /// Resigns if broken links leave this leader without a quorum. Returns whether a resignation
    /// was attempted.
    pub(super) async fn resign_if_cut_off(
        &self,
        roster: &Roster,
        alive: &BTreeMap<NodeId, Health>,
    ) -> bool {
        let own = self.id();
        let voters = roster.voters();
        let responding: BTreeSet<NodeId> =
            voters.iter().copied().filter(|id| *id != own && alive.contains_key(id)).collect();
        let those = |wanted: &dyn Fn(NodeId) -> bool| -> BTreeSet<NodeId> {
            responding.iter().copied().filter(|id| wanted(*id)).collect()
        };
        let is_due = {
            let (links, resignation) = &mut *self.link_check().lock();
            let cut_off = those(&|id| {
                links.is_broken(Link::calls(id, own)) || links.is_broken(Link::entries(own, id))
            });
            let needing_snapshot = those(&|id| self.deliveries().needs_snapshot(id));
            let followers =
                Followers { voters: voters.len(), responding, cut_off, needing_snapshot };
            resignation.is_due(self.env().clock.now(), &followers)
        };
        if is_due && self.resign(roster).await {
            announce!(
                EventId::LinkBroken,
                "gave up leadership, because the links to a quorum of the servers are broken"
            );
        }
        is_due
    }

    /// Requests that the followers elect a new leader, and returns whether this node was deposed.
    async fn resign(&self, roster: &Roster) -> bool {
        // Block new writes. The followers compare their logs, so no entry may reach only some of
        // them during the election.
        let mut closing = std::pin::pin!(self.proposal_lock().write());
        let _closed = tokio::time::timeout(DRAIN_TIMEOUT, &mut closing).await;
        self.announce_resignation(roster).await;
        let mut status = self.watch_status();
        let deposed = status.wait_for(|status| status.role != Role::Leader);
        matches!(tokio::time::timeout(ELECTION, deposed).await, Ok(Ok(_)))
    }
}
