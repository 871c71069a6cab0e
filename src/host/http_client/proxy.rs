//! Chooses the proxy for a URL. `NO_PROXY` is interpreted as K3s does: it may contain networks, and
//! a domain matches all of its subdomains.

use std::net::IpAddr;

use ureq::Proxy;

use k3s_server_settings::config::Cidr;

/// Returns the proxy that the environment specifies for `url`, or `None` for a direct connection.
pub(super) fn of_environment(url: &str) -> Option<Proxy> {
    let url = url.parse::<http::Uri>().ok()?;
    let exempt = ["NO_PROXY", "no_proxy"].into_iter().find_map(|name| std::env::var(name).ok());
    Proxy::try_from_env().filter(|_| !is_exempt(&url, &exempt.unwrap_or_default()))
}

fn is_exempt(url: &http::Uri, list: &str) -> bool {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_lowercase();
    let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 });
    let address = host.parse::<IpAddr>().ok();
    let covers = |entry: &str| {
        let entry = entry.trim().to_lowercase();
        if let Some((network, prefix)) = entry.split_once('/') {
            let network = || Cidr::new(network.parse().ok()?, prefix.parse().ok()?);
            return network().zip(address).is_some_and(|(network, it)| network.contains(it));
        }
        let name = entry.strip_suffix(&format!(":{port}")).unwrap_or(&entry);
        let name = name.trim_start_matches(['*', '.']).trim_matches(['[', ']']);
        entry == "*" || host == name || (!name.is_empty() && host.ends_with(&format!(".{name}")))
    };
    host == "localhost" || address.is_some_and(|it| it.is_loopback()) || list.split(',').any(covers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_networks_domains_and_loopback_bypass_the_proxy() {
        let list = "10.0.0.0/8, fd00::/8,.lan,Home.Example,nas:9000,";
        for (url, expected) in [
            ("http://10.78.4.254:8000/beat", true),
            ("http://11.0.0.1/", false),
            ("https://[fd00::1]/", true),
            ("https://ntfy.lan/", true),
            ("https://gotify.home.example/", true),
            ("https://myhome.example/", false),
            ("http://nas:9000/", true),
            ("http://nas/", false),
            ("http://127.0.0.1/", true),
            ("https://ntfy.sh./", false),
        ] {
            assert_eq!(is_exempt(&url.parse().unwrap(), list), expected, "{url}");
        }
    }
}
