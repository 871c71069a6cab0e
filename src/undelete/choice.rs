//! Chooses the deletion or the backup that a command takes.

use std::collections::BTreeSet;

use crate::deletions;
use crate::differences::{COPY_LABEL, Difference};
use crate::error::{Result, UndeleteError};
use crate::plan::release_revision;
use crate::preview::selecting_command;
use crate::records::groups::DeletionGroup;
use crate::sources::{Candidate, Sources};
use crate::undeletion::SourceChoice;
use k3s_server_base::fix_steps::{self, quoted};
use k3s_server_base::formatting::one_line;
use k3s_server_k3s::objects::references;
use k3s_server_settings::config::nearest;
use k3s_server_volumes::model::state::VolumeClusterState;

/// The number of similar names, and of backups, that an error suggests.
const SUGGESTIONS_MAX: usize = 3;

/// The number of namespaces with records that an error names.
const NAMESPACES_MAX: usize = 20;

/// The seconds for which an installation has to last before its Secrets count as those of a claim
/// that it has inherited.
const ESTABLISHED_AFTER: u64 = 86_400;

impl Sources<'_, '_> {
    /// Returns the source that the request names, or else the latest deletion of an app.
    pub(crate) fn choose(&mut self) -> Result<Candidate> {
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

        let apps = self.apps_elsewhere(&group)?;
        if !apps.is_empty() {
            return Err(only_charts(&group, &apps));
        }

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
        let candidate = self.read_backup(&backup)?;
        if candidate.plan.selects_nothing() {
            let namespace = &self.request.scope.namespace;
            let text = format!("{name} has none of the requested objects in {namespace}");
            let fix =
                "name an older backup from `k3s-server etcd-snapshot ls`, or leave out --from";
            return Err(UndeleteError::new(text).fix(fix));
        }
        Ok(candidate)
    }

    /// Returns the latest deletion of an app. The loss of an object that a workload needs counts as
    /// one, but that of a ConfigMap which another has replaced does not.
    fn latest(&mut self) -> Result<Candidate> {
        let groups =
            Vec::from_iter(self.index.of(&self.request.scope.namespace).into_iter().cloned());
        let Some(latest) = groups.first() else { return Err(self.without_record()) };
        let mut in_use = BTreeSet::new();
        if groups.iter().any(|group| !group.is_app()) {
            in_use = self.with_reader(async |reader| reader.deletions_in_use().await)?;
        }

        let mut without_app = Vec::new();
        for (position, group) in groups.iter().enumerate() {
            let apps = self.apps_elsewhere(group)?;
            let found = if !apps.is_empty() {
                self.instead_of_charts(group, &apps, &without_app)?
            } else if group.is_app() || group.undeleted_at().is_some() {
                self.app(group, &groups[position + 1..], &without_app)?
            } else if is_needed_by_workload(group, &in_use) {
                self.first_with_loss(&[group])?
            } else {
                without_app.push(group);
                None
            };
            if let Some(candidate) = found {
                return Ok(candidate);
            }
        }

        without_app.sort_by_key(|group| group.is_routine());
        match self.first_with_loss(&without_app)? {
            Some(candidate) => Ok(candidate),
            None => self.named_deletion(latest.id()),
        }
    }

    /// Returns the candidate for the deletion of an app, unless the selector matches nothing in it.
    /// `earlier` are all deletions before it, and `later` those without an app after it.
    ///
    /// The search ends at a deletion that was brought back before. Otherwise a command that is
    /// repeated would go on to what was deleted on purpose before that one.
    fn app(
        &mut self,
        group: &DeletionGroup,
        earlier: &[DeletionGroup],
        later: &[&DeletionGroup],
    ) -> Result<Option<Candidate>> {
        let mut candidate = self.read_records(group)?;
        if candidate.plan.selects_nothing() && !self.request.scope.selector.selects_all() {
            return Ok(None);
        }

        let mut chosen = group;
        for earlier in earlier {
            if let Some(original) = self.original_installation(chosen, &candidate, earlier)? {
                candidate = original;
                chosen = earlier;
            }
        }

        if let Some(revision) = chosen.undeleted_at()
            && !candidate.plan.has_work()
            && let Some(loss) = self.loss_since(revision, later)?
        {
            return Ok(Some(loss));
        }
        Ok(Some(candidate))
    }

    /// Ends the search at the HelmCharts of apps in other namespaces, which come back with those
    /// apps. Once they are back, only what was deleted since counts.
    fn instead_of_charts(
        &mut self,
        group: &DeletionGroup,
        apps: &[DeletionGroup],
        later: &[&DeletionGroup],
    ) -> Result<Option<Candidate>> {
        if !self.request.scope.selector.selects_all() {
            return Ok(None);
        }
        if let Some(revision) = all_undeleted_at(apps)
            && let Some(loss) = self.loss_since(revision, later)?
        {
            return Ok(Some(loss));
        }
        Err(only_charts(group, apps))
    }

