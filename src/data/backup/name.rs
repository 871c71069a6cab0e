//! Names of backups, as in K3s: series, server and second, such as
//! `etcd-snapshot-pi-1-1800000000`, and `.zip` if the file is compressed.
//!
//! The *series* is `etcd-snapshot-name`, or `--name` of a command. Retention counts within one.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k3s_server_base::types::unix_seconds;

/// Ends the name of a compressed backup.
pub(super) const ZIP: &str = ".zip";

/// The series of a backup that a command asks for without a name, as in K3s.
pub(super) const ON_DEMAND: &str = "on-demand";

/// Ends the name of a file that is not whole.
pub(super) const UNFINISHED: &str = ".unfinished";

pub(super) fn of(series: &str, server: &str, made: SystemTime, compressed: bool) -> String {
    format!("{series}-{server}-{}{}", unix_seconds(made), if compressed { ZIP } else { "" })
}

fn split_time(name: &str) -> Option<(&str, SystemTime)> {
    let (rest, seconds) = name.strip_suffix(ZIP).unwrap_or(name).rsplit_once('-')?;
    Some((rest, UNIX_EPOCH.checked_add(Duration::from_secs(seconds.parse().ok()?))?))
}

/// The time in a name.
pub(super) fn made(name: &str) -> Option<SystemTime> {
    split_time(name).map(|(_, made)| made)
}

/// The series, if one of these servers has given this name. Both may have `-` in them, so the name
/// alone does not say where the series ends. Of the servers `1` and `pi-1` the longer one is meant.
pub(super) fn series<'a>(name: &'a str, servers: &[impl AsRef<str>]) -> Option<&'a str> {
    let (rest, _) = split_time(name)?;
    let before = |server: &str| rest.strip_suffix(server)?.strip_suffix('-');
    servers.iter().filter_map(|server| before(server.as_ref())).min_by_key(|series| series.len())
}

/// Whether a name from another server or a command means a visible file in the directory itself.
pub(super) fn is_plain(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && !name.contains('/') && !name.ends_with(UNFINISHED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_k3s_and_tell_when() {
        let time = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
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
