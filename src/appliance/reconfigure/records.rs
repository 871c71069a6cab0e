//! Changes the cluster's critical flags and its address for `config apply`, and takes that back.
//!
//! # Invariants
//!
//! - Only a failed first step reverts the records, and only while no newer rollout relies on them.
//! - The cluster keeps its address until one K3s has started with the new one in its certificate.

use std::fs;
use std::net::Ipv4Addr;

use super::flags::{self, until};
use crate::boards::record;
use crate::cluster_address::setting;
use crate::rollout::record::settings::{SettingsChange, Transition};
use crate::rollout::record::settled::Subject;
use crate::rollout::{JobContext, Rollout, RolloutAction, RolloutState, RolloutView, StepStage};
use k3s_server_base::env::small_file;
use k3s_server_base::state_dir::{TURN, turn_file};
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::Flag;

/// The file with the address that K3s adds to its certificate before the cluster moves to it.
const NEXT_ADDRESS: &str = "next-address";

/// Returns the address to which this board's step is about to move the cluster. Needs root.
pub fn next_address(config: &Config) -> Option<Ipv4Addr> {
    let next: Ipv4Addr = fs::read_to_string(turn_file(NEXT_ADDRESS)).ok()?.parse().ok()?;
    // A job that was aborted leaves the file behind.
    config.cluster_address.filter(|in_file| *in_file == next)
}

pub(super) fn forget_next_address() -> Result<(), String> {
    small_file::withdraw(&turn_file(NEXT_ADDRESS))
        .map(drop)
        .map_err(|error| format!("{TURN}/{NEXT_ADDRESS}: {error}"))
}

/// Stores what K3s needs for its restart, unless an earlier step has done so.
pub(super) fn store_before_restart(
    context: &JobContext<'_>,
    change: &SettingsChange,
) -> Result<(), String> {
    let config = context.config;
    for (name, value) in &change.flags {
        store_flag(config, name, &value.to)?;
    }

    match change.address {
        Some(Transition { from: Some(_), to: Some(next) }) => {
            let text = next.to_string();
            let written = block_on(small_file::replace(
                context.env,
                &turn_file(NEXT_ADDRESS),
                text.as_bytes(),
            ));
            written
                .and_then(|result| result)
                .map_err(|error| format!("{TURN}/{NEXT_ADDRESS}: {error}"))?;
        }
        Some(Transition { from, to }) => replace_address(config, from, to)?,
        None => {}
    }
    flags::wait_until_saved(config)
}

/// Moves the cluster to its new address, once K3s serves a certificate for it.
pub(super) fn store_after_restart(config: &Config, change: &SettingsChange) -> Result<(), String> {
    let Some(Transition { from, to }) = change.address else { return Ok(()) };
    replace_address(config, from, to)?;
    forget_next_address()
}

/// Returns the values of `cluster-address` for a file that still has the previous address.
pub(super) fn address_for_outdated_file(config: &Config) -> Result<Option<Vec<String>>, String> {
    let Some(in_file) = config.cluster_address else { return Ok(None) };
    let connection = ClientTarget::of(config);
    let stored = until(|| call(record::get_through::<setting::AddressSetting>(&connection)))?
        .value
        .unwrap_or_default();

    if stored.previous != Some(in_file) {
        return Ok(None);
    }
    Ok(Some(stored.address.iter().map(ToString::to_string).collect()))
}

/// Returns the records to their values before the change.
pub(super) fn revert(config: &Config, change: &SettingsChange) -> Result<(), String> {
    for (name, value) in change.flags.iter().rev() {
        store_flag(config, name, &value.from)?;
    }

    if let Some(Transition { from, to }) = change.address {
        replace_address(config, to, from)?;
    }
    flags::wait_until_saved(config)
}

fn store_flag(config: &Config, name: &str, value: &str) -> Result<(), String> {
    let flag = Flag::of_name(name).ok_or_else(|| format!("this release does not know {name}"))?;
    until(|| flags::record(config, flag, value))
}

fn replace_address(
    config: &Config,
    from: Option<Ipv4Addr>,
    to: Option<Ipv4Addr>,
) -> Result<(), String> {
    let connection = ClientTarget::of(config);
    until(|| call(setting::replace(&connection, from, to))).map(drop)
}

fn call<T>(request: impl Future<Output = Result<T, record::RecordError>>) -> Result<T, String> {
    block_on(request).map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Returns whether the operator has started another change of the records since this job began.
/// That change was computed from the records as this job has left them.
pub(super) fn is_superseded(config: &Config, job: u64) -> Result<bool, String> {
    let connection = ClientTarget::of(config);
    let current = until(|| call(record::get_through::<Rollout>(&connection)))?.value;
    Ok(current.is_some_and(|rollout| supersedes(&rollout, job)))
}

pub(super) fn supersedes(rollout: &Rollout, job: u64) -> bool {
    let mut candidates = std::iter::once(rollout).chain(rollout.unfinished());
    candidates.any(|other| !other.has_issued(job) && other.subjects().contains(&Subject::Flags))
}

/// Returns whether the leader must store the new critical flags ahead of the first step. That step
/// waits for a server that is off, whose new card can join only with the recorded flags.
pub(super) fn are_needed_early(rollout: &Rollout, view: &RolloutView) -> bool {
    let applies_settings =
        rollout.step().is_some_and(|step| step.action == RolloutAction::ApplySettings);
    let is_before_first_step = rollout.state == RolloutState::Running
        && rollout.done == 0
        && rollout.stage == StepStage::Waiting;
    let lacks_server = view.boards.iter().any(|board| !board.is_worker && board.state.is_none());

    applies_settings && is_before_first_step && lacks_server
}

/// Describes what stays changed after a board has taken a change back.
pub(super) fn describe_remainder(change: &SettingsChange) -> Option<String> {
    if change.is_first_step {
        return None;
    }

    let mut kept: Vec<&str> = change.flags.iter().map(|(name, _)| name.as_str()).collect();
    if change.address.is_some() {
        kept.push(super::preview::CLUSTER_ADDRESS);
    }

    let boards = "the boards before it keep the new settings";
    if kept.is_empty() {
        return Some(boards.to_owned());
    }
    Some(format!("{boards}, and the whole cluster keeps the new {}", kept.join(", ")))
}
