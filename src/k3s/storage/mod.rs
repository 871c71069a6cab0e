//! The directories that hold data.
//!
//! [`disks`] waits for separate disks, [`backup_target`] accesses a disk that may hang, and
//! [`grant`] gives the daemon's account access.

pub mod backup_target;
pub mod disks;
pub mod grant;
