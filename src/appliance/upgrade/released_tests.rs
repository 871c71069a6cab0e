//! Reads and writes the records and the report section of release 0.10.0 on upgrades.

use super::InstalledSoftware;
use super::hold::FormatHold;
use super::schedule::Claim;
use super::window::UpdateLog;
use crate::released_tests::samples::{assert_record_kept, assert_section_kept};

#[test]
fn records_and_report_section_keep_their_values() {
    assert_record_kept::<Claim>();
    assert_record_kept::<FormatHold>();
    assert_record_kept::<UpdateLog>();

    assert_section_kept::<InstalledSoftware>();
}
