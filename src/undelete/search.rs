//! Chooses the backup, and checks that its objects can come back. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use k3s_server_appliance::conditions::formatting::to_the_minute;
use k3s_server_base::fix_steps;
use k3s_server_k3s::objects::metadata::ObjectType;
use k3s_server_k3s::service::api_client::Detail;
use k3s_server_settings::config::nearest;

use super::backups::{Backup, Backups};
use super::claims::{ClaimPlan, LiveVolume, MissingClaim};
use super::cluster::{Cluster, volume_type};
use super::contents::{BackupContents, ObjectId, Scope};
use super::error::{Result, UndeleteError};
use super::plan::ObjectPlan;

/// The number of older backups that are compared with the chosen one. Each is read completely, and
/// a bucket may have hundreds.
const COMPARED_MAX: usize = 10;

/// The number of similar names that an error suggests.
const SUGGESTIONS_MAX: usize = 3;

/// A backup that has been compared with the cluster.
#[derive(Debug)]
pub(super) struct ComparedBackup {
    pub(super) backup: Backup,
    pub(super) contents: BackupContents,
    pub(super) plan: ObjectPlan,
}

/// An older backup with objects that the chosen one does not bring back.
#[derive(Debug)]
pub(super) struct Alternative {
    pub(super) backup: Backup,
    pub(super) additional: Vec<ObjectId>,
}

/// What the preview says about the backups other than the chosen one.
#[derive(Debug, Default)]
pub struct OtherBackups {
    pub(super) alternatives: Vec<Alternative>,
    /// The number of older backups that were not read.
    pub(super) uncompared: usize,
    /// The reasons why backups could not be read.
    pub(super) unreadable: Vec<String>,
}

/// Everything that the preview shows and the command then does.
#[derive(Debug)]
pub struct Undeletion {
    pub(super) chosen: ComparedBackup,
    /// The plans of the missing claims, by name.
    pub(super) claims: BTreeMap<String, ClaimPlan>,
    /// The existing claims that were created again without their earlier data.
    pub(super) recreated_claims: BTreeSet<String>,
    pub(super) others: OtherBackups,
}

/// The result of a search.
#[derive(Debug)]
pub enum SearchResult {
    /// The cluster lacks these objects.
    Missing(Box<Undeletion>),
    /// The cluster has all of the backup with this name, which was named or brought back before.
    AlreadyBack(String, OtherBackups),
    /// The cluster has all that the backups have.
    NothingMissing,
}

/// What the backups that were read have in common.
#[derive(Default)]
struct Findings {
    namespaces: BTreeSet<String>,
    has_selected_objects: bool,
    /// The time of the oldest backup.
    oldest: Option<i64>,
    unreadable: Vec<UndeleteError>,
}

/// The search for the objects of one command.
pub struct Search<'a> {
    backups: &'a mut Backups,
    cluster: &'a mut Cluster,
    scope: &'a Scope,
    findings: Findings,
}

impl<'a> Search<'a> {
    /// Prepares a search.
    pub fn new(backups: &'a mut Backups, cluster: &'a mut Cluster, scope: &'a Scope) -> Self {
        Self { backups, cluster, scope, findings: Findings::default() }
    }

    /// Plans with the named backup, or else with the newest that has something to bring back.
    pub fn plan(mut self, from: Option<&str>) -> Result<SearchResult> {
        self.cluster.check_namespace()?;
        let mut older = Vec::new();
        let chosen = match from {
            Some(name) => {
                let named = self.compare(&self.backups.named(name)?)?;
                if named.as_ref().is_some_and(|compared| compared.plan.selects_nothing()) {
                    let namespace = &self.scope.namespace;
                    let text = format!("{name} has none of the requested objects in {namespace}");
                    let fix = "leave out --from, so that all backups are searched";
                    return Err(UndeleteError::new(text).fix(fix));
                }
                named
            }
            None => {
                let fix =
                    "make those backups readable; `k3s-server status` shows a server that is off";
                let unlisted = self.backups.unlisted.iter();
                self.findings.unreadable.extend(unlisted.map(|it| UndeleteError::new(it).fix(fix)));
                older = self.backups.newest_first();
                self.choose(&mut older)?
            }
        };
        let Some(chosen) = chosen else {
            return self.explain_nothing().map(|()| SearchResult::NothingMissing);
        };

        self.check_terminating_claims(&chosen.plan)?;
        if !chosen.plan.has_work() {
            let others = self.compare_others(&chosen, &older)?;
            return Ok(SearchResult::AlreadyBack(chosen.backup.name, others));
        }

        self.check_definitions(&chosen)?;
        Ok(SearchResult::Missing(Box::new(Undeletion {
            claims: self.plan_claims(&chosen)?,
            recreated_claims: self.cluster.recreated_claims()?,
            others: self.compare_others(&chosen, &older)?,
            chosen,
        })))
    }

