//! The data of the simulated apps, and the repositories that store it.

use std::collections::BTreeMap;

use crate::model::generations::{self, BASE_TAG, ResticSnapshot, StoredGeneration};
use crate::model::records::Generation;

/// The number of pieces of a volume when it is created.
const PIECES: u64 = 24;

/// Pieces of data by their id, each with the space that it takes in a repository.
pub type Pieces = BTreeMap<u64, u64>;

pub fn total(pieces: &Pieces) -> u64 {
    pieces.values().sum()
}

/// A generator of random numbers (SplitMix64).
pub struct Random(pub u64);

impl Random {
    pub const fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }

    pub const fn is_one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub fn index_in<T>(&mut self, values: &[T]) -> usize {
        self.below(values.len() as u64).try_into().unwrap()
    }

    pub fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.index_in(values)]
    }
}

/// The way in which an app changes its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A few megabytes, of which some change.
    Small,
    /// It replaces its oldest files, as a camera does.
    Rotating,
    /// It only adds files, as a photo library does.
    Growing,
    /// It changes parts of a file that compresses well, as a database does.
    Rewritten,
    /// It replaces all of its data between two backups.
    Replaced,
    /// It fills up, and now and then loses most of its data.
    Shrinking,
    /// It is the workspace of one run of a CI system.
    Workspace,
    /// It belongs to an app that the owner tries for some minutes.
    Tried,
}

/// The files of one volume.
pub struct App {
    pub shape: Shape,
    pub pieces: Pieces,
    piece_bytes: u64,
    next_id: u64,
    /// The ids of the generations that its directory descends from.
    pub past: Vec<String>,
    /// The size of its files in its last generation on a card, with the id of that generation.
    pub last_copied: Option<(String, u64)>,
    /// The generation on a card from before its latest loss, with the size of its files.
    pub before_loss: Option<(String, u64)>,
    /// The seconds for which its claim existed, once that is deleted.
    pub lifetime: Option<i64>,
    /// The time of the oldest generation that a check has seen.
    pub first_copied_at: Option<i64>,
}

impl App {
    pub fn new(shape: Shape, bytes: u64) -> Self {
        let mut app = Self {
            shape,
            pieces: Pieces::new(),
            piece_bytes: bytes / PIECES,
            next_id: 0,
            past: Vec::new(),
            last_copied: None,
            before_loss: None,
            lifetime: None,
            first_copied_at: None,
        };
        app.add(PIECES);
        app
    }

    fn add(&mut self, count: u64) {
        for id in self.next_id..self.next_id + count {
            self.pieces.insert(id, self.piece_bytes);
        }
        self.next_id += count;
    }

    fn rewrite(&mut self, count: u64, random: &mut Random) {
        for _ in 0..count {
            let ids: Vec<_> = self.pieces.keys().copied().collect();
            self.pieces.remove(&random.pick(&ids));
            self.add(1);
        }
    }

    /// Replaces its files by new ones of this size.
    pub fn fill(&mut self, bytes: u64) {
        self.pieces.clear();
        self.piece_bytes = bytes / PIECES;
        self.add(PIECES);
    }

    /// Deletes the oldest fifth of its files.
    pub fn delete_a_fifth(&mut self) {
        for _ in 0..self.pieces.len() / 5 {
            self.pieces.pop_first();
        }
    }

    /// Replaces the content of all its files, which keep their size.
    pub fn overwrite(&mut self) {
        let count = std::mem::take(&mut self.pieces).len();
        self.add(count as u64);
    }

    /// Makes the changes between two backups.
    pub fn run(&mut self, random: &mut Random) {
        match self.shape {
            Shape::Small => self.rewrite(1, random),
            Shape::Rotating => {
                self.pieces = self.pieces.split_off(&(self.next_id + 2 - PIECES));
                self.add(2);
            }
            Shape::Growing if random.is_one_in(300) => self.add(PIECES),
            Shape::Growing if random.is_one_in(30) => self.add(1),
            Shape::Rewritten => self.rewrite(1 + random.below(6), random),
            Shape::Replaced => {
                self.pieces.clear();
                self.add(PIECES);
            }
            Shape::Shrinking if random.is_one_in(150) => {
                self.pieces.clear();
                self.add(1);
            }
            Shape::Shrinking if random.is_one_in(5) => self.add(1),
            Shape::Growing | Shape::Shrinking | Shape::Workspace | Shape::Tried => {}
        }
    }

