//! `k3s …`: installs K3s, adopts or releases its configuration, and holds the units' commands.

mod before_start;
mod boot_partition;
mod certificates;
pub(super) mod install;
mod memory;
mod prepare;
mod repair;
mod uninstall;
mod units;

use std::io::Write;
use std::time::Duration;

use clap::Subcommand;

use super::call::CommandContext;
use super::failure::{CommandFailure, failed};
use super::options::{ConfigFlags, DirectoryArgument};
use super::rollout::WaitFlag;
use k3s_server_appliance::boards::probe;
use k3s_server_cluster::client::{self, ClientTarget};
use k3s_server_k3s::K3sPaths;
use k3s_server_k3s::existing_config::adopt;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::node_sync::members;
use k3s_server_k3s::service::kubectl::Kubectl;
use k3s_server_k3s::service::program;
use k3s_server_k3s::service::units::wait_for_handover;
use k3s_server_k3s::token::rotate;
use k3s_server_k3s::token::store::TokenStore as _;
use k3s_server_settings::config::Config;

/// The number of attempts to label the node, and the interval between them.
const LABEL_ATTEMPTS: u32 = 50;
const LABEL_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Install or uninstall K3s, renew its certificates, or choose who manages its configuration
#[derive(Subcommand)]
pub(super) enum K3sCommand {
    /// Let k3s-server manage the configuration of K3s
    ///
    /// Use this for a K3s whose own configuration file already points at this datastore. Settings
    /// that exist only in K3s' files are copied to a k3s-server drop-in, and those files are
    /// renamed. K3s keeps its token and is not restarted.
    Adopt {
        #[command(flatten)]
        keys: ConfigFlags,
    },
    /// Undo `adopt`: restore K3s' own configuration files
    Release {
        #[command(flatten)]
        keys: ConfigFlags,
    },
    Install(install::InstallK3sArgs),
    Uninstall(uninstall::UninstallArgs),
    Repair(repair::RepairArgs),
    /// Renew K3s' certificate authorities in their last year
    ///
    /// Each CA keeps its key, and is valid for ten more years. A rollout then restarts K3s on one
    /// board at a time, and pods keep running. Run it as root on a server. Without this command,
    /// the CAs are renewed 90 days before they expire.
    RenewCa {
        #[command(flatten)]
        keys: ConfigFlags,
        #[command(flatten)]
        wait: WaitFlag,
    },
    /// Write K3s' configuration (run by k3s-server-handover.service)
    #[command(hide = true)]
    Prepare {
        #[command(flatten)]
        keys: ConfigFlags,
        /// Also start K3s
        #[arg(long)]
        start: bool,
    },
    /// Label this server's node with its roles (run by k3s-server-role.service)
    #[command(hide = true)]
    ShowRole {
        #[command(flatten)]
        keys: ConfigFlags,
    },
    /// Stop the pods of a board that is shutting down (run by k3s-server-pods.service)
    #[command(hide = true)]
    StopPods,
    /// Carry out `poweroff` on this board (run by k3s-server-poweroff.service)
    #[command(hide = true)]
    PowerOffBoard,
    /// Check this board's file systems (run by k3s-server-probe.service)
    #[command(hide = true)]
    ProbeBoard,
    /// Print the seconds that a pending `poweroff` leaves to the containers, if there is one
    #[command(hide = true)]
    PoweroffSeconds,
    /// Keep a memory reserve from the pods (run by k3s-server-memory.service)
    #[command(hide = true)]
    ReserveMemory,
    /// Lift the limit that `reserve-memory` has set
    #[command(hide = true)]
    ReleaseMemory,
    /// Print the unit and the binary of K3s; fail if K3s is not installed
    #[command(hide = true)]
    Locate,
    /// Write aliases that give K3s' unit its usual name
    #[command(hide = true)]
    Alias(DirectoryArgument),
    /// Make sure that K3s is completely unpacked and has no empty key files
    #[command(hide = true)]
    Unpack,
    /// Check K3s' version and certificates; fail if the cluster does not support the version
    #[command(hide = true)]
    BeforeStart,
    /// Wait for the datastore's disk and create its directory (run by k3s-server.service)
    #[command(hide = true)]
    PrepareDatastore,
    /// Fail unless the disk that holds K3s' data directory is mounted
    #[command(hide = true)]
    WaitForDisk,
    /// Start k3s-server for K3s, or restart it if K3s' configuration has changed before joining
    #[command(hide = true)]
    FollowSettings,
    /// Support the scripts that read and write the boot partition
    #[command(hide = true, subcommand)]
    BootPartition(boot_partition::BootPartitionCommand),
}

