//! Compares this server's flags with the cluster's.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::config::{Config, Origin, default_dns};

use super::flag::Flag;
use super::value::FlagValue;
use k3s_server_base::types::unix_seconds;

/// Proof that a server's flags are those of its cluster. Made by [`CriticalFlags::found`],
/// [`CriticalFlags::matches`] and [`ClusterFlags::agrees_with`] only; the code that adds or starts
/// a member asks for it.
#[must_use = "the right to become or to be a member"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MatchedFlags(());

/// This server's flags, with the place each was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CriticalFlags {
    entries: BTreeMap<Flag, (FlagValue, Origin)>,
}

/// One flag as the cluster has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedFlag {
    /// The value.
    pub value: FlagValue,
    /// When it was set, by the clock of the server that set it, in whole seconds.
    pub since: SystemTime,
    /// Name of the server that set it.
    pub set_by: String,
}

/// Values that a flag had before it was changed on purpose. A server whose configuration still has
/// one of them may start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviousValues {
    /// When the value that replaced them was set. If the flag has a later one, a release that does
    /// not know of former values has changed it, and these are not what it had before.
    pub(super) until: SystemTime,
    /// Oldest first.
    pub(super) values: Vec<FlagValue>,
}

/// Former values kept of one flag.
const FORMER_MAX: usize = 8;

/// The cluster's flags, as replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterFlags {
    pub(super) entries: BTreeMap<Flag, RecordedFlag>,
    pub(super) former: BTreeMap<Flag, PreviousValues>,
    /// Flags of a later version: number and bytes, kept as they are.
    pub(super) unknown: BTreeMap<u8, Vec<u8>>,
}

/// The cluster's side of a difference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterSide {
    /// It was set.
    Recorded(RecordedFlag),
    /// The record is older than the flag, which was then at its default.
    Default(FlagValue),
}

impl ClusterSide {
    /// The value that this server must have.
    pub const fn value(&self) -> &FlagValue {
        match self {
            Self::Recorded(recorded) => &recorded.value,
            Self::Default(value) => value,
        }
    }

    /// Name of the server that set it, if one did.
    pub fn set_by(&self) -> Option<&str> {
        match self {
            Self::Recorded(recorded) => Some(&recorded.set_by),
            Self::Default(_) => None,
        }
    }
}

/// One flag that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlagMismatch {
    /// Which.
    pub flag: Flag,
    /// The value here.
    pub here: FlagValue,
    /// Where it was written here.
    pub origin: Origin,
    /// The cluster's.
    pub cluster: ClusterSide,
    /// The cluster had the value that is here, before the operator changed it on purpose.
    pub outdated: bool,
}

impl FlagMismatch {
    /// Whether it is gone once another one is mended: a `cluster-dns` that is written on neither
    /// side follows `service-cidr`, which then differs too.
    fn follows(&self, cluster: &ClusterFlags) -> bool {
        let Some(FlagValue::Networks(services)) = cluster.value(Flag::ServiceCidr) else {
            return false;
        };
        self.flag == Flag::ClusterDns
            && self.origin == Origin::Default
            && *self.cluster.value() == FlagValue::Addresses(default_dns(&services))
    }
}

/// All flags that differ; at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatches(pub(super) Vec<FlagMismatch>);

impl Mismatches {
    /// In the order of [`Flag::ALL`].
    pub fn iter(&self) -> std::slice::Iter<'_, FlagMismatch> {
        self.0.iter()
    }

    /// Whether all of them are values that the cluster had before.
    pub fn are_outdated(&self) -> bool {
        self.0.iter().all(|mismatch| mismatch.outdated)
    }
}

impl std::error::Error for Mismatches {}

impl CriticalFlags {
    /// The flags of a configuration, defaults filled in.
    pub fn of(config: &Config) -> Self {
        let entry = |flag: Flag| (flag, (FlagValue::of(flag, config), config.origin(flag.name())));
        Self { entries: Flag::ALL.into_iter().map(entry).collect() }
    }

    /// The value of a flag.
    pub fn value(&self, flag: Flag) -> Option<&FlagValue> {
        self.entries.get(&flag).map(|(value, _)| value)
    }

    /// For the leader that is asked to admit this server: a record as if it had bootstrapped the
    /// cluster.
    pub fn encode(&self, node_name: &str) -> Vec<u8> {
        self.record(SystemTime::UNIX_EPOCH, node_name).encode()
    }

