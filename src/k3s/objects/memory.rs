//! Limits the memory that decoded objects take, and names the objects that are left out.

use k3s_server_base::task_health::TaskFault;

/// The memory that one entry of a list or a map takes in addition to its text.
pub const ENTRY_BYTES: usize = 128;

/// The size above which an object is unusual.
const ORDINARY_BYTES_MAX: usize = 16 << 10;

/// The memory for the objects of one kind that a task keeps at the same time.
#[derive(Debug)]
pub struct MemoryShare {
    ordinary_bytes_left: usize,
    large_bytes_left: usize,
}

impl MemoryShare {
    /// Creates a share of which one half is for large objects, so that those displace no others.
    pub const fn new(bytes: usize) -> Self {
        Self { ordinary_bytes_left: bytes / 2, large_bytes_left: bytes / 2 }
    }

    /// Takes the memory for an object, and returns whether there was room.
    pub const fn admit(&mut self, bytes: usize) -> bool {
        let left = if bytes > ORDINARY_BYTES_MAX {
            &mut self.large_bytes_left
        } else {
            &mut self.ordinary_bytes_left
        };
        let Some(rest) = left.checked_sub(bytes) else { return false };
        *left = rest;
        true
    }
}

/// The objects that a task has skipped to stay within its memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftOut {
    count: usize,
    first_key: String,
}

impl LeftOut {
    pub fn add(&mut self, key: &[u8]) {
        if self.is_empty() {
            self.first_key = format!("{:.200}", String::from_utf8_lossy(key));
        }
        self.count += 1;
    }

    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the fault with which the task tells the operator of these objects.
    pub fn fault(&self) -> Option<TaskFault> {
        let first_key = &self.first_key;
        match self.count {
            0 => None,
            1 => Some(TaskFault::LeavesOut(first_key.clone())),
            count => Some(TaskFault::LeavesOut(format!("{first_key} and {} more", count - 1))),
        }
    }
}
