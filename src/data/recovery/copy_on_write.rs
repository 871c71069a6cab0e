//! A disk that shows the files of another one and never changes them. Blocks that are written go to
//! an unnamed temporary file.
//!
//! Opening a state file and replaying a log both write. A copy would need as much space and wear as
//! the state has bytes, on a card that may be nearly full.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k3s_server_base::env::{BoxFuture, Disk, DiskFile, Env, Open};

/// The unit in which a file is copied.
const BLOCK: usize = 4096;

/// Returns an environment in which writes to existing files are visible only through the handle
/// that made them. The temporary files are created in `scratch`.
pub(super) fn env(real: &Env, scratch: &Path) -> Env {
    let disk = CopyOnWriteDisk { real: real.clone(), scratch: scratch.to_owned() };
    Env { disk: Arc::new(disk), ..real.clone() }
}

struct CopyOnWriteDisk {
    real: Env,
    scratch: PathBuf,
}

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for CopyOnWriteDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let disk = &self.real.disk;
        match how {
            Open::Read => disk.open(path, how),
            Open::Create => read_only(),
            Open::Write => {
                let original = disk.open(path, Open::Read)?;
                let name = format!("k3s-server-replay-{:016x}", self.real.entropy.next_u64());
                let changes = disk.open(&self.scratch.join(&name), Open::Create)?;
                disk.remove(&self.scratch.join(&name))?;
                let len = original.len()?;
                let layout = Layout { len, original_len: len, ..Layout::default() };
                Ok(Arc::new(CopyOnWriteFile { original, changes, layout: Mutex::new(layout) }))
            }
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.real.disk.list(dir)
    }

    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        read_only()
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        read_only()
    }

    /// Succeeds without effect, because a store removes the leftovers of a crash when it opens.
    fn remove(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.real.disk.exists(path)
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        self.real.disk.free_bytes(&self.scratch)
    }

    fn lock(&self, _path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        read_only()
    }
}

#[derive(Debug)]
struct CopyOnWriteFile {
    original: Arc<dyn DiskFile>,
    changes: Arc<dyn DiskFile>,
    layout: Mutex<Layout>,
}

#[derive(Debug, Default)]
struct Layout {
    len: u64,
    /// The length of the part of the original that no truncation has removed.
    original_len: u64,
    /// The offset of each written block, with the offset of its copy in the temporary file.
    copies: BTreeMap<u64, u64>,
    /// The length of the temporary file.
    changes_len: u64,
}

/// Returns the offset of the block that contains `offset`, and the position within that block.
fn locate(offset: u64) -> (u64, usize) {
    let within = offset % BLOCK as u64;
    (offset - within, usize::try_from(within).unwrap_or_default())
}

impl CopyOnWriteFile {
    fn layout(&self) -> MutexGuard<'_, Layout> {
        self.layout.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads a range that lies within one block. Bytes that were never written are zero.
    fn read_part(&self, layout: &Layout, part: &mut [u8], offset: u64) -> io::Result<()> {
        let (block, within) = locate(offset);
        if let Some(copy) = layout.copies.get(&block) {
            return self.changes.read_at(part, copy + within as u64);
        }
        let present = usize::try_from(layout.original_len.saturating_sub(offset));
        let (present, beyond) = part.split_at_mut(present.unwrap_or(BLOCK).min(part.len()));
        beyond.fill(0);
        if present.is_empty() { Ok(()) } else { self.original.read_at(present, offset) }
    }

    /// Writes a range that lies within one block.
    fn write_part(&self, layout: &mut Layout, part: &[u8], offset: u64) -> io::Result<()> {
        let (block, within) = locate(offset);
        let mut content = [0; BLOCK];
        if part.len() < BLOCK {
            self.read_part(layout, &mut content, block)?;
        }
        content[within..within + part.len()].copy_from_slice(part);
        let copy = layout.copies.get(&block).copied().unwrap_or(layout.changes_len);
        // A store waits for free space after ENOSPC, but this reader must fail instead.
        self.changes.write_at(&content, copy).map_err(io::Error::other)?;
        layout.copies.insert(block, copy);
        layout.changes_len = layout.changes_len.max(copy + BLOCK as u64);
        Ok(())
    }
}

impl DiskFile for CopyOnWriteFile {
    fn read_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        let layout = self.layout();
        if layout.len < offset.saturating_add(buffer.len() as u64) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        while !buffer.is_empty() {
            let (part, rest) = buffer.split_at_mut(buffer.len().min(BLOCK - locate(offset).1));
            self.read_part(&layout, part, offset)?;
            offset += part.len() as u64;
            buffer = rest;
        }
        Ok(())
    }

    fn write_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        let mut layout = self.layout();
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(BLOCK - locate(offset).1));
            self.write_part(&mut layout, part, offset)?;
            offset += part.len() as u64;
            bytes = rest;
            layout.len = layout.len.max(offset);
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.layout().len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut layout = self.layout();
        if len < layout.len {
            // The removed bytes must read as zeros if the file grows again.
            self.write_part(&mut layout, &[0; BLOCK][locate(len).1..], len)?;
            layout.copies.retain(|block, _| *block < len);
            layout.original_len = layout.original_len.min(len);
        }
        layout.len = len;
        Ok(())
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::env::host;

    use super::*;

    #[test]
    fn file_behaves_like_a_copy_and_the_original_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let original: Vec<u8> = (1..=251).cycle().take(3 * BLOCK + 100).collect();
        std::fs::write(&path, &original).unwrap();
        let file = env(&host::env(), dir.path()).disk.open(&path, Open::Write).unwrap();
        let mut expected = original.clone();
        let writes = [(10, 5), (BLOCK - 3, BLOCK + 9), (5 * BLOCK + 1, 7), (BLOCK, BLOCK), (0, 1)];
        let lengths = [4 * BLOCK, 3 * BLOCK + 50, 2 * BLOCK + 1, 6 * BLOCK, BLOCK];
        for ((offset, count), len) in writes.into_iter().zip(lengths) {
            file.write_at(&vec![0xff; count], offset as u64).unwrap();
            expected.resize(expected.len().max(offset + count), 0);
            expected[offset..offset + count].fill(0xff);
            for len in [expected.len(), len] {
                file.set_len(len as u64).unwrap();
                expected.resize(len, 0);
                let mut found = vec![1; len - 1];
                file.read_at(&mut found, 1).unwrap();
                assert!(found == expected[1..], "{offset} {len}");
                assert!(file.read_at(&mut found, 2).is_err());
            }
        }
        assert_eq!(std::fs::read(&path).unwrap(), original);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
