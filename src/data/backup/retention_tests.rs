//! A seeded test of the retention on four servers with cards, disks and a bucket. Servers are
//! switched off, targets fill up, clocks jump, and the data shrinks. The checks use none of the
//! product's functions.

use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::NodeId;
use sha2::{Digest as _, Sha256};

use super::places::{CARDS, DIRECTORY, LargerRetention, ServerBackups};
use super::retention::Deletable;

const SERVERS: usize = 4;
const BUCKET: &str = "s3://bucket/";

/// The largest loss, and one for each doubling of the model's sizes from 2 to 20 MiB.
const LOSSES_KEPT_MAX: usize = 5;

/// A rule that loses backups, which shows that the checks can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    AllServersAreOnePlace,
    ShrinksIgnored,
    OwnRetentionApplies,
}

struct Model {
    random: [u8; 32],
    fault: Option<Fault>,
    servers: Vec<ServerBackups>,
    known: [LargerRetention; SERVERS],
    is_up: [bool; SERVERS],
    /// Whether each server's directory is full, and then whether the bucket is.
    is_full: [bool; SERVERS + 1],
    bucket: Vec<BackupFile>,
}

impl Model {
    fn below(&mut self, limit: u8) -> u8 {
        self.random = Sha256::digest(self.random).into();
        self.random[0] % limit
    }

    fn kind(&self, server: usize) -> &'static str {
        if self.servers[server].retention.contains_key(CARDS) { CARDS } else { DIRECTORY }
    }

    fn back_up(&mut self, serial: u64, bytes: u64) {
        let made = self.below(255).into();
        let file = BackupFile {
            name: format!("s-{serial}"),
            series: "s".into(),
            ours: Some(true),
            serial,
            made,
            bytes,
            ..BackupFile::default()
        };
        for at in 0..SERVERS {
            if self.is_up[at] && !self.is_full[at] && (self.kind(at) != CARDS || self.below(2) == 0)
            {
                self.servers[at].files.push(file.clone());
            }
        }
        self.bucket.extend((!self.is_full[SERVERS]).then_some(file));
    }

    /// Returns the serial and the size of each backup that a server can see in a place.
    fn content(&self, server: usize, place: &str) -> Vec<(u64, u64)> {
        let cards = (0..SERVERS).filter(|at| self.is_up[*at] && self.kind(*at) == CARDS);
        let files: Vec<_> = match place {
            CARDS => cards.flat_map(|at| &self.servers[at].files).collect(),
            DIRECTORY => self.servers[server].files.iter().collect(),
            _ => self.bucket.iter().collect(),
        };
        let mut all: Vec<_> = files.iter().map(|it| (it.serial, it.bytes)).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Returns the serials that a server decides to delete in a place.
    fn decide(&mut self, server: usize, place: &str) -> Vec<u64> {
        let running = (0..SERVERS).filter(|at| self.is_up[*at]);
        let all: Vec<_> = running.map(|at| self.servers[at].clone()).collect();
        let own = &self.servers[server];
        if self.fault != Some(Fault::OwnRetentionApplies) {
            let members: Vec<_> = self.servers.iter().map(|it| it.server).collect();
            self.known[server].update(&own.retention, &all, &members);
        }
        let count = self.known[server].of(place, own.retention[place].try_into().unwrap());
        let (files, counted): (_, Vec<_>) = match (place, self.fault) {
            (BUCKET, _) => (&self.bucket, self.bucket.iter().collect()),
            (_, Some(Fault::AllServersAreOnePlace)) => {
                (&own.files, all.iter().flat_map(|it| &it.files).collect())
            }
            _ => (&own.files, own.place(&all).collect()),
        };
        let deletable = match self.fault == Some(Fault::ShrinksIgnored) && place != CARDS {
            true => Deletable::pruned(files, "s", count),
            false => Deletable::continued(files, counted.into_iter(), "s", count),
        };
        deletable.iter().map(|it| it.file().serial).collect()
    }

    fn prune(&mut self, server: usize, place: &str) -> Result<(), &'static str> {
        let (before, gone) = (self.content(server, place), self.decide(server, place));
        let counts = self.servers.iter().filter_map(|it| it.retention.get(place));
        let count = counts
            .map(|it| if *it == 0 { 1_000 } else { usize::try_from(*it).unwrap() })
            .max()
            .unwrap();
        let newest: Vec<_> = before.iter().rev().take(count).map(|it| it.0).collect();
        let shrunk: Vec<_> =
            before.windows(2).filter(|it| 2 * it[1].1 < it[0].1).map(|it| it[0]).collect();
        let mut protected = shrunk.last().into_iter().chain(shrunk.iter().max_by_key(|it| it.1));
        let has_lost_larger = shrunk.iter().any(|(serial, bytes)| {
            let mut remaining = shrunk.iter().filter(|(other, _)| !gone.contains(other));
            !remaining.any(|(other, other_bytes)| other >= serial && 2 * other_bytes >= *bytes)
        });

        let files =
            if place == BUCKET { &mut self.bucket } else { &mut self.servers[server].files };
        files.retain(|file| !gone.contains(&file.serial));
        if newest.iter().any(|it| gone.contains(it)) {
            Err("one of the newest was deleted")
        } else if protected.any(|it| gone.contains(&it.0)) {
            Err("one before a shrink was deleted")
        } else if has_lost_larger {
            Err("a small loss has displaced a larger one")
        } else if 2 * shrunk.len().min(LOSSES_KEPT_MAX)
            < files.iter().filter(|it| !newest.contains(&it.serial)).count()
        {
            Err("too many are kept")
        } else {
            Ok(())
        }
    }
}

fn run(seed: u8, fault: Option<Fault>) -> Result<(), &'static str> {
    let mut model = Model {
        random: [seed; 32],
        fault,
        servers: Vec::new(),
        known: Default::default(),
        is_up: [true; SERVERS],
        is_full: Default::default(),
        bucket: Vec::new(),
    };
    for id in 1..=SERVERS as u64 {
        let kind = if model.below(3) == 0 { DIRECTORY } else { CARDS };
        let retention = [kind, BUCKET].map(|it| (it.to_owned(), model.below(8).into())).into();
        model.servers.push(ServerBackups {
            server: NodeId::new(id),
            files: Vec::new(),
            available_bytes: u64::MAX,
            retention,
        });
    }
    let mut bytes = 1 << 20;
    for serial in 0..60 {
        model.back_up(serial, bytes + serial);
        for server in 0..SERVERS {
            if model.is_up[server] {
                model.prune(server, model.kind(server))?;
                model.prune(server, BUCKET)?;
            }
        }
        match (model.below(8), usize::from(model.below(20))) {
            (0, any) => model.is_up[any % SERVERS] ^= true,
            (1, any) => model.is_full[any % (SERVERS + 1)] ^= true,
            (2, any) => bytes = (1 + any as u64) << 20,
            _ => {}
        }
    }
    Ok(())
}

#[test]
fn each_place_keeps_its_newest_backups_and_those_before_a_shrink_and_no_others() {
    for seed in 0..40 {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn each_planted_fault_is_detected() {
    for (fault, violation) in [
        (Fault::AllServersAreOnePlace, "one of the newest was deleted"),
        (Fault::OwnRetentionApplies, "one of the newest was deleted"),
        (Fault::ShrinksIgnored, "one before a shrink was deleted"),
    ] {
        assert!((0..40).any(|seed| run(seed, Some(fault)) == Err(violation)), "{fault:?}");
    }
}
