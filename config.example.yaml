# Example configuration of k3s-server: every key, its meaning and its default.
#
# Copy it to /etc/k3s/config.yaml (owner root, group k3s-server, mode 0640: it may hold the token), and remove the `#`
# before what you need.
# Files in /etc/k3s/config.yaml.d/ that end in .yaml or .yml are read after it, in byte order of their names;
# there, `key+:` adds to a list instead of replacing it. The command line wins over files, files win over the
# environment. `k3s-server check` checks everything without starting.
#
# Keys marked [same on all servers] are recorded with the cluster and compared at every start. Keys marked
# [for K3s] are checked here, and handed to K3s before it starts. K3s needs no file of its own.
#
# The smallest useful files, each key in the first column:
#
#   first server         every other one
#   cluster-init: true   server: https://first-server:6443
#   token: SECRET        token: SECRET
#
# SECRET is any text of 12 characters or more, without spaces, the same on all servers.

# ===== Store (k3s-server only) =====

# Directory of the log and the datastore of this server.
# Environment: K3S_DB_DIR, STATE_DIRECTORY.
#db-dir: /var/lib/k3s-server

# Type of storage: `sd` gathers writes to spare the card, `ssd` favours latency.
#storage-medium: auto

# How long a write that only renews a lease may wait to be batched with other writes; at most 1s.
# Default: 1s on an SD card, 50ms on a drive, 250ms where it is not known which.
#wal-linger:

# Addresses of the etcd client API.
# Default: port 2379 on loopback and on every node-ip.
#client-listen: []

# Addresses for the other servers and for joining ones.
# Default: port 2380 on loopback and on every node-ip.
#peer-listen: []

# Addresses of metrics, health and status over plain HTTP.
# Default: port 2381 on loopback; on every node-ip too with etcd-expose-metrics.
#metrics-listen: []

# Open port 2381 to the network, with the status page, metrics and health: on every node-ip and at the cluster's address.
#status-page: false

# When this server begins an upgrade of all boards, with apt's updates and K3s' patch releases, such as "Sun 03:00".
# Default: never.
#auto-upgrade:

# Server from which this board downloads K3s in an upgrade; it has VERSION/FILE.
# Default: K3s' own releases.
#k3s-mirror:

# Room in MiB for copies of the other servers' backups on this one's card; 0 keeps none.
#backup-copies: 512

# Serve the etcd client API without TLS, on loopback addresses only; for tests and demonstrations.
#insecure-http: false

# Where to send a message when the cluster needs its owner, and when that is over: ntfy, Gotify, Home Assistant, or any receiver of JSON.
#notify-url:

# Form of those messages; auto: by the host in notify-url, and json for one that is not known.
#notify-format: auto

# Called every minute while all is well, for a service that tells when the calls end.
#heartbeat-url:

# ===== Cluster =====

# Secret that servers and agents share to join the cluster.
# Environment: K3S_TOKEN.
#token:

# File that holds the token; wins over token.
# Environment: K3S_TOKEN_FILE.
#token-file:

# Secret for agents, with which a server cannot join. [for K3s]
# Environment: K3S_AGENT_TOKEN.
#agent-token:

# File that holds the agent token; wins over agent-token. [for K3s]
# Environment: K3S_AGENT_TOKEN_FILE.
#agent-token-file:

# URL of a server to join; with port 6443 or none, port 2380 is used.
# Environment: K3S_URL.
#server:

# Found a new cluster of which this is the first server, with the data of the K3s on this host if there is one.
# Environment: K3S_CLUSTER_INIT.
#cluster-init: false

# Found an empty cluster even if there is a K3s on this host, and leave its data alone.
#cluster-init-empty: false

# Be a worker of the cluster that server names: run pods, hold no datastore.
#agent: false

# Free IPv4 address in the servers' network that one living server holds; the cluster remembers it.
#cluster-address:

# Restart K3s on this board, in its turn, when its certificates have less than 90 days left.
#renew-certificates: true

# Drop all other servers from the cluster and go on alone with this one's data.
# Environment: K3S_CLUSTER_RESET.
#cluster-reset: false

