//! Opens an etcd snapshot: a database file followed by its SHA-256, as written by `etcdctl snapshot
//! save` and K3s.
//!
//! The first bytes show which layers are around it. From the outside, and each of them optional,
//! they are: a zip archive with one stored file, the [`encryption`], and a zip archive with one
//! compressed file.
//!
//! # Invariants
//!
//! - A snapshot with a wrong checksum is rejected, and so is a compressed file that neither a
//!   checksum nor its archive's headers confirm.
//! - A wrong token is reported only if the archive's checksum rules out damage.
//! - Decrypted data is never written to a file.
//! - An archive is extracted only if there is enough free space.

use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use zip::result::ZipError;
use zip::{CompressionMethod, ZipArchive};

use super::database::{DatabaseReadError, EtcdDatabase};
use super::range_reader::RangeReader;
use super::{encryption, inflate};
use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_cluster::token::Password;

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

/// Verifies a snapshot and opens its database, with whichever of `passwords` decrypts it. `path` is
/// used only in error messages.
///
/// A compressed snapshot that is not encrypted is extracted to `unpacked`, because K3s stores its
/// pages in no order. That replaces any leftover file, and the caller must delete it afterwards.
pub fn open(
    env: &Env,
    path: &Path,
    file: Arc<dyn DiskFile>,
    passwords: &[Password],
    unpacked: &Path,
) -> Result<EtcdDatabase, DatabaseReadError> {
    if let Some(mut archive) = Archive::open(path, &file)?
        && !archive.is_encrypted()?
    {
        return open_database(path, archive.extract(env, unpacked)?);
    }
    open_in_place(path, file, passwords)
}

/// Works like [`open`], but writes no file. That is slow only for a compressed snapshot of K3s.
pub fn open_in_place(
    path: &Path,
    file: Arc<dyn DiskFile>,
    passwords: &[Password],
) -> Result<EtcdDatabase, DatabaseReadError> {
    let file = decrypt(path, file, passwords)?;
    match Archive::open(path, &file)? {
        Some(mut archive) => open_database(path, archive.content()?),
        None => open_database(path, file),
    }
}

fn open_database(path: &Path, file: Arc<dyn DiskFile>) -> Result<EtcdDatabase, DatabaseReadError> {
    check_sum(path, &file)?;
    EtcdDatabase::open(path, file)
}

/// Returns the decrypted content of a file, or the file itself if it is not encrypted.
fn decrypt(
    path: &Path,
    file: Arc<dyn DiskFile>,
    passwords: &[Password],
) -> Result<Arc<dyn DiskFile>, DatabaseReadError> {
    let mut archive = Archive::open(path, &file)?;
    let encrypted = match &archive {
        Some(archive) => archive.raw.clone(),
        None => whole(path, &file)?,
    };
    if !starts_with(path, &encrypted, encryption::MAGIC)? {
        return Ok(file);
    }

    if let Some(decrypted) = encryption::decrypt(&encrypted, passwords).map_err(damaged(path))? {
        return Ok(decrypted);
    }
    if let Some(archive) = &mut archive {
        archive.check_crc()?;
    }
    Err(DatabaseReadError::WrongToken { path: path.to_owned() })
}

fn whole(path: &Path, file: &Arc<dyn DiskFile>) -> Result<RangeReader, DatabaseReadError> {
    let length = file.len().map_err(DatabaseReadError::io(path))?;
    Ok(RangeReader::new(Arc::clone(file), 0..length))
}

fn starts_with(path: &Path, data: &RangeReader, magic: &[u8]) -> Result<bool, DatabaseReadError> {
    let mut start = Vec::new();
    data.clone().take(magic.len() as u64).read_to_end(&mut start).map_err(damaged(path))?;
    Ok(start == magic)
}

fn foreign(path: &Path, found: impl Into<String>) -> DatabaseReadError {
    DatabaseReadError::Foreign { path: path.to_owned(), found: found.into(), expected: EXPECTED }
}

