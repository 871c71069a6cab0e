//! Fixtures that start real processes: k3s-server, and the etcd servers that `.ci/setup` unpacked.
//! The test binaries include this module with `#[path]`.
//!
//! Every process listens on loopback or in a network namespace, keeps its data in its own temporary
//! directory, and is killed when its value is dropped.
//!
//! A [`machine::Machine`] is one k3s-server, a [`cluster::Cluster`] is several, and an
//! [`etcd::Etcd`] is a real etcd. A test that uses a [`Subject`] runs against k3s-server, or
//! against the etcd that `HARNESS_SUBJECT` names. If a real etcd fails such a test, the test is
//! wrong.
#![allow(dead_code, reason = "each test binary uses its own part")]

pub mod certificates;
pub mod client;
pub mod cluster;
pub mod decrypt;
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
pub mod requests;
pub mod require;
pub mod seed;
pub mod status;
pub mod subnet;
pub mod wait;
#[allow(clippy::cast_possible_truncation, reason = "numbers of a test are small")]
pub mod wire;

use std::path::PathBuf;
use std::time::Duration;

/// The time after which a process counts as hung, however busy the machine is. It is not a limit on
/// performance.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(300);

/// The addresses of a server, and the credentials of its clients.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Host and port of the client API.
    pub address: String,
    /// Host and port of the plain HTTP endpoint with /health and /metrics.
    pub metrics_address: String,
    /// The client's files, if the client API uses TLS.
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
    /// Returns the URL of the client API.
    pub fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address)
    }

    /// Returns the flags with which `etcdctl` reaches the server.
    pub fn etcdctl_flags(&self) -> Vec<String> {
        let mut flags = vec![format!("--endpoints={}", self.url())];
        flags.extend(self.tls.iter().flat_map(TlsFiles::etcdctl_flags));
        flags
    }
}

/// The settings of the server under test.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Whether the server uses TLS with client certificates instead of plain HTTP.
    pub tls: bool,
    /// etcd's own settings, each as `name=value`.
    pub etcd_settings: Vec<String>,
}

/// The server under test.
pub enum Subject {
    Ours(Box<machine::Machine>, Endpoint),
    Etcd(Box<etcd::Etcd>),
}

impl Subject {
    /// Starts k3s-server, or the etcd whose version `HARNESS_SUBJECT` names.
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

    /// Sends SIGKILL, as the kernel's out-of-memory killer does.
    pub fn kill(&mut self) {
        match self {
            Self::Ours(machine, _) => machine.kill(),
            Self::Etcd(etcd) => etcd.kill(),
        }
    }

    /// Sends SIGTERM, and asserts a clean exit.
    pub fn stop(&mut self) {
        match self {
            Self::Ours(machine, _) => machine.stop(),
            Self::Etcd(etcd) => assert!(etcd.stop(), "etcd did not stop cleanly"),
        }
    }

    /// Starts the server again with the same data and ports.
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
