# Example configuration for k3s-server, with every key, its meaning and its default.
#
# Copy this file to /etc/k3s/config.yaml and uncomment the keys that you need. The file may contain the token, so give it
# owner root, group k3s-server and mode 0640. `k3s-server check` validates it without starting the server.
#
# Drop-in files in /etc/k3s/config.yaml.d/ that end in .yaml or .yml are read afterwards, in byte order of their names.
# In a drop-in, `key+:` appends to a list instead of replacing it. The command line overrides files, and files override
# the environment.
#
# Keys marked [same on all servers] are recorded in the cluster and compared at every start. Keys marked [for K3s] are
# validated and passed to K3s before it starts, so K3s needs no configuration file of its own.
#
# `k3s-server config apply` gives a key to all boards, unless it is marked [one board] or [membership]. A change needs
# only a restart, unless the key's description says more.
#
# A minimal configuration, in which only node-name differs between the servers (do not indent the keys):
#
#   token: CHANGE-ME
#   cluster-servers: [pi-1.local, pi-2.local, pi-3.local]
#   node-name: pi-1
#
# The token is the cluster's password. Replace CHANGE-ME with the output of `openssl rand -hex 16`.

# ===== Store (k3s-server only) =====

# Directory for this server's write-ahead log and datastore. [one board]
# A change needs a procedure: stop the board's services, and move the directory first.
# Environment: K3S_DB_DIR, STATE_DIRECTORY.
#db-dir: /var/lib/k3s-server

# Type of storage: `sd` batches writes to reduce SD card wear, `ssd` favours latency, and `auto` detects the type. [one board]
#storage-medium: auto

# Maximum time that a lease renewal may be delayed so that it is batched with other writes; at most 700ms. [one board]
# Default: 700ms on an SD card, 50ms on other drives, 250ms if the type is unknown.
#wal-linger:

# Listen addresses for the etcd client API. [one board]
# Default: port 2379 on loopback and on every node-ip.
#client-listen: []

# Listen addresses for traffic from other servers, including joining ones. [one board]
# Default: port 2380 on loopback and on every node-ip.
#peer-listen: []

# Listen addresses for metrics, health checks and the status page, over plain HTTP. [one board]
# Default: port 2381 on loopback, and on every node-ip if etcd-expose-metrics is set.
#metrics-listen: []

# Serve the status page, metrics and health checks to the network, on port 2381 of every node-ip and of the cluster address.
#status-page: false

# Days and time at which this server starts upgrading all boards with apt updates and K3s patch releases, such as "Sun 03:00 Europe/Berlin".
# Default: never.
#auto-upgrade:

# Base URL from which this board downloads K3s during an upgrade, as URL/VERSION/FILE.
# Default: the official K3s releases.
#k3s-mirror:

# Back up the apps' volumes to another server (true), and also to the etcd-s3 bucket (s3) or to a disk (SERVER:PATH).
# Default: on once a volume has another server, until `k3s-server volume disable`.
#volume-backups:

# Disk space in MiB that this server uses for copies of the other servers' backups; 0 disables copies.
#backup-copies: 512

# Serve the etcd client API without TLS, on loopback addresses only; for tests and demonstrations. [one board]
#insecure-http: false

# URL that is notified when a problem needs attention and when it is resolved: ntfy, Discord, Slack, Mattermost, Telegram, Gotify, Home Assistant, or any JSON webhook.
#notify-url:

# Format of notifications: auto, ntfy, json, discord, slack or telegram; auto chooses by the host in notify-url and falls back to json.
#notify-format: auto

# URL that is requested every minute while the cluster is healthy, for a monitoring service that alerts you when the requests stop.
#heartbeat-url:

# Ids of conditions, such as worker-away, that send no notification and do not stop the heartbeat while they are below critical.
#silence-notices: []

# ===== Cluster =====

# Shared secret that servers and agents use to join the cluster. [membership]
# A change needs a procedure: run `k3s-server token rotate --new-token-file FILE`.
# Environment: K3S_TOKEN.
#token:

# File that contains the token; takes precedence over token. [membership]
# A change needs a procedure: run `k3s-server token rotate --new-token-file FILE`.
# Environment: K3S_TOKEN_FILE.
#token-file:

# Shared secret that lets agents, but not servers, join the cluster. [for K3s]
# A change needs a procedure: write the new token into the file of each worker that has the previous agent token.
# Environment: K3S_AGENT_TOKEN.
#agent-token:

