//! Publishes the boards' differences and, on the leader, starts their catch-up.

use std::error::Error;
use std::time::{Duration, Instant};

use super::comparison::DesiredState;
use super::decision;
use crate::boards::differences::{Difference, Differences};
use crate::boards::{ReportRegistry, record};
use crate::reconfigure::plans::encrypts;
use crate::reconfigure::preview::ClusterSettings;
use crate::reconfigure::secrets::RemainingSecrets;
use crate::rollout::record::settled::Subject;
use crate::rollout::{Rollout, RolloutView};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::Password;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::shared_settings::shared_values;
use k3s_server_raft::{Node, Role};

/// The time for which the differences and the rollout record must not have changed before the
/// leader acts. Reports lag by seconds, and a command must first read the result of its own
/// rollout.
const STEADY_TIME: Duration = Duration::from_secs(10);

/// The interval between two searches for unencrypted Secrets, each of which reads all Secrets.
const SEARCH_INTERVAL: Duration = Duration::from_mins(10);

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// A value, with the revision of the rollout record and the time at which it was first seen.
struct Observed<T> {
    value: T,
    revision: i64,
    at: Instant,
}

/// The state that the comparison keeps between iterations.
pub(in crate::reconfigure) struct CatchUpTask {
    node: Node,
    boards: ReportRegistry,
    connection: ClientTarget,
    differences: Option<Observed<Vec<Difference>>>,
    has_plain_secrets: Option<Observed<bool>>,
}

impl CatchUpTask {
    pub(in crate::reconfigure) const fn new(
        node: Node,
        boards: ReportRegistry,
        connection: ClientTarget,
    ) -> Self {
        Self { node, boards, connection, differences: None, has_plain_secrets: None }
    }

    /// Compares all boards with the cluster's records once.
    pub(in crate::reconfigure) async fn iterate(
        &mut self,
        cluster: &ClusterSettings,
        token: &Password,
    ) -> Fallible<()> {
        // The coordinator reports a record that cannot be read.
        let Ok(last) = record::get::<Rollout>(&self.node) else { return Ok(()) };
        let view = &cluster.view;

        let mut desired = desired_state(cluster, token);
        if desired.encrypts && last.value.as_ref().is_some_and(|it| may_have_left_secrets(it, view))
        {
            // Without a quorum, which has its own condition, nothing is known about the Secrets.
            let Some(found) = self.find_plain_secrets(cluster, last.revision).await else {
                return Ok(());
            };
            desired.has_plain_secrets = found;
        }

        let differences = decision::differences(&desired, last.value.as_ref(), view);
        self.boards.publish(&Differences(differences.clone()));

        let steady_for = self.observe(&differences, last.revision);
        let Some(rollout) = last.value else { return Ok(()) };
        if steady_for < STEADY_TIME || self.node.status().role != Role::Leader {
            return Ok(());
        }

        if let Some(catch_up) = decision::decide(&differences, &rollout, view) {
            let next = catch_up.begin(&rollout, view, self.node.env().entropy.next_u64())?;
            if record::swap(&self.node, last.revision, Some(&next)).await? {
                tracing::info!("{} has missed a change, and {}", catch_up.board, catch_up.action);
            }
        } else if let Some(next) = decision::newly_settled(&differences, &rollout, view) {
            record::swap(&self.node, last.revision, Some(&next)).await?;
        }
        Ok(())
    }

    /// Notes the differences, and returns how long they and the rollout record have been the same.
    fn observe(&mut self, differences: &[Difference], revision: i64) -> Duration {
        let now = self.node.env().clock.now();
        if let Some(known) = &self.differences
            && known.value == differences
            && known.revision == revision
        {
            return now.saturating_duration_since(known.at);
        }

        self.differences = Some(Observed { value: differences.to_vec(), revision, at: now });
        Duration::ZERO
    }

    async fn find_plain_secrets(
        &mut self,
        cluster: &ClusterSettings,
        revision: i64,
    ) -> Option<bool> {
        let now = self.node.env().clock.now();
        if let Some(known) = &self.has_plain_secrets
            && known.revision == revision
            && now < known.at + SEARCH_INTERVAL
        {
            return Some(known.value);
        }

        let remaining = RemainingSecrets::of(&self.connection, &cluster.flags).await.ok()?;
        let value = remaining.plain > 0;
        self.has_plain_secrets = Some(Observed { value, revision, at: now });
        Some(value)
    }
}

fn desired_state(cluster: &ClusterSettings, token: &Password) -> DesiredState {
    let keys = shared_values::keys(BoardRole::Server);
    DesiredState {
        settings: cluster.last.clone(),
        recorded: keys
            .filter_map(|key| Some((key.name.to_owned(), cluster.stored(key.name)?)))
            .collect(),
        token: shared_values::digest(&[token.text()]),
        encrypts: encrypts(&cluster.flags),
        has_plain_secrets: false,
    }
}

/// Returns whether an encryption may have ended before its last step, which checks all Secrets.
fn may_have_left_secrets(last: &Rollout, view: &RolloutView) -> bool {
    let is_encrypting = last.is_active() && last.subjects().contains(&Subject::Encryption);
    view.history.is_some()
        && !is_encrypting
        && !last.settled_subjects(view.history).contains(&Subject::Encryption)
}
