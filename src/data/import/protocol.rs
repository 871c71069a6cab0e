//! The protocol between the root process, which can read K3s' files, and the unprivileged process,
//! which owns the data directory.
//!
//! The root process parses no datastore: it keeps the files open and locked, lists them, and sends
//! the bytes that are requested. The unprivileged process runs as the daemon's user and contains
//! all code that parses foreign formats.
//!
//! They communicate over two pipes. Root first sends the settings and the description of the
//! datastore, as one line of JSON each. The child then sends `send N` as often as it needs, and
//! root responds with the bytes of file N. Between requests, the child reports its progress with
//! `say TEXT`.
//!
//! # Invariants
//!
//! - While a file is being sent, only the sender writes. The other pipe is not read during that
//!   time, and would fill up.

use std::io::{self, BufRead, Read, Write};

use serde::{Deserialize, Serialize};

use super::pace::ReportPace;
use crate::conversion::ConversionProgress;
use crate::conversion::description::{ImportRefusal, SourceDescription, SourceFileInfo};
use k3s_server_base::env::host;

/// The prefix of a request for a file.
const SEND: &str = "send ";
/// The prefix of a progress report.
const PROGRESS_PREFIX: &str = "say ";
/// The number of bytes sent between two progress reports.
const PART_BYTES: u64 = 1 << 20;

/// The part of the configuration that the child needs. It is sent over the pipe, because other
/// users can read a process's arguments.
#[derive(Serialize, Deserialize)]
pub(super) struct ChildSettings {
    /// The server's storage quota in bytes, if it has one.
    pub(super) quota: Option<u64>,
    /// The tokens that may decrypt a backup.
    pub(super) tokens: Vec<String>,
}

/// The root process's message that says what it found and what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ReplyHeader {
    /// There is no datastore to import, or the operator wants an empty cluster.
    Nothing,
    /// There is a datastore, but it cannot be imported.
    Refused(ImportRefusal),
    /// An earlier import already renamed the old etcd, so its result should be used.
    EtcdMoved,
    /// Import this datastore, unless the operator named another one earlier.
    Import(SourceDescription),
    /// Import this datastore, which the operator has just named.
    Named(SourceDescription),
    /// Perform a dry run with this datastore.
    #[serde(rename = "look")]
    DryRun(SourceDescription),
}

/// Runs the root side of the protocol: sends the header, and then serves file requests. Returns the
/// first line that is neither a request nor a progress report.
pub(super) fn serve_files(
    word: &ReplyHeader,
    files: &mut [impl Read],
    to: &mut dyn Write,
    from: &mut dyn BufRead,
    report: &mut dyn FnMut(&str),
) -> io::Result<String> {
    let mut first = serde_json::to_vec(word)?;
    first.push(b'\n');
    unless_gone(to.write_all(&first).and_then(|()| to.flush()))?;
    let offered: &[SourceFileInfo] = match word {
        ReplyHeader::Import(offer) | ReplyHeader::Named(offer) | ReplyHeader::DryRun(offer) => {
            &offer.files
        }
        ReplyHeader::Nothing | ReplyHeader::Refused(_) | ReplyHeader::EtcdMoved => &[],
    };
    let clock = host::env().clock;
    let mut pace = ReportPace::default();
    let mut line = String::new();
    loop {
        line.clear();
        from.read_line(&mut line)?;
        if let Some(text) = line.strip_prefix(PROGRESS_PREFIX) {
            report(text.trim_end());
            continue;
        }
        let Some(number) = line.trim_end().strip_prefix(SEND) else { return Ok(line) };
        let number = number.parse().ok();
        let Some((file, offered)) =
            number.and_then(|number: usize| files.get_mut(number).zip(offered.get(number)))
        else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("invalid file request {line:?}"),
            ));
        };
        unless_gone(send(file, offered.bytes, to, &mut |progress| {
            if pace.admits(progress, clock.now()) {
                report(&progress.to_string());
            }
        }))?;
    }
}

fn send(
    file: &mut impl Read,
    bytes: u64,
    to: &mut dyn Write,
    report: &mut dyn FnMut(ConversionProgress),
) -> io::Result<()> {
    let mut done = 0;
    while done < bytes {
        let part = PART_BYTES.min(bytes - done);
        if io::copy(&mut file.take(part), to)? != part {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        done += part;
        report(ConversionProgress::Copying { done, all: bytes });
    }
    to.flush()
}

/// Sends a progress report.
pub(super) fn send_progress(to: &mut dyn Write, text: &str) -> io::Result<()> {
    writeln!(to, "{PROGRESS_PREFIX}{text}")
}

/// Ignores a broken pipe. A child that stopped reading has written its error, which is read next.
fn unless_gone(sent: io::Result<()>) -> io::Result<()> {
    match sent {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        sent => sent,
    }
}

/// The unprivileged process's connection to the root process.
pub(super) struct RootSide<'a> {
    /// The pipe from the root process.
    pub(super) words: &'a mut dyn BufRead,
    /// The pipe to the root process.
    pub(super) request_pipe: &'a mut dyn Write,
}

impl RootSide<'_> {
    /// Reads the root process's header.
    pub(super) fn word(&mut self) -> io::Result<ReplyHeader> {
        let mut line = String::new();
        self.words.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Requests file `number`, and returns a reader for its content.
    pub(super) fn request_file(&mut self, number: usize, bytes: u64) -> io::Result<impl Read> {
        writeln!(self.request_pipe, "{SEND}{number}")?;
        self.request_pipe.flush()?;
        Ok((&mut *self.words).take(bytes))
    }
}
