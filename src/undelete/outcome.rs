//! Checks what an `undelete` has brought back, waits for the pods, and reports both.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;
use std::thread;
use std::time::{Duration, Instant};

use k3s_server_appliance::conditions::formatting::one_line;
use k3s_server_base::wrap::hanging;
use k3s_server_k3s::objects::app::AppPod;
use k3s_server_k3s::objects::json;
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::service::api_client::Detail;
use serde_json::Value as Json;

use super::cluster::Cluster;
use super::contents::{BackupContents, ObjectId};
use super::error::{Result, UndeleteError};
use super::plan::Stage;
use super::preview::count;
use super::search::ComparedBackup;

/// The time for which the command waits until a claim is bound, and until the pods are ready.
const BIND_TIMEOUT: Duration = Duration::from_mins(1);
const READY_TIMEOUT: Duration = Duration::from_mins(2);

const POLL: Duration = Duration::from_millis(500);

/// The number of failed objects, and of pods that are not ready, that are named.
const NAMED_MAX: usize = 50;

/// The reason why an object is not as the preview has promised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The API server has refused it, for this reason.
    Refused(String),
    /// It exists, but the API server has refused its owners or field managers for this reason.
    Unfinished(String),
    /// It was not created, because this object has failed.
    WaitsFor(ObjectId),
    /// Another client has created an object of that name since the preview.
    Appeared,
    /// The claim exists, but has not got its volume.
    Unbound,
    /// It was created, and has been deleted again.
    Deleted,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(reason) => write!(f, "was refused: {}", one_line(reason)),
            Self::Unfinished(reason) => {
                write!(f, "lacks its owners and field managers: {}", one_line(reason))
            }
            Self::WaitsFor(needed) => write!(f, "was not created, because it needs {needed}"),
            Self::Appeared => {
                f.write_str("was created by another client meanwhile, and stays as it is")
            }
            Self::Unbound => f.write_str("is not bound to its volume; see `kubectl describe pvc`"),
            Self::Deleted => f.write_str("was created, but another client has deleted it again"),
        }
    }
}

pub(super) type Failures = BTreeMap<ObjectId, Failure>;

/// Shows a line to the operator. A closed output must not leave the job half done.
pub(super) fn print(out: &mut dyn Write, line: &str) {
    let text = line.replace(|it: char| it.is_control() && it != '\n', " ");
    drop(writeln!(out, "{text}").and_then(|()| out.flush()));
}

/// Returns the failed object that keeps another one from being created. Without its claim an app
/// would start empty, and without its Secret an operator would generate a new password.
pub(super) fn awaited<'a>(
    contents: &BackupContents,
    failures: &'a Failures,
    id: &ObjectId,
) -> Option<&'a ObjectId> {
    let is_workload = Stage::of(id) == Stage::Workloads;
    for (failed, failure) in failures {
        // A claim that another client has created may have a new and empty volume.
        let may_be_empty = failed.is_claim() && *failure == Failure::Appeared;
        if !may_be_empty && !matches!(failure, Failure::Refused(_) | Failure::Unbound) {
            continue;
        }
        let mut owners = contents.objects[failed].owners.iter().map(ObjectId::of_owner);
        if failed.is_namespace()
            || (failed.is_claim() && is_workload)
            || (failed.is_secret() && owners.any(|owner| owner == *id))
        {
            return Some(failed);
        }
    }
    None
}

/// Repeats a check until it holds or the time is over, and returns its last result.
fn poll(timeout: Duration, mut holds: impl FnMut() -> Result<bool>) -> Result<bool> {
    let began = Instant::now();
    while !holds()? {
        if began.elapsed() > timeout {
            return Ok(false);
        }
        thread::sleep(POLL);
    }
    Ok(true)
}

/// Waits until a claim is bound, and returns whether it is.
pub(super) fn becomes_bound(cluster: &mut Cluster, claim: &ObjectId) -> Result<bool> {
    let claims = ObjectType::new("v1", &claim.kind);
    poll(BIND_TIMEOUT, || {
        let found = cluster.get(&claims, &claim.name, Detail::Whole)?;
        Ok(found.is_some_and(|claim| claim["status"]["phase"] == "Bound"))
    })
}

