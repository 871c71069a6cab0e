//! The request of one command, and everything that the preview shows and the command then does.

use std::collections::BTreeMap;

use crate::backups::Backup;
use crate::claims::ClaimPlan;
use crate::contents::{Contents, ObjectId, Scope};
use crate::differences::{Difference, Differences};
use crate::plan::ObjectPlan;
use crate::records::groups::DeletionGroup;
use k3s_server_base::fix_steps::quoted;
use k3s_server_k3s::objects::registry;

/// The source that the operator has asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SourceChoice {
    /// The latest deletion of an app.
    #[default]
    Latest,
    Deletion(i64),
    /// The name of a backup, or the path of a file.
    Backup(String),
}

/// The arguments of `undelete NAMESPACE`.
#[derive(Clone, Debug, Default)]
pub struct Request {
    pub scope: Scope,
    /// The selector as the operator has typed it.
    pub selector_text: Option<String>,
    pub source: SourceChoice,
    /// Whether recreated Secrets and claims get their earlier content.
    pub may_replace: bool,
}

/// The place that the objects come from.
#[derive(Debug)]
pub(crate) enum Source {
    Records {
        group: DeletionGroup,
        /// The backup that has the objects whose records have no value.
        backup_with_values: Option<Backup>,
    },
    Backup(Backup),
}

impl Source {
    /// Returns the backup that has the content of the objects which are not in memory.
    pub(crate) const fn backup(&self) -> Option<&Backup> {
        match self {
            Self::Records { backup_with_values, .. } => backup_with_values.as_ref(),
            Self::Backup(backup) => Some(backup),
        }
    }
}

/// The plan of one command.
pub struct Undeletion {
    pub(crate) request: Request,
    pub(crate) source: Source,
    pub(crate) contents: Contents,
    pub(crate) plan: ObjectPlan,
    /// The plans of the missing claims, by name.
    pub(crate) claims: BTreeMap<String, ClaimPlan>,
    /// The app's claims that were not deleted.
    pub(crate) stayed_claims: Vec<ObjectId>,
    pub(crate) differences: Differences,
    /// The missing objects whose kinds the cluster does not define, and will not.
    pub(crate) undefined: Vec<ObjectId>,
    /// The other deletions in the namespace, the latest first.
    pub(crate) other_deletions: Vec<DeletionGroup>,
    /// The deletions in other namespaces of custom resources that went with the app's definitions.
    pub(crate) dependent_deletions: Vec<DeletionGroup>,
    /// The reasons why backups could not be read.
    pub(crate) unreadable_backups: Vec<String>,
}

impl Undeletion {
    /// Returns whether the command changes anything.
    pub fn has_changes(&self) -> bool {
        self.plan.has_work() || self.replaced().next().is_some()
    }

    /// Returns the existing objects that get their earlier content.
    pub(crate) fn replaced(&self) -> impl Iterator<Item = (&ObjectId, &Difference)> {
        self.differences.iter().filter(|(_, difference)| self.replaces(difference))
    }

    /// Returns the existing objects that stay different.
    pub(crate) fn kept_differences(&self) -> impl Iterator<Item = (&ObjectId, &Difference)> {
        self.differences.iter().filter(|(_, difference)| !self.replaces(difference))
    }

    const fn replaces(&self, difference: &Difference) -> bool {
        self.request.may_replace && difference.is_replaceable()
    }

    /// Returns the time at which a claim was deleted, if the records have it.
    pub(crate) fn deletion_time(&self, claim: &str) -> Option<i64> {
        let Source::Records { group, .. } = &self.source else { return None };
        let key = registry::key(registry::CLAIMS, group.namespace(), claim);
        group.parts().iter().find(|part| part.claims.contains_key(&key)).map(|part| part.ended_at)
    }

    /// Returns whether some deleted objects may have no record at all.
    pub(crate) fn is_incomplete(&self) -> bool {
        match &self.source {
            Source::Records { group, .. } => group.parts().iter().any(|part| part.is_incomplete),
            Source::Backup(_) => self.contents.is_terminating,
        }
    }

    /// Returns the command that takes the same source again, whatever is deleted meanwhile.
    pub(crate) fn command(&self) -> String {
        let mut command = format!("k3s-server undelete {}", self.request.scope.namespace);
        command += &match &self.source {
            Source::Records { group, .. } => format!(" --deletion {}", group.id()),
            Source::Backup(backup) => format!(" --from {}", quoted(&backup.name)),
        };
        if let Some(selector) = &self.request.selector_text {
            command += &format!(" -l {}", quoted(selector));
        }

        let needs_option =
            |it: &Difference| it.is_replaceable() || *it == Difference::SecretOfNewData;
        if self.differences.values().any(needs_option) {
            command += " --replace";
        }
        command
    }
}
