//! Gives the Secrets and claims of a new installation their earlier content, for `--replace`.
//!
//! # Invariants
//!
//! - Nothing is lost. A Secret is copied before it changes, and a restore renames a directory.
//! - The Secrets change before the data, so no pod starts with earlier data and a new password.
//! - A Secret keeps `REPLACING_MANAGER` until its pods were restarted, so an interrupted command
//!   still finds it different.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use http::StatusCode;
use serde_json::{Value as Json, json};

use crate::backups::LazyBackups;
use crate::cluster::{Cluster, claim_type, secret_type};
use crate::contents::{ObjectId, REPLACING_MANAGER};
use crate::differences::{self, COPY_LABEL, DATA_SOURCE, Difference};
use crate::error::{Result, UndeleteError};
use crate::failures::{Failure, Failures};
use crate::outcome::print;
use crate::plan::LiveObject;
use crate::pods::{self, READY_TIMEOUT, poll};
use crate::undeletion::Undeletion;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::objects::json::{labels, text};
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::metadata::{Metadata, ObjectType};
use k3s_server_k3s::service::api_client::Detail;
use k3s_server_volumes::operator::{Operator, ServerAccess};
use k3s_server_volumes::rules::restore::command::RestoreCommand;

/// The part of a Secret's name that the name of its copy keeps. A name may have 253 characters.
const COPIED_NAME_BYTES: usize = 220;

fn pod_type() -> ObjectType {
    ObjectType::new("v1", "Pod")
}

/// The replacements of one command.
pub(crate) struct Replacement<'a, 'b> {
    undeletion: &'a Undeletion,
    backups: &'a LazyBackups<'b>,
    /// The pods that may have read a Secret before it was replaced.
    outdated_pods: Vec<Metadata>,
}

impl<'a, 'b> Replacement<'a, 'b> {
    pub(crate) const fn new(undeletion: &'a Undeletion, backups: &'a LazyBackups<'b>) -> Self {
        Self { undeletion, backups, outdated_pods: Vec::new() }
    }

    pub(crate) fn secrets(&self) -> Vec<&'a ObjectId> {
        self.undeletion.replaced().map(|(id, _)| id).filter(|id| id.is_secret()).collect()
    }

    fn each_secret(&self, visit: &mut dyn FnMut(&ObjectId, Manifest) -> Result<()>) -> Result<()> {
        let Undeletion { source, contents, .. } = self.undeletion;
        self.backups.each_manifest(source.backup(), contents, &self.secrets(), visit)
    }

    pub(crate) fn replace_secrets(
        &mut self,
        cluster: &mut Cluster,
        out: &mut dyn Write,
    ) -> Result<()> {
        let objects = &self.undeletion.contents.objects;
        let keys: BTreeSet<_> =
            self.secrets().into_iter().map(|id| objects[id].key.clone()).collect();
        if keys.is_empty() {
            return Ok(());
        }
        self.each_secret(&mut |id, stored| replace_secret(cluster, id, stored, out))?;

        let pods = pods::referring_to(cluster, &keys)?.into_iter();
        self.outdated_pods.extend(pods.filter(|it| !it.runs_to_completion()).map(|it| it.metadata));
        Ok(())
    }

    /// Restores the earlier data into the new volumes, while the pods of all of them are stopped.
    pub(crate) fn replace_data(&self, cluster: &mut Cluster, out: &mut dyn Write) -> Result<()> {
        let mut claims = BTreeMap::new();
        for (id, difference) in self.undeletion.replaced() {
            if let Difference::Claim(claim) = difference {
                claims.insert(id, claim);
            }
        }
        if claims.is_empty() {
            return Ok(());
        }

        let sources = claims.values().map(|it| (it.volume.clone(), it.earlier_volume.clone()));
        let sources: BTreeMap<_, _> = sources.collect();
        let command = RestoreCommand {
            namespace: Some(cluster.namespace.clone()),
            only: sources.keys().cloned().collect(),
            sources,
            may_restart: true,
            ..RestoreCommand::default()
        };
        print(
            out,
            &format!(
                "Replacing data: {}",
                Vec::from_iter(claims.keys().map(|id| &*id.name)).join(", ")
            ),
        );
        let access = ServerAccess { datastore: &cluster.datastore, out };
        block_on(Operator::new(access).restore(&command))??;

        let collection = cluster.collection(&claim_type())?;
        for (id, claim) in claims {
            let patch =
                json!({ "metadata": { "annotations": { DATA_SOURCE: claim.earlier_volume } } });
            cluster.api.patch(&collection, &id.name, &patch)?;
        }
        Ok(())
    }

    /// Deletes the pods that still run with a replaced Secret, and waits until they have ended.
    /// Returns the failures of those that no controller would create again.
    pub(crate) fn restart_pods(
        &self,
        cluster: &mut Cluster,
        out: &mut dyn Write,
    ) -> Result<Failures> {
        let mut failures = Failures::new();
        let mut deleted = Vec::new();
        for pod in &self.outdated_pods {
            if !exists(cluster, pod)? {
                continue;
            }
            if pod.owners.iter().any(|owner| owner.is_controller) {
                print(out, &format!("Restarting the pod {}", pod.name));
                let pods = cluster.collection(&pod_type())?;
                cluster.api.delete(&pods, &pod.name, &pod.uid)?;
                deleted.push(pod);
            } else {
                failures.insert(ObjectId::core("Pod", &pod.name), Failure::NotRestarted);
            }
        }

        for pod in deleted {
            if !poll(READY_TIMEOUT, || Ok(!exists(cluster, pod)?))? {
                let error = UndeleteError::new(format!("the pod {} has not ended", pod.name));
                return Err(error.fix("check K3s on its node with `k3s-server status`"));
            }
        }
        Ok(failures)
    }

    /// Returns the failures of the Secrets that a controller has changed again.
    pub(crate) fn verify(&self, cluster: &mut Cluster) -> Result<Failures> {
        let mut failures = Failures::new();
        self.each_secret(&mut |id, stored| {
            let live = cluster.get_like(id, &stored)?;
            if live.is_some_and(|live| !differences::is_as_stored(&stored, &live)) {
                failures.insert(id.clone(), Failure::Overwritten);
            }
            Ok(())
        })?;
        Ok(failures)
    }
}

