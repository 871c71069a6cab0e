//! The types that describe one configuration key.

use std::ops::RangeInclusive;

use super::change_needs::{ChangeNeeds, ChangeProcedure};

const WITHOUT_FLANNEL: &str = "WARNING: With `flannel-backend: none`, every Node is not ready and no \
    new pod starts until you install another network plugin. Kubernetes may evict pods after five \
    minutes. Also set `disable-network-policy: true`, or a worker's K3s waits for the plugin. \
    Install the plugin, and then run `k3s-server reboot` to remove flannel's interfaces and routes.";

/// The syntax of a key's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// A boolean, as Go's `strconv.ParseBool` accepts it.
    Bool,
    /// A decimal number within these inclusive bounds.
    Int(i64, i64),
    /// A non-negative duration, as Go's `time.ParseDuration` accepts it.
    Duration,
    /// Any text.
    Text,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// The id of a condition that can be silenced.
    ConditionId,
    /// A network in CIDR notation.
    Cidr,
    /// An IP address.
    Address,
    /// An IP address and a port.
    SocketAddress,
    /// A port range, written `first-last`.
    PortRange,
    /// A lower-case DNS name.
    Domain,
    /// A name that a certificate can contain: a host name, a wildcard or an address.
    Host,
    /// A name of a Kubernetes object: one lower-case DNS label.
    Label,
    /// The host and path of an image registry, without a scheme.
    Registry,
    /// One component of the `disable` list.
    Component,
    /// A URL of the form `https://host[:port]`.
    ServerUrl,
    /// A host name or an address of a server, with an optional port.
    ListedServer,
    /// An argument for a component, written `name=value`.
    Argument,
    /// A path.
    Path,
    /// A schedule in cron syntax.
    Schedule,
    /// Days of the week and a time.
    Window,
    /// The URL of a directory on a web server.
    Mirror,
    /// A boolean, `s3` or `SERVER:PATH`.
    VolumeBackups,
    /// Any text that must never be printed.
    Secret,
}

impl ValueKind {
    /// A port on which a server can listen.
    pub const PORT: Self = Self::Int(1, 65_535);

    /// Returns the placeholder for a value of this kind in help text.
    pub const fn placeholder(self) -> &'static str {
        match self {
            Self::Bool => "BOOL",
            Self::Int(..) => "NUMBER",
            Self::Duration => "DURATION",
            Self::Text | Self::OneOf(_) | Self::ConditionId => "VALUE",
            Self::Cidr => "CIDR",
            Self::Address => "IP",
            Self::SocketAddress => "IP:PORT",
            Self::PortRange => "FIRST-LAST",
            Self::Domain | Self::Label | Self::Host => "NAME",
            Self::Registry | Self::ListedServer => "HOST[:PORT]",
            Self::Component => "ITEM",
            Self::ServerUrl => "URL",
            Self::Argument => "NAME=VALUE",
            Self::Path => "PATH",
            Self::Schedule => "SCHEDULE",
            Self::Window => "TIME",
            Self::VolumeBackups => "TARGET",
            Self::Mirror => "URL",
            Self::Secret => "SECRET",
        }
    }

    /// Returns the allowed range, if this kind is a number.
    pub const fn bounds(self) -> Option<RangeInclusive<i64>> {
        if let Self::Int(min, max) = self { Some(min..=max) } else { None }
    }
}

/// The way in which repeated values of a key are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepeatMode {
    /// The last value is used.
    Once,
    /// All values are used.
    Many,
    /// All values are used, and each is also split at commas.
    Split,
}

/// The program that uses a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRole {
    /// Only this daemon uses the key.
    Ours,
    /// Both this daemon and K3s use the key.
    Both,
    /// Only K3s uses the key. This daemon validates it and passes it on.
    Upstream,
    /// The key is a deprecated name of the given key.
    Renamed(&'static str),
}

/// The boards that have the same value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyScope {
    /// The value belongs in the cluster's file, and is meant for all boards.
    Shared,
    /// The value describes one board: its name, addresses, disks or components.
    Board,
    /// Each board keeps its value, but `config new-board` copies it.
    Inherited,
    /// The value determines how a board finds its cluster or its datastore.
    Membership,
}

impl KeyScope {
    /// Returns the name that the manual uses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Shared => "all boards",
            Self::Board | Self::Inherited => "one board",
            Self::Membership => "membership",
        }
    }
}

/// The clusters in which `status` reports servers whose values of a key differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Never,
    /// All clusters, because whichever server acts uses its value for the whole cluster.
    Always,
    /// Clusters with `cluster-servers`, whose servers are meant to share one file.
    WithOneFile,
}

