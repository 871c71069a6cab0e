//! Changes one critical flag in a cluster's record, at the operator's request.
//!
//! The new value is validated by the rules of the configuration file, together with all other
//! values in the record. A server can therefore start with any value that is accepted here.

use std::collections::BTreeMap;
use std::time::SystemTime;

use thiserror::Error;

use crate::config::keys::find;
use crate::config::{
    CommandLineArgument, ConfigPaths, ConfigSources, HostFacts, ProblemSeverity, Problems, nearest,
    resolve,
};

use super::compare::{ClusterFlags, CriticalFlags};
use super::flag::{Changeability, Flag};
use super::value::FlagValue;

/// The result of changing one flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlagChange {
    /// The new record.
    pub record: ClusterFlags,
    /// The flag that was changed.
    pub flag: Flag,
    /// The flag's previous value.
    pub old: FlagValue,
    /// The flag's new value.
    pub new: FlagValue,
}

/// The reason why a flag was not changed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ChangeRefused {
    /// No critical flag has this name.
    #[error("{name} is not a critical flag{}", suggestion(.nearest))]
    Unknown {
        /// The requested name.
        name: String,
        /// The most similar flag name, if there is one.
        nearest: Option<&'static str>,
    },
    /// The flag cannot be changed in an existing cluster.
    #[error("{flag} cannot be changed in an existing cluster: {reason}")]
    Never { flag: Flag, reason: &'static str },
    /// The value is invalid, on its own or together with the other flags.
    #[error("{0}")]
    Invalid(Problems),
    /// The flag already has this value.
    #[error("{flag} is already {value}")]
    Same { flag: Flag, value: FlagValue },
}

fn suggestion(nearest: &Option<&'static str>) -> String {
    match nearest {
        Some(name) => format!(", did you mean {name}?"),
        None => "; `k3s-server flags show` lists them".to_owned(),
    }
}

/// Validates a requested change and returns the new record. `text` is written as on a command line,
/// and empty text selects the default.
pub fn change(
    record: &ClusterFlags,
    name: &str,
    text: &str,
    since: SystemTime,
    node_name: &str,
) -> Result<FlagChange, ChangeRefused> {
    let Some(flag) = Flag::of_name(name) else {
        let nearest = nearest(name, Flag::ALL.into_iter().map(Flag::name));
        return Err(ChangeRefused::Unknown { name: printable(name), nearest });
    };
    if let Changeability::Never(reason) = flag.change() {
        return Err(ChangeRefused::Never { flag, reason });
    }
    let wanted = values(record, flag, text).map_err(ChangeRefused::Invalid)?;
    let (Some(old), Some(new)) = (record.value(flag), wanted.value(flag).cloned()) else {
        unreachable!("only networks, which never change, may lack a value: {flag}")
    };
    if old == new {
        return Err(ChangeRefused::Same { flag, value: old });
    }
    let mut record = record.clone();
    record.change(flag, new.clone(), since, node_name);
    Ok(FlagChange { record, flag, old, new })
}

/// Returns the flags of a server that is configured with the record's values, but with `text` for
/// this flag.
fn values(record: &ClusterFlags, flag: Flag, text: &str) -> Result<CriticalFlags, Problems> {
    let given = |(other, value): (Flag, String)| {
        let text = if other == flag { text.trim().to_owned() } else { value };
        let key = find(other.name()).filter(|_| !text.is_empty())?;
        Some(CommandLineArgument::new(key, &text))
    };
    let texts = record.sides().map(|(flag, side)| (flag, side.value().text()));
    let request = ConfigSources {
        command_line: texts.filter_map(given).collect(),
        environment: BTreeMap::new(),
        host: HostFacts::default(),
        paths: ConfigPaths::default(),
    };
    let loaded = resolve(&[], Problems::default(), &request)?;
    // In a file, such a value only causes a warning, as in K3s. Here the operator is present and
    // can correct it, so it is an error.
    let doubtful = loaded.problems.iter().filter(|problem| {
        problem.severity == ProblemSeverity::Warning && problem.is_about(flag.name())
    });
    let mut refused = Problems::default();
    refused.extend(doubtful.map(|problem| problem.clone().at(ProblemSeverity::Error)));
    if refused.is_empty() { Ok(CriticalFlags::of(&loaded.config)) } else { Err(refused) }
}

