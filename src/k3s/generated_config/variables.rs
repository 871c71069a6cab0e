//! Determines the variables that the handover gives to K3s' unit. If the operator has set a
//! variable for K3s, the handover sets neither that one nor the related ones.

use std::io;
use std::path::Path;

use super::lease_policy::RENEW_DEADLINE;
use crate::VARIABLES_FILE;
use k3s_server_base::env::small_file;
use k3s_server_settings::config::EnvVariables;

/// Shorter HTTP/2 timeouts for workers. A worker sends all requests to one server. If that server
/// loses power, Kubernetes' clients wait 30 s and then 15 s for a ping before they reconnect, and
/// the Node is considered lost by then.
const FAST_RECONNECT: [(&str, &str); 2] =
    [("HTTP2_READ_IDLE_TIMEOUT_SECONDS", "5"), ("HTTP2_PING_TIMEOUT_SECONDS", "5")];

/// The destinations that bypass the proxy. K3s exempts its pods and Services, but not the other
/// boards.
const NEVER_BY_PROXY: &str =
    "localhost,.local,127.0.0.0/8,10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,::1,fc00::/7";

/// Returns the variables for a K3s that already has those in `theirs`. `ours` holds the board's
/// proxy.
pub fn for_k3s(is_worker: bool, theirs: &[&str], ours: &EnvVariables) -> EnvVariables {
    let has = |part: &str| theirs.iter().any(|name| name.to_uppercase().contains(part));
    let mut given = if has("_PROXY") { EnvVariables::new() } else { proxy(ours) };
    if is_worker && !has("HTTP2_") {
        given.extend(FAST_RECONNECT.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    // K3s' own controllers hold a fourth lease, of 45 s, whose timing only variables can set.
    if !(is_worker || has("CATTLE_ELECTION_") || has("CATTLE_DEV_MODE")) {
        given.insert("CATTLE_ELECTION_RENEW_DEADLINE".to_owned(), RENEW_DEADLINE.to_owned());
    }
    given
}

/// Returns the proxy variables for K3s, or none if `variables` configures no proxy.
pub fn proxy(variables: &EnvVariables) -> EnvVariables {
    let value = |name: &str| {
        let found = variables.get(name).or_else(|| variables.get(&name.to_lowercase()));
        found.filter(|value| !value.is_empty()).cloned()
    };
    let named = ["HTTP_PROXY", "HTTPS_PROXY"].into_iter();
    let mut proxy: EnvVariables =
        named.filter_map(|name| Some((name.to_owned(), value(name)?))).collect();
    if !proxy.is_empty() {
        let exempt = value("NO_PROXY").map_or(String::new(), |exempt| exempt + ",");
        proxy.insert("NO_PROXY".to_owned(), exempt + NEVER_BY_PROXY);
    }
    proxy
}

/// Formats variables for `EnvironmentFile=`.
pub fn text(variables: &EnvVariables) -> String {
    let line = |(name, value): (&String, &String)| {
        format!("{name}=\"{}\"\n", value.replace('\\', "\\\\").replace('"', "\\\""))
    };
    variables.iter().map(line).collect()
}

/// Publishes the variables in the runtime directory. Only root may read them, because a proxy's URL
/// may contain a password.
pub fn publish(directory: &Path, variables: &EnvVariables) -> io::Result<()> {
    small_file::publish(&directory.join(VARIABLES_FILE), text(variables).as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(is_worker: bool, theirs: &[&str], ours: &[(&str, &str)]) -> String {
        let ours = ours.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        text(&for_k3s(is_worker, theirs, &ours.collect())).replace(NEVER_BY_PROXY, "LAN")
    }

    #[test]
    fn k3s_gets_the_variables_that_the_operator_has_not_set() {
        assert_eq!(given(false, &[], &[]), "CATTLE_ELECTION_RENEW_DEADLINE=\"35s\"\n");
        assert_eq!(given(false, &["CATTLE_ELECTION_LEASE_DURATION"], &[]), "");
        assert_eq!(given(true, &[], &[]).lines().count(), FAST_RECONNECT.len());

        let (own, proxy) = ("HTTP2_PING_TIMEOUT_SECONDS", ("https_proxy", "http://a:\"b@nas:3128"));
        assert_eq!(
            given(true, &[own], &[proxy, ("NO_PROXY", "nas")]),
            "HTTPS_PROXY=\"http://a:\\\"b@nas:3128\"\nNO_PROXY=\"nas,LAN\"\n"
        );
        assert_eq!(given(true, &[own, "CONTAINERD_HTTPS_PROXY"], &[proxy]), "");
    }

    #[test]
    fn unit_of_k3s_names_the_same_file() {
        let dropin = include_str!("../../../systemd/k3s.dropin");
        assert!(
            dropin.contains(&format!("{}/{VARIABLES_FILE}\n", k3s_server_base::run_dir::HANDOVER))
        );
    }
}
