//! A FUSE file system with one file, `disk.img`, whose requests take as long as those of an SD
//! card.
//!
//! The FUSE thread computes when each request will be complete, and a second thread sends the reply
//! at that time. Requests complete in order, as on a card with one queue slot.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{
    Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, KernelConfig, LockOwner, MountOption, OpenFlags, ReplyAttr, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request, SessionACL, SetAttr,
    WriteFlags,
};

use super::state::State;
use crate::sys;

/// The name of the only file in the FUSE file system.
pub const IMAGE: &str = "disk.img";

/// The offset and length of a read that gets no reply before [`Card::unplug`]. No file system reads
/// this sector alone.
pub const PLUG: (u64, u32) = (512, 512);

const ROOT_INODE: u64 = 1;
const IMAGE_INODE: u64 = 2;
const FOREVER: Duration = Duration::from_secs(3_600);

/// A reply that is not due yet.
enum PendingReply {
    Written(ReplyWrite, u32),
    Read(ReplyData, Vec<u8>),
    Flushed(ReplyEmpty, u64),
    Done(ReplyEmpty),
}

/// The card, shared by the FUSE thread, the reply thread and the control socket.
pub struct Card {
    state: Mutex<State>,
    pending_replies: Mutex<VecDeque<(Instant, PendingReply)>>,
    wake: Condvar,
    plugs: Mutex<Vec<ReplyData>>,
    /// The sparse file that holds the card's data.
    pub image: File,
}

impl Card {
    pub fn new(state: State, image: File) -> Self {
        let (pending_replies, wake, plugs) = Default::default();
        Self { state: Mutex::new(state), pending_replies, wake, plugs, image }
    }

    /// Returns the pending reads of [`PLUG`].
    pub fn plugs(&self) -> MutexGuard<'_, Vec<ReplyData>> {
        self.plugs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn unplug(&self) {
        self.plugs().drain(..).for_each(|reply| reply.data(&[0; PLUG.1 as usize]));
    }

    /// Locks the state. A panic ends the process, so the lock is never found poisoned.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pending_replies(&self) -> MutexGuard<'_, VecDeque<(Instant, PendingReply)>> {
        self.pending_replies.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn submit(&self, due: Instant, slow: bool, pending: PendingReply) {
        let mut pending_replies = self.pending_replies();
        if !slow && pending_replies.is_empty() {
            drop(pending_replies);
            self.complete(pending);
            return;
        }
        pending_replies.push_back((due, pending));
        drop(pending_replies);
        self.wake.notify_one();
    }

    fn complete(&self, pending: PendingReply) {
        let mut state = self.state();
        let cut = state.cut;
        if let PendingReply::Flushed(_, sequence) = &pending {
            state.durable_up_to(*sequence);
        }
        drop(state);
        match pending {
            PendingReply::Written(reply, _) if cut => reply.error(Errno::EIO),
            PendingReply::Read(reply, _) if cut => reply.error(Errno::EIO),
            PendingReply::Flushed(reply, _) | PendingReply::Done(reply) if cut => {
                reply.error(Errno::EIO)
            }
            PendingReply::Written(reply, length) => reply.written(length),
            PendingReply::Read(reply, data) => reply.data(&data),
            PendingReply::Flushed(reply, _) | PendingReply::Done(reply) => reply.ok(),
        }
    }

    /// Sends the replies in order, each when it is due.
    fn send_replies(&self) {
        sys::exact_sleeps();
        loop {
            let due = {
                let mut pending_replies = self.pending_replies();
                loop {
                    match pending_replies.front() {
                        Some((due, _)) => break *due,
                        None => {
                            pending_replies = self
                                .wake
                                .wait(pending_replies)
                                .unwrap_or_else(PoisonError::into_inner);
                        }
                    }
                }
            };
            // Sleep in short steps, so that a power cut interrupts a long stall.
            while Instant::now() < due && !self.state().cut {
                sys::sleep_until(due.min(Instant::now() + Duration::from_millis(50)));
            }
            let next = self.pending_replies().pop_front();
            if let Some((_, pending)) = next {
                self.complete(pending);
            }
        }
    }
}

