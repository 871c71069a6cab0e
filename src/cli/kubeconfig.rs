//! The `kubeconfig` command, which prints a kubeconfig with addresses that another computer can
//! reach.

use std::fs;
use std::io::{self, Write};

use clap::Args;

use super::call::CommandContext;
use super::failure::CommandFailure;
use super::options::ConfigFlags;
use crate::cli::call::require_server;
use k3s_server_appliance::boards::{self, ReportedBoard};
use k3s_server_appliance::cluster_address::setting;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_k3s::service::kubeconfig::{self, Kubeconfig};
use k3s_server_settings::config::Config;

/// Print an administrator's kubeconfig for kubectl on another computer
#[derive(Args)]
pub(super) struct KubeconfigArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Host name or address at which that computer reaches this board [default: the cluster
    /// address, or else each server's address]
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
}

/// Prints a kubeconfig for `--host` if given, or else for the cluster address, or else with one
/// context for each server.
pub(super) fn run(
    args: KubeconfigArgs,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let config = &call.config_of_k3s()?;
    require_server(config)?;
    let path = kubeconfig::path(config);
    let text = fs::read_to_string(&path).map_err(|error| {
        CommandFailure::failed(format!("{}: {error}", path.display()))
            .fix("run this as root, on a server where K3s has started")
    })?;

    let (host, boards) = match args.host {
        Some(host) => (Some(host), Vec::new()),
        None => block_on(hosts(config))?,
    };
    let server = kubeconfig::server(config, host.as_deref()).ok_or_else(|| {
        CommandFailure::failed("cannot determine the address of this board")
            .fix("specify the address with --host")
    })?;

    let mut file = Kubeconfig::with_server(&text, &server).ok_or_else(|| {
        CommandFailure::failed(format!("{} contains no server URL", path.display()))
    })?;
    for board in &boards {
        if let Some(server) = api_server_url(board, config) {
            file.add_context(&board.member.name, &server);
        }
    }

    let out = &mut *call.out;
    if let Some(end) = file.certificate_end() {
        let end = end.strftime("%Y-%m-%d");
        let message = format!("The certificate in this kubeconfig expires on {end}.");
        // Print the date on the terminal, and also in the file for the day it stops working.
        writeln!(io::stderr(), "{message}")?;
        writeln!(out, "# {message}")?;
    }
    Ok(write!(out, "{file}")?)
}

fn api_server_url(board: &ReportedBoard, config: &Config) -> Option<String> {
    if board.is_own {
        return kubeconfig::server(config, None);
    }

    let peer_url = board.member.peer_urls.first().and_then(|url| url.parse::<http::Uri>().ok());
    kubeconfig::server(config, peer_url.as_ref().and_then(http::Uri::host))
}

/// Returns the cluster address if one is set, and otherwise the list of servers. Returns neither if
/// the datastore is unreachable.
async fn hosts(config: &Config) -> (Option<String>, Vec<ReportedBoard>) {
    let found = match setting::fetch(config).await {
        Ok(Some(address)) => Ok((Some(address.to_string()), Vec::new())),
        Ok(None) => {
            boards::fetch_reports(&ClientTarget::of(config)).await.map(|boards| (None, boards))
        }
        Err(error) => Err(error),
    };
    found.unwrap_or_else(|error| {
        drop(writeln!(
            io::stderr(),
            "This kubeconfig contains only this board, because the other servers cannot be \
             listed: {error}"
        ));
        (None, Vec::new())
    })
}