# File that contains the agent token; takes precedence over agent-token. [for K3s]
# A change needs a procedure: write the new token into the file of each worker that has the previous agent token.
# Environment: K3S_AGENT_TOKEN_FILE.
#agent-token-file:

# Names or addresses of all servers, the same on every board. A new board joins through any of them, and a cluster is initialized only when all of them report that they have no data.
#cluster-servers: []

# URL of a server to join; if the port is 6443 or omitted, the datastore joins through port 2380. [membership]
# Environment: K3S_URL.
#server:

# Initialize a new cluster with this server as its first member. Imports this host's K3s data, if any. [membership]
# Environment: K3S_CLUSTER_INIT.
#cluster-init: false

# Initialize an empty cluster even if this host has K3s data, which is left unchanged. [membership]
#cluster-init-empty: false

# Join the cluster as a worker, which runs pods and has no datastore. [membership]
# A change needs a procedure: edit the board's file and reboot it; remove a server from the cluster first.
#agent: false

# Floating IPv4 address for the cluster, held by one healthy server at a time; must be unused and in the servers' network. The cluster stores it.
#cluster-address:

# Renew K3s' certificates when they have less than 90 days left, by restarting K3s on this board in a rollout.
#renew-certificates: true

# Time for which a rollout's drain waits for disruption budgets (default: 5m); the longest value on any server applies.
#drain-timeout:

# Upper limit for the grace period of a pod when this board reboots or shuts down.
#pod-shutdown-timeout: 5m

# Warn when the cluster's version of K3s, or a board's release of Debian, is about to get no more security fixes.
#warn-end-of-support: true

# Memory in MiB that the pods must leave available on this board, so that a leak cannot stall it; 0 turns the reserve off.
# Default: 128 on a server, 96 on a worker.
#memory-reserve:

# Remove all other servers from the cluster and continue as a single server with this server's data. [membership]
# Environment: K3S_CLUSTER_RESET.
#cluster-reset: false

# Backup to restore during cluster-reset: a path, or a file name in etcd-snapshot-dir. [membership]
#cluster-reset-restore-path:

# Encrypt Secrets at rest in the API server. [same on all servers] [for K3s]
# A change needs a procedure: `k3s-server flags set secrets-encryption VALUE` runs it, and so does `config apply` to turn encryption on.
#secrets-encryption: false

# Cipher for secrets-encryption. [same on all servers] [for K3s]
# A change needs a procedure: turn secrets-encryption off, change the cipher, and turn it on again.
#secrets-encryption-provider: aescbc

# ===== Networking =====

# Networks for pod addresses, at most one per IP family. [same on all servers] [for K3s]
# Default: 10.42.0.0/16, or fd00:42::/56 if the first node-ip is IPv6.
# A change needs a new cluster, because every node keeps the pod network it was given when it registered.
#cluster-cidr: [10.42.0.0/16]

# Networks for service addresses, at most one per IP family. [same on all servers] [for K3s]
# Default: 10.43.0.0/16, or fd00:43::/112 if the first node-ip is IPv6.
# A change needs a new cluster, because existing services keep addresses of the old network.
#service-cidr: [10.43.0.0/16]

# Port range for services of type NodePort. [same on all servers] [for K3s]
# A change needs a restart, and applies only to new Services.
#service-node-port-range: 30000-32767

# Addresses of the cluster's DNS service, within service-cidr. [same on all servers] [for K3s]
# Default: the tenth address of each service-cidr, 10.43.0.10.
# A change needs a new cluster, because running pods keep the old DNS address, and so does the DNS service.
#cluster-dns: []

# DNS domain of the cluster. [same on all servers] [for K3s]
# A change needs a new cluster, because running pods and certificates keep the old domain.
#cluster-domain: cluster.local

# Backend that flannel uses for pod traffic between nodes; choose none to install your own network plugin. [same on all servers] [for K3s]
# A change needs a reboot, because the interfaces and routes of the previous pod network stay in use.
#flannel-backend: vxlan

# Masquerade IPv6 traffic of pods. [same on all servers] [for K3s]
# A change needs a restart, or a reboot if it becomes false.
#flannel-ipv6-masq: false

# Send flannel traffic to the nodes' external addresses. [same on all servers] [for K3s]
#flannel-external-ip: false