/// Serves the card at `mount_point` until it is unmounted.
pub fn serve(card: Arc<Card>, mount_point: &Path) -> io::Result<()> {
    let replying = Arc::clone(&card);
    std::thread::spawn(move || replying.send_replies());
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName("sdcard".into()), MountOption::NoAtime];
    config.acl = SessionACL::All;
    fuser::mount(Disk { card }, mount_point, &config)
}

struct Disk {
    card: Arc<Card>,
}

impl Disk {
    fn attributes(&self, inode: u64) -> FileAttr {
        let is_image = inode == IMAGE_INODE;
        let size = if is_image { self.card.state().size } else { 0 };
        FileAttr {
            ino: INodeNo(inode),
            size,
            blocks: size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if is_image { FileType::RegularFile } else { FileType::Directory },
            perm: if is_image { 0o600 } else { 0o700 },
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            flags: 0,
            blksize: 4096,
        }
    }
}

impl Filesystem for Disk {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // If a setting is refused, the kernel's default works too.
        let _ = config.set_max_background(64);
        let _ = config.set_congestion_threshold(64);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if u64::from(parent) == ROOT_INODE && name == IMAGE {
            reply.entry(&FOREVER, &self.attributes(IMAGE_INODE), Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match u64::from(inode) {
            inode @ (ROOT_INODE | IMAGE_INODE) => reply.attr(&FOREVER, &self.attributes(inode)),
            _ => reply.error(Errno::ENOENT),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        _: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        reply.attr(&FOREVER, &self.attributes(inode.into()));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(1), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        if u64::from(inode) != ROOT_INODE {
            reply.error(Errno::ENOTDIR);
            return;
        }
        let entries = [
            (ROOT_INODE, FileType::Directory, "."),
            (ROOT_INODE, FileType::Directory, ".."),
            (IMAGE_INODE, FileType::RegularFile, IMAGE),
        ];
        for (index, (inode, kind, name)) in entries.iter().enumerate().skip(offset as usize) {
            if reply.add(INodeNo(*inode), index as u64 + 1, *kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        if (offset, size) == PLUG {
            self.card.plugs().push(reply);
            return;
        }
        let now = Instant::now();
        let mut state = self.card.state();
        let length = u64::from(size).min(state.size.saturating_sub(offset)) as usize;
        let mut data = vec![0; length];
        if state.cut || self.card.image.read_exact_at(&mut data, offset).is_err() {
            drop(state);
            reply.error(Errno::EIO);
            return;
        }
        let due = state.read(offset, length as u64, now);
        let slow = state.slow;
        drop(state);
        self.card.submit(due, slow, PendingReply::Read(reply, data));
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut state = self.card.state();
        let due = state.write(&self.card.image, offset, data, Instant::now());
        let slow = state.slow;
        drop(state);
        match due {
            Ok(due) => self.card.submit(due, slow, PendingReply::Written(reply, data.len() as u32)),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let mut state = self.card.state();
        if state.cut {
            drop(state);
            reply.error(Errno::EIO);
            return;
        }
        let (due, sequence) = state.flush(Instant::now());
        let slow = state.slow;
        drop(state);
        self.card.submit(due, slow, PendingReply::Flushed(reply, sequence));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    /// Handles the loop device's discards.
    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let discards = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_ZERO_RANGE;
        if !mode.intersects(discards) {
            reply.error(Errno::EOPNOTSUPP);
            return;
        }
        let mut state = self.card.state();
        if state.cut || sys::punch_hole(&self.card.image, offset, length).is_err() {
            drop(state);
            reply.error(Errno::EIO);
            return;
        }
        let due = state.discard(Instant::now());
        let slow = state.slow;
        drop(state);
        self.card.submit(due, slow, PendingReply::Done(reply));
    }
}
