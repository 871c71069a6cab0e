//! Tests of the decisions. The files in `stored` are values as K3s 1.36.3 stored them.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use expect_test::expect;
use http::StatusCode;
use serde_json::{Value as Json, json};

use super::claims::{ClaimPlan, LiveVolume, MissingClaim, VolumeStep};
use super::contents::{Contents, KEPT_BYTES_MAX, ObjectId, Position, Scope};
use super::copies::DeletedCopies;
use super::differences::{self, Difference, Differences, RecreatedClaim};
use super::failures::{self, Failure, Failures, Refusal};
use super::plan::{LiveObject, LiveObjects, ObjectPlan, Stage};
use super::records::client::DeletionIndex;
use super::records::format::Deletion;
use super::records::groups::{DeletionGroup, ROUTINE_MIN, least_repeated};
use super::{choice, edits, listing, pods};
use k3s_server_appliance::conditions::{VolumeCopy, VolumeOverview};
use k3s_server_k3s::objects::encryption::SecretKeys;
use k3s_server_k3s::objects::manifest::{Allocation, Manifest};
use k3s_server_k3s::objects::schema::{PersistentVolume, PersistentVolumeClaim, Pod, SecretObject};
use k3s_server_k3s::objects::{Object as _, registry, stored};
use k3s_server_k3s::service::api_client::ApiError;
use k3s_server_volumes::model::records::{BackupTarget, Generation, VolumeRecord};
use k3s_server_volumes::model::state::{ClaimFacts, Volume, VolumeClusterState};
use k3s_server_volumes::rules::restore::deleted::{Completeness, EarlierData};

/// A LoadBalancer with the address 10.43.0.80, and the node ports 30080, 30443 and 30090.
const SERVICE: &[u8] = include_bytes!("stored/service.pb");
/// The claim `shop/media`, which is bound to the volume `nas`.
const BOUND_CLAIM: &[u8] = include_bytes!("stored/bound-claim.pb");
/// A ServiceAccount with the pull secret `registry`.
const ACCOUNT: &[u8] = include_bytes!("stored/account.pb");
/// The Secret `shop/db`, which a custom resource owns, before and after a rotation of the key.
const AESCBC_SECRET: &[u8] = include_bytes!("stored/secret.aescbc");
const SECRETBOX_SECRET: &[u8] = include_bytes!("stored/secret.secretbox");
/// The token of a ServiceAccount, from before the rotation.
const TOKEN: &[u8] = include_bytes!("stored/token.aescbc");
/// K3s' bootstrap data before the rotation, and its keys after it.
const BOOTSTRAP: &[u8] = include_bytes!("stored/bootstrap");
const ROTATED_KEYS: &[u8] = include_bytes!("stored/encryption-config.json");

fn keys_of_backup() -> SecretKeys {
    let mut keys = SecretKeys::default();
    keys.add_bootstrap(BOOTSTRAP, &["another-token".to_owned(), "a-long-secret-text".to_owned()]);
    keys
}

fn scope(selector: &str) -> Scope {
    Scope { namespace: "shop".to_owned(), selector: selector.parse().unwrap_or_default() }
}

/// Returns an object of the shop from `API_VERSION KIND NAME`, with more metadata.
fn object(description: &str, mut metadata: Json) -> Json {
    let [version, kind, name] = Vec::from_iter(description.split(' '))[..] else { panic!() };
    metadata["name"] = name.into();
    metadata["namespace"] = "shop".into();
    json!({ "apiVersion": version, "kind": kind, "metadata": metadata })
}

fn plain(description: &str) -> Json {
    object(description, json!({}))
}

fn controlled(description: &str, controller: &str) -> Json {
    let owner = plain(controller);
    let reference = json!({
        "apiVersion": owner["apiVersion"], "kind": owner["kind"],
        "name": owner["metadata"]["name"], "controller": true,
    });
    object(description, json!({ "ownerReferences": [reference] }))
}

fn id(description: &str) -> ObjectId {
    let manifest = Manifest::read(plain(description).to_string().as_bytes()).unwrap();
    ObjectId::new(&manifest.object_type, &manifest.metadata.name)
}

fn put(contents: &mut Contents, scope: &Scope, key: &str, value: Option<&[u8]>) {
    contents.apply(scope, &SecretKeys::default(), Position::default(), key.as_bytes(), value);
}

fn backup(scope: &Scope, objects: &[Json]) -> Contents {
    let mut contents = Contents::default();
    for object in objects {
        let Manifest { object_type, metadata, .. } = Manifest::of_json(object).unwrap();
        let resource = match object_type.group_and_kind() {
            (_, "Service") => "services/specs".to_owned(),
            (_, "Endpoints") => "services/endpoints".to_owned(),
            (_, "PriorityClass") => "priorityclasses".to_owned(),
            (group, kind)
                if group.ends_with(".invalid")
                    || group.ends_with(".cattle.io")
                    || kind.starts_with("Custom") =>
            {
                format!("{group}/{}s", kind.to_lowercase())
            }
            (_, kind) => format!("{}s", kind.to_lowercase()),
        };
        let key = registry::key(&resource, &metadata.namespace, &metadata.name);
        put(&mut contents, scope, &key, Some(object.to_string().as_bytes()));
    }
    contents.end_backup();
    contents
}

