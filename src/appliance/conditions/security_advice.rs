//! Advises on two risks that the defaults leave: backups with readable Secrets outside the boards,
//! and an image that gets no updates. Both are notices.

use std::path::Path;

use k3s_server_base::fix_steps;
use k3s_server_base::hardware::{self, Mount};
use k3s_server_k3s::objects;
use k3s_server_k3s::storage::disks;
use k3s_server_settings::config::Config;
use k3s_server_store::mvcc::{ReadTxn, StoreError};

use super::condition::{Kind, Severity};
use super::formatting::one_line;
use super::tracker::Finding;
use crate::rollout::RolloutBoard;

const DAYS_WITHOUT_UPDATE_MAX: i64 = 60;

/// Returns whether this server's backups leave the boards with unencrypted Secrets. Blocks.
pub(super) fn exposes_secrets(view: &ReadTxn, config: &Config) -> Result<bool, StoreError> {
    let directory = config.backups.dir.as_deref();
    let leaves_boards = config.backups.s3.is_on()
        || directory.is_some_and(|path| is_on_other_device(path, &hardware::host_mounts()));
    if !leaves_boards {
        return Ok(false);
    }

    // K3s encrypts all Secrets or none. The setting in the file may not be in force yet.
    let first = objects::find_stored(view, &objects::range_of("/registry/secrets/"), |_| true)?;
    Ok(first.is_some_and(|secret| !secret.value.starts_with(b"k8s:enc:")))
}

/// Decides from the table of mounts, because an access to a NAS may hang.
fn is_on_other_device(path: &Path, mounts: &[Mount]) -> bool {
    let mount = disks::mount_of(mounts, &disks::resolve_local(mounts, path));
    mount.map(|it| &it.source) != disks::mount_of(mounts, Path::new("/")).map(|it| &it.source)
}

/// Returns the notices that apply.
pub(super) fn evaluate(
    config: &Config,
    exposes_secrets: bool,
    boards: &[RolloutBoard],
    now: i64,
) -> Vec<Finding> {
    let mut notices = Vec::from_iter(overdue_updates(boards, now));
    if exposes_secrets {
        notices.push(readable_secrets(config));
    }
    notices
}

fn readable_secrets(config: &Config) -> Finding {
    let s3 = &config.backups.s3;
    let place = if s3.is_on() { "the S3 bucket" } else { "etcd-snapshot-dir" };
    let sentence = format!("Whoever can read the backups in {place} can read all Secrets");

    let mut steps = Vec::new();
    if s3.is_on() && s3.secret().is_some() {
        // k3s-server could not read that Secret once it is encrypted, and the uploads would stop.
        steps.push("replace `etcd-s3-config-secret` in your file by the settings in that Secret");
    }
    steps.push(
        "add `secrets-encryption: true` to your file, and run `k3s-server config apply FILE`; \
         earlier backups stay readable",
    );
    notice(Kind::BackupSecretsReadable, sentence, &steps)
}

fn overdue_updates(boards: &[RolloutBoard], now: i64) -> Option<Finding> {
    let mut names = Vec::new();
    for board in boards {
        let updated_at = board.state.as_ref().and_then(|state| state.probe.image_updated_at);
        if updated_at.is_some_and(|time| time <= now - DAYS_WITHOUT_UPDATE_MAX * 86_400) {
            names.push(one_line(&board.name));
        }
    }
    if names.is_empty() {
        return None;
    }

    let sentence = format!(
        "No update has been installed on {} for at least {DAYS_WITHOUT_UPDATE_MAX} days",
        names.join(", ")
    );
    let fix = "run `k3s-server upgrade`; `auto-upgrade: \"Sun 03:00 Europe/Berlin\"` in your file, with \
         your time zone, does that every week";
    Some(notice(Kind::UpdatesOverdue, sentence, &[fix]))
}

fn notice(kind: Kind, sentence: String, steps: &[&str]) -> Finding {
    let silence =
        format!("or add `{}` to the list `silence-notices` in your file, and apply it", kind.id());
    let fix = fix_steps::numbered(steps.iter().copied().chain([&*silence]));
    Finding::new(kind, sentence, &fix).with(Severity::Notice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn updates_are_overdue_after_60_days_and_only_on_the_image() {
        const NOW: i64 = 1_800_000_000;
        for (age_in_days, is_overdue) in
            [(None, false), (Some(-400), false), (Some(59), false), (Some(60), true)]
        {
            let report =
                json!({ "image_updated_at": age_in_days.map(|days: i64| NOW - days * 86_400) });
            let board = RolloutBoard {
                state: serde_json::from_value(report).unwrap(),
                ..RolloutBoard::default()
            };

            assert_eq!(overdue_updates(&[board], NOW).is_some(), is_overdue, "{age_in_days:?}");
        }
    }
}
