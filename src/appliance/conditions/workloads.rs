//! The feature process's task that checks the pods and the apps, and publishes the results.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::checks::apps::AppWatch;
use super::checks::pods::{self, PodList, PodWatch};
use super::tracker::Finding;
use crate::boards::{ReportSection, ReportedBoard};
use crate::feature_client::{FeatureClient, Leadership};
use crate::rollout::RolloutView;
use crate::rollout::apps::AppReport;
use k3s_server_base::env::host;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::objects::view::ReadError;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The number of findings in a report. It is above the number of Nodes that the daemon decodes.
const FINDINGS_MAX: usize = 300;

/// What a server has found out about the pods. Only its own daemon reads this section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PodReport {
    pub(super) findings: Vec<Finding>,
    pub(super) failing_apps: PodList,
}

impl ReportSection for PodReport {
    const NAME: &'static str = "pods";
}

#[derive(Default)]
struct WorkloadChecks {
    pods: PodWatch,
    apps: AppWatch,
}

/// Repeats the checks for as long as the process runs.
pub async fn check_workloads(client: FeatureClient) {
    let clock = host::env().clock;
    let mut checks = WorkloadChecks::default();
    loop {
        if let Err(error) = checks.publish(&client, clock.now()).await {
            client.publish(&None::<AppReport>);
            task_health::failed(error);
        }
        task_health::rest(&*clock, Timings::of_process().pause(CHECK_INTERVAL)).await;
    }
}

/// Withdraws the results of the task after it has stopped.
pub fn withdraw_workloads(client: &FeatureClient) {
    client.withdraw::<PodReport>();
    client.publish(&None::<AppReport>);
}

impl WorkloadChecks {
    async fn publish(&mut self, client: &FeatureClient, now: Instant) -> Result<(), ReadError> {
        let reports = client.reports().await?;
        let view = RolloutView::shared(&reports);
        let nodes = own_section(&reports);

        let facts = self.pods.check(client, &nodes, &view.boards, now)?;
        let mut findings = pods::evaluate(&facts, &view, &own_section(&reports), now);
        findings.truncate(FINDINGS_MAX);
        let failing_apps = pods::failing_apps(&facts, now);
        client.publish(&PodReport { findings, failing_apps });

        // Without a leader the local store may be outdated, and a rollout acts on this report.
        let mut left_out = facts.left_out;
        let apps = match client.leadership() {
            Leadership::NoLeader => None,
            Leadership::OtherServer | Leadership::ThisServer => {
                self.apps.check(client, &nodes, &view.boards, now, &mut left_out).await?
            }
        };
        client.publish(&apps);
        task_health::report_own(left_out.fault());
        Ok(())
    }
}

fn own_section<S: ReportSection + Default>(reports: &[ReportedBoard]) -> S {
    let own = reports.iter().find(|report| report.is_own);
    own.and_then(ReportedBoard::section).unwrap_or_default()
}
