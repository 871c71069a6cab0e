//! Presents content that can only be read as a [`DiskFile`], which the readers of backups expect.

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use k3s_server_base::env::{BoxFuture, DiskFile};

/// The content of a read-only file.
pub(super) trait ReadOnlyContent: Sized + Send + Sync + fmt::Debug + 'static {
    /// Works like [`DiskFile::read_at`].
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Returns the length of the content in bytes.
    fn length(&self) -> u64;

    /// Returns a file with this content, which refuses every change.
    fn into_file(self) -> Arc<dyn DiskFile> {
        Arc::new(ReadOnlyFile(self))
    }
}

#[derive(Debug)]
struct ReadOnlyFile<C>(C);

impl<C: ReadOnlyContent> DiskFile for ReadOnlyFile<C> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buffer, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.length())
    }

    fn write_at(&self, _bytes: &[u8], _offset: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}