fn names<'a>(ids: impl IntoIterator<Item = &'a ObjectId>) -> Vec<&'a str> {
    ids.into_iter().map(|id| &*id.name).collect()
}

fn has(manifest: &Manifest, bytes: &[u8]) -> bool {
    manifest.body().windows(bytes.len()).any(|window| window == bytes)
}

#[test]
fn backup_has_the_last_state_of_the_namespace_and_nothing_of_others() {
    let scope = scope("");
    let mut contents = Contents::default();
    let secret = |name: &str| plain(&format!("v1 Secret {name}")).to_string().into_bytes();
    let cluster_scoped = br#"{"apiVersion":"a.b/v1","kind":"Shop","metadata":{"name":"x"}}"#;
    for (key, value) in [
        ("secrets/shop/kept", Some(&b"k8s:enc:aescbc:v1:lost:"[..])),
        ("secrets/shop/kept", Some(&secret("kept"))),
        ("secrets/shop/deleted", Some(&secret("deleted"))),
        ("secrets/shop/deleted", None),
        ("secrets/shop/locked", Some(AESCBC_SECRET)),
        ("secrets/other/shop", Some(b"unreadable")),
        ("services/specs/shop/web", Some(SERVICE)),
        ("a.b/shop/x", Some(cluster_scoped)),
        ("persistentvolumes/of-default", Some(stored::VOLUME)),
    ] {
        put(&mut contents, &scope, &format!("/registry/{key}"), value);
    }

    assert_eq!(names(contents.objects.keys()), ["kept", "web"]);
    assert_eq!(Vec::from_iter(contents.unreadable.keys()), ["/registry/secrets/shop/locked"]);
    assert!(contents.volumes.is_empty());
}

#[test]
fn content_in_memory_is_bounded() {
    let large = |number| {
        let mut object = plain(&format!("v1 ConfigMap large-{number}"));
        object["data"] = "x".repeat(1 << 20).into();
        object
    };
    let contents = backup(&scope(""), &Vec::from_iter((0..10).map(large)));

    let kept = contents.objects.values().filter_map(|object| object.manifest.as_ref());
    let bytes: usize = kept.map(|manifest| manifest.body().len()).sum();
    assert!((KEPT_BYTES_MAX / 2..=KEPT_BYTES_MAX).contains(&bytes), "{bytes}");
    assert_eq!(contents.objects.len(), 10);
}

#[test]
fn secrets_open_with_the_keys_of_their_own_time() {
    let password = |keys: &SecretKeys, value| {
        keys.read("", value).map(|it| it.decode::<SecretObject>().unwrap().data["password"].clone())
    };
    let mut rotated = SecretKeys::default();
    rotated.add_config(ROTATED_KEYS);
    let mut with_wrong_token = SecretKeys::default();
    with_wrong_token.add_bootstrap(BOOTSTRAP, &["another-token".to_owned()]);
    let mut damaged = SECRETBOX_SECRET.to_vec();
    *damaged.last_mut().unwrap() ^= 1;

    assert_eq!(password(&keys_of_backup(), AESCBC_SECRET).unwrap(), b"opensesame");
    assert_eq!(password(&rotated, SECRETBOX_SECRET).unwrap(), b"opensesame");
    assert_eq!(password(&rotated, AESCBC_SECRET), None);
    assert_eq!(password(&with_wrong_token, AESCBC_SECRET), None);
    assert_eq!(password(&rotated, &damaged), None);
    for length in 0..AESCBC_SECRET.len() - 16 {
        assert_eq!(password(&keys_of_backup(), &AESCBC_SECRET[..length]), None, "{length}");
    }
}