# Mode that selects which API server connections go through the agents' tunnels. [same on all servers] [for K3s]
#egress-selector-mode: agent

# Namespace of the service load balancer's pods. [same on all servers] [for K3s]
# A change needs a procedure: delete the `svclb-` DaemonSets in the previous namespace, whose pods keep the ports; `k3s-server status` then prints the command.
#servicelb-namespace: kube-system

# ===== Components =====

# Packaged components to skip, and to remove if they are deployed: coredns, servicelb, traefik, local-storage, metrics-server, runtimes, gateway-api-crd, ccm, or your own add-ons. [same on all servers] [for K3s]
#disable: []

# Disable the scheduler on this server. [one board] [for K3s]
#disable-scheduler: false

# Disable the cloud controller manager. [same on all servers] [for K3s]
#disable-cloud-controller: false

# Disable kube-proxy. [same on all servers] [for K3s]
# A change needs a restart, or a reboot if it becomes true.
#disable-kube-proxy: false

# Disable the network policy controller. [same on all servers] [for K3s]
# A change needs a restart, or a reboot if it becomes true.
#disable-network-policy: false

# Disable the Helm controller. [same on all servers] [for K3s]
#disable-helm-controller: false

# Disable the API server on this server. [one board] [for K3s]
#disable-apiserver: false

# Disable the controller manager on this server. [one board] [for K3s]
#disable-controller-manager: false

# Not supported, because k3s-server is the datastore on this server. [one board]
#disable-etcd: false

# Disable the kubelet on this server. [one board] [for K3s]
# A change needs a procedure: remove the board from the cluster, and let it join again.
#disable-agent: false

# Let nodes pull container images from each other. [same on all servers] [for K3s]
#embedded-registry: false

# Serve K3s' own metrics on its supervisor port. [same on all servers] [for K3s]
#supervisor-metrics: false

# ===== Database =====

# Serve metrics, health checks and the status page on the node's addresses as well as on loopback.
#etcd-expose-metrics: false

# Disable scheduled backups.
#etcd-disable-snapshots: false

# File name prefix of scheduled backups.
#etcd-snapshot-name: etcd-snapshot

# Backup schedule in cron syntax, in local time; one server creates each backup.
#etcd-snapshot-schedule-cron: "0 */12 * * *"

# Interval at which the servers compare their lists of backups.
#etcd-snapshot-reconcile-interval: 10m

# Number of scheduled backups to keep on all cards together; 0 keeps all.
#etcd-snapshot-retention: 5

# Directory for backups; must be writable by the user k3s-server. [one board]
# Default: backups in db-dir.
#etcd-snapshot-dir:

# Options that `k3s etcd-snapshot` may not override; has no effect on k3s-server's backups. [for K3s]
#etcd-snapshot-restrictions: []

# Compress backups (zip).
#etcd-snapshot-compress: false

# Copy backups to S3-compatible storage.
#etcd-s3: false

# Host and port of the S3 service.
#etcd-s3-endpoint: s3.amazonaws.com

# CA certificate of the S3 service, as a file path or base64 text.
#etcd-s3-endpoint-ca:

# Do not verify the certificate of the S3 service.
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

# Bucket addressing style: dns puts the bucket in the host name, path puts it in the path.
#etcd-s3-bucket-lookup-type: auto

# S3 region.
#etcd-s3-region: us-east-1

# Folder in the bucket.
#etcd-s3-folder:

# Number of scheduled backups to keep in S3; 0 keeps all.
# Default: etcd-snapshot-retention.
#etcd-s3-retention: 5

# Proxy for S3 requests, overriding the environment; `none` disables the proxy.
#etcd-s3-proxy:

# Name of a Secret in kube-system that contains the S3 settings; used only if no other S3 setting is given.
#etcd-s3-config-secret:

# Connect to the S3 service over plain HTTP.
#etcd-s3-insecure: false

# Timeout for one S3 request; a large backup takes several requests.
#etcd-s3-timeout: 5m

# Datastore URLs for K3s; they must point at k3s-server, and any other datastore is rejected. [membership]
# Environment: K3S_DATASTORE_ENDPOINT.
#datastore-endpoint:

# CA certificate that K3s uses to verify the datastore. [membership]
# Environment: K3S_DATASTORE_CAFILE.
#datastore-cafile:

