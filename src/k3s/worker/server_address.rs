//! Gives a worker's K3s the address of a server from `cluster-servers`, or of a `server` whose name
//! ends in `.local`.
//!
//! K3s takes one URL, and uses Go's resolver, which queries DNS and never avahi. The handover
//! therefore resolves a name before each start of K3s ([`look_up`]), and the worker's daemon keeps
//! resolving the names ([`follow`]). When the server changes its address, or K3s reaches no server
//! although a listed one runs, the daemon requests a handover, which restarts K3s with the new
//! address. Pods keep running.
//!
//! # Invariants
//!
//! - A server that is off keeps its last address. K3s uses its saved list of the other servers only
//!   while its configured address is unchanged, and needs that list most in this case.
//! - A name that was never resolved is passed on unchanged, because a DNS server may know it.
//! - Of a name's addresses, K3s keeps the one that it has, unless only another one accepts
//!   connections.

use std::fmt;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use k3s_server_base::env::{Clock, Env, small_file};
use k3s_server_cluster::peers::names;
use k3s_server_settings::config::{Config, needs_scope};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::K3sPaths;
use crate::generated_config::settings;
use k3s_server_base::events::fields;
use k3s_server_base::limits::HOST_TIMEOUT;
use k3s_server_base::run_dir;
use k3s_server_host::root_requests::RootRequest;

/// The file that holds the daemon's last result in its runtime directory, and the address that K3s
/// got in the handover's.
const FILE: &str = "server-address";

/// The interval between two lookups of the daemon.
const INTERVAL: Duration = Duration::from_secs(10);

/// The time in which K3s' load balancer finds a running server if it knows one.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(20);

/// The file below `data-dir` in which K3s saves the addresses of all servers.
const BALANCER: &str = "agent/etc/k3s-agent-load-balancer.json";

/// A server's name with its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedServer {
    name: String,
    address: SocketAddr,
}

impl ResolvedServer {
    fn note(&self, runtime_dir: &Path) -> io::Result<()> {
        small_file::publish(&runtime_dir.join(FILE), format!("{self}\n").as_bytes(), 0o644)
    }

    /// Returns the URL that K3s gets as `server`.
    pub fn url(&self) -> String {
        format!("https://{}", self.address)
    }
}

impl fmt::Display for ResolvedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is at {}", self.name, self.address)
    }
}

/// A configured server whose address K3s gets instead of its name.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Server {
    name: String,
    port: u16,
}

impl Server {
    /// Returns the candidates, or none if K3s gets `server` as it is written. A name in the DNS may
    /// be that of a load balancer, whose address is not in K3s' certificate.
    fn all(config: &Config) -> Vec<Self> {
        let is_unchanged = config.server().is_some_and(|url| match url.address() {
            Some(_) => config.cluster_servers.is_empty(),
            None => !url.host().trim_end_matches('.').ends_with(".local"),
        });
        if is_unchanged || !config.boolean("agent") {
            return Vec::new();
        }
        let urls = settings::server_urls(config).into_iter();
        urls.map(|url| Self { name: url.host().trim_end_matches('.').to_owned(), port: url.port() })
            .collect()
    }

    fn at(&self, ip: IpAddr) -> ResolvedServer {
        ResolvedServer { name: self.name.clone(), address: SocketAddr::new(ip, self.port) }
    }

    /// Returns the server's addresses. IPv4 comes first, because a home's IPv6 prefix changes.
    async fn resolve(&self) -> Vec<ResolvedServer> {
        let mut all = names::addresses(&self.name, self.port).await.unwrap_or_default();
        // A URL cannot name the interface that a link-local IPv6 address needs.
        all.retain(|address| !needs_scope(&address.ip()));
        all.sort_by_key(SocketAddr::is_ipv6);
        all.iter().map(|address| self.at(address.ip())).collect()
    }

    /// Reads this server's address from a file that holds the output of [`ResolvedServer`].
    fn noted_in(&self, file: &Path) -> Option<ResolvedServer> {
        let text = fs::read_to_string(file).ok()?;
        let noted = text.trim_end().strip_prefix(&format!("{} is at ", self.name))?;
        noted.parse().ok().map(|address: SocketAddr| self.at(address.ip()))
    }
}

/// Returns the address for K3s from the first source that has one: a lookup now, the daemon's last
/// lookup, or K3s' previous address. The daemon can reach DNS servers that the handover's sandbox
/// blocks.
pub async fn look_up(config: &Config) -> Option<ResolvedServer> {
    let servers = Server::all(config);
    let of_daemon = noted(&servers, &Path::new(run_dir::DAEMON).join(FILE));
    match of_daemon.or_else(|| noted(&servers, &note(config))) {
        Some((server, last)) => preferred(&server.resolve().await, Some(&last)).or(Some(last)),
        None => preferred(&servers.first()?.resolve().await, None),
    }
}

