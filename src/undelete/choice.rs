//! Chooses the deletion or the backup that a command takes.

use std::collections::BTreeSet;

use k3s_server_base::fix_steps;
use k3s_server_k3s::objects::references;
use k3s_server_settings::config::nearest;
use k3s_server_volumes::state::VolumeClusterState;

use super::differences::{COPY_LABEL, Difference};
use super::error::{Result, UndeleteError};
use super::plan::release_revision;
use super::records::groups::DeletionGroup;
use super::sources::{Candidate, Sources};
use super::undeletion::SourceChoice;

/// The number of backups that are read after one that would do. Each is read completely, and a
/// bucket may have hundreds.
const FURTHER_BACKUPS_MAX: usize = 10;

/// The number of similar names that an error suggests.
const SUGGESTIONS_MAX: usize = 3;

/// The seconds for which an installation has to last before its Secrets count as those of a claim
/// that it has inherited.
const ESTABLISHED_AFTER: u64 = 86_400;

/// What a backup has of the things that were deleted since, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BackupWorth {
    Nothing,
    /// The backup was made while the namespace was being deleted.
    Remains,
    OtherObjects,
    Workload,
    Claim,
    ClaimAndWorkload,
}

impl Sources<'_, '_> {
    /// Returns the source that the request names, or else the latest deletion of an app.
    pub(super) fn choose(&mut self) -> Result<Candidate> {
        match &self.request.source {
            SourceChoice::Latest => self.latest(),
            SourceChoice::Deletion(id) => self.named_deletion(*id),
            SourceChoice::Backup(name) => self.named_backup(name),
        }
    }

    fn named_deletion(&mut self, id: i64) -> Result<Candidate> {
        let namespace = &self.request.scope.namespace;
        let Some(group) = self.index.of(namespace).into_iter().find(|it| it.contains(id)).cloned()
        else {
            let text = format!("the cluster has no record of a deletion {id} in {namespace}");
            let fix = format!("`k3s-server undelete {namespace} --dry-run` lists the deletions");
            return Err(UndeleteError::new(text).fix(fix));
        };

        let candidate = self.read_records(&group)?;
        if candidate.plan.selects_nothing() && candidate.contents.unreadable.is_empty() {
            let text = format!("the deletion {id} has no object that the selector matches");
            return Err(
                UndeleteError::new(text).fix("leave out -l and add --dry-run, to see all objects")
            );
        }
        Ok(candidate)
    }

    fn named_backup(&mut self, name: &str) -> Result<Candidate> {
        let backup = self.backups.get()?.named(name)?;
        let candidate = self.read_backup(&backup)?.ok_or_else(|| self.unreadable.remove(0))?;
        if candidate.plan.selects_nothing() {
            let namespace = &self.request.scope.namespace;
            let text = format!("{name} has none of the requested objects in {namespace}");
            let fix = "leave out --from, so that the records and all backups are searched";
            return Err(UndeleteError::new(text).fix(fix));
        }
        Ok(candidate)
    }

    /// Returns the latest deletion of an app. The loss of an object that a workload needs counts as
    /// one, but that of a ConfigMap which another has replaced does not.
    ///
    /// The search ends at a deletion that was brought back before. Otherwise a command that is
    /// repeated would go on to what was deleted on purpose before that one.
    fn latest(&mut self) -> Result<Candidate> {
        let groups =
            Vec::from_iter(self.index.of(&self.request.scope.namespace).into_iter().cloned());
        let mut in_use = BTreeSet::new();
        if groups.iter().any(|group| !group.is_app()) {
            in_use = self.with_reader(async |reader| reader.deletions_in_use().await)?;
        }

        let mut minor_groups = Vec::new();
        for (position, group) in groups.iter().enumerate() {
            if !group.is_app() && group.undeleted_at().is_none() {
                if !group.parts().iter().any(|part| in_use.contains(&part.id)) {
                    minor_groups.push(group);
                } else if let Some(candidate) = self.first_with_loss(&[group])? {
                    return Ok(candidate);
                }
                continue;
            }

            let mut candidate = self.read_records(group)?;
            if candidate.plan.selects_nothing() && !self.request.scope.selector.selects_all() {
                continue;
            }
            let mut chosen = group;
            for earlier in &groups[position + 1..] {
                if let Some(original) = self.original_installation(chosen, &candidate, earlier)? {
                    candidate = original;
                    chosen = earlier;
                }
            }

            let Some(revision) = chosen.undeleted_at() else { return Ok(candidate) };
            if candidate.plan.has_work() {
                return Ok(candidate);
            }
            minor_groups.retain(|minor| minor.id() > revision);
            return Ok(self.first_with_loss(&minor_groups)?.unwrap_or(candidate));
        }
        self.without_recorded_app(&groups, &minor_groups)
    }