# Client certificate that K3s uses for the datastore. [membership]
# Environment: K3S_DATASTORE_CERTFILE.
#datastore-certfile:

# Client key that K3s uses for the datastore. [membership]
# Environment: K3S_DATASTORE_KEYFILE.
#datastore-keyfile:

# TLS between K3s and kine; ignored.
#kine-tls: false

# ===== Data =====

# Data directory of K3s. [one board]
# A change needs a procedure: stop the board's services, and move the directory first.
# Environment: K3S_DATA_DIR.
#data-dir: /var/lib/rancher/k3s

# ===== Listener =====

# Address that K3s listens on. [one board] [for K3s]
# Default: all addresses.
#bind-address:

# Port of the API server. [for K3s]
# A change needs a procedure: correct the port in your kubeconfigs and `server` URLs; in a cluster with workers, edit the file on every board, and reboot all of them.
#https-listen-port: 6443

# Port of K3s' supervisor. [for K3s]
# A change needs a procedure: correct the port in your kubeconfigs and `server` URLs; in a cluster with workers, edit the file on every board, and reboot all of them.
# Environment: K3S_SUPERVISOR_PORT.
#supervisor-port:

# Internal port of the API server. [for K3s]
# Environment: K3S_APISERVER_PORT.
#apiserver-port:

# Internal address of the API server. [one board] [for K3s]
# Environment: K3S_APISERVER_BIND_ADDRESS.
#apiserver-bind-address:

# Address that the API server advertises to the cluster. [one board] [for K3s]
# Default: node-external-ip or node-ip.
#advertise-address:

# Port that the API server advertises to the cluster. [for K3s]
# Default: https-listen-port.
#advertise-port:

# Additional host names and addresses for the server certificates.
# A change needs a restart, and applies only to new names.
#tls-san: []

# Allow only configured names in the API server's certificate. [for K3s]
# A change needs a restart, and applies only to new names.
#tls-san-security: true

# ===== Client =====

# Path to which the administrator's kubeconfig is written. [for K3s]
# Environment: K3S_KUBECONFIG_OUTPUT.
#write-kubeconfig:

# File mode of the kubeconfig, in quotes, such as "0640". [for K3s]
# Environment: K3S_KUBECONFIG_MODE.
#write-kubeconfig-mode:

# Group that owns the kubeconfig. [for K3s]
# Environment: K3S_KUBECONFIG_GROUP.
#write-kubeconfig-group:

# Name of the cluster, user and context in the kubeconfig. [for K3s]
# Environment: K3S_KUBECONFIG_NAME.
#write-kubeconfig-name: default

# Image for Helm jobs; superseded by default-job-image in helm-controller-arg. [for K3s]
#helm-job-image:

# ===== Storage =====

# Directory of the local-path storage class. [for K3s]
# A change needs a restart, and applies only to new volumes.
#default-local-storage-path:

# ===== Flags for components =====

# Datastore setting under its etcd name, such as quota-backend-bytes=4294967296.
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

# Name of this node. [one board]
# Default: the host name.
# A change needs a procedure: remove the board from the cluster, and let it join again.
# Environment: K3S_NODE_NAME.
#node-name:

# Append an id to the node name. [one board] [for K3s]
# A change needs a procedure: remove the board from the cluster, and let it join again.
#with-node-id: false

# Label to add to the node when it registers. [one board] [for K3s]
# A change needs a procedure: also use `kubectl label` or `kubectl taint`, because K3s removes no label, and sets taints only on a new Node.
#node-label: []

# Taint to add to the node when it registers. [one board] [for K3s]
# A change needs a procedure: also use `kubectl label` or `kubectl taint`, because K3s removes no label, and sets taints only on a new Node.
#node-taint: []

# Directory of the kubelet's credential provider plugins. [for K3s]
#image-credential-provider-bin-dir: /var/lib/rancher/credentialprovider/bin

# Configuration file of the kubelet's credential provider plugins. [for K3s]
#image-credential-provider-config: /var/lib/rancher/credentialprovider/config.yaml

# Enable SELinux in containerd. [for K3s]
# A change needs a reboot, because the running containers keep the previous runtime settings.
# Environment: K3S_SELINUX.
#selinux: false

# Local port of the agent's load balancer. [for K3s]
# Environment: K3S_LB_SERVER_PORT.
#lb-server-port: 6444

# Fail if kernel settings differ from the kubelet's defaults. [for K3s]
#protect-kernel-defaults: false

