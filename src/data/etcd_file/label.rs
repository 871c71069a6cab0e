//! Determines which cluster made a backup file, without reading all of it.
//!
//! The name proves nothing, because K3s and other clusters use the same names. The proof is the
//! cluster id inside the file ([`origin`]). Our writer puts the relevant small buckets after the
//! keys, so reading the first and last pages is enough, both on a disk and in S3.
//!
//! # Format
//!
//! A backup that a server writes to a file has two more rows in that bucket: `serial` (8 bytes,
//! big-endian) and `server`. A zip archive repeats them in its comment, as `k3s-server backup
//! CLUSTER SERIAL SERVER` with decimal numbers. An archive without this comment is decompressed in
//! memory, one piece at a time.

use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::sync::Arc;

use flate2::read::DeflateDecoder;
use k3s_server_base::env::DiskFile;
use k3s_server_base::types::ClusterId;

use super::bolt::{self, BoltReader, WrittenBy};
use super::database::members;
use super::encryption;
use super::origin::{self, BackupOrigin};
use super::range_reader::RangeReader;
use super::read_only::ReadOnlyContent;
use super::snapshot::{DAMAGE, ZIP};

const SERIAL: &[u8] = b"serial";
const SERVER: &[u8] = b"server";

const COMMENT: &str = "k3s-server backup ";

/// The number of trailing bytes that contain even the longest archive comment.
const COMMENT_BYTES: u64 = 512;

/// The number of leading bytes that contain both meta pages.
const HEAD_BYTES: u64 = 8 << 10;

/// The number of trailing bytes that are read first. [`TAIL_BYTES_MAX`] is the fallback, which is
/// enough for 100,000 leases.
const TAIL_BYTES: u64 = 64 << 10;
const TAIL_BYTES_MAX: usize = 4 << 20;

/// The size of the fixed part of a zip file header. It ends with the lengths of the name and the
/// extra field.
const ZIP_HEADER_BYTES: usize = 30;

/// The metadata that a server writes into a backup to identify it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupStamp {
    pub cluster: ClusterId,
    /// A number that is higher than that of every earlier backup, regardless of the clock.
    pub serial: u64,
    /// The name of the server that created the backup.
    pub server: String,
}

impl BackupStamp {
    /// Returns the rows to write in addition to [`BackupOrigin::rows`].
    pub fn rows(&self) -> [origin::OriginRow; 2] {
        [
            (SERIAL.to_vec(), self.serial.to_be_bytes().to_vec()),
            (SERVER.to_vec(), self.server.clone().into_bytes()),
        ]
    }

    /// Encodes the stamp as a zip archive comment.
    pub fn comment(&self) -> String {
        format!("{COMMENT}{} {} {}", self.cluster.get(), self.serial, self.server)
    }

    fn of_comment(end: &[u8]) -> Option<Self> {
        let end = String::from_utf8_lossy(end);
        let mut words = end.rsplit_once(COMMENT)?.1.splitn(3, ' ');
        let cluster = ClusterId::new(words.next()?.parse().ok()?);
        Some(Self { cluster, serial: words.next()?.parse().ok()?, server: words.next()?.into() })
    }
}

/// The classification of a file in a backup directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupLabel {
    /// A backup of a k3s-server cluster.
    Cluster {
        cluster: ClusterId,
        /// The serial number from the file's [`BackupStamp`], if it has one.
        serial: Option<u64>,
        /// The servers that may have created it: the one in its stamp, or else all members at that
        /// time.
        servers: Vec<String>,
    },
    /// An etcd or K3s snapshot, or a truncated backup.
    Snapshot,
    /// Any other file.
    NoBackup,
}

impl From<BackupStamp> for BackupLabel {
    fn from(BackupStamp { cluster, serial, server }: BackupStamp) -> Self {
        Self::Cluster { cluster, serial: Some(serial), servers: vec![server] }
    }
}

/// A callback that opens a range of a file for reading.
pub type ContentReader<'a> = dyn Fn(Range<u64>) -> io::Result<Box<dyn Read + 'a>> + 'a;