# With cluster-reset: replace the data by this backup: a file, or the name of one in etcd-snapshot-dir.
#cluster-reset-restore-path:

# Let the API server encrypt Secrets before it stores them. [same on all servers] [for K3s]
#secrets-encryption: false

# Cipher for secrets-encryption. [same on all servers] [for K3s]
#secrets-encryption-provider: aescbc

# ===== Networking =====

# Networks that pods get their addresses from, at most one of each IP family. [same on all servers] [for K3s]
# Default: 10.42.0.0/16, or fd00:42::/56 where the first node-ip is IPv6.
#cluster-cidr: [10.42.0.0/16]

# Networks that services get their addresses from, at most one of each IP family. [same on all servers] [for K3s]
# Default: 10.43.0.0/16, or fd00:43::/112 where the first node-ip is IPv6.
#service-cidr: [10.43.0.0/16]

# Ports that services of type NodePort may take. [same on all servers] [for K3s]
#service-node-port-range: 30000-32767

# Service addresses of the cluster's DNS, inside service-cidr. [same on all servers] [for K3s]
# Default: the tenth address of each service-cidr, 10.43.0.10.
#cluster-dns: []

# DNS domain of the cluster. [same on all servers] [for K3s]
#cluster-domain: cluster.local

# How flannel carries pod traffic between nodes; none: bring your own network plug-in. [same on all servers] [for K3s]
#flannel-backend: vxlan

# Masquerade IPv6 traffic of pods. [same on all servers] [for K3s]
#flannel-ipv6-masq: false

# Send flannel traffic to the nodes' external addresses. [same on all servers] [for K3s]
#flannel-external-ip: false

# Which connections of the API server go through the agents' tunnels. [same on all servers] [for K3s]
#egress-selector-mode: agent

# Namespace of the service load balancer's pods. [same on all servers] [for K3s]
#servicelb-namespace: kube-system

# ===== Components =====

# Packaged components to leave out, and to remove where they run: coredns, servicelb, traefik, local-storage, metrics-server, runtimes, ccm, or own add-ons. [same on all servers] [for K3s]
#disable: []

# Run no scheduler on this server. [for K3s]
#disable-scheduler: false

# Run no cloud controller manager. [same on all servers] [for K3s]
#disable-cloud-controller: false

# Run no kube-proxy. [same on all servers] [for K3s]
#disable-kube-proxy: false

# Run no network policy controller. [same on all servers] [for K3s]
#disable-network-policy: false

# Run no Helm controller. [same on all servers] [for K3s]
#disable-helm-controller: false

# Run no API server on this server. [for K3s]
#disable-apiserver: false

# Run no controller manager on this server. [for K3s]
#disable-controller-manager: false

# Hold no copy of the datastore on this server; refused, as nothing would be left to do.
#disable-etcd: false

# Run no kubelet on this server. [for K3s]
#disable-agent: false

# Let nodes serve each other's container images. [same on all servers] [for K3s]
#embedded-registry: false

# Serve K3s' own metrics on its supervisor port. [same on all servers] [for K3s]
#supervisor-metrics: false

# ===== Database =====

# Serve metrics, health and status on the node's addresses too, not only on loopback.
#etcd-expose-metrics: false

# Make no backups on a schedule.
#etcd-disable-snapshots: false

# Beginning of the names of scheduled backups.
#etcd-snapshot-name: etcd-snapshot

# When one server of the cluster makes a backup, as in cron, in local time.
#etcd-snapshot-schedule-cron: "0 */12 * * *"

# How often the servers compare which backups they have.
#etcd-snapshot-reconcile-interval: 10m

# Scheduled backups that a server keeps; 0 keeps all.
#etcd-snapshot-retention: 5

# Directory for backups, which the user k3s-server may write to.
# Default: backups in db-dir.
#etcd-snapshot-dir:

# Compress backups (zip).
#etcd-snapshot-compress: false

# Copy backups to S3-compatible storage.
#etcd-s3: false

# Host and port of the S3 service.
#etcd-s3-endpoint: s3.amazonaws.com

# Certificate authority of the S3 service: a file, or base64 text.
#etcd-s3-endpoint-ca:

