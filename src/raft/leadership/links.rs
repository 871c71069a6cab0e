//! Decides which links between running servers are broken, and whether the leader should resign
//! because of them.
//!
//! Raft detects a link that delivers nothing. It never detects two faults that let heartbeats
//! through: a link that loses only large packets (a wrong MTU), and a link that accepts connections
//! in only one direction (a firewall).
//!
//! This module does no I/O. `link_check` passes its observations to [`Links`] about once a second,
//! and consults [`Resignation`] on the leader.
//!
//! # Invariants
//!
//! - A link counts as broken only after it has failed every check for the whole timeout, while the
//!   server at its other end was known to be running. An outage of a server or of the whole network
//!   therefore marks no link as broken.
//! - The speed of a card never affects the decision.
//! - A leader resigns only if the other voters form a quorum without it. Its log may be the
//!   longest, in which case it votes for none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use k3s_server_base::types::NodeId;

use crate::Status;
use crate::quorum::majority;

/// The time for which a broken link is still reported after it can no longer be observed. A leader
/// that has resigned sends no entries.
const SHOWN_FOR: Duration = Duration::from_mins(10);

/// The minimum and maximum backoff between resignations that led to no election. Each resignation
/// briefly blocks the leader's clients.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_mins(1);

/// The way in which a link between two servers fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkFault {
    /// Calls get no response, while calls in the opposite direction succeed.
    OneWay,
    /// Entries do not arrive, while heartbeats do.
    LosesEntries,
}

/// One direction of the connection between two servers, together with a kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The server that sends the requests.
    pub from: NodeId,
    /// The server that should receive the requests.
    pub to: NodeId,
    pub fault: LinkFault,
}

impl Link {
    pub(super) const fn calls(from: NodeId, to: NodeId) -> Self {
        Self { from, to, fault: LinkFault::OneWay }
    }

    pub(super) const fn entries(from: NodeId, to: NodeId) -> Self {
        Self { from, to, fault: LinkFault::LosesEntries }
    }

    /// Describes the fault, using the names and addresses in `status`.
    pub fn describe(&self, status: &Status) -> String {
        let from = status.name_of(self.from);
        let to = status.name_of(self.to);
        let url = status.member(self.to).and_then(|member| member.peer_urls.first());
        let address = url.map(|url| format!(" ({})", url.trim_start_matches("https://")));
        let address = address.unwrap_or_default();
        match self.fault {
            LinkFault::OneWay => {
                format!("{from} does not reach {to}{address}, although {to} reaches {from}")
            }
            LinkFault::LosesEntries => {
                format!("entries from {from} do not reach {to}{address}, although heartbeats do")
            }
        }
    }

    /// Returns the fix to suggest to the operator.
    pub const fn fix(&self) -> &'static str {
        match self.fault {
            // One large report that is lost also blocks the calls behind it.
            LinkFault::OneWay => {
                "allow TCP port 2380 in the firewall of each server, compare the MTU in `ip link` \
                 on both, and check with `ip route get ADDRESS` that neither reaches the other \
                 through a VPN, as after `tailscale up --accept-routes`"
            }
            LinkFault::LosesEntries => {
                "the receiving board is overloaded, or large packets are lost: check `uptime` there, \
                 compare the MTU in `ip link` on both servers, and try `ping -M do -s 1472` between \
                 them"
            }
        }
    }
}

/// A link that is broken, or that was broken when it could last be observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokenLink {
    pub link: Link,
    /// `None` if the latest check found the link broken. Otherwise the time at which it was last
    /// found broken; it has not been seen to work since.
    pub last_seen: Option<Instant>,
}

/// The result of one check of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Observed {
    Works,
    Fails,
    /// Nothing has been acknowledged for this long. A short time is normal.
    Unacknowledged(Duration),
}

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    /// The start of the current run of failed checks.
    failing_since: Option<Instant>,
    /// The time of the last check that found the link broken.
    broken_at: Option<Instant>,
    is_broken: bool,
}

/// The changes that a check found, for logging.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LinkChanges {
    pub(super) broken: Vec<Link>,
    pub(super) recovered: Vec<Link>,
}

