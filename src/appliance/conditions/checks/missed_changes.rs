//! Reports the boards that lack the cluster's settings, token or encryption key.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::boards::differences::{Difference, Lack, Resolution};
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::RolloutView;
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;

/// The time for which a difference is a notice, because the reports may lag behind a change.
const WARNING_AFTER: Duration = Duration::from_mins(1);

/// The time after which a difference is a warning although it should end by itself.
const OVERDUE_AFTER: Duration = Duration::from_hours(6);

const SETTINGS_FIX: &str = "run `k3s-server config apply FILE` with your current copy of the cluster's file; \
    or run `k3s-server config apply` on a server that has the right values";
const TOKEN_FIX: &str = "run `k3s-server token --show | k3s-server token rotate --new-token-file /dev/stdin` \
    as root, which gives the cluster's token to every board, and put that token into your own copy \
    of the file too";
const TOKEN_OF_FILES_FIX: &str = "if a restore has brought back an older token, save the token of \
    your file alone as FILE, and run `k3s-server token rotate --new-token-file FILE` as root, which \
    also lets workers with that token back in\nor, if the files have the older token, run \
    `k3s-server token --show | k3s-server token rotate --new-token-file /dev/stdin` as root, and \
    update your own copy too";
const ENCRYPTION_FIX: &str =
    "run `k3s-server flags set secrets-encryption true`, which completes the encryption";

/// Returns one finding for each kind of difference, so that one cause sends one notification.
pub(crate) fn evaluate(differences: &[Difference]) -> Vec<Finding> {
    let of_kind = |kind| -> Vec<_> {
        differences.iter().filter(|it| kind_of(&it.lack) == Some(kind)).collect()
    };
    let workers = boards(&of_kind(Kind::WorkerFlagsOutdated)).join(" ");
    let restart_fix = format!("run `k3s-server restart {workers}`");

    let fixes = [
        (Kind::SettingsOutdated, SETTINGS_FIX),
        (Kind::WorkerFlagsOutdated, restart_fix.as_str()),
        (Kind::TokenOutdated, TOKEN_FIX),
        (Kind::EncryptionUnfinished, ENCRYPTION_FIX),
    ];
    fixes.into_iter().filter_map(|(kind, fix)| finding(kind, &of_kind(kind), fix)).collect()
}

/// Replaces the fix of `token-outdated` if the files of all servers agree on another token. The
/// usual fix would then spread a restored token, which may have leaked. A cancelled rotation looks
/// the same, so the fix covers both cases.
pub(crate) fn offer_token_of_files(
    findings: &mut [Finding],
    differences: &[Difference],
    view: &RolloutView,
) {
    let tokens: BTreeSet<_> = view.server_settings().filter_map(|it| it.token.as_ref()).collect();
    let needs_command = differences.iter().any(|difference| {
        let is_server = view.servers().any(|server| server.name == difference.board);
        is_server && difference.lack == Lack::TokenInFile && !difference.resolution.is_automatic()
    });
    if tokens.len() != 1 || !needs_command {
        return;
    }

    for finding in findings.iter_mut().filter(|it| it.kind == Kind::TokenOutdated) {
        finding.remedy = TOKEN_OF_FILES_FIX.to_owned();
    }
}

const fn kind_of(lack: &Lack) -> Option<Kind> {
    match lack {
        Lack::Settings(_) => Some(Kind::SettingsOutdated),
        Lack::FetchedFlags(_) => Some(Kind::WorkerFlagsOutdated),
        Lack::TokenInFile | Lack::TokenInK3s => Some(Kind::TokenOutdated),
        Lack::EncryptionKey | Lack::Encryption => Some(Kind::EncryptionUnfinished),
        // The server itself reports `edit-not-applied`, with both values.
        Lack::RecordedValues(_) => None,
    }
}

fn finding(kind: Kind, differences: &[&Difference], command_fix: &str) -> Option<Finding> {
    let resolution = differences.iter().map(|it| it.resolution).max()?;
    let fix = match resolution {
        Resolution::Rollout => {
            "wait for the rollout; `k3s-server rollout status` shows its progress".to_owned()
        }
        Resolution::CatchUp => {
            format!("wait until the board catches up by itself\nor {command_fix}")
        }
        Resolution::HandEdit | Resolution::Command => command_fix.to_owned(),
    };
    let finding = Finding::new(kind, sentence(differences), &one_line(&fix));

    // The operator knows of a deliberate edit, but not that an old token cannot open backups.
    if resolution == Resolution::HandEdit && kind == Kind::SettingsOutdated {
        return Some(finding.with(Severity::Notice));
    }
    let warning_after = if resolution.is_automatic() { OVERDUE_AFTER } else { WARNING_AFTER };
    Some(Finding { warning_after: Timings::of_process().pause(warning_after), ..finding })
}

fn boards<'a>(differences: &[&'a Difference]) -> Vec<&'a str> {
    differences.iter().map(|it| it.board.as_str()).collect()
}

/// Describes the differences, and names the boards that lack the same together.
fn sentence(differences: &[&Difference]) -> String {
    let mut parts = Vec::new();

    for Difference { lack, .. } in differences {
        let alike: Vec<_> =
            differences.iter().copied().filter(|other| other.lack == *lack).collect();
        let part = describe(lack, &boards(&alike).join(" and "));
        if !parts.contains(&part) {
            parts.push(part);
        }
    }

    one_line(&parts.join(". "))
}

fn describe(lack: &Lack, boards: &str) -> String {
    match lack {
        Lack::Settings(keys) | Lack::RecordedValues(keys) => {
            format!("The file on {boards} differs from the applied one in {}", keys.join(", "))
        }
        Lack::FetchedFlags(flags) => {
            format!("K3s on {boards} has not restarted since the change of {}", flags.join(", "))
        }
        Lack::TokenInFile => format!(
            "The token in the file on {boards} is not the cluster's, and cannot open new backups"
        ),
        Lack::TokenInK3s => format!("K3s on {boards} still uses a previous token"),
        Lack::EncryptionKey => {
            format!("K3s on {boards} lacks an encryption key, and cannot read all Secrets")
        }
        Lack::Encryption => format!(
            "Secrets are not all encrypted on {boards}, although secrets-encryption is true"
        ),
    }
}