fn exists(cluster: &mut Cluster, pod: &Metadata) -> Result<bool> {
    let found = cluster.find(&pod_type(), &ObjectId::core("Pod", &pod.name))?;
    Ok(found.is_some_and(|found| found.uid == pod.uid))
}

/// Copies a Secret, and gives it its stored content. It is changed in place if Kubernetes allows
/// that, because a controller would answer a deletion with yet another password.
fn replace_secret(
    cluster: &mut Cluster,
    id: &ObjectId,
    mut stored: Manifest,
    out: &mut dyn Write,
) -> Result<()> {
    let collection = cluster.collection(&secret_type())?;
    let Some(live) = cluster.api.get(&collection, &id.name, Detail::Whole)? else {
        return Err(UndeleteError::new(format!("{id} was deleted since the preview")));
    };

    if labels(&live["data"]) != stored.secret_data() {
        let copy = copy_of(&live);
        let body = copy.to_string();
        match cluster.api.create(&collection, "k3s-server", "application/json", body.as_bytes()) {
            Err(error) if !error.has_status(StatusCode::CONFLICT) => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
        let name = text(&copy["metadata"]["name"]);
        print(out, &format!("Replacing {id}, whose present content stays in the Secret {name}"));
    }

    match cluster.api.patch_as(
        &collection,
        &id.name,
        REPLACING_MANAGER,
        &replacing_patch(&stored, &live),
    ) {
        // The type of a Secret cannot change, nor can the data of an immutable one.
        Err(error) if error.has_status(StatusCode::UNPROCESSABLE_ENTITY) => {
            // The label keeps the record of this deletion from counting as a mistake.
            let labeling = json!({ "metadata": { "labels": { COPY_LABEL: "true" } } });
            cluster.api.patch(&collection, &id.name, &labeling)?;
            cluster.api.delete(&collection, &id.name, &text(&live["metadata"]["uid"]))?;
            stored.remove_owners();
            let media_type = stored.media_type();
            let uid =
                cluster.api.create(&collection, REPLACING_MANAGER, media_type, stored.body())?;
            cluster.live.insert(id.clone(), LiveObject { uid, ..LiveObject::default() });
            Ok(())
        }
        result => Ok(result?),
    }
}

/// Returns the Secret that keeps the data of another one. It has none of that one's labels and
/// annotations, by which Helm or a GitOps controller would take it for their own.
fn copy_of(secret: &Json) -> Json {
    let metadata = &secret["metadata"];
    let name: String = text(&metadata["name"]).chars().take(COPIED_NAME_BYTES).collect();
    let name =
        format!("{}-replaced-{}", name.trim_end_matches('.'), text(&metadata["resourceVersion"]));
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": name, "labels": { COPY_LABEL: "true" } },
        "data": secret["data"],
    })
}

/// Returns the patch that gives a Secret its stored content. It fails if the Secret has changed
/// since it was copied.
fn replacing_patch(stored: &Manifest, live: &Json) -> Json {
    let mut data: BTreeMap<_, _> =
        labels(&live["data"]).into_keys().map(|key| (key, None)).collect();
    data.extend(stored.secret_data().into_iter().map(|(key, value)| (key, Some(value))));

    let metadata = &live["metadata"];
    let mut patch = stored.secret_settings();
    patch["data"] = json!(data);
    patch["metadata"] = json!({
        "uid": metadata["uid"],
        "resourceVersion": metadata["resourceVersion"],
        "labels": stored.metadata.labels,
    });
    patch
}
