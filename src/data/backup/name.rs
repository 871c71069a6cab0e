//! Backup file names, which follow K3s: series, server and Unix time, such as
//! `etcd-snapshot-pi-1-1800000000`, with `.zip` appended if the snapshot is compressed.
//! Every file is an archive, but retention compares only sizes of one kind, which the suffix shows.
//!
//! The *series* is the value of `etcd-snapshot-name`, or of a command's `--name`. Retention applies
//! to each series separately.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k3s_server_base::types::unix_seconds;

/// The suffix of a compressed backup.
pub(super) const ZIP: &str = ".zip";

/// The default series of a backup requested by a command, as in K3s.
pub(super) const ON_DEMAND: &str = "on-demand";

/// The suffix of a file that is still being written.
pub(super) const UNFINISHED: &str = ".unfinished";

pub(super) fn of(series: &str, server: &str, made: SystemTime, compressed: bool) -> String {
    format!("{series}-{server}-{}{}", unix_seconds(made), if compressed { ZIP } else { "" })
}

fn split_time(name: &str) -> Option<(&str, SystemTime)> {
    let (rest, seconds) = name.trim_suffix(ZIP).rsplit_once('-')?;
    Some((rest, UNIX_EPOCH.checked_add(Duration::from_secs(seconds.parse().ok()?))?))
}

/// Parses the creation time from a backup's name.
pub(super) fn made(name: &str) -> Option<SystemTime> {
    split_time(name).map(|(_, made)| made)
}

/// Returns the series of a backup named by one of `servers`.
///
/// Both parts may contain `-`, so the name alone does not show where the series ends. If several
/// servers match, such as `1` and `pi-1`, the longest is used.
pub(super) fn series<'a>(name: &'a str, servers: &[impl AsRef<str>]) -> Option<&'a str> {
    let (rest, _) = split_time(name)?;
    let before = |server: &str| rest.strip_suffix(server)?.strip_suffix('-');
    servers.iter().filter_map(|server| before(server.as_ref())).min_by_key(|series| series.len())
}

/// Returns whether an untrusted name refers to a finished, non-hidden file directly in the
/// directory.
pub(super) fn is_plain(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && !name.contains('/') && !name.ends_with(UNFINISHED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_k3s_and_contain_the_creation_time() {
        let time = UNIX_EPOCH + Duration::from_hours(500000);
        let plain = of("etcd-snapshot", "pi-1", time, false);
        assert_eq!(plain, "etcd-snapshot-pi-1-1800000000");
        let packed = of("on-demand", "pi-1", time, true);
        assert_eq!(packed, "on-demand-pi-1-1800000000.zip");
        assert_eq!(
            [made(&plain), made(&packed), made("before-update")],
            [Some(time), Some(time), None]
        );
    }

    #[test]
    fn the_series_ends_where_the_name_of_a_server_begins() {
        for (name, expected) in [
            ("etcd-snapshot-pi-1-17", Some("etcd-snapshot")),
            ("etcd-snapshot-before-upgrade-pi-1-17.zip", Some("etcd-snapshot-before-upgrade")),
            ("s-1-17", Some("s")),
            ("s-pi-2-17", None),
            ("s-pi-1-17.keep", None),
            ("s-pi-1", None),
        ] {
            assert_eq!(series(name, &["1", "pi-1", "pi-11"]), expected, "{name}");
        }
    }
}
