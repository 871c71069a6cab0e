//! Checks what an `undelete` has brought back, waits for the pods, and reports both.

use std::collections::BTreeSet;
use std::io::Write;

use crate::charts;
use crate::claims::ClaimPlan;
use crate::cluster::Cluster;
use crate::contents::ObjectId;
use crate::differences::Difference;
use crate::error::{Result, UndeleteError};
use crate::failures::{Failure, Failures, NAMED_MAX};
use crate::pausing::{Installer, PausedObject};
use crate::pods::{self, READY_TIMEOUT};
use crate::preview::{self, count};
use crate::undeletion::Undeletion;
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;
use k3s_server_k3s::service::api_client::Detail;

/// The number of commands for single objects in one fix.
const COMMANDS_MAX: usize = 10;

/// Shows a line to the operator. A closed output must not leave the job half done.
pub(crate) fn print(out: &mut dyn Write, line: &str) {
    let text = line.replace(|it: char| it.is_control() && it != '\n', " ");
    drop(writeln!(out, "{text}").and_then(|()| out.flush()));
}

/// Something that keeps an app from being as it was.
struct Shortfall {
    text: String,
    /// The step that comes before the command is repeated, if it needs one.
    fix: Option<String>,
}

/// Waits for the pods, and prints the result. Fails unless the app is as it was. `deleted` are the
/// objects of the app that were missing or recreated before the command began.
pub(crate) fn report(
    undeletion: &Undeletion,
    deleted: &[ObjectId],
    cluster: &mut Cluster,
    mut failures: Failures,
    out: &mut dyn Write,
) -> Result<()> {
    let contents = &undeletion.contents;
    let mut unready = Failures::new();
    // Other failures are likely causes of pods that never become ready.
    let is_worth_waiting = failures.is_empty()
        && contents.unreadable.is_empty()
        && !undeletion.kept_differences().any(|(_, it)| it.is_replaceable());
    if is_worth_waiting {
        unready = wait_for_pods(undeletion, deleted, cluster, out)?;
    }

    cluster.forget_objects();
    let mut promised: Vec<_> = undeletion.plan.work().collect();
    promised.extend(undeletion.replaced().map(|(id, _)| id));
    for &id in &promised {
        cluster.list(&contents.objects[id].object_type, id.other_namespace.as_deref())?;
        if cluster.live.get(id).is_none_or(|found| found.is_being_deleted) {
            failures.entry(id.clone()).or_insert(Failure::Deleted);
        }
    }

    if !promised.is_empty() {
        let back = promised.iter().filter(|id| !failures.contains_key(id)).count();
        let namespace = &cluster.namespace;
        print(out, &format!("\nBack in {namespace}: {back} of {}.", count(promised.len())));
    }
    print(out, &pods::describe_pods(cluster)?);
    for paused in paused_objects(undeletion, cluster)? {
        print(out, &format!("\n{}", paused.explain(&cluster.namespace)));
    }

    failures.append(&mut unready);
    let mut shortfalls = of_failures(&failures);
    shortfalls.extend(of_differences(undeletion, deleted));
    shortfalls.extend(of_losses(undeletion));
    check(&shortfalls, undeletion)
}

/// Waits for the workloads that are back. If only claims are, it waits for the pods that use them.
fn wait_for_pods(
    undeletion: &Undeletion,
    deleted: &[ObjectId],
    cluster: &mut Cluster,
    out: &mut dyn Write,
) -> Result<Failures> {
    let contents = &undeletion.contents;
    let workloads: Vec<_> = deleted.iter().filter(|id| id.runs_pods()).collect();
    let claims = deleted.iter().filter(|id| id.is_claim());
    let claims: BTreeSet<_> = claims.map(|id| contents.objects[id].key.clone()).collect();
    if workloads.is_empty() && claims.is_empty() {
        return Ok(Failures::new());
    }

    print(out, &format!("Waiting up to {} s for the pods", READY_TIMEOUT.as_secs()));
    if workloads.is_empty() {
        pods::wait_for_users(cluster, &claims)
    } else {
        pods::wait_for_workloads(cluster, contents, &workloads)
    }
}

