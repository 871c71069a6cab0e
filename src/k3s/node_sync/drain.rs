//! Moves the pods of a Node that is cordoned, and asks before it evicts.
//!
//! `kubectl drain` evicts what it can and then waits for the rest, so an app may be down for as
//! long as another one's budget holds the drain. It also deletes pods that nothing makes again.
//!
//! # Invariants
//!
//! - No pod is evicted while a disruption budget refuses one. Pods with a budget go first, because
//!   a budget that allows one eviction may refuse the second.
//! - A pod without a controller stays: it starts again with its board.
//! - It ends well only if the API has shown that no pod is left to evict.

use std::io;
use std::time::Duration;

use serde_json::{Value as Json, json};
use thiserror::Error;

use crate::kubectl::Kubectl;
use k3s_server_base::env::Clock;
use k3s_server_base::timings::Timings;

const PAUSE: Duration = Duration::from_secs(2);
const TIMEOUT: &str = "--request-timeout=20s";

/// Why pods are left.
#[derive(Debug, Error)]
pub enum DrainError {
    /// To the limit.
    #[error("the budget {budget} does not let {pod} go")]
    Budget {
        /// `NAMESPACE/NAME`
        pod: String,
        /// Its name.
        budget: String,
    },
    /// The API does not answer, or refuses for another reason.
    #[error(transparent)]
    Api(#[from] io::Error),
    /// Its caller no longer wants it.
    #[error("the drain was ended")]
    Ended,
}

/// One drain.
pub struct Drain<'a> {
    /// Of a server.
    pub kubectl: &'a Kubectl,
    /// The Node's name.
    pub node: &'a str,
    /// A pod that its budget keeps stays, and holds up no other.
    pub ignores_budgets: bool,
    /// For how long it tries.
    pub limit: Duration,
    /// Asked before each round.
    pub is_wanted: &'a dyn Fn() -> bool,
}

/// A pod that a controller makes again elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pod {
    uid: String,
    namespace: String,
    name: String,
    budget: Option<String>,
    is_deleted: bool,
}

fn items(list: &Json) -> &[Json] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn selects(selector: &Json, labels: &Json) -> bool {
    let holds = |rule: &Json| {
        let value = &labels[rule["key"].as_str().unwrap_or_default()];
        match rule["operator"].as_str() {
            Some("In") => items(&rule["values"]).contains(value),
            Some("NotIn") => !items(&rule["values"]).contains(value),
            Some("Exists") => !value.is_null(),
            _ => value.is_null(),
        }
    };
    let mut equal = selector["matchLabels"].as_object().into_iter().flatten();
    selector.is_object()
        && equal.all(|(key, value)| labels[key] == *value)
        && items(&selector["matchExpressions"]).iter().all(holds)
}

fn to_move(pods: &Json, budgets: &Json) -> Vec<Pod> {
    let one = |pod: &Json| {
        let metadata = &pod["metadata"];
        let owner =
            items(&metadata["ownerReferences"]).iter().find(|it| it["controller"] == true)?;
        let stays = matches!(owner["kind"].as_str(), Some("DaemonSet" | "Node"))
            || matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        let budget = items(&budgets["items"]).iter().find(|budget| {
            budget["metadata"]["namespace"] == metadata["namespace"]
                && selects(&budget["spec"]["selector"], &metadata["labels"])
        });
        let text = |value: &Json| value.as_str().map(str::to_owned);
        (!stays).then_some(Pod {
            uid: text(&metadata["uid"]).unwrap_or_default(),
            namespace: text(&metadata["namespace"])?,
            name: text(&metadata["name"])?,
            budget: budget.and_then(|budget| text(&budget["metadata"]["name"])),
            is_deleted: metadata["deletionTimestamp"].is_string(),
        })
    };
    items(&pods["items"]).iter().filter_map(one).collect()
}

/// Evicts what may go now. `evict` only asks if its flag is set. Returns whether any pod went.
fn evict_all(
    pods: &[Pod],
    ignores_budgets: bool,
    evict: &mut dyn FnMut(&Pod, bool) -> Result<(), DrainError>,
) -> Result<bool, DrainError> {
    let (guarded, free): (Vec<_>, Vec<_>) =
        pods.iter().filter(|pod| !pod.is_deleted).partition(|pod| pod.budget.is_some());
    if !ignores_budgets {
        guarded.iter().try_for_each(|pod| evict(pod, true))?;
    }
    let mut any = false;
    for pod in guarded.into_iter().chain(free) {
        match evict(pod, false) {
            Err(DrainError::Budget { .. }) if ignores_budgets => {}
            done => any |= done.map(|()| true)?,
        }
    }
    Ok(any)
}

