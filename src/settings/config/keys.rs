//! The one table of keys. Parser, help, environment, merge, completion and the example file all
//! read it.
//!
//! A key of the configuration file, a long flag and a row here are the same thing; to add one, add
//! a row and run the tests, which say what else must follow (`config.example.yaml`).
//!
//! # Invariants
//!
//! - The server flags of K3s as of its 2026 sources have a row each, so that a K3s file or command
//!   line works unchanged.
//! - Every default parses as its own kind.
//! - Names, one-letter flags and environment variables are unique.

use super::key::Group as G;
use super::key::ValueKind as K;
use super::key::{ConfigKey, KeyRole};

/// Components that `disable` knows.
pub const COMPONENTS: &[&str] =
    &["coredns", "servicelb", "traefik", "local-storage", "metrics-server", "runtimes", "ccm"];

/// Where our configuration lives.
pub const DEFAULT_FILE: &str = "/etc/k3s/config.yaml";

/// Where K3s keeps its own.
pub const UPSTREAM_FILE: &str = "/etc/rancher/k3s/config.yaml";

/// State of this daemon when systemd does not name a directory.
pub const DEFAULT_DB_DIR: &str = "/var/lib/k3s-server";

/// State of K3s.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/rancher/k3s";

/// Every key, in the order of the help text.
pub static KEYS: &[ConfigKey] = &[
    // What only we have.
    ConfigKey::new("db-dir", K::Path, G::Store, "Directory of the log and the datastore of this server")
        .env(&["K3S_DB_DIR", "STATE_DIRECTORY"])
        .default(DEFAULT_DB_DIR)
        .ours(),
    ConfigKey::new("storage-medium", K::OneOf(&["auto", "sd", "ssd"]), G::Store, "Type of storage: `sd` gathers writes to spare the card, `ssd` favours latency")
        .default("auto")
        .ours(),
    ConfigKey::new("wal-linger", K::Duration, G::Store, "How long a write that only renews a lease may wait to be batched with other writes; at most 1s")
        .default_note("1s on an SD card, 50ms on a drive, 250ms where it is not known which")
        .ours(),
    ConfigKey::new("client-listen", K::SocketAddress, G::Store, "Addresses of the etcd client API")
        .default_note("port 2379 on loopback and on every node-ip")
        .split()
        .ours(),
    ConfigKey::new("peer-listen", K::SocketAddress, G::Store, "Addresses for the other servers and for joining ones")
        .default_note("port 2380 on loopback and on every node-ip")
        .split()
        .ours(),
    ConfigKey::new("metrics-listen", K::SocketAddress, G::Store, "Addresses of metrics, health and status over plain HTTP")
        .default_note("port 2381 on loopback; on every node-ip too with etcd-expose-metrics")
        .split()
        .ours(),
    ConfigKey::new("status-page", K::Bool, G::Store, "Open port 2381 to the network, with the status page, metrics and health: on every node-ip and at the cluster's address")
        .default("false")
        .ours(),
    ConfigKey::new("auto-upgrade", K::Window, G::Store, "When this server begins an upgrade of all boards, with apt's updates and K3s' patch releases, such as \"Sun 03:00\"")
        .default_note("never")
        .ours(),
    ConfigKey::new("k3s-mirror", K::Mirror, G::Store, "Server from which this board downloads K3s in an upgrade; it has VERSION/FILE")
        .default_note("K3s' own releases")
        .ours(),
    ConfigKey::new("backup-copies", K::Int(0, 1_000_000), G::Store, "Room in MiB for copies of the other servers' backups on this one's card; 0 keeps none")
        .default("512")
        .ours(),
    ConfigKey::new("insecure-http", K::Bool, G::Store, "Serve the etcd client API without TLS, on loopback addresses only; for tests and demonstrations")
        .default("false")
        .ours(),
    ConfigKey::new("notify-url", K::Secret, G::Store, "Where to send a message when the cluster needs its owner, and when that is over: ntfy, Gotify, Home Assistant, or any receiver of JSON")
        .ours(),
    ConfigKey::new("notify-format", K::OneOf(&["auto", "ntfy", "json", "discord", "slack", "telegram"]), G::Store, "Form of those messages; auto: by the host in notify-url, and json for one that is not known")
        .default("auto")
        .ours(),
    ConfigKey::new("heartbeat-url", K::Secret, G::Store, "Called every minute while all is well, for a service that tells when the calls end")
        .ours(),
    // Cluster.
    ConfigKey::new("token", K::Secret, G::Cluster, "Secret that servers and agents share to join the cluster")
        .short('t')
        .env(&["K3S_TOKEN"])
        .both(),
    ConfigKey::new("token-file", K::Path, G::Cluster, "File that holds the token; wins over token")
        .env(&["K3S_TOKEN_FILE"])
        .both(),
    ConfigKey::new("agent-token", K::Secret, G::Cluster, "Secret for agents, with which a server cannot join")
        .env(&["K3S_AGENT_TOKEN"]),
    ConfigKey::new("agent-token-file", K::Path, G::Cluster, "File that holds the agent token; wins over agent-token")
        .env(&["K3S_AGENT_TOKEN_FILE"]),
    ConfigKey::new("server", K::ServerUrl, G::Cluster, "URL of a server to join; with port 6443 or none, port 2380 is used")
        .short('s')
        .env(&["K3S_URL"])
        .ours(),
    ConfigKey::new("cluster-init", K::Bool, G::Cluster, "Found a new cluster of which this is the first server, with the data of the K3s on this host if there is one")
        .env(&["K3S_CLUSTER_INIT"])
        .default("false")
        .ours(),
    ConfigKey::new("cluster-init-empty", K::Bool, G::Cluster, "Found an empty cluster even if there is a K3s on this host, and leave its data alone")
        .default("false")
        .ours(),
    ConfigKey::new("agent", K::Bool, G::Cluster, "Be a worker of the cluster that server names: run pods, hold no datastore")
        .default("false")
        .ours(),
    ConfigKey::new("cluster-address", K::Address, G::Cluster, "Free IPv4 address in the servers' network that one living server holds; the cluster remembers it")
        .ours(),
    ConfigKey::new("renew-certificates", K::Bool, G::Cluster, "Restart K3s on this board, in its turn, when its certificates have less than 90 days left")
        .default("true")
        .ours(),
    ConfigKey::new("cluster-reset", K::Bool, G::Cluster, "Drop all other servers from the cluster and go on alone with this one's data")
        .env(&["K3S_CLUSTER_RESET"])
        .default("false")
        .ours(),
    ConfigKey::new("cluster-reset-restore-path", K::Path, G::Cluster, "With cluster-reset: replace the data by this backup: a file, or the name of one in etcd-snapshot-dir")
        .ours(),
    ConfigKey::new("secrets-encryption", K::Bool, G::Cluster, "Let the API server encrypt Secrets before it stores them")
        .default("false")
        .critical(),
    ConfigKey::new("secrets-encryption-provider", K::OneOf(&["aescbc", "secretbox"]), G::Cluster, "Cipher for secrets-encryption")
        .default("aescbc")
        .critical(),
    // Networking.
    ConfigKey::new("cluster-cidr", K::Cidr, G::Networking, "Networks that pods get their addresses from, at most one of each IP family")
        .default("10.42.0.0/16")
        .default_note("10.42.0.0/16, or fd00:42::/56 where the first node-ip is IPv6")
        .split()
        .critical(),
    ConfigKey::new("service-cidr", K::Cidr, G::Networking, "Networks that services get their addresses from, at most one of each IP family")
        .default("10.43.0.0/16")
        .default_note("10.43.0.0/16, or fd00:43::/112 where the first node-ip is IPv6")
        .split()
        .critical(),
    ConfigKey::new("service-node-port-range", K::PortRange, G::Networking, "Ports that services of type NodePort may take")
        .default("30000-32767")
        .critical(),
    ConfigKey::new("cluster-dns", K::Address, G::Networking, "Service addresses of the cluster's DNS, inside service-cidr")
        .default_note("the tenth address of each service-cidr, 10.43.0.10")
        .split()
        .critical(),
    ConfigKey::new("cluster-domain", K::Domain, G::Networking, "DNS domain of the cluster")
        .default("cluster.local")
        .critical(),
    ConfigKey::new("flannel-backend", K::OneOf(&["none", "vxlan", "host-gw", "wireguard-native"]), G::Networking, "How flannel carries pod traffic between nodes; none: bring your own network plug-in")
        .default("vxlan")
        .critical(),
    ConfigKey::new("flannel-ipv6-masq", K::Bool, G::Networking, "Masquerade IPv6 traffic of pods")
        .default("false")
        .critical(),
    ConfigKey::new("flannel-external-ip", K::Bool, G::Networking, "Send flannel traffic to the nodes' external addresses")
        .default("false")
        .critical(),
    ConfigKey::new("egress-selector-mode", K::OneOf(&["agent", "cluster", "pod", "disabled"]), G::Networking, "Which connections of the API server go through the agents' tunnels")
        .default("agent")
        .critical(),
    ConfigKey::new("servicelb-namespace", K::Label, G::Networking, "Namespace of the service load balancer's pods")
        .default("kube-system")
        .critical(),
    // Components.
    ConfigKey::new("disable", K::Component, G::Components, "Packaged components to leave out, and to remove where they run: coredns, servicelb, traefik, local-storage, metrics-server, runtimes, ccm, or own add-ons")
        .split()
        .critical(),
    ConfigKey::new("disable-scheduler", K::Bool, G::Components, "Run no scheduler on this server").default("false"),
    ConfigKey::new("disable-cloud-controller", K::Bool, G::Components, "Run no cloud controller manager")
        .default("false")
        .critical(),
    ConfigKey::new("disable-kube-proxy", K::Bool, G::Components, "Run no kube-proxy").default("false").critical(),
    ConfigKey::new("disable-network-policy", K::Bool, G::Components, "Run no network policy controller")
        .default("false")
        .critical(),
    ConfigKey::new("disable-helm-controller", K::Bool, G::Components, "Run no Helm controller")
        .default("false")
        .critical(),
    ConfigKey::new("disable-apiserver", K::Bool, G::Components, "Run no API server on this server").default("false").hidden(),
    ConfigKey::new("disable-controller-manager", K::Bool, G::Components, "Run no controller manager on this server")
        .default("false")
        .hidden(),
    ConfigKey::new("disable-etcd", K::Bool, G::Components, "Hold no copy of the datastore on this server; refused, as nothing would be left to do")
        .default("false")
        .ours()
        .hidden(),
    ConfigKey::new("disable-agent", K::Bool, G::Components, "Run no kubelet on this server").default("false").hidden(),
    ConfigKey::new("embedded-registry", K::Bool, G::Components, "Let nodes serve each other's container images")
        .default("false")
        .critical(),
    ConfigKey::new("supervisor-metrics", K::Bool, G::Components, "Serve K3s' own metrics on its supervisor port")
        .default("false")
        .critical(),
    // Database.
    ConfigKey::new("etcd-expose-metrics", K::Bool, G::Database, "Serve metrics, health and status on the node's addresses too, not only on loopback")
        .default("false")
        .ours(),
    ConfigKey::new("etcd-disable-snapshots", K::Bool, G::Database, "Make no backups on a schedule").default("false").ours(),
    ConfigKey::new("etcd-snapshot-name", K::Text, G::Database, "Beginning of the names of scheduled backups")
        .default("etcd-snapshot")
        .ours(),
    ConfigKey::new("etcd-snapshot-schedule-cron", K::Schedule, G::Database, "When one server of the cluster makes a backup, as in cron, in local time")
        .default("0 */12 * * *")
        .ours(),
    ConfigKey::new("etcd-snapshot-reconcile-interval", K::Duration, G::Database, "How often the servers compare which backups they have")
        .default("10m")
        .ours(),
    ConfigKey::new("etcd-snapshot-retention", K::Int(0, 100_000), G::Database, "Scheduled backups that a server keeps; 0 keeps all")
        .default("5")
        .ours(),
    ConfigKey::new("etcd-snapshot-dir", K::Path, G::Database, "Directory for backups, which the user k3s-server may write to")
        .default_note("backups in db-dir")
        .ours(),
    ConfigKey::new("etcd-snapshot-compress", K::Bool, G::Database, "Compress backups (zip)").default("false").ours(),
    ConfigKey::new("etcd-s3", K::Bool, G::Database, "Copy backups to S3-compatible storage").default("false").ours(),
    ConfigKey::new("etcd-s3-endpoint", K::Text, G::Database, "Host and port of the S3 service").default("s3.amazonaws.com").ours(),
    ConfigKey::new("etcd-s3-endpoint-ca", K::Text, G::Database, "Certificate authority of the S3 service: a file, or base64 text").ours(),
    ConfigKey::new("etcd-s3-skip-ssl-verify", K::Bool, G::Database, "Accept any certificate from the S3 service").default("false").ours(),
    ConfigKey::new("etcd-s3-access-key", K::Secret, G::Database, "S3 access key").env(&["AWS_ACCESS_KEY_ID"]).ours(),
    ConfigKey::new("etcd-s3-secret-key", K::Secret, G::Database, "S3 secret key").env(&["AWS_SECRET_ACCESS_KEY"]).ours(),
    ConfigKey::new("etcd-s3-session-token", K::Secret, G::Database, "S3 session token").env(&["AWS_SESSION_TOKEN"]).ours(),
    ConfigKey::new("etcd-s3-bucket", K::Text, G::Database, "S3 bucket").ours(),
    ConfigKey::new("etcd-s3-bucket-lookup-type", K::OneOf(&["auto", "dns", "path"]), G::Database, "Whether the bucket is part of the host name or of the path")
        .default("auto")
        .ours(),
    ConfigKey::new("etcd-s3-region", K::Text, G::Database, "S3 region").default("us-east-1").ours(),
    ConfigKey::new("etcd-s3-folder", K::Text, G::Database, "Folder in the bucket").ours(),
    ConfigKey::new("etcd-s3-retention", K::Int(0, 100_000), G::Database, "Scheduled backups to keep in S3, if not as many as etcd-snapshot-retention; 0 keeps all").default("5").ours(),
    ConfigKey::new("etcd-s3-proxy", K::Secret, G::Database, "Proxy for S3, instead of the one in the environment; `none` for none").ours(),
    ConfigKey::new("etcd-s3-config-secret", K::Text, G::Database, "Secret in kube-system that holds the S3 settings, used when no other is given").ours(),
    ConfigKey::new("etcd-s3-insecure", K::Bool, G::Database, "Talk plain HTTP to the S3 service").default("false").ours(),
    ConfigKey::new("etcd-s3-timeout", K::Duration, G::Database, "Longest time for one request to S3; a large backup takes several").default("5m").ours(),
    ConfigKey::new("datastore-endpoint", K::Secret, G::Database, "Addresses of this store, for K3s; another datastore is refused, as this daemon is the datastore")
        .env(&["K3S_DATASTORE_ENDPOINT"])
        .ours(),
    ConfigKey::new("datastore-cafile", K::Path, G::Database, "Certificate authority of the datastore, for K3s")
        .env(&["K3S_DATASTORE_CAFILE"])
        .ours(),
    ConfigKey::new("datastore-certfile", K::Path, G::Database, "Client certificate for the datastore, for K3s")
        .env(&["K3S_DATASTORE_CERTFILE"])
        .ours(),
    ConfigKey::new("datastore-keyfile", K::Path, G::Database, "Client key for the datastore, for K3s")
        .env(&["K3S_DATASTORE_KEYFILE"])
        .ours(),
    ConfigKey::new("kine-tls", K::Bool, G::Database, "TLS between K3s and kine; not used").default("false").ours().hidden(),
    // Data, listener, client, storage.
    ConfigKey::new("data-dir", K::Path, G::Data, "Directory of K3s").agent()
        .short('d')
        .env(&["K3S_DATA_DIR"])
        .default(DEFAULT_DATA_DIR)
        .both(),
    ConfigKey::new("bind-address", K::Address, G::Listener, "Address K3s listens on").agent().default_note("all addresses"),
    ConfigKey::new("https-listen-port", K::PORT, G::Listener, "Port of the API server").default("6443"),
    ConfigKey::new("supervisor-port", K::Int(0, 65_535), G::Listener, "Port of K3s' supervisor").env(&["K3S_SUPERVISOR_PORT"]).hidden(),
    ConfigKey::new("apiserver-port", K::Int(0, 65_535), G::Listener, "Inner port of the API server").env(&["K3S_APISERVER_PORT"]).hidden(),
    ConfigKey::new("apiserver-bind-address", K::Address, G::Listener, "Inner address of the API server")
        .env(&["K3S_APISERVER_BIND_ADDRESS"])
        .hidden(),
    ConfigKey::new("advertise-address", K::Address, G::Listener, "Address that the API server tells the cluster")
        .default_note("node-external-ip or node-ip"),
    ConfigKey::new("advertise-port", K::Int(0, 65_535), G::Listener, "Port that the API server tells the cluster").default_note("https-listen-port"),
    ConfigKey::new("tls-san", K::Host, G::Listener, "More host names and addresses for the server certificates").split().both(),
    ConfigKey::new("tls-san-security", K::Bool, G::Listener, "Refuse names in the API server's certificate that are not configured").default("true"),
    ConfigKey::new("write-kubeconfig", K::Path, G::Client, "Where to write the administrator's kubeconfig").short('o').env(&["K3S_KUBECONFIG_OUTPUT"]),
    ConfigKey::new("write-kubeconfig-mode", K::Text, G::Client, "Mode of that file, in quotes: \"0640\"").env(&["K3S_KUBECONFIG_MODE"]),
    ConfigKey::new("write-kubeconfig-group", K::Text, G::Client, "Group of that file").env(&["K3S_KUBECONFIG_GROUP"]),
    ConfigKey::new("write-kubeconfig-name", K::Text, G::Client, "Name of cluster, user and context in that file")
        .env(&["K3S_KUBECONFIG_NAME"])
        .default("default"),
    ConfigKey::new("helm-job-image", K::Text, G::Client, "Image for Helm jobs; newer name: helm-controller-arg default-job-image"),
    ConfigKey::new("default-local-storage-path", K::Path, G::Storage, "Directory of the local-path storage class"),
    // Flags for components.
    ConfigKey::new("etcd-arg", K::Argument, G::Flags, "Setting by its etcd name, such as quota-backend-bytes=4294967296").many().ours(),
    ConfigKey::new("kube-apiserver-arg", K::Argument, G::Flags, "Flag for kube-apiserver").many(),
    ConfigKey::new("kube-controller-manager-arg", K::Argument, G::Flags, "Flag for kube-controller-manager").many(),
    ConfigKey::new("kube-scheduler-arg", K::Argument, G::Flags, "Flag for kube-scheduler").many(),
    ConfigKey::new("kube-cloud-controller-manager-arg", K::Argument, G::Flags, "Flag for the cloud controller manager").many(),
    ConfigKey::new("helm-controller-arg", K::Argument, G::Flags, "Flag for the Helm controller").many(),
    ConfigKey::new("kube-controller-arg", K::Argument, G::Flags, "Old name").many().renamed("kube-controller-manager-arg"),
    ConfigKey::new("kube-cloud-controller-arg", K::Argument, G::Flags, "Old name").many().renamed("kube-cloud-controller-manager-arg"),
    // Agent: node.
    ConfigKey::new("node-name", K::Text, G::AgentNode, "Name of this node").agent().env(&["K3S_NODE_NAME"]).default_note("the host name").both(),
    ConfigKey::new("with-node-id", K::Bool, G::AgentNode, "Add an id to the node's name").agent().default("false"),
    ConfigKey::new("node-label", K::Argument, G::AgentNode, "Label for the node when it registers").agent().many(),
    ConfigKey::new("node-taint", K::Text, G::AgentNode, "Taint for the node when it registers").agent().many(),
    ConfigKey::new("image-credential-provider-bin-dir", K::Path, G::AgentNode, "Directory of the kubelet's credential plug-ins").agent()
        .default("/var/lib/rancher/credentialprovider/bin"),
    ConfigKey::new("image-credential-provider-config", K::Path, G::AgentNode, "Configuration of the kubelet's credential plug-ins").agent()
        .default("/var/lib/rancher/credentialprovider/config.yaml"),
    ConfigKey::new("selinux", K::Bool, G::AgentNode, "Turn SELinux on in containerd").agent().env(&["K3S_SELINUX"]).default("false"),
    ConfigKey::new("lb-server-port", K::PORT, G::AgentNode, "Local port of the agent's load balancer").agent().env(&["K3S_LB_SERVER_PORT"]).default("6444"),
    ConfigKey::new("protect-kernel-defaults", K::Bool, G::AgentNode, "Refuse to run where kernel settings differ from the kubelet's").agent().default("false"),
    // Agent: runtime.
    ConfigKey::new("container-runtime-endpoint", K::Text, G::AgentRuntime, "Socket of another container runtime").agent(),
    ConfigKey::new("default-runtime", K::Text, G::AgentRuntime, "Runtime that containerd takes when a pod names none").agent(),
    ConfigKey::new("image-service-endpoint", K::Text, G::AgentRuntime, "Socket of another image service").agent(),
    ConfigKey::new("disable-default-registry-endpoint", K::Bool, G::AgentRuntime, "Pull from the configured mirrors only").agent().default("false"),
    ConfigKey::new("nonroot-devices", K::Bool, G::AgentRuntime, "Let pods without root use the devices given to them").agent().default("false"),
    ConfigKey::new("pause-image", K::Text, G::AgentRuntime, "Image of the pods' pause container").agent().default("rancher/mirrored-pause:3.6"),
    ConfigKey::new("snapshotter", K::Text, G::AgentRuntime, "containerd's snapshotter").agent().default("overlayfs"),
    ConfigKey::new("private-registry", K::Path, G::AgentRuntime, "Configuration of image registries").agent().default("/etc/rancher/k3s/registries.yaml"),
    ConfigKey::new("system-default-registry", K::Registry, G::AgentRuntime, "Registry that all system images are pulled from")
        .env(&["K3S_SYSTEM_DEFAULT_REGISTRY"])
        .critical(),
    ConfigKey::new("airgap-extra-registry", K::Text, G::AgentRuntime, "Another registry name for preloaded images").agent().many().hidden(),
    // Agent: networking.
    ConfigKey::new("node-ip", K::Address, G::AgentNetworking, "Addresses of this node; the first one decides the IP family").agent()
        .short('i')
        .default_note("that of flannel-iface, else that of the default route")
        .split()
        .both(),
    ConfigKey::new("node-external-ip", K::Address, G::AgentNetworking, "Addresses at which others reach this node").agent().split().both(),
    ConfigKey::new("node-internal-dns", K::Text, G::AgentNetworking, "Inner DNS names of this node").agent().many(),
    ConfigKey::new("node-external-dns", K::Text, G::AgentNetworking, "Outer DNS names of this node").agent().many(),
    ConfigKey::new("resolv-conf", K::Path, G::AgentNetworking, "resolv.conf for the kubelet").agent().env(&["K3S_RESOLV_CONF"]),
    ConfigKey::new("flannel-iface", K::Text, G::AgentNetworking, "Network interface for flannel").agent().both(),
    ConfigKey::new("flannel-conf", K::Path, G::AgentNetworking, "flannel's configuration file").agent(),
    ConfigKey::new("flannel-cni-conf", K::Path, G::AgentNetworking, "flannel's CNI configuration file").agent(),
    ConfigKey::new("vpn-auth", K::Secret, G::AgentNetworking, "Credentials of a VPN provider").agent().env(&["K3S_VPN_AUTH"]),
    ConfigKey::new("vpn-auth-file", K::Path, G::AgentNetworking, "File that holds them").agent().env(&["K3S_VPN_AUTH_FILE"]),
    // Agent: flags.
    ConfigKey::new("kubelet-arg", K::Argument, G::AgentFlags, "Flag for the kubelet").agent().many(),
    ConfigKey::new("kube-proxy-arg", K::Argument, G::AgentFlags, "Flag for kube-proxy").agent().many(),
    // Configuration and logging.
    ConfigKey::new("config", K::Path, G::Logging, "Configuration file; `.d` after its name is the directory of drop-ins")
        .short('c')
        .env(&["K3S_CONFIG_FILE"])
        .default_note(DEFAULT_FILE)
        .ours(),
    ConfigKey::new("debug", K::Bool, G::Logging, "Log more").agent().env(&["K3S_DEBUG"]).default("false").both(),
    ConfigKey::new("v", K::Int(0, 1_000), G::Logging, "Verbosity of Kubernetes components").agent().short('v').default("0"),
    ConfigKey::new("vmodule", K::Text, G::Logging, "Verbosity by source file of Kubernetes components: pattern=N,...").agent(),
    ConfigKey::new("log", K::Path, G::Logging, "File for K3s' log").agent().short('l'),
    ConfigKey::new("alsologtostderr", K::Bool, G::Logging, "With log: write to standard error too").agent().default("false"),
    // Experimental.
    ConfigKey::new("enable-pprof", K::Bool, G::Experimental, "Serve Go profiles on the supervisor port").agent().default("false"),
    ConfigKey::new("rootless", K::Bool, G::Experimental, "Run K3s without root").agent().default("false"),
    ConfigKey::new("prefer-bundled-bin", K::Bool, G::Experimental, "Prefer the programs that come with k3s to those of the host").agent().default("false"),
    ConfigKey::new("docker", K::Bool, G::Experimental, "Use Docker instead of containerd").agent().default("false"),
    ConfigKey::new("critical-extra-config", K::Text, G::Experimental, "Text that must be equal on all servers").critical().hidden(),
];

