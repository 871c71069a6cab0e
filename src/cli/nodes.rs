//! The commands that keep Nodes and boards in step: the handover's part, the labels, and the file
//! of a new board.

use std::io::{self, Write};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches};

use super::Failure;
use super::options::with_keys;
use crate::admin::flags;
use crate::server;
use k3s_server_appliance::cluster_address::setting;
use k3s_server_base::env::host;
use k3s_server_cluster::client::{self, Connection};
use k3s_server_platform::k3s::existing::effective::Effective;
use k3s_server_platform::k3s::kubectl::Kubectl;
use k3s_server_platform::k3s::owner_file::problems_of;
use k3s_server_platform::k3s::token::take;
use k3s_server_platform::k3s::{Places, own_address, program, server_file, units};
use k3s_server_platform::nodes::new_board::NewBoard;
use k3s_server_platform::nodes::{address, members, password};
use k3s_server_settings::config::{self, Config, ServerUrl};

/// How often the node is looked for, and the pause in between.
const LABEL_TRIES: u32 = 50;
const LABEL_PAUSE: Duration = Duration::from_secs(5);

/// Arguments of `config new-board`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    name: Option<String>,
    host: Option<String>,
    is_worker: bool,
}

/// `config new-board`
pub(super) fn parser() -> clap::Command {
    with_keys(clap::Command::new("new-board"), false)
        .about("Print the configuration file of a new board or card, with the token and the cluster's flags")
        .long_about(
            "Print the configuration file of a new board or card: the address of this cluster, its token, and the \
             settings that are the same on all servers. Run it as root on a server. A card with the name of a dead server \
             takes that one's place.",
        )
        .arg(Arg::new("board").value_name("NAME").help("Name of the board [default: its host name]"))
        .arg(
            Arg::new("host")
                .long("host")
                .value_name("NAME")
                .help("Name or address by which the board reaches the cluster [default: the cluster address, else a server's]"),
        )
        .arg(
            Arg::new("worker")
                .long("worker")
                .action(ArgAction::SetTrue)
                .help("For a board that runs pods and holds no datastore"),
        )
}

pub(super) fn order(matches: &ArgMatches) -> Order {
    let text = |name| matches.get_one::<String>(name).cloned();
    Order { name: text("board"), host: text("host"), is_worker: matches.get_flag("worker") }
}

/// `config new-board`
pub(super) fn new_board(
    config: &Config,
    order: &Order,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let failed = |error: &dyn std::fmt::Display| {
        Failure::failed(error.to_string())
            .fix("run this as root, on a server where k3s-server and K3s are running")
    };
    let taken = take::take(&config.db_dir).map_err(|error| failed(&error))?;
    let connection = Connection::of(config);
    let known = client::block_on(async { flags::ask(connection.open().await?).await })?;
    let known = known.map_err(|error| failed(&error))?;
    // A K3s that has run before this datastore has a CA of its own, which the token does not name.
    let theirs = std::fs::read(server_file(&config.data_dir, "tls/server-ca.crt"));
    let is_other = order.is_worker && theirs.is_ok_and(|found| found != taken.authority);
    let token = if is_other { taken.password.text() } else { taken.token };
    let server = server_url(config, order)?;
    let flags = (!order.is_worker).then_some(&known.record);
    let file =
        NewBoard { name: order.name.as_deref(), server: &server, token: &token, flags }.file();
    if let Some(problems) = problems_of(&[("the new file".into(), file.clone())]) {
        return Err(Failure::failed(format!("no board would start with this file:\n{problems}")));
    }
    Ok(out.write_all(file.as_bytes())?)
}

/// The cluster address, else this server's, unless the new card is for this very board.
fn server_url(config: &Config, order: &Order) -> Result<String, Failure> {
    let is_own =
        order.name.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(&config.node_name));
    let shared = client::block_on(setting::ask(config))?.ok().flatten();
    let found = if let Some(address) = shared {
        Some(address.to_string())
    } else if is_own {
        let seen = k3s_server_cluster::join::flags::seen(&host::env(), &config.db_dir);
        let others = seen.ok().flatten().unwrap_or_default().client_urls;
        others.iter().find_map(|url| Some(ServerUrl::parse(url).ok()?.host().to_owned()))
    } else {
        config.node_ips.first().map(IpAddr::to_string)
    };
    let host = order.host.clone().or(found).ok_or_else(|| {
        Failure::failed("no address of a server is known for this board").fix("name it with --host")
    })?;
    let host =
        if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host };
    // To a server that joins, 6443 stands for the port of the other servers.
    let port = if order.is_worker { config.text("https-listen-port") } else { "6443" };
    Ok(format!("https://{host}:{port}"))
}

/// Stops a K3s whose address is gone, and notes the one that it finds at its next start.
pub(super) fn follow_address(
    config: &Config,
    effective: &Effective,
    unit: &str,
    runtime_dir: &Path,
    out: &mut dyn Write,
) -> io::Result<()> {
    let is_set = |key| !config.settings().items(key).is_empty() || effective.all.one(key).is_some();
    let found = match config.text("flannel-iface") {
        _ if is_set("node-ip") => None,
        "" => server::address_of_default_route(),
        name => config::address_of_interface(&server::addresses_of_interfaces(), name),
    };
    if units::runs(unit) {
        let Some((lost, found)) = own_address::has_lost(runtime_dir).zip(found) else {
            return Ok(());
        };
        writeln!(
            out,
            "K3s is restarted: this board has the address {found}, and no longer {lost}"
        )?;
        units::stop(unit, runtime_dir)?;
    }
    own_address::note(runtime_dir, found)
}

/// Takes from the datastore what this server's Node has of a former address or card.
pub(super) fn forget_former(
    config: &Config,
    effective: &Effective,
    out: &mut dyn Write,
) -> io::Result<()> {
    let (connection, node) = (Connection::of(config), program::own_node(config, effective));
    let directory = Path::new(password::DIRECTORY);
    if client::block_on(password::forget_former(&connection, directory, &node))?? {
        writeln!(out, "the node password of the former card of {node} is deleted")?;
    }
    if units::runs(units::SERVER) {
        return Ok(());
    }
    let former = client::block_on(address::forget_former(&connection, &node))?;
    match former.map_err(io::Error::other)? {
        Some(former) => writeln!(out, "the Node {node} no longer has the address {former}"),
        None => Ok(()),
    }
}

/// What `k3s-server-role.service` runs. K3s is ready some time before its node is registered.
pub(super) fn settle(config: &Config, places: &Places, out: &mut dyn Write) -> Result<(), Failure> {
    // Without a kubelet there is no node.
    let own = program::own_node(config, &Effective::read(places));
    let own = (!config.boolean("disable-agent")).then_some(&*own);
    let (connection, kubectl) = (Connection::of(config), Kubectl::of(config));
    let tell = &mut |node: &str| drop(writeln!(out, "{node} is deleted: its member was removed"));
    let mut last = String::new();
    for _ in 0..LABEL_TRIES {
        match members::settle(&connection, &kubectl, own, tell) {
            Ok(()) => return Ok(()),
            Err(error) => last = error.to_string(),
        }
        std::thread::sleep(LABEL_PAUSE);
    }
    Err(Failure::failed(format!("this node cannot be labelled with its role: {last}")))
}
