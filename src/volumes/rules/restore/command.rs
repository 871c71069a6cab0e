//! The meaning of the arguments of `volume restore`, and of the names in them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::model::failure::{Result, VolumeFailure};
use crate::model::records::{Generation, HoldScope};
use crate::model::state::{Volume, VolumeClusterState};
use k3s_server_base::fix_steps::{self, quoted};

/// The operator's choice of a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GenerationChoice {
    /// The generation with this number.
    Number(u64),
    /// The generation with this id, where two have the same number.
    Id(u32),
    /// The newest consistent generation that is not later than this time, in seconds since 1970.
    NotAfter(i64),
}

impl GenerationChoice {
    /// Returns whether the choice admits a generation. A time admits all earlier consistent ones.
    pub fn matches(self, generation: &Generation) -> bool {
        match self {
            Self::NotAfter(time) => !generation.is_unverified && generation.time <= time,
            Self::Number(number) => generation.number == number,
            Self::Id(id) => generation.id == format!("{id:08x}"),
        }
    }
}

/// The arguments of `volume restore`. `cli::volume` describes them.
#[derive(Clone, Debug, Default)]
pub struct RestoreCommand {
    pub claim: Option<String>,
    pub namespace: Option<String>,
    /// The names of the only volumes that a command without a claim is about, if it has any.
    pub only: BTreeSet<String>,
    /// The earlier volume whose data each recreated one gets, if the command knows that.
    pub sources: BTreeMap<String, String>,
    pub from_node: Option<String>,
    pub to: Option<String>,
    pub at: Option<GenerationChoice>,
    pub from: Option<String>,
    pub directory: Option<(String, PathBuf)>,
    pub is_alone: bool,
    pub may_restart: bool,
    pub is_dry_run: bool,
}

/// The data that a command asks for. The manual has the same table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreIntent<'a> {
    /// The newest data, but no directory with files is replaced.
    Missing,
    /// The newest data, which may be the present directory.
    Newest,
    /// The newest data apart from the present directory.
    LastCopy,
    /// The data from before the claim was created again, or else as [`Self::Missing`].
    Predecessor,
    /// The newest data of the named volume or claim.
    Volume(&'a str),
    /// A generation of the volume, or of the named volume or claim.
    Generation(GenerationChoice, Option<&'a str>),
    /// The directory on a node and at a path.
    Directory(&'a (String, PathBuf)),
}

impl RestoreCommand {
    /// Returns the data that the command asks for.
    pub fn intent(&self) -> RestoreIntent<'_> {
        match self {
            Self { directory: Some(directory), .. } => RestoreIntent::Directory(directory),
            Self { at: Some(at), from, .. } => RestoreIntent::Generation(*at, from.as_deref()),
            Self { from: Some(from), .. } => RestoreIntent::Volume(from),
            Self { to: Some(_), .. } | Self { from_node: Some(_), .. } => RestoreIntent::Newest,
            Self { claim: Some(_), .. } => RestoreIntent::LastCopy,
            Self { namespace: Some(_), .. } => RestoreIntent::Predecessor,
            Self { .. } => RestoreIntent::Missing,
        }
    }

    /// Returns the scope of a command that stops, restores and starts several apps together. A move
    /// loses no data, so it stops one app at a time.
    pub fn joint_scope(&self) -> Option<HoldScope> {
        let scope =
            if self.namespace.is_some() { HoldScope::Namespace } else { HoldScope::Missing };
        (self.may_restart && !self.is_dry_run && self.claim.is_none() && self.from_node.is_none())
            .then_some(scope)
    }

    /// Returns whether the command moves a volume off its node.
    pub fn moves(&self, volume: &Volume) -> bool {
        let is_left = self.from_node.as_ref() == Some(&volume.node);
        self.to.as_ref().map_or(is_left, |to| *to != volume.node)
    }

    /// Returns the volumes that the command is about.
    pub fn volumes<'a>(&self, state: &'a VolumeClusterState) -> Result<Vec<&'a Volume>> {
        if let Some(claim) = &self.claim {
            return Ok(vec![existing(state, &resolve(state, claim)?)?]);
        }
        let all = state.bound_volumes().filter(|volume| {
            self.includes(volume)
                && self.namespace.as_ref().is_none_or(|it| it == volume.namespace())
                && self.from_node.as_ref().is_none_or(|it| *it == volume.node)
        });
        Ok(all.collect())
    }

    fn includes(&self, volume: &Volume) -> bool {
        if self.only.is_empty() {
            volume.exclusion.is_none()
        } else {
            self.only.contains(&volume.name)
        }
    }
}

