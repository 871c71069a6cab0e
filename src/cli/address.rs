//! `k3s-server address`: shows, sets and removes the cluster address.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::call::CommandContext;
use super::failure::CommandFailure;
use super::options::ConfigFlags;
use crate::cli::call::require_server;
use k3s_server_appliance::boards;
use k3s_server_appliance::boards::record::{self};
use k3s_server_appliance::cluster_address::setting::{self, AddressSetting};
use k3s_server_appliance::cluster_address::{self, AddressOverview, session, unit};
use k3s_server_base::events::EventId;
use k3s_server_base::run_dir;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::systemctl;
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::service::units;
use k3s_server_settings::config::{Config, usable_as_cluster_address};

/// The number of times that `set` polls for a server to acquire the address.
const HOLDER_POLLS: u32 = 120;
const HOLDER_POLL: Duration = Duration::from_millis(250);

const KEPT_FILE: &str = "the file that you keep, and run `k3s-server config apply` with it";

/// Show, set or remove the cluster address, a floating IP held by one healthy server
#[derive(Args)]
pub(super) struct AddressArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    #[command(subcommand)]
    command: Option<AddressCommand>,
}

#[derive(Subcommand)]
enum AddressCommand {
    /// Set or replace the cluster address
    ///
    /// Run it as root on a server where K3s is running. An address that another device already uses
    /// is rejected. If K3s' certificate does not include the address, K3s on this server is
    /// restarted once; pods keep running.
    Set {
        #[command(flatten)]
        keys: ConfigFlags,
        /// An unused IPv4 address in the servers' network, outside the router's DHCP range
        address: IpAddr,
    },
    /// Remove the cluster address; each server keeps its own address
    Remove {
        #[command(flatten)]
        keys: ConfigFlags,
    },
    /// Move the address to another server (run by k3s.service before it stops)
    #[command(hide = true)]
    HandOver,
    /// Configure the network interface (run by k3s-server-cluster-address@.service)
    #[command(hide = true)]
    Serve,
}

fn server_config(call: &CommandContext<'_>) -> Result<Config, CommandFailure> {
    let config = call.config()?;
    require_server(&config)?;
    Ok(config)
}

/// Runs `address`. The hidden subcommands that the units run do not read the configuration.
pub(super) fn run(args: AddressArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    match args.command {
        Some(AddressCommand::Set { address, .. }) => {
            block_on(set(&server_config(call)?, address, call.out))?
        }
        Some(AddressCommand::Remove { .. }) => block_on(remove(&server_config(call)?, call.out))?,
        Some(AddressCommand::HandOver) => {
            cluster_address::hand_over(Path::new(run_dir::DAEMON));
            Ok(())
        }
        Some(AddressCommand::Serve) => block_on(unit::run())?.map_err(|error| {
            CommandFailure::failed(format!("cannot manage the cluster address: {error}"))
        }),
        None => block_on(show(&server_config(call)?, call.out))?,
    }
}

async fn overview(connection: &ClientTarget) -> Result<Option<AddressOverview>, CommandFailure> {
    Ok(AddressOverview::of(&boards::fetch_reports(connection).await?))
}

async fn show(config: &Config, out: &mut dyn Write) -> Result<(), CommandFailure> {
    print(overview(&ClientTarget::of(config)).await?.as_ref(), out)
}

/// Prints the address and its holder. Fails if an address is set but no server holds it.
fn print(overview: Option<&AddressOverview>, out: &mut dyn Write) -> Result<(), CommandFailure> {
    let Some(overview) = overview else { return Ok(writeln!(out, "no cluster address is set")?) };
    writeln!(out, "{overview}")?;
    for (server, obstacle) in &overview.obstacles {
        writeln!(out, "{server} cannot hold the address: it {obstacle}")?;
    }
    if let Some(sentence) = overview.isolation() {
        writeln!(out, "{sentence}; `k3s-server status` shows the fix")?;
    }
    if overview.holder.is_some() {
        return Ok(());
    }
    let conflict = overview.conflict.and(EventId::ClusterAddressConflict.fix());
    let obstacle = overview.obstacles.first().map(|(_, obstacle)| obstacle.fix());
    Err(CommandFailure::failed("no server holds the cluster address")
        .fix_if_any(conflict.or(obstacle)))
}

