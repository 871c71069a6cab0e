//! An open file of a [`super::FaultDisk`]. It becomes invalid at the next restart or power cut.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::content::Content;
use super::world::{Inode, InodeId, World};
use super::{DiskOperation, FailureMode};
use crate::env::{BoxFuture, DiskFile};

pub(super) struct FaultFile {
    pub(super) world: Arc<Mutex<World>>,
    pub(super) path: PathBuf,
    pub(super) inode: InodeId,
    pub(super) boot: u64,
    pub(super) writable: bool,
}

impl fmt::Debug for FaultFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FaultFile({})", self.path.display())
    }
}

impl FaultFile {
    fn lock(&self) -> io::Result<MutexGuard<'_, World>> {
        let world = self.world.lock().unwrap_or_else(PoisonError::into_inner);
        if world.boot == self.boot { Ok(world) } else { Err(World::error(FailureMode::Eio)) }
    }

    fn lock_to_change(&self) -> io::Result<MutexGuard<'_, World>> {
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.lock()
    }
}

impl FaultFile {
    fn read(
        &self,
        operation: DiskOperation,
        content: impl FnOnce(&Inode) -> Content,
        buffer: &mut [u8],
        offset: u64,
    ) -> io::Result<()> {
        let mut world = self.lock()?;
        world.begin(operation)?;
        let is_unreadable = world.inode(self.inode).is_some_and(|inode| inode.is_unreadable);
        if is_unreadable || world.is_broken(&self.path, offset, buffer.len()) {
            return Err(World::error(FailureMode::Eio));
        }
        let content = world.inode(self.inode).map(content);
        let from = usize::try_from(offset).map_err(io::Error::other)?;
        if content.is_some_and(|content| content.read(from, buffer)) {
            Ok(())
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }
}

impl DiskFile for FaultFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(DiskOperation::Read, |inode| inode.current.clone(), buffer, offset)
    }

    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(DiskOperation::ReadUncached, Inode::uncached, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut world = self.lock_to_change()?;
        match world.strikes(DiskOperation::Write) {
            None => world.write(self.inode, &self.path, bytes, offset),
            Some(failure @ FailureMode::PowerLoss) => {
                world.write(self.inode, &self.path, bytes, offset)?;
                Err(World::error(failure))
            }
            Some(failure @ FailureMode::ShortWrite) => {
                world.write(self.inode, &self.path, &bytes[..bytes.len() / 2], offset)?;
                Err(World::error(failure))
            }
            Some(failure @ (FailureMode::Eio | FailureMode::Enospc)) => Err(World::error(failure)),
        }
    }

    fn len(&self) -> io::Result<u64> {
        let mut world = self.lock()?;
        world.begin(DiskOperation::Look)?;
        Ok(world.inode(self.inode).map_or(0, |inode| inode.current.len() as u64))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut world = self.lock_to_change()?;
        world.begin(DiskOperation::SetLen)?;
        world.set_len(self.inode, &self.path, len)
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        self.wait_for_card(true)
    }

    fn write_out(&self) -> BoxFuture<'_, io::Result<()>> {
        self.wait_for_card(false)
    }
}

impl FaultFile {
    /// Simulates an fsync or a write-out. A write-out has the same delays and failures, but makes
    /// nothing durable.
    fn wait_for_card(&self, is_fsync: bool) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let (failure, upto, delay) = {
                let mut world = self.lock_to_change()?;
                let delay = world.sync_delay.clone().map(|delay| delay(&self.path));
                (world.strikes(DiskOperation::Sync), world.last_change(), delay)
            };
            if let Some(delay) = delay {
                delay.await;
            }
            let mut world = self.lock()?;
            let lying = world.lying;
            let Some(inode) = world.inode_mut(self.inode) else {
                return Err(World::error(FailureMode::Eio));
            };
            match failure {
                Some(failure @ FailureMode::PowerLoss) => return Err(World::error(failure)),
                Some(failure) => {
                    inode.forget(upto);
                    return Err(World::error(failure));
                }
                None if !is_fsync => return Ok(()),
                None if lying => {}
                None => inode.settle(upto),
            }
            world.counters.entry(self.path.clone()).or_default().syncs += 1;
            Ok(())
        })
    }
}
