//! Reads and writes the record and the report sections of release 0.10.0 on the cluster address.

use serde_json::json;

use super::AddressReport;
use super::controller::RolloutSection;
use super::setting::AddressSetting;
use crate::boards::ReportSection;
use crate::released_tests::samples::{self, assert_record_kept, assert_section_kept};

#[test]
fn record_and_report_section_keep_their_values() {
    assert_record_kept::<AddressSetting>();
    assert_section_kept::<AddressReport>();
}

#[test]
fn leaving_board_is_read_from_the_section_of_rollouts() {
    let section: RolloutSection = samples::read("sections", RolloutSection::NAME);
    assert_eq!(json!(section), json!({ "is_leaving": true }));
}
