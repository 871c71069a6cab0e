//! Canonical values of critical flags. Two settings mean the same exactly if their canonical values
//! are equal.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use crate::config::keys::find;
use crate::config::{Cidr, Config, kinds};

use super::flag::Flag;

/// The canonical value of a critical flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlagValue {
    /// A boolean.
    Switch(bool),
    /// A single word, which is empty if the flag is not set.
    Text(String),
    /// A list of networks. The order matters, because the first one determines the cluster's
    /// primary IP family.
    Networks(Vec<Cidr>),
    /// Addresses, in the order of the service networks.
    Addresses(Vec<IpAddr>),
    /// An unordered set of words.
    Set(BTreeSet<String>),
}

impl FlagValue {
    /// Returns the value of a flag in a configuration, or its default.
    pub fn of(flag: Flag, config: &Config) -> Self {
        match flag {
            Flag::ClusterCidr => Self::Networks(config.network.cluster_cidrs.clone()),
            Flag::ServiceCidr => Self::Networks(config.network.service_cidrs.clone()),
            Flag::ClusterDns => Self::Addresses(config.network.cluster_dns.clone()),
            Flag::Disable => {
                // K3s reads `traefik servicelb` as one name, but the user meant two. Split it, so
                // that correcting the file later does not cause a mismatch.
                let separator = |c: char| c.is_whitespace() || c == ';';
                let texts = config.texts(flag.name()).into_iter();
                let words = texts.flat_map(|text| text.split(separator));
                Self::Set(words.filter(|word| !word.is_empty()).map(str::to_owned).collect())
            }
            Flag::ServiceNodePortRange => {
                let text = config.text(flag.name());
                let range = kinds::port_range(text).map(|(first, last)| format!("{first}-{last}"));
                Self::Text(range.unwrap_or_else(|_| text.to_owned()))
            }
            Flag::DisableCloudController
            | Flag::DisableHelmController
            | Flag::DisableKubeProxy
            | Flag::DisableNetworkPolicy
            | Flag::EmbeddedRegistry
            | Flag::FlannelExternalIp
            | Flag::FlannelIpv6Masq
            | Flag::SecretsEncryption
            | Flag::SupervisorMetrics => Self::Switch(config.boolean(flag.name())),
            Flag::ClusterDomain
            | Flag::EgressSelectorMode
            | Flag::FlannelBackend
            | Flag::SecretsEncryptionProvider
            | Flag::ServicelbNamespace
            | Flag::SystemDefaultRegistry
            | Flag::CriticalExtraConfig => Self::Text(config.text(flag.name()).to_owned()),
        }
    }

    /// Returns the value to assume if an older record lacks the flag. Returns `None` for networks,
    /// which have always been recorded.
    pub fn default_of(flag: Flag) -> Option<Self> {
        match flag {
            Flag::ClusterCidr | Flag::ServiceCidr | Flag::ClusterDns => None,
            Flag::Disable => Some(Self::Set(BTreeSet::new())),
            Flag::DisableCloudController
            | Flag::DisableHelmController
            | Flag::DisableKubeProxy
            | Flag::DisableNetworkPolicy
            | Flag::EmbeddedRegistry
            | Flag::FlannelExternalIp
            | Flag::FlannelIpv6Masq
            | Flag::SecretsEncryption
            | Flag::SupervisorMetrics => Some(Self::Switch(false)),
            Flag::ClusterDomain
            | Flag::EgressSelectorMode
            | Flag::FlannelBackend
            | Flag::SecretsEncryptionProvider
            | Flag::ServiceNodePortRange
            | Flag::ServicelbNamespace
            | Flag::SystemDefaultRegistry
            | Flag::CriticalExtraConfig => {
                find(flag.name()).map(|key| Self::Text(key.default.to_owned()))
            }
        }
    }

    /// Returns whether the value is empty, meaning that the flag is not set.
    pub fn is_empty(&self) -> bool {
        match self {
            Self::Switch(_) => false,
            Self::Text(text) => text.is_empty(),
            Self::Networks(networks) => networks.is_empty(),
            Self::Addresses(addresses) => addresses.is_empty(),
            Self::Set(words) => words.is_empty(),
        }
    }

    /// Returns the value as it is written after `--flag=` or, with quotes if needed, in a file.
    pub fn text(&self) -> String {
        fn joined<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
            items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
        }
        match self {
            Self::Switch(on) => on.to_string(),
            Self::Text(text) => text.clone(),
            Self::Networks(networks) => joined(networks),
            Self::Addresses(addresses) => joined(addresses),
            Self::Set(words) => joined(words),
        }
    }
}

impl fmt::Display for FlagValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("(none)");
        }
        f.write_str(&self.text().replace(',', ", "))
    }
}
