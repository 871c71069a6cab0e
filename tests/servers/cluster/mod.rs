//! Clusters of real processes: bootstrapped, joined, killed, paused, cut off, moved, copied and put
//! back, with etcd's own client.
//!
//! Every server is a `k3s-server` process with a configuration file, a data directory and a
//! loopback address of its own, so that all of them listen on the usual ports. What is measured is
//! printed; what is asserted are outcomes, and times only as bounds that a loaded machine keeps.
//!
//! # Shape
//!
//! [`ledger`] is a load that remembers its acknowledged writes, [`storage`] a server of S3. The
//! other files are the tests, one subject each.

mod ledger;
mod storage;

mod backups;
mod broken_links;
mod conditions;
mod failures;
mod faults;
mod flags;
mod full_cards;
mod healing;
mod identity;
mod joining;
mod links;
mod lost_board;
mod membership;
mod messages;
mod outages;
mod outside;
mod owners;
mod power;
mod processors;
mod reset;
mod restore;
mod serving;
mod upgrade;