# Accept any certificate from the S3 service.
#etcd-s3-skip-ssl-verify: false

# S3 access key.
# Environment: AWS_ACCESS_KEY_ID.
#etcd-s3-access-key:

# S3 secret key.
# Environment: AWS_SECRET_ACCESS_KEY.
#etcd-s3-secret-key:

# S3 session token.
# Environment: AWS_SESSION_TOKEN.
#etcd-s3-session-token:

# S3 bucket.
#etcd-s3-bucket:

# Whether the bucket is part of the host name or of the path.
#etcd-s3-bucket-lookup-type: auto

# S3 region.
#etcd-s3-region: us-east-1

# Folder in the bucket.
#etcd-s3-folder:

# Scheduled backups to keep in S3, if not as many as etcd-snapshot-retention; 0 keeps all.
#etcd-s3-retention: 5

# Proxy for S3, instead of the one in the environment; `none` for none.
#etcd-s3-proxy:

# Secret in kube-system that holds the S3 settings, used when no other is given.
#etcd-s3-config-secret:

# Talk plain HTTP to the S3 service.
#etcd-s3-insecure: false

# Longest time for one request to S3; a large backup takes several.
#etcd-s3-timeout: 5m

# Addresses of this store, for K3s; another datastore is refused, as this daemon is the datastore.
# Environment: K3S_DATASTORE_ENDPOINT.
#datastore-endpoint:

# Certificate authority of the datastore, for K3s.
# Environment: K3S_DATASTORE_CAFILE.
#datastore-cafile:

# Client certificate for the datastore, for K3s.
# Environment: K3S_DATASTORE_CERTFILE.
#datastore-certfile:

# Client key for the datastore, for K3s.
# Environment: K3S_DATASTORE_KEYFILE.
#datastore-keyfile:

# TLS between K3s and kine; not used.
#kine-tls: false

# ===== Data =====

# Directory of K3s.
# Environment: K3S_DATA_DIR.
#data-dir: /var/lib/rancher/k3s

# ===== Listener =====

# Address K3s listens on. [for K3s]
# Default: all addresses.
#bind-address:

# Port of the API server. [for K3s]
#https-listen-port: 6443

# Port of K3s' supervisor. [for K3s]
# Environment: K3S_SUPERVISOR_PORT.
#supervisor-port:

# Inner port of the API server. [for K3s]
# Environment: K3S_APISERVER_PORT.
#apiserver-port:

# Inner address of the API server. [for K3s]
# Environment: K3S_APISERVER_BIND_ADDRESS.
#apiserver-bind-address:

# Address that the API server tells the cluster. [for K3s]
# Default: node-external-ip or node-ip.
#advertise-address:

# Port that the API server tells the cluster. [for K3s]
# Default: https-listen-port.
#advertise-port:

# More host names and addresses for the server certificates.
#tls-san: []

# Refuse names in the API server's certificate that are not configured. [for K3s]
#tls-san-security: true

# ===== Client =====

# Where to write the administrator's kubeconfig. [for K3s]
# Environment: K3S_KUBECONFIG_OUTPUT.
#write-kubeconfig:

# Mode of that file, in quotes: "0640". [for K3s]
# Environment: K3S_KUBECONFIG_MODE.
#write-kubeconfig-mode:

# Group of that file. [for K3s]
# Environment: K3S_KUBECONFIG_GROUP.
#write-kubeconfig-group:

# Name of cluster, user and context in that file. [for K3s]
# Environment: K3S_KUBECONFIG_NAME.
#write-kubeconfig-name: default

# Image for Helm jobs; newer name: helm-controller-arg default-job-image. [for K3s]
#helm-job-image:

# ===== Storage =====

# Directory of the local-path storage class. [for K3s]
#default-local-storage-path:

# ===== Flags for components =====

# Setting by its etcd name, such as quota-backend-bytes=4294967296.
#etcd-arg: []

# Flag for kube-apiserver. [for K3s]
#kube-apiserver-arg: []

# Flag for kube-controller-manager. [for K3s]
#kube-controller-manager-arg: []

# Flag for kube-scheduler. [for K3s]
#kube-scheduler-arg: []

