//! `yield`: ends a split, on the side whose data is not to count.

use std::time::Duration;

use clap::Args;

use super::call::{Call, confirm};
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, ConfigFlags};
use k3s_server_appliance::boards;
use k3s_server_base::env::account::become_owner;
use k3s_server_base::env::{Env, host};
use k3s_server_base::proto::node::OtherSide;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::start_check::splits::YIELD_MAX;
use k3s_server_data::restore::resolve_split;
use k3s_server_raft::Member;
use k3s_server_settings::config::Config;

/// Resolve a split brain: give up this partition's data and join the other one
///
/// In a split brain, two partitions of one cluster run independently. Run this command as root on
/// one server of the partition whose data you want to give up. All servers of that partition
/// quarantine their data and join the other partition; `quarantine list` shows the old data.
///
/// `yield` is an alias of this command.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct ResolveSplitArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// A server of the partition to join; needed only if there are several
    #[arg(value_name = "SERVER")]
    to: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(args: ResolveSplitArgs, call: &mut Call<'_>) -> Result<(), CommandFailure> {
    let config = &call.config()?;
    become_owner(&config.db_dir).map_err(failed)?;
    block_on(give_way(args, call, config, &host::env()))?
}

fn names(members: &[Member]) -> String {
    members.iter().map(|one| &*one.name).collect::<Vec<_>>().join(", ")
}

fn choose(mut sides: Vec<OtherSide>, wanted: Option<String>) -> Result<OtherSide, CommandFailure> {
    let all: Vec<String> = sides.iter().map(|side| side.names.join(", ")).collect();
    sides.retain(|side| wanted.as_ref().is_none_or(|name| side.names.contains(name)));
    match (sides.pop(), sides.is_empty()) {
        (Some(side), true) => Ok(side),
        _ if all.is_empty() => Err(failed("this side hears no other one; nothing was changed")),
        _ => Err(failed(format!(
            "expected the name of a server of one other side: {}",
            all.join("; ")
        ))),
    }
}

async fn give_way(
    args: ResolveSplitArgs,
    call: &mut Call<'_>,
    config: &Config,
    env: &Env,
) -> Result<(), CommandFailure> {
    let dir = &config.db_dir;
    let boards = boards::ask(&ClientTarget::of(config)).await.map_err(failed)?;
    let mut side: Vec<Member> = boards.into_iter().map(|board| board.member).collect();
    let to = choose(resolve_split::other_sides(env, dir, &mut side).await?, args.to)?;
    let theirs = to.names.join(", ");
    let question = format!(
        "The data of {theirs} takes the place of that on {}, and K3s restarts. Yield?",
        names(&side)
    );
    if !args.yes && !confirm(&question) {
        return Err(
            failed("not confirmed; nothing was changed").fix("answer with y, or add `--yes`")
        );
    }
    let node = || Identity::load(env, dir).ok().flatten().map(|own| own.node);
    let (before, missed) = (node(), resolve_split::order(env, dir, &side, &to).await?);
    if !missed.is_empty() {
        writeln!(
            call.out,
            "not reached, or of an older release: {}; run `k3s-server join` there",
            names(&missed)
        )?;
    }
    let by = env.clock.now() + YIELD_MAX;
    while node() == before {
        if by <= env.clock.now() {
            return Err(failed(format!(
                "this server has not yielded: it does not find {theirs} serving"
            )));
        }
        env.clock.sleep(Duration::from_millis(250)).await;
    }
    Ok(writeln!(
        call.out,
        "this server sets its data aside and joins {theirs}; `k3s-server status` shows how far all are"
    )?)
}
