//! Reads and writes the record and the report sections of release 0.10.0 on conditions.

use super::checks::server_settings::ServerSettings;
use super::checks::task_checks::TaskConditions;
use super::missing_servers::GivenUp;
use super::sections::ConditionsSection;
use super::{BoardMeasurements, VolumeReport};
use crate::released_tests::samples::{assert_record_kept, assert_section_kept};

#[test]
fn record_and_report_sections_keep_their_values() {
    assert_record_kept::<GivenUp>();

    assert_section_kept::<BoardMeasurements>();
    assert_section_kept::<ConditionsSection>();
    assert_section_kept::<ServerSettings>();
    assert_section_kept::<TaskConditions>();
    assert_section_kept::<VolumeReport>();
}