async fn set(config: &Config, address: IpAddr, out: &mut dyn Write) -> Result<(), CommandFailure> {
    let address =
        usable_as_cluster_address(address, &config.node_ips, &config.network).map_err(|what| {
            CommandFailure::failed(format!("{address} {what}; expected a free IPv4 address"))
                .fix_if_any(EventId::ClusterAddressUnusable.fix())
        })?;
    let connection = ClientTarget::of(config);
    let found = record::get_through::<AddressSetting>(&connection).await?;
    let before = found.value.and_then(|setting| setting.address);
    if before != Some(address) {
        refuse_if_taken(address).await?;
        swap(&connection, before, Some(address)).await?;
    }
    take_into_use(config, address, out).await.map_err(|failure| CommandFailure {
        text: format!("the cluster address is now {address}, but {}", failure.text),
        ..failure
    })?;
    if before != Some(address) {
        writeln!(out, "`k3s-server kubeconfig` prints a kubeconfig with this address")?;
    }
    if config.cluster_address != Some(address) {
        writeln!(out, "write `cluster-address: {address}` into {KEPT_FILE}")?;
    }
    Ok(())
}

async fn take_into_use(
    config: &Config,
    address: Ipv4Addr,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let connection = ClientTarget::of(config);
    add_to_k3s_certificate(address, out)?;
    let mut seen = None;
    for _ in 0..HOLDER_POLLS {
        seen = overview(&connection).await?;
        if seen.as_ref().is_some_and(|seen| seen.address == address && seen.holder.is_some()) {
            break;
        }
        tokio::time::sleep(HOLDER_POLL).await;
    }
    print(seen.as_ref(), out)
}

pub(super) async fn refuse_if_taken(address: Ipv4Addr) -> Result<(), CommandFailure> {
    match session::probe(address).await {
        Ok(None) => Ok(()),
        Ok(Some(mac)) => {
            Err(CommandFailure::failed(format!("{address} is already in use by the device {mac}"))
                .fix_if_any(EventId::ClusterAddressConflict.fix()))
        }
        Err(obstacle) => {
            Err(CommandFailure::failed(format!("{address} {obstacle}")).fix(obstacle.fix()))
        }
    }
}

async fn swap(
    connection: &ClientTarget,
    from: Option<Ipv4Addr>,
    to: Option<Ipv4Addr>,
) -> Result<(), CommandFailure> {
    if setting::replace(connection, from, to).await? {
        return Ok(());
    }
    Err(CommandFailure::failed("another command changed the cluster address at the same time"))
}

/// Gets the address into K3s' certificate. K3s' servers share one certificate, which gains the
/// address when any of them starts with it.
fn add_to_k3s_certificate(address: Ipv4Addr, out: &mut dyn Write) -> Result<(), CommandFailure> {
    if !K3sPaths::default().is_handed_over() {
        writeln!(
            out,
            "k3s-server does not manage K3s on this host; if you configure K3s yourself, add \
             {address} to its `tls-san`"
        )?;
    } else if units::runs(systemctl::K3S) {
        let process = || systemctl::property("MainPID", systemctl::K3S).ok();
        let before = process();
        units::hand_over_again().map_err(|error| CommandFailure::failed(error.to_string()))?;
        if process() != before {
            writeln!(
                out,
                "K3s is restarting to add {address} to its certificate; kubectl rejects the \
                 address until `k3s-server status` shows that K3s is ready"
            )?;
        }
    } else {
        writeln!(
            out,
            "K3s is not running on this host; {address} is added to its certificate when K3s \
             next starts on any server"
        )?;
    }
    Ok(())
}

async fn remove(config: &Config, out: &mut dyn Write) -> Result<(), CommandFailure> {
    let connection = ClientTarget::of(config);
    let found = record::get_through::<AddressSetting>(&connection).await?;
    let Some(address) = found.value.and_then(|setting| setting.address) else {
        return print(None, out);
    };
    swap(&connection, Some(address), None).await?;
    if config.cluster_address.is_some() {
        writeln!(out, "remove `cluster-address` from {KEPT_FILE}")?;
    }
    Ok(writeln!(
        out,
        "removed the cluster address {address}; kubeconfigs and `server` settings that use it \
         no longer work"
    )?)
}
