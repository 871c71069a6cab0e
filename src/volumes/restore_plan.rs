//! Decides the next step of a restore, whether a volume may move, and what a finished restore
//! changes in Kubernetes.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::choice::{self, Candidate, Choice, Source};
use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::records::{BackupTarget, DirectoryState, RestoreBasis, RestoreOrder, VolumeRecord};
use crate::state::{Volume, VolumeClusterState};
use k3s_server_appliance::conditions::formatting::span;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::etcdserverpb::{RangeRequest, TxnRequest};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::schema::{NodeObject, Pod};
use k3s_server_k3s::objects::{self, Object as _, ObjectChange};

/// The taints that confirm a node as down: the two that the servers set, and the operator's.
const DOWN_TAINTS: [&str; 3] = [
    "board.k3s-server.io/off",
    "board.k3s-server.io/shut-down",
    "node.kubernetes.io/out-of-service",
];

/// The operator's choice of a generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GenerationChoice {
    /// The newest generation.
    #[default]
    Newest,
    /// The generation with this number.
    Number(u64),
    /// The generation with this id, where two have the same number.
    Id(u32),
    /// The newest consistent generation that is not later than this time, in seconds since 1970.
    NotAfter(i64),
}

/// The options of `volume restore`.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The node to move the volume to.
    pub to: Option<String>,
    /// The generation.
    pub at: GenerationChoice,
    /// The volume whose copies are restored, if it is another one.
    pub from: Option<String>,
    /// The node and the path of a directory that is used instead of a generation.
    pub directory: Option<(String, PathBuf)>,
    /// Whether a directory that is present is left alone.
    pub only_if_missing: bool,
}

/// The next step of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// The volume already has the newest data, on the right node.
    Nothing,
    /// The volume's node makes a backup, and the restore is then planned again.
    LastCopy,
    /// A board carries out this order. If that board is not the destination, a move follows.
    Order(RestoreOrder),
}

/// A step with the facts that the operator is told before it.
#[derive(Clone, Debug)]
pub struct RestorePlan {
    /// The step.
    pub step: RestoreStep,
    /// The lines to print.
    pub notes: Vec<String>,
}

/// The facts about a volume's app that a restore depends on.
#[derive(Clone, Debug, Default)]
pub struct ClaimUsage {
    /// The pods that use the claim, are bound to a node, and have not ended.
    pub pods: Vec<(Pod, KeyValue)>,
    /// Whether Kubernetes has the volume's Node tainted as down, or no longer has it.
    pub is_node_marked_down: bool,
}

impl ClaimUsage {
    /// Reads the facts from a quorum.
    pub async fn read(datastore: &ClientTarget, volume: &Volume) -> Result<Self> {
        let (namespace, claim) = volume.claim.split_once('/').unwrap_or_default();
        let (prefix, mut pods) = (format!("{}{namespace}/", Pod::PREFIX), Vec::new());
        let mut unreadable = BTreeSet::new();
        let mut add = |stored: &KeyValue| match Pod::read(&stored.value) {
            Some(pod) => {
                let mut claims = pod.spec.volumes.iter().filter_map(|it| it.source.claim.as_ref());
                let is_placed = !pod.spec.node_name.is_empty() && !pod.has_ended();
                if is_placed && claims.any(|used| used.name == claim) {
                    pods.push((pod, stored.clone()));
                }
            }
            None => drop(unreadable.insert(String::from_utf8_lossy(&stored.key).into_owned())),
        };
        objects::each(datastore, &prefix, false, &mut add).await.cannot("list the pods")?;
        if let Some(key) = unreadable.first() {
            return Err(VolumeFailure::other(format!("cannot read {key}: it is not protobuf")));
        }
        let mut client = KvClient::new(datastore.open().await.cannot("reach the datastore")?);
        let range = RangeRequest { key: NodeObject::key(&volume.node), ..RangeRequest::default() };
        let node = client.range(range).await.cannot("read the Node")?.into_inner().kvs.pop();
        let is_node_marked_down = node.is_none_or(|node| {
            let taints = NodeObject::read(&node.value).unwrap_or_default().spec.taints;
            taints.iter().any(|taint| DOWN_TAINTS.contains(&&*taint.key))
        });
        Ok(Self { pods, is_node_marked_down })
    }