/// The known state of a server's links to its peers.
#[derive(Debug)]
pub(super) struct Links {
    timeout: Duration,
    records: BTreeMap<Link, Record>,
}

impl Links {
    pub(super) const fn new(timeout: Duration) -> Self {
        Self { timeout, records: BTreeMap::new() }
    }

    /// Records the results of one check, and returns the links that have broken or recovered. A
    /// link that is missing from `observed` could not be observed.
    pub(super) fn update(
        &mut self,
        now: Instant,
        observed: &BTreeMap<Link, Observed>,
    ) -> LinkChanges {
        let mut changes = LinkChanges::default();
        for (link, observed) in observed {
            let at_most = match observed {
                Observed::Works => {
                    let record = self.records.remove(link);
                    changes
                        .recovered
                        .extend(record.and_then(|record| record.broken_at).map(|_| *link));
                    continue;
                }
                Observed::Fails => Duration::MAX,
                Observed::Unacknowledged(time) => *time,
            };
            let record = self.records.entry(*link).or_default();
            let failing = now.saturating_duration_since(*record.failing_since.get_or_insert(now));
            record.is_broken = self.timeout <= failing.min(at_most);
            if record.is_broken && record.broken_at.replace(now).is_none() {
                changes.broken.push(*link);
            }
        }
        self.records.retain(|link, record| {
            record.broken_at.take_if(|at| SHOWN_FOR < now.saturating_duration_since(*at));
            if !observed.contains_key(link) {
                (record.failing_since, record.is_broken) = (None, false);
            }
            record.failing_since.is_some() || record.broken_at.is_some()
        });
        changes
    }

    /// Returns whether the link failed the latest check, even if it does not count as broken yet.
    pub(super) fn fails(&self, link: Link) -> bool {
        self.records.get(&link).is_some_and(|record| record.failing_since.is_some())
    }

    pub(super) fn is_broken(&self, link: Link) -> bool {
        self.records.get(&link).is_some_and(|record| record.is_broken)
    }

    /// Returns the broken links to report.
    pub(super) fn broken(&self) -> Vec<BrokenLink> {
        let shown = |(link, record): (&Link, &Record)| {
            let at = record.broken_at?;
            Some(BrokenLink { link: *link, last_seen: (!record.is_broken).then_some(at) })
        };
        self.records.iter().filter_map(shown).collect()
    }
}

/// The state of the other voters, as their leader sees it.
#[derive(Clone, Debug, Default)]
pub(super) struct Followers {
    /// The number of voters, including the leader.
    pub(super) voters: usize,
    /// The followers that respond.
    pub(super) responding: BTreeSet<NodeId>,
    /// The followers that respond but have a broken link to or from the leader.
    pub(super) cut_off: BTreeSet<NodeId>,
    /// The followers that are waiting for a snapshot, which a broken link can lose just like
    /// entries.
    pub(super) needing_snapshot: BTreeSet<NodeId>,
}

impl Followers {
    fn need_another_leader(&self) -> bool {
        let is_served =
            |id: &&NodeId| !self.cut_off.contains(id) && !self.needing_snapshot.contains(id);
        let served = self.responding.iter().filter(is_served).count();
        let quorum = majority(self.voters);
        !self.cut_off.is_empty() && served + 1 < quorum && quorum <= self.responding.len()
    }
}

/// Decides when a leader resigns because of broken links.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Resignation {
    /// The time of the last resignation, and the backoff that follows it.
    tried: Option<(Instant, Duration)>,
}

