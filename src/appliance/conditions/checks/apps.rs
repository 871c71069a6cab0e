//! Reports failing add-ons, and the apps that have not returned from a drain.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::kubernetes::{board_of, has_k3s, is_down};
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::feature_client::FeatureClient;
use crate::node_failure::NodesSeen;
use crate::rollout::apps::{AppReport, FailingAddOn, MissingApp, TroubledPod};
use crate::rollout::drained_apps::ReturnWatch;
use crate::rollout::{RolloutBoard, RolloutView};
use k3s_server_base::formatting::{one_line, shell_word};
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::app::{AppPod, PodTrouble};
use k3s_server_k3s::objects::memory::LeftOut;
use k3s_server_k3s::objects::schema::Pod;
use k3s_server_k3s::objects::view::{DatastoreView, KeySpan, ReadError};

/// The number of add-on pods that are followed. K3s has about five, and one more for each board.
const ADD_ON_PODS_MAX: usize = 1_000;

/// The time that a running add-on gets to pass its readiness probe.
const READY_TIME: Duration = Duration::from_mins(2);

/// The time for which a failing pod must work to count as recovered, because a pod in a crash loop
/// may be ready for a moment.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// The time for which a failing add-on is only a notice. An add-on may exit a few times while the
/// API server starts.
const WARNING_AFTER: Duration = Duration::from_mins(3);

/// The state that a server keeps between two checks of the apps.
#[derive(Debug, Default)]
pub(crate) struct AppWatch {
    drained: ReturnWatch,
    add_ons: AddOnPods,
    /// The add-ons' pods that do not serve, by name.
    failures: BTreeMap<String, PodFailure>,
}

/// The pods of the add-ons by key, as of a revision. They may be in any namespace, and decoding all
/// pods at every check would cost too much.
#[derive(Debug, Default)]
struct AddOnPods {
    pods: BTreeMap<Bytes, AppPod>,
    revision: i64,
}

impl AddOnPods {
    fn read(
        &mut self,
        view: &DatastoreView<'_>,
        left_out: &mut LeftOut,
    ) -> Result<Vec<AppPod>, ReadError> {
        let mut current = BTreeMap::new();
        let mut is_complete = true;
        view.each_entry(KeySpan::under(Pod::PREFIX), &mut |entry| {
            let pod = if entry.mod_revision > self.revision {
                let stored = view.get(entry.key.clone())?;
                stored.and_then(|stored| AppPod::read(&stored.value)).filter(|pod| pod.is_add_on)
            } else {
                self.pods.get(&entry.key).cloned()
            };

            if pod.is_some() && current.len() >= ADD_ON_PODS_MAX {
                left_out.add(&entry.key);
                is_complete = false;
            } else {
                current.extend(pod.map(|pod| (entry.key, pod)));
            }
            Ok(())
        })?;

        // A pod that was left out has to be decoded again.
        let revision = if is_complete { view.revision() } else { 0 };
        *self = Self { pods: current, revision };
        Ok(self.pods.values().cloned().collect())
    }
}

#[derive(Clone, Copy, Debug)]
struct PodFailure {
    first_seen: Instant,
    last_seen: Instant,
    trouble: PodTrouble,
}

impl AppWatch {
    /// Checks the add-ons and the drained apps. Returns `None` if it is unknown whether the latter
    /// have returned.
    pub(crate) async fn check(
        &mut self,
        client: &FeatureClient,
        nodes: &NodesSeen,
        boards: &[RolloutBoard],
        now: Instant,
        left_out: &mut LeftOut,
    ) -> Result<Option<AppReport>, ReadError> {
        let mut pods = self.add_ons.read(&client.view(), left_out)?;
        pods.retain(|pod| is_working(&pod.node, nodes, boards));
        let failing_add_ons = self.failing_add_ons(&pods, now);

        let drained = self.drained.check(client, now, left_out).await?;
        Ok(drained.map(|drained| AppReport { drained, failing_add_ons }))
    }

