//! What is said between the part that may read K3s' files and the part that owns the data
//! directory.
//!
//! The first is root and understands nothing of datastores: it holds the files open and locked,
//! names them, and sends the bytes that it is asked for. The second is the daemon's user and has
//! every line that reads a foreign format. They speak through two pipes: the quota and the
//! datastore, a line of JSON each, then `send N` and the bytes of file N, as often as wanted.
//! Between questions the second says how it goes (`say TEXT`).
//!
//! # Invariants
//!
//! - While a file is sent, only its sender speaks: the other pipe is not read then, and would
//!   fill up.

use std::io::{self, BufRead, Read, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::ImportProgress;

/// Asks for a file.
const SEND: &str = "send ";
/// Says how it goes.
const SAY: &str = "say ";
/// Sent between two words about it.
const PART_BYTES: u64 = 1 << 20;

/// The database file among an etcd's files.
pub(super) const ETCD_FILE: &str = "db";

/// SQLite's write-ahead log, which it finds by this name.
pub(super) const SQLITE_LOG: &str = "sqlite.db-wal";
/// The index of that log, under a name by which SQLite does not find it.
pub(super) const SQLITE_INDEX: &str = "sqlite.index";

/// Kinds of datastores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DatastoreKind {
    /// kine's table in SQLite: a single server.
    Sqlite,
    /// K3s' embedded etcd.
    Etcd,
    /// A snapshot of it, compressed or not.
    Snapshot,
}

impl DatastoreKind {
    /// For people.
    pub const fn words(self) -> &'static str {
        match self {
            Self::Sqlite => "SQLite datastore",
            Self::Etcd => "embedded etcd",
            Self::Snapshot => "etcd snapshot",
        }
    }
}

/// A datastore, by its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// What it is.
    pub kind: DatastoreKind,
    /// Where it is.
    pub origin: PathBuf,
    /// Whether its owner has chosen it, instead of the one that K3s would go on with.
    pub chosen: bool,
    /// What this server is called.
    pub name: String,
    /// Its files, as they are now.
    pub files: Vec<Offered>,
}

/// One file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offered {
    /// Its name in the datastore.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// Another one after every write.
    pub stamp: String,
}

impl Offer {
    /// Length of all files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

/// Why nothing was imported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRefusal {
    /// What is wrong.
    pub why: String,
    /// What to do.
    pub fix: String,
    /// Whether it may pass by itself.
    pub again: bool,
}

/// The first line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplyHeader {
    /// There is no datastore to import, or the owner wants none.
    Nothing,
    /// There is one that is not imported.
    Refused(ImportRefusal),
    /// An import has set the old datastore aside: what it has made of it counts.
    SetAside,
    /// This one, to import, unless its owner has chosen another one before.
    Import(Offer),
    /// This one, which its owner has named now.
    Named(Offer),
    /// This one, to tell what would come of it.
    Look(Offer),
}

/// Sends files as they are asked for, until the other side says something else, which is returned.
pub(super) fn give(
    word: &ReplyHeader,
    files: &mut [impl Read],
    to: &mut dyn Write,
    from: &mut dyn BufRead,
    tell: &mut dyn FnMut(&str),
) -> io::Result<String> {
    let mut first = serde_json::to_vec(word)?;
    first.push(b'\n');
    unless_gone(to.write_all(&first).and_then(|()| to.flush()))?;
    let offered: &[Offered] = match word {
        ReplyHeader::Import(offer) | ReplyHeader::Named(offer) | ReplyHeader::Look(offer) => {
            &offer.files
        }
        ReplyHeader::Nothing | ReplyHeader::Refused(_) | ReplyHeader::SetAside => &[],
    };
    let mut line = String::new();
    loop {
        line.clear();
        from.read_line(&mut line)?;
        if let Some(text) = line.strip_prefix(SAY) {
            tell(text.trim_end());
            continue;
        }
        let Some(number) = line.trim_end().strip_prefix(SEND) else { return Ok(line) };
        let number = number.parse().ok();
        let Some((file, offered)) =
            number.and_then(|number: usize| files.get_mut(number).zip(offered.get(number)))
        else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("asked {line:?}")));
        };
        unless_gone(send(file, offered.bytes, to, tell))?;
    }
}

fn send(
    file: &mut impl Read,
    bytes: u64,
    to: &mut dyn Write,
    tell: &mut dyn FnMut(&str),
) -> io::Result<()> {
    let mut done = 0;
    while done < bytes {
        let part = PART_BYTES.min(bytes - done);
        if io::copy(&mut file.take(part), to)? != part {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        done += part;
        tell(&ImportProgress::Copying { done, all: bytes }.to_string());
    }
    to.flush()
}

/// Says how it goes.
pub(super) fn say(to: &mut dyn Write, text: &str) -> io::Result<()> {
    writeln!(to, "{SAY}{text}")
}

/// Who reads no more has said why, and that is read next.
fn unless_gone(sent: io::Result<()>) -> io::Result<()> {
    match sent {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        sent => sent,
    }
}

/// The other end.
#[allow(missing_debug_implementations, reason = "two pipes")]
pub struct RootSide<'a> {
    /// What it says.
    pub words: &'a mut dyn BufRead,
    /// What it is asked.
    pub asks: &'a mut dyn Write,
}

impl RootSide<'_> {
    /// Reads the first line.
    pub(super) fn word(&mut self) -> io::Result<ReplyHeader> {
        let mut line = String::new();
        self.words.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Asks for a file, and returns what it is read from.
    pub(super) fn ask(&mut self, number: usize, bytes: u64) -> io::Result<impl Read> {
        writeln!(self.asks, "{SEND}{number}")?;
        self.asks.flush()?;
        Ok((&mut *self.words).take(bytes))
    }
}