/// Returns the paused HelmCharts and HelmReleases that are among the app's objects, or take values
/// from them. An earlier command or the owner may have paused them.
fn paused_objects(undeletion: &Undeletion, cluster: &mut Cluster) -> Result<Vec<PausedObject>> {
    let Undeletion { plan, contents, .. } = undeletion;
    let ids: Vec<_> = plan.work().chain(&plan.existing).collect();

    let mut objects = charts::taking_values_from(cluster, contents, &ids)?;
    for &id in &ids {
        if Installer::of(id.group_and_kind()).is_some()
            && let Some(object) =
                cluster.get(&contents.objects[id].object_type, id, Detail::Whole)?
        {
            objects.insert(id.clone(), object);
        }
    }

    let mut paused = Vec::new();
    for (id, object) in objects {
        let Some(installer) = Installer::of(id.group_and_kind()) else { continue };
        if installer.is_paused(&object) {
            let has_config = installer == Installer::K3sChart
                && cluster.find(&charts::config_type(), &id)?.is_some();
            paused.push(PausedObject { installer, object, has_config });
        }
    }
    Ok(paused)
}

fn of_failures(failures: &Failures) -> Vec<Shortfall> {
    // The causes come before their consequences.
    let mut failures = Vec::from_iter(failures);
    failures.sort_by_key(|(_, failure)| failure.is_consequence());

    let shortfall = |(id, failure): (&ObjectId, &Failure)| Shortfall {
        text: format!("{} {failure}", one_line(&id.to_string())),
        fix: failure.fix().map(str::to_owned),
    };
    failures.into_iter().map(shortfall).collect()
}

fn of_differences(undeletion: &Undeletion, deleted: &[ObjectId]) -> Vec<Shortfall> {
    let mut shortfalls = Vec::new();
    for (id, difference) in undeletion.kept_differences() {
        let fix = match difference {
            // Another app of the namespace may have been upgraded since the backup.
            Difference::Edited { .. } if !deleted.is_empty() => continue,
            Difference::Recreated { command } if id.is_claim() => {
                Some(format!("delete the new installation, and its claim: `{command}`"))
            }
            Difference::Edited { command } | Difference::Recreated { command } => {
                Some(format!("if you want the earlier {}: `{command}`", one_line(&id.to_string())))
            }
            Difference::Claim(_) if !difference.is_replaceable() => Some(OWN_BACKUP.to_owned()),
            Difference::Secret | Difference::SecretOfNewData | Difference::Claim(_) => None,
        };
        let text =
            format!("{} {}", one_line(&id.to_string()), preview::describe_difference(difference));
        shortfalls.push(Shortfall { text, fix });
    }
    shortfalls
}

const OWN_BACKUP: &str = "restore the files of the claims without a copy from a backup of your own";

/// Returns what neither the records nor the copies have.
fn of_losses(undeletion: &Undeletion) -> Vec<Shortfall> {
    let namespace = &undeletion.request.scope.namespace;
    let from_backup = format!(
        "take the missing objects from one of the backups in `k3s-server etcd-snapshot ls`, by \
         adding its name to `k3s-server undelete {namespace} --from`, or create them yourself"
    );

    let mut shortfalls = Vec::new();
    for (name, plan) in &undeletion.claims {
        let ClaimPlan::Empty { has_other_data } = *plan else { continue };
        let other_data =
            format!("`k3s-server volume list {namespace}/{name}` shows its other data");
        shortfalls.push(Shortfall {
            text: format!("PersistentVolumeClaim {name} lacks its data"),
            fix: Some(if has_other_data { other_data } else { OWN_BACKUP.to_owned() }),
        });
    }
    for group in &undeletion.dependent_deletions {
        let fix = format!(
            "bring back those of {}: `{}`",
            one_line(group.namespace()),
            preview::selecting_command(group)
        );
        shortfalls.push(Shortfall { text: preview::describe_dependent(group), fix: Some(fix) });
    }
    for text in preview::losses(undeletion) {
        shortfalls.push(Shortfall { text, fix: Some(from_backup.clone()) });
    }
    shortfalls
}

fn check(shortfalls: &[Shortfall], undeletion: &Undeletion) -> Result<()> {
    if shortfalls.is_empty() {
        return Ok(());
    }

    let namespace = &undeletion.request.scope.namespace;
    let mut lines = vec![format!("{namespace} is not as it was:")];
    lines.extend(shortfalls.iter().take(NAMED_MAX).map(|shortfall| shortfall.text.clone()));
    if shortfalls.len() > NAMED_MAX {
        lines.push(format!("and {} more", shortfalls.len() - NAMED_MAX));
    }

    let mut steps = Vec::new();
    for fix in shortfalls.iter().filter_map(|shortfall| shortfall.fix.clone()) {
        if steps.len() < COMMANDS_MAX && !steps.contains(&fix) {
            steps.push(fix);
        }
    }
    if shortfalls.iter().any(|shortfall| shortfall.fix.as_deref() != Some(OWN_BACKUP)) {
        steps.push(format!("bring back what is still missing: `{}`", undeletion.command()));
    }
    Err(UndeleteError::new(lines.join("\n")).fix(fix_steps::numbered(steps)))
}
