//! Starts real processes for tests: our server, and real etcds that `.ci/setup` unpacked. Shared by
//! `#[path]`.
//!
//! Every process listens on loopback or in a network namespace, keeps its data in its own temporary
//! directory, and is killed by its pid when its value is dropped.
//!
//! # Shape
//!
//! A [`machine::Machine`] is our server, a [`cluster::Cluster`] several of them, an [`etcd::Etcd`]
//! the real thing. A test that takes a [`Subject`] runs against our server, or against the etcd
//! named by `HARNESS_SUBJECT`: a test that a real etcd fails is a wrong test.
#![allow(dead_code, reason = "each test binary uses its own part")]

pub mod ask;
pub mod certificates;
pub mod client;
pub mod cluster;
pub mod etcd;
pub mod events;
pub mod evidence;
pub mod fixes;
pub mod init;
pub mod k3s_port;
pub mod kv;
pub mod lan;
pub mod load;
pub mod machine;
pub mod process;
pub mod require;
pub mod seed;
pub mod status;
pub mod street;
pub mod wait;
#[allow(clippy::cast_possible_truncation, reason = "numbers of a test are small")]
pub mod wire;

use std::path::PathBuf;
use std::time::Duration;

/// A process that has not answered after this long hangs, however busy the machine is. What a test
/// promises about time it measures itself.
pub const HANGS: Duration = Duration::from_secs(300);

/// Where a server answers, and what a client must show.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Host and port of the client API.
    pub address: String,
    /// Host and port of the plain HTTP endpoint with /health and /metrics.
    pub metrics_address: String,
    /// Present if the client API speaks TLS.
    pub tls: Option<TlsFiles>,
}

/// Files for a TLS client.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl TlsFiles {
    fn etcdctl_flags(&self) -> [String; 3] {
        [("cacert", &self.ca), ("cert", &self.certificate), ("key", &self.key)]
            .map(|(flag, file)| format!("--{flag}={}", file.display()))
    }
}

impl Endpoint {
    /// The URL of the client API.
    pub fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address)
    }

    /// What `etcdctl` needs to reach the server.
    pub fn etcdctl_flags(&self) -> Vec<String> {
        let mut flags = vec![format!("--endpoints={}", self.url())];
        flags.extend(self.tls.iter().flat_map(TlsFiles::etcdctl_flags));
        flags
    }
}

/// How a test wants its server.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// TLS with client certificates; otherwise plain HTTP.
    pub tls: bool,
    /// etcd's own settings, `name=value`.
    pub etcd_settings: Vec<String>,
}

/// The server under test.
pub enum Subject {
    Ours(Box<machine::Machine>, Endpoint),
    Etcd(Box<etcd::Etcd>),
}

impl Subject {
    /// Starts our server, or the etcd that `HARNESS_SUBJECT` names by version.
    pub fn start(options: &Options) -> Self {
        match std::env::var("HARNESS_SUBJECT") {
            Ok(version) => {
                Self::Etcd(Box::new(etcd::Etcd::start(&etcd::Release::named(&version), options)))
            }
            Err(_) => {
                let machine = machine::Machine::like_etcd(options).started();
                let endpoint = machine.endpoint();
                Self::Ours(Box::new(machine), endpoint)
            }
        }
    }

    pub fn endpoint(&self) -> &Endpoint {
        match self {
            Self::Ours(_, endpoint) => endpoint,
            Self::Etcd(etcd) => etcd.endpoint(),
        }
    }

    /// SIGKILL, as the kernel's out-of-memory killer does it.
    pub fn kill(&mut self) {
        match self {
            Self::Ours(machine, _) => machine.kill(),
            Self::Etcd(etcd) => etcd.kill(),
        }
    }

    /// SIGTERM must end it cleanly.
    pub fn stop(&mut self) {
        match self {
            Self::Ours(machine, _) => machine.stop(),
            Self::Etcd(etcd) => assert!(etcd.stop(), "etcd did not stop cleanly"),
        }
    }

    /// Starts it again on the same data and ports.
    pub fn restart(&mut self) {
        match self {
            Self::Ours(machine, _) => {
                machine.up();
            }
            Self::Etcd(etcd) => etcd.restart(),
        }
    }
}

/// Returns the name of the test that runs on this thread; `None` on a thread that a test started.
pub fn test_name() -> Option<String> {
    // The test harness names each thread after its test. Other threads have no name, or tokio's.
    let name = std::thread::current().name()?.to_owned();
    (name != "main" && !name.contains('-')).then_some(name)
}