    /// Returns the fix that stops the pods.
    pub fn how_to_stop(&self, volume: &Volume) -> String {
        let namespace = volume.claim.split('/').next().unwrap_or_default();
        let command = |(pod, _): &(Pod, KeyValue)| {
            let scale = |kind, name| format!("scale {kind} {name} --replicas=0");
            let action = match pod.controller().map(|owner| (&*owner.kind, &*owner.name)) {
                Some(("StatefulSet", name)) => scale("statefulset", name),
                // A Deployment names its ReplicaSets after itself and the hash of their template.
                Some(("ReplicaSet", name)) => {
                    let hash = pod.metadata.labels.get("pod-template-hash");
                    let deployment = hash.and_then(|hash| name.strip_suffix(&format!("-{hash}")));
                    deployment.map_or(scale("replicaset", name), |name| scale("deployment", name))
                }
                Some(_) | None => format!("delete pod {}", pod.metadata.name),
            };
            format!("`kubectl {action} --namespace={namespace}`")
        };
        let commands: BTreeSet<_> = self.pods.iter().map(command).collect();
        format!(
            "stop the app with {}, and repeat the command",
            Vec::from_iter(commands).join(" and ")
        )
    }

    /// Returns the names of the pods on a node.
    pub fn pods_on(&self, node: &str) -> Vec<String> {
        let there = self.pods.iter().filter(|(pod, _)| pod.spec.node_name == node);
        there.map(|(pod, _)| pod.metadata.name.clone()).collect()
    }
}

/// Plans a restore from the records, which a survey has just refreshed. `has_last_copy` is whether
/// the step [`RestoreStep::LastCopy`] was done.
pub fn plan(
    state: &VolumeClusterState,
    volume: &Volume,
    options: &RestoreOptions,
    has_last_copy: bool,
) -> Result<RestorePlan> {
    let step = |step| Ok(RestorePlan { step, notes: Vec::new() });
    let (record, all) = (state.record(&volume.name), choice::candidates(state, &volume.name));
    let destination = options.to.as_ref().unwrap_or(&volume.node);
    let is_move = *destination != volume.node;
    let is_up = state.board_of(&volume.node).is_some_and(|board| board.is_up);
    let own = record.directory(&volume.node, &volume.path).filter(|_| is_up);
    let named = named(state, volume, options)?;
    if let Some(DirectoryState::Unmounted(point)) = own.map(|own| &own.state)
        && (!is_move || named.is_none())
    {
        return Err(VolumeFailure::unmounted(&volume.node, point));
    }
    if let Some(named) = named {
        return Ok(order(state, volume, options, &named, &all));
    }
    // Without a survey, the directory on a running board may have any changes.
    if is_move && is_up && own.is_none() && !has_last_copy {
        return step(RestoreStep::LastCopy);
    }
    // The volume's own directory is given up if it was just copied, if the operator moves the
    // volume off an unreachable board, or names only the claim, which asks for its last copy.
    let gives_up_own = match is_move {
        true => has_last_copy || !is_up,
        false => options.to.is_none() && !options.only_if_missing,
    };
    let chosen = match choice::choose(state, volume, &all, gives_up_own) {
        Choice::Newest(chosen) => chosen,
        Choice::Nothing
            if !gives_up_own && own.is_some_and(|it| it.state == DirectoryState::Empty) =>
        {
            return step(if is_move { RestoreStep::LastCopy } else { RestoreStep::Nothing });
        }
        undecided @ (Choice::Nothing | Choice::Undecided { .. }) => {
            return Err(choice::refusal(state, volume, &undecided, options.to.as_deref()));
        }
    };
    if chosen.is_live_directory_of(volume) {
        return step(if is_move { RestoreStep::LastCopy } else { RestoreStep::Nothing });
    }
    match own.map(|own| &own.state) {
        Some(DirectoryState::Empty) if options.only_if_missing && chosen.bytes == Some(0) => {
            step(RestoreStep::Nothing)
        }
        Some(DirectoryState::Present) if options.only_if_missing => {
            let message = format!("its directory is older than {chosen}");
            Err(VolumeFailureKind::Diverged.because(message).with_fix(format!(
                "stop the app, and run `{}`",
                choice::command_for_newest(state, volume, &chosen)
            )))
        }
        // The directory has nothing that its last copy lacks.
        Some(_) | None if has_last_copy => Ok(order(state, volume, options, &chosen, &[])),
        Some(_) | None => Ok(order(state, volume, options, &chosen, &all)),
    }
}

