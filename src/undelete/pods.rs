//! Waits for the pods of the workloads that are back, and finds out why one has none.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};

use crate::cluster::Cluster;
use crate::contents::{Contents, ObjectId};
use crate::error::Result;
use crate::failures::{Failure, Failures, NAMED_MAX};
use k3s_server_base::timings::Timings;
use k3s_server_base::wrap::hanging;
use k3s_server_k3s::objects::app::AppPod;
use k3s_server_k3s::objects::json::{self, items, text};
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::service::api_client::Detail;

/// The time for which the command waits until the pods are ready.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_mins(2);

/// The time for which the creation of pods has to be refused before the command stops waiting. A
/// controller tries again several times within it.
const REFUSED_FOR: Duration = Duration::from_secs(30);

const POLL: Duration = Duration::from_millis(500);

/// Repeats a check until it holds or the time is over, and returns its last result.
pub(crate) fn poll(timeout: Duration, mut holds: impl FnMut() -> Result<bool>) -> Result<bool> {
    let began = Instant::now();
    while !holds()? {
        if began.elapsed() > timeout {
            return Ok(false);
        }
        thread::sleep(POLL);
    }
    Ok(true)
}

/// Waits until these workloads are ready, and returns the failures of those that are not.
pub(crate) fn wait_for_workloads(
    cluster: &mut Cluster,
    contents: &Contents,
    workloads: &[&ObjectId],
) -> Result<Failures> {
    let mut failures = Failures::new();
    let mut last_hope = Instant::now();
    poll(READY_TIMEOUT, || {
        failures = unready_workloads(cluster, contents, workloads)?;
        if failures.values().any(|failure| *failure == Failure::NotReady) {
            last_hope = Instant::now();
        }
        Ok(failures.is_empty() || last_hope.elapsed() > Timings::of_process().pause(REFUSED_FOR))
    })?;
    Ok(failures)
}

/// Waits until the pods are ready that use the claims with these keys, and returns the failures of
/// those that are not.
pub(crate) fn wait_for_users(cluster: &mut Cluster, claims: &BTreeSet<String>) -> Result<Failures> {
    let mut failures = Failures::new();
    poll(READY_TIMEOUT, || {
        failures.clear();
        for pod in referring_to(cluster, claims)? {
            if !is_ready("Pod", &pod.json()) {
                failures.insert(ObjectId::core("Pod", &pod.metadata.name), Failure::NotReady);
            }
        }
        Ok(failures.is_empty())
    })?;
    Ok(failures)
}

fn unready_workloads(
    cluster: &mut Cluster,
    contents: &Contents,
    workloads: &[&ObjectId],
) -> Result<Failures> {
    let mut unready = Vec::new();
    for &id in workloads {
        let found = cluster.get(&contents.objects[id].object_type, id, Detail::Whole)?;
        unready.extend(found.filter(|object| !is_ready(&id.kind, object)).map(|it| (id, it)));
    }
    if unready.is_empty() {
        return Ok(Failures::new());
    }

    let events = refusals_in_events(cluster)?;
    let failure =
        |object: &Json| refusal(object, &events).map_or(Failure::NotReady, Failure::NoPods);
    Ok(unready.into_iter().map(|(id, object)| (id.clone(), failure(&object))).collect())
}

/// Returns the last reason for which a pod was refused, by the uid of its workload.
fn refusals_in_events(cluster: &mut Cluster) -> Result<BTreeMap<String, String>> {
    let mut reasons = BTreeMap::new();
    if let Some(events) = cluster.discover(&ObjectType::new("v1", "Event"), None)? {
        cluster.api.each(&events, Detail::Whole, &mut |event| {
            if event["reason"] == "FailedCreate" {
                reasons.insert(text(&event["involvedObject"]["uid"]), text(&event["message"]));
            }
        })?;
    }
    Ok(reasons)
}

/// Returns Kubernetes' reason why a workload cannot create its pods. A StatefulSet and a DaemonSet
/// have no condition for that, and their events outlast the cause.
pub(crate) fn refusal(workload: &Json, events: &BTreeMap<String, String>) -> Option<String> {
    let status = &workload["status"];
    let conditions = items(&status["conditions"]);
    if let Some(failure) = conditions.iter().find(|it| it["type"] == "ReplicaFailure") {
        return Some(text(&failure["message"]));
    }

    let has_pod =
        ["replicas", "currentNumberScheduled"].iter().any(|it| status[it].as_u64() > Some(0));
    if has_pod { None } else { events.get(&text(&workload["metadata"]["uid"])).cloned() }
}

/// Returns whether a workload has all its pods ready.
pub(crate) fn is_ready(kind: &str, object: &Json) -> bool {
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

/// Returns the pods of the namespace that refer to an object with one of these keys.
pub(crate) fn referring_to(
    cluster: &mut Cluster,
    keys: &BTreeSet<String>,
) -> Result<Vec<Manifest>> {
    let collection = cluster.collection(&ObjectType::new("v1", "Pod"))?;
    let mut pods = Vec::new();
    cluster.api.each(&collection, Detail::Whole, &mut |listed| {
        // An element of a list has no type of its own.
        let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": listed["metadata"], "spec": listed["spec"], "status": listed["status"] });
        pods.extend(Manifest::of_json(&pod).filter(|pod| !pod.references().is_disjoint(keys)));
    })?;
    Ok(pods)
}

/// Says how many pods of the namespace are ready, and why the others are not.
pub(crate) fn describe_pods(cluster: &mut Cluster) -> Result<String> {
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
