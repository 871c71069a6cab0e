//! The table of configuration keys, which drives the parser, the help, the environment variables,
//! the merge, shell completion and the example file.
//!
//! Each row is both a key in the configuration file and a long flag. To add a key, add a row and
//! run the tests, which show what else must be regenerated.
//!
//! # Invariants
//!
//! - Every server flag of K3s up to 1.37.4 has a row, so that a K3s file or command line works
//!   unchanged. A later flag is passed on without a check ([`super::unlisted`]).
//! - Every default is a valid value of its key's kind.
//! - Names, one-letter flags and environment variables are unique.

use super::change_needs::ChangeNeeds::{NewCluster, Procedure, Reboot, Restart, RestartForNew};
use super::change_needs::{ChangeProcedure as P, Leftover as L};
use super::key::HelpSection as G;
use super::key::KeyScope::{Board, Inherited, Membership, Shared};
use super::key::ValueKind as K;
use super::key::{Comparison, ConfigKey, KeyInput, KeyRole};

/// The packaged components that `disable` accepts.
pub const COMPONENTS: &[&str] = &[
    "coredns",
    "servicelb",
    "traefik",
    "local-storage",
    "metrics-server",
    "runtimes",
    "gateway-api-crd",
    "ccm",
];

/// The default path of k3s-server's configuration file.
pub const DEFAULT_FILE: &str = "/etc/k3s/config.yaml";

/// The path of K3s' own configuration file.
pub const UPSTREAM_FILE: &str = "/etc/rancher/k3s/config.yaml";

/// The data directory of this daemon, unless systemd or the configuration names another.
pub const DEFAULT_DB_DIR: &str = "/var/lib/k3s-server";

/// The default data directory of K3s.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/rancher/k3s";