#[test]
fn plan_leaves_out_what_controllers_make_and_keeps_what_they_cannot() {
    let operator = "db.invalid/v1 Cluster db";
    let mut service = plain("v1 Service web");
    service["spec"] = json!({ "selector": { "app": "web" } });
    let mut helper = plain("v1 Pod helper");
    helper["spec"] = json!({ "restartPolicy": "Never" });
    let objects = [
        plain(operator),
        controlled("v1 Secret generated", operator),
        controlled("v1 PersistentVolumeClaim owned", operator),
        controlled("apps/v1 StatefulSet of-operator", operator),
        controlled("v1 PersistentVolumeClaim ephemeral", "v1 Pod web-1"),
        controlled("v1 Pod web-1", "apps/v1 ReplicaSet web"),
        plain("v1 Pod bare"),
        plain("helm.cattle.io/v1 HelmChart shop"),
        plain("admissionregistration.k8s.io/v1 ValidatingWebhookConfiguration policy"),
        object("scan.invalid/v1 Report daily", json!({ "ownerReferences": [{ "kind": "Pod" }] })),
        helper,
        service,
        plain("v1 Endpoints web"),
        plain("v1 Service printer"),
        plain("v1 Endpoints printer"),
        plain("v1 ConfigMap kube-root-ca.crt"),
        plain("v1 ServiceAccount default"),
        plain("v1 ServiceAccount robot"),
        plain("v1 ResourceQuota limits"),
        plain("coordination.k8s.io/v1 Lease leader"),
        plain("networking.k8s.io/v1 Ingress web"),
        plain("v1 Event started"),
        plain("batch/v1 Job migrate"),
        plain("batch/v1 CronJob nightly"),
        plain("v1 Secret pi-9.node-password.k3s"),
        object("v1 ConfigMap leaving", json!({ "deletionTimestamp": "2027-01-01T00:00:00Z" })),
    ];
    let plan = ObjectPlan::new(&backup(&scope(""), &objects), &scope(""), &LiveObjects::new());

    let mut lines = Vec::new();
    let list = |ids: Vec<&ObjectId>| Vec::from_iter(ids.iter().map(|id| id.to_string())).join(", ");
    for stage in &Stage::ALL[2..] {
        let ids = plan.missing.iter().filter(|id| Stage::of(id) == *stage);
        lines.push(format!("{stage:?}: {}", list(ids.collect())));
    }
    for (reason, ids) in &plan.left_out {
        lines.push(format!("left out, {reason:?}: {}", list(ids.iter().collect())));
    }
    expect![[r#"
        Accounts: ServiceAccount robot
        Settings: Endpoints printer, Ingress web, Secret generated, Service printer, Service web
        Claims: PersistentVolumeClaim owned
        Workloads: Cluster db, CronJob nightly, HelmChart shop, Pod bare
        Extensions: ValidatingWebhookConfiguration policy
        Quotas: ResourceQuota limits
        left out, Regenerated: ConfigMap kube-root-ca.crt, Endpoints web, Lease leader, PersistentVolumeClaim ephemeral, Pod web-1, Report daily, ServiceAccount default, StatefulSet of-operator
        left out, Event: Event started
        left out, RunsOnce: Job migrate, Pod helper
        left out, WasBeingDeleted: ConfigMap leaving
        left out, NodePassword: Secret pi-9.node-password.k3s"#]]
    .assert_eq(&lines.join("\n"));
}

#[test]
fn existing_object_is_touched_only_if_an_interrupted_command_has_created_it() {
    let marked = json!({ "managedFields": [{ "manager": "k3s-server-undelete" }] });
    let objects = [
        plain("v1 Secret existing"),
        plain("v1 Secret interrupted"),
        object("v1 Secret saved-meanwhile", marked),
        plain("v1 PersistentVolumeClaim terminating"),
    ];
    let unfinished = LiveObject { is_unfinished: true, ..LiveObject::default() };
    let terminating = LiveObject { is_being_deleted: true, ..LiveObject::default() };
    let live = LiveObjects::from([
        (id("v1 Secret existing"), LiveObject::default()),
        (id("v1 Secret interrupted"), unfinished.clone()),
        (id("v1 Secret saved-meanwhile"), unfinished),
        (id("v1 PersistentVolumeClaim terminating"), terminating),
    ]);

    let plan = ObjectPlan::new(&backup(&scope(""), &objects), &scope(""), &live);

    assert!(plan.missing.is_empty() && plan.has_work());
    assert_eq!(names(&plan.unfinished), ["interrupted"]);
    assert_eq!(names(&plan.existing), ["existing", "saved-meanwhile"]);
    assert_eq!(names(plan.terminating_claims()), ["terminating"]);
}

#[test]
fn revision_that_helm_has_pruned_stays_away_but_an_interrupted_history_is_completed() {
    let revision = |name: &str| format!("v1 Secret sh.helm.release.v1.{name}");
    let revisions = ["shop.v1", "shop.v2", "wiki.v9"].map(|name| plain(&revision(name)));
    let live = ["shop.v2", "shop.very.v7", "wiki.v10"];
    let live = live.map(|name| (id(&revision(name)), LiveObject::default())).into();

    let plan = ObjectPlan::new(&backup(&scope(""), &revisions), &scope(""), &live);

    assert_eq!(names(&plan.missing), ["sh.helm.release.v1.shop.v1"]);
}

#[test]
fn selector_also_takes_the_owned_secrets_and_the_release_of_its_objects() {
    let operator = "db.invalid/v1 Cluster db";
    let metadata = json!({
        "labels": { "app": "shop" }, "annotations": { "meta.helm.sh/release-name": "shop" },
    });
    let objects = [
        object(operator, metadata),
        controlled("v1 Secret generated", operator),
        plain("v1 Secret sh.helm.release.v1.shop.v1"),
        plain("v1 Secret sh.helm.release.v1.wiki.v1"),
        plain("v1 ConfigMap wiki"),
    ];
    let plan = |selector| {
        ObjectPlan::new(&backup(&scope(selector), &objects), &scope(selector), &LiveObjects::new())
    };

    assert_eq!(names(&plan("app=shop").missing), ["db", "generated", "sh.helm.release.v1.shop.v1"]);
    assert!(plan("app=none").selects_nothing());
}

#[test]
fn selector_also_takes_the_claims_of_its_workloads() {
    let scope = scope("app.kubernetes.io/managed-by=Helm");
    let claims = ["data-shop-db-0", "data-wiki-db-0"];
    let claims = claims.map(|name| plain(&format!("v1 PersistentVolumeClaim {name}")));
    let mut contents = backup(&scope, &claims);
    let set = include_bytes!("stored/stateful-set.pb");
    put(&mut contents, &scope, "/registry/statefulsets/shop/shop-db", Some(set));

    let plan = ObjectPlan::new(&contents, &scope, &LiveObjects::new());

    assert_eq!(names(&plan.missing), ["data-shop-db-0", "shop-db"]);
}

#[test]
fn workloads_wait_for_every_claim_and_an_owner_for_its_secret() {
    let operator = "db.invalid/v1 Cluster db";
    let objects =
        [controlled("v1 Secret generated", operator), plain("v1 PersistentVolumeClaim data")];
    let contents = backup(&scope(""), &objects);
    let waits = |failed: &str, next: &str| {
        let failures = Failures::from([(
            id(failed),
            Failure::Refused(Refusal { status: StatusCode::FORBIDDEN, reason: String::new() }),
        )]);
        failures::awaited(&contents, &failures, &id(next)).is_some()
    };

    assert!(waits("v1 PersistentVolumeClaim data", "apps/v1 StatefulSet web"));
    assert!(waits("v1 PersistentVolumeClaim data", operator));
    assert!(!waits("v1 PersistentVolumeClaim data", "v1 ResourceQuota limits"));
    assert!(waits("v1 Secret generated", operator));
    assert!(!waits("v1 Secret generated", "apps/v1 StatefulSet web"));

    let appeared = Failures::from([(id("v1 PersistentVolumeClaim data"), Failure::Appeared)]);
    assert!(failures::awaited(&contents, &appeared, &id(operator)).is_some());
}

fn prepared(mut manifest: Manifest, claim: Option<&ClaimPlan>) -> Manifest {
    edits::prepare(&mut manifest, claim);
    Manifest::read(manifest.body()).unwrap()
}

#[test]
fn secret_is_created_without_its_owner_and_then_gets_the_new_one_and_its_managers() {
    let stored = keys_of_backup().read("", AESCBC_SECRET).unwrap();
    let created = prepared(stored.clone(), None);
    assert!(created.metadata.owners.is_empty() && has(&created, b"opensesame"));

    let owner = stored.metadata.owners[0].reference("new-owner");
    let patch = edits::finishing_patch(&stored, "new", vec![owner]);

    let expected = json!([{
        "apiVersion": "lab.invalid/v1", "kind": "Account", "name": "shop", "uid": "new-owner",
        "controller": true, "blockOwnerDeletion": true,
    }]);
    assert_eq!(patch["metadata"]["ownerReferences"], expected);
    let applied = &patch["metadata"]["managedFields"][0];
    assert_eq!([&applied["manager"], &applied["operation"]], ["kubectl", "Apply"]);
    assert!(applied["fieldsV1"]["f:stringData"]["f:password"].is_object(), "{applied}");
}

#[test]
fn token_of_an_account_and_the_node_of_a_pod_are_not_kept() {
    let token = keys_of_backup().read("", TOKEN).unwrap();
    assert!(token.decode::<SecretObject>().unwrap().data.contains_key("token"));
    let token = prepared(token, None);
    assert!(token.decode::<SecretObject>().unwrap().data.is_empty());
    assert_eq!(
        Vec::from_iter(token.metadata.annotations.keys()),
        ["kubernetes.io/service-account.name"]
    );

    assert_eq!(Pod::read(stored::POD).unwrap().spec.node_name, "pi-2");
    let pod = prepared(Manifest::read(stored::POD).unwrap(), None);
    assert_eq!(pod.decode::<Pod>().unwrap().spec.node_name, "");
    let settings = Manifest::read(ACCOUNT).unwrap().account_settings().unwrap();
    assert_eq!(settings["imagePullSecrets"], json!([{ "name": "registry" }]));
}

#[test]
fn claim_asks_for_its_volume_or_a_new_one_and_is_never_lost() {
    let with_volume = ClaimPlan::Volume { name: "nas".into(), step: VolumeStep::Done, copy: None };
    let stored = Manifest::read(BOUND_CLAIM).unwrap();
    assert!(stored.metadata.annotations.contains_key("pv.kubernetes.io/bind-completed"));

    for (plan, expected) in [(with_volume, "nas"), (ClaimPlan::Empty { has_other_data: false }, "")]
    {
        let claim: PersistentVolumeClaim = prepared(stored.clone(), Some(&plan)).decode().unwrap();
        assert_eq!(claim.spec.volume_name, expected);
        assert!(claim.metadata.annotations.is_empty(), "{:?}", claim.metadata.annotations);
    }
}

#[test]
fn service_gives_up_only_what_is_taken_and_each_only_once() {
    let port = |number: u32| {
        let mut varint = Vec::new();
        prost::encoding::encode_varint(number.into(), &mut varint);
        varint
    };
    let kept = |service: &Manifest| {
        [b"10.43.0.80".to_vec(), port(30_080), port(30_443), port(30_090)]
            .map(|it| has(service, &it))
    };
    let invalid = StatusCode::UNPROCESSABLE_ENTITY;

    for (status, field, expected) in [
        (invalid, "spec.clusterIPs", [false, true, true, true]),
        (invalid, "spec.ports[1].nodePort", [true, true, false, true]),
        (StatusCode::INTERNAL_SERVER_ERROR, "", [true, true, true, false]),
        (invalid, "spec.ports[0].name", [true; 4]),
    ] {
        let mut service = Manifest::read(SERVICE).unwrap();
        let error =
            ApiError::Refused { status, message: String::new(), fields: vec![field.into()] };
        let taken = edits::taken_allocations(&service, &error, &BTreeSet::<Allocation>::new());
        assert!(edits::taken_allocations(&service, &error, &taken).is_empty());

        taken.into_iter().for_each(|allocation| service.give_up(allocation));
        assert_eq!(kept(&service), expected, "{field}");
    }
}

/// Returns the plan of the stored volume's claim, in a cluster without copies.
fn claim_plan(
    stored_volume: Option<&Manifest>,
    in_cluster: Option<LiveVolume>,
) -> Option<ClaimPlan> {
    let claim = "default/files-pi-2".to_owned();
    let volume = "files-pi-2".to_owned();
    let missing =
        MissingClaim { claim, uid: String::new(), volume, stored: stored_volume, in_cluster };
    missing.plan(&VolumeClusterState::default()).ok()
}

#[test]
fn claim_gets_its_retained_volume_but_none_that_is_taken_or_being_deleted() {
    let released = LiveVolume {
        resource_version: "7".to_owned(),
        claim: Some("default/files-pi-2".to_owned()),
        was_bound: true,
        ..LiveVolume::default()
    };
    let with_step = |step| Some(ClaimPlan::Volume { name: "files-pi-2".into(), step, copy: None });
    let reserve = VolumeStep::Reserve { resource_version: "7".to_owned() };
    let empty = Some(ClaimPlan::Empty { has_other_data: false });

    for (volume, expected) in [
        (released.clone(), with_step(reserve.clone())),
        (
            LiveVolume { is_disposable: true, is_postponed: true, ..released.clone() },
            with_step(VolumeStep::TakeBack { resource_version: "7".to_owned() }),
        ),
        (LiveVolume { claim: None, was_bound: false, ..released.clone() }, with_step(reserve)),
        (LiveVolume { was_bound: false, ..released.clone() }, with_step(VolumeStep::Done)),
        (LiveVolume { claim: Some("other/files".into()), ..released.clone() }, empty.clone()),
        (LiveVolume { is_disposable: true, ..released.clone() }, None),
        (LiveVolume { is_being_deleted: true, ..released }, None),
    ] {
        assert_eq!(claim_plan(None, Some(volume.clone())), expected, "{volume:?}");
    }
    assert_eq!(claim_plan(None, None), empty);
}

#[test]
fn deleted_volume_without_a_copy_is_created_again_only_if_its_files_were_kept() {
    let stored = Manifest::read(stored::VOLUME).unwrap();
    let claim_uid = Manifest::read(stored::CLAIM).unwrap().metadata.uid;
    let Some(ClaimPlan::Volume { step: VolumeStep::Create(volume), copy: None, .. }) =
        claim_plan(Some(&stored), None)
    else {
        panic!("the volume was made by hand, so its files are kept");
    };
    assert!(has(&stored, claim_uid.as_bytes()) && !has(&volume, claim_uid.as_bytes()));

    let mut provisioned = PersistentVolume::read(stored::VOLUME).unwrap();
    "Delete".clone_into(&mut provisioned.spec.reclaim_policy);
    provisioned.metadata.annotations.insert("pv.kubernetes.io/provisioned-by".into(), "x".into());
    let mut value = b"k8s\0".to_vec();
    prost::encoding::message::encode(1, &stored.object_type, &mut value);
    prost::encoding::message::encode(2, &provisioned, &mut value);
    let plan = claim_plan(Manifest::read(&value).as_ref(), None);
    assert_eq!(plan, Some(ClaimPlan::Empty { has_other_data: false }));
}

#[test]
fn workload_is_ready_only_when_its_controller_says_so() {
    for (kind, object, expected) in [
        (
            "Deployment",
            json!({ "spec": { "replicas": 2 }, "status": { "readyReplicas": 1 } }),
            false,
        ),
        ("Deployment", json!({ "spec": { "replicas": 0 } }), true),
        ("DaemonSet", json!({ "status": { "desiredNumberScheduled": 0 } }), false),
        ("DaemonSet", json!({ "status": { "observedGeneration": 1 } }), true),
        ("Pod", json!({ "status": { "phase": "Pending" } }), false),
    ] {
        assert_eq!(pods::is_ready(kind, &object), expected, "{kind} {object}");
    }
}

#[test]
fn mistyped_namespace_gets_the_near_ones() {
    let names = ["default", "shop", "shops", "shop-staging", "wiki"].map(str::to_owned);
    assert_eq!(choice::similar_names("shpo", names.clone().into()), ["shop"]);
    assert_eq!(choice::similar_names("sho", names.into()), ["shop", "shop-staging", "shops"]);
}

/// Returns an object outside the shop, which has no namespace if that is empty.
fn outside(description: &str, namespace: &str, mut fields: Json) -> Json {
    let Json::Object(mut object) = object(description, fields["metadata"].take()) else { panic!() };
    object["metadata"]["namespace"] = namespace.into();
    object.extend(fields.as_object().unwrap().clone().into_iter().filter(|it| !it.1.is_null()));
    object.into()
}

#[test]
fn backup_also_has_what_belongs_to_the_namespace_elsewhere_and_what_that_needs() {
    let rbac = |rest: &str| format!("rbac.authorization.k8s.io/v1 {rest}");
    let release = |namespace: &str| json!({ "metadata": { "annotations": { "meta.helm.sh/release-namespace": namespace } } });
    let binding = |namespace: &str| json!({ "subjects": [{ "namespace": namespace }], "roleRef": { "kind": "ClusterRole", "name": namespace } });
    let definition =
        |name: &str| format!("apiextensions.k8s.io/v1 CustomResourceDefinition {name}");
    let mut web = plain("apps/v1 Deployment web");
    web["spec"] = json!({ "template": { "spec": { "priorityClassName": "urgent" } } });

    let objects = [
        web,
        plain("db.invalid/v1 Cluster db"),
        outside(&definition("clusters.db.invalid"), "", json!({})),
        outside(&definition("others.db.invalid"), "", json!({})),
        outside("scheduling.k8s.io/v1 PriorityClass urgent", "", json!({})),
        outside(&rbac("ClusterRole of-chart"), "", release("shop")),
        outside(&rbac("ClusterRole of-other-chart"), "", release("wiki")),
        outside(&rbac("Role lock"), "kube-system", release("shop")),
        outside(&rbac("ClusterRoleBinding plain"), "", binding("shop")),
        outside(&rbac("ClusterRoleBinding other"), "", binding("wiki")),
        outside(&rbac("ClusterRole shop"), "", json!({})),
        outside(&rbac("ClusterRole wiki"), "", json!({})),
        outside(
            "helm.cattle.io/v1 HelmChart shop",
            "kube-system",
            json!({ "spec": { "targetNamespace": "shop" } }),
        ),
        outside(
            "helm.cattle.io/v1 HelmChart wiki",
            "kube-system",
            json!({ "spec": { "targetNamespace": "wiki" } }),
        ),
    ];
    let plan = ObjectPlan::new(&backup(&scope(""), &objects), &scope(""), &LiveObjects::new());

    expect![[r#"
        Cluster db
        ClusterRole of-chart
        ClusterRole shop
        ClusterRoleBinding plain
        CustomResourceDefinition clusters.db.invalid
        Deployment web
        HelmChart kube-system/shop
        PriorityClass urgent
        Role kube-system/lock"#]]
    .assert_eq(&Vec::from_iter(plan.missing.iter().map(ObjectId::to_string)).join("\n"));
}

#[test]
fn stored_workload_names_its_secret_and_its_claims() {
    let set = Manifest::read(include_bytes!("stored/stateful-set.pb")).unwrap();
    let expected =
        ["/registry/persistentvolumeclaims/shop/data-shop-db-", "/registry/secrets/shop/shop-db"];
    assert_eq!(Vec::from_iter(set.references()), expected);
}

#[test]
fn content_differs_by_what_the_owner_has_specified_and_not_by_allocations() {
    let service = Manifest::read(SERVICE).unwrap();
    let mut reallocated = service.clone();
    reallocated.give_up(Allocation::ClusterIp);
    reallocated.give_up(Allocation::NodePort(1));
    assert!(service != reallocated && differences::is_as_stored(&service, &reallocated));

    let secret = keys_of_backup().read("", AESCBC_SECRET).unwrap();
    let mut body = secret.body().to_vec();
    let at = body.windows(10).position(|window| window == b"opensesame").unwrap();
    body[at] = b'O';
    assert!(!differences::is_as_stored(&secret, &Manifest::read(&body).unwrap()));
    assert!(differences::is_as_stored(&secret, &prepared(secret.clone(), None)));
}

#[test]
fn secret_is_not_replaced_if_all_its_data_stays_new() {
    let workload = |name: &str, secrets: &[&str]| {
        let mut volumes = vec![json!({ "persistentVolumeClaim": { "claimName": name } })];
        volumes.extend(secrets.iter().map(|it| json!({ "secret": { "secretName": it } })));
        let mut deployment = plain(&format!("apps/v1 Deployment {name}"));
        deployment["spec"] = json!({ "template": { "spec": { "volumes": volumes } } });
        deployment
    };
    let objects = [
        workload("web", &["shared", "of-web"]),
        workload("db", &["shared"]),
        plain("v1 PersistentVolumeClaim web"),
        plain("v1 Secret shared"),
        plain("v1 Secret of-web"),
    ];
    let lost = RecreatedClaim {
        volume: "new".into(),
        earlier_volume: "old".into(),
        data: EarlierData::Gone,
        completeness: Completeness::Older,
    };
    let mut found = Differences::from([
        (id("v1 PersistentVolumeClaim web"), Difference::Claim(lost)),
        (id("v1 Secret shared"), Difference::Secret),
        (id("v1 Secret of-web"), Difference::Secret),
    ]);

    differences::protect_new_data(&mut found, &backup(&scope(""), &objects));

    assert_eq!(found[&id("v1 Secret shared")], Difference::Secret);
    assert_eq!(found[&id("v1 Secret of-web")], Difference::SecretOfNewData);
}

#[test]
fn event_explains_only_a_workload_without_pods() {
    let events = [("set".to_owned(), "no PriorityClass".to_owned())].into();
    for (replicas, expected) in [(0, Some("no PriorityClass")), (1, None)] {
        let set = json!({ "metadata": { "uid": "set" }, "status": { "replicas": replicas } });
        assert_eq!(pods::refusal(&set, &events).as_deref(), expected);
    }
}

#[test]
fn existing_claim_gets_its_data_if_an_interrupted_command_has_created_its_volume() {
    let scope = Scope { namespace: "default".to_owned(), ..Scope::default() };
    let volume = Manifest::read(stored::VOLUME).unwrap().metadata.name;
    let claim = Manifest::read(stored::CLAIM).unwrap().metadata.name;
    let mut contents = Contents::default();
    put(
        &mut contents,
        &scope,
        &format!("/registry/persistentvolumes/{volume}"),
        Some(stored::VOLUME),
    );
    let key = format!("/registry/persistentvolumeclaims/default/{claim}");
    put(&mut contents, &scope, &key, Some(stored::CLAIM));

    for is_unfinished in [true, false] {
        let live = LiveObjects::from([
            (ObjectId::core("PersistentVolumeClaim", &claim), LiveObject::default()),
            (
                ObjectId::core("PersistentVolume", &volume),
                LiveObject { is_unfinished, ..LiveObject::default() },
            ),
        ]);
        let plan = ObjectPlan::new(&contents, &scope, &live);
        assert_eq!(plan.has_work(), is_unfinished);
        assert!(plan.missing.is_empty() && plan.unfinished.is_empty());
    }
}

/// The values were encrypted with OpenSSL, in the layout of Kubernetes' providers.
#[test]
fn owners_file_may_have_short_keys_and_aes_gcm() {
    let mut keys = SecretKeys::default();
    let key = "{keys: [{name: own, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}";
    keys.add_config(
        format!("resources: [{{providers: [aesgcm: {key}, aescbc: {key}]}}]").as_bytes(),
    );
    let gcm = "AQEBAQEBAQEBAQEBSGpni8UMeTvxUfsDaz0xdOn5w7IEAT4PbdsbKXEO+nOH\
        yEoVQhkCAUK+2H+20ORc8J41BbBFa8BAjA==";
    let cbc = "AgICAgICAgICAgICAgICAkQAG4jz22Vyo4C3b925vDoDFc8aOaM+ByK+Q4mG\
        yhEB+uHen7sFph0nxk/CWHPIBg==";
    let name = |provider: &str, ciphertext: &str, key: &str| {
        let prefix = format!("k8s:enc:{provider}:v1:own:").into_bytes();
        let value = [prefix, BASE64.decode(ciphertext).unwrap()].concat();
        keys.read(key, &value).map(|secret| secret.metadata.name)
    };

    assert_eq!(name("aescbc", cbc, "/registry/secrets/shop/db").unwrap(), "db");
    assert_eq!(name("aesgcm", gcm, "/registry/secrets/shop/db").unwrap(), "db");
    assert_eq!(name("aesgcm", gcm, "/registry/secrets/shop/other"), None);
}

#[test]
fn status_offers_the_command_only_for_a_recorded_claim_and_selects_its_deletion() {
    let volumes = [VolumeOverview {
        name: "pv".to_owned(),
        claim: "shop/data".to_owned(),
        copies: vec![VolumeCopy::default()],
        ..VolumeOverview::default()
    }];
    let later = Deletion { namespace: "shop".to_owned(), id: 9, ..Deletion::default() };
    let claims = [("/registry/persistentvolumeclaims/shop/data".to_owned(), "pv".to_owned())];
    let with_claim = Deletion { id: 7, claims: claims.into(), ..later.clone() };

    for (deletions, expected) in [
        (vec![later.clone()], None),
        (vec![with_claim.clone()], Some("k3s-server undelete shop")),
        (vec![with_claim, later], Some("k3s-server undelete shop --deletion 7")),
    ] {
        let offers = listing::offers(&volumes, &DeletionIndex(DeletionGroup::all(deletions)));
        assert_eq!(offers.first().and_then(|line| line.split('`').nth(1)), expected);
    }
}

/// Returns the deletion of one object in the shop.
fn deletion_of(id: i64, resource: &str) -> Deletion {
    let examples = vec![registry::key(resource, "shop", &id.to_string())];
    Deletion { namespace: "shop".to_owned(), id, examples, ..Deletion::default() }
}

/// Release 0.12.0 has recorded the endpoint of a pod as a workload.
#[test]
fn claim_joins_its_app_although_a_custom_resource_was_deleted_with_it() {
    let app = Deletion { has_pods: true, ..deletion_of(1, "deployments") };
    let mut claim = Deletion { follows: [1].into(), ..deletion_of(2, registry::CLAIMS) };
    claim.workloads.insert(registry::key("cilium.io/ciliumendpoints", "shop", "web-1"));

    assert_eq!(DeletionGroup::all(vec![app, claim]).len(), 1);
}

#[test]
fn routine_of_an_add_on_does_not_push_an_earlier_deletion_off_a_list() {
    let mut deletions = vec![deletion_of(0, "ingress")];
    deletions.extend((1..).take(ROUTINE_MIN).map(|id| deletion_of(id, "ci.invalid/runs")));
    deletions.extend((100..200).map(|id| deletion_of(id, "configmaps")));
    let groups = DeletionGroup::all(deletions);

    let (listed, _) = least_repeated(groups.iter().rev().collect(), 3);

    assert_eq!(Vec::from_iter(listed.iter().map(|group| group.id())), [199, 198, 0]);
    assert_eq!(groups.iter().filter(|group| group.is_routine()).count(), ROUTINE_MIN);
}

#[test]
fn only_the_own_copies_of_the_deleted_claims_in_the_namespace_are_deleted() {
    let mut state = VolumeClusterState::default();
    for (name, claim, successes) in [
        ("deleted", "shop/deleted", 1),
        ("of-other-namespace", "shop-staging/deleted", 1),
        ("bound", "shop/bound", 1),
        ("retained", "shop/retained", 1),
        ("lost", "shop/lost", 1),
        ("adopted", "shop/adopted", 0),
    ] {
        let mut record = VolumeRecord { claim: claim.to_owned(), ..VolumeRecord::default() };
        let repository = record.repository_mut(&BackupTarget::S3);
        repository.generations.push(Generation::default());
        repository.successes = successes;
        repository.attempted_at = 1;
        state.records.insert(name.to_owned(), (record, 1));
    }
    for (name, is_released) in [("bound", false), ("retained", true)] {
        let claim = format!("shop/{name}");
        let mut volume = Volume { name: name.to_owned(), claim, is_released, ..Volume::default() };
        volume.exclusion = Some("excluded by its annotation");
        state.volumes.insert(name.to_owned(), volume);
    }
    let lost = ClaimFacts { is_bound: true, ..ClaimFacts::default() };
    state.claims.insert("shop/lost".to_owned(), lost);

    let copies = DeletedCopies::of(&state, "shop");

    assert_eq!(Vec::from_iter(copies.deletable.iter().map(|copy| &copy.volume)), ["deleted"]);
    let preview = copies.preview().join("\n");
    for kept in ["shop/retained", "shop/lost", "shop/adopted"] {
        assert!(preview.contains(kept), "{preview}");
    }
}
