//! `undelete` beside the objects of K3s' Helm controller, Flux, Helm and Kubernetes' own
//! controllers. The event `helm-chart-deleted` has K3s' real controller.

use serde_json::{Value as Json, json};

use super::api_server::{ApiServer, ApiState};
use super::records::{
    RELEASE, Stored, chart, create, create_and_delete, created, deployment, release_in,
    release_secret, secret, started, stored, without_namespace,
};
use super::{PASSWORD, assert_exits, object, printed_commands, run_printed, undelete};
use crate::support::machine::{Machine, until};

const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";
const CHART: &str = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts/shop";

fn in_kube_system(resource: &str, mut object: Json) -> Stored {
    object["metadata"]["namespace"] = "kube-system".into();
    stored(resource, object)
}

/// Returns the HelmChart of the shop, with the Secret that its controller has made.
fn helm_chart() -> Vec<Stored> {
    let mut chart = object("helm.cattle.io/v1", "HelmChart", "shop");
    chart["metadata"]["finalizers"] = json!(["wrangler.cattle.io/on-helm-chart-remove", "a.b/own"]);
    chart["spec"] = json!({ "chart": "shop", "targetNamespace": "shop" });
    let mut values = secret("chart-values-shop", PASSWORD);
    values["metadata"]["annotations"] =
        json!({ "objectset.rio.cattle.io/owner-gvk": "helm.cattle.io/v1, Kind=HelmChart" });
    vec![in_kube_system("helm.cattle.io/helmcharts", chart), in_kube_system("secrets", values)]
}

/// Returns the resource and the patch of each `kubectl patch` in an output.
fn printed_patches(output: &str) -> Vec<(String, Json)> {
    let commands = output.split('`').filter_map(|text| text.strip_prefix("kubectl patch "));
    let parse = |command: &str| {
        let resource = command.split(['.', ' ']).next().unwrap().to_owned();
        (resource, serde_json::from_str(command.split('\'').nth(1).unwrap()).unwrap())
    };
    commands.map(parse).collect()
}

fn listing(machine: &Machine) -> String {
    let (status, output) = undelete(machine, &[]);
    assert_eq!(status, 0, "{output}");
    output
}

fn serve(api: &ApiServer, path: &str, object: Json) {
    api.state().objects.insert(path.to_owned(), object);
}

#[test]
fn helm_chart_comes_back_paused_and_the_command_that_hands_it_back_forbids_a_reinstall() {
    let (machine, api) = started();
    let config = object("helm.cattle.io/v1", "HelmChartConfig", "shop");
    let config = vec![in_kube_system("helm.cattle.io/helmchartconfigs", config)];
    create_and_delete(&machine, &[chart(PASSWORD), helm_chart(), config].concat());

    // The second run stands for one after an interruption just before the end.
    for _ in 0..2 {
        let (status, output) = undelete(&machine, &["shop", "--yes"]);

        assert!(status == 0 && output.contains("`version`"), "{output}");
        let abort = json!({ "spec": { "failurePolicy": "abort" } });
        let mut resume = abort.clone();
        resume["metadata"] = json!({ "annotations": { UNMANAGED: null } });
        let expected = [("helmchartconfigs".to_owned(), abort), ("helmcharts".to_owned(), resume)];
        assert_eq!(printed_patches(&output), expected);
    }
    let mut live = api.state().objects[CHART].clone();
    assert_eq!(live["metadata"]["annotations"], json!({ UNMANAGED: "true" }));
    assert_eq!(live["metadata"]["finalizers"], json!(["a.b/own"]));

    live["metadata"]["annotations"] = json!({});
    live["spec"]["failurePolicy"] = "abort".into();
    serve(&api, CHART, live);
    let (status, output) = undelete(&machine, &["shop", "--yes"]);
    assert!(status == 0 && !output.contains("kubectl"), "{output}");
}

#[test]
fn fix_for_a_helm_chart_with_other_values_pauses_it_before_its_deletion() {
    let (machine, api) = started();
    create_and_delete(&machine, &[chart(PASSWORD), helm_chart()].concat());
    let mut other = helm_chart().remove(0).1;
    other["metadata"]["uid"] = "applied-again".into();
    other["spec"]["version"] = "2.0.0".into();
    serve(&api, CHART, other);

    let (status, output) = undelete(&machine, &["shop", "--yes"]);

    assert_eq!(status, 1, "{output}");
    let metadata = json!({ "annotations": { UNMANAGED: "true" }, "finalizers": ["a.b/own"] });
    let pause = json!({ "metadata": metadata });
    assert_eq!(printed_patches(&output), [("helmcharts".to_owned(), pause)]);
    let commands = printed_commands(&output);
    let (_, deletion) = commands[0].split_once(" && ").unwrap();
    assert_eq!(deletion, "kubectl delete helmcharts.helm.cattle.io shop --namespace kube-system");

    api.state().objects.remove(CHART);
    assert_eq!(run_printed(&machine, &commands[1]).0, 0);
    assert!(api.state().objects[CHART]["spec"]["version"].is_null());
}