    fn apps_elsewhere(&self, group: &DeletionGroup) -> Result<Vec<DeletionGroup>> {
        // This spares most groups a connection to the datastore.
        if group.parts().iter().all(|part| part.serves.is_empty()) {
            return Ok(Vec::new());
        }
        self.cluster.with_records(async |records| {
            deletions::apps_elsewhere(records, &self.index, group).await
        })
    }

    /// Returns the latest loss among these groups after a revision. An add-on's routine is none.
    fn loss_since(
        &mut self,
        revision: i64,
        groups: &[&DeletionGroup],
    ) -> Result<Option<Candidate>> {
        let mut groups = groups.to_vec();
        groups.retain(|group| group.id() > revision && !group.is_routine());
        self.first_with_loss(&groups)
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

    /// Returns the first of these groups with an object that is missing, or with a Secret that has
    /// other content now. It compares no claims, so it needs no state of the volumes.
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

    /// Returns the error for a namespace without records.
    fn without_record(&mut self) -> UndeleteError {
        let namespace = &self.request.scope.namespace;
        let mut recorded: BTreeSet<_> =
            self.index.deletions().map(|deletion| deletion.namespace.clone()).collect();
        recorded.remove("");
        let similar = similar_names(namespace, recorded.clone());

        let mut text = format!("the cluster has no record of a deletion in {namespace}");
        if !similar.is_empty() {
            text += &format!("; did you mean {}?", similar.join(" or "));
        }
        if !recorded.is_empty() {
            let named = Vec::from_iter(recorded.iter().take(NAMESPACES_MAX).map(|it| one_line(it)));
            text += &format!("\nit has records in {}", named.join(", "));
            if recorded.len() > NAMESPACES_MAX {
                text += &format!(" and {} more", recorded.len() - NAMESPACES_MAX);
            }
        }

        let mut steps = vec!["`k3s-server undelete` lists what can be brought back".to_owned()];
        // Listing the backups waits for every server and the bucket, which a typo is not worth.
        if similar.is_empty() {
            match self.backups.get() {
                Ok(backups) => {
                    text.extend(backups.unlisted.iter().map(|line| format!("\n{line}")));
                    let newest = backups.newest_first().into_iter().take(SUGGESTIONS_MAX);
                    steps.extend(newest.map(|backup| looking_into(namespace, &backup.name)));
                }
                Err(error) => text += &format!("\ncannot list backups: {error}"),
            }
        }
        steps.push("or add --from with a name from `k3s-server etcd-snapshot ls`".to_owned());
        UndeleteError::new(text).fix(fix_steps::numbered(steps))
    }
}

/// Returns whether an existing workload refers to an object of a group. `in_use` has the ids of the
/// deletions with such objects.
fn is_needed_by_workload(group: &DeletionGroup, in_use: &BTreeSet<i64>) -> bool {
    group.parts().iter().any(|part| in_use.contains(&part.id))
}

/// Returns the revision at which the first of these apps was brought back, if all of them were.
fn all_undeleted_at(apps: &[DeletionGroup]) -> Option<i64> {
    let revisions: Option<Vec<_>> = apps.iter().map(DeletionGroup::undeleted_at).collect();
    revisions?.into_iter().min()
}

fn looking_into(namespace: &str, backup: &str) -> String {
    let backup = quoted(&one_line(backup));
    format!("or look into a backup: `k3s-server undelete {namespace} --from {backup} --dry-run`")
}

/// Returns the error for a deletion that has only the HelmCharts of these apps.
fn only_charts(group: &DeletionGroup, apps: &[DeletionGroup]) -> UndeleteError {
    let namespaces = BTreeSet::from_iter(apps.iter().map(|app| one_line(app.namespace())));
    let text = format!(
        "the deletion {} in {} has only the HelmChart of an app in {}",
        group.id(),
        one_line(group.namespace()),
        Vec::from_iter(namespaces).join(" and ")
    );
    let action = match all_undeleted_at(apps) {
        Some(_) => "check the app, for which `undelete` has run already",
        None => "bring the app back with its HelmChart",
    };
    let step = |app| format!("{action}: `{}`", selecting_command(app));
    let mut steps = Vec::from_iter(apps.iter().map(step));
    steps.push("or choose another deletion from the list of `k3s-server undelete`".to_owned());
    UndeleteError::new(text).fix(fix_steps::numbered(steps))
}

/// Returns the names that are nearest to a mistyped one, and then those that contain it.
pub(crate) fn similar_names(typed: &str, mut names: BTreeSet<String>) -> Vec<String> {
    let mut similar = Vec::new();
    while let Some(near) = nearest(typed, names.iter().map(String::as_str)).map(str::to_owned) {
        names.remove(&near);
        similar.push(near);
    }
    similar.extend(names.into_iter().filter(|name| name.contains(typed) || typed.contains(name)));
    similar.truncate(SUGGESTIONS_MAX);
    similar
}