# Flag for the cloud controller manager. [for K3s]
#kube-cloud-controller-manager-arg: []

# Flag for the Helm controller. [for K3s]
#helm-controller-arg: []

# ===== Agent: node =====

# Name of this node.
# Default: the host name.
# Environment: K3S_NODE_NAME.
#node-name:

# Add an id to the node's name. [for K3s]
#with-node-id: false

# Label for the node when it registers. [for K3s]
#node-label: []

# Taint for the node when it registers. [for K3s]
#node-taint: []

# Directory of the kubelet's credential plug-ins. [for K3s]
#image-credential-provider-bin-dir: /var/lib/rancher/credentialprovider/bin

# Configuration of the kubelet's credential plug-ins. [for K3s]
#image-credential-provider-config: /var/lib/rancher/credentialprovider/config.yaml

# Turn SELinux on in containerd. [for K3s]
# Environment: K3S_SELINUX.
#selinux: false

# Local port of the agent's load balancer. [for K3s]
# Environment: K3S_LB_SERVER_PORT.
#lb-server-port: 6444

# Refuse to run where kernel settings differ from the kubelet's. [for K3s]
#protect-kernel-defaults: false

# ===== Agent: runtime =====

# Socket of another container runtime. [for K3s]
#container-runtime-endpoint:

# Runtime that containerd takes when a pod names none. [for K3s]
#default-runtime:

# Socket of another image service. [for K3s]
#image-service-endpoint:

# Pull from the configured mirrors only. [for K3s]
#disable-default-registry-endpoint: false

# Let pods without root use the devices given to them. [for K3s]
#nonroot-devices: false

# Image of the pods' pause container. [for K3s]
#pause-image: rancher/mirrored-pause:3.6

# containerd's snapshotter. [for K3s]
#snapshotter: overlayfs

# Configuration of image registries. [for K3s]
#private-registry: /etc/rancher/k3s/registries.yaml

# Registry that all system images are pulled from. [same on all servers] [for K3s]
# Environment: K3S_SYSTEM_DEFAULT_REGISTRY.
#system-default-registry:

# Another registry name for preloaded images. [for K3s]
#airgap-extra-registry: []

# ===== Agent: networking =====

# Addresses of this node; the first one decides the IP family.
# Default: that of flannel-iface, else that of the default route.
#node-ip: []

# Addresses at which others reach this node.
#node-external-ip: []

# Inner DNS names of this node. [for K3s]
#node-internal-dns: []

# Outer DNS names of this node. [for K3s]
#node-external-dns: []

# resolv.conf for the kubelet. [for K3s]
# Environment: K3S_RESOLV_CONF.
#resolv-conf:

# Network interface for flannel.
#flannel-iface:

# flannel's configuration file. [for K3s]
#flannel-conf:

# flannel's CNI configuration file. [for K3s]
#flannel-cni-conf:

# Credentials of a VPN provider. [for K3s]
# Environment: K3S_VPN_AUTH.
#vpn-auth:

# File that holds them. [for K3s]
# Environment: K3S_VPN_AUTH_FILE.
#vpn-auth-file:

# ===== Agent: flags =====

# Flag for the kubelet. [for K3s]
#kubelet-arg: []

# Flag for kube-proxy. [for K3s]
#kube-proxy-arg: []

# ===== Configuration and logging =====

# Log more.
# Environment: K3S_DEBUG.
#debug: false

# Verbosity of Kubernetes components. [for K3s]
#v: 0

# Verbosity by source file of Kubernetes components: pattern=N,.... [for K3s]
#vmodule:

# File for K3s' log. [for K3s]
#log:

# With log: write to standard error too. [for K3s]
#alsologtostderr: false

# ===== Experimental =====

# Serve Go profiles on the supervisor port. [for K3s]
#enable-pprof: false

# Run K3s without root. [for K3s]
#rootless: false

# Prefer the programs that come with k3s to those of the host. [for K3s]
#prefer-bundled-bin: false

# Use Docker instead of containerd. [for K3s]
#docker: false

# Text that must be equal on all servers. [same on all servers] [for K3s]
#critical-extra-config:
