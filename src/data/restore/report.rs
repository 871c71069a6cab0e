//! Builds the texts of a restore: the warning before the question, and the report afterwards.

use std::path::Path;

use k3s_server_cluster::token::Password;
use k3s_server_k3s::release::K3sVersion;
use k3s_server_raft::Member;

use super::backup::{BackupSecrets, LoadedBackup};
use super::cluster::ClusterIdentitySource;
use super::local_data::LocalData;
use super::peer_client::{FailedOrders, names};
use super::plan::{LOG_AND_BALLAST_BYTES, RestorePlan, RestoreScope};
use crate::conversion::convert::ConversionSummary;

/// The last line of every prompt that leads to replaced data.
pub const UNDO: &str = "Each server quarantines its old data. To undo this, run `k3s-server restore NAME` \
    with a name from `k3s-server quarantine list`.";

/// The page that explains how to restore without the backup's keys.
const STOLEN_CARD: &str = "docs/stolen-card.md";

/// Returns the warning that the operator must confirm.
pub(super) fn warning(
    plan: &RestorePlan,
    here: &LocalData,
    scope: RestoreScope,
    installed_k3s: Option<K3sVersion>,
) -> String {
    let RestorePlan { backup, server, recipients, not_asked, .. } = plan;
    let others = recipients.iter().map(|(one, _)| format!(", {}", names([one])));
    let replaced = server.name.clone() + &others.collect::<String>();
    let mut text = format!("{}: {}\n", backup.path.display(), backup.describe());
    if matches!(scope, RestoreScope::Trial { .. }) {
        text += "The backup becomes a separate cluster with a new id and CA. It starts no pod, and sends no notification.\n";
    }
    if plan.is_new_card && recipients.is_empty() && !matches!(scope, RestoreScope::Trial { .. }) {
        text += "This card has no record of volumes that were moved, or of changes to `volume enable`, \
                 since the backup. Both return to the state in the backup.\n";
    }
    if let Some((origin, own)) = backup.database.origin().zip(here.identity)
        && origin.cluster != own.cluster
    {
        text += &format!("The backup was made by another cluster ({}).\n", origin.cluster);
    }
    text.extend(authority_warning(plan));
    text += &flags_warning(backup);
    text.extend(backup.objects.claims_warning(&here.objects));
    text.extend(backup.objects.release_warning(&here.objects, installed_k3s));
    if !not_asked.is_empty() {
        text += &format!(
            "These servers could not be asked whether they have quarantined newer data: {}.\n",
            not_asked.join(", ")
        );
    }
    text + &format!(
        "WARNING: This replaces the data on {replaced} with the backup, and restarts K3s there. Every write since the backup is lost.{}\n{UNDO}",
        exceptions(plan),
    )
}

/// Returns the line about the CAs that a backup of another cluster brings back. An owner who has
/// replaced the keys of a stolen card must not get them back unawares.
fn authority_warning(plan: &RestorePlan) -> Option<String> {
    let origin = plan.backup.database.origin()?;
    match plan.authority_source {
        ClusterIdentitySource::OfBackup => Some(format!(
            "The datastore gets the backup's CA. Every card of the cluster {} has the key of that \
             CA, and with it full access. If one of them was stolen, see {STOLEN_CARD}.\n",
            origin.cluster
        )),
        ClusterIdentitySource::Own if origin.cluster.get() != plan.authority.cluster => Some(
            "The datastore keeps its CA. K3s gets the CAs that it had at the time of the backup.\n"
                .to_owned(),
        ),
        ClusterIdentitySource::Own | ClusterIdentitySource::Both | ClusterIdentitySource::New => {
            None
        }
    }
}

/// Returns a note about the CA that continues [`restored`], or an empty string. A restore with K3s'
/// flags has no prompt, so its report is the only place for that fact.
pub(super) fn authority_note(plan: &RestorePlan) -> String {
    if plan.authority_source != ClusterIdentitySource::OfBackup {
        return String::new();
    }
    format!(
        "; the datastore now has the backup's CA, whose key is on every card of that cluster (see \
         {STOLEN_CARD} if one was stolen)"
    )
}

/// Returns a line for each critical flag in which this server's file differs from the backup.
pub(super) fn flags_warning(backup: &LoadedBackup) -> String {
    let differing = backup.differing_flags.iter().flat_map(|all| all.iter());
    let lines = differing.map(|one| {
        let flag = one.flag;
        let here = &one.here;
        let restored = one.cluster.value();
        format!(
            "{flag} is {restored} in the backup, and {here} in this server's file. The cluster \
             gets the backup's value; put that into the file that you keep.\n"
        )
    });
    lines.collect()
}

/// Returns the sentence about the restored data, without a full stop.
pub(super) fn restored(
    backup: &LoadedBackup,
    &ConversionSummary { keys, revision, .. }: &ConversionSummary,
    quarantine_dir: Option<&Path>,
) -> String {
    let previous =
        quarantine_dir.map(|path| format!("; the previous data is in {}", path.display()));
    let path = backup.path.display();
    let previous = previous.unwrap_or_default();
    format!("Restored {keys} keys from {path} at revision {revision}{previous}")
}

/// Returns a line about the servers that get no order, and one for each recipient that lacks space.
pub(super) fn exceptions(plan: &RestorePlan) -> String {
    let RestorePlan { backup, history, server, recipients, .. } = plan;
    let needed = backup.bytes + LOG_AND_BALLAST_BYTES;
    let full = recipients.iter().filter(|(_, reply)| reply.free_bytes < needed);
    let full = full.map(|(Member { name, .. }, _)| {
        format!("\n{name} resyncs only when it has {} MiB of free space.", needed >> 20)
    });
    let mut missed = history.left(server);
    missed.retain(|one| recipients.iter().all(|(other, _)| other.id != one.id));
    not_ordered(&missed) + &full.collect::<String>()
}

/// Returns the lines about the servers that have not confirmed their orders.
pub(super) fn failed_orders(FailedOrders { not_accepted, unknown }: &FailedOrders) -> String {
    let mut text = not_ordered(not_accepted);
    if !unknown.is_empty() {
        text += &format!(
            "\nThese servers did not confirm the order, so it is unknown whether they replace their \
             data: {}. If `k3s-server status` later reports `split-cluster`, run `k3s-server \
             resolve-split --keep-local` on this server to resync them.",
            names(unknown)
        );
    }
    text
}

/// Returns the line about servers without an order, or an empty string if there are none.
fn not_ordered(servers: &[Member]) -> String {
    if servers.is_empty() {
        return String::new();
    }
    format!(
        "\nThese servers were not reached or cannot take part, and get no order from this restore: \
         {}. When they are online, run `k3s-server resolve-split --keep-local` on this server to \
         resync them.",
        names(servers)
    )
}

/// Returns a note about the token that continues [`restored`], or an empty string.
pub(super) fn token_note(
    here: &LocalData,
    backup: &LoadedBackup,
    password: &Password,
) -> &'static str {
    if matches!(backup.secrets, BackupSecrets::OfK3s(None)) {
        "; K3s' data in it is encrypted with a token that is not known here, and K3s needs that \
         token"
    } else if here.password.as_ref().is_some_and(|before| !before.equals(password)) {
        "; the cluster now has the token from the time of the backup"
    } else {
        ""
    }
}
