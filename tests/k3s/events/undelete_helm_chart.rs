//! Four apps that K3s' Helm controller has installed lose their HelmCharts, and `undelete` brings
//! them back. The controller and its Jobs are real.

use std::time::Duration;
use std::{fs, thread};

use serde_json::json;

use super::volumes::VOLUMES;
use crate::apps;
use crate::home::until;
use crate::scene::Scene;
use crate::system::layout::root;

const CHARTS: &str = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts";
const JOBS: &str = "/apis/batch/v1/namespaces/kube-system/jobs";

/// The apps, each with a namespace and a HelmChart of its name. The owner names the wrong namespace
/// for the first, and has changed the images of the next two by hand. The owner hands the third
/// back without correcting its values.
const MISNAMED: &str = "notes-misnamed";
const CHANGED: &str = "notes-changed";
const CONFLICTING: &str = "notes-conflicting";
const APPS: [&str; 4] = [MISNAMED, CHANGED, CONFLICTING, "notes-unchanged"];

const APP_BOARD: usize = 1;
const NEW_IMAGE: &str = "lab.invalid/app:2";

/// The time for which an app has to stay as it was. The controller would act within seconds.
const OBSERVED_FOR: Duration = Duration::from_mins(5);

/// What must neither change nor get lost.
#[derive(Debug, PartialEq, Eq)]
struct Identity {
    image: String,
    password_and_note: String,
}

fn kubectl(scene: &Scene<'_>, namespace: &str, arguments: &str) -> String {
    scene.host(0).shell(&format!("kubectl --namespace {namespace} {arguments}"))
}

fn in_pod(scene: &Scene<'_>, app: &str, script: &str) -> String {
    kubectl(scene, app, "rollout status deploy/notes --timeout=5m");
    kubectl(scene, app, &format!("exec deploy/notes -- /bin/busybox sh -c '{script}'"))
}

fn identity(scene: &Scene<'_>, app: &str) -> Identity {
    Identity {
        image: kubectl(scene, app, "get deploy notes -o jsonpath={..image}"),
        password_and_note: in_pod(scene, app, "echo $PASSWORD; /bin/busybox cat /data/note"),
    }
}

fn greeting(scene: &Scene<'_>, app: &str) -> Option<String> {
    let deployment = scene.api.get(&format!("/apis/apps/v1/namespaces/{app}/deployments/notes"));
    let variable = &deployment["spec"]["template"]["spec"]["containers"][0]["env"][0];
    variable["value"].as_str().map(str::to_owned)
}

fn install(scene: &Scene<'_>) {
    let host = scene.host(0);
    for file in ["Chart.yaml", "values.yaml", "templates/app.yaml"] {
        let content = fs::read(root().join("tests/k3s/notes-chart").join(file)).unwrap();
        host.write(&format!("/root/notes/{file}"), content);
    }
    let archive = host.shell("tar -C /root -cz notes | base64 -w 0");

    for app in APPS {
        let spec =
            json!({ "chartContent": archive, "targetNamespace": app, "createNamespace": true });
        scene.api.apply(CHARTS, &apps::object("helm.cattle.io/v1", "HelmChart", app, &spec));
    }
    for app in APPS {
        until("the controller has installed the app", || greeting(scene, app).is_some());
        in_pod(scene, app, &format!("echo {app} >/data/note"));
    }
}

fn delete_chart(scene: &Scene<'_>, app: &str) {
    kubectl(scene, "kube-system", &format!("delete helmchart {app} --timeout=5m"));
    until("the volume is gone", || {
        scene.api.list(VOLUMES).iter().all(|it| it["spec"]["claimRef"]["namespace"] != app)
    });
}

/// Returns the first command in an output that begins with these words.
fn printed(output: &str, start: &str) -> String {
    let command = output.split('`').find(|text| text.starts_with(start));
    command.unwrap_or_else(|| panic!("{output}")).to_owned()
}

/// Deletes the HelmChart of an app, and brings both back. Returns the command that hands it back.
fn delete_and_undelete(scene: &Scene<'_>, app: &str) -> String {
    delete_chart(scene, app);

    let mut command = format!("k3s-server undelete {app}");
    if app == MISNAMED {
        assert!(!scene.run(&["undelete"]).contains(&format!("helmcharts/{app}")));
        let (status, refusal) = scene.command(&["undelete", "kube-system", "--yes"]);
        assert_eq!(status, 1, "{refusal}");
        assert!(scene.api.get(&format!("{CHARTS}/{app}")).is_null());
        command = printed(&refusal, &command);
    }

    let output = scene.host(0).shell(&format!("{command} --yes"));
    print!("{output}");
    printed(&output, "kubectl patch helmcharts")
}

/// Waits until the Job of an app has failed twice. Its second attempt is the one that would
/// reinstall the app.
fn wait_for_second_failure(scene: &Scene<'_>, app: &str) {
    let pods = format!("get pods -l job-name=helm-install-{app} -o jsonpath={{..restartCount}}");
    until("the upgrade has failed twice", || {
        let counts = kubectl(scene, "kube-system", &pods);
        counts.split_whitespace().any(|count| count.parse::<u32>().is_ok_and(|count| count >= 2))
    });
}

fn set_value(scene: &Scene<'_>, app: &str, key: &str, value: &str) {
    let patch = json!({ "spec": { "set": { key: value } } });
    scene.api.must("PATCH", &format!("{CHARTS}/{app}"), &patch);
}

pub fn deleted_helm_charts(scene: &mut Scene<'_>) {
    scene.run(&["volume", "enable"]);
    install(scene);
    scene
        .host(APP_BOARD)
        .shell(&format!("k3s ctr images tag --force lab.invalid/app:1 {NEW_IMAGE}"));
    for app in [CHANGED, CONFLICTING] {
        kubectl(scene, app, &format!("set image deploy/notes web={NEW_IMAGE}"));
    }
    let expected = APPS.map(|app| identity(scene, app));
    scene.run(&["volume", "backup"]);

    let handovers = APPS.map(|app| delete_and_undelete(scene, app));
    thread::sleep(OBSERVED_FOR);

    assert_eq!(APPS.map(|app| identity(scene, app)), expected);
    for app in APPS {
        assert!(scene.api.get(&format!("{JOBS}/helm-install-{app}")).is_null(), "{app}");
    }

    set_value(scene, CHANGED, "image", NEW_IMAGE);
    for (app, handover) in APPS.into_iter().zip(handovers) {
        scene.host(0).shell(&handover);
        if app == CONFLICTING {
            wait_for_second_failure(scene, app);
            continue;
        }
        until("the controller has upgraded the release", || {
            scene.api.get(&format!("{JOBS}/helm-install-{app}"))["status"]["succeeded"] == 1
        });
        set_value(scene, app, "greeting", "later");
        until("the new value is applied", || greeting(scene, app).as_deref() == Some("later"));
    }
    assert_eq!(APPS.map(|app| identity(scene, app)), expected);

    for app in APPS {
        delete_chart(scene, app);
        kubectl(scene, app, &format!("delete namespace {app}"));
        scene.run(&["undelete", app, "--forget", "--delete-copies", "--yes"]);
        until("the app has no copy", || !scene.run(&["volume", "list"]).contains(app));
    }
    scene.run(&["volume", "disable"]);
}
