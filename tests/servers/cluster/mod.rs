//! Tests of clusters of real processes that are bootstrapped, joined, killed, paused, partitioned,
//! moved, copied and rolled back.
//!
//! Every server is a `k3s-server` process with its own configuration file, data directory and
//! loopback address, so all of them use the usual ports. The tests assert outcomes and only print
//! times.
//!
//! # Structure
//!
//! [`ledger`] is a write load that records acknowledged writes, and [`storage`] is an S3 server.
//! Each other file tests one subject.

mod ledger;
mod storage;

mod backup_targets;
mod backups;
mod backups_shown;
mod broken_links;
mod conditions;
mod encrypted_backups;
mod failures;
mod faults;
mod flags;
mod full_cards;
mod healing;
mod identity;
mod joining;
mod links;
mod login_message;
mod lost_board;
mod lost_files;
mod membership;
mod messages;
mod moved_directory;
mod old_boards;
mod one_file;
mod outages;
mod outside;
mod owners;
mod power;
mod processors;
mod reset;
mod restore;
mod serving;
mod shared_faults;
mod undelete;
mod upgrade;
