//! System tests: the real units on hosts with their own systemd. These tests need root.
//!
//! Every host is a Debian in a systemd-nspawn container, with an overlay as its disk, an address on
//! a bridge, and the package's files. Nothing of a host is visible outside its namespaces. The
//! tests use the operator's tools: `k3s-server`, `systemctl`, `journalctl` and `etcdctl`.
//!
//! The fixtures are [`host`] for one container, [`lab`] for several on a switch, [`layout`] for the
//! package's files, [`fake`] for the fake K3s, and [`scenario`] and [`client`] for common
//! scenarios. Each of the other files tests one subject.

mod client;
mod fake;
mod file_map;
mod host;
mod journal;
mod lab;
mod layout;
mod scenario;

mod address;
mod applying;
mod backup_disks;
mod board;
mod bus;
mod carrying;
mod credentials;
mod faults;
mod file_systems;
mod forming;
mod huge_deletion;
mod importing;
mod k3s;
mod k3s_elsewhere;
mod k3s_install;
mod k3s_releases;
mod k3s_remedies;
mod kernel_defaults;
mod lost_settings;
mod mismatches;
mod moving;
mod network;
mod nodes;
mod notifying;
mod one_line;
mod opened_backups;
mod other_networks;
mod package;
mod pod_check;
mod real_k3s;
mod rebooting;
mod reconfiguring;
mod remedies;
mod rollouts;
mod secrets;
mod server_names;
mod setting_needs;
mod status_page;
mod stopping;
mod tools;
mod upgrading;
mod watchdog;
mod worker_names;
mod worker_token;
