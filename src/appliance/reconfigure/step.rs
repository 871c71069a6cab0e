//! Writes shared settings into one board's files, and restarts the programs that use them.
//!
//! # Invariants
//!
//! - The previous files are stored before anything changes, once for each job. A step that is
//!   repeated after a power cut can therefore still be undone.
//! - Only shared keys are written, whatever the daemon asks for.
//! - A step does not succeed while K3s runs with a value that the step has replaced.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::file_check;
use super::flags::{self, STATE, fetch_flags, until};
use super::plans::encrypts;
use super::preview::CLUSTER_ADDRESS;
use super::{exit_reason, records};
use crate::rollout::record::baseline;
use crate::rollout::record::settings::SettingsChange;
use crate::rollout::{ActionHandler, FollowUp, JobContext};
use k3s_server_base::env::kept_file::{self, Unusable};
use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_base::state_dir::{TURN, turn_file};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::unix_seconds;
use k3s_server_cluster::client::block_on;
use k3s_server_host::systemctl::{self, DATASTORE, HANDOVER, UnitState};
use k3s_server_k3s::config_editor::ConfigFiles;
use k3s_server_k3s::existing_config::effective::EffectiveConfig;
use k3s_server_k3s::service::units;
use k3s_server_k3s::shared_settings::shared_values::{self, SharedValues};
use k3s_server_k3s::shared_settings::three_way;
use k3s_server_k3s::{BoardRole, K3sPaths, server_file};
use k3s_server_settings::config::keys::find;
use k3s_server_settings::critical_flags::{CriticalFlags, Flag};

/// The file with the [`UndoRecord`] of the latest step. Only root can read it.
const UNDO_FILE: &str = "settings-undo.json";

/// The extensions of the copies that stay beside a changed file: as it was before a step, and as it
/// was when a step failed.
const PREVIOUS: &str = "previous";
const REJECTED: &str = "rejected";

const POLL: Duration = Duration::from_millis(500);

/// The handler of the actions that write settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplySettingsHandler {
    /// Writes the change that comes with the job, and reverts it if the board does not come back.
    OfJob,
    /// Writes the critical flags that the cluster has already recorded.
    RecordedFlags,
}

/// The state of a board before its step.
#[derive(Serialize, Deserialize)]
struct UndoRecord {
    job: u64,
    /// The files with which the board has last worked.
    files: ConfigFiles,
    then: FollowUp,
    /// The values of the running K3s that the step replaces.
    #[serde(default)]
    replaced: SharedValues,
    /// Whether `files` may already have the change, because the job's first record was lost.
    #[serde(default)]
    lacks_previous_files: bool,
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

fn change_of<'a>(context: &JobContext<'a>) -> Result<&'a SettingsChange, String> {
    context.settings.ok_or_else(|| {
        "the settings of this rollout cannot be read; run `k3s-server config apply` again"
            .to_owned()
    })
}

impl UndoRecord {
    /// Returns the record of this job, or `None` if the job has changed nothing yet.
    fn load(context: &JobContext<'_>) -> Result<Option<Self>, Unusable> {
        let content =
            kept_file::read(&*context.env.disk, &turn_file(UNDO_FILE), kept_file::json::<Self>);
        Ok(content.into_result()?.filter(|record| record.job == context.job))
    }

    /// Returns the record of this job, and stores one if it has none.
    fn load_or_create(
        context: &JobContext<'_>,
        files: &ConfigFiles,
        edited: &ConfigFiles,
        change: &SettingsChange,
    ) -> io::Result<Self> {
        let mut record = Self::new(context, files, edited, change);
        match Self::load(context) {
            Ok(Some(stored)) => return Ok(stored),
            Ok(None) => {}
            // The damaged record may be that of an earlier job, so it must not block this one.
            Err(unusable) if unusable.is_damage() => {
                tracing::warn!("replacing {TURN}/{UNDO_FILE}, which is damaged");
                record.lacks_previous_files =
                    record.files.shared_values() == edited.shared_values();
            }
            Err(unusable) => return Err(unusable.into()),
        }

        let bytes = serde_json::to_vec(&record)?;
        block_on(small_file::replace(context.env, &turn_file(UNDO_FILE), &bytes))??;
        Ok(record)
    }

    /// Decides whether the step must restart K3s, and to which files it can return.
    fn new(
        context: &JobContext<'_>,
        files: &ConfigFiles,
        edited: &ConfigFiles,
        change: &SettingsChange,
    ) -> Self {
        let role = BoardRole::worker_if(context.is_worker);
        let mut started = shared_values::started_with(Path::new(run_dir::HANDOVER))
            .unwrap_or_else(|| shared_values::of(context.config.settings(), role));
        let wanted = change.values_on(edited);
        // Of the values with which K3s has started, only those that this step replaces remain.
        started.retain(|name, values| {
            find(name).is_some_and(|key| shared_values::is_read_by_k3s(key, role))
                && wanted.get(name).is_some_and(|wanted| wanted != values)
        });

        // The servers share one certificate, which gains the address when one of them starts.
        let adds_address =
            change.is_first_step && change.address.as_ref().is_some_and(|it| it.to.is_some());
        // K3s also restarts if a list that replaced the one in its own files now extends it.
        let restarts = !started.is_empty()
            || edited.extends_more_lists_than(files)
            || if role.is_worker() {
                change.restarts_workers
            } else {
                adds_address || !change.flags.is_empty()
            };

        // The operator may have made the edit in this board's file, which K3s has then not tried.
        let files = files.with_shared(&started, &[]).unwrap_or_else(|_| files.clone());
        Self {
            job: context.job,
            files,
            then: if restarts { flags::follow_up() } else { FollowUp::Nothing },
            replaced: started,
            lacks_previous_files: false,
        }
    }
}