    /// Reads a backup, and compares it with the cluster. Returns `None` if it cannot be read.
    fn compare(&mut self, backup: &Backup) -> Result<Option<ComparedBackup>> {
        let contents = match self.backups.scan(backup, self.scope) {
            Ok(contents) => contents,
            Err(error) => {
                self.findings.unreadable.push(error);
                return Ok(None);
            }
        };
        self.cluster.list_types_of(&contents)?;
        let plan = ObjectPlan::new(&contents, self.scope, &self.cluster.live);

        self.findings.namespaces.extend(contents.namespaces.iter().cloned());
        self.findings.has_selected_objects |= !plan.selects_nothing();
        self.findings.oldest = Some(backup.made);
        Ok(Some(ComparedBackup { backup: backup.clone(), contents, plan }))
    }

    /// Returns the newest backup that has something to bring back, and leaves the older ones in
    /// `candidates`. A backup of an empty or half-deleted namespace is the last resort.
    ///
    /// The search ends at a backup that is back already. Otherwise a command that is repeated would
    /// go on to what was deleted on purpose before that backup.
    fn choose(&mut self, candidates: &mut Vec<Backup>) -> Result<Option<ComparedBackup>> {
        let mut last_resort = None;
        for (index, backup) in candidates.iter().enumerate() {
            let Some(compared) = self.compare(backup)? else { continue };
            self.check_terminating_claims(&compared.plan)?;
            let ComparedBackup { contents, plan, .. } = &compared;
            let is_usable =
                plan.has_app() || plan.is_back(contents, &self.cluster.live, backup.made);
            if is_usable && !contents.is_terminating() {
                candidates.drain(..=index);
                return Ok(Some(compared));
            }
            if compared.plan.has_work() {
                last_resort.get_or_insert(index);
            }
        }

        let Some(index) = last_resort else { return Ok(None) };
        let compared = self.compare(&candidates[index])?;
        candidates.drain(..=index);
        Ok(compared)
    }

    fn compare_others(
        &mut self,
        chosen: &ComparedBackup,
        older: &[Backup],
    ) -> Result<OtherBackups> {
        let mut alternatives = Vec::new();
        for backup in older.iter().take(COMPARED_MAX) {
            let Some(ComparedBackup { backup, plan, .. }) = self.compare(backup)? else { continue };
            let additional: Vec<_> =
                plan.missing.difference(&chosen.plan.missing).cloned().collect();
            if !additional.is_empty() {
                alternatives.push(Alternative { backup, additional });
            }
        }
        Ok(OtherBackups {
            alternatives,
            uncompared: older.len().saturating_sub(COMPARED_MAX),
            unreadable: self.findings.unreadable.drain(..).map(|error| error.text).collect(),
        })
    }

    /// Fails unless the reason why nothing comes back is that the cluster has everything.
    fn explain_nothing(self) -> Result<()> {
        let Findings { namespaces, has_selected_objects, oldest, mut unreadable } = self.findings;
        let namespace = &self.scope.namespace;
        if let Some(fix) = unreadable.first().map(|error| error.fix.clone()) {
            let mut lines: Vec<_> = unreadable.drain(..).map(|error| error.text).collect();
            if oldest.is_some() {
                lines.push(format!("the other backups have nothing that {namespace} lacks"));
            }
            return Err(UndeleteError { text: lines.join("\n"), fix });
        }

        let reinstall = format!(
            "if its volumes have copies, install the app again, and run \
             `k3s-server volume restore --namespace {namespace} --restart`"
        );
        let Some(oldest) = oldest else {
            return Err(UndeleteError::new("this cluster has no backup").fix(reinstall));
        };
        if has_selected_objects {
            return Ok(());
        }
        if namespaces.contains(namespace) {
            let text = format!("no backup has an object in {namespace} that the selector matches");
            return Err(
                UndeleteError::new(text).fix("leave out -l and add --dry-run, to see all objects")
            );
        }

        let since = to_the_minute(oldest);
        let mut text = format!("no backup since {since} has the namespace {namespace}");
        let similar = similar_names(namespace, namespaces);
        if !similar.is_empty() {
            text += &format!("; did you mean {}?", similar.join(" or "));
        }
        Err(UndeleteError::new(text).fix(fix_steps::numbered([
            "correct the name, or name an older backup's file with --from",
            &format!("or, {reinstall}"),
        ])))
    }

