//! Keeps the upgrades that may have harmed a board in a file on each server, and writes them into
//! the rollout record after a restore.
//!
//! A dead board cannot report its failure, and the backup from before an upgrade does not know it.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::rules::barring;
use crate::boards::record::{self, RecordError, RevisedRecord};
use crate::rollout::record::plan::{Rollout, WatchedStep};
use crate::rollout::record::view::RolloutView;
use k3s_server_base::env::{small_file, threads};
use k3s_server_raft::Node;

const FILE: &str = "suspect-upgrades.json";

#[derive(Default, Serialize, Deserialize)]
struct Content {
    cluster: u64,
    /// The [`Rollout::history`] in which the steps were seen. Every restore changes it.
    history: u32,
    steps: Vec<WatchedStep>,
}

/// This server's file.
pub(crate) struct SuspectUpgrades {
    path: PathBuf,
    content: Content,
}

impl SuspectUpgrades {
    /// Reads the file. A damaged one counts as empty.
    pub(crate) fn read(node: &Node, db_dir: &Path) -> Self {
        let path = db_dir.join(FILE);
        let bytes = threads::blocking(|| small_file::read(&*node.env().disk, &path)).ok().flatten();
        let content = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self { path, content: content.unwrap_or_default() }
    }

    /// Updates the file from the record, or the record from the file if there was a restore.
    pub(crate) async fn reconcile(
        &mut self,
        node: &Node,
        record: &RevisedRecord<Rollout>,
        view: &RolloutView,
    ) -> Result<(), RecordError> {
        let Some(history) = view.history else { return Ok(()) };
        let cluster = node.status().cluster.get();
        let known = &self.content;

        let was_restored = known.cluster == cluster && known.history != history;
        if was_restored && !known.steps.is_empty() {
            let next = barring::carry_over(record.value.as_ref(), &known.steps);
            if record::swap(node, record.revision, Some(&next)).await? {
                let steps = barring::suspect_upgrades(Some(&next), view);
                self.write(node, Content { cluster, history, steps }).await;
            }
            return Ok(());
        }

        let steps = barring::suspect_upgrades(record.value.as_ref(), view);
        if steps != known.steps {
            self.write(node, Content { cluster, history, steps }).await;
        }
        Ok(())
    }

    /// Replaces the file. A failure is only logged, because the other servers have one too.
    async fn write(&mut self, node: &Node, content: Content) {
        let bytes = serde_json::to_vec(&content).unwrap_or_default();
        if let Err(error) = small_file::replace(node.env(), &self.path, &bytes).await {
            tracing::warn!("cannot write {}: {error}", self.path.display());
        }
        self.content = content;
    }
}
