//! Tests of a board whose time server is wrong for some minutes.

use std::sync::Mutex;
use std::time::SystemTime;

use super::*;
use crate::rollout::record::job::RootFacts;
use k3s_server_base::env::{BoxFuture, Clock, host};
use k3s_server_base::testkit::ManualClock;
use k3s_server_cluster::pki::validity::RELEASED;

const YEAR: i64 = 365 * 86_400;
const RIGHT_TIME: i64 = RELEASED + 5 * YEAR;

struct SynchronizedClock(ManualClock);

impl Clock for SynchronizedClock {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wall(&self) -> SystemTime {
        self.0.wall()
    }

    fn is_synchronized(&self) -> Option<bool> {
        Some(true)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(duration)
    }
}

/// A fake root unit, whose K3s issues certificates at each restart.
struct RootUnit {
    clock: Arc<SynchronizedClock>,
    issued_at: Mutex<i64>,
    /// The time of issue according to the last published facts.
    published: Mutex<i64>,
}

impl RootUnit {
    fn set_clock(&self, time: i64) {
        self.clock.0.set_wall(SystemTime::UNIX_EPOCH + Duration::from_secs(time.unsigned_abs()));
    }

    fn restart_k3s(&self) {
        *self.issued_at.lock().unwrap() = certificate_time(self.clock.wall());
    }

    fn has_valid_certificates(&self) -> bool {
        let issued_at = *self.issued_at.lock().unwrap();
        (issued_at..issued_at + YEAR).contains(&certificate_time(self.clock.wall()))
    }
}

impl Mailbox for RootUnit {
    fn state(&self) -> Option<RootState> {
        let start = *self.published.lock().unwrap();
        let facts = RootFacts {
            certificates_start: Some(start),
            certificates_end: Some(start + YEAR),
            ..RootFacts::default()
        };
        Some(RootState { facts, job: None })
    }

    fn order(&self, _order: &JobOrder) -> std::io::Result<()> {
        self.restart_k3s();
        self.request_facts()
    }

    fn request_facts(&self) -> std::io::Result<()> {
        *self.published.lock().unwrap() = *self.issued_at.lock().unwrap();
        Ok(())
    }
}

fn board() -> (Arc<RootUnit>, BoardAgent) {
    let clock = Arc::new(SynchronizedClock(ManualClock::new()));
    let env = Env { clock: Arc::<SynchronizedClock>::clone(&clock), ..host::env() };
    let root =
        Arc::new(RootUnit { clock, issued_at: RIGHT_TIME.into(), published: RIGHT_TIME.into() });
    root.set_clock(RIGHT_TIME);

    let agent = BoardAgent::new(&env, Arc::<RootUnit>::clone(&root), true);
    (root, BoardAgent { runs_k3s: || true, ..agent })
}

fn run_for_a_minute(root: &RootUnit, agent: &mut BoardAgent, k3s: K3sState) {
    for _ in 0..60 {
        root.clock.0.advance(Duration::from_secs(1));
        let state = agent.state(k3s);
        agent.renew_if_urgent("pi-1", &state);
    }
}

#[test]
fn certificates_follow_every_step_of_the_clock_within_a_minute() {
    let (root, mut agent) = board();

    for years in [2, 0, 2, 4, -2, 0] {
        root.set_clock(RIGHT_TIME + years * YEAR);
        run_for_a_minute(&root, &mut agent, K3sState::Ready);
        assert!(root.has_valid_certificates(), "{years} years ahead");
    }
}

#[test]
fn k3s_that_was_starting_when_the_clock_went_back_is_restarted() {
    let (root, mut agent) = board();
    root.set_clock(RIGHT_TIME + YEAR * 3 / 4);
    run_for_a_minute(&root, &mut agent, K3sState::Starting);
    root.restart_k3s();

    root.set_clock(RIGHT_TIME + 60);
    run_for_a_minute(&root, &mut agent, K3sState::Starting);

    assert!(root.has_valid_certificates());
}