    /// Returns whether its data in a repository shares packs, so that only a rewrite frees it.
    pub fn is_scattered(&self) -> bool {
        matches!(self.shape, Shape::Rewritten | Shape::Small)
    }

    /// Returns the size of its files.
    pub fn file_bytes(&self) -> u64 {
        total(&self.pieces) * if self.shape == Shape::Rewritten { 3 } else { 1 }
    }
}

/// Files that the owner has deleted or overwritten.
pub struct Mistake {
    pub volume: String,
    pub time: i64,
    /// The part of them that had been in the copies for days.
    pub lost: Pieces,
}

/// A restic repository.
#[derive(Clone, Default)]
pub struct StoredRepository {
    pub generations: Vec<(Generation, Pieces)>,
    /// All data, including what no generation needs.
    pub pieces: Pieces,
}

impl StoredRepository {
    pub fn bytes(&self) -> u64 {
        total(&self.pieces)
    }

    /// Returns the pieces that it lacks, or of which pruning has removed a part.
    pub fn missing(&self, pieces: &Pieces) -> Pieces {
        let mut missing = pieces.clone();
        missing.retain(|id, bytes| self.pieces.get(id) != Some(bytes));
        missing
    }

    /// Returns the data that some of its generations need.
    pub fn needed_by(&self, is_chosen: impl Fn(&Generation) -> bool) -> Pieces {
        let chosen = self.generations.iter().filter(|(generation, _)| is_chosen(generation));
        chosen.flat_map(|(_, pieces)| pieces.iter().map(|(id, bytes)| (*id, *bytes))).collect()
    }

    /// Removes unused data as `restic prune` does. Scattered data goes only down to the tolerated
    /// share, and only as far as the packs around it may be rewritten. Returns the rewritten bytes.
    pub fn prune(&mut self, is_scattered: bool, unused_percent: u64, repack_bytes: u64) -> u64 {
        let needed = self.needed_by(|_| true);
        if !is_scattered {
            self.pieces = needed;
            return 0;
        }

        let tolerated = total(&needed) * unused_percent / (100 - unused_percent);
        let excess = (self.bytes() - total(&needed)).saturating_sub(tolerated);
        // Half of each rewritten pack is unused.
        let freed = excess.min(repack_bytes / 2);
        let mut left = freed;
        for (_, bytes) in self.pieces.iter_mut().filter(|(id, _)| !needed.contains_key(id)) {
            let removed = left.min(*bytes);
            *bytes -= removed;
            left -= removed;
        }
        self.pieces.retain(|_, bytes| *bytes > 0);
        freed
    }

    /// Returns the snapshots that restic would list, without their ancestry.
    pub fn snapshots(&self) -> Vec<ResticSnapshot> {
        let mut snapshots = Vec::new();
        for (generation, _) in &self.generations {
            let Generation { number, id, time, bytes, .. } = generation;
            let generation = Generation {
                number: *number,
                id: id.clone(),
                time: *time,
                bytes: *bytes,
                ..Generation::default()
            };
            let changes = format!("c{}", &id[1..]);
            let stored = StoredGeneration { generation, changes, unverified: None };
            snapshots.push(ResticSnapshot { id: id.clone(), tags: vec![BASE_TAG.to_owned()] });
            snapshots.push(ResticSnapshot { tags: stored.tags(), id: stored.changes });
        }
        snapshots
    }

    pub fn listing(&self) -> String {
        let ids = self.generations.iter().map(|(generation, _)| &generation.id);
        let ids: Vec<_> = ids.flat_map(|id| [id.clone(), format!("c{}", &id[1..])]).collect();
        generations::listing(ids.iter().map(String::as_str))
    }
}
