//! Erases the records of a namespace, for `--forget`.

use k3s_server_base::proto::etcdserverpb::RequestOp;
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client::ClientTarget;

use super::contents::Scope;
use super::deletions::RecordReader;
use super::error::{Result, UndeleteError};
use super::keys::EncryptionKeys;
use super::preview::{count, describe_group, when};
use super::records::client::Records;
use super::records::format::{self, Deletion};
use super::records::groups::DeletionGroup;

/// The number of deletions that the preview names.
const NAMED_MAX: usize = 50;

/// The records that are about to be erased.
pub struct Erasure {
    /// The deletions in the namespace, the latest first.
    groups: Vec<DeletionGroup>,
    /// The keys of the records of its apps' objects elsewhere. A HelmChart may have passwords.
    outside_keys: Vec<String>,
}

impl Erasure {
    /// Finds the records of a namespace, and fails if it has none.
    pub async fn plan(
        datastore: &ClientTarget,
        keys: &EncryptionKeys,
        namespace: &str,
    ) -> Result<Self> {
        let mut records = Records::open(datastore).await?;
        records.catch_up().await?;
        let index = records.groups().await?;
        let groups: Vec<_> = index.of(namespace).into_iter().cloned().collect();
        if groups.is_empty() {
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
        Ok(Self { groups, outside_keys })
    }

    /// Returns the preview. `now` is in seconds since 1970.
    pub fn preview(&self, now: i64) -> String {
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

        if self.groups.iter().any(|group| group.volumes().next().is_some()) {
            let text = "The copies of the claims stay, but their data may be useless without these Secrets.";
            lines.push(format!("\n{text}"));
        }
        lines.join("\n")
    }

    /// Erases the records. The summaries go last, so that a repeated command finds the rest.
    pub async fn carry_out(self, datastore: &ClientTarget) -> Result<()> {
        let mut requests: Vec<RequestOp> =
            self.outside_keys.into_iter().map(format::delete).collect();
        requests
            .extend(self.groups.iter().flat_map(DeletionGroup::parts).flat_map(Deletion::erasing));
        Records::open(datastore).await?.erase(&requests).await
    }
}
