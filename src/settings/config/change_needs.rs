//! The steps that make a new value of a key take effect in an existing cluster.

use std::fmt;

use super::primitives::boolean;

/// The steps that a change of a key needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeNeeds {
    /// A restart of the program that uses the key.
    Restart,
    /// A restart, after which only new objects of the named kind get the value.
    RestartForNew(&'static str),
    /// A reboot of every board that has run with the previous value.
    Reboot(Leftover),
    Procedure(ChangeProcedure),
    /// A new cluster, for the given reason.
    NewCluster(&'static str),
}

impl fmt::Display for ChangeNeeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Restart => f.write_str("a restart"),
            Self::RestartForNew(objects) => {
                write!(f, "a restart, and applies only to new {objects}")
            }
            Self::Reboot(Leftover::ProxyMode) => {
                f.write_str("a restart, or a reboot for `proxy-mode`")
            }
            Self::Reboot(Leftover::RulesWhile(value)) => {
                write!(f, "a restart, or a reboot if it becomes {}", !value)
            }
            Self::Reboot(leftover) => write!(f, "a reboot, because {}", leftover.reason()),
            Self::Procedure(procedure) => write!(f, "a procedure: {}", procedure.steps()),
            Self::NewCluster(reason) => write!(f, "a new cluster, because {reason}"),
        }
    }
}

/// State that K3s sets up on a board, and does not remove when it restarts with another value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leftover {
    PodNetwork,
    /// The pod network, which depends only on whether a VPN is used, and not on its credentials.
    VpnRoutes,
    /// The firewall rules that K3s maintains while a boolean key has this value.
    RulesWhile(bool),
    /// The rules of kube-proxy, which does not clean up between its modes iptables and ipvs.
    ProxyMode,
    Containers,
}

impl Leftover {
    /// Returns the reason why a restart is not enough, as a clause.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::PodNetwork | Self::VpnRoutes => {
                "the interfaces and routes of the previous pod network stay in use"
            }
            Self::RulesWhile(_) => "K3s' previous firewall rules stay in force",
            Self::ProxyMode => "the rules of the previous proxy mode may stay in force",
            Self::Containers => "the running containers keep the previous runtime settings",
        }
    }

    pub(super) fn identify(self, values: &[String], default: &str) -> Option<String> {
        let value = values.last().filter(|it| !it.is_empty()).map_or(default, String::as_str);

        match self {
            Self::PodNetwork | Self::Containers => Some(value.to_owned()),
            Self::VpnRoutes if value.is_empty() => Some("direct".to_owned()),
            Self::VpnRoutes => Some("vpn".to_owned()),
            Self::RulesWhile(_) if self.is_only_added_by(values) => Some("rules".to_owned()),
            Self::RulesWhile(_) => None,
            Self::ProxyMode => {
                let mode = values
                    .iter()
                    .rev()
                    .find_map(|it| it.trim_start_matches('-').strip_prefix("proxy-mode="));
                Some(mode.unwrap_or("iptables").to_owned())
            }
        }
    }

    /// Returns whether a change to these values turns the rules on, which leaves nothing behind.
    pub(super) fn is_only_added_by(self, values: &[String]) -> bool {
        let is_true = values.last().is_some_and(|value| matches!(boolean(value), Ok(true)));
        self == Self::RulesWhile(is_true)
    }
}

/// A change that needs other steps than a restart or a reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeProcedure {
    Token,
    AgentToken,
    Encryption,
    Cipher,
    /// A change of a port through which workers reach the servers.
    JoinPort,
    ServiceLb,
    MoveData,
    Rejoin,
    /// A change from a worker to a server, or back.
    Role,
    EditNode,
}

impl ChangeProcedure {
    /// Returns the instructions for the operator.
    pub const fn steps(self) -> &'static str {
        match self {
            Self::Token => "run `k3s-server token rotate --new-token-file FILE`",
            Self::AgentToken => {
                "write the new token into the file of each worker that has the previous agent token"
            }
            Self::Encryption => {
                "`k3s-server flags set secrets-encryption VALUE` runs it, and so does `config apply` to turn encryption on"
            }
            Self::Cipher => "turn secrets-encryption off, change the cipher, and turn it on again",
            Self::JoinPort => {
                "correct the port in your kubeconfigs and `server` URLs; in a cluster with \
                 workers, edit the file on every board, and reboot all of them"
            }
            Self::ServiceLb => {
                "delete the `svclb-` DaemonSets in the previous namespace, whose pods keep the \
                 ports; `k3s-server status` then prints the command"
            }
            Self::MoveData => "stop the board's services, and move the directory first",
            Self::Rejoin => "remove the board from the cluster, and let it join again",
            Self::Role => {
                "edit the board's file and reboot it; remove a server from the cluster first"
            }
            Self::EditNode => {
                "also use `kubectl label` or `kubectl taint`, because K3s removes no label, and \
                 sets taints only on a new Node"
            }
        }
    }
}