/// Classifies a file of `bytes` bytes. Fails only if `content` does.
pub fn read(bytes: u64, content: &ContentReader<'_>) -> io::Result<BackupLabel> {
    if bytes == 0 {
        return Ok(BackupLabel::NoBackup);
    }
    let end = |length: u64| first(content(bytes.saturating_sub(length)..bytes)?, length);
    let head = first(content(0..bytes.min(HEAD_BYTES))?, HEAD_BYTES)?;
    if head.starts_with(ZIP) {
        if let Some(stamp) = BackupStamp::of_comment(&end(COMMENT_BYTES)?) {
            return Ok(stamp.into());
        }
        return match unpack(content(0..bytes)?) {
            Err(error) if DAMAGE.contains(&error.kind()) => Ok(BackupLabel::NoBackup),
            label => label,
        };
    }
    if let Some(label) = of_head(&head) {
        return Ok(label);
    }
    for length in [TAIL_BYTES, TAIL_BYTES_MAX as u64] {
        if let Ok(label) = (HeadAndTail { head: head.clone(), tail: end(length)?, bytes }).label() {
            return Ok(label);
        }
    }
    Ok(BackupLabel::Snapshot)
}

/// Classifies a local file.
pub fn of_file(file: &Arc<dyn DiskFile>) -> io::Result<BackupLabel> {
    read(file.len()?, &|range| Ok(Box::new(RangeReader::new(Arc::clone(file), range))))
}

fn first(from: impl Read, bytes: u64) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    from.take(bytes).read_to_end(&mut out).map(|_| out)
}

/// Classifies a file by its first page, or returns `None` if k3s-server wrote it and more must be
/// read.
fn of_head(head: &[u8]) -> Option<BackupLabel> {
    match bolt::written_by(head) {
        None => Some(BackupLabel::NoBackup),
        Some(WrittenBy::Bbolt) => Some(BackupLabel::Snapshot),
        Some(WrittenBy::Us) => None,
    }
}

/// Classifies the first file in a zip archive. The `zip` crate is not used, because it would need
/// to seek.
fn unpack(mut archive: impl Read) -> io::Result<BackupLabel> {
    let mut header = [0; ZIP_HEADER_BYTES];
    archive.read_exact(&mut header)?;
    let [.., a, b, c, d] = header;
    let name_and_extra = [[a, b], [c, d]].map(|length| u64::from(u16::from_le_bytes(length)));
    first(&mut archive, name_and_extra.iter().sum())?;
    let start = first(&mut archive, encryption::MAGIC.len() as u64)?;
    if start == encryption::MAGIC {
        // Only a truncated backup has lost its comment.
        return Ok(BackupLabel::Snapshot);
    }

    let mut file = DeflateDecoder::new(start.as_slice().chain(archive));
    let head = first(&mut file, HEAD_BYTES)?;
    if let Some(label) = of_head(&head) {
        return Ok(label);
    }
    let mut ends = HeadAndTail { tail: head.clone(), bytes: head.len() as u64, head };
    loop {
        ends.tail.drain(..ends.tail.len().saturating_sub(TAIL_BYTES_MAX));
        let length = (&mut file).take(1 << 20).read_to_end(&mut ends.tail)?;
        if length == 0 {
            return Ok(ends.label().unwrap_or(BackupLabel::Snapshot));
        }
        ends.bytes += length as u64;
    }
}

/// A file of which only the beginning and the end can be read.
#[derive(Debug)]
struct HeadAndTail {
    head: Vec<u8>,
    tail: Vec<u8>,
    bytes: u64,
}

impl HeadAndTail {
    fn label(self) -> Result<BackupLabel, bolt::BoltReadError> {
        let file = BoltReader::open(self.into_file())?;
        let (Some(BackupOrigin { cluster, .. }), Some(rows)) =
            (BackupOrigin::read(&file)?, file.bucket(origin::BUCKET)?)
        else {
            return Ok(BackupLabel::Snapshot);
        };
        let serial = rows.find(SERIAL)?.and_then(|row| row.first_chunk().copied());
        let servers = match rows.find(SERVER)? {
            Some(server) => vec![String::from_utf8_lossy(&server).into_owned()],
            None => members(&file)?.into_iter().map(|member| member.name).collect(),
        };
        Ok(BackupLabel::Cluster { cluster, serial: serial.map(u64::from_be_bytes), servers })
    }
}

