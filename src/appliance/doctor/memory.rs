//! Reports how much memory the pods may use, or why the board keeps no reserve.

use std::path::Path;

use super::finding::{DoctorFinding, TestResult};
use k3s_server_k3s::pod_memory::report::PublishedMemory;

/// Returns `None` if the unit of the reserve has not run since the boot.
pub(super) fn reserve(root: &Path) -> Option<DoctorFinding> {
    let published = PublishedMemory::read(root)?;
    let state = published.report.reserve;
    let description = format!("this board {state}");
    if let Some(fix) = state.fix() {
        return Some(DoctorFinding::new("memory", TestResult::Warning, description).fix(&fix));
    }

    let Some((limit, reserve)) = published.limit.zip(published.accepted_reserve) else {
        return Some(DoctorFinding::new("memory", TestResult::Info, description));
    };
    let found =
        format!("the pods may use {} MiB, beside a reserve of {} MiB", limit >> 20, reserve >> 20);
    Some(DoctorFinding::new("memory", TestResult::Ok, found))
}
