//! Keeps K3s' Helm controller and Flux from acting on an app that comes back, and words how the
//! owner hands it back to them. Every function is pure.
//!
//! Both controllers upgrade the release of a new object at once. That upgrade may take a newer
//! chart, and it undoes or conflicts with every change by hand. After a failed upgrade, K3s
//! uninstalls the app with its claims.

use k3s_server_base::fix_steps::{self, quoted};
use k3s_server_base::wrap::hanging;
use k3s_server_k3s::objects::json::{items, text};
use k3s_server_k3s::objects::manifest::Manifest;
use serde_json::{Value as Json, json};

/// The annotation with which K3s' Helm controller ignores a HelmChart, whatever its value.
const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";

/// The finalizer that the controller adds to a HelmChart, and never removes from one that it
/// ignores.
const FINALIZER: &str = "wrangler.cattle.io/on-helm-chart-remove";

/// A kind of object from which a controller installs and upgrades a Helm release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Installer {
    K3sChart,
    FluxRelease,
}

impl Installer {
    pub(crate) fn of(group_and_kind: (&str, &str)) -> Option<Self> {
        match group_and_kind {
            ("helm.cattle.io", "HelmChart") => Some(Self::K3sChart),
            ("helm.toolkit.fluxcd.io", "HelmRelease") => Some(Self::FluxRelease),
            _ => None,
        }
    }

    pub(crate) fn is_paused(self, object: &Json) -> bool {
        match self {
            Self::K3sChart => object["metadata"]["annotations"][UNMANAGED].is_string(),
            Self::FluxRelease => object["spec"]["suspend"] == true,
        }
    }

    /// Returns the command that pauses an existing object.
    pub(crate) fn pausing_command(self, object: &Json) -> String {
        let patch = match self {
            Self::K3sChart => {
                let mut finalizers = items(&object["metadata"]["finalizers"]).to_vec();
                finalizers.retain(|finalizer| finalizer != FINALIZER);
                let annotations = json!({ UNMANAGED: "true" });
                json!({ "metadata": { "annotations": annotations, "finalizers": finalizers } })
            }
            Self::FluxRelease => json!({ "spec": { "suspend": true } }),
        };
        patching(self.resource(), object, &patch)
    }

    /// Returns the command that deletes an existing object, and leaves its app installed.
    pub(crate) fn deleting_command(self, object: &Json) -> String {
        let pausing = self.pausing_command(object);
        format!("{pausing} && kubectl delete {}", target(self.resource(), object))
    }

    /// Returns the resource with its group, because Flux has `helmcharts` too.
    const fn resource(self) -> &'static str {
        match self {
            Self::K3sChart => "helmcharts.helm.cattle.io",
            Self::FluxRelease => "helmreleases.helm.toolkit.fluxcd.io",
        }
    }
}

/// Returns the `spec` of a HelmChart or a HelmRelease, without the fields that pausing it and
/// handing it back change.
pub(crate) fn owners_spec(object: &Json) -> Json {
    let mut spec = object["spec"].as_object().cloned().unwrap_or_default();
    spec.remove("failurePolicy");
    spec.remove("suspend");
    spec.into()
}

/// Returns the arguments of `kubectl` that name an object.
fn target(resource: &str, object: &Json) -> String {
    let name = quoted(&text(&object["metadata"]["name"]));
    let namespace = quoted(&text(&object["metadata"]["namespace"]));
    format!("{resource} {name} --namespace {namespace}")
}

fn patching(resource: &str, object: &Json, patch: &Json) -> String {
    let patch = quoted(&patch.to_string());
    format!("kubectl patch {} --type merge --patch {patch}", target(resource, object))
}

/// Returns a HelmChart or a HelmRelease in the form that its controller ignores. Returns `None` for
/// any other object, and for one that is too malformed for the API server to accept.
pub(crate) fn paused(manifest: &Manifest) -> Option<Manifest> {
    let installer = Installer::of(manifest.object_type.group_and_kind())?;
    let mut object = manifest.json();

    match installer {
        Installer::K3sChart => {
            let mut annotations = manifest.metadata.annotations.clone();
            annotations.entry(UNMANAGED.to_owned()).or_insert_with(|| "true".to_owned());

            let metadata = object.get_mut("metadata")?.as_object_mut()?;
            metadata.insert("annotations".to_owned(), json!(annotations));
            if let Some(Json::Array(finalizers)) = metadata.get_mut("finalizers") {
                finalizers.retain(|finalizer| finalizer != FINALIZER);
            }
        }
        Installer::FluxRelease => {
            object.get_mut("spec")?.as_object_mut()?.insert("suspend".to_owned(), true.into());
        }
    }
    Manifest::of_json(&object)
}

/// A paused object in the cluster.
pub(crate) struct PausedObject {
    pub(crate) installer: Installer,
    pub(crate) object: Json,
    /// Whether a HelmChartConfig exists for it, whose `failurePolicy` overrides its own.
    pub(crate) has_config: bool,
}

impl PausedObject {
    /// Returns the paragraph that says how the owner hands the object back, and what that does.
    /// `undeleted` is the namespace that the command has brought back.
    pub(crate) fn explain(&self, undeleted: &str) -> String {
        let mut steps = Vec::new();
        let app_namespace = text(&self.object["spec"]["targetNamespace"]);
        if !app_namespace.is_empty() && app_namespace != undeleted {
            steps.push(format!(
                "if its app was deleted too, bring that back, or it is installed anew: \
                 `k3s-server undelete {}`",
                quoted(&app_namespace)
            ));
        }
        steps.push(
            "put every change by hand, such as that of `kubectl set image`, into its values".into(),
        );

        let (controller, kind) = match self.installer {
            Installer::K3sChart => {
                steps.extend(self.steps_for_k3s());
                ("K3s", "HelmChart")
            }
            Installer::FluxRelease => {
                let patch = json!({ "spec": { "suspend": null } });
                let command = patching(self.installer.resource(), &self.object, &patch);
                steps.push(format!("let Flux upgrade the release: `{command}`"));
                ("Flux", "HelmRelease")
            }
        };

        let summary = format!(
            "The {kind} {}/{} is paused: {controller} ignores its changes, and its deletion leaves \
             the app installed. To hand it back to {controller}:",
            self.metadata("namespace"),
            self.metadata("name"),
        );
        let steps = fix_steps::wrapped("  ", &fix_steps::numbered(steps));
        format!("{}\n{steps}", hanging("", &summary))
    }

    fn steps_for_k3s(&self) -> Vec<String> {
        let mut steps = Vec::new();
        let spec = &self.object["spec"];
        if text(&spec["version"]).is_empty() && text(&spec["chartContent"]).is_empty() {
            steps.push("set its `version`, unless you want the newest chart".to_owned());
        }

        let mut patch = json!({ "spec": { "failurePolicy": "abort" } });
        if self.has_config {
            let command = patching("helmchartconfigs.helm.cattle.io", &self.object, &patch);
            steps.push(format!("keep its HelmChartConfig from allowing a reinstall: `{command}`"));
        }

        patch["metadata"] = json!({ "annotations": { UNMANAGED: null } });
        steps.push(format!(
            "let K3s upgrade the release. With this `failurePolicy`, a failed upgrade waits until \
             you have corrected the values and run `helm rollback`; by default, K3s would \
             reinstall the app without its data: `{}`",
            patching(self.installer.resource(), &self.object, &patch)
        ));
        steps
    }

    fn metadata(&self, field: &str) -> String {
        text(&self.object["metadata"][field])
    }
}