/// Every key, in the order of the help text.
#[rustfmt::skip]
pub static KEYS: &[ConfigKey] = &[
    // Keys that K3s does not have.
    ConfigKey::new("db-dir", K::Path, G::Store, Board, Procedure(P::MoveData),
        "Directory for this server's write-ahead log and datastore")
        .env(&["K3S_DB_DIR", "STATE_DIRECTORY"])
        .default(DEFAULT_DB_DIR)
        .ours()
        .worker(),
    ConfigKey::new("storage-medium", K::OneOf(&["auto", "sd", "ssd"]), G::Store, Board, Restart,
        "Type of storage: `sd` batches writes to reduce SD card wear, `ssd` favours latency, \
         and `auto` detects the type")
        .default("auto")
        .ours()
        .non_fatal(),
    ConfigKey::new("wal-linger", K::Duration, G::Store, Board, Restart,
        "Maximum time that a lease renewal may be delayed so that it is batched with other \
         writes; at most 700ms")
        .default_note("700ms on an SD card, 50ms on other drives, 250ms if the type is unknown")
        .ours()
        .non_fatal(),
    ConfigKey::new("client-listen", K::SocketAddress, G::Store, Board, Restart,
        "Listen addresses for the etcd client API")
        .default_note("port 2379 on loopback and on every node-ip")
        .split()
        .ours(),
    ConfigKey::new("peer-listen", K::SocketAddress, G::Store, Board, Restart,
        "Listen addresses for traffic from other servers, including joining ones")
        .default_note("port 2380 on loopback and on every node-ip")
        .split()
        .ours(),
    ConfigKey::new("metrics-listen", K::SocketAddress, G::Store, Board, Restart,
        "Listen addresses for metrics, health checks and the status page, over plain HTTP")
        .default_note("port 2381 on loopback, and on every node-ip if etcd-expose-metrics is set")
        .split()
        .ours()
        .non_fatal(),
    ConfigKey::new("status-page", K::Bool, G::Store, Shared, Restart,
        "Serve the status page, metrics and health checks to the network, on port 2381 of every \
         node-ip and of the cluster address")
        .default("false")
        .ours()
        .non_fatal(),
    ConfigKey::new("auto-upgrade", K::Window, G::Store, Shared, Restart,
        "Days and time at which this server starts upgrading all boards with apt updates and \
         K3s patch releases, such as \"Sun 03:00 Europe/Berlin\"")
        .default_note("never")
        .ours()
        .non_fatal()
        .compared(Comparison::WithOneFile),
    ConfigKey::new("k3s-mirror", K::Mirror, G::Store, Shared, Restart,
        "Base URL from which this board downloads K3s during an upgrade, as URL/VERSION/FILE")
        .default_note("the official K3s releases")
        .ours()
        .worker()
        .non_fatal(),
    ConfigKey::new("volume-backups", K::VolumeBackups, G::Store, Shared, Restart,
        "Back up the apps' volumes to another server (true), and also to the etcd-s3 bucket (s3) \
         or to a disk (SERVER:PATH)")
        .default_note("on once a volume has another server, until `k3s-server volume disable`")
        .ours()
        .non_fatal(),
    ConfigKey::new("backup-copies", K::Int(0, 1_000_000), G::Store, Shared, Restart,
        "Disk space in MiB that this server uses for copies of the other servers' backups; 0 \
         disables copies")
        .default("512")
        .ours()
        .non_fatal(),
    ConfigKey::new("insecure-http", K::Bool, G::Store, Inherited, Restart,
        "Serve the etcd client API without TLS, on loopback addresses only; for tests and demonstrations")
        .default("false")
        .ours(),
    ConfigKey::new("notify-url", K::Secret, G::Store, Shared, Restart,
        "URL that is notified when a problem needs attention and when it is resolved: ntfy, \
         Discord, Slack, Mattermost, Telegram, Gotify, Home Assistant, or any JSON webhook")
        .ours()
        .non_fatal()
        .compared(Comparison::WithOneFile),
    ConfigKey::new("notify-format", K::OneOf(&["auto", "ntfy", "json", "discord", "slack", "telegram"]), G::Store, Shared, Restart,
        "Format of notifications: auto, ntfy, json, discord, slack or telegram; auto chooses by \
         the host in notify-url and falls back to json")
        .default("auto")
        .ours()
        .non_fatal(),
    ConfigKey::new("heartbeat-url", K::Secret, G::Store, Shared, Restart,
        "URL that is requested every minute while the cluster is healthy, for a monitoring \
         service that alerts you when the requests stop")
        .ours()
        .non_fatal()
        .compared(Comparison::WithOneFile),
    ConfigKey::new("silence-notices", K::ConditionId, G::Store, Shared, Restart,
        "Ids of conditions, such as worker-away, that send no notification and do not stop the \
         heartbeat while they are below critical")
        .split()
        .ours()
        .non_fatal(),
    // Cluster.
    ConfigKey::new("token", K::Secret, G::Cluster, Membership, Procedure(P::Token),
        "Shared secret that servers and agents use to join the cluster")
        .short('t')
        .env(&["K3S_TOKEN"])
        .both()
        .worker(),
    ConfigKey::new("token-file", K::Path, G::Cluster, Membership, Procedure(P::Token),
        "File that contains the token; takes precedence over token")
        .env(&["K3S_TOKEN_FILE"])
        .both()
        .worker(),
    ConfigKey::new("agent-token", K::Secret, G::Cluster, Shared, Procedure(P::AgentToken),
        "Shared secret that lets agents, but not servers, join the cluster")
        .env(&["K3S_AGENT_TOKEN"]),
    ConfigKey::new("agent-token-file", K::Path, G::Cluster, Shared, Procedure(P::AgentToken),
        "File that contains the agent token; takes precedence over agent-token")
        .env(&["K3S_AGENT_TOKEN_FILE"])
        .input(KeyInput::File),
    ConfigKey::new("cluster-servers", K::ListedServer, G::Cluster, Shared, Restart,
        "Names or addresses of all servers, the same on every board. A new board joins through any \
         of them, and a cluster is initialized only when all of them report that they have no data")
        .split()
        .ours()
        .worker()
        .compared(Comparison::WithOneFile),
    ConfigKey::new("server", K::ServerUrl, G::Cluster, Membership, Restart,
        "URL of a server to join; if the port is 6443 or omitted, the datastore joins through \
         port 2380")
        .short('s')
        .env(&["K3S_URL"])
        .ours()
        .worker(),
    ConfigKey::new("cluster-init", K::Bool, G::Cluster, Membership, Restart,
        "Initialize a new cluster with this server as its first member. Imports this host's K3s \
         data, if any")
        .env(&["K3S_CLUSTER_INIT"])
        .default("false")
        .ours(),
    ConfigKey::new("cluster-init-empty", K::Bool, G::Cluster, Membership, Restart,
        "Initialize an empty cluster even if this host has K3s data, which is left unchanged")
        .default("false")
        .ours(),
    ConfigKey::new("agent", K::Bool, G::Cluster, Membership, Procedure(P::Role),
        "Join the cluster as a worker, which runs pods and has no datastore")
        .default("false")
        .ours()
        .worker(),
    ConfigKey::new("cluster-address", K::Address, G::Cluster, Shared, Restart,
        "Floating IPv4 address for the cluster, held by one healthy server at a time; must be \
         unused and in the servers' network. The cluster stores it")
        .ours()
        .non_fatal(),
    ConfigKey::new("renew-certificates", K::Bool, G::Cluster, Shared, Restart,
        "Renew K3s' certificates when they have less than 90 days left, by restarting K3s on \
         this board in a rollout")
        .default("true")
        .ours()
        .worker()
        .non_fatal(),
    ConfigKey::new("drain-timeout", K::Duration, G::Cluster, Shared, Restart,
        "Time for which a rollout's drain waits for disruption budgets (default: 5m); the longest \
         value on any server applies")
        .ours()
        .non_fatal(),
    ConfigKey::new("pod-shutdown-timeout", K::Duration, G::Cluster, Shared, Restart,
        "Upper limit for the grace period of a pod when this board reboots or shuts down")
        .default("5m")
        .ours()
        .worker()
        .non_fatal(),
    ConfigKey::new("warn-end-of-support", K::Bool, G::Cluster, Shared, Restart,
        "Warn when the cluster's version of K3s, or a board's release of Debian, is about to get no \
         more security fixes")
        .default("true")
        .ours()
        .non_fatal(),
    ConfigKey::new("memory-reserve", K::Int(0, 65_535), G::Cluster, Shared, Restart,
        "Memory in MiB that the pods must leave available on this board, so that a leak cannot \
         stall it; 0 turns the reserve off")
        .default_note("128 on a server, 96 on a worker")
        .ours()
        .worker()
        .non_fatal(),
    ConfigKey::new("cluster-reset", K::Bool, G::Cluster, Membership, Restart,
        "Remove all other servers from the cluster and continue as a single server with this \
         server's data")
        .env(&["K3S_CLUSTER_RESET"])
        .default("false")
        .ours(),
    ConfigKey::new("cluster-reset-restore-path", K::Path, G::Cluster, Membership, Restart,
        "Backup to restore during cluster-reset: a path, or a file name in etcd-snapshot-dir")
        .ours(),
    ConfigKey::new("secrets-encryption", K::Bool, G::Cluster, Shared, Procedure(P::Encryption),
        "Encrypt Secrets at rest in the API server")
        .default("false")
        .critical(),
    ConfigKey::new("secrets-encryption-provider", K::OneOf(&["aescbc", "secretbox"]), G::Cluster, Shared, Procedure(P::Cipher),
        "Cipher for secrets-encryption")
        .default("aescbc")
        .critical(),
    // Networking.
    ConfigKey::new("cluster-cidr", K::Cidr, G::Networking, Shared, NewCluster("every node keeps the pod network it was given when it registered"),
        "Networks for pod addresses, at most one per IP family")
        .default("10.42.0.0/16")
        .default_note("10.42.0.0/16, or fd00:42::/56 if the first node-ip is IPv6")
        .split()
        .critical(),
    ConfigKey::new("service-cidr", K::Cidr, G::Networking, Shared, NewCluster("existing services keep addresses of the old network"),
        "Networks for service addresses, at most one per IP family")
        .default("10.43.0.0/16")
        .default_note("10.43.0.0/16, or fd00:43::/112 if the first node-ip is IPv6")
        .split()
        .critical(),
    ConfigKey::new("service-node-port-range", K::PortRange, G::Networking, Shared, RestartForNew("Services"),
        "Port range for services of type NodePort")
        .default("30000-32767")
        .critical(),
    ConfigKey::new("cluster-dns", K::Address, G::Networking, Shared, NewCluster("running pods keep the old DNS address, and so does the DNS service"),
        "Addresses of the cluster's DNS service, within service-cidr")
        .default_note("the tenth address of each service-cidr, 10.43.0.10")
        .split()
        .critical(),
    ConfigKey::new("cluster-domain", K::Domain, G::Networking, Shared, NewCluster("running pods and certificates keep the old domain"),
        "DNS domain of the cluster")
        .default("cluster.local")
        .critical(),
    ConfigKey::new("flannel-backend", K::OneOf(&["none", "vxlan", "host-gw", "wireguard-native"]), G::Networking, Shared, Reboot(L::PodNetwork),
        "Backend that flannel uses for pod traffic between nodes; choose none to install your \
         own network plugin")
        .default("vxlan")
        .critical(),
    ConfigKey::new("flannel-ipv6-masq", K::Bool, G::Networking, Shared, Reboot(L::RulesWhile(true)),
        "Masquerade IPv6 traffic of pods")
        .default("false")
        .critical(),
    ConfigKey::new("flannel-external-ip", K::Bool, G::Networking, Shared, Restart,
        "Send flannel traffic to the nodes' external addresses")
        .default("false")
        .critical(),
    ConfigKey::new("egress-selector-mode", K::OneOf(&["agent", "cluster", "pod", "disabled"]), G::Networking, Shared, Restart,
        "Mode that selects which API server connections go through the agents' tunnels")
        .default("agent")
        .critical(),
    ConfigKey::new("servicelb-namespace", K::Label, G::Networking, Shared, Procedure(P::ServiceLb),
        "Namespace of the service load balancer's pods")
        .default("kube-system")
        .critical(),
    // Components.
    ConfigKey::new("disable", K::Component, G::Components, Shared, Restart,
        "Packaged components to skip, and to remove if they are deployed: coredns, servicelb, \
         traefik, local-storage, metrics-server, runtimes, gateway-api-crd, ccm, or your own \
         add-ons")
        .split()
        .critical(),
    ConfigKey::new("disable-scheduler", K::Bool, G::Components, Board, Restart,
        "Disable the scheduler on this server").default("false"),
    ConfigKey::new("disable-cloud-controller", K::Bool, G::Components, Shared, Restart,
        "Disable the cloud controller manager")
        .default("false")
        .critical(),
    ConfigKey::new("disable-kube-proxy", K::Bool, G::Components, Shared, Reboot(L::RulesWhile(false)),
        "Disable kube-proxy").default("false").critical(),
    ConfigKey::new("disable-network-policy", K::Bool, G::Components, Shared, Reboot(L::RulesWhile(false)),
        "Disable the network policy controller")
        .default("false")
        .critical(),
    ConfigKey::new("disable-helm-controller", K::Bool, G::Components, Shared, Restart,
        "Disable the Helm controller")
        .default("false")
        .critical(),
    ConfigKey::new("disable-apiserver", K::Bool, G::Components, Board, Restart,
        "Disable the API server on this server").default("false").hidden(),
    ConfigKey::new("disable-controller-manager", K::Bool, G::Components, Board, Restart,
        "Disable the controller manager on this server")
        .default("false")
        .hidden(),
    ConfigKey::new("disable-etcd", K::Bool, G::Components, Inherited, Restart,
        "Not supported, because k3s-server is the datastore on this server")
        .default("false")
        .ours()
        .hidden(),
    ConfigKey::new("disable-agent", K::Bool, G::Components, Board, Procedure(P::Rejoin),
        "Disable the kubelet on this server").default("false").hidden(),
    ConfigKey::new("embedded-registry", K::Bool, G::Components, Shared, Restart,
        "Let nodes pull container images from each other")
        .default("false")
        .critical(),
    ConfigKey::new("supervisor-metrics", K::Bool, G::Components, Shared, Restart,
        "Serve K3s' own metrics on its supervisor port")
        .default("false")
        .critical(),
    // Database.
    ConfigKey::new("etcd-expose-metrics", K::Bool, G::Database, Shared, Restart,
        "Serve metrics, health checks and the status page on the node's addresses as well as on \
         loopback")
        .default("false")
        .ours()
        .non_fatal(),
    ConfigKey::new("etcd-disable-snapshots", K::Bool, G::Database, Shared, Restart,
        "Disable scheduled backups").default("false").ours()
        .compared(Comparison::Always),
    ConfigKey::new("etcd-snapshot-name", K::Text, G::Database, Shared, Restart,
        "File name prefix of scheduled backups")
        .default("etcd-snapshot")
        .ours(),
    ConfigKey::new("etcd-snapshot-schedule-cron", K::Schedule, G::Database, Shared, Restart,
        "Backup schedule in cron syntax, in local time; one server creates each backup")
        .default("0 */12 * * *")
        .ours()
        .compared(Comparison::Always),
    ConfigKey::new("etcd-snapshot-reconcile-interval", K::Duration, G::Database, Shared, Restart,
        "Interval at which the servers compare their lists of backups")
        .default("10m")
        .ours(),
    ConfigKey::new("etcd-snapshot-retention", K::Int(0, 100_000), G::Database, Shared, Restart,
        "Number of scheduled backups to keep on all cards together; 0 keeps all")
        .default("5")
        .ours(),
    ConfigKey::new("etcd-snapshot-dir", K::Path, G::Database, Inherited, Restart,
        "Directory for backups; must be writable by the user k3s-server")
        .default_note("backups in db-dir")
        .ours(),
    ConfigKey::new("etcd-snapshot-restrictions", K::Text, G::Database, Shared, Restart,
        "Options that `k3s etcd-snapshot` may not override; has no effect on k3s-server's backups")
        .split(),
    ConfigKey::new("etcd-snapshot-compress", K::Bool, G::Database, Shared, Restart,
        "Compress backups (zip)").default("false").ours()
        .non_fatal(),
    ConfigKey::new("etcd-s3", K::Bool, G::Database, Shared, Restart,
        "Copy backups to S3-compatible storage").default("false").ours(),
    ConfigKey::new("etcd-s3-endpoint", K::Text, G::Database, Shared, Restart,
        "Host and port of the S3 service").default("s3.amazonaws.com").ours(),
    ConfigKey::new("etcd-s3-endpoint-ca", K::Text, G::Database, Shared, Restart,
        "CA certificate of the S3 service, as a file path or base64 text").ours()
        .input(KeyInput::File),
    ConfigKey::new("etcd-s3-skip-ssl-verify", K::Bool, G::Database, Shared, Restart,
        "Do not verify the certificate of the S3 service").default("false").ours(),
    ConfigKey::new("etcd-s3-access-key", K::Secret, G::Database, Shared, Restart,
        "S3 access key").env(&["AWS_ACCESS_KEY_ID"]).ours(),
    ConfigKey::new("etcd-s3-secret-key", K::Secret, G::Database, Shared, Restart,
        "S3 secret key").env(&["AWS_SECRET_ACCESS_KEY"]).ours(),
    ConfigKey::new("etcd-s3-session-token", K::Secret, G::Database, Shared, Restart,
        "S3 session token").env(&["AWS_SESSION_TOKEN"]).ours(),
    ConfigKey::new("etcd-s3-bucket", K::Text, G::Database, Shared, Restart,
        "S3 bucket").ours()
        .compared(Comparison::WithOneFile),
    ConfigKey::new("etcd-s3-bucket-lookup-type", K::OneOf(&["auto", "dns", "path"]), G::Database, Shared, Restart,
        "Bucket addressing style: dns puts the bucket in the host name, path puts it in the path")
        .default("auto")
        .ours(),
    ConfigKey::new("etcd-s3-region", K::Text, G::Database, Shared, Restart,
        "S3 region").default("us-east-1").ours(),
    ConfigKey::new("etcd-s3-folder", K::Text, G::Database, Shared, Restart,
        "Folder in the bucket").ours(),
    ConfigKey::new("etcd-s3-retention", K::Int(0, 100_000), G::Database, Shared, Restart,
        "Number of scheduled backups to keep in S3; 0 keeps all")
        .default("5")
        .default_note("etcd-snapshot-retention")
        .ours(),
    ConfigKey::new("etcd-s3-proxy", K::Secret, G::Database, Shared, Restart,
        "Proxy for S3 requests, overriding the environment; `none` disables the proxy").ours(),
    ConfigKey::new("etcd-s3-config-secret", K::Text, G::Database, Shared, Restart,
        "Name of a Secret in kube-system that contains the S3 settings; used only if no other \
         S3 setting is given").ours(),
    ConfigKey::new("etcd-s3-insecure", K::Bool, G::Database, Shared, Restart,
        "Connect to the S3 service over plain HTTP").default("false").ours(),
    ConfigKey::new("etcd-s3-timeout", K::Duration, G::Database, Shared, Restart,
        "Timeout for one S3 request; a large backup takes several requests").default("5m").ours(),
    ConfigKey::new("datastore-endpoint", K::Secret, G::Database, Membership, Restart,
        "Datastore URLs for K3s; they must point at k3s-server, and any other datastore is \
         rejected")
        .env(&["K3S_DATASTORE_ENDPOINT"])
        .ours(),
    ConfigKey::new("datastore-cafile", K::Path, G::Database, Membership, Restart,
        "CA certificate that K3s uses to verify the datastore")
        .env(&["K3S_DATASTORE_CAFILE"])
        .ours(),
    ConfigKey::new("datastore-certfile", K::Path, G::Database, Membership, Restart,
        "Client certificate that K3s uses for the datastore")
        .env(&["K3S_DATASTORE_CERTFILE"])
        .ours(),
    ConfigKey::new("datastore-keyfile", K::Path, G::Database, Membership, Restart,
        "Client key that K3s uses for the datastore")
        .env(&["K3S_DATASTORE_KEYFILE"])
        .ours(),
    ConfigKey::new("kine-tls", K::Bool, G::Database, Shared, Restart,
        "TLS between K3s and kine; ignored").default("false").ours().hidden(),
    // Data, listener, client, storage.
    ConfigKey::new("data-dir", K::Path, G::Data, Board, Procedure(P::MoveData),
        "Data directory of K3s").agent()
        .short('d')
        .env(&["K3S_DATA_DIR"])
        .default(DEFAULT_DATA_DIR)
        .both(),
    ConfigKey::new("bind-address", K::Address, G::Listener, Board, Restart,
        "Address that K3s listens on").agent().default_note("all addresses"),
    ConfigKey::new("https-listen-port", K::PORT, G::Listener, Shared, Procedure(P::JoinPort),
        "Port of the API server").default("6443")
        .worker(),
    ConfigKey::new("supervisor-port", K::Int(0, 65_535), G::Listener, Shared, Procedure(P::JoinPort),
        "Port of K3s' supervisor").env(&["K3S_SUPERVISOR_PORT"]).hidden(),
    ConfigKey::new("apiserver-port", K::Int(0, 65_535), G::Listener, Shared, Restart,
        "Internal port of the API server").env(&["K3S_APISERVER_PORT"]).hidden(),
    ConfigKey::new("apiserver-bind-address", K::Address, G::Listener, Board, Restart,
        "Internal address of the API server")
        .env(&["K3S_APISERVER_BIND_ADDRESS"])
        .hidden(),
    ConfigKey::new("advertise-address", K::Address, G::Listener, Board, Restart,
        "Address that the API server advertises to the cluster")
        .default_note("node-external-ip or node-ip"),
    ConfigKey::new("advertise-port", K::Int(0, 65_535), G::Listener, Shared, Restart,
        "Port that the API server advertises to the cluster").default_note("https-listen-port"),
    ConfigKey::new("tls-san", K::Host, G::Listener, Shared, RestartForNew("names"),
        "Additional host names and addresses for the server certificates").split().both()
        .non_fatal(),
    ConfigKey::new("tls-san-security", K::Bool, G::Listener, Shared, RestartForNew("names"),
        "Allow only configured names in the API server's certificate").default("true"),
    ConfigKey::new("write-kubeconfig", K::Path, G::Client, Shared, Restart,
        "Path to which the administrator's kubeconfig is written").short('o').env(&["K3S_KUBECONFIG_OUTPUT"]),
    ConfigKey::new("write-kubeconfig-mode", K::Text, G::Client, Shared, Restart,
        "File mode of the kubeconfig, in quotes, such as \"0640\"").env(&["K3S_KUBECONFIG_MODE"]),
    ConfigKey::new("write-kubeconfig-group", K::Text, G::Client, Shared, Restart,
        "Group that owns the kubeconfig").env(&["K3S_KUBECONFIG_GROUP"]),
    ConfigKey::new("write-kubeconfig-name", K::Text, G::Client, Shared, Restart,
        "Name of the cluster, user and context in the kubeconfig")
        .env(&["K3S_KUBECONFIG_NAME"])
        .default("default"),
    ConfigKey::new("helm-job-image", K::Text, G::Client, Shared, Restart,
        "Image for Helm jobs; superseded by default-job-image in helm-controller-arg")
        .compared(Comparison::Always),
    ConfigKey::new("default-local-storage-path", K::Path, G::Storage, Shared, RestartForNew("volumes"),
        "Directory of the local-path storage class")
        .worker()
        .compared(Comparison::Always),
    // Flags for components.
    ConfigKey::new("etcd-arg", K::Argument, G::Flags, Shared, Restart,
        "Datastore setting under its etcd name, such as quota-backend-bytes=4294967296").many().ours(),
    ConfigKey::new("kube-apiserver-arg", K::Argument, G::Flags, Shared, Restart,
        "Flag for kube-apiserver").many()
        .compared(Comparison::Always)
        .input(KeyInput::InArguments),
    ConfigKey::new("kube-controller-manager-arg", K::Argument, G::Flags, Shared, Restart,
        "Flag for kube-controller-manager").many()
        .compared(Comparison::Always)
        .input(KeyInput::InArguments),
    ConfigKey::new("kube-scheduler-arg", K::Argument, G::Flags, Shared, Restart,
        "Flag for kube-scheduler").many()
        .compared(Comparison::Always)
        .input(KeyInput::InArguments),
    ConfigKey::new("kube-cloud-controller-manager-arg", K::Argument, G::Flags, Shared, Restart,
        "Flag for the cloud controller manager").many()
        .compared(Comparison::Always)
        .input(KeyInput::InArguments),
    ConfigKey::new("helm-controller-arg", K::Argument, G::Flags, Shared, Restart,
        "Flag for the Helm controller").many()
        .compared(Comparison::Always),
    ConfigKey::new("kube-controller-arg", K::Argument, G::Flags, Shared, Restart,
        "Deprecated name of kube-controller-manager-arg").many().renamed("kube-controller-manager-arg"),
    ConfigKey::new("kube-cloud-controller-arg", K::Argument, G::Flags, Shared, Restart,
        "Deprecated name of kube-cloud-controller-manager-arg").many().renamed("kube-cloud-controller-manager-arg"),
    // Agent: node.
    ConfigKey::new("node-name", K::Text, G::AgentNode, Board, Procedure(P::Rejoin),
        "Name of this node").agent().env(&["K3S_NODE_NAME"]).default_note("the host name").both(),
    ConfigKey::new("with-node-id", K::Bool, G::AgentNode, Board, Procedure(P::Rejoin),
        "Append an id to the node name").agent().default("false"),
    ConfigKey::new("node-label", K::Argument, G::AgentNode, Board, Procedure(P::EditNode),
        "Label to add to the node when it registers").agent().many(),
    ConfigKey::new("node-taint", K::Text, G::AgentNode, Board, Procedure(P::EditNode),
        "Taint to add to the node when it registers").agent().many(),
    ConfigKey::new("image-credential-provider-bin-dir", K::Path, G::AgentNode, Shared, Restart,
        "Directory of the kubelet's credential provider plugins").agent()
        .default("/var/lib/rancher/credentialprovider/bin")
        .input(KeyInput::Directory),
    ConfigKey::new("image-credential-provider-config", K::Path, G::AgentNode, Shared, Restart,
        "Configuration file of the kubelet's credential provider plugins").agent()
        .default("/var/lib/rancher/credentialprovider/config.yaml")
        .input(KeyInput::File),
    ConfigKey::new("selinux", K::Bool, G::AgentNode, Shared, Reboot(L::Containers),
        "Enable SELinux in containerd").agent().env(&["K3S_SELINUX"]).default("false"),
    ConfigKey::new("lb-server-port", K::PORT, G::AgentNode, Shared, Restart,
        "Local port of the agent's load balancer").agent().env(&["K3S_LB_SERVER_PORT"]).default("6444"),
    ConfigKey::new("protect-kernel-defaults", K::Bool, G::AgentNode, Shared, Restart,
        "Fail if kernel settings differ from the kubelet's defaults").agent().default("false"),
    // Agent: runtime.
    ConfigKey::new("container-runtime-endpoint", K::Text, G::AgentRuntime, Board, Reboot(L::Containers),
        "Socket of an external container runtime").agent(),
    ConfigKey::new("default-runtime", K::Text, G::AgentRuntime, Shared, RestartForNew("pods"),
        "Runtime that containerd uses for pods that specify none").agent(),
    ConfigKey::new("image-service-endpoint", K::Text, G::AgentRuntime, Board, Restart,
        "Socket of an external image service").agent(),
    ConfigKey::new("disable-default-registry-endpoint", K::Bool, G::AgentRuntime, Shared, Restart,
        "Pull images only from the configured mirrors").agent().default("false"),
    ConfigKey::new("nonroot-devices", K::Bool, G::AgentRuntime, Shared, RestartForNew("pods"),
        "Let non-root pods access the devices assigned to them").agent().default("false"),
    ConfigKey::new("pause-image", K::Text, G::AgentRuntime, Shared, RestartForNew("pods"),
        "Image of the pods' pause container, instead of the one that K3s' release names").agent(),
    ConfigKey::new("snapshotter", K::Text, G::AgentRuntime, Shared, Reboot(L::Containers),
        "Snapshotter that containerd uses").agent().default("overlayfs"),
    ConfigKey::new("private-registry", K::Path, G::AgentRuntime, Shared, Restart,
        "Configuration file for image registries").agent().default("/etc/rancher/k3s/registries.yaml")
        .input(KeyInput::File),
    ConfigKey::new("system-default-registry", K::Registry, G::AgentRuntime, Shared, RestartForNew("pods and imports of images"),
        "Registry that all system images are pulled from")
        .env(&["K3S_SYSTEM_DEFAULT_REGISTRY"])
        .critical(),
    ConfigKey::new("airgap-extra-registry", K::Text, G::AgentRuntime, Shared, RestartForNew("imports of images"),
        "Additional registry name for preloaded images").agent().many().hidden(),
    // Agent: networking.
    ConfigKey::new("node-ip", K::Address, G::AgentNetworking, Board, Restart,
        "Addresses of this node; the first one determines the IP family").agent()
        .short('i')
        .default_note("the address of flannel-iface, or else of the default route's interface")
        .split()
        .both(),
    ConfigKey::new("node-external-ip", K::Address, G::AgentNetworking, Board, Restart,
        "External addresses of this node. After removing the key, also run `kubectl annotate node NAME k3s.io/external-ip-`").agent().split().both(),
    ConfigKey::new("node-internal-dns", K::Text, G::AgentNetworking, Board, Restart,
        "Internal DNS names of this node").agent().many(),
    ConfigKey::new("node-external-dns", K::Text, G::AgentNetworking, Board, Restart,
        "External DNS names of this node").agent().many(),
    ConfigKey::new("resolv-conf", K::Path, G::AgentNetworking, Shared, RestartForNew("pods"),
        "resolv.conf for the kubelet").agent().env(&["K3S_RESOLV_CONF"])
        .input(KeyInput::File),
    ConfigKey::new("apiserver-lb-policy", K::OneOf(&["first", "weighted-random"]), G::AgentNetworking, Shared, Restart,
        "How a node chooses the server for each connection; needs K3s 1.36.8, 1.37.4 or later")
        .agent()
        .default("first"),
    ConfigKey::new("flannel-iface", K::Text, G::AgentNetworking, Board, Reboot(L::PodNetwork),
        "Network interface for flannel").agent().both(),
    ConfigKey::new("flannel-conf", K::Path, G::AgentNetworking, Shared, Reboot(L::PodNetwork),
        "flannel's configuration file").agent()
        .input(KeyInput::File),
    ConfigKey::new("flannel-cni-conf", K::Path, G::AgentNetworking, Shared, Reboot(L::PodNetwork),
        "flannel's CNI configuration file").agent()
        .input(KeyInput::File),
    ConfigKey::new("vpn-auth", K::Secret, G::AgentNetworking, Shared, Reboot(L::VpnRoutes),
        "Credentials of a VPN provider").agent().env(&["K3S_VPN_AUTH"]),
    ConfigKey::new("vpn-auth-file", K::Path, G::AgentNetworking, Shared, Reboot(L::VpnRoutes),
        "File that contains the credentials of a VPN provider").agent().env(&["K3S_VPN_AUTH_FILE"])
        .input(KeyInput::File),
    // Agent: flags.
    ConfigKey::new("kubelet-arg", K::Argument, G::AgentFlags, Shared, Restart,
        "Flag for the kubelet").agent().many()
        .input(KeyInput::InArguments),
    ConfigKey::new("kube-proxy-arg", K::Argument, G::AgentFlags, Shared, Reboot(L::ProxyMode),
        "Flag for kube-proxy").agent().many()
        .input(KeyInput::InArguments),
    // Configuration and logging.
    ConfigKey::new("config", K::Path, G::Logging, Membership, Restart,
        "Configuration file; drop-ins are read from the same path with `.d` appended")
        .short('c')
        .env(&["K3S_CONFIG_FILE"])
        .default_note(DEFAULT_FILE)
        .ours()
        .worker(),
    ConfigKey::new("debug", K::Bool, G::Logging, Shared, Restart,
        "Enable debug logging").agent().env(&["K3S_DEBUG"]).default("false").both()
        .non_fatal(),
    ConfigKey::new("v", K::Int(0, 1_000), G::Logging, Shared, Restart,
        "Verbosity of Kubernetes components").agent().short('v').default("0"),
    ConfigKey::new("vmodule", K::Text, G::Logging, Shared, Restart,
        "Log verbosity of Kubernetes components per source file: pattern=N,...").agent(),
    ConfigKey::new("log", K::Path, G::Logging, Shared, Restart,
        "Log file of K3s").agent().short('l'),
    ConfigKey::new("alsologtostderr", K::Bool, G::Logging, Shared, Restart,
        "Log to standard error as well as to the log file").agent().default("false"),
    // Experimental.
    ConfigKey::new("enable-pprof", K::Bool, G::Experimental, Shared, Restart,
        "Serve Go profiles on the supervisor port").agent().default("false"),
    ConfigKey::new("rootless", K::Bool, G::Experimental, Inherited, Restart,
        "Run K3s without root").agent().default("false"),
    ConfigKey::new("prefer-bundled-bin", K::Bool, G::Experimental, Shared, Restart,
        "Prefer the binaries bundled with K3s to those of the host").agent().default("false"),
    ConfigKey::new("docker", K::Bool, G::Experimental, Board, Reboot(L::Containers),
        "Use Docker instead of containerd").agent().default("false"),
    ConfigKey::new("critical-extra-config", K::Text, G::Experimental, Shared, Restart,
        "Arbitrary text that must be equal on all servers").critical().hidden(),
];