    fn check_definitions(&mut self, chosen: &ComparedBackup) -> Result<()> {
        let mut undefined = BTreeMap::new();
        for id in &chosen.plan.missing {
            let object_type = &chosen.contents.objects[id].object_type;
            if self.cluster.discover(object_type)?.is_none() {
                undefined.entry(object_type).or_insert(id);
            }
        }
        if undefined.is_empty() {
            return Ok(());
        }

        let line = |(ObjectType { api_version, kind }, id): (&ObjectType, &ObjectId)| {
            let backup = &chosen.backup.name;
            format!("{backup} has {id}, but the cluster does not define {kind} of {api_version}")
        };
        let lines: Vec<_> = undefined.into_iter().map(line).collect();
        Err(UndeleteError::new(lines.join("\n")).fix(fix_steps::numbered([
            "install the CustomResourceDefinition first, which usually comes with its operator",
            "or select the other objects with -l",
        ])))
    }

    /// Fails if a claim is about to disappear, because its StatefulSet would make an empty one.
    fn check_terminating_claims(&self, plan: &ObjectPlan) -> Result<()> {
        let Some(ObjectId { name, .. }) = plan.terminating_claims().next() else { return Ok(()) };
        let namespace = &self.scope.namespace;
        Err(UndeleteError::new(format!("the claim {namespace}/{name} is still being deleted")).fix(
            format!(
                "wait until the pods that use it have ended, or stop them; \
             `kubectl describe pvc {name} --namespace {namespace}` names them"
            ),
        ))
    }

    fn plan_claims(&mut self, chosen: &ComparedBackup) -> Result<BTreeMap<String, ClaimPlan>> {
        let state = self.cluster.volumes()?;
        let mut plans = BTreeMap::new();
        for id in chosen.plan.missing.iter().filter(|id| id.is_claim()) {
            let plan = self.with_volume(&chosen.contents, id)?.plan(&state)?;
            plans.insert(id.name.clone(), plan);
        }
        for id in &chosen.plan.unfilled {
            let plan = self.with_volume(&chosen.contents, id)?.plan_data_only(&state)?;
            plans.insert(id.name.clone(), plan);
        }
        Ok(plans)
    }

    /// Finds the volume of a claim in the backup and in the cluster.
    fn with_volume<'b>(
        &mut self,
        contents: &'b BackupContents,
        id: &ObjectId,
    ) -> Result<MissingClaim<'b>> {
        let claim = format!("{}/{}", self.scope.namespace, id.name);
        let Some(mut volume) = contents.volume_of(id) else {
            return Err(UndeleteError::new(format!("cannot read {claim}: it is not protobuf")));
        };
        if volume.is_empty() {
            // The claim may have got its volume after the backup.
            volume = self.cluster.retained_volume(&claim)?.unwrap_or_default();
        }

        let mut in_cluster = None;
        if !volume.is_empty() {
            in_cluster = self.cluster.get(&volume_type(), &volume, Detail::Whole)?;
        }
        Ok(MissingClaim {
            claim,
            in_backup: contents.volumes.get(&volume),
            in_cluster: in_cluster.as_ref().map(LiveVolume::of),
            volume,
        })
    }
}

/// Returns the names that are nearest to a mistyped one, and then those that contain it.
pub(super) fn similar_names(typed: &str, mut names: BTreeSet<String>) -> Vec<String> {
    let mut similar = Vec::new();
    while let Some(near) = nearest(typed, names.iter().map(String::as_str)).map(str::to_owned) {
        names.remove(&near);
        similar.push(near);
    }
    similar.extend(names.into_iter().filter(|name| name.contains(typed) || typed.contains(name)));
    similar.truncate(SUGGESTIONS_MAX);
    similar
}