impl Drain<'_> {
    /// Runs it. `progress` hears what it waits for, once each.
    pub fn run(&self, clock: &dyn Clock, progress: &mut dyn FnMut(&str)) -> Result<(), DrainError> {
        let (end, mut told, mut first) = (clock.now() + self.limit, String::new(), None);
        while (self.is_wanted)() {
            let is_late = end <= clock.now();
            let waits = match self.round(&mut first) {
                Ok(None) => return Ok(()),
                // All are evicted. One that takes longer to end than this ends with its board.
                Ok(Some(_)) if is_late => return Ok(()),
                Err(error) if is_late => return Err(error),
                Ok(Some(pod)) => format!("{pod} is ending"),
                Err(error) => error.to_string(),
            };
            if waits != told {
                progress(&waits);
                told = waits;
            }
            std::thread::sleep(Timings::of_process().pause(PAUSE));
        }
        Err(DrainError::Ended)
    }

    /// Returns a pod that is still to be waited for. Only those of the `first` round count: one
    /// that tolerates the cordon may come back.
    fn round(&self, first: &mut Option<Vec<Pod>>) -> Result<Option<String>, DrainError> {
        let list = |more: &[&str]| -> io::Result<Json> {
            let said = self.kubectl.run(&[&["get"], more, &["-A", "-o=json", TIMEOUT]].concat())?;
            Ok(serde_json::from_str(&said)?)
        };
        let here = format!("--field-selector=spec.nodeName={}", self.node);
        let mut pods = to_move(&list(&["pods", &here])?, &list(&["poddisruptionbudgets"])?);
        let first = first.get_or_insert_with(|| pods.clone());
        pods.retain(|pod| first.iter().any(|known| known.uid == pod.uid));
        let any_went =
            evict_all(&pods, self.ignores_budgets, &mut |pod, asks| self.evict(pod, asks))?;
        let ending = pods.iter().find(|pod| pod.is_deleted).or(pods.first().filter(|_| any_went));
        // A kubelet that is down ends no pod.
        let ending = ending.filter(|_| any_went || self.kubectl.is_ready(self.node));
        Ok(ending.map(|pod| format!("{}/{}", pod.namespace, pod.name)))
    }

    fn evict(&self, pod: &Pod, only_asks: bool) -> Result<(), DrainError> {
        let Pod { namespace, name, budget, .. } = pod;
        let query = if only_asks { "?dryRun=All" } else { "" };
        let path = format!("--raw=/api/v1/namespaces/{namespace}/pods/{name}/eviction{query}");
        let eviction =
            json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
        match self.kubectl.run_with(&["create", &path, "-f=-", TIMEOUT], &eviction.to_string()) {
            Err(error)
                if error
                    .to_string()
                    .to_lowercase()
                    .replace(' ', "")
                    .contains("disruptionbudget") =>
            {
                let budget = budget.clone().unwrap_or_default();
                Err(DrainError::Budget { pod: format!("{namespace}/{name}"), budget })
            }
            Err(error) if !error.to_string().contains("(NotFound)") => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `web-1` and `web-2` have one budget, `volume` another, `app` none.
    fn pods() -> Vec<Pod> {
        let pod = |name: &str, kind: &str| {
            let owners = json!([{ "kind": kind, "controller": !kind.is_empty() }]);
            let labels = json!({ "app": name.trim_end_matches(['-', '1', '2']) });
            json!({ "metadata": { "namespace": "a", "name": name, "labels": labels, "ownerReferences": owners } })
        };
        let budget = |namespace, name, selector| json!({ "metadata": { "namespace": namespace, "name": name }, "spec": { "selector": selector } });
        let budgets = [
            budget("b", "elsewhere", json!({})),
            budget("a", "of-nothing", Json::Null),
            budget("a", "web", json!({ "matchLabels": { "app": "web" } })),
            budget(
                "a",
                "volume",
                json!({ "matchExpressions": [{ "key": "app", "operator": "In", "values": ["volume"] }] }),
            ),
        ];
        let pods = [
            ("app", "Job"),
            ("bare", ""),
            ("agent", "DaemonSet"),
            ("web-1", "ReplicaSet"),
            ("web-2", "ReplicaSet"),
            ("volume", "StatefulSet"),
        ];
        to_move(
            &json!({ "items": pods.map(|(name, kind)| pod(name, kind)) }),
            &json!({ "items": budgets }),
        )
    }

    #[test]
    fn no_app_goes_down_while_a_budget_refuses() {
        for (web, volume, ignores_budgets, expected) in [
            (2, 1, false, "web-1 web-2 volume app"),
            (2, 0, false, "the budget volume does not let a/volume go"),
            (1, 1, false, "web-1 the budget web does not let a/web-2 go"),
            (1, 0, true, "web-1 app"),
        ] {
            let (mut allowed, mut done) = ([web, volume], Vec::new());
            let ended = evict_all(&pods(), ignores_budgets, &mut |pod, only_asks| {
                if let Some(budget) = pod.budget.clone() {
                    let left = &mut allowed[usize::from(budget == "volume")];
                    if *left == 0 {
                        return Err(DrainError::Budget { pod: format!("a/{}", pod.name), budget });
                    }
                    *left -= i32::from(!only_asks);
                }
                done.extend((!only_asks).then(|| pod.name.clone()));
                Ok(())
            });
            done.extend(ended.err().map(|error| error.to_string()));
            assert_eq!(done.join(" "), expected);
        }
    }
}