/// Waits for the pods, and prints the result. Fails unless every promised object is there.
pub(super) fn report(
    chosen: &ComparedBackup,
    cluster: &mut Cluster,
    mut failures: Failures,
    out: &mut dyn Write,
) -> Result<()> {
    let promised: Vec<_> = chosen.plan.work().collect();
    // An interrupted command may have created the workloads.
    let mut workloads =
        chosen.plan.back_already(&chosen.contents, &cluster.live, chosen.backup.made);
    workloads.extend(&promised);
    workloads.retain(|id| has_pods(id) && !failures.contains_key(id));
    if !workloads.is_empty() && failures.is_empty() {
        print(out, &format!("Waiting up to {} s for the pods", READY_TIMEOUT.as_secs()));
        poll(READY_TIMEOUT, || Ok(unready_workloads(chosen, cluster, &workloads)?.is_empty()))?;
    }

    cluster.forget_objects();
    for &id in &promised {
        cluster.list(&chosen.contents.objects[id].object_type)?;
        if cluster.live.get(id).is_none_or(|found| found.is_being_deleted) {
            failures.entry(id.clone()).or_insert(Failure::Deleted);
        }
    }

    let namespace = cluster.namespace.clone();
    let back = promised.len() - failures.len();
    print(out, &format!("\nBack in {namespace}: {back} of {}.", count(promised.len())));
    print(out, &describe_pods(cluster)?);
    for id in unready_workloads(chosen, cluster, &workloads)?.iter().take(NAMED_MAX) {
        print(out, &format!("  {id} is not ready"));
    }
    check(&failures)
}

fn check(failures: &Failures) -> Result<()> {
    if failures.is_empty() {
        return Ok(());
    }
    // The causes come before their consequences.
    let mut failures = Vec::from_iter(failures);
    failures.sort_by_key(|(_, failure)| matches!(failure, Failure::WaitsFor(_)));

    let line =
        |(id, failure): &(&ObjectId, &Failure)| format!("{} {failure}", one_line(&id.to_string()));
    let mut lines: Vec<_> = failures.iter().take(NAMED_MAX).map(line).collect();
    if failures.len() > NAMED_MAX {
        lines.push(format!("and {} more", failures.len() - NAMED_MAX));
    }
    Err(UndeleteError::new(lines.join("\n"))
        .fix("remove these causes; the command then creates only what is still missing"))
}

fn has_pods(id: &ObjectId) -> bool {
    matches!(
        id.group_and_kind(),
        ("apps", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet")
            | ("", "Pod" | "ReplicationController")
    )
}

fn unready_workloads<'a>(
    chosen: &ComparedBackup,
    cluster: &mut Cluster,
    workloads: &[&'a ObjectId],
) -> Result<Vec<&'a ObjectId>> {
    let mut unready = Vec::new();
    for &id in workloads {
        let object_type = &chosen.contents.objects[id].object_type;
        let found = cluster.get(object_type, &id.name, Detail::Whole)?;
        if found.is_some_and(|object| !is_ready(&id.kind, &object)) {
            unready.push(id);
        }
    }
    Ok(unready)
}

/// Returns whether a workload has all its pods ready.
pub(super) fn is_ready(kind: &str, object: &Json) -> bool {
    let status = &object["status"];
    let number = |value: &Json| value.as_u64().unwrap_or(0);
    match kind {
        "Pod" => json::app_pod(object).is_none_or(|pod| pod.is_ready),
        "DaemonSet" => {
            status["observedGeneration"].is_number()
                && number(&status["numberReady"]) >= number(&status["desiredNumberScheduled"])
        }
        _ => number(&status["readyReplicas"]) >= number(&object["spec"]["replicas"]),
    }
}

/// Says how many pods of the namespace are ready, and why the others are not.
pub fn describe_pods(cluster: &mut Cluster) -> Result<String> {
    let collection = cluster.collection(&ObjectType::new("v1", "Pod"))?;
    let mut pods = Vec::new();
    cluster.api.each(&collection, Detail::Whole, &mut |pod| pods.extend(json::app_pod(pod)))?;

    let namespace = &cluster.namespace;
    if pods.is_empty() {
        return Ok(format!("No pod runs in {namespace}."));
    }
    let unready: Vec<_> = pods.iter().filter(|pod| !pod.is_ready).collect();
    let ready = pods.len() - unready.len();

    let mut lines = vec![format!("Ready pods in {namespace}: {ready} of {}.", pods.len())];
    for AppPod { name, trouble, .. } in unready.into_iter().take(NAMED_MAX) {
        let trouble = trouble.map_or_else(|| "is not ready".to_owned(), |it| it.to_string());
        let text =
            format!("{name} {trouble}; see `kubectl describe pod {name} --namespace {namespace}`");
        lines.push(hanging("  ", &text));
    }
    Ok(lines.join("\n"))
}
