//! Drains `pi-2` of a cluster of two nodes against a fake Eviction API.

use std::collections::BTreeMap;
use std::convert::Infallible;

use serde_json::json;

use super::*;

/// Builds a pod from `NAME:CONTROLLER[:CLAIM...]`. Its label `app` is the name without its digits.
fn pod(description: &str) -> Json {
    let parts: Vec<_> = description.split(':').collect();
    let claim = |name| json!({ "persistentVolumeClaim": { "claimName": name } });
    json!({
        "metadata": {
            "namespace": "a",
            "name": parts[0],
            "labels": { "app": parts[0].trim_end_matches(char::is_numeric) },
            "ownerReferences": [{ "kind": parts[1], "controller": !parts[1].is_empty() }],
        },
        "spec": { "volumes": parts[2..].iter().map(claim).collect::<Vec<_>>() },
        "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
    })
}

fn on_host(name: &str) -> Json {
    let rule = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [name] });
    json!({ "nodeSelectorTerms": [{ "matchExpressions": [rule] }] })
}

/// Builds the cluster. Each budget selects the app of its name and allows so many disruptions.
fn cluster(pods: &[Json], budgets: &[(&str, u64)]) -> DrainInputs {
    let budget = |(name, allowed): &(&str, u64)| {
        json!({
            "metadata": { "namespace": "a", "name": name },
            "spec": { "selector": { "matchLabels": { "app": name } } },
            "status": { "disruptionsAllowed": allowed },
        })
    };
    let node = |name: &str| {
        let labels = json!({ "kubernetes.io/hostname": name, "number": name["pi-".len()..] });
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        json!({ "metadata": { "name": name, "labels": labels }, "status": status })
    };
    let volume = |claim: &str, mut spec: Json| {
        spec["claimRef"] = json!({ "namespace": "a", "name": claim });
        json!({ "spec": spec, "status": { "phase": "Bound" } })
    };
    let volumes = [
        volume("local", json!({ "nodeAffinity": { "required": on_host("pi-2") } })),
        volume("longhorn", json!({ "csi": {} })),
        volume("nfs", json!({ "nfs": {} })),
    ];
    DrainInputs {
        pods: json!({ "items": pods }),
        budgets: json!({ "items": budgets.iter().map(budget).collect::<Vec<_>>() }),
        nodes: json!({ "items": [node("pi-1"), node("pi-2")] }),
        volumes: json!({ "items": volumes }),
    }
}

/// Counts budgets down. Like Longhorn, it lifts the budget `storage` once `db` has been evicted.
struct FakeApi {
    allowed: BTreeMap<String, u64>,
    evicted: Vec<String>,
}

impl Evictor for FakeApi {
    type Error = Infallible;

    fn evict(&mut self, pod: &PlannedPod, is_dry_run: bool) -> Result<bool, Infallible> {
        if self.evicted.iter().any(|name| name == "db") {
            self.allowed.remove("storage");
        }
        match pod.budget.as_ref().and_then(|budget| self.allowed.get_mut(&budget.name)) {
            Some(0) => return Ok(false),
            Some(allowed) => *allowed -= u64::from(!is_dry_run),
            None => {}
        }
        self.evicted.extend((!is_dry_run).then(|| pod.name.clone()));
        Ok(true)
    }
}

/// Runs two passes. Returns the evicted pods in order, then `!` and the pod that blocks the drain.
fn drain(pods: &str, budgets: &[(&str, u64)], ignores_budgets: bool) -> String {
    let state = cluster(&pods.split(' ').map(pod).collect::<Vec<_>>(), budgets);
    let allowed = budgets.iter().map(|(name, allowed)| ((*name).to_owned(), *allowed)).collect();
    let (mut api, mut pods) = (FakeApi { allowed, evicted: Vec::new() }, plan("pi-2", &state));
    let Ok(_) = evict_allowed(&pods, ignores_budgets, &mut api);
    pods.retain(|pod| !api.evicted.contains(&pod.name));
    let Ok(pass) = evict_allowed(&pods, ignores_budgets, &mut api);
    api.evicted.extend(pass.blocked.map(|pod| format!("!{}", pod.name)));
    api.evicted.join(" ")
}