    fn failing_add_ons(&mut self, pods: &[AppPod], now: Instant) -> Vec<FailingAddOn> {
        let earlier = std::mem::take(&mut self.failures);
        let mut failing = Vec::new();

        for pod in pods {
            let known = earlier.get(&pod.name).copied();
            let Some(failure) = next_failure(known, pod.trouble, now) else { continue };
            self.failures.insert(pod.name.clone(), failure);

            let PodFailure { first_seen, last_seen, trouble } = failure;
            if trouble != PodTrouble::Unready || last_seen >= first_seen + READY_TIME {
                failing.push(FailingAddOn {
                    app: pod.app.to_string(),
                    pod: TroubledPod { name: pod.name.clone(), node: pod.node.clone(), trouble },
                });
            }
        }
        failing
    }
}

/// Returns whether the status of a Node's pods is current. Other conditions describe other Nodes.
fn is_working(node: &str, NodesSeen(nodes): &NodesSeen, boards: &[RolloutBoard]) -> bool {
    has_k3s(boards)
        && nodes.get(node).is_some_and(|seen| seen.is_ready)
        && !board_of(boards, node).is_some_and(is_down)
}

fn next_failure(
    known: Option<PodFailure>,
    trouble: Option<PodTrouble>,
    now: Instant,
) -> Option<PodFailure> {
    match trouble {
        // A pull may take any time, and `pods` reports a Node that does not start its pods.
        None | Some(PodTrouble::Unscheduled | PodTrouble::Starting) => {
            known.filter(|known| now < known.last_seen + RECOVERY_TIME)
        }
        Some(trouble) => Some(PodFailure {
            first_seen: known.map_or(now, |known| known.first_seen),
            last_seen: now,
            trouble: known.map_or(trouble, |known| known.trouble.max(trouble)),
        }),
    }
}

/// Returns the findings for this server's report on the apps.
pub(crate) fn evaluate(view: &RolloutView) -> Vec<Finding> {
    let Some(report) = &view.apps else { return Vec::new() };
    let in_step = view.rollout.as_ref().and_then(|rollout| rollout.current_node());

    let missing = report.drained.iter().filter(|app| app.is_overdue || in_step != Some(&app.board));
    let mut findings: Vec<_> = missing.map(not_returned).collect();

    for add_on in &report.failing_add_ons {
        let mut finding = add_on_fails(add_on, &view.boards);
        // One cause gives one warning.
        if report.drained.iter().any(|missing| missing.app == add_on.app) {
            finding.severity = Severity::Notice;
        }
        findings.push(finding);
    }
    findings
}

fn add_on_fails(FailingAddOn { app, pod }: &FailingAddOn, boards: &[RolloutBoard]) -> Finding {
    let board = one_line(board_of(boards, &pod.node).map_or(&pod.node, |board| &board.name));
    let sentence = one_line(&format!("The add-on {app} fails on {board}: it {}", pod.trouble));
    let (namespace, _) = app.split_once('/').unwrap_or_default();
    let finding = Finding::new(Kind::PodsNotStarting, sentence, &fix(namespace, pod));
    Finding { warning_after: WARNING_AFTER, ..finding.on(&board).about(&one_line(app)) }
}

fn not_returned(missing: &MissingApp) -> Finding {
    let MissingApp { app, board, .. } = missing;
    let (namespace, _) = app.split_once('/').unwrap_or_default();

    let cause = match &missing.pod {
        Some(pod) if pod.node.is_empty() => format!("its pod {}", pod.trouble),
        Some(pod) => format!("its pod on {} {}", pod.node, pod.trouble),
        None => format!("its {} has created no new pod", missing.kind),
    };
    let sentence = format!("The app {app} has not returned from the drain of {board}: {cause}");

    let fix = match &missing.pod {
        Some(pod) => fix(namespace, pod),
        None => format!("run `kubectl get events -n {}` to see the reason", shell_word(namespace)),
    };
    let severity = if missing.is_overdue { Severity::Warning } else { Severity::Notice };
    Finding::new(Kind::AppNotReturned, one_line(&sentence), &fix)
        .with(severity)
        .on(&one_line(board))
        .about(&one_line(app))
}

