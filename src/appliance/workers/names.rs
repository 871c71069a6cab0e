//! Decides whether a board may take the name of a registered worker.
//!
//! The new SD card of a worker and a second board with a copied configuration send the same
//! request. They differ in whether the registered worker still runs, so a server observes that
//! first.
//!
//! # Invariants
//!
//! - A board that has once run beside the registered worker never takes its name. Otherwise it
//!   would do so at that worker's next reboot.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::boards::{ReportSection, silence};

/// The time for which the registered worker is observed. Within it, a report from before the claim
/// expires, and a running kubelet renews its lease.
const OBSERVATION: Duration = silence::WORKER_UNRESPONSIVE.saturating_add(Duration::from_secs(5));

/// The time after a server's start within which workers return from the same power cut.
pub(super) const BOOT_TIME: Duration = Duration::from_mins(1);

/// The time after which an observation starts again.
const CLAIM_LIFETIME: Duration = Duration::from_mins(10);

/// The time for which a refusal is reported. It spans several repetitions of the claim.
const REFUSAL_SECONDS: u64 = 45;

/// A board's claim to a worker's name.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NameClaim {
    /// A random number that identifies the claiming process.
    pub(super) id: u64,
    /// Whether a server has refused this name to this board before.
    pub(super) was_refused: bool,
}

/// The activity of the registered worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct HolderActivity {
    /// Whether any server has a recent report.
    pub(super) is_reporting: bool,
    /// The revision of its kubelet's lease, unless that kubelet runs on the claiming board.
    pub(super) lease_revision: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameDecision {
    Grant,
    Wait,
    Refuse,
}

/// One server's observations of the workers' names.
#[derive(Debug)]
pub(super) struct WorkerNames {
    grants_from: Instant,
    /// The start of each observation and the lease's revision at that time, by name and claim.
    claims: BTreeMap<(String, u64), (Instant, Option<i64>)>,
    boots: BTreeMap<String, ReportedBoots>,
}

/// The boot ids in the reports under one name.
#[derive(Debug, Default)]
struct ReportedBoots {
    current: String,
    previous: Option<String>,
    /// The boot of a second board.
    of_clone: Option<String>,
}

impl WorkerNames {
    pub(super) const fn new(grants_from: Instant) -> Self {
        Self { grants_from, claims: BTreeMap::new(), boots: BTreeMap::new() }
    }

    /// Decides on a claim to a registered name. The board repeats its claim every few seconds.
    pub(super) fn decide(
        &mut self,
        name: &str,
        claim: NameClaim,
        holder: HolderActivity,
        now: Instant,
    ) -> NameDecision {
        if claim.was_refused {
            return NameDecision::Refuse;
        }
        self.claims.retain(|_, (began, _)| now < *began + CLAIM_LIFETIME);
        let entry = self.claims.entry((name.to_owned(), claim.id));
        let (began, first_revision) = *entry.or_insert((now, holder.lease_revision));
        if now < began + OBSERVATION {
            NameDecision::Wait
        } else if holder.is_reporting || first_revision < holder.lease_revision {
            self.claims.remove(&(name.to_owned(), claim.id));
            NameDecision::Refuse
        } else if now < self.grants_from {
            NameDecision::Wait
        } else {
            self.claims.retain(|(claimed, _), _| claimed != name);
            self.boots.remove(name);
            NameDecision::Grant
        }
    }

    /// Returns whether a report comes from a clone of a running worker's SD card, which has the
    /// same key. A boot that has ended sends no more reports, so one that does reveals the second
    /// board.
    pub(super) fn is_clone(&mut self, name: &str, boot: &str, is_holder_reporting: bool) -> bool {
        let boots = self.boots.entry(name.to_owned()).or_default();
        if boots.of_clone.as_deref() == Some(boot) && is_holder_reporting {
            return true;
        }
        if boots.current != boot {
            let replaced = Some(std::mem::replace(&mut boots.current, boot.to_owned()));
            if boots.previous.take().as_deref() == Some(boot) {
                boots.of_clone = replaced;
            } else {
                boots.of_clone = None;
                boots.previous = replaced;
            }
        }
        false
    }
}

/// A board that a server has refused, because it has the name of another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedWorker {
    pub address: Option<IpAddr>,
    /// The time of the latest refusal on the server's clock, in Unix seconds.
    pub at: i64,
    /// Whether the name is that of a server.
    #[serde(default)]
    pub is_name_of_server: bool,
}

impl RefusedWorker {
    /// Returns whether the board still repeats its claim.
    pub const fn is_current(&self, wall: i64) -> bool {
        self.at.abs_diff(wall) < REFUSAL_SECONDS
    }
}

/// The report section with the refused boards, by the name that they claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedWorkers(pub BTreeMap<String, RefusedWorker>);

impl ReportSection for RefusedWorkers {
    const NAME: &'static str = "refused-workers";
}

/// The end of the refusal if a server has the name. The worker chooses its advice by these words.
pub(super) const HOLDER_IS_SERVER: &str = "a server";

/// Returns the advice for a board that was refused the name `name`.
pub fn name_taken_fix(name: &str, is_name_of_server: bool) -> String {
    if is_name_of_server {
        return format!(
            "if the server {name} has become this worker, run `k3s-server member remove {name}` on \
             another server; or set another `node-name` on the refused board, and reboot it"
        );
    }
    format!(
        "set another `node-name` in /etc/k3s/config.yaml on the refused board, and reboot it. If it \
         is to replace the worker {name}, switch that worker off, and run `k3s-server rollout \
         forget {name}` on a server"
    )
}

#[cfg(test)]
mod tests {
    use super::NameDecision::{Grant, Refuse, Wait};
    use super::*;

    #[test]
    fn name_is_granted_only_after_its_holder_was_observed_to_be_off() {
        // Each step has the second since the server's start, `is_reporting` and the lease.
        for (what, was_refused, steps) in [
            ("dead card", false, [(100, false, 7, Wait), (120, false, 7, Grant)]),
            ("card that has just died", false, [(100, true, 7, Wait), (120, false, 7, Grant)]),
            ("running worker", false, [(100, true, 7, Wait), (120, true, 7, Refuse)]),
            ("only its kubelet runs", false, [(100, false, 7, Wait), (120, false, 8, Refuse)]),
            ("all boards boot", false, [(0, false, 7, Wait), (59, false, 7, Wait)]),
            ("holder reboots", true, [(100, false, 7, Refuse), (500, false, 7, Refuse)]),
        ] {
            let start = Instant::now();
            let mut names = WorkerNames::new(start + BOOT_TIME);
            for (second, is_reporting, revision, expected) in steps {
                let holder = HolderActivity { is_reporting, lease_revision: Some(revision) };
                let now = start + Duration::from_secs(second);
                let claim = NameClaim { id: 1, was_refused };
                assert_eq!(names.decide("w", claim, holder, now), expected, "{what}");
            }
        }
    }

    #[test]
    fn alternating_boots_reveal_a_clone_and_reboots_do_not() {
        let mut names = WorkerNames::new(Instant::now());
        let found = ["a", "b", "c", "b", "c", "b", "c"].map(|boot| names.is_clone("w", boot, true));
        assert_eq!(found, [false, false, false, false, true, false, true]);
        assert!(!names.is_clone("w", "c", false), "the original is off");
        assert!(!names.is_clone("w", "c", true));
    }
}