/// Keys that K3s dropped, or that only `k3s agent` has, and what to say about each.
pub const RETIRED: &[(&str, &str)] = &[
    ("cluster-secret", "use `token`"),
    ("no-deploy", "use `disable`"),
    ("no-flannel", "use `flannel-backend: none`"),
    ("disable-selinux", "remove it: SELinux is off unless `selinux: true` is there"),
    ("storage-backend", "remove it"),
    ("storage-endpoint", "use `datastore-endpoint`"),
    ("storage-cafile", "use `datastore-cafile`"),
    ("storage-certfile", "use `datastore-certfile`"),
    ("storage-keyfile", "use `datastore-keyfile`"),
    ("disable-apiserver-lb", "remove it: only `k3s agent` has it"),
];

/// The row of a long name.
pub fn find(name: &str) -> Option<&'static ConfigKey> {
    KEYS.iter().find(|key| key.name == name)
}

/// The row of a name as it may stand in a file: long, or one letter.
pub fn find_any(name: &str) -> Option<&'static ConfigKey> {
    find(name).or_else(|| {
        let mut letters = name.chars();
        let letter = letters.next()?;
        letters.next().is_none().then(|| KEYS.iter().find(|key| key.short == Some(letter)))?
    })
}

/// Follows an old name to the key that took its place.
pub fn resolve(key: &'static ConfigKey) -> &'static ConfigKey {
    match key.role {
        KeyRole::Renamed(new) => find(new).unwrap_or(key),
        KeyRole::Ours | KeyRole::Both | KeyRole::Upstream => key,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::config::kinds;

    #[test]
    fn names_letters_and_variables_are_unique() {
        let mut seen = BTreeSet::new();
        for key in KEYS {
            assert!(seen.insert(key.name.to_owned()), "{}", key.name);
            for name in key.environment {
                assert!(seen.insert((*name).to_owned()), "{name}");
            }
            if let Some(letter) = key.short
                && key.name != letter.to_string()
            {
                assert!(seen.insert(letter.to_string()), "{letter}");
            }
        }
    }

    #[test]
    fn every_default_parses_as_its_kind() {
        for key in KEYS.iter().filter(|key| !key.default.is_empty()) {
            assert!(kinds::check(key.kind, key.default).is_ok(), "{}", key.name);
        }
    }

    #[test]
    fn every_bool_has_its_default_written_out() {
        for key in KEYS.iter().filter(|key| key.kind == K::Bool) {
            assert!(!key.default.is_empty(), "{}", key.name);
        }
    }

    #[test]
    fn old_names_lead_to_keys_of_the_same_kind() {
        let renamed: Vec<_> =
            KEYS.iter().filter(|key| matches!(key.role, KeyRole::Renamed(_))).collect();

        assert_eq!(renamed.len(), 2);
        for key in renamed {
            let new = resolve(key);
            assert_ne!(new.name, key.name);
            assert_eq!((new.kind, new.repeat), (key.kind, key.repeat));
        }
        assert!(RETIRED.iter().all(|(name, _)| find(name).is_none()));
    }

    #[test]
    fn one_letter_names_work_in_files() {
        assert_eq!(find_any("t").unwrap().name, "token");
        assert_eq!(find_any("v").unwrap().name, "v");
        assert!(find_any("").is_none());
        assert!(find_any("zz").is_none());
    }
}