/// Returns a function that converts an error of a layer, which may come from the file's content or
/// from the card.
fn damaged(path: &Path) -> impl Fn(io::Error) -> DatabaseReadError {
    move |error| {
        if DAMAGE.contains(&error.kind()) {
            foreign(path, format!("a damaged file ({error})"))
        } else {
            DatabaseReadError::io(path)(error)
        }
    }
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
        let count = from.read(&mut chunk).map_err(damaged(path))?;
        if count == 0 {
            break;
        }
        sum.update(&chunk[..count]);
    }
    let mut expected = [0; SUM_BYTES];
    file.read_at(&mut expected, length - SUM).map_err(damaged(path))?;
    if sum.finalize().as_slice() != expected {
        return Err(foreign(path, "a damaged file that does not match its SHA-256"));
    }
    Ok(())
}

/// A zip archive with exactly one file.
struct Archive<'a> {
    path: &'a Path,
    zip: ZipArchive<RangeReader>,
    /// The bytes of that file as they are stored.
    raw: RangeReader,
    method: CompressionMethod,
    /// The size that the file has when it is extracted.
    size: u64,
}

impl<'a> Archive<'a> {
    /// Returns `None` if `file` is not an archive.
    fn open(path: &'a Path, file: &Arc<dyn DiskFile>) -> Result<Option<Self>, DatabaseReadError> {
        let reader = whole(path, file)?;
        if !starts_with(path, &reader, ZIP)? {
            return Ok(None);
        }
        let mut zip = ZipArchive::new(reader).map_err(|error| zip_error(path, error))?;
        if zip.len() != 1 {
            return Err(foreign(path, format!("a zip archive with {} files", zip.len())));
        }

        let member = zip.by_index_raw(0).map_err(|error| zip_error(path, error))?;
        let start = member.data_start().unwrap_or_default();
        let end = start.saturating_add(member.compressed_size());
        let raw = RangeReader::new(Arc::clone(file), start..end);
        let method = member.compression();
        let size = member.size();
        drop(member);
        Ok(Some(Self { path, zip, raw, method, size }))
    }

    fn is_encrypted(&self) -> Result<bool, DatabaseReadError> {
        starts_with(self.path, &self.raw, encryption::MAGIC)
    }

    /// Reads the whole file, so that the library compares it with the archive's checksum.
    fn check_crc(&mut self) -> Result<(), DatabaseReadError> {
        let path = self.path;
        let mut content = self.zip.by_index(0).map_err(|error| zip_error(path, error))?;
        io::copy(&mut content, &mut io::sink()).map(drop).map_err(damaged(path))
    }

    /// Returns the file without extracting it.
    fn content(&mut self) -> Result<Arc<dyn DiskFile>, DatabaseReadError> {
        if self.size % PAGE_BYTES != SUM {
            self.check_crc()?;
        }
        if self.method == CompressionMethod::Deflated {
            return Ok(inflate::open(self.raw.clone(), self.size));
        }
        Err(foreign(self.path, "a zip archive that is not compressed with deflate"))
    }

    /// Extracts the file to `unpacked`.
    fn extract(
        &mut self,
        env: &Env,
        unpacked: &Path,
    ) -> Result<Arc<dyn DiskFile>, DatabaseReadError> {
        let path = self.path;
        let mut content = self.zip.by_index(0).map_err(|error| zip_error(path, error))?;
        let output = create_output(env, path, unpacked, self.size)
            .map_err(DatabaseReadError::io(unpacked))?;

        let mut chunk = vec![0; CHUNK_BYTES];
        let mut written = 0;
        loop {
            let count = content.read(&mut chunk).map_err(|error| zip_error(path, error.into()))?;
            if count == 0 {
                return Ok(output);
            }
            if written + count as u64 > self.size {
                let found = "a damaged zip archive (its content is longer than declared)";
                return Err(foreign(path, found));
            }

            output.write_at(&chunk[..count], written).map_err(DatabaseReadError::io(unpacked))?;
            written += count as u64;
        }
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

#[cfg(test)]
pub(crate) mod tests {
    use std::io::Write as _;

    use expect_test::{Expect, expect};
    use zip::ZipWriter;
    use zip::write::SimpleFileOptions;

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
        open(&env, Path::new("backup.db"), file, &[], &dir.path().join("unpacked"))?.page()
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