/// Returns the data that the operator has named with `--at`, `--from` or `--use`, if any.
fn named(
    state: &VolumeClusterState,
    volume: &Volume,
    options: &RestoreOptions,
) -> Result<Option<Candidate>> {
    let source = options.from.as_ref().unwrap_or(&volume.name);
    if options.from.is_none()
        && options.directory.is_none()
        && options.at == GenerationChoice::Newest
    {
        return Ok(None);
    }
    let mut all = choice::everything(state, source);
    all.retain(|candidate| match (&candidate.source, &options.directory) {
        (Source::Directory(found), Some((node, path))) => {
            found.node == *node && found.path == *path
        }
        (Source::Generation { generation, .. }, None) => match options.at {
            GenerationChoice::Newest => !generation.is_unverified,
            GenerationChoice::NotAfter(time) => {
                !generation.is_unverified && generation.time <= time
            }
            GenerationChoice::Number(number) => generation.number == number,
            GenerationChoice::Id(id) => generation.id == format!("{id:08x}"),
        },
        (Source::Directory(_), None) | (Source::Generation { .. }, Some(_)) => false,
    });
    // A number that two generations have names neither, even if one has superseded the other.
    let found = match options.at {
        GenerationChoice::Newest => choice::newest(&all),
        GenerationChoice::NotAfter(_) => {
            Vec::from_iter(all.into_iter().max_by_key(|it| (it.time, it.number())))
        }
        GenerationChoice::Number(_) | GenerationChoice::Id(_) => all,
    };
    match &found[..] {
        [one] if one.obstacle.is_none() => Ok(Some(one.clone())),
        [] => {
            let message = match options.directory {
                Some(_) => "it has no directory that matches --use",
                None if options.at == GenerationChoice::Newest => "it has no consistent copy",
                None => "it has no generation that matches --at",
            };
            let fix = format!("run `k3s-server volume list {source}`, which shows all that it has");
            Err(VolumeFailure::other(message).with_fix(fix))
        }
        [..] => {
            let undecided = Choice::among(found, &choice::candidates(state, source), Vec::new());
            Err(choice::refusal(state, volume, &undecided, options.to.as_deref()))
        }
    }
}

/// Returns the order that gives a volume the chosen data, which supersedes all that is known.
fn order(
    state: &VolumeClusterState,
    volume: &Volume,
    options: &RestoreOptions,
    chosen: &Candidate,
    all: &[Candidate],
) -> RestorePlan {
    let record = state.record(&volume.name);
    let is_named = options.at != GenerationChoice::Newest
        || options.from.is_some()
        || options.directory.is_some();
    let destination = options.to.as_ref().unwrap_or(&volume.node);
    let stays = *destination == volume.node;
    let is_explicit = is_named || (options.to.is_none() && !options.only_if_missing);
    // Changes on a board that is off are not given up unless the operator has chosen other data, so
    // they are reported when that board returns.
    let mut directories = record.directories.clone();
    let is_off = |node: &str| state.board_of(node).is_none_or(|board| !board.is_up);
    for directory in directories.iter_mut().filter(|it| !is_named && is_off(&it.node)) {
        directory.changes = None;
    }
    let mut basis = RestoreBasis {
        supersedes: crate::history::all_ids(&record.generations(), &directories),
        is_explicit,
        needs_backup: is_named || !stays || record.choice.is_some(),
        ..RestoreBasis::default()
    };
    basis.supersedes.extend(record.choice.iter().filter_map(|it| it.past.last().cloned()));
    let (source, target, generation, node) = match &chosen.source {
        Source::Generation { volume: source, target, generation } => {
            basis.id.clone_from(&generation.id);
            // Otherwise a descendant that the record lacks is welcome.
            let is_exact = is_named || chosen.id != generation.id;
            (source.clone(), target.clone(), is_exact.then_some(generation.number), destination)
        }
        Source::Directory(directory) => {
            (basis.directory, basis.needs_backup) = (Some(directory.path.clone()), true);
            // No server has this name, so a release that ignores the basis restores nothing.
            (volume.name.clone(), BackupTarget::Server(String::new()), None, &directory.node)
        }
    };
    // A board without a survey decides by itself whether its directory is current.
    let is_unknown = record.directory(&volume.node, &volume.path).is_none();
    let only_if_missing = *node == volume.node && !is_explicit && is_unknown;
    let (node, basis) = (node.clone(), Some(basis));
    let order = RestoreOrder { source, target, generation, node, only_if_missing, basis };
    RestorePlan { step: RestoreStep::Order(order), notes: notes(state, volume, chosen, all) }
}