#[test]
fn no_app_is_evicted_while_an_application_budget_refuses() {
    let pods = "job:Job bare: agent:DaemonSet web1:ReplicaSet web2:ReplicaSet db:StatefulSet";
    for (budgets, ignores_budgets, expected) in [
        (&[("web", 2), ("db", 1)][..], false, "web1 web2 db job"),
        (&[("web", 2), ("db", 0)], false, "!db"),
        (&[("web", 1), ("db", 1)], false, "web1 !web2"),
        (&[("web", 1), ("db", 0)], true, "web1 job"),
    ] {
        assert_eq!(drain(pods, budgets, ignores_budgets), expected, "{budgets:?}");
    }
}

#[test]
fn operator_budgets_are_awaited_after_the_apps_have_been_evicted() {
    for (pods, budgets, expected) in [
        ("storage:Manager db:StatefulSet", &[("storage", 0)][..], "db storage"),
        // The operator does not lift its budget: the node has the last replica of a volume.
        ("storage:Manager web:ReplicaSet", &[("storage", 0)], "web !storage"),
        ("storage:Manager db:StatefulSet", &[("storage", 0), ("db", 0)], "!db"),
        // The volume belongs to the pod of another operator.
        ("storage:Manager db:Cluster", &[("storage", 0), ("db", 1)], "db storage"),
        // A pinned pod has to leave if it keeps a CSI volume attached.
        ("storage:Manager db:StatefulSet:local:longhorn", &[("storage", 0)], "db storage"),
        ("primary:Cluster:local web:ReplicaSet", &[("primary", 0)], "web !primary"),
    ] {
        assert_eq!(drain(pods, budgets, false), expected, "{pods}");
    }
}

#[test]
fn budget_of_a_staying_pod_blocks_the_drain_unless_budgets_are_ignored() {
    for (pods, budget, ignores_budgets, expected) in [
        ("bare: web:ReplicaSet", ("bare", 0), false, "!bare"),
        ("bare: web:ReplicaSet", ("bare", 0), true, "web"),
        ("bare: web:ReplicaSet", ("bare", 1), false, "web"),
        ("bare1: bare2:", ("bare", 1), false, "!bare1"),
        ("bare1: bare2:", ("bare", 2), false, ""),
        ("web1: web2:ReplicaSet", ("web", 1), false, "web2 !web1"),
        ("agent:DaemonSet", ("agent", 0), false, "!agent"),
        ("db:StatefulSet:local", ("db", 0), false, "!db"),
    ] {
        assert_eq!(drain(pods, &[budget], ignores_budgets), expected, "{pods} {budget:?}");
    }
}

#[test]
fn pod_stays_if_no_other_node_can_run_it() {
    let affinity = |required| json!({ "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": required } });
    let term = |kind: &str, key, operator, value| {
        let rule = json!({ "key": key, "operator": operator, "values": [value] });
        affinity(json!({ "nodeSelectorTerms": [{ kind: [rule] }] }))
    };
    for (description, field, value, expected) in [
        ("app:ReplicaSet", "affinity", Json::Null, false),
        ("app:ReplicaSet:nfs", "affinity", Json::Null, false),
        ("app:ReplicaSet:local", "affinity", Json::Null, true),
        ("app:ReplicaSet:local:longhorn", "affinity", Json::Null, true),
        ("app:ReplicaSet", "nodeSelector", json!({ "number": "2" }), true),
        ("app:ReplicaSet", "affinity", affinity(on_host("pi-2")), true),
        ("app:ReplicaSet", "affinity", term("matchExpressions", "number", "Gt", "1"), true),
        ("app:ReplicaSet", "affinity", term("matchExpressions", "number", "Lt", "3"), false),
        ("app:ReplicaSet", "affinity", term("matchFields", "metadata.name", "In", "pi-2"), true),
    ] {
        let mut pod = pod(description);
        pod["spec"][field] = value;
        let mut state = cluster(std::slice::from_ref(&pod), &[]);
        assert_eq!(plan("pi-2", &state)[0].stays, expected, "{pod}");
        state.nodes = Json::Null;
        assert!(!plan("pi-2", &state)[0].stays, "the node is removed: {pod}");
    }
}

