//! Reads and writes the report sections of release 0.10.0 on notifications.

use super::service::{HeartbeatSection, SenderSection};
use crate::released_tests::samples::assert_section_kept;

#[test]
fn report_sections_keep_their_values() {
    assert_section_kept::<HeartbeatSection>();
    assert_section_kept::<SenderSection>();
}
