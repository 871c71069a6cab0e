//! The scenarios that run on a K3s cluster, and their measurements.

use std::error::Error;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::api::Write;
use super::servers::{Datastore, Servers, address, sleep_until};
use crate::measures::{Measures, median};
use crate::neighbour::{Neighbour, make_home};

/// The number of writes per second, which go through all servers in turn.
const RATE: u32 = 30;

/// The number of objects in a series.
const OBJECTS: usize = 200;

/// The time for which writes run before a stall, and after it.
const BEFORE: Duration = Duration::from_secs(2);
const AFTER: Duration = Duration::from_secs(6);

/// The time in which a new server fills its log and its ballast, and the measurement after it.
const WARM_UP: Duration = Duration::from_mins(6);
const LONG: Duration = Duration::from_mins(10);

/// The cards that stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cards {
    /// The card of the datastore's leader.
    Leader,
    /// The cards of both followers.
    Two,
    /// The cards of the leader and of one follower.
    LeaderAndOne,
    /// The card of a single server.
    Single,
}

/// A workload, which yields one or more rows of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    Idle,
    Series,
    Steady,
    /// Ten minutes of steady writes, after the log has reached its full size.
    Long,
    /// A stall of this many seconds.
    Pause(Cards, u64),
    /// A neighbour on every card, with or without the settings of the board package.
    Beside(Neighbour, bool),
}

/// The durations of the open-ended scenarios.
#[derive(Clone, Copy, Debug)]
pub struct Lengths {
    pub idle: Duration,
    pub steady: Duration,
}

/// The results of one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Round {
    pub measures: Measures,
    /// An identifier of the programs and durations, so that rounds of different set-ups are not
    /// mixed.
    #[serde(default)]
    pub set_up: String,
    /// The start time and latency in milliseconds of each write, and whether it succeeded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writes: Vec<(u32, u32, bool)>,
}

impl Scenario {
    pub fn name(self) -> String {
        match self {
            Self::Idle => "idle".to_owned(),
            Self::Series => "series".to_owned(),
            Self::Steady => "steady".to_owned(),
            Self::Long => "long".to_owned(),
            Self::Beside(neighbour, false) => format!("beside-{}-stock", neighbour.name()),
            Self::Beside(neighbour, true) => format!("beside-{}-settings", neighbour.name()),
            Self::Pause(Cards::LeaderAndOne, seconds) => format!("pause-leader-and-one-{seconds}s"),
            Self::Pause(cards, seconds) => format!("pause-{cards:?}-{seconds}s").to_lowercase(),
        }
    }

    /// Returns whether the scenario applies to a cluster of this size and datastore.
    pub fn runs_on(self, count: usize, datastore: Datastore) -> bool {
        let servers = if matches!(self, Self::Pause(Cards::Single, _)) { 1 } else { 3 };
        let is_pause = matches!(self, Self::Pause(..));
        count == servers && (is_pause || datastore != Datastore::EtcdWithOurLeases)
    }

    /// Runs the scenario, and leaves the servers ready for the next one.
    pub fn run(self, servers: &mut Servers, lengths: Lengths) -> Result<Round, Box<dyn Error>> {
        let (mut homes, mut speed) = (Vec::new(), None);
        if let Self::Beside(_, has_settings) = self {
            homes = servers.cards.iter().map(make_home).collect::<Result<_, _>>()?;
            servers.board_settings(has_settings)?;
        }
        if self == Self::Long {
            steady(servers, &|at| at < WARM_UP, &[], Duration::ZERO)?;
        }
        let (before, exits, began) = (servers.usage()?, servers.exits, Instant::now());
        let writes = match self {
            Self::Idle => sleep_until(began + lengths.idle).map(|()| Vec::new())?,
            Self::Series => series(servers)?,
            Self::Steady => steady(servers, &|at| at < lengths.steady, &[], Duration::ZERO)?,
            Self::Long => steady(servers, &|at| at < LONG, &[], Duration::ZERO)?,
            Self::Beside(neighbour, _) => {
                let (writes, found) = beside(servers, neighbour, &homes, lengths.steady)?;
                speed = Some(found);
                writes
            }
            Self::Pause(cards, seconds) => {
                let (leader, pause) = (servers.leader()?, Duration::from_secs(seconds));
                let paused = match cards {
                    Cards::Leader | Cards::Single => vec![leader],
                    Cards::Two => vec![(leader + 1) % 3, (leader + 2) % 3],
                    Cards::LeaderAndOne => vec![leader, (leader + 1) % 3],
                };
                steady(servers, &|at| at < BEFORE + pause + AFTER, &paused, pause)?
            }
        };
        let (seconds, after) = (began.elapsed().as_secs_f64(), servers.usage()?);
        if matches!(self, Self::Beside(_, true)) {
            servers.board_settings(false)?;
        }
        servers.until_ready()?;
        let mut measures = of_writes(&writes);
        measures.extend(speed.map(|speed| ("neighbour".to_owned(), speed)));
        let others = [
            ("seconds", seconds),
            ("exits", f64::from(servers.exits - exits)),
            ("card_kb_s", (after.card_bytes - before.card_bytes) / 1e3 / seconds),
            ("cpu_percent", (after.cpu_s - before.cpu_s) * 100.0 / seconds),
            ("rss_mib", after.rss_mib),
        ];
        measures.extend(others.map(|(name, value)| (name.to_owned(), value)));
        if exits < servers.exits {
            // The counters of a K3s process are lost when it exits.
            measures.retain(|name, _| name != "cpu_percent" && name != "rss_mib");
        }
        let point = |(number, write): (u32, &Write)| {
            (number * 1000 / RATE, write.took.as_millis() as u32, write.succeeded)
        };
        Ok(Round { measures, writes: (0..).zip(&writes).map(point).collect(), ..Round::default() })
    }
}