#[test]
fn drain_and_failover_agree_on_whether_another_node_can_run_a_pod() {
    let taint = |effect| json!({ "taints": [{ "key": "gpu", "effect": effect }] });
    let tolerating = |key| json!({ "tolerations": [{ "key": key, "operator": "Exists" }] });
    let requiring = |rules: Json| {
        let required = json!({ "nodeSelectorTerms": [{ "matchExpressions": rules }] });
        json!({ "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": required } } })
    };
    let rule =
        |key, operator| requiring(json!([{ "key": key, "operator": operator, "values": ["0"] }]));
    let (plain, cordoned) = (json!({}), json!({ "unschedulable": true }));
    for (node_spec, ready, pod_spec, can_run) in [
        (&plain, "True", plain.clone(), true),
        (&plain, "Unknown", plain.clone(), false),
        (&cordoned, "True", plain.clone(), false),
        (&cordoned, "True", tolerating("node.kubernetes.io/unschedulable"), true),
        (&taint("NoSchedule"), "True", plain.clone(), false),
        (&taint("NoSchedule"), "True", tolerating("gpu"), true),
        (&taint("PreferNoSchedule"), "True", plain.clone(), true),
        (&plain, "True", rule("number", "Gt"), true),
        (&plain, "True", rule("number", "Lt"), false),
        (&plain, "True", rule("absent", "DoesNotExist"), true),
        (&plain, "True", rule("absent", "Resembles"), false),
        (&plain, "True", requiring(json!([])), false),
    ] {
        let mut pod = pod("app:ReplicaSet");
        pod["spec"] = pod_spec;
        let mut state = cluster(std::slice::from_ref(&pod), &[]);
        let other = &mut state.nodes["items"][0];
        other["spec"] = node_spec.clone();
        other["status"]["conditions"][0]["status"] = ready.into();
        let takes = json::node(other).takes(&json::pod_spec(&pod["spec"]));
        let is_evicted = !plan("pi-2", &state)[0].stays;
        assert_eq!([takes, is_evicted], [can_run; 2], "{node_spec} {ready} {pod}");
    }
}

#[test]
fn old_primary_that_has_left_its_budget_is_evicted_and_so_awaited() {
    let primary = json!({ "matchLabels": { "app": "pg", "role": "primary" } });
    let unrelated = json!({ "matchLabels": { "app": "other" } });
    for (description, role, selector, owner, stays) in [
        ("pg1:Cluster:local", "primary", &primary, "pg", true),
        ("pg1:Cluster:local", "unhealthy", &primary, "other", false),
        ("pg1:Cluster:local", "unhealthy", &unrelated, "pg", false),
        // A single instance with `enablePDB: false`, beside the budget of another app.
        ("pg1:Cluster:local", "primary", &unrelated, "other", true),
        ("pg1:StatefulSet:local", "unhealthy", &primary, "other", true),
    ] {
        let mut pod = pod(description);
        pod["metadata"]["labels"]["role"] = role.into();
        pod["metadata"]["ownerReferences"][0]["uid"] = "pg".into();
        let mut state = cluster(&[pod], &[("pg", 0)]);
        let budget = &mut state.budgets["items"][0];
        budget["spec"]["selector"] = selector.clone();
        budget["metadata"]["ownerReferences"] = json!([{ "uid": owner, "controller": true }]);
        assert_eq!(plan("pi-2", &state)[0].stays, stays, "{description} {role} {selector}");
    }
}

#[test]
fn pinned_pods_that_share_a_budget_are_evicted_one_at_a_time() {
    let pods = "osd1:ReplicaSet:local osd2:ReplicaSet:local";
    for (allowed, expected) in [(0, "!osd1"), (1, "osd1 !osd2"), (2, "")] {
        assert_eq!(drain(pods, &[("osd", allowed)], false), expected);
    }
    // Rook lifts the budget once the first OSD is down, and the second then stays.
    assert_eq!(drain("osd2:ReplicaSet:local web:ReplicaSet", &[], false), "web");
}

#[test]
fn budget_applies_by_namespace_and_selector_unless_it_cannot_be_evaluated_for_a_daemon_set() {
    let rule = json!({ "key": "app", "operator": "In", "values": ["app"] });
    for (description, namespace, selector, reason, expected) in [
        ("app:Job", "a", json!({}), "", true),
        ("app:Job", "b", json!({}), "", false),
        ("app:Job", "a", Json::Null, "", false),
        ("app:Job", "a", json!({ "matchExpressions": [rule] }), "", true),
        ("app:", "a", json!({}), "SyncFailed", true),
        ("app:DaemonSet", "a", json!({}), "SyncFailed", false),
    ] {
        let budget = json!({
            "metadata": { "namespace": namespace },
            "spec": { "selector": selector },
            "status": { "conditions": [{ "reason": reason }] },
        });
        let found = budget_of(&pod(description), &json!({ "items": [budget] }));
        assert_eq!(found.is_some(), expected, "{description} {budget}");
    }
}
