//! Upgrades the packages and the K3s of all boards, as a rollout.
//!
//! # Shape
//!
//! A command or the window of `auto-upgrade` (`schedule`) asks for an
//! [`Upgrade`](crate::rollout::upgrade::Upgrade). [`begin`] has what comes before the first turn:
//! the checks, by what each server has [`Installed`], the backup, and the hold on the data format.
//! In its turn root does the `work`, with [`apt`] or `k3s`. [`files`] brings a file from the server
//! that root has handed it to, and [`keys`] says whose files a board takes.
//!
//! # Invariants
//!
//! - No upgrade begins without a backup.
//! - The data format is held from before the first package is installed until an upgrade of
//!   packages has ended well.

pub mod apt;
pub mod begin;
pub mod files;
mod hold;
mod installed;
mod k3s;
pub mod keys;
mod schedule;
mod work;

pub use self::installed::Installed;

pub use hold::release_format;
pub use schedule::UpgradeScheduler;