/// Returns `current` if the name still has that address, and else the name's first one.
fn preferred(all: &[ResolvedServer], current: Option<&ResolvedServer>) -> Option<ResolvedServer> {
    all.iter().find(|it| Some(*it) == current).or(all.first()).cloned()
}

/// Returns the server that a file names, with its address there.
fn noted<'a>(servers: &'a [Server], file: &Path) -> Option<(&'a Server, ResolvedServer)> {
    servers.iter().find_map(|server| Some((server, server.noted_in(file)?)))
}

/// Returns the file that keeps the address across reboots.
fn note(config: &Config) -> PathBuf {
    config.data_dir.join("agent").join(FILE)
}

/// Returns whether K3s was last given another address. K3s reads its files only when it starts.
pub fn has_moved(found: &ResolvedServer, paths: &K3sPaths) -> bool {
    let written = fs::read_to_string(paths.file());
    written.is_ok_and(|text| !text.contains(&format!("\"{}\"", found.url())))
}

/// Stores the address that K3s is about to get, or the fact that it gets none. K3s keeps its list
/// of servers unless the list came from another name, which may belong to another cluster.
pub async fn remember(
    env: &Env,
    config: &Config,
    found: Option<&ResolvedServer>,
) -> io::Result<()> {
    let note = note(config);
    let servers = Server::all(config);
    let (Some(server), Some(found)) = (servers.first(), found) else {
        return if note.exists() { small_file::remove(&*env.disk, &note) } else { Ok(()) };
    };
    let before = noted(&servers, &note).map(|(_, before)| before);
    let path = config.data_dir.join(BALANCER);
    let list = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    if let Some(serde_json::Value::Object(mut list)) = list
        && let Some(url) = list.get_mut("ServerURL").filter(|url| **url != found.url())
        && (before.is_some() || *url == format!("https://{}:{}", server.name, server.port))
    {
        *url = found.url().into();
        small_file::replace(env, &path, &serde_json::to_vec_pretty(&list)?).await?;
    }
    if before.as_ref() == Some(found) {
        return Ok(());
    }
    env.disk.create_dir_all(&config.data_dir.join("agent"))?;
    small_file::replace(env, &note, format!("{found}\n").as_bytes()).await
}

/// Publishes the address that K3s was given, for the daemon.
pub fn confirm(found: &ResolvedServer) -> io::Result<()> {
    found.note(Path::new(run_dir::HANDOVER))
}

/// Resolves the name periodically until the future is dropped. While K3s has no confirmed address
/// that accepts connections, this requests handovers to the server's new address. If there is no
/// new address and K3s reaches no server, it requests them to a listed server that runs.
pub async fn follow(config: &Config, clock: &dyn Clock) {
    let servers = Server::all(config);
    let Some(first) = servers.first() else { return };
    let Some(runtime_dir) = run_dir::own() else { return };

    let mut last = None;
    loop {
        let (server, given) = noted(&servers, &Path::new(run_dir::HANDOVER).join(FILE)).unzip();
        let server = server.unwrap_or(first);
        let all = server.resolve().await;
        let found = preferred(&all, given.as_ref());
        if last.replace(found.clone()).as_ref() != Some(&found) {
            match &found {
                Some(found) => tracing::info!("{found}"),
                None => tracing::info!(
                    { fields::CODE } = "server-name-not-found",
                    "cannot resolve {}: that board is off, or this one has no resolver for \
                     .local names",
                    server.name
                ),
            }
        }
        let moved = found.filter(|found| given.as_ref() != Some(found));
        // A board with both Ethernet and Wi-Fi responds with either address, and both work.
        if (moved.is_some() || all.len() > 1 || servers.len() > 1)
            && !accepts(given.as_ref(), clock).await
            && let Some(found) = match first_to_accept(&all, given.as_ref(), clock).await.or(moved)
            {
                Some(moved) => Some(moved),
                None if servers.len() > 1 => substitute(config, &servers, clock).await,
                None => None,
            }
            && let Err(error) = found.note(runtime_dir).and_then(|()| RootRequest::Handover.make())
        {
            tracing::debug!(%error, "cannot pass the server's address to the handover");
        }
        clock.sleep(INTERVAL).await;
    }
}

/// Returns a running server if K3s reaches none. A K3s that has failed over by itself needs no
/// restart.
async fn substitute(config: &Config, all: &[Server], clock: &dyn Clock) -> Option<ResolvedServer> {
    for server in all {
        let found = first_to_accept(&server.resolve().await, None, clock).await;
        if found.is_some() {
            let is_connected = tokio::select! {
                response = request_through_balancer(config) => response.is_ok(),
                () = clock.sleep(BALANCER_TIMEOUT) => false,
            };
            return found.filter(|_| !is_connected);
        }
    }
    None
}

