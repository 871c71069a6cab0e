//! Creates a custom resource together with its status.
//!
//! Only the status tells an operator that a one-time restore has run, but the API server drops it
//! at a creation, and the operator would see the object before a second request could add it. So
//! the API server validates and admits the object in a dry run, and the result is stored with its
//! status in one write to the datastore.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use crate::cluster::Cluster;
use crate::contents::{MANAGER, ObjectId, StoredObject};
use crate::error::Result;
use crate::failures::Failure;
use k3s_server_k3s::objects::definition::SERVED_VERSION;
use k3s_server_k3s::objects::json::{items, text};
use k3s_server_k3s::objects::manifest::Manifest;
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::service::api_client::{ApiError, Collection, Detail};

/// The result of the attempt to create an object.
pub(crate) enum Creation {
    Created { uid: String },
    Refused(ApiError),
    Failed(Failure),
}

/// What a CustomResourceDefinition says about the versions of its objects.
#[derive(Clone, Debug, Default)]
struct Versions {
    /// The `apiVersion` in which objects are stored.
    storage: String,
    /// The `apiVersion`s whose status is a subresource.
    with_status: Vec<String>,
    has_conversion_webhook: bool,
}

impl Versions {
    fn of(definition: &Json) -> Self {
        let spec = &definition["spec"];
        let has_conversion_webhook = spec["conversion"]["strategy"] == "Webhook";
        let mut versions = Self { has_conversion_webhook, ..Self::default() };

        for version in items(&spec["versions"]) {
            let api_version = format!("{}/{}", text(&spec["group"]), text(&version["name"]));
            if version["subresources"]["status"].is_object() {
                versions.with_status.push(api_version.clone());
            }
            if version["storage"] == true {
                versions.storage = api_version;
            }
        }
        versions
    }
}

/// The creator of custom resources.
#[derive(Default)]
pub(crate) struct CustomResources {
    /// The definitions that were read, by name.
    definitions: BTreeMap<String, Versions>,
}

impl CustomResources {
    /// Creates an object in the version of its collection.
    pub(crate) fn create(
        &mut self,
        cluster: &mut Cluster,
        collection: &Collection,
        object: &StoredObject,
        manifest: &mut Manifest,
    ) -> Result<Creation> {
        let versions = self.versions(cluster, &object.definition().unwrap_or_default())?;
        let api_version = &collection.api_version;
        if *api_version != manifest.object_type.api_version {
            if versions.has_conversion_webhook {
                return Ok(Creation::Failed(Failure::OldVersion));
            }
            manifest.set_api_version(api_version);
        }

        let status =
            if versions.with_status.contains(api_version) { status(manifest) } else { None };
        // Only the API server can encrypt an object, or call a conversion webhook.
        let may_store = !cluster.keys.has_own_file
            && (*api_version == versions.storage || !versions.has_conversion_webhook);
        match status {
            Some(status) if may_store => {
                let mut admitted =
                    match cluster.api.create_dry(collection, MANAGER, manifest.body()) {
                        Ok(admitted) => admitted,
                        Err(error) => return Ok(Creation::Refused(error)),
                    };
                admitted["apiVersion"] = versions.storage.into();
                admitted["status"] = status;
                // An operator may compare the generation with one that it has noted in the status.
                if let Some(generation) = manifest.json()["metadata"]["generation"].as_i64() {
                    admitted["metadata"]["generation"] = generation.into();
                }
                store(cluster, &object.key, &admitted)
            }
            status => Ok(create_in_two_steps(cluster, collection, manifest, status)),
        }
    }

    fn versions(&mut self, cluster: &mut Cluster, name: &str) -> Result<Versions> {
        if let Some(known) = self.definitions.get(name) {
            return Ok(known.clone());
        }
        let object_type = ObjectType::new(SERVED_VERSION, "CustomResourceDefinition");
        let definition =
            cluster.get(&object_type, &ObjectId::new(&object_type, name), Detail::Whole)?;
        let versions = definition.as_ref().map(Versions::of).unwrap_or_default();
        self.definitions.insert(name.to_owned(), versions.clone());
        Ok(versions)
    }
}

/// Returns the status that an object comes back with. Without `observedGeneration`, its operator
/// looks at it again, and makes the objects that were left out.
fn status(manifest: &Manifest) -> Option<Json> {
    let mut status = manifest.json()["status"].as_object()?.clone();
    status.remove("observedGeneration");
    if status.is_empty() { None } else { Some(status.into()) }
}

fn store(cluster: &Cluster, key: &str, object: &Json) -> Result<Creation> {
    let value = object.to_string().into_bytes();
    if cluster.with_records(async |records| records.create(key, value).await)? {
        Ok(Creation::Created { uid: text(&object["metadata"]["uid"]) })
    } else {
        Ok(Creation::Failed(Failure::Appeared))
    }
}

fn create_in_two_steps(
    cluster: &Cluster,
    collection: &Collection,
    manifest: &Manifest,
    status: Option<Json>,
) -> Creation {
    let api = &cluster.api;
    let created = api.create(collection, MANAGER, manifest.media_type(), manifest.body());
    let with_status = created.and_then(|uid| {
        if let Some(status) = status {
            api.patch_status(collection, &manifest.metadata.name, &json!({ "status": status }))?;
        }
        Ok(uid)
    });
    with_status.map_or_else(Creation::Refused, |uid| Creation::Created { uid })
}
