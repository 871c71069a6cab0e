//! Hosts with a systemd of their own: the real unit, edited YAML, `systemctl start`, and everything that happens to a host after that.
//!
//! Every host is a booted Debian in a systemd-nspawn container, with its own disk (an overlay), its own address on a bridge, and
//! the files of the package in their places. Nothing is seen of it outside its namespaces. What is asserted is what an operator
//! sees: `systemctl`, `journalctl`, `etcdctl`.
//!
//! # Shape
//!
//! [`host`] is one machine, [`lab`] three of them on a switch, [`layout`] puts the package's files into place, [`story`] is what they
//! have in common. The other files are the tests, one subject each.

mod client;
mod fake;
mod host;
mod lab;
mod layout;
mod story;

mod address;
mod board;
mod bus;
mod carrying;
mod credentials;
mod faults;
mod forming;
mod importing;
mod k3s;
mod k3s_elsewhere;
mod k3s_install;
mod k3s_remedies;
mod mismatches;
mod network;
mod nodes;
mod one_line;
mod package;
mod real_k3s;
mod rebooting;
mod reconfiguring;
mod remedies;
mod rollouts;
mod status_page;
mod upgrading;
mod watchdog;