#[test]
fn values_of_an_existing_helm_chart_come_back_only_while_it_is_paused() {
    let (machine, api) = started();
    create_and_delete(&machine, &[in_kube_system("secrets", secret("values", PASSWORD))]);
    let mut config = object("helm.cattle.io/v1", "HelmChartConfig", "shop");
    config["metadata"]["namespace"] = "kube-system".into();
    config["spec"] = json!({ "valuesSecrets": [{ "name": "values" }] });
    serve(&api, &CHART.replace("helmcharts", "helmchartconfigs"), config);
    let mut live = helm_chart().remove(0).1;
    serve(&api, CHART, live.clone());

    let (status, output) = undelete(&machine, &["kube-system", "--yes"]);
    assert_eq!((status, api.state().writes.len()), (1, 0), "{output}");

    let (_, pause) = printed_patches(&output).remove(0);
    live["metadata"]["annotations"] = pause["metadata"]["annotations"].clone();
    serve(&api, CHART, live);
    let (status, output) = run_printed(&machine, &printed_commands(&output)[1]);

    assert_eq!((status, printed_patches(&output).len()), (0, 2), "{output}");
    assert_eq!(created(&api), ["values"]);
}

#[test]
fn forget_names_the_claim_that_has_stayed_and_needs_the_secrets() {
    let (machine, _api) = started();
    let claim = object("v1", "PersistentVolumeClaim", "ledger");
    create(&machine, &[stored("persistentvolumeclaims", claim)]);
    let mut objects = chart(PASSWORD);
    let volumes = json!([{ "persistentVolumeClaim": { "claimName": "ledger" } }]);
    objects[0].1["spec"]["template"]["spec"]["volumes"] = volumes;
    create_and_delete(&machine, &objects);

    assert_exits(&machine, &["shop", "--forget", "--delete-copies", "--dry-run"], 0, &["ledger"]);
}

#[test]
fn helm_release_of_flux_comes_back_suspended() {
    let (machine, api) = started();
    let mut release = object("helm.toolkit.fluxcd.io/v2", "HelmRelease", "shop");
    release["spec"] = json!({ "interval": "5m" });
    let release = vec![stored("helm.toolkit.fluxcd.io/helmreleases", release)];
    create_and_delete(&machine, &[chart(PASSWORD), release].concat());

    let (status, output) = undelete(&machine, &["shop", "--yes"]);

    assert_eq!(status, 0, "{output}");
    let path = "/apis/helm.toolkit.fluxcd.io/v2/namespaces/shop/helmreleases/shop";
    assert_eq!(api.state().objects[path]["spec"], json!({ "interval": "5m", "suspend": true }));
    let resume = json!({ "spec": { "suspend": null } });
    assert_eq!(printed_patches(&output), [("helmreleases".to_owned(), resume)]);
}

#[test]
fn helm_chart_comes_back_only_with_its_app() {
    let (machine, api) = started();
    create(&machine, &helm_chart()[..1]);
    let intended = [in_kube_system("deployments", deployment("metrics", "none"))];
    // The second deletion of a name begins a new deletion, which the chart then joins.
    let values = [in_kube_system("secrets", secret("chart-values-shop", PASSWORD))];
    create_and_delete(&machine, &[&intended[..], &values].concat());
    create_and_delete(&machine, &[chart(PASSWORD), values.to_vec()].concat());
    create_and_delete(&machine, &helm_chart());

    let listed = listing(&machine);
    assert!(listed.contains("deployments/metrics") && !listed.contains("helmcharts"), "{listed}");
    let (status, output) = undelete(&machine, &["kube-system", "--yes"]);
    assert_eq!((status, api.state().writes.len()), (1, 0), "{output}");

    assert_eq!(run_printed(&machine, &printed_commands(&output)[0]).0, 0);
    assert_eq!(created(&api), ["reader", "db", RELEASE, "web", "shop"]);
    assert_exits(&machine, &["kube-system", "--yes"], 1, &["undelete shop"]);
    assert_eq!(created(&api), [""; 0]);
}

#[test]
fn secret_that_was_deleted_beside_a_helm_chart_is_listed_and_comes_back_without_it() {
    let (machine, api) = started();
    let own = vec![in_kube_system("secrets", secret("registry", PASSWORD))];
    create_and_delete(&machine, &[chart(PASSWORD), helm_chart(), own].concat());

    assert!(listing(&machine).contains("undelete kube-system"));
    assert_exits(&machine, &["kube-system", "--yes"], 0, &["HelmChart: shop", "undelete shop"]);
    assert_eq!(created(&api), ["registry"]);
}