/// Returns how old the chosen data is, and what newer data it leaves out.
fn notes(
    state: &VolumeClusterState,
    volume: &Volume,
    chosen: &Candidate,
    all: &[Candidate],
) -> Vec<String> {
    let age = span(state.now.saturating_sub(chosen.time).try_into().unwrap_or(0));
    let mut notes = vec![match &chosen.source {
        Source::Generation { generation, .. } if generation.time == chosen.time => {
            format!("using {chosen}, which is {age} old")
        }
        Source::Generation { .. } | Source::Directory(_) => format!("using {chosen}"),
    }];
    let is_up = state.board_of(&volume.node).is_some_and(|board| board.is_up);
    if !is_up && matches!(chosen.source, Source::Generation { .. }) {
        notes.push(format!(
            "{} is unreachable, so no newer copy can be made: anything that the app wrote after that \
             time stays there",
            volume.node
        ));
    }
    let is_left_out = |it: &&Candidate| it.is_live_directory_of(volume) && !chosen.covers(it);
    let own = all.iter().find(is_left_out).filter(|_| is_up);
    notes.extend(own.map(|own| format!("{own} has other data, and is kept under another name")));
    let unverified =
        choice::everything(state, &volume.name).into_iter().filter(Candidate::is_unverified);
    let newer = unverified.filter(|it| !chosen.covers(it)).max_by_key(|it| it.time);
    notes.extend(newer.map(|newer| format!("{newer} is newer, and only --at restores it")));
    notes
}

/// Checks that a volume may be restored onto a node. The store repeats this check before it moves
/// the volume.
pub fn check(
    state: &VolumeClusterState,
    volume: &Volume,
    usage: &ClaimUsage,
    node: &str,
) -> Result<()> {
    let is_up = |node| state.board_of(node).is_some_and(|board| board.is_up);
    if !is_up(node) {
        let message = format!("no running board with k3s-server is the node {node}");
        let fix = choice::destination(state, volume).map(|other| {
            let name = choice::name_of(volume);
            format!("start that board, or run `k3s-server volume restore {name} --to {other}`")
        });
        return Err(VolumeFailure { fix, ..VolumeFailure::other(message) });
    }
    state.moved(volume, node)?;
    let (old, pods) = (&volume.node, usage.pods_on(&volume.node));
    let is_down = usage.is_node_marked_down && !is_up(old);
    // Pods that wait for a missing directory do not use it.
    let record = state.record(&volume.name);
    let own = record.directory(old, &volume.path).filter(|_| is_up(old));
    let is_missing = own.is_some_and(|own| own.state == DirectoryState::Missing);
    if old == node || is_down || is_missing || pods.is_empty() {
        return Ok(());
    }
    let failure = VolumeFailureKind::InUse.because(format!(
        "the node {old} is not confirmed down, and these pods use the volume there: {}",
        pods.join(", ")
    ));
    // No kubelet confirms that a pod on an unreachable board has stopped.
    Err(failure.with_fix(match is_up(old) {
        true => usage.how_to_stop(volume),
        false => format!(
            "make sure that {old} is powered off, run `kubectl taint node {old} \
             node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`, and repeat the command"
        ),
    }))
}

/// Returns the transaction that writes a volume's record together with changes to objects.
pub fn transaction(
    state: &VolumeClusterState,
    name: &str,
    record: &VolumeRecord,
    changes: Vec<(KeyValue, ObjectChange)>,
) -> TxnRequest {
    let mut transaction = state.replacing(name, Some(record));
    for (object, change) in changes {
        let TxnRequest { compare, success, .. } = objects::unless_changed(&object, change);
        transaction.compare.extend(compare);
        transaction.success.extend(success);
    }
    transaction
}

/// Returns the changes to Kubernetes' objects that complete a restore. They are committed in one
/// transaction with the volume's record, so a move cannot be left half done.
///
/// The API server refuses to change a volume's node affinity. Deleting and recreating the object
/// would leave the claim lost in between, so the stored object is edited instead.
pub fn completion(
    state: &VolumeClusterState,
    volume: &Volume,
    usage: &ClaimUsage,
    node: &str,
) -> Result<Vec<(KeyValue, ObjectChange)>> {
    let moved = state.moved(volume, node)?;
    let moved = moved.map(|value| (volume.object.clone(), ObjectChange::Write(value)));
    let pods = usage.pods.iter().filter_map(|(pod, stored)| {
        let is_left_behind = pod.spec.node_name != node;
        // The kubelet retries a failed mount only every two minutes, but tries a new pod at once.
        let is_replaced = pod.controller().is_some_and(|owner| {
            !pod.is_ready() && matches!(&*owner.kind, "ReplicaSet" | "StatefulSet")
        });
        let change = if is_left_behind && pod.metadata.finalizers.is_empty() {
            // No kubelet would confirm a graceful deletion, and a StatefulSet waits for that.
            ObjectChange::Delete
        } else if is_left_behind || is_replaced {
            ObjectChange::Write(objects::pod::deleted(&stored.value, state.now)?)
        } else {
            return None;
        };
        Some((stored.clone(), change))
    });
    Ok(moved.into_iter().chain(pods).collect())
}