/// Returns the first byte of a server's response through K3s' local load balancer. A server
/// responds to plain HTTP with an error page, and the balancer itself sends nothing.
async fn request_through_balancer(config: &Config) -> io::Result<u8> {
    let mut stream =
        TcpStream::connect(format!("localhost:{}", config.text("lb-server-port"))).await?;
    stream.write_all(b"GET /ping HTTP/1.0\r\n\r\n").await?;
    stream.read_u8().await
}

/// Returns the first address other than `except` that accepts a connection.
async fn first_to_accept(
    all: &[ResolvedServer],
    except: Option<&ResolvedServer>,
    clock: &dyn Clock,
) -> Option<ResolvedServer> {
    for server in all.iter().filter(|it| Some(*it) != except) {
        if accepts(Some(server), clock).await {
            return Some(server.clone());
        }
    }
    None
}

async fn accepts(server: Option<&ResolvedServer>, clock: &dyn Clock) -> bool {
    let Some(server) = server else { return false };
    tokio::select! {
        connected = TcpStream::connect(server.address) => connected.is_ok(),
        () = clock.sleep(HOST_TIMEOUT) => false,
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::env::host;

    use super::*;
    use crate::generated_config::settings::tests::config;

    fn worker(url: &str, more: &str) -> Config {
        config(&format!("agent: true\nserver: {url}\ntoken: a-long-random-text\n{more}"), &[])
    }

    #[test]
    fn k3s_never_gets_a_peer_port() {
        for (lines, port) in [
            ("[pi-1:7000]", 6443),
            ("[pi-1:7000]\nhttps-listen-port: 7443", 7443),
            ("[pi-1]\npeer-listen: 0.0.0.0:7000", 6443),
            ("[https://pi-1:7000]\npeer-listen: 0.0.0.0:7000", 6443),
            ("[https://pi-1:7443]", 7443),
        ] {
            let config = config(&format!("agent: true\ncluster-servers: {lines}\n"), &[]);
            assert_eq!(Server::all(&config)[0].port, port, "{lines}");
        }
    }

    #[test]
    fn only_names_of_mdns_are_resolved_and_the_port_is_that_of_k3s() {
        for (url, expected) in [
            ("https://pi-1.local:6443", Some(6443)),
            ("https://Pi-1.Local/", Some(6443)),
            ("https://pi-1.local:2380", Some(6443)),
            ("https://pi-1.local:7443", Some(7443)),
            ("https://pi-1.local.example:6443", None),
            ("https://pi-1:6443", None),
            ("https://10.0.0.1:6443", None),
        ] {
            let expected = expected.map(|port| Server { name: "pi-1.local".to_owned(), port });
            assert_eq!(Server::all(&worker(url, "")).pop(), expected, "{url}");
        }
    }

    #[tokio::test]
    async fn worker_with_a_list_keeps_the_server_that_k3s_had() {
        let dir = tempfile::tempdir().unwrap();
        let lines = "agent: true\ncluster-servers: [10.0.0.2, 10.0.0.1]\nhttps-listen-port: 7443";
        let config = config(&format!("{lines}\ndata-dir: {}\n", dir.path().display()), &[]);
        assert_eq!(look_up(&config).await.unwrap().url(), "https://10.0.0.1:7443");

        let second = Server::all(&config)[1].resolve().await;
        remember(&host::env(), &config, second.first()).await.unwrap();
        assert_eq!(look_up(&config).await.unwrap().url(), "https://10.0.0.2:7443");
    }

    #[tokio::test]
    async fn list_of_servers_follows_an_address_but_not_another_name() {
        for (noted, listed, kept) in [
            ("pi-1.local is at 10.0.0.1:6443\n", "https://10.0.0.1:6443", true),
            ("", "https://pi-1.local:6443", true),
            ("other.local is at 10.0.0.1:6443\n", "https://10.0.0.1:6443", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let data_dir = format!("data-dir: {}\n", dir.path().display());
            let config = worker("https://pi-1.local:6443", &data_dir);
            let list = |url| serde_json::json!({"ServerURL": url, "ServerAddresses": ["b:6443"]});
            let balancer = dir.path().join(BALANCER);
            fs::create_dir_all(balancer.parent().unwrap()).unwrap();
            fs::write(&balancer, list(listed).to_string()).unwrap();
            fs::write(note(&config), noted).unwrap();
            let server = Server::all(&config).remove(0);
            let found = server.at([10, 0, 0, 9].into());

            remember(&host::env(), &config, Some(&found)).await.unwrap();

            let now: serde_json::Value =
                serde_json::from_slice(&fs::read(balancer).unwrap()).unwrap();
            assert_eq!(now, list(if kept { "https://10.0.0.9:6443" } else { listed }), "{noted}");
            assert_eq!(server.noted_in(&note(&config)), Some(found));
            remember(&host::env(), &worker("https://10.0.0.5", &data_dir), None).await.unwrap();
            assert!(!note(&config).exists());
        }
    }
}