    /// Returns an earlier deletion of the same app if a short installation has followed it, with
    /// other Secrets but on the same claim. The data in that claim needs the earlier Secrets.
    fn original_installation(
        &mut self,
        later: &DeletionGroup,
        of_later: &Candidate,
        earlier: &DeletionGroup,
    ) -> Result<Option<Candidate>> {
        let is_short =
            later.first().began_at.abs_diff(earlier.first().ended_at) < ESTABLISHED_AFTER;
        let is_same_app = !later.first().workloads.is_disjoint(&earlier.first().workloads);
        let was_back = earlier.undeleted_at().is_some_and(|revision| revision < later.id());
        if !is_short || !is_same_app || was_back || !self.has_inherited_claim(later, earlier)? {
            return Ok(None);
        }

        let original = self.read_records(earlier)?;
        let data = |candidate: &Candidate, id| {
            let secret = candidate.contents.objects.get(id)?.manifest.as_ref()?;
            Some(secret.secret_data())
        };
        let ids = original.contents.objects.keys();
        let mut secrets = ids.filter(|id| id.is_secret() && release_revision(id).is_none());
        let has_other_secret = secrets
            .any(|id| data(of_later, id).is_some_and(|later| Some(later) != data(&original, id)));
        Ok(if has_other_secret { Some(original) } else { None })
    }

    /// Returns whether the workloads of a deletion used a claim from before an earlier deletion.
    fn has_inherited_claim(&self, later: &DeletionGroup, earlier: &DeletionGroup) -> Result<bool> {
        if later
            .parts()
            .iter()
            .any(|it| !it.claims.is_empty() && it.follows.contains(&earlier.id()))
        {
            return Ok(true);
        }
        self.cluster.with_records(async |records| {
            for claim in later.needs().filter_map(|need| references::first_claim(need)) {
                if records.get(claim).await?.is_some_and(|it| it.create_revision < earlier.id()) {
                    return Ok(true);
                }
            }
            Ok(false)
        })
    }

    /// Chooses among the backups and the deletions of single objects. An app may have been deleted
    /// before the records began, or its record may have expired.
    fn without_recorded_app(
        &mut self,
        groups: &[DeletionGroup],
        minor_groups: &[&DeletionGroup],
    ) -> Result<Candidate> {
        let minor = self.first_with_loss(minor_groups)?;
        // What was deleted after a later backup would have a record.
        let first_record = self.index.deletions().map(|deletion| deletion.began_at).min();
        let made_before = if minor.is_some() { first_record } else { None };

        let backup = match self.best_backup(made_before.unwrap_or(i64::MAX))? {
            Some((worth, backup)) if worth >= BackupWorth::Workload => return Ok(backup),
            other => other.map(|(_, backup)| backup),
        };
        match (minor, backup, groups.first()) {
            (Some(minor), ..) => Ok(minor),
            (None, Some(backup), _) if backup.plan.has_work() || self.unreadable.is_empty() => {
                Ok(backup)
            }
            (None, None, Some(latest)) if self.unreadable.is_empty() => {
                self.named_deletion(latest.id())
            }
            (None, ..) => Err(self.explain_nothing()),
        }
    }

