//! Reads the expiry dates of K3s' certificates, and decides when K3s must be restarted to renew
//! them.
//!
//! The certificates are valid for 365 days. K3s renews them only when it starts, and only if they
//! have less than 120 days left.

use std::fs;
use std::path::Path;

use x509_parser::pem::parse_x509_pem;

use super::action::{ActionHandler, FollowUp, JobContext};
use k3s_server_cluster::pki::validity::{RELEASED, certificate_time};
use k3s_server_settings::config::Config;

const DAY: i64 = 24 * 60 * 60;

/// The server certificates to check. They are listed by name because older K3s releases leave files
/// behind that are never renewed.
const SERVER_CERTIFICATES: &[&str] = &[
    "client-admin",
    "client-auth-proxy",
    "client-controller",
    "client-kube-apiserver",
    "client-scheduler",
    "client-supervisor",
    "serving-kube-apiserver",
];
const KUBELET_CERTIFICATES: &[&str] =
    &["client-k3s-controller", "client-kube-proxy", "client-kubelet", "serving-kubelet"];
const AUTHORITIES: &[&str] = &["client-ca", "request-header-ca", "server-ca"];

/// Returns whether `end` is less than `seconds` away. `now` is a [`certificate_time`], and the
/// result is `false` while the clock is unset.
const fn ends_within(end: i64, now: i64, seconds: i64) -> bool {
    RELEASED < now && end.saturating_sub(now) < seconds
}

/// Returns whether certificates that expire at `end` should be renewed by a rollout.
pub const fn is_due(end: i64, now: i64) -> bool {
    ends_within(end, now, 90 * DAY)
}

/// Returns whether renewal is so late that the operator should be warned.
pub const fn is_overdue(end: i64, now: i64) -> bool {
    ends_within(end, now, 80 * DAY)
}

/// Returns whether the node should restart K3s even without a rollout. A node that stays down, or a
/// rollout that stays stopped, must not let the certificates expire.
pub(super) const fn is_urgent(end: i64, now: i64) -> bool {
    ends_within(end, now, 14 * DAY)
}

/// Formats Unix seconds as a date.
pub fn day(seconds: i64) -> String {
    let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    time.strftime("%Y-%m-%d").to_string()
}

/// Returns the expiry of the first certificate in a PEM file, which is the leaf; its CA may follow.
fn end_of(path: &Path) -> Option<i64> {
    let bytes = fs::read(path).ok()?;
    let (_, pem) = parse_x509_pem(&bytes).ok()?;
    Some(pem.parse_x509().ok()?.validity().not_after.timestamp())
}

fn first_end(dir: &Path, names: &[&str]) -> Option<i64> {
    names.iter().filter_map(|name| end_of(&dir.join(format!("{name}.crt")))).min()
}

/// Returns the earliest expiry among the certificates that the local K3s uses. Needs root.
pub(super) fn end(config: &Config) -> Option<i64> {
    let of = |dir: &str, names, unless: &str| {
        first_end(&config.data_dir.join(dir), names).filter(|_| !config.boolean(unless))
    };
    let ends = [
        of("server/tls", SERVER_CERTIFICATES, "agent"),
        of("agent", KUBELET_CERTIFICATES, "disable-agent"),
    ];
    ends.into_iter().flatten().min()
}

/// Returns the earliest expiry among K3s' CA certificates, or `None` on a worker.
pub(super) fn authority_end(config: &Config) -> Option<i64> {
    first_end(&config.data_dir.join("server/tls"), AUTHORITIES).filter(|_| !config.boolean("agent"))
}

/// The handler of [`RolloutAction::RenewCertificates`](super::RolloutAction::RenewCertificates).
#[derive(Clone, Copy, Debug)]
pub struct RenewCertificatesHandler;

fn due_end(context: &JobContext<'_>) -> Option<i64> {
    end(context.config).filter(|end| is_due(*end, certificate_time(context.env.clock.wall())))
}

impl ActionHandler for RenewCertificatesHandler {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        Ok(if due_end(context).is_some() { FollowUp::RestartK3s } else { FollowUp::Nothing })
    }

    fn check(&self, context: &JobContext<'_>) -> Result<(), String> {
        let Some(end) = due_end(context) else { return Ok(()) };
        Err(format!("K3s was restarted, but its certificates still expire on {}", day(end)))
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
    fn uses_the_earliest_expiry_among_the_certificates_that_k3s_renews() {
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

        assert_eq!(
            first_end(dir.path(), SERVER_CERTIFICATES).map(day).as_deref(),
            Some("2030-03-04")
        );
        assert_eq!(first_end(dir.path(), KUBELET_CERTIFICATES), None);
    }
}
