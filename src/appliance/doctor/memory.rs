//! Reports how much memory the pods may use, or why the board keeps no reserve.

use std::path::Path;

use super::finding::{DoctorFinding, TestResult};
use k3s_server_k3s::pod_memory::report::PublishedMemory;

/// Returns `None` if the unit of the reserve has not run since the boot.
pub(super) fn reserve(root: &Path) -> Option<DoctorFinding> {
    let published = PublishedMemory::read(root)?;
    let state = published.report.reserve;
    let kept = published.limit.zip(published.accepted_reserve).filter(|_| state.fix().is_none());
    if let Some((limit, reserve)) = kept {
        let found = format!(
            "the pods may use {} MiB, beside a reserve of {} MiB",
            limit >> 20,
            reserve >> 20
        );
        return Some(DoctorFinding::new("memory", TestResult::Ok, found));
    }
    let finding = |result| DoctorFinding::new("memory", result, format!("this board {state}"));
    Some(match state.fix() {
        Some(fix) => finding(TestResult::Warning).fix(&fix),
        None => finding(TestResult::Info),
    })
}