    /// Returns the first of these groups with an object that is missing, or with a Secret that has
    /// other content now. They have no claims.
    fn first_with_loss(&mut self, groups: &[&DeletionGroup]) -> Result<Option<Candidate>> {
        for group in groups {
            let candidate = self.read_records(group)?;
            if candidate.plan.has_work() || !candidate.contents.unreadable.is_empty() {
                return Ok(Some(candidate));
            }

            for (id, difference) in self.differences(&candidate, &VolumeClusterState::default())? {
                let stored = candidate.contents.objects[&id].manifest.as_ref();
                let was_replaced =
                    stored.is_some_and(|it| it.metadata.labels.contains_key(COPY_LABEL));
                if difference == Difference::Secret && !was_replaced {
                    return Ok(Some(candidate));
                }
            }
        }
        Ok(None)
    }

    /// Returns the newest of the backups from before a time that have the most of a deleted app.
    fn best_backup(&mut self, made_before: i64) -> Result<Option<(BackupWorth, Candidate)>> {
        let backups = self.backups.get()?;
        let fix = "make those backups readable; `k3s-server status` shows a server that is off";
        self.unreadable.extend(backups.unlisted.iter().map(|it| UndeleteError::new(it).fix(fix)));

        let mut best: Option<(BackupWorth, Candidate)> = None;
        let mut further = 0;
        for backup in backups.newest_first().into_iter().filter(|it| it.made <= made_before) {
            further += usize::from(best.is_some());
            let best_worth = best.as_ref().map(|(worth, _)| *worth);
            if further > FURTHER_BACKUPS_MAX || best_worth == Some(BackupWorth::ClaimAndWorkload) {
                break;
            }

            let Some(candidate) = self.read_backup(&backup)? else { continue };
            let worth = self.worth(&candidate);
            if !candidate.plan.selects_nothing() && Some(worth) > best_worth {
                best = Some((worth, candidate));
            }
        }
        Ok(best)
    }

    fn worth(&self, Candidate { contents, plan, .. }: &Candidate) -> BackupWorth {
        let mut deleted: Vec<_> = plan.deleted(contents, &self.cluster.live).collect();
        deleted.extend(plan.terminating_claims());
        let has_claim = deleted.iter().any(|id| id.is_claim());
        let has_workload = deleted.iter().any(|id| id.runs_pods());

        match (has_claim, has_workload) {
            _ if deleted.is_empty() => BackupWorth::Nothing,
            _ if contents.is_terminating || deleted.iter().all(|id| id.is_namespace()) => {
                BackupWorth::Remains
            }
            (true, true) => BackupWorth::ClaimAndWorkload,
            (true, false) => BackupWorth::Claim,
            (false, true) => BackupWorth::Workload,
            (false, false) => BackupWorth::OtherObjects,
        }
    }

    /// Returns the reason why neither the records nor the backups have anything to bring back.
    fn explain_nothing(&mut self) -> UndeleteError {
        let namespace = &self.request.scope.namespace;
        if let Some(fix) = self.unreadable.first().map(|error| error.fix.clone()) {
            let mut lines: Vec<_> = self.unreadable.drain(..).map(|error| error.text).collect();
            lines
                .push(format!("no record and no other backup has anything that {namespace} lacks"));
            return UndeleteError { text: lines.join("\n"), fix };
        }

        let mut namespaces = std::mem::take(&mut self.namespaces);
        namespaces.extend(self.index.deletions().map(|deletion| deletion.namespace.clone()));
        namespaces.remove("");
        let mut text = format!("no record and no backup has a deleted object in {namespace}");
        if namespaces.remove(namespace) && !self.request.scope.selector.selects_all() {
            text += " that the selector matches";
            return UndeleteError::new(text)
                .fix("leave out -l and add --dry-run, to see all objects");
        }

        let similar = similar_names(namespace, namespaces);
        if !similar.is_empty() {
            text += &format!("; did you mean {}?", similar.join(" or "));
        }
        UndeleteError::new(text).fix(fix_steps::numbered([
            "`k3s-server undelete` lists what can be brought back",
            "or name the file of an older backup with --from",
        ]))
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