/// The way in which a key's values name paths that must exist on the board.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyInput {
    File,
    Directory,
    /// The values are flags of a Kubernetes component, some of which name such a path.
    InArguments,
}

/// The sections of the help text, in order. They match the sections of K3s' help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HelpSection {
    /// Keys that K3s does not have.
    Store,
    /// Bootstrap, joining, secrets.
    Cluster,
    /// Pod and service networks.
    Networking,
    /// Packaged components and controllers.
    Components,
    /// Snapshots, external datastores.
    Database,
    /// Directories.
    Data,
    /// The API server's address.
    Listener,
    /// The administrator's kubeconfig.
    Client,
    /// Local storage.
    Storage,
    /// Arguments for components.
    Flags,
    /// The node object.
    AgentNode,
    /// The container runtime.
    AgentRuntime,
    /// Addresses of the node, flannel.
    AgentNetworking,
    /// Arguments for kubelet and kube-proxy.
    AgentFlags,
    /// Configuration file and logging.
    Logging,
    /// Features that K3s marks as experimental.
    Experimental,
}

impl HelpSection {
    /// Returns the section's heading in the help text.
    pub const fn heading(self) -> &'static str {
        match self {
            Self::Store => "Store (k3s-server only)",
            Self::Cluster => "Cluster",
            Self::Networking => "Networking",
            Self::Components => "Components",
            Self::Database => "Database",
            Self::Data => "Data",
            Self::Listener => "Listener",
            Self::Client => "Client",
            Self::Storage => "Storage",
            Self::Flags => "Flags for components",
            Self::AgentNode => "Agent: node",
            Self::AgentRuntime => "Agent: runtime",
            Self::AgentNetworking => "Agent: networking",
            Self::AgentFlags => "Agent: flags",
            Self::Logging => "Configuration and logging",
            Self::Experimental => "Experimental",
        }
    }
}

/// The definition of one configuration key.
#[derive(Debug, PartialEq, Eq)]
pub struct ConfigKey {
    /// The key's name in a file, which is also its long flag.
    pub name: &'static str,
    /// The one-letter flag, if there is one.
    pub short: Option<char>,
    /// The environment variables that set the key, in order of precedence.
    pub environment: &'static [&'static str],
    /// The syntax of a value.
    pub kind: ValueKind,
    /// The way in which repeated values are combined.
    pub repeat: RepeatMode,
    /// The default as it would be written, with list items separated by commas. Empty if there is
    /// none.
    pub default: &'static str,
    /// A description of the default, if it depends on other settings or on the host.
    pub default_note: &'static str,
    /// The section of the help that lists the key.
    pub group: HelpSection,
    pub scope: KeyScope,
    /// The steps that make a new value take effect in an existing cluster.
    pub needs: ChangeNeeds,
    pub comparison: Comparison,
    pub input: Option<KeyInput>,
    /// Whether the key has an effect on a worker, in K3s or in k3s-server.
    pub worker: bool,
    /// Whether the daemon starts with the default if the value is invalid.
    pub non_fatal: bool,
    /// Whether the value must be equal on all servers.
    pub critical: bool,
    /// The program that uses the key.
    pub role: KeyRole,
    /// Whether `k3s agent` also accepts the key.
    pub agent: bool,
    /// Whether the key is omitted from `--help`.
    pub hidden: bool,
    /// The description for the help, the man page and the example file.
    pub help: &'static str,
}

impl ConfigKey {
    /// Creates a key with the most common attributes: single-valued, visible, and used only by K3s.
    pub const fn new(
        name: &'static str,
        kind: ValueKind,
        group: HelpSection,
        scope: KeyScope,
        needs: ChangeNeeds,
        help: &'static str,
    ) -> Self {
        Self {
            name,
            short: None,
            environment: &[],
            kind,
            repeat: RepeatMode::Once,
            default: "",
            default_note: "",
            group,
            scope,
            needs,
            comparison: Comparison::Never,
            input: None,
            worker: false,
            non_fatal: false,
            critical: false,
            role: KeyRole::Upstream,
            agent: false,
            hidden: false,
            help,
        }
    }

    /// Sets the one-letter flag.
    #[must_use]
    pub const fn short(mut self, short: char) -> Self {
        self.short = Some(short);
        self
    }