impl ActionHandler for ApplySettingsHandler {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        let files = ConfigFiles::read(context.config).map_err(text)?;
        if *self == Self::RecordedFlags {
            return apply_recorded_flags(context, &files);
        }

        let change = change_of(context)?;
        let edited = change.apply_to(&files)?;
        file_check::check_step(&files.shared_values(), &edited.shared_values())?;
        let undo = UndoRecord::load_or_create(context, &files, &edited, change)
            .map_err(|error| format!("{TURN}/{UNDO_FILE}: {error}"))?;

        if !context.is_worker {
            wait_for_daemon(context)?;
            records::store_before_restart(context, change)?;
        }
        write(context, &files, &edited, PREVIOUS)?;
        restart_daemon(context)?;
        Ok(undo.then)
    }

    fn check(&self, context: &JobContext<'_>) -> Result<(), String> {
        if !context.is_worker {
            check_flags(context)?;
        }
        if let Some(change) = context.settings {
            check_k3s_has_change(context, change)?;
            if !context.is_worker {
                records::store_after_restart(context.config, change)?;
            }
        }

        baseline::accept(context.env, context.config, |key| writes_key(context, key));
        Ok(())
    }

    fn explain_failure(&self, context: &JobContext<'_>, why: &str) -> String {
        let mut parts = vec![why.to_owned()];
        parts.extend(k3s_exit_reason(context).map(|reason| format!("K3s logged: {reason}")));
        parts.extend(context.settings.and_then(records::describe_remainder));
        parts.join("; ")
    }

    fn undo(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        if *self == Self::RecordedFlags {
            return Ok(FollowUp::Nothing);
        }

        let undo = match UndoRecord::load(context) {
            Ok(None) => return Ok(FollowUp::Nothing),
            Ok(Some(undo)) if !undo.lacks_previous_files => undo,
            Ok(Some(_)) | Err(_) => {
                return Err(format!(
                    "the board has not returned to its previous settings, because {TURN}/{UNDO_FILE} \
                     was unreadable; run `k3s-server config apply FILE` with your previous file"
                ));
            }
        };
        let change = change_of(context)?;
        (context.progress)("is returning to its previous configuration");

        records::forget_next_address()?;
        let files = ConfigFiles::read(context.config).map_err(text)?;
        let restored =
            write(context, &files, &undo.files, REJECTED).and_then(|()| restart_daemon(context));

        if change.is_first_step
            && !context.is_worker
            && !records::is_superseded(context.config, context.job)?
        {
            records::revert(context.config, change)?;
        }
        restored.map(|()| undo.then)
    }

    fn reverts_any_failure(&self) -> bool {
        *self == Self::OfJob
    }

    fn keeps_node_ready(&self, context: &JobContext<'_>) -> bool {
        // The operator installs another network plugin afterwards.
        if *self == Self::RecordedFlags {
            let recorded = fetch_flags(context.config)
                .ok()
                .and_then(|(record, _)| record.value(Flag::FlannelBackend));
            let had_flannel = context.config.text(Flag::FlannelBackend.name()) != "none";
            return !had_flannel || recorded.is_none_or(|backend| backend.text() != "none");
        }

        let mut flags = context.settings.iter().flat_map(|change| &change.flags);
        !flags.any(|(name, value)| name == Flag::FlannelBackend.name() && value.to == "none")
    }
}

fn apply_recorded_flags(context: &JobContext<'_>, files: &ConfigFiles) -> Result<FollowUp, String> {
    let config = context.config;
    let (record, running) = until(|| fetch_flags(config))?;

    // After an edit by hand, the daemon already runs with the flag, and K3s does not.
    let started = shared_values::started_with(Path::new(run_dir::HANDOVER)).unwrap_or_default();
    let is_off_in_k3s = started.get(Flag::SecretsEncryption.name()).is_some_and(Vec::is_empty);
    if encrypts(&record) && (is_off_in_k3s || !encrypts(&running)) {
        // K3s would mistake the hash from an earlier period of encryption for that of its current
        // keys.
        drop(fs::remove_file(server_file(&config.data_dir, STATE)));
    }

    let differing = CriticalFlags::of(config).matches(&record).err();
    let mut values: SharedValues = differing
        .iter()
        .flat_map(|all| all.iter())
        .map(|one| (one.flag.name().to_owned(), flags::written_out(one.cluster.value())))
        .collect();
    if let Some(address) = records::address_for_outdated_file(config)? {
        values.insert(CLUSTER_ADDRESS.to_owned(), address);
    }
    write(context, files, &files.with_shared(&values, &[])?, PREVIOUS)?;

    flags::wait_until_saved(config)?;
    if record.agrees_with(&running).is_err() {
        restart_daemon(context)?;
    }
    Ok(flags::follow_up())
}

