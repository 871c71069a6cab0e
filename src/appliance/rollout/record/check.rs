//! The result of the check around a step, as a board stores and reports it.

use serde::{Deserialize, Serialize};

const REASON_CHARACTERS_MAX: usize = 120;

/// The state of a board's latest check, which the board stores and reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodCheckState {
    /// The id of the job that was checked.
    pub job: u64,
    pub could_start_before: bool,
    /// The reason why the job went on although no pod was seen starting.
    pub unchecked: Option<String>,
    /// The kubelet's reason for not starting the latest test pod.
    pub failure: Option<String>,
}

impl PodCheckState {
    /// Returns [`Self::unchecked`] in a form that fits into the rollout's record.
    pub(crate) fn printable_reason(&self) -> Option<String> {
        let printable = self.unchecked.as_ref()?.chars().filter(|it| !it.is_control());
        Some(printable.take(REASON_CHARACTERS_MAX).collect())
    }
}