/// Keys that K3s has removed, or that only `k3s agent` has, each with the fix to suggest.
pub const RETIRED: &[(&str, &str)] = &[
    ("cluster-secret", "use `token`"),
    ("no-deploy", "use `disable`"),
    ("no-flannel", "use `flannel-backend: none`"),
    ("disable-selinux", "remove it: SELinux is off unless `selinux: true` is set"),
    ("storage-backend", "remove it"),
    ("storage-endpoint", "use `datastore-endpoint`"),
    ("storage-cafile", "use `datastore-cafile`"),
    ("storage-certfile", "use `datastore-certfile`"),
    ("storage-keyfile", "use `datastore-keyfile`"),
    ("disable-apiserver-lb", "remove it: only `k3s agent` has it"),
];

/// Returns the names of the keys that the servers compare in this way, in alphabetical order.
pub fn compared(comparison: Comparison) -> impl Iterator<Item = &'static str> {
    let keys = KEYS.iter().filter(|key| key.comparison == comparison);
    let mut names: Vec<_> = keys.map(|key| key.name).collect();
    names.sort_unstable();
    names.into_iter()
}

/// Returns the key with this long name.
pub fn find(name: &str) -> Option<&'static ConfigKey> {
    KEYS.iter().find(|key| key.name == name)
}

/// Returns the key with this long or one-letter name. A configuration file may use either.
pub fn find_any(name: &str) -> Option<&'static ConfigKey> {
    find(name).or_else(|| {
        let mut letters = name.chars();
        let letter = letters.next()?;
        letters.next().is_none().then(|| KEYS.iter().find(|key| key.short == Some(letter)))?
    })
}

/// Returns the key that replaced a renamed key, or the key itself if it was not renamed.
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
    fn classification_of_every_key_is_the_recorded_one() {
        let mut text = String::new();
        for key in KEYS {
            let classes = [
                (" applied", key.is_shared()),
                (" board", key.scope == Board),
                (" worker", key.worker),
                (" non-fatal", key.non_fatal),
                (" compared", key.comparison == Comparison::Always),
                (" compared-with-one-file", key.comparison == Comparison::WithOneFile),
            ];
            let names: String =
                classes.iter().filter(|(_, has)| *has).map(|(name, _)| *name).collect();
            text += &format!("{}:{names}\n", key.name);
        }

        expect_test::expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/config/key_classes.txt")]
            .assert_eq(&text);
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
