//! Reports whether the datastore's file system multiplies the writes of the log.
//!
//! The log overwrites one block of 4 KiB and syncs it. On ext4, XFS and F2FS the card then receives
//! just that block. The count of written bytes in `status` lacks what other file systems add.

use k3s_server_base::hardware::Mount;

use super::finding::{DoctorFinding, TestResult};

/// The name of this test in the report.
pub(super) const TEST: &str = "file system";

const MOVE_DATASTORE: &str = "on an SD card, keep `db-dir` on ext4, XFS or F2FS; the manual's page \
    \"Move to an SSD\" has the steps to move it";
const USE_ORDERED_MODE: &str = "remove `data=journal` from /etc/fstab and from the kernel's \
    command line, and reboot";

/// Returns a warning if one synced block costs several on this mount. The factors were measured on
/// loop devices.
pub(super) fn write_amplification(mount: &Mount) -> Option<DoctorFinding> {
    match mount.kind.as_str() {
        "btrfs" if mount.has("nodatacow") => Some(warning("Btrfs", 18, MOVE_DATASTORE)),
        "btrfs" => Some(warning("Btrfs", 26, MOVE_DATASTORE)),
        "ext3" | "ext4" if mount.has("data=journal") => {
            Some(warning("the mount option data=journal", 4, USE_ORDERED_MODE))
        }
        _ => None,
    }
}

fn warning(cause: &str, factor: u32, fix: &str) -> DoctorFinding {
    let found = format!("{cause} multiplies the writes of the datastore's log by about {factor}");
    DoctorFinding::new(TEST, TestResult::Warning, found).fix(fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_file_systems_that_multiply_writes_get_a_warning() {
        for (kind, option, expected_fix) in [
            ("ext4", "data=ordered", None),
            ("xfs", "rw", None),
            ("f2fs", "rw", None),
            ("ext4", "data=journal", Some(USE_ORDERED_MODE)),
            ("btrfs", "rw", Some(MOVE_DATASTORE)),
            ("btrfs", "nodatacow", Some(MOVE_DATASTORE)),
        ] {
            let mount =
                Mount { kind: kind.into(), options: vec![option.into()], ..Mount::default() };

            let fix = write_amplification(&mount).and_then(|finding| finding.fix);

            assert_eq!(fix.as_deref(), expected_fix, "{kind} with {option}");
        }
    }
}
