//! Compares this server's flags with the cluster's.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::config::{Config, ValueOrigin, default_dns};

use super::flag::{Changeability, Flag};
use super::value::FlagValue;
use k3s_server_base::types::unix_seconds;

/// Proof that a server's flags match its cluster's. Only [`CriticalFlags::found`],
/// [`CriticalFlags::matches`] and [`ClusterFlags::agrees_with`] create it, and the code that adds
/// or starts a member requires it.
#[must_use = "adding or starting a member requires this proof"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MatchedFlags(());

/// This server's critical flags, each with the place where it was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CriticalFlags {
    entries: BTreeMap<Flag, (FlagValue, ValueOrigin)>,
    /// The `set_by` of a flag that this server's file corrects, or `None` if the file has networks
    /// that must not be recorded.
    pub(super) author: Option<String>,
    /// Whether K3s gets the cluster's flags on this server, whatever the file says.
    pub(super) is_overruled: bool,
}

/// One flag in the cluster's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedFlag {
    pub value: FlagValue,
    /// The time at which the flag was set, in whole seconds, by the clock of the server that set
    /// it.
    pub since: SystemTime,
    /// The name of the server that set the flag.
    pub set_by: String,
}

/// The values that a flag had before an operator changed it. A member that is still configured with
/// one of them may start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviousValues {
    /// The time at which the replacing value was set. If the flag was set later than this, a
    /// release that does not track previous values has changed it, and these values no longer
    /// apply.
    pub(super) until: SystemTime,
    /// The previous values, oldest first.
    pub(super) values: Vec<FlagValue>,
}

/// The maximum number of previous values kept for one flag.
const PREVIOUS_VALUES_MAX: usize = 8;

/// The replicated record of the cluster's critical flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterFlags {
    pub(super) entries: BTreeMap<Flag, RecordedFlag>,
    pub(super) previous: BTreeMap<Flag, PreviousValues>,
    /// The flags of a newer release, by number, kept as undecoded bytes.
    pub(super) unknown: BTreeMap<u8, Vec<u8>>,
}

/// The cluster's value of one flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterSide {
    /// The record contains the flag.
    Recorded(RecordedFlag),
    /// The record predates the flag, so its default applies.
    Default(FlagValue),
}

impl ClusterSide {
    /// Returns the value that this server must have.
    pub const fn value(&self) -> &FlagValue {
        match self {
            Self::Recorded(recorded) => &recorded.value,
            Self::Default(value) => value,
        }
    }

    /// Returns the name of the server that set the flag, unless the default applies.
    pub fn set_by(&self) -> Option<&str> {
        match self {
            Self::Recorded(recorded) => Some(&recorded.set_by),
            Self::Default(_) => None,
        }
    }
}

/// One flag whose local value differs from the cluster's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlagMismatch {
    pub flag: Flag,
    /// The value on this server.
    pub here: FlagValue,
    /// The place where the local value was set.
    pub origin: ValueOrigin,
    /// The cluster's value.
    pub cluster: ClusterSide,
    /// Whether the cluster had the local value before an operator changed it.
    pub outdated: bool,
}

impl FlagMismatch {
    /// Returns whether this mismatch only results from another one. A `cluster-dns` that neither
    /// side sets is derived from `service-cidr`, which then differs too.
    fn follows(&self, cluster: &ClusterFlags) -> bool {
        let Some(FlagValue::Networks(services)) = cluster.value(Flag::ServiceCidr) else {
            return false;
        };
        self.flag == Flag::ClusterDns
            && self.origin == ValueOrigin::Default
            && *self.cluster.value() == FlagValue::Addresses(default_dns(&services))
    }
}

/// A non-empty list of the flags that differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatches(pub(super) Vec<FlagMismatch>);

impl Mismatches {
    /// Iterates over the mismatches in the order of [`Flag::ALL`].
    pub fn iter(&self) -> std::slice::Iter<'_, FlagMismatch> {
        self.0.iter()
    }

    /// Returns whether the cluster can change every flag that differs, or once had its value.
    pub fn are_changeable(&self) -> bool {
        self.0.iter().all(|it| it.outdated || it.flag.change() == Changeability::WithRestart)
    }

    /// Returns whether every differing value is one that the cluster had before.
    pub fn are_outdated(&self) -> bool {
        self.0.iter().all(|mismatch| mismatch.outdated)
    }
}

impl std::error::Error for Mismatches {}

impl CriticalFlags {
    /// Extracts the critical flags from a configuration, with defaults filled in.
    pub fn of(config: &Config) -> Self {
        let entry = |flag: Flag| (flag, (FlagValue::of(flag, config), config.origin(flag.name())));
        let author =
            config.network_errors().is_empty().then(|| format!("{}'s file", config.node_name));
        Self { entries: Flag::ALL.into_iter().map(entry).collect(), author, is_overruled: false }
    }

    /// States whether k3s-server gives K3s the cluster's flags on this server. If so, a member can
    /// start with an edited flag, because the edit does not reach K3s.
    #[must_use]
    pub fn overruled_by_cluster(self, is_overruled: bool) -> Self {
        Self { is_overruled, ..self }
    }

