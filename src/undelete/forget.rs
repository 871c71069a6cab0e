//! Erases the records of a namespace, and the copies of its deleted claims, for `--forget`.

use std::collections::BTreeSet;
use std::io::Write;

use crate::contents::Scope;
use crate::copies::{DeletedCopies, volumes_of_deleted_claims};
use crate::deletions::RecordReader;
use crate::error::{Result, UndeleteError};
use crate::keys::EncryptionKeys;
use crate::preview::{count, describe_group, when};
use crate::records::client::Records;
use crate::records::format::{self, Deletion};
use crate::records::groups::DeletionGroup;
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::etcdserverpb::RequestOp;
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::references::first_claim;
use k3s_server_k3s::objects::registry::RegistryKey;
use k3s_server_volumes::model::state::VolumeClusterState;
use k3s_server_volumes::operator::{Operator, ServerAccess};
use k3s_server_volumes::rules::restore::command::RestoreCommand;
use k3s_server_volumes::rules::trial;

/// The number of deletions that the preview names.
const NAMED_MAX: usize = 50;

/// What the operator wants to be gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    Records,
    RecordsAndCopies,
}

/// The records and copies that are about to be erased.
pub struct Erasure {
    namespace: String,
    /// The deletions in the namespace, the latest first.
    groups: Vec<DeletionGroup>,
    /// The keys of the records of its apps' objects elsewhere. A HelmChart may have passwords.
    outside_keys: Vec<String>,
    /// The copies of the deleted claims, if the operator has asked for their deletion.
    copies: Option<DeletedCopies>,
    /// The existing claims whose data may need the recorded Secrets.
    stayed_claims: BTreeSet<String>,
}

impl Erasure {
    /// Finds the records of a namespace, and fails if there is nothing to erase.
    pub async fn plan(
        datastore: &ClientTarget,
        keys: &EncryptionKeys,
        namespace: &str,
        extent: Extent,
        out: &mut dyn Write,
    ) -> Result<Self> {
        let copies = match extent {
            Extent::Records => None,
            Extent::RecordsAndCopies => Some(find_copies(datastore, namespace, out).await?),
        };

        let mut records = Records::open(datastore).await?;
        records.catch_up().await?;
        let index = records.groups().await?;
        let groups: Vec<_> = index.of(namespace).into_iter().cloned().collect();
        if groups.is_empty() && copies.as_ref().is_none_or(DeletedCopies::is_empty) {
            let text = format!("the cluster has no record of a deletion in {namespace}");
            return Err(UndeleteError::new(text).fix("`k3s-server undelete` lists the records"));
        }

        let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
        let keys = &keys.secret_keys;
        let mut reader = RecordReader { records: &mut records, index: &index, scope: &scope, keys };
        let mut outside_keys = Vec::new();
        for group in &groups {
            // A cluster-scoped object that names no app may be part of another one too.
            let objects =
                reader.outside_objects(group).await?.into_iter().filter(|it| it.names_app);
            outside_keys.extend(objects.map(|object| object.deletion.record_key(&object.key)));
        }
        outside_keys.sort();
        outside_keys.dedup();

        let stayed_claims = stayed_claims(&mut records, &groups).await?;
        Ok(Self { namespace: namespace.to_owned(), groups, outside_keys, copies, stayed_claims })
    }

    /// Returns the preview. `now` is in seconds since 1970.
    pub fn preview(&self, now: i64) -> String {
        let mut sections = Vec::new();
        if !self.groups.is_empty() {
            sections.push(self.describe_records(now));
        }

        if let Some(copies) = &self.copies {
            sections.extend(copies.preview());
            if copies.keeps_any() && !self.groups.is_empty() {
                sections.push("The data that is kept may be useless without these Secrets.".into());
            }
        } else if self.groups.iter().any(|group| group.volumes().next().is_some()) {
            let text = "The copies of the claims stay, but their data may be useless without these \
                        Secrets. --delete-copies deletes them too.";
            sections.push(hanging("", text));
        }

        if !self.stayed_claims.is_empty() {
            let claims = Vec::from_iter(self.stayed_claims.iter().map(|name| one_line(name)));
            let text = format!(
                "Claims have stayed whose data may be useless without these Secrets: {}. If their \
                 app is gone, first delete them with `kubectl delete pvc --namespace {} {}`.",
                claims.join(", "),
                self.namespace,
                claims.join(" ")
            );
            sections.push(hanging("", &text));
        }
        sections.join("\n\n")
    }

    fn describe_records(&self, now: i64) -> String {
        let mut lines = vec!["To erase:".to_owned()];
        for group in self.groups.iter().take(NAMED_MAX) {
            let text = format!("{}, {}", when(group.first().began_at, now), describe_group(group));
            lines.push(hanging(&format!("  deletion {}: ", group.id()), &text));
        }
        if self.groups.len() > NAMED_MAX {
            lines.push(format!("  and {} more", self.groups.len() - NAMED_MAX));
        }
        if !self.outside_keys.is_empty() {
            lines.push(format!("  {} outside the namespace", count(self.outside_keys.len())));
        }
        lines.join("\n")
    }

    /// Deletes the copies, and then erases the records. So no data outlasts its Secrets after an
    /// interruption. The summaries go last, so that a repeated command finds the rest.
    pub async fn carry_out(self, datastore: &ClientTarget, out: &mut dyn Write) -> Result<()> {
        if let Some(copies) = self.copies.filter(|copies| !copies.is_empty()) {
            let mut operator = Operator::new(ServerAccess { datastore, out });
            if !copies.deletable.is_empty() {
                operator.forget(&copies.deletable).await?;
            }
            // A notice would stay for a retained volume, and for copies on a board that is off.
            let scope =
                RestoreCommand { namespace: Some(self.namespace), ..RestoreCommand::default() };
            operator.dismiss(&scope).await?;
        }

        let mut requests: Vec<RequestOp> =
            self.outside_keys.into_iter().map(format::delete).collect();
        requests
            .extend(self.groups.iter().flat_map(DeletionGroup::parts).flat_map(Deletion::erasing));
        Records::open(datastore).await?.erase(&requests).await
    }
}

/// Returns the names of the claims that have outlasted a deletion of their workloads and Secrets,
/// unless that was undone. Of a StatefulSet, it returns the first claim.
async fn stayed_claims(
    records: &mut Records,
    groups: &[DeletionGroup],
) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for group in groups {
        let has_secrets = group.parts().iter().any(|part| part.has_secrets);
        if !has_secrets || group.undeleted_at().is_some() {
            continue;
        }
        for key in group.needs().filter_map(|need| first_claim(need)) {
            if records.get(key.clone()).await?.is_some_and(|it| it.create_revision < group.id()) {
                names.extend(RegistryKey::parse(&key).map(|claim| claim.name.to_owned()));
            }
        }
    }
    Ok(names)
}

/// Returns the copies of a namespace's deleted claims, including the last ones that are being made.
async fn find_copies(
    datastore: &ClientTarget,
    namespace: &str,
    out: &mut dyn Write,
) -> Result<DeletedCopies> {
    let state = VolumeClusterState::read(datastore).await?;
    let volumes = volumes_of_deleted_claims(&state, namespace);
    let has_backups_begun = state.policy().is_ok();
    if volumes.is_empty() || !has_backups_begun {
        return Ok(DeletedCopies::default());
    }

    trial::refuse_changes(&state)?;
    let mut operator = Operator::new(ServerAccess { datastore, out });
    operator.refresh(&[]).await?;
    operator.wait_for_deleted_claims(&volumes).await?;
    Ok(DeletedCopies::of(&operator.read().await?, namespace))
}