impl Resignation {
    /// Returns whether the leader should resign now, and if so records the attempt.
    pub(super) fn is_due(&mut self, now: Instant, followers: &Followers) -> bool {
        if !followers.need_another_leader() {
            self.tried = None;
            return false;
        }
        let backoff = match self.tried {
            Some((at, backoff)) if now < at + backoff => return false,
            Some((_, backoff)) => RETRY_MAX.min(backoff * 2),
            None => RETRY_MIN,
        };
        self.tried = Some((now, backoff));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(4);
    const LINK: Link = Link::entries(NodeId::new(1), NodeId::new(2));

    /// Runs one check per character, a second apart: `x` fails, `o` works, `.` is not observed, and
    /// a digit is unacknowledged for that many seconds. The result has `B` where the link breaks,
    /// `b` where it stays broken, `s` where it is only still reported, and `M` where it recovers.
    fn run_checks(observed: &str) -> String {
        let (mut links, start) = (Links::new(TIMEOUT), Instant::now());
        let update = |(second, sign): (u64, char)| {
            let observed = match (sign, sign.to_digit(10)) {
                (_, Some(age)) => Some(Observed::Unacknowledged(Duration::from_secs(age.into()))),
                ('x', _) => Some(Observed::Fails),
                ('o', _) => Some(Observed::Works),
                _ => None,
            };
            let observed = observed.map(|observed| (LINK, observed)).into_iter().collect();
            let changes = links.update(start + Duration::from_secs(second), &observed);
            match links.broken().first() {
                _ if changes.broken == [LINK] => 'B',
                _ if changes.recovered == [LINK] => 'M',
                Some(BrokenLink { last_seen: None, .. }) => 'b',
                Some(_) => 's',
                None => '-',
            }
        };
        (0..).zip(observed.chars()).map(update).collect()
    }

    #[test]
    fn link_is_broken_when_it_fails_every_check_for_the_whole_timeout() {
        for (what, observed, expected) in [
            ("a firewall comes and goes", "oxxxxxxoo", "-----BbM-"),
            ("it works in between", "xxxxoxxxx", "---------"),
            ("the other server is silent in between", "xxx.xxxx", "--------"),
            ("a busy link always has a pending request", "0101201012", "----------"),
            ("entries are lost", "012345", "----Bb"),
            ("a server is back, and its stream is not yet", "...999o", "-------"),
            ("the leader has resigned", "01234..", "----Bss"),
        ] {
            assert_eq!(run_checks(observed), expected, "{what}");
        }
    }

    #[test]
    fn link_that_cannot_be_observed_is_forgotten_after_a_while() {
        let unobserved = ".".repeat(usize::try_from(SHOWN_FOR.as_secs()).unwrap() + 1);
        assert!(run_checks(&format!("xxxxx{unobserved}")).ends_with("ss-"));
    }

    fn followers(voters: usize, responding: &[u64], cut_off: &[u64], empty: &[u64]) -> Followers {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId::new).collect();
        let (responding, cut_off, needing_snapshot) = (ids(responding), ids(cut_off), ids(empty));
        Followers { voters, responding, cut_off, needing_snapshot }
    }

    #[test]
    fn leader_resigns_when_it_serves_no_quorum_and_the_followers_form_one() {
        for (what, followers, expected) in [
            ("no link is broken", followers(3, &[2, 3], &[], &[]), false),
            ("one link of two", followers(3, &[2, 3], &[2], &[]), false),
            ("both links", followers(3, &[2, 3], &[2, 3], &[]), true),
            ("the other follower is down", followers(3, &[2], &[2], &[]), false),
            ("the other follower needs a snapshot", followers(3, &[2, 3], &[2], &[3]), true),
            ("snapshots alone", followers(3, &[2, 3], &[], &[2, 3]), false),
            ("two servers", followers(2, &[2], &[2], &[]), false),
            ("two links of four", followers(5, &[2, 3, 4, 5], &[2, 3], &[]), false),
            ("and one is off", followers(5, &[2, 3, 4], &[2, 3], &[]), true),
        ] {
            assert_eq!(
                Resignation::default().is_due(Instant::now(), &followers),
                expected,
                "{what}"
            );
        }
    }

    #[test]
    fn unsuccessful_resignation_is_retried_with_exponential_backoff() {
        let (mut resignation, start) = (Resignation::default(), Instant::now());
        let cut_off = followers(3, &[2, 3], &[2, 3], &[]);
        let is_due =
            |second: &u64| resignation.is_due(start + Duration::from_secs(*second), &cut_off);
        assert_eq!((0..200).filter(is_due).collect::<Vec<_>>(), [0, 2, 6, 14, 30, 62, 122, 182]);
    }
}
