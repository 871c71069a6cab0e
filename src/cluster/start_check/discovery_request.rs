//! The request with which a member looks for a server whose card was replaced; see
//! `recovery::former_cluster`.

use std::net::{IpAddr, SocketAddr};

use k3s_server_base::types::ClusterId;
use k3s_server_settings::config::{PEER_PORT, ServerUrl};

/// The cluster id and addresses that a member sends when it looks for another member whose card was
/// replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryRequest {
    /// The caller's cluster.
    pub cluster: ClusterId,
    /// The caller's peer URLs.
    pub urls: Vec<String>,
}

/// A member that looks for this server and has proved that it knows the token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreviousMember {
    /// The source address of the call.
    pub address: IpAddr,
    /// The caller's request.
    pub discovery: DiscoveryRequest,
}

impl PreviousMember {
    /// Returns the URL through which to join the caller's cluster. The source address of the call
    /// is preferred, because it is known to be reachable.
    pub fn server(&self) -> Option<ServerUrl> {
        let urls = self.discovery.urls.iter().filter_map(|url| ServerUrl::parse(url).ok());
        let urls: Vec<ServerUrl> = urls.collect();
        let caller = self.address.to_string();
        let same = urls.iter().find(|url| url.host() == caller).or(urls.first());
        same.cloned().or_else(|| {
            let usual = SocketAddr::new(self.address, PEER_PORT);
            ServerUrl::parse(&format!("https://{usual}")).ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_url_prefers_the_source_address_of_the_request() {
        for (address, urls, expected) in [
            ("10.0.0.2", &["https://10.9.0.2:2380", "https://10.0.0.2:2390"][..], "10.0.0.2:2390"),
            ("127.0.0.1", &["https://127.0.9.2:2380"], "127.0.9.2:2380"),
            ("10.0.0.2", &["nonsense"], "10.0.0.2:2380"),
            ("fd00::2", &[], "[fd00::2]:2380"),
        ] {
            let urls = urls.iter().map(|url| (*url).to_owned()).collect();
            let discovery = DiscoveryRequest { cluster: ClusterId::new(1), urls };
            let former = PreviousMember { address: address.parse().unwrap(), discovery };
            assert_eq!(former.server().unwrap().to_string(), format!("https://{expected}"));
        }
    }
}
