//! The state of a [`super::FaultDisk`]: its names, contents, unsynced changes and current fault.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::content::Content;
use super::{
    DiskOperation, FailureMode, Fate, Fault, FileCounters, Rest, SECTOR, SyncDelay, Unsynced,
};
use crate::env::Open;
use crate::testkit::Random;

const EIO: i32 = 5;
const ENOSPC: i32 = 28;

/// The block size used by [`World::broken`].
const BLOCK: u64 = 4096;

pub(super) type InodeId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Node {
    Dir,
    File(InodeId),
}

/// A file's cached and durable contents, and the pending changes between them.
#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    pub(super) current: Content,
    pub(super) durable: Content,
    pending: Vec<Pending>,
    /// Whether every read fails, under whichever name the file has.
    pub(super) is_unreadable: bool,
    /// The allocated blocks, which are tracked only on a sparse disk.
    allocated: BTreeSet<u64>,
}

#[derive(Clone, Debug)]
pub(super) struct Pending {
    id: u64,
    change: Change,
    /// Whether the change extended the file, so that any surviving part also extends it.
    grows: bool,
}

#[derive(Clone, Debug)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    SetLen(usize),
}

#[derive(Clone, Debug)]
enum NameChange {
    Link(PathBuf, Node),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf),
    Exchange(PathBuf, PathBuf),
}

#[derive(Default)]
pub(super) struct World {
    pub(super) names: BTreeMap<PathBuf, Node>,
    durable_names: BTreeMap<PathBuf, Node>,
    name_changes: Vec<NameChange>,
    inodes: HashMap<InodeId, Inode>,
    next_id: u64,
    pub(super) boot: u64,
    pub(super) locks: BTreeSet<PathBuf>,
    pub(super) counters: HashMap<PathBuf, FileCounters>,
    pub(super) lying: bool,
    pub(super) sync_delay: Option<SyncDelay>,
    /// The capacity in bytes, or 0 for no limit.
    pub(super) capacity: u64,
    /// Whether only written blocks use space.
    pub(super) sparse: bool,
    /// The ranges of blocks that cannot be read.
    pub(super) broken: Vec<(PathBuf, Range<u64>)>,
    fault: Option<(Fault, u64)>,
    pub(super) failed: Option<DiskOperation>,
    operations: BTreeMap<DiskOperation, u64>,
}

impl Inode {
    fn apply(content: &mut Content, change: &Change) {
        match change {
            Change::Write { offset, bytes } => content.write(*offset, bytes),
            Change::SetLen(len) => content.resize(*len),
        }
    }

    /// Makes all pending changes up to `upto` durable.
    pub(super) fn settle(&mut self, upto: u64) {
        for pending in self.pending.extract_if(.., |pending| pending.id <= upto) {
            Self::apply(&mut self.durable, &pending.change);
        }
    }

    /// Drops all pending changes up to `upto` without making them durable. They stay visible in the
    /// page cache.
    pub(super) fn forget(&mut self, upto: u64) {
        self.pending.retain(|pending| upto < pending.id);
    }

    /// Returns the contents seen by a read that bypasses the page cache, after pending writeback.
    pub(super) fn uncached(&self) -> Content {
        let mut content = self.durable.clone();
        for pending in &self.pending {
            Self::apply(&mut content, &pending.change);
        }
        content
    }

    /// Changes bytes, bypassing the file's interface.
    pub(super) fn change(&mut self, offset: u64, len: usize, change: impl Fn(&mut [u8])) {
        self.current.change(offset, len, &change);
        self.durable.change(offset, len, &change);
    }

    /// Applies a power cut to the pending changes.
    fn cut(
        &mut self,
        path: &Path,
        ordinal: &mut usize,
        fate: &mut impl FnMut(&Unsynced<'_>) -> Fate,
    ) {
        for pending in std::mem::take(&mut self.pending) {
            match pending.change {
                Change::SetLen(_) => {
                    let piece = Unsynced { path, offset: 0, len: 0, ordinal: *ordinal };
                    *ordinal += 1;
                    if fate(&piece).kept != 0 {
                        Self::apply(&mut self.durable, &pending.change);
                    }
                }
                Change::Write { offset, mut bytes } => {
                    let mut start = 0;
                    if !pending.grows {
                        // If the file's new length was lost, so is the data that was written beyond
                        // the old length.
                        bytes.truncate(self.durable.len().saturating_sub(offset));
                    }
                    while start < bytes.len() {
                        let at = offset + start;
                        let len = (SECTOR - at % SECTOR).min(bytes.len() - start);
                        let piece = Unsynced { path, offset: at as u64, len, ordinal: *ordinal };
                        *ordinal += 1;
                        let fate = fate(&piece);
                        tear(&mut self.durable, at, &bytes[start..start + len], fate);
                        start += len;
                    }
                }
            }
        }
        self.current = self.durable.clone();
    }
}

fn tear(content: &mut Content, at: usize, bytes: &[u8], fate: Fate) {
    let kept = fate.kept.min(bytes.len());
    if 0 < kept {
        content.write(at, &bytes[..kept]);
    }
    let mut rest = vec![0; bytes.len() - kept];
    match fate.rest {
        Rest::Old => return,
        Rest::Zeros => {}
        Rest::Ones => rest.fill(0xff),
        Rest::Garbage(seed) => Random::new(seed).fill(&mut rest),
    }
    content.write(at + kept, &rest);
}

impl World {
    /// Counts an operation, and fails it if the fault applies. The caller must implement a short
    /// write itself.
    pub(super) fn begin(&mut self, operation: DiskOperation) -> io::Result<()> {
        match self.strikes(operation) {
            None => Ok(()),
            Some(failure) => Err(Self::error(failure)),
        }
    }