    fn record(&self, since: SystemTime, node_name: &str) -> ClusterFlags {
        let mut cluster = ClusterFlags::default();
        for (flag, (value, _)) in &self.entries {
            cluster.set(*flag, value.clone(), since, node_name);
        }
        cluster
    }

    /// Makes the record of a new cluster.
    pub fn found(&self, since: SystemTime, node_name: &str) -> (ClusterFlags, MatchedFlags) {
        (self.record(since, node_name), MatchedFlags(()))
    }

    /// Compares with the record of a cluster.
    pub fn matches(&self, cluster: &ClusterFlags) -> Result<MatchedFlags, Mismatches> {
        let differs = |(flag, (here, origin)): (&Flag, &(FlagValue, Origin))| {
            let side = cluster.side(*flag)?;
            (side.value() != here).then(|| FlagMismatch {
                flag: *flag,
                here: here.clone(),
                origin: origin.clone(),
                cluster: side,
                outdated: cluster.had(*flag, here),
            })
        };
        let mismatches: Vec<FlagMismatch> = self
            .entries
            .iter()
            .filter_map(differs)
            .filter(|found| !found.follows(cluster))
            .collect();
        if mismatches.is_empty() { Ok(MatchedFlags(())) } else { Err(Mismatches(mismatches)) }
    }
}

impl ClusterFlags {
    /// Sets a flag. The time is kept in whole seconds, so that a record equals what was read back
    /// from it.
    pub fn set(&mut self, flag: Flag, value: FlagValue, since: SystemTime, node_name: &str) {
        let since = whole_seconds(since);
        self.entries.insert(flag, RecordedFlag { value, since, set_by: node_name.to_owned() });
    }

    /// Sets a flag on purpose, and remembers what it was.
    pub fn change(&mut self, flag: Flag, value: FlagValue, since: SystemTime, node_name: &str) {
        let known = self.former.remove(&flag).filter(|former| self.is_known(flag, former));
        let mut values = known.map(|former| former.values).unwrap_or_default();
        values.extend(self.value(flag));
        values.retain(|former| *former != value);
        values.drain(..values.len().saturating_sub(FORMER_MAX));
        self.set(flag, value, since, node_name);
        if !values.is_empty() {
            let until = whole_seconds(since);
            self.former.insert(flag, PreviousValues { until, values });
        }
    }

    /// Whether these were the values until the present one was set.
    fn is_known(&self, flag: Flag, former: &PreviousValues) -> bool {
        self.recorded(flag).is_some_and(|recorded| recorded.since == former.until)
    }

    /// Whether a flag had this value before it was changed on purpose.
    fn had(&self, flag: Flag, value: &FlagValue) -> bool {
        let former = self.former.get(&flag).filter(|former| self.is_known(flag, former));
        former.is_some_and(|former| former.values.contains(value))
    }

    /// A flag, if it was recorded.
    pub fn recorded(&self, flag: Flag) -> Option<&RecordedFlag> {
        self.entries.get(&flag)
    }

    /// The value of a flag, its default filled in. `None` only for a network that an incomplete
    /// record lacks.
    pub fn value(&self, flag: Flag) -> Option<FlagValue> {
        self.side(flag).map(|side| side.value().clone())
    }

    /// Flags in the record that only a later version knows, and which were therefore not compared.
    pub fn unknown_count(&self) -> usize {
        self.unknown.len()
    }

    /// Every flag with a value, defaults filled in, in the order of [`Flag::ALL`].
    pub fn sides(&self) -> impl Iterator<Item = (Flag, ClusterSide)> + '_ {
        Flag::ALL.into_iter().filter_map(|flag| Some((flag, self.side(flag)?)))
    }

    /// Compares with a server's flags as it sent them, or names the flags that differ.
    pub fn agrees_with(&self, server: &Self) -> Result<MatchedFlags, Vec<Flag>> {
        let differs = |flag: &Flag| self.value(*flag) != server.value(*flag);
        let differing: Vec<Flag> = Flag::ALL.into_iter().filter(differs).collect();
        if differing.is_empty() { Ok(MatchedFlags(())) } else { Err(differing) }
    }

    fn side(&self, flag: Flag) -> Option<ClusterSide> {
        match self.entries.get(&flag) {
            Some(recorded) => Some(ClusterSide::Recorded(recorded.clone())),
            None => FlagValue::default_of(flag).map(ClusterSide::Default),
        }
    }
}

