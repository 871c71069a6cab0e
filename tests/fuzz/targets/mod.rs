//! The fuzz targets, which cover all code that parses bytes from another program. `fuzz/` includes
//! this module with `#[path]`.
//!
//! A target accepts any bytes, and panics only if the code under test breaks one of its guarantees.
//! Where a checksum would reject every mutation, the first byte of the input selects whether the
//! target recomputes the checksums first, so that the code behind the checksum is tested too.

mod bolt;
mod config;
mod flags;
mod identity;
mod join;
mod memory;
mod objects;
mod pki;
pub mod requests;
mod snapshot;
mod token;
mod wal;
mod wal_tools;

/// A fuzz target.
pub struct Target {
    /// The name of the target, and of its directory in `fuzz/corpus`.
    pub name: &'static str,
    /// The number of inputs that `cargo test` tries, chosen to take at most about a second.
    pub inputs: usize,
    /// A function that generates valid inputs, so that they always match the current format.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Byte strings of the format, which the mutator inserts.
    pub dictionary: &'static [&'static [u8]],
    /// The function that tests one input.
    pub run: fn(&[u8]),
}

/// All fuzz targets.
pub const ALL: &[Target] = &[
    Target {
        name: "bolt",
        inputs: 20_000,
        seeds: bolt::seeds,
        dictionary: &[b"key", b"meta", &[0xed, 0xda, 0x0c, 0xed]],
        run: bolt::run,
    },
    Target {
        name: "command",
        inputs: 100_000,
        seeds: requests::command_seeds,
        dictionary: &[&[1, 1, 0], &[1, 3, 0], &[1, 3, 1]],
        run: requests::run_command,
    },
    Target {
        name: "config",
        inputs: 1_000,
        seeds: config::seeds,
        dictionary: config::DICTIONARY,
        run: config::run,
    },
    Target {
        name: "flags",
        inputs: 20_000,
        seeds: flags::seeds,
        dictionary: &[&[2, 0, 0, 0], &[1, 1], &[4, 10, 43, 0, 0, 16]],
        run: flags::run,
    },
    Target {
        name: "identity",
        inputs: 50_000,
        seeds: identity::seeds,
        dictionary: identity::DICTIONARY,
        run: identity::run,
    },
    Target {
        name: "join",
        inputs: 2_000,
        seeds: join::seeds,
        dictionary: join::DICTIONARY,
        run: join::run,
    },
    Target {
        name: "objects_json",
        inputs: 4_000,
        seeds: objects::json_seeds,
        dictionary: objects::JSON_DICTIONARY,
        run: objects::run_json,
    },
    Target {
        name: "objects_protobuf",
        inputs: 1_500,
        seeds: objects::protobuf_seeds,
        dictionary: objects::PROTOBUF_DICTIONARY,
        run: objects::run_protobuf,
    },
    Target {
        name: "pki",
        inputs: 3_000,
        seeds: pki::seeds,
        dictionary: pki::DICTIONARY,
        run: pki::run,
    },
    Target {
        name: "records",
        inputs: 3_000,
        seeds: objects::record_seeds,
        dictionary: objects::JSON_DICTIONARY,
        run: objects::run_records,
    },
    Target {
        name: "releases",
        inputs: 1_000,
        seeds: objects::release_seeds,
        dictionary: objects::JSON_DICTIONARY,
        run: objects::run_release,
    },
    Target {
        name: "requests",
        inputs: 600,
        seeds: requests::session_seeds,
        dictionary: &[b"a", b"b", b"\0", &[0x40, 0x01], &[0x08, 0x07], &[0x1a, 0x00]],
        run: requests::run_session,
    },
    Target {
        name: "snapshot",
        inputs: 600,
        seeds: snapshot::seeds,
        dictionary: &[b"head", b"format", b"membership", b"alarm"],
        run: snapshot::run,
    },
    Target {
        name: "token",
        inputs: 50_000,
        seeds: token::seeds,
        dictionary: token::DICTIONARY,
        run: token::run,
    },
    Target {
        name: "wal",
        inputs: 600,
        seeds: wal::seeds,
        dictionary: wal::DICTIONARY,
        run: wal::run,
    },
    Target {
        name: "wal_frame",
        inputs: 50_000,
        seeds: wal::frame_seeds,
        dictionary: wal::DICTIONARY,
        run: wal::run_frame,
    },
    Target {
        name: "wal_tools",
        inputs: 30,
        seeds: wal_tools::seeds,
        dictionary: wal::DICTIONARY,
        run: wal_tools::run,
    },
];

/// A cursor that reads numbers and byte strings from an input. Past the end, it returns zeros and
/// empty slices.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn byte(&mut self) -> u8 {
        self.piece(1).first().copied().unwrap_or(0)
    }

    fn u16(&mut self) -> usize {
        usize::from(self.byte()) | usize::from(self.byte()) << 8
    }

    /// Takes `length` bytes, or all remaining bytes if there are fewer.
    fn piece(&mut self, length: usize) -> &'a [u8] {
        let (piece, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        piece
    }

    const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Appends a byte string with a 16-bit length prefix, in the form that [`Input`] reads.
fn put_piece(out: &mut Vec<u8>, piece: &[u8]) {
    out.extend(u16::try_from(piece.len()).expect("the length fits into 16 bits").to_le_bytes());
    out.extend_from_slice(piece);
}