impl ReadOnlyContent for HeadAndTail {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let tail_at = self.bytes.saturating_sub(self.tail.len() as u64);
        let found = [(0, &self.head), (tail_at, &self.tail)].into_iter().find_map(|(at, part)| {
            part.get(usize::try_from(offset.checked_sub(at)?).ok()?..)?.get(..buffer.len())
        });
        buffer.copy_from_slice(found.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn length(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use k3s_server_base::types::{LeaseId, LogIndex, NodeId, Revision, Term};
    use k3s_server_raft::Member;
    use k3s_server_store::mvcc::LeaseRecord;

    use super::*;
    use crate::etcd_file::bolt::WriteError;
    use crate::etcd_file::buckets::{EtcdFile, RevisionRow, RevisionSource};
    use crate::etcd_file::snapshot::tests::{with_sum, zipped};

    const CLUSTER: ClusterId = ClusterId::new(0xc1);

    /// A history with the given number of 100 kB writes.
    struct Writes(i64);

    impl RevisionSource for Writes {
        fn walk(
            &self,
            visit: &mut dyn FnMut(RevisionRow<'_>) -> Result<(), WriteError>,
        ) -> Result<(), WriteError> {
            let key_value = &vec![7; 100_000];
            let row = |main| RevisionRow { main, sub: 0, tombstone: false, key_value };
            (0..self.0).map(Revision::new).map(row).try_for_each(visit)
        }
    }

    fn backup(writes: i64, leases: i64, origin: &[origin::OriginRow]) -> Vec<u8> {
        let lease = |id| LeaseRecord { id: LeaseId::new(id), ttl_secs: 60, remaining_secs: 0 };
        let member = Member {
            id: NodeId::new(1),
            name: "cellar".into(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            learner: false,
            replaces: None,
        };
        let file = EtcdFile {
            revisions: &Writes(writes),
            compacted: Revision::new(0),
            applied: LogIndex::new(7),
            term: Term::new(2),
            leases: &(1..=leases).map(lease).collect::<Vec<_>>(),
            alarms: &[],
            members: &[member],
            version: "3.6.0",
            origin,
        };
        let mut bytes = Vec::new();
        file.write(&file.plan().unwrap(), &mut bytes).unwrap();
        with_sum(bytes)
    }

    fn origin() -> Vec<origin::OriginRow> {
        BackupOrigin { cluster: CLUSTER, ..BackupOrigin::default() }.rows()
    }

    fn stamp() -> BackupStamp {
        BackupStamp { cluster: CLUSTER, serial: 1_800_000_007, server: "attic".into() }
    }

    fn part(file: &[u8], range: Range<u64>) -> &[u8] {
        &file[usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap()]
    }

    fn label(file: &[u8]) -> BackupLabel {
        read(file.len() as u64, &|range| Ok(Box::new(part(file, range)))).unwrap()
    }

    #[test]
    fn backup_without_a_stamp_yields_its_cluster_and_members() {
        let expected =
            BackupLabel::Cluster { cluster: CLUSTER, serial: None, servers: vec!["cellar".into()] };
        for (writes, leases) in [(0, 0), (3, 5_000), (60, 1)] {
            let file = backup(writes, leases, &origin());
            assert_eq!(label(&file), expected, "{writes} writes");
            assert_eq!(label(&zipped(&file)), expected, "{writes} writes, packed");
        }
    }

    #[test]
    fn a_stamp_is_read_from_the_two_ends_of_the_file() {
        let file = backup(60, 1, &[origin(), stamp().rows().to_vec()].concat());
        let requested = Cell::new(0);
        let found = read(file.len() as u64, &|range| {
            requested.set(requested.get() + range.end - range.start);
            Ok(Box::new(part(&file, range)))
        });
        assert_eq!(found.unwrap(), stamp().into());
        assert_eq!(requested.get(), HEAD_BYTES + TAIL_BYTES);
        assert_eq!(BackupStamp::of_comment(stamp().comment().as_bytes()), Some(stamp()));
    }

    #[test]
    fn other_files_are_not_attributed_to_a_cluster() {
        let whole = backup(3, 0, &origin());
        assert_eq!(label(&whole[..whole.len() / 2]), BackupLabel::Snapshot, "truncated");
        assert_eq!(label(&backup(3, 0, &[])), BackupLabel::Snapshot);
        assert_eq!(label(&zipped(&backup(3, 0, &[]))), BackupLabel::Snapshot);
        let comment = stamp().comment().into_bytes();
        for file in [&b""[..], b"PK\x03\x04", &[0; 20_000], &zipped(b"photos"), &comment] {
            assert_eq!(label(file), BackupLabel::NoBackup);
        }
    }
}