#[test]
fn interrupted_upgrade_comes_back_deployed_after_a_superseded_revision() {
    let (machine, api) = started();
    let mut pending = release_secret("pending-upgrade");
    pending["metadata"]["name"] = "sh.helm.release.v1.shop.v2".into();
    let mut objects = chart(PASSWORD);
    objects[3] = stored("secrets", release_secret("deployed"));
    objects.push(stored("secrets", pending));
    create_and_delete(&machine, &objects);

    assert_exits(&machine, &["shop", "--yes"], 0, &[]);

    assert_eq!(release_in(&api, "sh.helm.release.v1.shop.v2")["info"]["status"], "deployed");
    let first = &api.state().objects[&format!("/api/v1/namespaces/shop/secrets/{RELEASE}")];
    assert_eq!(first["metadata"]["labels"]["status"], "superseded");
}

#[test]
fn claim_that_a_running_pod_keeps_is_named_instead_of_an_earlier_deletion() {
    let (machine, api) = started();
    create_and_delete(&machine, &chart(PASSWORD));

    let mut claim = object("v1", "PersistentVolumeClaim", "notes");
    claim["metadata"]["deletionTimestamp"] = "2027-01-01T00:00:00Z".into();
    claim["spec"] = json!({ "volumeName": "pv-notes" });
    serve(&api, "/api/v1/namespaces/shop/persistentvolumeclaims/notes", claim);
    let mut volume = without_namespace(object("v1", "PersistentVolume", "pv-notes"));
    volume["metadata"]["annotations"] = json!({ "pv.kubernetes.io/provisioned-by": "a.b/c" });
    volume["spec"] = json!({ "persistentVolumeReclaimPolicy": "Delete" });
    serve(&api, "/api/v1/persistentvolumes/pv-notes", volume);
    for (name, claim) in [("todo-1", "notes"), ("other-1", "other")] {
        let mut pod = object("v1", "Pod", name);
        pod["spec"] = json!({ "volumes": [{ "persistentVolumeClaim": { "claimName": claim } }] });
        serve(&api, &format!("/api/v1/namespaces/shop/pods/{name}"), pod);
    }

    let (status, output) = undelete(&machine, &["shop", "--yes"]);

    assert_eq!((status, api.state().writes.len()), (1, 0), "{output}");
    let commands = printed_commands(&output);
    assert!(commands[0].starts_with("kubectl patch pv pv-notes"), "{output}");
    assert_eq!(commands[1], "kubectl delete pod todo-1 --namespace shop");

    let listed = listing(&machine);
    let earlier = listed.lines().find(|line| line.contains("--deletion")).unwrap();
    assert_eq!(run_printed(&machine, earlier.trim()).0, 0);
}

#[test]
fn claim_that_comes_back_alone_waits_for_the_pod_that_uses_it() {
    let (machine, api) = started();
    let claim = object("v1", "PersistentVolumeClaim", "notes");
    create_and_delete(&machine, &[stored("persistentvolumeclaims", claim)]);
    let path = "/api/v1/namespaces/shop/pods/todo-1";
    let mut pod = object("v1", "Pod", "todo-1");
    pod["spec"] = json!({ "volumes": [{ "persistentVolumeClaim": { "claimName": "notes" } }] });
    pod["status"] = json!({ "phase": "Pending" });
    serve(&api, path, pod.clone());

    std::thread::scope(|scope| {
        let command = scope.spawn(|| undelete(&machine, &["shop", "--yes"]));
        until("the command has looked at the pod again", || api.state().pod_lists > 2);
        pod["status"] =
            json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] });
        serve(&api, path, pod);

        let (status, output) = command.join().unwrap();
        assert_eq!(status, 0, "{output}");
    });
}

#[test]
fn listing_omits_a_deletion_once_it_is_undone_and_not_before() {
    let (machine, api) = started();
    let objects = chart(PASSWORD);
    // This one never returns to the datastore, like the endpoint that 0.12.0 has recorded for a pod.
    let of_add_on = [stored("lab.invalid/accounts", object("lab.invalid/v1", "Account", "once"))];
    create_and_delete(&machine, &[&of_add_on[..], &objects].concat());
    let listed_deletions = || listing(&machine).matches("undelete shop --deletion").count();

    *api.state() = ApiState { fails_after: Some(1), ..ApiState::default() };
    assert_exits(&machine, &["shop", "--yes"], 1, &[]);
    assert_eq!(listed_deletions(), 1);

    api.state().fails_after = None;
    assert_exits(&machine, &["shop", "--yes"], 0, &[]);
    // The stand-in does not write to the datastore, as the API server would.
    create(&machine, &objects);
    assert_eq!(listed_deletions(), 0);

    create_and_delete(&machine, &objects);
    assert_eq!(listed_deletions(), 1);
}
