//! Remembers which apps were ready before a drain, until each one has returned.
//!
//! The list is a record in the datastore, because the reboot that follows may be that of the only
//! server. The server that drains adds to it, and every server removes the apps that have returned.
//!
//! # Invariants
//!
//! - No app is removed during its board's step, because a pod keeps its status while its board
//!   reboots.

pub(super) mod recording;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::record::apps::{MissingApp, TroubledPod};
use super::record::plan::Rollout;
use super::record::timeouts::Timeouts;
use crate::boards::record::{self, ClusterRecord};
use crate::feature_client::FeatureClient;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::app::{AppId, AppPod, PodTrouble};
use k3s_server_k3s::objects::memory::LeftOut;
use k3s_server_k3s::objects::schema::Pod;
use k3s_server_k3s::objects::view::{DatastoreView, KeySpan, ReadError};

/// The number of apps in the record, which keeps it below the size of a request. A kubelet runs at
/// most 110 pods by default.
const APPS_MAX: usize = 1_000;

/// The number of pods that one check keeps in memory.
const PODS_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DrainedApps {
    apps: Vec<DrainedApp>,
}

impl ClusterRecord for DrainedApps {
    const NAME: &'static str = "drained-apps";
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DrainedApp {
    id: AppId,
    /// The number of the app's ready pods on all Nodes before the drain.
    ready: usize,
    drain: DrainStart,
    /// See [`MissingApp::is_overdue`]. It is stored, so that a restart does not end the warning.
    is_overdue: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct DrainStart {
    rollout: u64,
    board: String,
    /// The time in Unix seconds.
    at: i64,
}

impl DrainedApps {
    /// Returns the apps that lack a ready pod. During a step, the record also has the other ones.
    fn missing(&self, present: &PresentApps) -> Vec<MissingApp> {
        let missing = self.apps.iter().filter(|app| !app.has_returned(present));
        missing.map(|app| app.describe(&present.pods)).collect()
    }

    /// Adds the apps that have a ready pod on `node`.
    fn add(&mut self, drain: &DrainStart, node: &str, pods: &[AppPod]) {
        for pod in pods.iter().filter(|pod| pod.is_ready && pod.node == node) {
            // A repeated drain must not lower the number from before its first attempt.
            let is_known = |app: &DrainedApp| app.id == pod.app && app.drain.board == drain.board;
            if self.apps.len() < APPS_MAX && !self.apps.iter().any(is_known) {
                let ready = pods.iter().filter(|it| it.is_ready && it.app == pod.app).count();
                let id = pod.app.clone();
                self.apps.push(DrainedApp { id, ready, drain: drain.clone(), is_overdue: false });
            }
        }
    }
}

impl DrainedApp {
    fn has_returned(&self, present: &PresentApps) -> bool {
        let pods = present.pods.iter().filter(|pod| pod.app == self.id);
        // The operator may have deleted the app since the drain, or scaled it down.
        let wanted = present.replicas.get(&self.id).copied().unwrap_or(pods.clone().count());
        pods.filter(|pod| pod.is_ready).count() >= self.ready.min(wanted)
    }

    fn describe(&self, pods: &[AppPod]) -> MissingApp {
        let unready = pods.iter().filter(|pod| pod.app == self.id && !pod.is_ready);
        MissingApp {
            app: self.id.to_string(),
            kind: self.id.kind.clone(),
            board: self.drain.board.clone(),
            rollout: self.drain.rollout,
            since: self.drain.at,
            is_overdue: self.is_overdue,
            pod: unready.max_by_key(|pod| pod.trouble).map(|pod| TroubledPod {
                name: pod.name.clone(),
                node: pod.node.clone(),
                trouble: pod.trouble.unwrap_or(PodTrouble::Unready),
            }),
        }
    }
}

/// The present state of the recorded apps.
#[derive(Default)]
struct PresentApps {
    pods: Vec<AppPod>,
    replicas: BTreeMap<AppId, usize>,
}

impl PresentApps {
    fn read(
        view: &DatastoreView<'_>,
        record: &DrainedApps,
        left_out: &mut LeftOut,
    ) -> Result<Self, ReadError> {
        let mut present = Self::default();
        let apps: BTreeSet<_> = record.apps.iter().map(|app| &app.id).collect();
        let namespaces: BTreeSet<_> = apps.iter().map(|app| &app.namespace).collect();

        for namespace in namespaces {
            view.each(KeySpan::under(&format!("{}{namespace}/", Pod::PREFIX)), &mut |stored| {
                let pod = AppPod::read(&stored.value).filter(|pod| apps.contains(&pod.app));
                if pod.is_some() && present.pods.len() >= PODS_MAX {
                    left_out.add(&stored.key);
                } else {
                    present.pods.extend(pod);
                }
                Ok(())
            })?;
        }

        for app in apps {
            if let Some(replicas) = app.replicas(view)? {
                present.replicas.insert(app.clone(), replicas);
            }
        }
        Ok(present)
    }
}

/// The time at which this server saw the step end, for each app and drained board.
#[derive(Debug, Default)]
pub(crate) struct ReturnWatch(BTreeMap<(AppId, String), Instant>);

impl ReturnWatch {
    /// Removes the apps that have returned from the record, and returns the other ones. Returns
    /// `None` if the record cannot be written, which the condition of a lost quorum explains.
    pub(crate) async fn check(
        &mut self,
        client: &FeatureClient,
        now: Instant,
        left_out: &mut LeftOut,
    ) -> Result<Option<Vec<MissingApp>>, ReadError> {
        let view = client.view();
        let stored = record::get_in::<DrainedApps>(&view)?;
        let Some(before) = stored.value else {
            self.0.clear();
            return Ok(Some(Vec::new()));
        };

        let rollout = record::get_in::<Rollout>(&view)?.value;
        let in_step = rollout.as_ref().and_then(Rollout::current_node);
        let present = PresentApps::read(&view, &before, left_out)?;
        let next = self.review(&before, &present, in_step, now);

        if next != before {
            // After a conflict, the next check reads what the other server has written.
            let value = if next.apps.is_empty() { None } else { Some(&next) };
            if client.commit(record::swapping(stored.revision, value)).await.is_err() {
                return Ok(None);
            }
        }
        Ok(Some(next.missing(&present)))
    }

    /// Returns the next record. `in_step` is the board whose step is in progress.
    fn review(
        &mut self,
        record: &DrainedApps,
        present: &PresentApps,
        in_step: Option<&str>,
        now: Instant,
    ) -> DrainedApps {
        let step_ends = std::mem::take(&mut self.0);
        let mut next = DrainedApps::default();

        for mut app in record.apps.iter().cloned() {
            if in_step == Some(&app.drain.board) {
                next.apps.push(app);
            } else if !app.has_returned(present) {
                let key = (app.id.clone(), app.drain.board.clone());
                let step_end = step_ends.get(&key).copied().unwrap_or(now);
                self.0.insert(key, step_end);

                app.is_overdue |= now >= step_end + Timeouts::of_process().step;
                next.apps.push(app);
            }
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn pod(app: &str, node: &str, trouble: Option<PodTrouble>) -> AppPod {
        AppPod {
            app: AppId { namespace: "home".into(), kind: "Deployment".into(), name: app.into() },
            name: format!("{app}-1"),
            node: node.into(),
            is_add_on: false,
            is_ready: trouble.is_none(),
            trouble,
        }
    }

    /// Returns the record after two attempts to drain `a`, which had one of two pods of `dns`.
    fn drained() -> DrainedApps {
        let pods = [
            pod("dns", "b", None),
            pod("dns", "a", None),
            pod("broken", "a", Some(PodTrouble::Crashing)),
            pod("elsewhere", "b", None),
        ];
        let drain = DrainStart { board: "a".into(), ..DrainStart::default() };
        let mut record = DrainedApps::default();
        record.add(&drain, "a", &pods);
        record.add(&drain, "a", &pods[1..]);
        record
    }

    #[test]
    fn app_is_missing_until_it_has_its_ready_pods_again_or_no_longer_wants_them() {
        let stuck = Some(PodTrouble::NoImage);
        assert_eq!(drained().apps.len(), 1);

        for (troubles, replicas, in_step, kept, missing) in [
            (vec![None, None], Some(2), None, 0, 0),
            (vec![None, None], Some(2), Some("a"), 1, 0),
            (vec![None, None, stuck], Some(3), Some("b"), 0, 0),
            (vec![None, stuck], Some(2), None, 1, 1),
            (vec![None, stuck], None, None, 1, 1),
            (vec![None], Some(2), None, 1, 1),
            (vec![None], Some(1), None, 0, 0),
            (vec![], None, None, 0, 0),
        ] {
            let present = PresentApps {
                pods: troubles.iter().map(|trouble| pod("dns", "b", *trouble)).collect(),
                replicas: replicas.iter().map(|it| (pod("dns", "b", None).app, *it)).collect(),
            };
            let next = ReturnWatch::default().review(&drained(), &present, in_step, Instant::now());
            let found = (next.apps.len(), next.missing(&present).len());
            assert_eq!(found, (kept, missing), "{troubles:?} {replicas:?} {in_step:?}");
        }
    }

    #[test]
    fn app_is_overdue_ten_minutes_after_the_step_and_stays_so_after_a_restart() {
        let pods = vec![pod("dns", "b", Some(PodTrouble::NoImage))];
        let present = PresentApps { pods, ..PresentApps::default() };
        let mut watch = ReturnWatch::default();
        let mut record = drained();
        let start = Instant::now();

        for (minute, in_step) in [(0, Some("a")), (20, None), (29, None), (30, None)] {
            assert!(!record.apps[0].is_overdue);
            record = watch.review(&record, &present, in_step, start + Duration::from_mins(minute));
        }

        let record = ReturnWatch::default().review(&record, &present, None, start);
        let missing = record.apps[0].describe(&present.pods);
        assert!(missing.is_overdue);
        assert_eq!(missing.pod.unwrap().trouble, PodTrouble::NoImage);
    }
}
