//! Reads and writes the report sections of release 0.10.0 on failed nodes.

use super::decision::FailoverSection;
use super::{NodesSeen, UnreadableObjects};
use crate::released_tests::samples::assert_section_kept;

#[test]
fn report_sections_keep_their_values() {
    assert_section_kept::<FailoverSection>();
    assert_section_kept::<NodesSeen>();
    assert_section_kept::<UnreadableObjects>();
}
