//! Reads the dates of K3s' certificates, and decides when a restart has to renew them.
//!
//! They last 365 days. K3s renews them only when it starts, and only those with less than 120 days
//! left.

use std::fs;
use std::path::Path;

use x509_parser::pem::parse_x509_pem;

use super::action::{ActionHandler, FollowUp, JobContext};
use k3s_server_cluster::pki::validity::{RELEASED, certificate_time};
use k3s_server_settings::config::Config;

const DAY: i64 = 24 * 60 * 60;

/// By name: older releases of K3s leave files behind that no start renews.
const OF_A_SERVER: &[&str] = &[
    "client-admin",
    "client-auth-proxy",
    "client-controller",
    "client-kube-apiserver",
    "client-scheduler",
    "client-supervisor",
    "serving-kube-apiserver",
];
const OF_A_KUBELET: &[&str] =
    &["client-k3s-controller", "client-kube-proxy", "client-kubelet", "serving-kubelet"];
const AUTHORITIES: &[&str] = &["client-ca", "request-header-ca", "server-ca"];

/// `now` is a [`certificate_time`], which stands still while the clock is unset.
const fn ends_within(end: i64, now: i64, seconds: i64) -> bool {
    RELEASED < now && end.saturating_sub(now) < seconds
}

/// Whether certificates that end then are to be renewed in a rollout.
pub const fn is_due(end: i64, now: i64) -> bool {
    ends_within(end, now, 90 * DAY)
}

/// Whether that should have happened long ago, so that the owner has to know.
pub const fn is_overdue(end: i64, now: i64) -> bool {
    ends_within(end, now, 80 * DAY)
}

/// Whether the board restarts K3s without a turn if it gets none: a neighbour that stays off, or a
/// rollout that stays stopped, must not end the cluster.
pub(super) const fn is_urgent(end: i64, now: i64) -> bool {
    ends_within(end, now, 14 * DAY)
}

/// A day as people read it.
pub fn day(seconds: i64) -> String {
    let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    time.strftime("%Y-%m-%d").to_string()
}

/// The first certificate of a file is its own; its CA may follow.
fn end_of(path: &Path) -> Option<i64> {
    let bytes = fs::read(path).ok()?;
    let (_, pem) = parse_x509_pem(&bytes).ok()?;
    Some(pem.parse_x509().ok()?.validity().not_after.timestamp())
}

fn first_end(dir: &Path, names: &[&str]) -> Option<i64> {
    names.iter().filter_map(|name| end_of(&dir.join(format!("{name}.crt")))).min()
}

/// When the first of the certificates ends that this board's K3s uses. Needs root.
pub(super) fn end(config: &Config) -> Option<i64> {
    let of = |dir: &str, names, unless: &str| {
        first_end(&config.data_dir.join(dir), names).filter(|_| !config.boolean(unless))
    };
    let ends = [of("server/tls", OF_A_SERVER, "agent"), of("agent", OF_A_KUBELET, "disable-agent")];
    ends.into_iter().flatten().min()
}

/// The same for K3s' CAs.
pub(super) fn authority_end(config: &Config) -> Option<i64> {
    first_end(&config.data_dir.join("server/tls"), AUTHORITIES).filter(|_| !config.boolean("agent"))
}

/// Root's side of [`Action::RenewCertificates`](super::Action::RenewCertificates).
#[derive(Clone, Copy, Debug)]
pub struct Renewal;

fn due_end(context: &JobContext<'_>) -> Option<i64> {
    end(context.config).filter(|end| is_due(*end, certificate_time(context.env.clock.wall())))
}

impl ActionHandler for Renewal {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        Ok(if due_end(context).is_some() { FollowUp::RestartK3s } else { FollowUp::Nothing })
    }

    fn check(&self, context: &JobContext<'_>) -> Result<(), String> {
        let Some(end) = due_end(context) else { return Ok(()) };
        Err(format!("K3s has restarted, and its certificates still expire on {}", day(end)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_then_overdue_then_urgent_but_never_on_an_unset_clock() {
        let now = RELEASED + DAY;
        let state = |end, now| (is_due(end, now), is_overdue(end, now), is_urgent(end, now));
        for (days, expected) in [
            (91, (false, false, false)),
            (89, (true, false, false)),
            (17, (true, true, false)),
            (13, (true, true, true)),
            (-400, (true, true, true)),
        ] {
            assert_eq!(state(now + days * DAY, now), expected, "{days} days");
        }
        let unset = certificate_time(std::time::UNIX_EPOCH);
        assert_eq!(state(unset + DAY, unset), (false, false, false));
    }

    #[test]
    fn earliest_end_counts_among_the_files_that_k3s_renews() {
        let dir = tempfile::tempdir().unwrap();
        let pem = |year| {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = rcgen::date_time_ymd(year, 3, 4);
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
        };
        for (name, text) in [
            ("client-admin", pem(2031) + &pem(2029)),
            ("client-scheduler", pem(2030)),
            ("client-controller", "no certificate".to_owned()),
            ("client-k3s-cloud-controller", pem(2021)),
        ] {
            fs::write(dir.path().join(format!("{name}.crt")), text).unwrap();
        }

        assert_eq!(first_end(dir.path(), OF_A_SERVER).map(day).as_deref(), Some("2030-03-04"));
        assert_eq!(first_end(dir.path(), OF_A_KUBELET), None);
    }
}
