//! The flags that must be equal on all servers.

use std::fmt;

use crate::config::ChangeNeeds;
use crate::config::keys::find;

/// A critical flag. Its number identifies it in the replicated record and must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Flag {
    ClusterCidr = 1,
    ServiceCidr = 2,
    ClusterDns = 3,
    ClusterDomain = 4,
    Disable = 5,
    DisableCloudController = 6,
    DisableHelmController = 7,
    DisableKubeProxy = 8,
    DisableNetworkPolicy = 9,
    EgressSelectorMode = 10,
    EmbeddedRegistry = 11,
    FlannelBackend = 12,
    FlannelExternalIp = 13,
    FlannelIpv6Masq = 14,
    SecretsEncryption = 15,
    SecretsEncryptionProvider = 16,
    ServiceNodePortRange = 17,
    ServicelbNamespace = 18,
    SupervisorMetrics = 19,
    SystemDefaultRegistry = 20,
    CriticalExtraConfig = 21,
}

/// Whether a flag can be changed in an existing cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Changeability {
    /// The flag can be changed in the record, followed by a restart of every server.
    WithRestart,
    /// The flag cannot be changed, for the given reason.
    Never(&'static str),
}

impl Flag {
    /// All critical flags, in the order in which messages list them.
    pub const ALL: [Self; 21] = [
        Self::ClusterCidr,
        Self::ServiceCidr,
        Self::ClusterDns,
        Self::ClusterDomain,
        Self::Disable,
        Self::DisableCloudController,
        Self::DisableHelmController,
        Self::DisableKubeProxy,
        Self::DisableNetworkPolicy,
        Self::EgressSelectorMode,
        Self::EmbeddedRegistry,
        Self::FlannelBackend,
        Self::FlannelExternalIp,
        Self::FlannelIpv6Masq,
        Self::SecretsEncryption,
        Self::SecretsEncryptionProvider,
        Self::ServiceNodePortRange,
        Self::ServicelbNamespace,
        Self::SupervisorMetrics,
        Self::SystemDefaultRegistry,
        Self::CriticalExtraConfig,
    ];

    /// The names of the flags in [`Self::ALL`], in the same order.
    pub const NAMES: [&str; Self::ALL.len()] = {
        let mut names = [""; Self::ALL.len()];
        let mut at = 0;
        while at < names.len() {
            names[at] = Self::ALL[at].name();
            at += 1;
        }
        names
    };

    /// Returns the flag's name in files and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ClusterCidr => "cluster-cidr",
            Self::ServiceCidr => "service-cidr",
            Self::ClusterDns => "cluster-dns",
            Self::ClusterDomain => "cluster-domain",
            Self::Disable => "disable",
            Self::DisableCloudController => "disable-cloud-controller",
            Self::DisableHelmController => "disable-helm-controller",
            Self::DisableKubeProxy => "disable-kube-proxy",
            Self::DisableNetworkPolicy => "disable-network-policy",
            Self::EgressSelectorMode => "egress-selector-mode",
            Self::EmbeddedRegistry => "embedded-registry",
            Self::FlannelBackend => "flannel-backend",
            Self::FlannelExternalIp => "flannel-external-ip",
            Self::FlannelIpv6Masq => "flannel-ipv6-masq",
            Self::SecretsEncryption => "secrets-encryption",
            Self::SecretsEncryptionProvider => "secrets-encryption-provider",
            Self::ServiceNodePortRange => "service-node-port-range",
            Self::ServicelbNamespace => "servicelb-namespace",
            Self::SupervisorMetrics => "supervisor-metrics",
            Self::SystemDefaultRegistry => "system-default-registry",
            Self::CriticalExtraConfig => "critical-extra-config",
        }
    }

    /// Returns the flag with this name.
    pub fn of_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|flag| flag.name() == name)
    }

    /// Returns the flag's number in the record.
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// Returns the flag with this number.
    pub fn of_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|flag| flag.number() == number)
    }

    /// Returns whether the flag can be changed in an existing cluster.
    pub fn change(self) -> Changeability {
        if let Some(key) = find(self.name())
            && let ChangeNeeds::NewCluster(reason) = key.needs
        {
            return Changeability::Never(reason);
        }
        Changeability::WithRestart
    }
}

impl fmt::Display for Flag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::config::keys::KEYS;

    #[test]
    fn flags_are_the_critical_rows_of_the_table() {
        let table: BTreeSet<_> =
            KEYS.iter().filter(|key| key.critical).map(|key| key.name).collect();
        let flags: BTreeSet<_> = Flag::ALL.iter().map(|flag| flag.name()).collect();

        assert_eq!(flags, table);
    }

    #[test]
    fn names_and_numbers_lead_back() {
        for flag in Flag::ALL {
            assert_eq!(Flag::of_name(flag.name()), Some(flag));
            assert_eq!(Flag::of_number(flag.number()), Some(flag));
        }
        assert_eq!(Flag::of_number(0), None);
    }
}