pub(super) fn run(
    command: K3sCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let paths = call.paths();
    let own_file = &call.world.paths.default_file;
    let done = match command {
        K3sCommand::Install(args) => return install::run(args, call),
        K3sCommand::Uninstall(args) => return uninstall::run(&args, call),
        K3sCommand::Prepare { start, .. } => return prepare::run(start, call),
        K3sCommand::StopPods => return super::poweroff::stop_pods(call),
        K3sCommand::PowerOffBoard => return super::poweroff::power_off_board(call),
        K3sCommand::PoweroffSeconds => return super::poweroff::print_seconds(call),
        K3sCommand::ReserveMemory => return memory::reserve(call),
        K3sCommand::ReleaseMemory => return memory::release(),
        K3sCommand::RenewCa { wait, .. } => return certificates::renew(&wait, call),
        K3sCommand::BeforeStart => return before_start::run(call),
        K3sCommand::Repair(args) => return repair::run(&args, call),
        K3sCommand::ProbeBoard => return probe::run().map_err(failed),
        K3sCommand::Locate => return units::locate(call),
        K3sCommand::Alias(args) => return units::alias(&args.directory, call),
        K3sCommand::Unpack => return units::unpack(call),
        K3sCommand::PrepareDatastore => return units::prepare_datastore(call),
        K3sCommand::WaitForDisk => return units::wait_for_disk(call),
        K3sCommand::FollowSettings => return units::follow_settings(call),
        K3sCommand::BootPartition(command) => return boot_partition::run(command, call),
        K3sCommand::ShowRole { .. } => {
            return label_node(&call.config_of_k3s()?, &paths, call.out);
        }
        K3sCommand::Adopt { .. } => {
            let config = call.config_of_k3s()?;
            let holds = client::block_on(holds_data_of_k3s(&config))??;
            wait_for_handover();
            adopt::adopt(&config, &paths, own_file, holds)
        }
        K3sCommand::Release { .. } => {
            // A handover in progress would write the deleted drop-in again.
            wait_for_handover();
            adopt::release(&paths, own_file)
        }
    };
    Ok(write!(call.out, "{}", done.map_err(failed)?)?)
}

/// Returns whether the datastore contains the data of this board's K3s. That is trivially true for
/// a K3s that has never run.
async fn holds_data_of_k3s(config: &Config) -> Result<bool, CommandFailure> {
    let Some(token) = rotate::token_of_k3s(&config.data_dir) else { return Ok(true) };
    let seen = ClientTarget::of(config).read_tokens().await;
    let seen = seen.map_err(|error| {
        CommandFailure::failed(error.to_string())
            .fix("start the datastore first: systemctl start k3s-server")
    })?;
    Ok(seen.bootstrap.opens_with(token.expose()))
}

/// Labels this board's node. K3s is ready some time before the node is registered, so this retries.
fn label_node(
    config: &Config,
    paths: &K3sPaths,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    // Without a kubelet there is no node.
    let own = program::own_node(config, &EffectiveConfig::read(paths));
    let own = (!config.boolean("disable-agent")).then_some(&*own);

    let connection = ClientTarget::of(config);
    let kubectl = Kubectl::of(config);
    let report =
        &mut |node: &str| drop(writeln!(out, "deleted node {node}, whose member was removed"));
    let mut last = String::new();
    for _ in 0..LABEL_ATTEMPTS {
        match members::settle(&connection, &kubectl, own, report) {
            Ok(()) => return Ok(()),
            Err(error) => last = error.to_string(),
        }
        std::thread::sleep(LABEL_RETRY_INTERVAL);
    }
    Err(CommandFailure::failed(format!("cannot label this node with its role: {last}")))
}
