//! Opens an etcd snapshot: a database file followed by its SHA-256, as written by `etcdctl snapshot
//! save` and K3s, either plain or as the only file in a zip archive.
//!
//! # Invariants
//!
//! - A snapshot with a wrong checksum is rejected, and so is an archive whose content does not
//!   match its headers.
//! - An archive is extracted only if there is enough free space.

use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use zip::ZipArchive;
use zip::result::ZipError;

use super::database::{DatabaseReadError, EtcdDatabase};
use k3s_server_base::env::{DiskFile, Env, Open};

/// A database file's length is a multiple of this, so any remainder is its checksum.
const PAGE_BYTES: u64 = 512;
const SUM_BYTES: usize = 32;
const SUM: u64 = SUM_BYTES as u64;

const CHUNK_BYTES: usize = 256 << 10;

/// The magic bytes at the start of a zip archive.
pub(super) const ZIP: &[u8] = b"PK\x03\x04";

/// The error kinds that indicate a corrupt archive. Any other kind is an error of the card.
pub(super) const DAMAGE: [ErrorKind; 3] =
    [ErrorKind::InvalidData, ErrorKind::InvalidInput, ErrorKind::UnexpectedEof];

const EXPECTED: &str = "an etcd snapshot (a `.db` file, or a `.zip` that contains one)";

/// Verifies a snapshot and opens its database. `path` is used only in error messages. An archive is
/// extracted to `unpacked`, replacing any leftover file, and the caller must delete it afterwards.
pub fn open(
    env: &Env,
    path: &Path,
    file: Arc<dyn DiskFile>,
    unpacked: &Path,
) -> Result<EtcdDatabase, DatabaseReadError> {
    let mut start = [0; 4];
    if SUM < file.len().map_err(DatabaseReadError::io(path))? {
        file.read_at(&mut start, 0).map_err(DatabaseReadError::io(path))?;
    }
    let file = if start == ZIP { unpack(env, path, file, unpacked)? } else { file };
    check_sum(path, &file)?;
    EtcdDatabase::open(path, file)
}

fn foreign(path: &Path, found: impl Into<String>) -> DatabaseReadError {
    DatabaseReadError::Foreign { path: path.to_owned(), found: found.into(), expected: EXPECTED }
}

fn check_sum(path: &Path, file: &Arc<dyn DiskFile>) -> Result<(), DatabaseReadError> {
    let length = file.len().map_err(DatabaseReadError::io(path))?;
    match length % PAGE_BYTES {
        // A plain database file has no checksum. Its pages are validated as they are read.
        0 if length > 0 => return Ok(()),
        SUM if length > SUM => {}
        _ => return Err(foreign(path, format!("a truncated or invalid file of {length} bytes"))),
    }
    let mut from = RangeReader::new(Arc::clone(file), 0..length - SUM);
    let mut sum = Sha256::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let count = from.read(&mut chunk).map_err(DatabaseReadError::io(path))?;
        if count == 0 {
            break;
        }
        sum.update(&chunk[..count]);
    }
    let mut expected = [0; SUM_BYTES];
    file.read_at(&mut expected, length - SUM).map_err(DatabaseReadError::io(path))?;
    if sum.finalize().as_slice() != expected {
        return Err(foreign(path, "a damaged file that does not match its SHA-256"));
    }
    Ok(())
}

/// Extracts the only file of the archive `file` to `unpacked`.
fn unpack(
    env: &Env,
    path: &Path,
    file: Arc<dyn DiskFile>,
    unpacked: &Path,
) -> Result<Arc<dyn DiskFile>, DatabaseReadError> {
    let length = file.len().map_err(DatabaseReadError::io(path))?;
    let mut archive =
        ZipArchive::new(RangeReader::new(file, 0..length)).map_err(|it| zip_error(path, it))?;
    if archive.len() != 1 {
        return Err(foreign(path, format!("a zip archive with {} files", archive.len())));
    }

    let mut content = archive.by_index(0).map_err(|error| zip_error(path, error))?;
    let size = content.size();
    let output =
        create_output(env, path, unpacked, size).map_err(DatabaseReadError::io(unpacked))?;

    let mut chunk = vec![0; CHUNK_BYTES];
    let mut written = 0;
    loop {
        let count = content.read(&mut chunk).map_err(|error| zip_error(path, error.into()))?;
        if count == 0 {
            return Ok(output);
        }
        if written + count as u64 > size {
            return Err(foreign(
                path,
                "a damaged zip archive (its content is longer than declared)",
            ));
        }

        output.write_at(&chunk[..count], written).map_err(DatabaseReadError::io(unpacked))?;
        written += count as u64;
    }
}

/// Converts an error of the zip reader, which may come from the archive or from the card.
fn zip_error(path: &Path, error: ZipError) -> DatabaseReadError {
    let found = format!("a damaged zip archive ({error})");
    if let ZipError::Io(error) = error
        && !DAMAGE.contains(&error.kind())
    {
        return DatabaseReadError::io(path)(error);
    }
    foreign(path, found)
}

/// Creates an empty file at `path`, and checks that the `size` bytes from `archive` fit there.
fn create_output(
    env: &Env,
    archive: &Path,
    path: &Path,
    size: u64,
) -> io::Result<Arc<dyn DiskFile>> {
    if env.disk.exists(path)? {
        env.disk.remove(path)?;
    }
    let output = env.disk.open(path, Open::Create)?;

    let free = env.disk.free_bytes(path)?;
    if free < size {
        let message = format!(
            "extracting {} needs {} MiB, but only {} MiB are free",
            archive.display(),
            size.div_ceil(1 << 20),
            free >> 20
        );
        return Err(io::Error::new(ErrorKind::StorageFull, message));
    }
    Ok(output)
}

