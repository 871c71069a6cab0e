//! Fuzzes the decoder of the replicated record of critical flags.

use std::time::{Duration, UNIX_EPOCH};

use k3s_server::config::Cidr;
use k3s_server::critical_flags::{ClusterFlags, Flag, FlagValue};

pub fn seeds() -> Vec<Vec<u8>> {
    let since = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
    let values = |text: &str| {
        let networks = ["10.42.0.0/16", "fd00:42::/56"].map(|text| Cidr::parse(text).unwrap());
        [
            FlagValue::Switch(true),
            FlagValue::Text(text.to_owned()),
            FlagValue::Networks(networks.to_vec()),
            FlagValue::Addresses(vec!["10.43.0.10".parse().unwrap(), "fd00::a".parse().unwrap()]),
            FlagValue::Set(["traefik", "servicelb"].map(str::to_owned).into()),
            FlagValue::Set([].into()),
        ]
    };
    let mut all = ClusterFlags::default();
    for (flag, value) in Flag::ALL.into_iter().zip(values("cluster.local").into_iter().cycle()) {
        all.set(flag, value, since, "pi-1");
    }
    let mut unknown = all.encode();
    // Append an entry with a flag number that no release has assigned.
    unknown[1] += 1;
    unknown.extend([250, 3, 0, 0, 0, 1, 2, 3]);
    vec![ClusterFlags::default().encode(), all.encode(), unknown]
}

/// Checks that the encoding is canonical: a decoded record encodes to the same bytes.
pub fn run(input: &[u8]) {
    if let Ok(flags) = ClusterFlags::decode(input) {
        assert_eq!(flags.encode(), input, "the record changed when it was encoded again");
    }
}