    pub(super) fn strikes(&mut self, operation: DiskOperation) -> Option<FailureMode> {
        *self.operations.entry(operation).or_default() += 1;
        let (fault, seen) = self.fault.as_mut()?;
        // After a power loss, every kind of operation fails.
        if fault.failure == FailureMode::PowerLoss && self.failed.is_some() {
            return Some(FailureMode::PowerLoss);
        }
        if !(fault.only)(operation) {
            return None;
        }
        *seen += 1;
        let strikes = *seen == fault.nth || (fault.permanent && fault.nth < *seen);
        self.failed = self.failed.or(strikes.then_some(operation));
        strikes.then_some(fault.failure)
    }

    pub(super) fn error(failure: FailureMode) -> io::Error {
        io::Error::from_raw_os_error(match failure {
            FailureMode::Eio | FailureMode::ShortWrite | FailureMode::PowerLoss => EIO,
            FailureMode::Enospc => ENOSPC,
        })
    }

    pub(super) fn set_fault(&mut self, fault: Option<Fault>) {
        self.fault = fault.map(|fault| (fault, 0));
        self.failed = None;
    }

    pub(super) fn operations(&self, only: impl Fn(DiskOperation) -> bool) -> u64 {
        self.operations.iter().filter(|(operation, _)| only(**operation)).map(|(_, n)| n).sum()
    }

    pub(super) fn fork(&self) -> Self {
        Self {
            names: self.names.clone(),
            durable_names: self.durable_names.clone(),
            name_changes: self.name_changes.clone(),
            inodes: self.inodes.clone(),
            next_id: self.next_id,
            capacity: self.capacity,
            sparse: self.sparse,
            broken: self.broken.clone(),
            ..Self::default()
        }
    }

    pub(super) fn restart(&mut self) {
        self.boot += 1;
        self.locks.clear();
        self.lying = false;
        self.sync_delay = None;
        self.set_fault(None);
    }