/// Makes a name that the operator typed safe to print.
fn printable(name: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 64;
    name.chars().filter(|c| !c.is_control()).take(SHOWN_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::super::tests::flags;
    use super::*;

    const LATER: SystemTime = UNIX_EPOCH;

    fn set(record: &ClusterFlags, name: &str, text: &str) -> Result<FlagChange, ChangeRefused> {
        change(record, name, text, LATER + Duration::from_mins(1), "pi-2")
    }

    fn record(text: &str) -> ClusterFlags {
        flags(text).found(UNIX_EPOCH, "pi-1").0
    }

    fn refused(name: &str, text: &str) -> String {
        set(&record(""), name, text).unwrap_err().to_string()
    }

    #[test]
    fn a_changed_flag_is_in_canonical_form_and_records_who_and_when() {
        let before = record("disable: traefik\n");
        let changed = set(&before, "disable", "traefik, metrics-server,traefik").unwrap();

        assert_eq!(
            (changed.old.text(), changed.new.text()),
            ("traefik".into(), "metrics-server,traefik".into())
        );
        let now = changed.record.recorded(Flag::Disable).unwrap();
        assert_eq!((now.set_by.as_str(), now.since), ("pi-2", LATER + Duration::from_mins(1)));
        let other = changed.record.recorded(Flag::ClusterDomain).unwrap();
        assert_eq!(other.set_by, "pi-1", "nothing else was touched");
        assert!(flags("disable: [metrics-server, traefik]\n").matches(&changed.record).is_ok());
        assert!(flags("disable: traefik\n").matches(&changed.record).is_err());
    }

    #[test]
    fn every_changeable_flag_can_be_changed_and_the_others_give_the_reason() {
        for (name, text) in [
            ("cluster-cidr", "10.50.0.0/16"),
            ("service-cidr", "10.51.0.0/16"),
            ("cluster-dns", "10.43.0.11"),
            ("cluster-domain", "k8s.local"),
            ("disable", "traefik"),
            ("disable-cloud-controller", "true"),
            ("disable-helm-controller", "1"),
            ("disable-kube-proxy", "T"),
            ("disable-network-policy", "true"),
            ("egress-selector-mode", "pod"),
            ("embedded-registry", "true"),
            ("flannel-backend", "host-gw"),
            ("flannel-external-ip", "true"),
            ("flannel-ipv6-masq", "true"),
            ("secrets-encryption", "true"),
            ("secrets-encryption-provider", "secretbox"),
            ("service-node-port-range", "30000-32000"),
            ("servicelb-namespace", "lb"),
            ("supervisor-metrics", "true"),
            ("system-default-registry", "registry.example:5000"),
            ("critical-extra-config", "x: y"),
        ] {
            let flag = Flag::of_name(name).unwrap();
            match (flag.change(), set(&record(""), name, text)) {
                (Changeability::WithRestart, Ok(changed)) => assert_ne!(changed.old, changed.new),
                (Changeability::Never(reason), Err(error @ ChangeRefused::Never { .. })) => {
                    assert!(error.to_string().contains(reason), "{error}");
                }
                (change, result) => panic!("{name}: {change:?} {result:?}"),
            }
        }
    }

    #[test]
    fn wrong_values_are_refused_by_the_rules_of_the_configuration() {
        for (name, text, why) in [
            ("disable", "treafik", "names an unknown component: found treafik"),
            ("disable-kube-proxy", "maybe", "is not a boolean"),
            ("flannel-backend", "ipip", "has an unknown value"),
            ("service-node-port-range", "5-4", "is not a range of ports"),
            ("critical-extra-config", "a\0b", "contains a zero byte"),
            ("cluster-domian", "x", "did you mean cluster-domain?"),
            ("token", "x", "token is not a critical flag; `k3s-server flags show` lists them"),
            ("disable-kube-proxy", "F", "disable-kube-proxy is already false"),
        ] {
            let text = refused(name, text);
            assert!(text.contains(why), "{text}");
        }
    }

    #[test]
    fn an_empty_value_takes_a_flag_back_to_its_default() {
        let record = record("disable: traefik\nsystem-default-registry: r.example\n");

        assert!(set(&record, "disable", "").unwrap().new.is_empty());
        assert!(set(&record, "system-default-registry", "").unwrap().new.is_empty());
        assert!(matches!(set(&record, "flannel-backend", ""), Err(ChangeRefused::Same { .. })));
    }

    #[test]
    fn dual_stack_records_can_be_changed_too() {
        let record = record(
            "cluster-cidr: fd00:42::/56,10.42.0.0/16\nservice-cidr: fd00:43::/112,10.43.0.0/16\n",
        );

        let changed = set(&record, "flannel-ipv6-masq", "true").unwrap();
        assert_eq!(changed.record.value(Flag::ClusterCidr), record.value(Flag::ClusterCidr));
    }
}