/// A time as the record keeps it: whole seconds, not before 1970.
pub(super) fn whole_seconds(time: SystemTime) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(unix_seconds(time))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::super::tests::flags;
    use super::*;

    fn cluster(text: &str) -> ClusterFlags {
        flags(text).found(UNIX_EPOCH + Duration::from_secs(1), "pi-1").0
    }

    fn differing(here: &str, there: &str) -> Vec<&'static str> {
        match flags(here).matches(&cluster(there)) {
            Ok(_) => Vec::new(),
            Err(mismatches) => mismatches.iter().map(|mismatch| mismatch.flag.name()).collect(),
        }
    }

    /// Every flag with its default as a user would write it.
    const DEFAULTS: &str = "cluster-cidr: 10.42.0.0/16\nservice-cidr: 10.43.0.0/16\ncluster-dns: 10.43.0.10\n\
        cluster-domain: cluster.local\ndisable: []\ndisable-cloud-controller: false\n\
        disable-helm-controller: no\ndisable-kube-proxy: \"F\"\ndisable-network-policy: off\n\
        egress-selector-mode: agent\nembedded-registry: 0\nflannel-backend: vxlan\n\
        flannel-external-ip: false\nflannel-ipv6-masq: false\nsecrets-encryption: false\n\
        secrets-encryption-provider: aescbc\nservice-node-port-range: 30000-32767\n\
        servicelb-namespace: kube-system\nsupervisor-metrics: false\nsystem-default-registry: \"\"\n\
        critical-extra-config: \"\"\n";

    #[test]
    fn defaults_written_out_equal_defaults_left_out() {
        for flag in Flag::ALL {
            assert!(DEFAULTS.contains(&format!("{flag}: ")), "{flag} is not in the test");
        }
        assert_eq!(differing(DEFAULTS, ""), [""; 0]);
        assert_eq!(differing("", DEFAULTS), [""; 0]);
    }

    /// One other value for every flag.
    const OTHERS: [(&str, &str); 21] = [
        ("cluster-cidr", "10.44.0.0/16"),
        ("service-cidr", "10.45.0.0/16"),
        ("cluster-dns", "10.43.0.11"),
        ("cluster-domain", "k8s.local"),
        ("disable", "traefik"),
        ("disable-cloud-controller", "true"),
        ("disable-helm-controller", "true"),
        ("disable-kube-proxy", "true"),
        ("disable-network-policy", "true"),
        ("egress-selector-mode", "pod"),
        ("embedded-registry", "true"),
        ("flannel-backend", "host-gw"),
        ("flannel-external-ip", "true"),
        ("flannel-ipv6-masq", "true"),
        ("secrets-encryption", "true"),
        ("secrets-encryption-provider", "secretbox"),
        ("service-node-port-range", "30000-32000"),
        ("servicelb-namespace", "other"),
        ("supervisor-metrics", "true"),
        ("system-default-registry", "registry.example"),
        ("critical-extra-config", "x"),
    ];

    #[test]
    fn every_flag_alone_is_enough_to_refuse() {
        for (name, value) in OTHERS {
            let line = format!("{name}: {value}\n");
            assert_eq!(differing(&line, ""), [name]);
            assert_eq!(differing("", &line), [name]);
            assert_eq!(differing(&line, &line), [""; 0]);
        }
    }

    #[test]
    fn all_differences_come_at_once() {
        let line = |(name, value): &(&str, &str)| match *name {
            "cluster-dns" => "cluster-dns: 10.45.0.11\n".to_owned(),
            _ => format!("{name}: {value}\n"),
        };
        let all: String = OTHERS.iter().map(line).collect();

        assert_eq!(differing(&all, "").len(), Flag::ALL.len());
    }

    #[test]
    fn disable_is_a_set() {
        let one = "disable: [traefik, servicelb]\n";

        assert_eq!(differing(one, "disable: servicelb,traefik,traefik\n"), [""; 0]);
        assert_eq!(differing(one, "disable: [traefik]\ndisable+: [' servicelb ']\n"), [""; 0]);
        assert_eq!(differing(one, "disable: traefik\n"), ["disable"]);
    }

    #[test]
    fn networks_compare_by_meaning_and_order() {
        let dual =
            "cluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112\n";
        let spelled = "cluster-cidr: [10.42.0.0/16, 'fd00:0042:0::/56']\nservice-cidr: [10.43.0.0/16, 'FD00:43:0::/112']\n";
        let turned =
            "cluster-cidr: fd00:42::/56,10.42.0.0/16\nservice-cidr: fd00:43::/112,10.43.0.0/16\n";

        assert_eq!(differing(dual, spelled), [""; 0]);
        assert_eq!(differing(dual, turned), ["cluster-cidr", "service-cidr"]);
        assert_eq!(differing(dual, ""), ["cluster-cidr", "service-cidr"]);
    }

    #[test]
    fn first_node_address_decides_the_default_family() {
        assert_eq!(
            differing(
                "node-ip: fd00::5\n",
                "cluster-cidr: fd00:42::/56\nservice-cidr: fd00:43::/112\n"
            ),
            [""; 0]
        );
        assert_eq!(
            differing("node-ip: fd00::5\n", "node-ip: 10.0.0.5\n"),
            ["cluster-cidr", "service-cidr"]
        );
    }

    #[test]
    fn flags_missing_in_an_old_record_count_as_their_default() {
        let mut old = cluster("");
        old.entries.retain(|flag, _| flag.number() <= 4);

        assert!(flags("").matches(&old).is_ok());
        let mismatches = flags("supervisor-metrics: true\n").matches(&old).unwrap_err();
        let only: Vec<_> = mismatches.iter().collect();
        assert_eq!(only.len(), 1);
        assert_eq!(only[0].cluster, ClusterSide::Default(FlagValue::Switch(false)));
    }

    #[test]
    fn values_from_before_a_change_on_purpose_are_known_and_others_are_not() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let set =
            |words: &[&str]| FlagValue::Set(words.iter().map(|word| (*word).to_owned()).collect());
        let mut record = cluster("");
        record.change(Flag::Disable, set(&["traefik"]), at(60), "pi-2");
        record.change(Flag::Disable, set(&["servicelb"]), at(90), "pi-2");
        let outdated = |record: &ClusterFlags, text: &str| {
            flags(text).matches(record).err().map(|mismatches| mismatches.are_outdated())
        };
        for (text, expected) in [
            ("disable: servicelb\n", None),
            ("", Some(true)),
            ("disable: traefik\n", Some(true)),
            ("disable: coredns\n", Some(false)),
            ("disable: traefik\nflannel-backend: host-gw\n", Some(false)),
        ] {
            assert_eq!(outdated(&record, text), expected, "{text:?}");
        }
        // A release that knows nothing of former values leaves those that it finds.
        record.set(Flag::Disable, set(&["coredns"]), at(120), "pi-3");
        assert_eq!(outdated(&record, "disable: traefik\n"), Some(false));
        record.change(Flag::Disable, set(&[]), at(150), "pi-3");
        assert_eq!(outdated(&record, "disable: coredns\n"), Some(true));
        assert_eq!(outdated(&record, "disable: traefik\n"), Some(false));
    }

    #[test]
    fn only_the_last_former_values_are_kept() {
        let mut record = cluster("");
        for number in 0..20 {
            let value = FlagValue::Text(format!("r{number}.example"));
            record.change(Flag::SystemDefaultRegistry, value, UNIX_EPOCH, "pi-1");
        }
        assert_eq!(record.former[&Flag::SystemDefaultRegistry].values.len(), FORMER_MAX);
        let last = flags("system-default-registry: r18.example\n").matches(&record).unwrap_err();
        assert!(last.are_outdated());
    }

    #[test]
    fn differences_carry_place_time_and_author() {
        let mismatches =
            flags("debug: true\ndisable: traefik\n").matches(&cluster("")).unwrap_err();
        let mismatch = mismatches.iter().next().unwrap();

        assert_eq!(mismatch.origin.to_string(), "config.yaml:2:10");
        let ClusterSide::Recorded(recorded) = &mismatch.cluster else { panic!() };
        assert_eq!(recorded.set_by, "pi-1");
        assert_eq!(recorded.since, UNIX_EPOCH + Duration::from_secs(1));
    }
}