    pub(super) fn power_cut(&mut self, mut fate: impl FnMut(&Unsynced<'_>) -> Fate) {
        self.restart();
        let mut ordinal = 0;
        for change in std::mem::take(&mut self.name_changes) {
            let (NameChange::Link(path, _)
            | NameChange::Unlink(path)
            | NameChange::Rename(_, path)
            | NameChange::Exchange(_, path)) = &change;
            let piece = Unsynced { path, offset: 0, len: 0, ordinal };
            ordinal += 1;
            if fate(&piece).kept != 0 {
                rename_in(&mut self.durable_names, &change);
            }
        }
        let mut paths: Vec<(InodeId, PathBuf)> = Vec::new();
        for (path, node) in self.names.iter().chain(&self.durable_names) {
            if let Node::File(inode) = node
                && !paths.iter().any(|(seen, _)| seen == inode)
            {
                paths.push((*inode, path.clone()));
            }
        }
        for (inode, path) in paths {
            if let Some(inode) = self.inodes.get_mut(&inode) {
                inode.cut(&path, &mut ordinal, &mut fate);
            }
        }
        self.names = self.durable_names.clone();
        // An entry is unreachable if the entry of a parent directory was lost.
        let known: BTreeSet<PathBuf> = self.names.keys().cloned().collect();
        self.names
            .retain(|path, _| path.ancestors().skip(1).all(|a| is_root(a) || known.contains(a)));
        self.durable_names = self.names.clone();
    }

    pub(super) fn make_dir_durable(&mut self, dir: &Path) {
        for ancestor in dir.ancestors().filter(|ancestor| !is_root(ancestor)) {
            self.names.insert(ancestor.to_owned(), Node::Dir);
            self.durable_names.insert(ancestor.to_owned(), Node::Dir);
        }
    }

    pub(super) fn make_file_durable(&mut self, path: &Path, bytes: &[u8]) {
        path.parent().into_iter().for_each(|dir| self.make_dir_durable(dir));
        self.next_id += 1;
        let content = Content::of(bytes);
        let inode = Inode { current: content.clone(), durable: content, ..Inode::default() };
        self.inodes.insert(self.next_id, inode);
        self.names.insert(path.to_owned(), Node::File(self.next_id));
        self.durable_names.insert(path.to_owned(), Node::File(self.next_id));
    }

    pub(super) fn file(&self, path: &Path) -> Option<&Inode> {
        match self.names.get(path)? {
            Node::File(inode) => self.inodes.get(inode),
            Node::Dir => None,
        }
    }

    pub(super) fn durable_file(&self, path: &Path) -> Option<&Inode> {
        match self.durable_names.get(path)? {
            Node::File(inode) => self.inodes.get(inode),
            Node::Dir => None,
        }
    }

    pub(super) fn file_mut(&mut self, path: &Path) -> Option<&mut Inode> {
        match self.names.get(path)? {
            Node::File(inode) => self.inodes.get_mut(inode),
            Node::Dir => None,
        }
    }

    pub(super) fn inode(&self, id: InodeId) -> Option<&Inode> {
        self.inodes.get(&id)
    }

    pub(super) fn inode_mut(&mut self, id: InodeId) -> Option<&mut Inode> {
        self.inodes.get_mut(&id)
    }

    pub(super) fn open(&mut self, path: &Path, how: Open) -> io::Result<InodeId> {
        match (self.names.get(path), how) {
            (Some(Node::File(inode)), Open::Read | Open::Write) => Ok(*inode),
            (Some(_), Open::Create) => Err(io::ErrorKind::AlreadyExists.into()),
            (Some(Node::Dir), Open::Read | Open::Write) => Err(io::ErrorKind::IsADirectory.into()),
            (None, Open::Read | Open::Write) => Err(io::ErrorKind::NotFound.into()),
            (None, Open::Create) => {
                self.check_dir(path.parent())?;
                self.next_id += 1;
                let inode = self.next_id;
                self.inodes.insert(inode, Inode::default());
                self.change_name(NameChange::Link(path.to_owned(), Node::File(inode)));
                Ok(inode)
            }
        }
    }

    pub(super) fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.check_dir(Some(dir))?;
        Ok(self.names.keys().filter(|path| path.parent() == Some(dir)).cloned().collect())
    }