    /// Returns the value of a flag.
    pub fn value(&self, flag: Flag) -> Option<&FlagValue> {
        self.entries.get(&flag).map(|(value, _)| value)
    }

    /// Encodes the flags for an admission request, as the record that this server would create in a
    /// bootstrap.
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

    /// Creates the record for a new cluster.
    pub fn found(&self, since: SystemTime, node_name: &str) -> (ClusterFlags, MatchedFlags) {
        (self.record(since, node_name), MatchedFlags(()))
    }

    /// Compares the flags with a cluster's record.
    pub fn matches(&self, cluster: &ClusterFlags) -> Result<MatchedFlags, Mismatches> {
        let differs = |(flag, (here, origin)): (&Flag, &(FlagValue, ValueOrigin))| {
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
    /// Sets a flag. The time is truncated to whole seconds, so that a record equals its decoded
    /// encoding.
    pub fn set(&mut self, flag: Flag, value: FlagValue, since: SystemTime, node_name: &str) {
        let since = whole_seconds(since);
        self.entries.insert(flag, RecordedFlag { value, since, set_by: node_name.to_owned() });
    }

    /// Changes a flag at the operator's request, and remembers its previous value.
    pub fn change(&mut self, flag: Flag, value: FlagValue, since: SystemTime, node_name: &str) {
        let known = self.previous.remove(&flag).filter(|previous| self.is_known(flag, previous));
        let mut values = known.map(|previous| previous.values).unwrap_or_default();
        values.extend(self.value(flag));
        values.retain(|previous| *previous != value);
        values.drain(..values.len().saturating_sub(PREVIOUS_VALUES_MAX));
        self.set(flag, value, since, node_name);
        if !values.is_empty() {
            let until = whole_seconds(since);
            self.previous.insert(flag, PreviousValues { until, values });
        }
    }

    /// Returns whether these previous values were replaced by the flag's current value.
    fn is_known(&self, flag: Flag, previous: &PreviousValues) -> bool {
        self.recorded(flag).is_some_and(|recorded| recorded.since == previous.until)
    }

    /// Returns whether a flag had this value before an operator changed it.
    pub(super) fn had(&self, flag: Flag, value: &FlagValue) -> bool {
        self.previous_values(flag).contains(value)
    }

    /// Returns the values that a flag had before an operator changed it.
    pub fn previous_values(&self, flag: Flag) -> &[FlagValue] {
        let previous = self.previous.get(&flag).filter(|previous| self.is_known(flag, previous));
        previous.map_or(&[], |previous| &previous.values)
    }

    /// Records a value as one that the current value has replaced, as a restore does with the
    /// file's.
    pub fn supersede(&mut self, flag: Flag, value: FlagValue) {
        if let Some(RecordedFlag { value: current, since, set_by }) = self.recorded(flag).cloned() {
            self.change(flag, value, since, &set_by);
            self.change(flag, current, since, &set_by);
        }
    }

    /// Returns a flag's entry, if the record has one.
    pub fn recorded(&self, flag: Flag) -> Option<&RecordedFlag> {
        self.entries.get(&flag)
    }

    /// Returns the value of a flag, or its default. Returns `None` only for a network that is
    /// missing from an incomplete record.
    pub fn value(&self, flag: Flag) -> Option<FlagValue> {
        self.side(flag).map(|side| side.value().clone())
    }

    /// Returns the number of flags that only a newer release knows, and which are therefore not
    /// compared.
    pub fn unknown_count(&self) -> usize {
        self.unknown.len()
    }

    /// Iterates over all flags and their values, with defaults filled in, in the order of
    /// [`Flag::ALL`].
    pub fn sides(&self) -> impl Iterator<Item = (Flag, ClusterSide)> + '_ {
        Flag::ALL.into_iter().filter_map(|flag| Some((flag, self.side(flag)?)))
    }

    /// Compares the record with the flags that a server has sent, and returns those that differ.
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

/// Truncates a time as the record stores it: to whole seconds, and not before 1970.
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

    /// The default of every flag, as a user would write it.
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

    /// A non-default value for every flag.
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
    fn only_values_from_before_an_operators_change_count_as_outdated() {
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
        // A release that does not track previous values leaves the existing ones in the record.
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
        assert_eq!(record.previous[&Flag::SystemDefaultRegistry].values.len(), PREVIOUS_VALUES_MAX);
        let last = flags("system-default-registry: r18.example\n").matches(&record).unwrap_err();
        assert!(last.are_outdated());
    }

    #[test]
    fn mismatches_carry_origin_time_and_author() {
        let mismatches =
            flags("debug: true\ndisable: traefik\n").matches(&cluster("")).unwrap_err();
        let mismatch = mismatches.iter().next().unwrap();

        assert_eq!(mismatch.origin.to_string(), "config.yaml:2:10");
        let ClusterSide::Recorded(recorded) = &mismatch.cluster else { panic!() };
        assert_eq!(recorded.set_by, "pi-1");
        assert_eq!(recorded.since, UNIX_EPOCH + Duration::from_secs(1));
    }
}