fn series(servers: &Servers) -> Result<Vec<Write>, Box<dyn Error>> {
    let api = servers.api()?;
    let one = |_| sleep_until(Instant::now()).map(|()| api.create(&address(2)));
    (0..OBJECTS).map(one).collect()
}

/// Writes for as long as any neighbour runs. Also returns the neighbours' speed.
fn beside(
    servers: &mut Servers,
    neighbour: Neighbour,
    homes: &[PathBuf],
    length: Duration,
) -> Result<(Vec<Write>, f64), Box<dyn Error>> {
    thread::scope(|scope| {
        let start = |home: &PathBuf| {
            let home = home.clone();
            scope.spawn(move || neighbour.run(&home, length))
        };
        let all: Vec<_> = homes.iter().map(start).collect();
        let any_works = |_| all.iter().any(|one| !one.is_finished());
        let writes = steady(servers, &any_works, &[], Duration::ZERO)?;
        let speeds = all
            .into_iter()
            .map(|one| Ok(one.join().map_err(|_| "the thread of a neighbour panicked")??));
        Ok((writes, median(speeds.collect::<Result<_, Box<dyn Error>>>()?)))
    })
}

/// Writes in an open loop: each write starts on time, however long the earlier ones take.
fn steady(
    servers: &mut Servers,
    should_continue: &dyn Fn(Duration) -> bool,
    paused: &[usize],
    pause: Duration,
) -> Result<Vec<Write>, Box<dyn Error>> {
    let (api, began) = (&servers.api()?, Instant::now());
    thread::scope(|scope| {
        let mut writes = Vec::new();
        let due = |number: u32| Duration::from_secs(1) * number / RATE;
        for number in (0..u32::MAX).take_while(|number| should_continue(due(*number))) {
            sleep_until(began + due(number))?;
            if number == BEFORE.as_secs() as u32 * RATE {
                paused.iter().try_for_each(|at| servers.cards[*at].stall(pause))?;
            }
            servers.supervise()?;
            let address = address(number as usize % servers.cards.len() + 1);
            writes.push(scope.spawn(move || api.create(&address)));
        }
        writes
            .into_iter()
            .map(|write| write.join().map_err(|_| "the thread of a client panicked".into()))
            .collect()
    })
}

/// Summarizes writes. Latencies cover only those that succeeded.
fn of_writes(writes: &[Write]) -> Measures {
    let good = writes.iter().filter(|write| write.succeeded);
    let mut times: Vec<f64> = good.map(|write| write.took.as_secs_f64() * 1e3).collect();
    times.sort_by(f64::total_cmp);
    let mut measures = Measures::from([
        ("writes".to_owned(), writes.len() as f64),
        ("failed".to_owned(), (writes.len() - times.len()) as f64),
    ]);
    for (name, percent) in [("p50_ms", 50), ("p99_ms", 99), ("max_ms", 100)] {
        let rank = (times.len() * percent).div_ceil(100);
        measures.extend(times.get(rank.saturating_sub(1)).map(|time| (name.to_owned(), *time)));
    }
    measures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_writes_do_not_lower_the_latencies() {
        let write = |ms, succeeded| Write { took: Duration::from_secs(ms) / 1000, succeeded };
        let mut writes: Vec<_> = (1..=200).map(|ms| write(ms * 1000, true)).collect();
        writes.extend([write(0, false); 50]);

        let found = of_writes(&writes);

        let figures = ["writes", "failed", "p50_ms", "p99_ms", "max_ms"].map(|name| found[name]);
        assert_eq!(figures, [250.0, 50.0, 100e3, 198e3, 200e3]);
        assert!(!of_writes(&[write(0, false)]).contains_key("p50_ms"));
    }
}