    pub(super) fn create_dir_all(&mut self, dir: &Path) {
        let missing: Vec<PathBuf> = dir
            .ancestors()
            .filter(|ancestor| !is_root(ancestor) && !self.names.contains_key(*ancestor))
            .map(Path::to_owned)
            .collect();
        for dir in missing.into_iter().rev() {
            self.change_name(NameChange::Link(dir, Node::Dir));
        }
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_dir(to.parent())?;
        if !self.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.change_name(NameChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    pub(super) fn exchange(&mut self, one: &Path, other: &Path) -> io::Result<()> {
        if !self.names.contains_key(one) || !self.names.contains_key(other) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.change_name(NameChange::Exchange(one.to_owned(), other.to_owned()));
        Ok(())
    }

    pub(super) fn remove(&mut self, path: &Path) -> io::Result<()> {
        if !matches!(self.names.get(path), Some(Node::File(_))) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.change_name(NameChange::Unlink(path.to_owned()));
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, dir: &Path) -> io::Result<()> {
        self.check_dir(Some(dir))?;
        if self.lying {
            return Ok(());
        }
        let durable = &mut self.durable_names;
        let synced = self.name_changes.extract_if(.., |change| {
            let (NameChange::Link(path, _)
            | NameChange::Unlink(path)
            | NameChange::Rename(_, path)
            | NameChange::Exchange(_, path)) = change;
            path.parent() == Some(dir)
        });
        for change in synced {
            rename_in(durable, &change);
        }
        Ok(())
    }

    pub(super) fn free_bytes(&self) -> u64 {
        if self.capacity == 0 {
            return u64::MAX;
        }
        self.capacity.saturating_sub(self.used_bytes())
    }

    pub(super) fn used_bytes(&self) -> u64 {
        let linked = self.names.values().filter_map(|node| match node {
            Node::File(inode) => self.inodes.get(inode),
            Node::Dir => None,
        });
        if self.sparse {
            return linked.map(|inode| inode.allocated.len() as u64 * BLOCK).sum();
        }
        linked.map(|inode| inode.current.len() as u64).sum()
    }

    pub(super) fn unsynced_bytes(&self) -> usize {
        let pending = self.inodes.values().flat_map(|inode| &inode.pending);
        pending
            .map(|pending| match &pending.change {
                Change::Write { bytes, .. } => bytes.len(),
                Change::SetLen(_) => 0,
            })
            .sum()
    }

    /// Returns whether a block in this range of a file cannot be read.
    pub(super) fn is_broken(&self, path: &Path, offset: u64, len: usize) -> bool {
        let blocks = offset / BLOCK..(offset + len as u64).div_ceil(BLOCK);
        self.broken.iter().any(|(broken, range)| {
            broken == path && range.start < blocks.end && blocks.start < range.end
        })
    }

    pub(super) fn write(
        &mut self,
        id: InodeId,
        path: &Path,
        bytes: &[u8],
        offset: u64,
    ) -> io::Result<()> {
        if let Some(fitting) = self.allocate(id, offset, bytes.len()) {
            if 0 < fitting {
                self.write(id, path, &bytes[..fitting], offset)?;
            }
            return Err(Self::error(FailureMode::Enospc));
        }
        // A card remaps a bad sector when it is rewritten.
        let written = offset / BLOCK..(offset + bytes.len() as u64).div_ceil(BLOCK);
        for (path, range) in
            self.broken.extract_if(.., |(broken, _)| broken == path).collect::<Vec<_>>()
        {
            let before = range.start..range.end.min(written.start);
            let after = range.start.max(written.end)..range.end;
            let left = [before, after].into_iter().filter(|range| !range.is_empty());
            self.broken.extend(left.map(|range| (path.clone(), range)));
        }
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let change = Change::Write { offset, bytes: bytes.to_vec() };
        let grew = self.change_content(id, offset + bytes.len(), change)?;
        let counters = self.counters.entry(path.to_owned()).or_default();
        counters.writes += 1;
        counters.bytes_written += bytes.len() as u64;
        counters.growths += u64::from(grew);
        Ok(())
    }

    /// Allocates blocks for a write on a sparse disk. If space runs out, returns the number of
    /// bytes that fit.
    fn allocate(&mut self, id: InodeId, offset: u64, len: usize) -> Option<usize> {
        let mut free = self.sparse.then(|| self.free_bytes() / BLOCK)?;
        let allocated = &mut self.inodes.get_mut(&id)?.allocated;
        for block in offset / BLOCK..(offset + len as u64).div_ceil(BLOCK) {
            if free == 0 && !allocated.contains(&block) {
                return usize::try_from((block * BLOCK).saturating_sub(offset)).ok();
            }
            free -= u64::from(allocated.insert(block));
        }
        None
    }

    pub(super) fn set_len(&mut self, id: InodeId, path: &Path, len: u64) -> io::Result<()> {
        if let Some(inode) = self.inodes.get_mut(&id) {
            inode.allocated.retain(|block| block * BLOCK < len);
        }
        let len = usize::try_from(len).map_err(io::Error::other)?;
        self.change_content(id, len, Change::SetLen(len))?;
        self.counters.entry(path.to_owned()).or_default().growths += 1;
        Ok(())
    }

    /// Returns the id of the latest change to any file.
    pub(super) const fn last_change(&self) -> u64 {
        self.next_id
    }

    /// Applies a change to the page cache and marks it as pending. Returns whether the file grew.
    fn change_content(&mut self, id: InodeId, end: usize, change: Change) -> io::Result<bool> {
        let free = self.free_bytes();
        self.next_id += 1;
        let Some(inode) = self.inodes.get_mut(&id) else {
            return Err(Self::error(FailureMode::Eio));
        };
        let growth = end.saturating_sub(inode.current.len());
        let pending = Pending { id: self.next_id, change, grows: 0 < growth };
        if !self.sparse && free < growth as u64 {
            return Err(Self::error(FailureMode::Enospc));
        }
        Inode::apply(&mut inode.current, &pending.change);
        inode.pending.push(pending);
        Ok(0 < growth)
    }

    fn check_dir(&self, dir: Option<&Path>) -> io::Result<()> {
        match dir {
            Some(dir) if is_root(dir) || self.names.get(dir) == Some(&Node::Dir) => Ok(()),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn change_name(&mut self, change: NameChange) {
        rename_in(&mut self.names, &change);
        self.name_changes.push(change);
    }
}

fn is_root(path: &Path) -> bool {
    path.parent().is_none()
}

fn rename_in(names: &mut BTreeMap<PathBuf, Node>, change: &NameChange) {
    match change {
        NameChange::Link(path, node) => {
            names.insert(path.clone(), *node);
        }
        NameChange::Unlink(path) => {
            names.remove(path);
        }
        NameChange::Exchange(one, other) => {
            if let (Some(&first), Some(&second)) = (names.get(one), names.get(other)) {
                names.extend([(one.clone(), second), (other.clone(), first)]);
            }
        }
        NameChange::Rename(from, to) => {
            if let Some(node) = names.remove(from) {
                names.insert(to.clone(), node);
            }
        }
    }
}
