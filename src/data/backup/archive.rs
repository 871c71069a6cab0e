//! Packs a snapshot into a backup file while it is being produced.
//!
//! A backup is a zip archive with the label in its comment, and one stored file: the encrypted
//! snapshot. With compression, what is encrypted is an archive like those of K3s. The writers are
//! streaming and never seek back, so the sizes are stored after the data.

use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};

use zip::write::{SimpleFileOptions, StreamWriter};
use zip::{CompressionMethod, ZipWriter};

use super::name::ZIP;
use crate::etcd_file::encryption::{self, EncryptingWriter};
use crate::etcd_file::label::BackupStamp;
use k3s_server_cluster::token::Password;

/// The size of a snapshot from which its archives use Zip64. That is needed from 4 GiB, and the
/// layers add to the size.
const ZIP64_BYTES_MIN: u64 = 4_000_000_000;

/// The permissions of the file when it is extracted.
const MODE: u32 = 0o600;

/// A shared buffer for finished bytes that have not been taken yet.
#[derive(Clone, Default)]
struct OutputBuffer(Arc<Mutex<Vec<u8>>>);

impl OutputBuffer {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Write for OutputBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The description of a backup file.
pub(super) struct Packing<'a> {
    /// The name of the file.
    pub(super) name: &'a str,
    pub(super) stamp: &'a BackupStamp,
    pub(super) password: &'a Password,
    pub(super) is_compressed: bool,
}

type Archive<W> = ZipWriter<StreamWriter<W>>;
type Encrypted = EncryptingWriter<Archive<OutputBuffer>>;

/// The layer that receives the snapshot.
enum Input {
    Plain(Box<Encrypted>),
    Compressed(Box<Archive<Encrypted>>),
}

/// A backup file that is being written.
pub(super) struct ArchiveWriter {
    input: Input,
    ready: OutputBuffer,
}

impl ArchiveWriter {
    /// Starts the file for a snapshot of about `bytes` bytes.
    pub(super) fn new(packing: &Packing<'_>, bytes: u64) -> io::Result<Self> {
        let Packing { name, stamp, password, is_compressed } = *packing;
        let options = SimpleFileOptions::default()
            .unix_permissions(MODE)
            .large_file(bytes >= ZIP64_BYTES_MIN);

        let ready = OutputBuffer::default();
        let mut outer = ZipWriter::new_stream(ready.clone());
        outer.set_comment(stamp.comment())?;
        let member = format!("{name}{}", encryption::SUFFIX);
        outer.start_file(member, options.compression_method(CompressionMethod::Stored))?;
        let encrypted = encryption::encrypt(password, outer)?;
        if !is_compressed {
            return Ok(Self { input: Input::Plain(Box::new(encrypted)), ready });
        }

        let mut inner = ZipWriter::new_stream(encrypted);
        inner.set_comment(stamp.comment())?;
        let member = name.trim_suffix(ZIP);
        inner.start_file(member, options.compression_method(CompressionMethod::Deflated))?;
        Ok(Self { input: Input::Compressed(Box::new(inner)), ready })
    }

    /// Appends bytes to the snapshot, and returns the bytes of the file that are ready.
    pub(super) fn push(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        match &mut self.input {
            Input::Plain(encrypted) => encrypted.write_all(bytes)?,
            Input::Compressed(inner) => inner.write_all(bytes)?,
        }
        Ok(self.ready.take())
    }

    /// Finishes all layers, and returns the remaining bytes of the file.
    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        let encrypted = match self.input {
            Input::Plain(encrypted) => *encrypted,
            Input::Compressed(inner) => inner.finish()?.into_inner(),
        };
        encrypted.finish()?.finish()?;
        Ok(self.ready.take())
    }
}
