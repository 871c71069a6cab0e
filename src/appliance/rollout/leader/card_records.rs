//! Keeps the records that describe the SD cards in a file on each server, and writes them into the
//! datastore again after a restore, which changes neither a card's software nor its settings.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::rules::barring;
use crate::boards::record::{self, RecordError, RevisedRecord};
use crate::rollout::record::plan::{Rollout, WatchedStep};
use crate::rollout::record::settings::SealedChange;
use crate::rollout::record::view::RolloutView;
use k3s_server_base::env::{kept_file, threads};
use k3s_server_base::task_health;
use k3s_server_raft::Node;

const FILE: &str = "suspect-upgrades.json";

/// The interval at which the file is compared with records that have not changed.
const VERIFY_INTERVAL: Duration = Duration::from_mins(10);

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Content {
    cluster: u64,
    /// The [`Rollout::history`] in which the records were seen. Every restore changes it.
    history: u32,
    /// The upgrades that may have harmed a board. A dead board cannot report its failure.
    steps: Vec<WatchedStep>,
    /// The file that was applied last, with which `config apply` compares the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    settings: Option<SealedChange>,
}

/// This server's file.
pub(crate) struct CardRecords {
    path: PathBuf,
    /// The value that the file should have, or `None` if there has been nothing to keep.
    content: Option<Content>,
    verify_at: Instant,
}

impl CardRecords {
    /// Reads the file. An unusable one is rebuilt from the datastore.
    pub(crate) fn read(node: &Node, db_dir: &Path) -> Self {
        let path = db_dir.join(FILE);
        let found =
            threads::blocking(|| kept_file::read(&*node.env().disk, &path, kept_file::json));
        let content = found.into_result().unwrap_or_else(|unusable| {
            tracing::warn!("{unusable}; it is rebuilt from the datastore");
            Some(Content::default())
        });
        Self { path, content, verify_at: node.env().clock.now() }
    }

    /// Updates the file from the records, or the records from the file if there was a restore.
    pub(crate) async fn reconcile(
        &mut self,
        node: &Node,
        rollout: &RevisedRecord<Rollout>,
        view: &RolloutView,
    ) -> Result<(), RecordError> {
        let Some(history) = view.history else { return Ok(()) };
        let cluster = node.status().cluster.get();
        let settings = match record::get::<SealedChange>(node) {
            // The task that watches the settings reports this, and rollouts must go on meanwhile.
            Err(RecordError::Unreadable(..)) => None,
            found => Some(found?),
        };

        if let Some(kept) = &mut self.content
            && kept.cluster == cluster
            && kept.history != history
        {
            if kept.carry_settings(node, settings.as_ref(), history).await?
                && kept.carry_steps(node, rollout, history).await?
            {
                kept.history = history;
                self.verify_at = node.env().clock.now();
            }
            return Ok(());
        }

        let steps = barring::suspect_upgrades(rollout.value.as_ref(), view);
        let settings = match settings {
            Some(stored) => stored.value,
            None => self.content.as_ref().and_then(|kept| kept.settings.clone()),
        };
        if self.content.is_some() || !steps.is_empty() || settings.is_some() {
            self.keep(node, Content { cluster, history, steps, settings }).await;
        }
        Ok(())
    }

    /// Makes the file hold `content`. After a failure, the next call tries again.
    async fn keep(&mut self, node: &Node, content: Content) {
        let now = node.env().clock.now();
        if self.content.as_ref() == Some(&content) && now < self.verify_at {
            return;
        }

        self.verify_at = now;
        match kept_file::ensure_json(node.env(), &self.path, &content).await {
            Ok(()) => self.verify_at += VERIFY_INTERVAL,
            Err(error) => {
                task_health::failed(format_args!("cannot write {}: {error}", self.path.display()))
            }
        }
        self.content = Some(content);
    }
}

impl Content {
    /// Returns whether the datastore has these settings or later ones now. `restored` is `None` for
    /// a record that cannot be parsed, which a later release may have written.
    async fn carry_settings(
        &self,
        node: &Node,
        restored: Option<&RevisedRecord<SealedChange>>,
        history: u32,
    ) -> Result<bool, RecordError> {
        let (Some(kept), Some(restored)) = (&self.settings, restored) else { return Ok(true) };
        let Some(next) = kept.carried_over(restored.value.as_ref(), history) else {
            return Ok(true);
        };
        record::swap(node, restored.revision, Some(&next)).await
    }

    /// Returns whether the datastore has these steps now.
    async fn carry_steps(
        &self,
        node: &Node,
        restored: &RevisedRecord<Rollout>,
        history: u32,
    ) -> Result<bool, RecordError> {
        if restored.value.is_none() && self.steps.is_empty() {
            return Ok(true);
        }
        let next = barring::carry_over(restored.value.as_ref(), &self.steps, history);
        record::swap(node, restored.revision, Some(&next)).await
    }
}