    /// Sets the environment variables.
    #[must_use]
    pub const fn env(mut self, names: &'static [&'static str]) -> Self {
        self.environment = names;
        self
    }

    /// Sets a fixed default.
    #[must_use]
    pub const fn default(mut self, text: &'static str) -> Self {
        self.default = text;
        self
    }

    /// Describes a default that depends on other settings or on the host.
    #[must_use]
    pub const fn default_note(mut self, text: &'static str) -> Self {
        self.default_note = text;
        self
    }

    /// Makes the key a list.
    #[must_use]
    pub const fn many(mut self) -> Self {
        self.repeat = RepeatMode::Many;
        self
    }

    /// Makes the key a list whose values are also split at commas.
    #[must_use]
    pub const fn split(mut self) -> Self {
        self.repeat = RepeatMode::Split;
        self
    }

    /// Marks the key as also accepted by `k3s agent`.
    #[must_use]
    pub const fn agent(mut self) -> Self {
        self.agent = true;
        self.worker()
    }

    /// Marks the key as one that has an effect on a worker.
    #[must_use]
    pub const fn worker(mut self) -> Self {
        self.worker = true;
        self
    }

    /// Lets the daemon start despite an invalid value. Never use this for a key that determines the
    /// server's identity, the location of its data, or which backups are deleted.
    #[must_use]
    pub const fn non_fatal(mut self) -> Self {
        self.non_fatal = true;
        self
    }

    /// Makes the servers compare their values.
    #[must_use]
    pub const fn compared(mut self, comparison: Comparison) -> Self {
        self.comparison = comparison;
        self
    }

    /// Marks the values as naming paths that must exist on the board.
    #[must_use]
    pub const fn input(mut self, input: KeyInput) -> Self {
        self.input = Some(input);
        self
    }

    /// Marks the key as one that must be equal on all servers.
    #[must_use]
    pub const fn critical(mut self) -> Self {
        self.critical = true;
        self
    }

    /// Marks the key as used only by this daemon.
    #[must_use]
    pub const fn ours(mut self) -> Self {
        self.role = KeyRole::Ours;
        self
    }

    /// Marks the key as used by both this daemon and K3s.
    #[must_use]
    pub const fn both(mut self) -> Self {
        self.role = KeyRole::Both;
        self
    }

    /// Marks the key as a deprecated name of `new`, and hides it.
    #[must_use]
    pub const fn renamed(mut self, new: &'static str) -> Self {
        self.role = KeyRole::Renamed(new);
        self.hidden = true;
        self
    }

    /// Omits the key from `--help`.
    #[must_use]
    pub const fn hidden(mut self) -> Self {
        self.hidden = true;
        self
    }

    /// Returns whether `config apply` gives the key's value to all boards.
    pub const fn is_shared(&self) -> bool {
        matches!(self.scope, KeyScope::Shared)
            && !matches!(self.needs, ChangeNeeds::NewCluster(_))
            && !matches!(self.role, KeyRole::Renamed(_))
    }

    /// Returns a text that identifies what K3s sets up with these values and only a reboot removes.
    /// Returns `None` if K3s sets up nothing of that kind.
    pub fn leftover(&self, values: &[String]) -> Option<String> {
        let ChangeNeeds::Reboot(leftover) = self.needs else { return None };
        leftover.identify(values, self.default)
    }

    /// Returns what the operator must know before the key changes to these values, or `None` if the
    /// rollout does all that is needed.
    pub fn change_notice(&self, values: &[String]) -> Option<String> {
        let name = self.name;
        if name == "flannel-backend" && values == ["none"] {
            return Some(WITHOUT_FLANNEL.to_owned());
        }

        match self.needs {
            ChangeNeeds::Restart
            | ChangeNeeds::Procedure(ChangeProcedure::Encryption | ChangeProcedure::Cipher) => None,
            ChangeNeeds::RestartForNew(objects) => {
                Some(format!("The change of {name} applies only to new {objects}."))
            }
            ChangeNeeds::Reboot(leftover) if leftover.is_only_added_by(values) => None,
            ChangeNeeds::Reboot(leftover) => Some(format!(
                "WARNING: The change of {name} needs a reboot, because {}. Run `k3s-server reboot` \
                 when the rollout is done.",
                leftover.reason()
            )),
            ChangeNeeds::Procedure(procedure) => Some(format!(
                "WARNING: The change of {name} needs more than a restart: {}.",
                procedure.steps()
            )),
            ChangeNeeds::NewCluster(reason) => {
                Some(format!("A change of {name} needs a new cluster, because {reason}."))
            }
        }
    }

    /// Returns whether the key can have several values.
    pub const fn is_list(&self) -> bool {
        !matches!(self.repeat, RepeatMode::Once)
    }

    /// Returns whether this daemon depends on the key. An invalid value of any other key never
    /// prevents a start.
    pub fn is_used(&self) -> bool {
        // As in K3s, the datastore starts even if its S3 settings are invalid.
        let is_needed = !self.name.starts_with("etcd-s3");
        is_needed && (self.critical || !matches!(self.role, KeyRole::Upstream))
    }

    /// Returns whether the value must never be printed.
    pub const fn is_secret(&self) -> bool {
        matches!(self.kind, ValueKind::Secret)
    }
}
