//! Chooses the proxy for a URL. `NO_PROXY` is interpreted as K3s does: it may contain networks, and
//! a domain matches all of its subdomains. An entry may also begin or end with `*`.

use std::io;
use std::net::IpAddr;

use ureq::unversioned::transport::{
    ConnectProxyConnector, ConnectionDetails, Connector, SocksConnector, TcpConnector,
};
use ureq::{Error, Proxy};

use k3s_server_settings::config::Cidr;

/// Returns the proxy that the environment specifies for `url`, or `None` for a direct connection.
pub(super) fn of_environment(url: &str) -> Option<Proxy> {
    choose(&url.parse().ok()?, |name| std::env::var(name).ok())
}

fn choose(url: &http::Uri, variable: impl Fn(&str) -> Option<String>) -> Option<Proxy> {
    let exempt = ["NO_PROXY", "no_proxy"].into_iter().find_map(&variable);
    if is_exempt(url, &exempt.unwrap_or_default()) {
        return None;
    }

    let mut names = vec!["ALL_PROXY", "all_proxy"];
    if url.scheme_str() == Some("https") {
        names.extend(["HTTPS_PROXY", "https_proxy"]);
    }
    names.extend(["HTTP_PROXY", "http_proxy"]);
    names.into_iter().find_map(|name| Proxy::new(&variable(name)?).ok())
}

/// Returns a connector that opens a TCP connection, through the request's proxy if it has one.
pub(super) fn connector() -> impl Connector {
    let proxies = ().chain(SocksConnector::default()).chain(ConnectProxyConnector::default());
    ProxyErrors(proxies.chain(TcpConnector::default()))
}

/// A connector whose errors name the proxy, because they would otherwise blame the destination.
#[derive(Debug)]
struct ProxyErrors<C>(C);

impl<C: Connector> Connector for ProxyErrors<C> {
    type Out = C::Out;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        chained: Option<()>,
    ) -> Result<Option<Self::Out>, Error> {
        self.0.connect(details, chained).map_err(|error| match details.config.proxy() {
            Some(proxy) => name_proxy(proxy, error),
            None => error,
        })
    }
}

#[allow(clippy::wildcard_enum_match_arm, reason = "the other errors may contain a secret URL")]
fn name_proxy(proxy: &Proxy, error: Error) -> Error {
    let why = match error {
        Error::Io(error) => error.to_string(),
        Error::Timeout(_) => "it does not respond".to_owned(),
        Error::HostNotFound => "its host name cannot be resolved".to_owned(),
        Error::ConnectProxyFailed(why) => why,
        _ => return error,
    };
    let (host, port) = (proxy.host(), proxy.port());
    Error::Io(io::Error::other(format!("cannot connect through the proxy {host}:{port}: {why}")))
}

fn is_exempt(url: &http::Uri, list: &str) -> bool {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']', '.']).to_lowercase();
    let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 });
    let address = host.parse::<IpAddr>().ok();
    let covers = |entry: &str| {
        let entry = entry.trim().to_lowercase();
        if let Some((network, prefix)) = entry.split_once('/') {
            let network = || Cidr::new(network.parse().ok()?, prefix.parse().ok()?);
            return network().zip(address).is_some_and(|(network, it)| network.contains(it));
        }
        let name = entry.trim_suffix(&format!(":{port}"));
        let name = name.trim_start_matches("*.").trim_matches(['[', ']', '.']);
        host == name
            || (!name.is_empty() && host.ends_with(&format!(".{name}")))
            || name.strip_prefix('*').is_some_and(|end| host.ends_with(end))
            || name.strip_suffix('*').is_some_and(|start| host.starts_with(start))
    };
    host == "localhost" || address.is_some_and(|it| it.is_loopback()) || list.split(',').any(covers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http_client::{self, TrustedCertificates};

    #[test]
    fn https_proxy_applies_only_to_https() {
        for (names, url, expected) in [
            ("HTTPS_PROXY", "https://nas/", Some("HTTPS_PROXY")),
            ("HTTPS_PROXY https_proxy", "http://nas/", None),
            ("HTTPS_PROXY http_proxy", "http://nas/", Some("http_proxy")),
            ("HTTPS_PROXY http_proxy", "https://nas/", Some("HTTPS_PROXY")),
            ("HTTP_PROXY", "https://nas/", Some("HTTP_PROXY")),
            ("ALL_PROXY", "http://nas/", Some("ALL_PROXY")),
            ("ALL_PROXY", "http://localhost/", None),
        ] {
            let variable = |name: &str| names.contains(name).then(|| format!("http://{name}:3128"));
            let proxy = choose(&url.parse().unwrap(), variable);
            assert_eq!(proxy.as_ref().map(Proxy::host), expected, "{names} {url}");
        }
    }

    #[test]
    fn error_names_a_proxy_that_is_down_but_not_its_password() {
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let proxy = Proxy::new(&format!("http://user:secret@{closed}")).unwrap();

        for url in ["http://nas.invalid/", "https://nas.invalid/"] {
            for trust in [TrustedCertificates::Only(Vec::new()), TrustedCertificates::Any] {
                let settings = http_client::settings(url).proxy(Some(proxy.clone()));
                let error = http_client::client(settings, trust).get(url).call().unwrap_err();

                let text = error.to_string();
                assert!(text.contains(&format!("proxy {closed}")), "{text}");
                assert!(!text.contains("secret"), "{text}");
            }
        }
    }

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

    #[test]
    fn entry_may_have_a_wildcard_or_a_final_dot() {
        for (entry, url, expected) in [
            ("*", "https://ntfy.sh/", true),
            ("192.168.*", "http://192.168.1.5:8080/", true),
            ("192.168.*", "http://192.169.1.5/", false),
            ("*nas.lan", "http://mynas.lan/", true),
            ("*.lan", "http://nas.lan/", true),
            ("*.lan", "http://wlan/", false),
            ("nas.lan.", "http://nas.lan/", true),
            ("nas.lan", "http://nas.lan./", true),
        ] {
            assert_eq!(is_exempt(&url.parse().unwrap(), entry), expected, "{entry} {url}");
        }
    }
}
