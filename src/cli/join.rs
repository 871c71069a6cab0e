//! `join`: has the next start leave the cluster on disk, and join the one that the file names.

use std::io::{self, Write as _};
use std::sync::Arc;

use clap::{Arg, ArgAction};

use super::call::{Call, confirm};
use super::check::refusal;
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, with_keys};
use k3s_server_base::env::account::become_owner;
use k3s_server_base::env::host;
use k3s_server_cluster::join;
use k3s_server_data::recovery;

pub(super) fn parser() -> clap::Command {
    with_keys(clap::Command::new("join"), false)
        .about("Leave the cluster that this server has data of, and join the one that its file names")
        .long_about(
            "Leave the cluster that this server has data of, and join the one that `server` and `token` in its \
             configuration file name. The next start does it: the old data is set aside in the data directory, not \
             deleted. For a server that began alone by mistake, that is left over from a former cluster, or that is on \
             the wrong side of a reset.",
        )
        .arg(
            Arg::new("yes")
                .long("yes")
                .action(ArgAction::SetTrue)
                .help("Do not ask"),
        )
        .after_help(AFTER_HELP)
}

pub(super) fn run(call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let config = &call.config()?;
    become_owner(&config.db_dir).map_err(failed)?;
    let refusal = || match refusal(config, Arc::new(join::NetworkDialer)) {
        Some(refusal) if refusal.certain => Some(refusal.text),
        Some(doubt) => {
            // It may be there when this server starts.
            drop(writeln!(io::stderr(), "that cluster cannot be asked now: {doubt}"));
            None
        }
        None => None,
    };
    recovery::join_command::run(
        &host::env(),
        config,
        call.flag("yes"),
        &refusal,
        &confirm,
        call.out,
    )
    .map_err(|error| {
        failed(&error).of_configuration_if(error.is_configuration()).remedied(error.remedy())
    })
}
