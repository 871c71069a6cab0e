//! The validated configuration as typed values.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::backups::BackupSettings;
use super::cidr::Cidr;
use super::etcd_args::EtcdOptions;
use super::key::ConfigKey;
use super::origin::ValueOrigin;
use super::secret::Secret;
use super::url::ServerUrl;

/// The action requested for this server's first start. Later starts resume from the data on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// No mode is configured: resume, or bootstrap a single-server cluster.
    Standalone,
    /// `cluster-init` is set: resume, or bootstrap a cluster that other servers can join.
    Bootstrap,
    /// `server` is set: resume, or join through that server. Whether this fits the data on disk is
    /// decided later.
    Join(ServerUrl),
    /// `cluster-servers` is set: resume, join through a listed server, or bootstrap together with
    /// all of them.
    Listed,
    /// `cluster-reset` is set: become the only member, optionally from a backup.
    Reset {
        /// The backup to restore (`cluster-reset-restore-path`).
        restore: Option<PathBuf>,
    },
}

/// A setting that refers to another datastore, which matters only for a first start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatastoreArgument {
    /// The name of the key.
    pub name: &'static str,
    /// The place where the key was set.
    pub origin: ValueOrigin,
}

impl fmt::Display for DatastoreArgument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.origin)
    }
}

/// The source of the token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenSource {
    /// The token is written in the configuration.
    Inline(Secret),
    /// The token is in a file, which may not exist yet.
    File(PathBuf),
    /// The token is in a credential file that systemd provides.
    Credential(PathBuf),
}

/// The addresses on which one of this daemon's services listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddresses {
    /// Exactly these addresses. Port 0 lets the kernel choose.
    At(Vec<SocketAddr>),
    /// One port on loopback, and optionally on the node's addresses.
    Port {
        port: u16,
        /// Whether to listen on the node's addresses too.
        node_addresses: bool,
    },
}

impl ListenAddresses {
    /// Returns the socket addresses to bind, given the node's addresses.
    pub fn addresses(&self, node: &[IpAddr]) -> Vec<SocketAddr> {
        match self {
            Self::At(addresses) => addresses.clone(),
            Self::Port { port, node_addresses } => {
                let mut ips = vec![IpAddr::V4(Ipv4Addr::LOCALHOST)];
                if *node_addresses {
                    ips.extend(node.iter().filter(|address| !address.is_loopback()));
                }
                ips.into_iter().map(|ip| SocketAddr::new(ip, *port)).collect()
            }
        }
    }
}

/// The type of storage that holds the datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageMedium {
    /// Detect the type.
    Auto,
    /// An SD card or eMMC.
    Sd,
    /// An SSD or faster storage.
    Ssd,
}

/// The cluster's networks, with defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNetworks {
    /// The pod networks (`cluster-cidr`), in order.
    pub cluster_cidrs: Vec<Cidr>,
    /// The service networks (`service-cidr`), in order.
    pub service_cidrs: Vec<Cidr>,
    /// The DNS service addresses (`cluster-dns`), in order.
    pub cluster_dns: Vec<IpAddr>,
}

/// The configured keys that are passed to K3s, in the order of the key table.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Passthrough(pub(super) Vec<(&'static ConfigKey, Vec<String>)>);

impl Passthrough {
    /// Iterates over the keys and their values, which may be secret ([`ConfigKey::is_secret`]).
    pub fn iter(&self) -> impl Iterator<Item = (&'static ConfigKey, &[String])> {
        self.0.iter().map(|(key, values)| (*key, values.as_slice()))
    }
}

impl fmt::Debug for Passthrough {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(key, _)| key.name)).finish()
    }
}

/// The validated settings that the daemon uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigValues {
    /// The data directory of this daemon.
    pub db_dir: PathBuf,
    /// The data directory of K3s.
    pub data_dir: PathBuf,
    /// The name of this node, in lower case.
    pub node_name: String,
    /// The addresses of this node: `node-ip`, or else the detected address, if there is one.
    pub node_ips: Vec<IpAddr>,
    /// The external addresses of this node.
    pub node_external_ips: Vec<IpAddr>,
    /// The value of `cluster-address`, which applies only to a cluster that has never had an
    /// address.
    pub cluster_address: Option<Ipv4Addr>,
    /// Additional names for the certificates.
    pub tls_sans: Vec<String>,
    /// The action requested for the first start.
    pub start: StartMode,
    /// The entries of `cluster-servers`, sorted.
    pub cluster_servers: Vec<ServerUrl>,
    /// The settings which show that the data is or was in another datastore: `datastore-endpoint`,
    /// unless it points at this daemon, and its related keys.
    pub datastore_arguments: Vec<DatastoreArgument>,
    /// The source of the token, if one is configured.
    pub token: Option<TokenSource>,
    /// The listen addresses of the etcd client API.
    pub client_listen: ListenAddresses,
    /// The listen addresses for other servers.
    pub peer_listen: ListenAddresses,
    /// The listen addresses for metrics, health checks and the status page.
    pub metrics_listen: ListenAddresses,
    /// Whether the client API is served without TLS. If so, all its addresses are loopback.
    pub insecure_http: bool,
    /// The settings from `etcd-arg`.
    pub etcd: EtcdOptions,
    /// The time that a lease renewal may wait to be batched with other writes, if configured.
    pub wal_linger: Option<Duration>,
    /// The type of storage that holds the datastore.
    pub storage_medium: StorageMedium,
    pub network: ClusterNetworks,
    pub backups: BackupSettings,
    /// Whether debug logging is enabled.
    pub debug: bool,
    /// The settings to pass to K3s.
    pub passthrough: Passthrough,
}