# ===== Agent: runtime =====

# Socket of an external container runtime. [one board] [for K3s]
# A change needs a reboot, because the running containers keep the previous runtime settings.
#container-runtime-endpoint:

# Runtime that containerd uses for pods that specify none. [for K3s]
# A change needs a restart, and applies only to new pods.
#default-runtime:

# Socket of an external image service. [one board] [for K3s]
#image-service-endpoint:

# Pull images only from the configured mirrors. [for K3s]
#disable-default-registry-endpoint: false

# Let non-root pods access the devices assigned to them. [for K3s]
# A change needs a restart, and applies only to new pods.
#nonroot-devices: false

# Image of the pods' pause container, instead of the one that K3s' release names. [for K3s]
# A change needs a restart, and applies only to new pods.
#pause-image:

# Snapshotter that containerd uses. [for K3s]
# A change needs a reboot, because the running containers keep the previous runtime settings.
#snapshotter: overlayfs

# Configuration file for image registries. [for K3s]
#private-registry: /etc/rancher/k3s/registries.yaml

# Registry that all system images are pulled from. [same on all servers] [for K3s]
# A change needs a restart, and applies only to new pods and imports of images.
# Environment: K3S_SYSTEM_DEFAULT_REGISTRY.
#system-default-registry:

# Additional registry name for preloaded images. [for K3s]
# A change needs a restart, and applies only to new imports of images.
#airgap-extra-registry: []

# ===== Agent: networking =====

# Addresses of this node; the first one determines the IP family. [one board]
# Default: the address of flannel-iface, or else of the default route's interface.
#node-ip: []

# External addresses of this node. After removing the key, also run `kubectl annotate node NAME k3s.io/external-ip-`. [one board]
#node-external-ip: []

# Internal DNS names of this node. [one board] [for K3s]
#node-internal-dns: []

# External DNS names of this node. [one board] [for K3s]
#node-external-dns: []

# resolv.conf for the kubelet. [for K3s]
# A change needs a restart, and applies only to new pods.
# Environment: K3S_RESOLV_CONF.
#resolv-conf:

# How a node chooses the server for each connection; needs K3s 1.36.8, 1.37.4 or later. [for K3s]
#apiserver-lb-policy: first

# Network interface for flannel. [one board]
# A change needs a reboot, because the interfaces and routes of the previous pod network stay in use.
#flannel-iface:

# flannel's configuration file. [for K3s]
# A change needs a reboot, because the interfaces and routes of the previous pod network stay in use.
#flannel-conf:

# flannel's CNI configuration file. [for K3s]
# A change needs a reboot, because the interfaces and routes of the previous pod network stay in use.
#flannel-cni-conf:

# Credentials of a VPN provider. [for K3s]
# A change needs a reboot, because the interfaces and routes of the previous pod network stay in use.
# Environment: K3S_VPN_AUTH.
#vpn-auth:

# File that contains the credentials of a VPN provider. [for K3s]
# A change needs a reboot, because the interfaces and routes of the previous pod network stay in use.
# Environment: K3S_VPN_AUTH_FILE.
#vpn-auth-file:

# ===== Agent: flags =====

# Flag for the kubelet. [for K3s]
#kubelet-arg: []

# Flag for kube-proxy. [for K3s]
# A change needs a restart, or a reboot for `proxy-mode`.
#kube-proxy-arg: []

# ===== Configuration and logging =====

# Enable debug logging.
# Environment: K3S_DEBUG.
#debug: false

# Verbosity of Kubernetes components. [for K3s]
#v: 0

# Log verbosity of Kubernetes components per source file: pattern=N,.... [for K3s]
#vmodule:

# Log file of K3s. [for K3s]
#log:

# Log to standard error as well as to the log file. [for K3s]
#alsologtostderr: false

# ===== Experimental =====

# Serve Go profiles on the supervisor port. [for K3s]
#enable-pprof: false

# Run K3s without root. [one board] [for K3s]
#rootless: false

# Prefer the binaries bundled with K3s to those of the host. [for K3s]
#prefer-bundled-bin: false

# Use Docker instead of containerd. [one board] [for K3s]
# A change needs a reboot, because the running containers keep the previous runtime settings.
#docker: false

# Arbitrary text that must be equal on all servers. [same on all servers] [for K3s]
#critical-extra-config:
