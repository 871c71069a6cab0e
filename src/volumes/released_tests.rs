//! Reads and writes the records and the report section of earlier releases on volumes.

#[path = "../../tests/released/samples.rs"]
mod samples;

use samples::{CA_KEY, assert_has_sample, assert_kept, assert_record_kept, assert_section_kept};

use crate::model::failure::VolumeFailureKind;
use crate::model::records::{
    BackupPolicy, BackupTarget, BoardSurvey, CardUsage, CrowdedTargets, DirectoryState, HoldScope,
    LastCopyResult, RestoreStage, SpaceStage, SurveyRequest, VolumeAction, VolumeRecord,
};
use crate::model::secrets::{ClusterKey, SealedKeyring, StoreFacts};
use k3s_server_appliance::boards::ReportSection;
use k3s_server_appliance::boards::record::ClusterRecord;
use k3s_server_cluster::token::Token;

#[test]
fn records_and_report_section_keep_their_values() {
    assert_record_kept::<BackupPolicy>();
    assert_record_kept::<CrowdedTargets>();
    assert_record_kept::<SealedKeyring>();
    assert_record_kept::<SurveyRequest>();
    assert_kept::<BoardSurvey>("records", "volume-surveys/pi-2");
    assert_kept::<VolumeRecord>("records", "volumes/pvc-1");

    assert_section_kept::<StoreFacts>();
}

#[test]
fn successor_repository_of_0_11_0_keeps_its_values() {
    assert_kept::<VolumeRecord>("0.11.0", "volumes/pvc-1");
    assert_kept::<VolumeRecord>("0.11.0", "volumes/pvc-1_repository-1");
    assert_kept::<Vec<VolumeFailureKind>>("0.11.0", "VolumeFailureKind");
}

#[test]
fn card_usage_of_0_12_0_keeps_its_values() {
    assert_kept::<CardUsage>("0.12.0", "volume-cards/pi-2");
}

#[test]
fn space_request_and_last_copy_of_0_12_0_keep_their_values() {
    assert_kept::<VolumeRecord>("0.12.0", "volumes/app");
}

#[test]
fn variants_of_0_12_0_keep_their_names() {
    assert_kept::<Vec<LastCopyResult>>("0.12.0", "LastCopyResult");
    assert_kept::<Vec<SpaceStage>>("0.12.0", "SpaceStage");
    assert_kept::<Vec<VolumeFailureKind>>("0.12.0", "VolumeFailureKind");
}

#[test]
fn every_variant_in_a_record_keeps_its_name() {
    assert_kept::<Vec<BackupTarget>>("variants", "BackupTarget");
    assert_kept::<Vec<DirectoryState>>("variants", "DirectoryState");
    assert_kept::<Vec<HoldScope>>("variants", "HoldScope");
    assert_kept::<Vec<RestoreStage>>("variants", "RestoreStage");
    assert_kept::<Vec<VolumeAction>>("variants", "VolumeAction");
    assert_kept::<Vec<VolumeFailureKind>>("variants", "VolumeFailureKind");
}

#[test]
fn ca_key_and_token_each_decrypt_all_passwords() {
    let sealed: SealedKeyring = samples::read("records", SealedKeyring::NAME);
    let key = ClusterKey::of(CA_KEY);
    let token = Token::parse("the-token-of-the-sample").unwrap().password;

    assert_has_sample(&key.open(&sealed).unwrap(), "decrypted", SealedKeyring::NAME);
    assert_has_sample(&sealed.open_with_token(&token).unwrap(), "decrypted", SealedKeyring::NAME);
    assert_eq!(sealed.token_id, key.id_of(&token));
}
