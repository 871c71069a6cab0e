//! Reads and writes the records of release 0.10.0 on edits by hand and the rotation of the token.

use super::hand_edits::HandEdits;
use super::rotation::RolloutRequest;
use crate::released_tests::samples::assert_record_kept;

#[test]
fn records_keep_their_values() {
    assert_record_kept::<HandEdits>();
    assert_record_kept::<RolloutRequest>();
}