fn write(
    context: &JobContext<'_>,
    old: &ConfigFiles,
    new: &ConfigFiles,
    copy: &str,
) -> Result<(), String> {
    let written = new.replace(context.config, old, Some(copy));
    for path in written.map_err(|error| format!("cannot write the configuration: {error}"))? {
        (context.progress)(&format!("has written {}", path.display()));
    }
    Ok(())
}

/// Fails if the daemon does not run with a critical flag that the step has written.
fn check_flags(context: &JobContext<'_>) -> Result<(), String> {
    let (record, running) = until(|| fetch_flags(context.config))?;
    let differing = record.agrees_with(&running).err().into_iter().flatten().map(Flag::name);
    let overridden: Vec<_> = differing.filter(|name| writes_key(context, name)).collect();

    if overridden.is_empty() {
        return Ok(());
    }
    Err(format!("the command line of {DATASTORE} overrides {}", overridden.join(", ")))
}

/// Fails if K3s has restarted with a value that the step has replaced, as after a failed handover.
fn check_k3s_has_change(context: &JobContext<'_>, change: &SettingsChange) -> Result<(), String> {
    let role = BoardRole::worker_if(context.is_worker);
    let paths = K3sPaths::default();
    if !paths.is_handed_over() || !units::runs(units::of_k3s(role)) {
        return Ok(());
    }

    // Without a successful handover since the boot, K3s has the files of an earlier boot.
    let Some(started) = shared_values::started_with(Path::new(run_dir::HANDOVER)) else {
        return Err(format!("K3s' files were not generated (see `journalctl -u {HANDOVER}`)"));
    };
    // The record tells the step's changes from later edits by hand. Without it, all of them count.
    let record = UndoRecord::load(context).ok().flatten();
    let replaced = record.map_or_else(|| started.clone(), |record| record.replaced);
    let in_files = shared_values::of(&shared_values::read_again(context.config), role);
    let k3s = EffectiveConfig::of(context.config, &paths);

    let mut missing = Vec::new();
    for (name, previous) in &replaced {
        // K3s gets a critical flag from the cluster's record, and its command line overrides that.
        let is_recorded = change.flags.iter().any(|(flag, _)| flag == name);
        if Flag::of_name(name).is_some() && (!is_recorded || k3s.is_argument(name)) {
            continue;
        }
        if started.get(name) == Some(previous) && in_files.get(name) != Some(previous) {
            missing.push(name.as_str());
        }
    }

    if missing.is_empty() {
        return Ok(());
    }
    Err(format!(
        "K3s still runs with the previous {} (see `journalctl -u {HANDOVER}`)",
        missing.join(", ")
    ))
}

/// Returns whether the step brings a key in line with the cluster.
fn writes_key(context: &JobContext<'_>, name: &str) -> bool {
    let Some(change) = context.settings else { return Flag::of_name(name).is_some() };
    let is_merged = change.edits.is_some()
        && three_way::merged_keys(BoardRole::Server).any(|key| key.name == name);
    is_merged || change.values.contains_key(name)
}

/// Returns the reason that K3s has logged for an exit during this step.
fn k3s_exit_reason(context: &JobContext<'_>) -> Option<String> {
    UndoRecord::load(context).ok().flatten()?;
    let began = fs::metadata(turn_file(UNDO_FILE)).ok()?.modified().ok()?;
    let secrets = exit_reason::secrets(&shared_values::read_again(context.config));
    exit_reason::since(unix_seconds(began), &secrets)
}

fn restart_daemon(context: &JobContext<'_>) -> Result<(), String> {
    (context.progress)("is restarting k3s-server");
    // A blocking call would hang on a daemon that never becomes ready.
    systemctl::run(&["--no-block", "restart", DATASTORE]).map_err(text)?;
    wait_for_daemon(context)
}

/// Waits until the daemon is ready, which after a power cut depends on the other servers.
fn wait_for_daemon(context: &JobContext<'_>) -> Result<(), String> {
    let timings = Timings::of_process();
    let clock = &context.env.clock;
    let deadline = clock.now() + timings.rollout_step_timeout;

    while clock.now() < deadline {
        match UnitState::of(DATASTORE) {
            Some(unit) if unit.stays("active") => return Ok(()),
            Some(unit) if unit.stays("failed") => {
                return Err(format!("{DATASTORE} has failed to start"));
            }
            _ => std::thread::sleep(POLL),
        }
    }
    Err(format!("{DATASTORE} has not become ready in {} s", timings.rollout_step_timeout.as_secs()))
}