fn fix(namespace: &str, pod: &TroubledPod) -> String {
    let name = format!("-n {} {}", shell_word(namespace), shell_word(&pod.name));
    let describe = format!("run `kubectl describe pod {name}` to see the reason");
    match pod.trouble {
        PodTrouble::NoImage => format!(
            "{describe}; to pull an image, that board needs its registry, and a name server \
             outside the cluster"
        ),
        PodTrouble::Crashing | PodTrouble::Unready | PodTrouble::NotRestarted => {
            format!("{describe}, and `kubectl logs {name}` for its output")
        }
        PodTrouble::Unscheduled | PodTrouble::Starting => describe,
    }
}

#[cfg(test)]
mod tests {
    use super::PodTrouble::*;
    use super::*;
    use crate::conditions::tracker::FindingTracker;
    use k3s_server_k3s::objects::stored;

    #[test]
    fn add_on_fails_throughout_a_crash_loop_but_not_while_it_starts() {
        let mut watch = AppWatch::default();
        let start = Instant::now();
        for (second, trouble, failing) in [
            (0, Some(Starting), 0),
            (900, Some(Starting), 0),
            (910, Some(Unready), 0),
            (1030, Some(Unready), 1),
            (1100, None, 0),
            (1200, Some(Crashing), 1),
            (1210, None, 1),
            (1220, Some(Unready), 1),
            (1250, None, 0),
            (1300, Some(NoImage), 1),
        ] {
            let pod = AppPod { trouble, ..AppPod::read(stored::POD).unwrap() };
            let found = watch.failing_add_ons(&[pod], start + Duration::from_secs(second));
            assert_eq!(found.len(), failing, "second {second}");
        }
    }

    #[test]
    fn broken_add_on_does_not_hide_the_next_one_on_its_board() {
        let failing = |app: &str| FailingAddOn {
            app: format!("kube-system/{app}"),
            pod: TroubledPod { name: format!("{app}-1"), node: "pi-1".into(), trouble: Crashing },
        };
        let failing_add_ons = vec![failing("metrics-server"), failing("traefik")];
        let apps = Some(AppReport { failing_add_ons, ..AppReport::default() });

        let found = evaluate(&RolloutView { apps, ..RolloutView::default() });
        let conditions = FindingTracker::default().update(found, Instant::now(), 0);
        assert_eq!(conditions.len(), 2);
    }

    #[test]
    fn one_warning_names_the_app_and_the_cause() {
        let app = "kube-system/coredns".to_owned();
        let pod = TroubledPod { name: "coredns-1".into(), node: "pi-2".into(), trouble: NoImage };
        let failing = FailingAddOn { app: app.clone(), pod: pod.clone() };
        let missing = MissingApp { app, pod: Some(pod), ..MissingApp::default() };
        let overdue = MissingApp { is_overdue: true, ..missing.clone() };

        for (drained, expected) in [
            (vec![], vec![Kind::PodsNotStarting]),
            (vec![missing], vec![]),
            (vec![overdue], vec![Kind::AppNotReturned]),
        ] {
            let apps = Some(AppReport { drained, failing_add_ons: vec![failing.clone()] });
            let found = evaluate(&RolloutView { apps, ..RolloutView::default() });
            for Finding { sentence, .. } in &found {
                assert!(
                    sentence.contains(&failing.app) && sentence.contains("image"),
                    "{sentence}"
                );
            }

            let warnings = found.iter().filter(|it| it.severity == Severity::Warning);
            assert_eq!(warnings.map(|it| it.kind).collect::<Vec<_>>(), expected);
        }
    }
}
