//! Compresses one file into a zip archive while it is being produced, as K3s does with its backups.
//!
//! The writer is streaming and never seeks back, so the sizes are stored after the data.

use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};

use zip::write::{SimpleFileOptions, StreamWriter};
use zip::{CompressionMethod, ZipWriter};

/// The permissions of the file when it is extracted.
const MODE: u32 = 0o600;

/// A shared buffer for compressed bytes that have not been taken yet.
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

/// An archive that is being written.
pub(super) struct ArchiveWriter {
    writer: ZipWriter<StreamWriter<OutputBuffer>>,
    ready: OutputBuffer,
}

impl ArchiveWriter {
    /// Starts an archive that contains one file called `name`.
    pub(super) fn new(name: &str, comment: &str) -> io::Result<Self> {
        let ready = OutputBuffer::default();
        let mut writer = ZipWriter::new_stream(ready.clone());
        let options = SimpleFileOptions::default()
            .compression_method(CompressionMethod::Deflated)
            .unix_permissions(MODE);
        writer.set_comment(comment)?;
        writer.start_file(name, options)?;
        Ok(Self { writer, ready })
    }

    /// Appends bytes to the archived file.
    pub(super) fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(bytes)
    }

    /// Takes the compressed bytes produced so far.
    pub(super) fn take(&self) -> Vec<u8> {
        self.ready.take()
    }

    /// Finishes the archive and returns the remaining bytes. Without Zip64, the file must be
    /// smaller than 4 GiB.
    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        self.writer.finish()?;
        Ok(self.ready.take())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    #[ignore = "needs python3: make test-system"]
    fn archive_can_be_extracted_by_another_zip_implementation() {
        let mut archive = ArchiveWriter::new("etcd-snapshot-pi-1-1800000000", "a comment").unwrap();
        let data: Vec<u8> = (0..300_000_u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
        let mut file = Vec::new();
        for piece in data.chunks(70_000) {
            archive.push(piece).unwrap();
            file.extend(archive.take());
        }
        file.extend(archive.finish().unwrap());
        assert!(file.len() < data.len() / 2);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.zip");
        std::fs::write(&path, file).unwrap();
        let script = "import sys, zipfile\n\
            archive = zipfile.ZipFile(sys.argv[1])\n\
            assert archive.testzip() is None and archive.comment == b'a comment'\n\
            [info] = archive.infolist()\n\
            assert info.filename == 'etcd-snapshot-pi-1-1800000000', info\n\
            open(sys.argv[1] + '.out', 'wb').write(archive.read(info))";
        let status = Command::new("python3").args(["-c", script]).arg(&path).status();
        assert!(status.expect("python3").success());
        assert_eq!(std::fs::read(dir.path().join("a.zip.out")).unwrap(), data);
    }
}
