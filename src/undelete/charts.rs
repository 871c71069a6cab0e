//! Finds the existing HelmCharts that take values from the objects of an app. K3s upgrades the
//! release of such a chart as soon as one of those objects appears or changes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use crate::cluster::Cluster;
use crate::contents::{Contents, ObjectId};
use crate::error::{Result, UndeleteError};
use crate::pausing::Installer;
use crate::undeletion::Undeletion;
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;
use k3s_server_k3s::objects::json::{items, text};
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::objects::registry;
use k3s_server_k3s::service::api_client::Detail;

const API_VERSION: &str = "helm.cattle.io/v1";
const CONFIGS: &str = "helm.cattle.io/helmchartconfigs";

/// Returns the type of a HelmChartConfig.
pub(crate) fn config_type() -> ObjectType {
    ObjectType::new(API_VERSION, "HelmChartConfig")
}

/// Fails if the command would make K3s upgrade the release of a HelmChart that has stayed. The
/// command changes no such object, so the owner has to pause it.
pub(crate) fn check_paused(undeletion: &Undeletion, cluster: &mut Cluster) -> Result<()> {
    let mut changed: Vec<_> = undeletion.plan.missing.iter().collect();
    changed.extend(undeletion.replaced().map(|(id, _)| id));

    let mut charts = taking_values_from(cluster, &undeletion.contents, &changed)?;
    charts.retain(|_, chart| !Installer::K3sChart.is_paused(chart));
    if charts.is_empty() {
        return Ok(());
    }

    let mut lines = Vec::new();
    let mut steps = Vec::new();
    for (id, chart) in &charts {
        let name = one_line(&id.to_string());
        lines.push(format!(
            "the values of the {name} would come back, so K3s would upgrade its app, and \
             reinstall it without its data if that fails"
        ));
        steps.push(format!("pause the {name}: `{}`", Installer::K3sChart.pausing_command(chart)));
    }
    steps.push(format!("repeat the command: `{}`", undeletion.command()));
    Err(UndeleteError::new(lines.join("\n")).fix(fix_steps::numbered(steps)))
}

/// Returns the existing HelmCharts that refer to one of these objects, directly or through their
/// HelmChartConfigs.
pub(crate) fn taking_values_from(
    cluster: &mut Cluster,
    contents: &Contents,
    ids: &[&ObjectId],
) -> Result<BTreeMap<ObjectId, Json>> {
    let mut keys_by_namespace = BTreeMap::<Option<String>, BTreeSet<String>>::new();
    for &id in ids {
        if id.is_secret() || id.group_and_kind() == config_type().group_and_kind() {
            let keys = keys_by_namespace.entry(id.other_namespace.clone()).or_default();
            keys.insert(contents.objects[id].key.clone());
        }
    }

    let chart_type = ObjectType::new(API_VERSION, "HelmChart");
    let mut charts = BTreeMap::new();
    for (other_namespace, mut keys) in keys_by_namespace {
        for config in list(cluster, &config_type(), other_namespace.as_deref())? {
            let namespace = text(&config["metadata"]["namespace"]);
            let secrets = items(&config["spec"]["valuesSecrets"]);
            let key_of =
                |it: &Json| registry::key(registry::SECRETS, &namespace, &text(&it["name"]));
            if secrets.iter().any(|secret| keys.contains(&key_of(secret))) {
                keys.insert(registry::key(CONFIGS, &namespace, &text(&config["metadata"]["name"])));
            }
        }

        for chart in list(cluster, &chart_type, other_namespace.as_deref())? {
            let Some(manifest) = Manifest::of_json(&chart) else { continue };
            if !manifest.metadata.is_being_deleted && !manifest.references().is_disjoint(&keys) {
                let mut id = ObjectId::new(&chart_type, &manifest.metadata.name);
                id.other_namespace.clone_from(&other_namespace);
                charts.insert(id, chart);
            }
        }
    }
    Ok(charts)
}

fn list(
    cluster: &mut Cluster,
    object_type: &ObjectType,
    other_namespace: Option<&str>,
) -> Result<Vec<Json>> {
    let mut objects = Vec::new();
    if let Some(collection) = cluster.discover(object_type, other_namespace)? {
        cluster.api.each(&collection, Detail::Whole, &mut |object| objects.push(object.clone()))?;
    }
    Ok(objects)
}