/// Returns the volume of a name, or says how the data of a deleted one comes back.
pub fn existing<'a>(state: &'a VolumeClusterState, name: &str) -> Result<&'a Volume> {
    state.volumes.get(name).ok_or_else(|| {
        let claim = &state.record(name).claim;
        let namespace = claim.split('/').next().unwrap_or_default();
        VolumeFailure::other(format!("the volume {name} of {claim} was deleted"))
            .with_fix(fix_for_deleted_app(state, namespace))
    })
}

/// Returns the steps that give the deleted claims of a namespace volumes again.
pub fn fix_for_deleted_app(state: &VolumeClusterState, namespace: &str) -> String {
    let prefix = format!("{namespace}/");
    let namespace = quoted(namespace);

    let mut steps = Vec::new();
    for claim in state.claims.keys().filter(|claim| may_be_lost(state, claim)) {
        let Some(name) = claim.strip_prefix(&prefix) else { continue };
        steps.push(format!(
            "if the claim {name} is Lost, its volumeName names a deleted volume: stop its pods, \
             and run `kubectl delete pvc {name} --namespace {namespace}`"
        ));
    }
    steps.push(format!("bring the app back with its data: `k3s-server undelete {namespace}`"));
    steps.push(
        "or install it again with claims that have no volumeName, after which \
         `k3s-server status` prints the command that restores their data"
            .to_owned(),
    );
    fix_steps::numbered(steps)
}

/// Returns the command that gives a recreated claim the data of its earlier volume together with
/// the Secrets of that time, if they were deleted too and are recorded.
pub fn undelete_command(state: &VolumeClusterState, earlier: &str) -> Option<String> {
    let deletion = state.deletions.get(earlier)?;
    let namespace = quoted(state.record(earlier).claim.split('/').next()?);
    Some(format!("k3s-server undelete {namespace} --deletion {deletion} --replace"))
}

/// Returns whether a claim that has had a local volume names one that is not among the existing
/// ones. It may also have a volume of another kind now.
fn may_be_lost(state: &VolumeClusterState, claim: &str) -> bool {
    state.claims[claim].is_bound
        && state.bound_volumes().all(|volume| volume.claim != claim)
        && state.records.values().any(|(record, _)| record.claim == claim)
}

/// Returns the volumes that the operator may mean by `NAMESPACE/CLAIM`, by a claim's name alone, or
/// by a volume's own name. They have one claim, and the one that is bound to it comes first.
pub fn named<'a>(state: &'a VolumeClusterState, text: &str) -> Result<Vec<&'a str>> {
    let existing =
        state.volumes.values().map(|it| (u8::from(it.is_released), &*it.name, &*it.claim));
    let deleted = state.records.iter().filter(|(name, _)| !state.volumes.contains_key(*name));
    let mut all: Vec<_> =
        existing.chain(deleted.map(|(name, it)| (2, &**name, &*it.0.claim))).collect();
    all.retain(|&(_, name, claim)| {
        [name, claim, claim.rsplit('/').next().unwrap_or(claim)].contains(&text)
    });
    all.sort_unstable();
    let best = all.iter().filter(|it| it.0 == all[0].0);
    match Vec::from_iter(best.map(|it| it.2).collect::<BTreeSet<_>>())[..] {
        [claim] => Ok(all.iter().filter(|it| it.2 == claim).map(|it| it.1).collect()),
        [] => Err(VolumeFailure::other(format!("no local volume or claim is named {text:?}"))
            .with_fix("run `k3s-server volume list`, which shows them all")),
        ref claims => Err(ambiguous(text, claims)),
    }
}

/// Returns the one volume that a name means: the existing one of a claim, or its only deleted one.
pub fn resolve(state: &VolumeClusterState, text: &str) -> Result<String> {
    let kind = |name| state.volumes.get(name).map(|volume: &Volume| volume.is_released);
    let all = named(state, text)?;
    match all[..] {
        [first, second, ..] if kind(first) == kind(second) => Err(ambiguous(text, &all)),
        _ => Ok(all[0].to_owned()),
    }
}

fn ambiguous(text: &str, meanings: &[&str]) -> VolumeFailure {
    VolumeFailure::other(format!("{text:?} is ambiguous: {}", meanings.join(", ")))
        .with_fix("repeat the command with one of these names")
}
