//! The report section on K3s' add-ons, and on the apps that a rollout has disrupted.

use serde::{Deserialize, Serialize};

use crate::boards::ReportSection;
pub use k3s_server_k3s::objects::app::PodTrouble;

/// What a server has found in its store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppReport {
    pub drained: Vec<MissingApp>,
    /// The add-ons that fail on a working Node, whether or not a rollout is the cause.
    pub failing_add_ons: Vec<FailingAddOn>,
}

/// The section is `None` while the server's store is unreadable, or may be outdated.
impl ReportSection for Option<AppReport> {
    const NAME: &'static str = "apps";
}

/// An app that was ready before a drain, and has not been seen ready since the end of that step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingApp {
    /// `NAMESPACE/NAME`.
    pub app: String,
    /// The kind of the app's controller, such as `Deployment`.
    pub kind: String,
    /// The board that was drained.
    pub board: String,
    /// The id of the rollout.
    pub rollout: u64,
    /// The time of the drain, in Unix seconds.
    pub since: i64,
    /// Whether the step timeout has passed since the end of the step.
    pub is_overdue: bool,
    /// The pod that is not ready, unless none was created.
    pub pod: Option<TroubledPod>,
}

/// An add-on of K3s with a pod that does not serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingAddOn {
    /// `NAMESPACE/NAME`.
    pub app: String,
    pub pod: TroubledPod,
}

/// A pod that does not serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TroubledPod {
    pub name: String,
    /// The pod's Node, which is empty until it is scheduled.
    pub node: String,
    pub trouble: PodTrouble,
}