/// A reader for a byte range of a file. Seek positions are relative to the whole file.
pub(crate) struct RangeReader {
    file: Arc<dyn DiskFile>,
    offset: u64,
    end: u64,
}

impl RangeReader {
    pub(crate) const fn new(file: Arc<dyn DiskFile>, range: Range<u64>) -> Self {
        Self { file, offset: range.start, end: range.end }
    }
}

impl Read for RangeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        let count = left.min(buffer.len());
        self.file.read_at(&mut buffer[..count], self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl Seek for RangeReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let offset = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(by) => self.end.checked_add_signed(by),
            SeekFrom::Current(by) => self.offset.checked_add_signed(by),
        };
        self.offset = offset.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.offset)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::Write as _;

    use expect_test::{Expect, expect};
    use zip::write::SimpleFileOptions;
    use zip::{CompressionMethod, ZipWriter};

    use super::*;
    use crate::etcd_file::bolt::WriteError;
    use crate::etcd_file::buckets::{EtcdFile, RevisionRow, RevisionSource};
    use k3s_server_base::env::host;
    use k3s_server_base::types::{LogIndex, Revision, Term};
    use k3s_server_store::mvcc::KeyChange;

    /// Appends the checksum, as `etcdctl snapshot save` does.
    pub(crate) fn with_sum(mut database: Vec<u8>) -> Vec<u8> {
        let sum = Sha256::digest(&database);
        database.extend_from_slice(&sum);
        database
    }

    /// Compresses `content` as K3s does: streaming, with the sizes after the data.
    pub(crate) fn zipped(content: &[u8]) -> Vec<u8> {
        archive(&[("on-demand-pi-1-1700000000", content)])
    }

    fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = ZipWriter::new_stream(&mut bytes);
        let options = SimpleFileOptions::default().compression_method(CompressionMethod::Deflated);
        for (name, content) in files {
            writer.start_file(*name, options).unwrap();
            writer.write_all(content).unwrap();
        }
        writer.finish().unwrap();
        bytes
    }

    /// A history with one write to one key.
    struct OneKey;

    impl RevisionSource for OneKey {
        fn walk(
            &self,
            visit: &mut dyn FnMut(RevisionRow<'_>) -> Result<(), WriteError>,
        ) -> Result<(), WriteError> {
            // Fields 1 and 5: key and value.
            let key_value = [b"\x0a\x01k\x2a\xb8\x17".as_slice(), &[b'v'; 3_000]].concat();
            let main = Revision::new(2);
            visit(RevisionRow { main, sub: 0, tombstone: false, key_value: &key_value })
        }
    }

    fn saved() -> Vec<u8> {
        let file = EtcdFile {
            revisions: &OneKey,
            compacted: Revision::new(0),
            applied: LogIndex::new(7),
            term: Term::new(2),
            leases: &[],
            alarms: &[],
            members: &[],
            version: "3.6.0",
            origin: &[],
        };
        let mut bytes = Vec::new();
        file.write(&file.plan().unwrap(), &mut bytes).unwrap();
        with_sum(bytes)
    }

    fn opened(bytes: &[u8]) -> Result<Vec<KeyChange>, DatabaseReadError> {
        let dir = tempfile::tempdir().unwrap();
        let env = host::env();
        let path = dir.path().join("snapshot");
        std::fs::write(&path, bytes).unwrap();
        let file = env.disk.open(&path, Open::Read).unwrap();
        open(&env, Path::new("backup.db"), file, &dir.path().join("unpacked"))?.page()
    }

    #[test]
    fn compressed_and_plain_snapshots_have_the_same_changes() {
        let changes = opened(&saved()).unwrap();
        assert_eq!((changes.len(), &changes[0].key[..]), (1, b"k".as_slice()));
        assert_eq!(changes[0].written.as_ref().unwrap().value, vec![b'v'; 3_000]);
        assert_eq!(opened(&zipped(&saved())).unwrap(), changes);
    }

    fn refused(bytes: &[u8], why: Expect) {
        why.assert_eq(&opened(bytes).unwrap_err().to_string());
    }

    fn flipped(mut bytes: Vec<u8>, at: usize) -> Vec<u8> {
        bytes[at] ^= 0x10;
        bytes
    }

    #[test]
    fn damaged_and_foreign_files_are_refused_with_what_was_found() {
        refused(
            &flipped(saved(), 20_000),
            expect![
                "backup.db: found a damaged file that does not match its SHA-256, expected an \
                 etcd snapshot (a `.db` file, or a `.zip` that contains one)"
            ],
        );
        refused(
            &flipped(zipped(&saved()), 100),
            expect![
                "backup.db: found a damaged zip archive (i/o error: corrupt deflate stream), \
                 expected an etcd snapshot (a `.db` file, or a `.zip` that contains one)"
            ],
        );
        refused(
            &saved()[..20_001],
            expect![
                "backup.db: found a truncated or invalid file of 20001 bytes, expected an etcd \
                 snapshot (a `.db` file, or a `.zip` that contains one)"
            ],
        );
        refused(
            b"",
            expect![
                "backup.db: found a truncated or invalid file of 0 bytes, expected an etcd \
                 snapshot (a `.db` file, or a `.zip` that contains one)"
            ],
        );
        refused(
            &[b'x'; 1024],
            expect!["backup.db: not a bbolt file: found no valid meta page in 1024 bytes"],
        );
        refused(
            &archive(&[("a", b"1"), ("b", b"2")]),
            expect![
                "backup.db: found a zip archive with 2 files, expected an etcd snapshot (a \
                 `.db` file, or a `.zip` that contains one)"
            ],
        );
    }
}
