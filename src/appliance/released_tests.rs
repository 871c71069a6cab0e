//! Reads and writes the records and report sections of earlier releases. A type that is private to
//! a module is tested in that module's `released_tests.rs`.

#[path = "../../tests/released/samples.rs"]
pub(crate) mod samples;

use crate::boards::card_failure::CardFailure;
use crate::boards::config_report::{FileReport, RefusedServers};
use crate::boards::differences::Differences;
use crate::boards::joins::RecentJoins;
use crate::boards::poweroff_request::PoweroffRequest;
use crate::boards::probe::FileQuery;
use crate::boards::record::ClusterRecord;
use crate::boards::volume_jobs::VolumeJobs;
use crate::boards::{K3sHealth, ReportSection};
use crate::k3s_version::InstalledK3s;
use crate::rollout::apps::AppReport;
use crate::rollout::board::job_runner::UnfinishedJob;
use crate::rollout::drained_apps::DrainedApps;
use crate::rollout::record::plan::DrainRetry;
use crate::rollout::record::settings::SealedChange;
use crate::rollout::record::settled::Subject;
use crate::rollout::record::upgrade::{K3sSource, Upgrade};
use crate::rollout::record::window::{OverdueUpgrades, UpgradeSchedule};
use crate::rollout::{
    EncryptStep, JobTask, MissCause, RegisteredWorkers, Rollout, RolloutAction, RolloutReport,
    RolloutState, StepResult, StepStage, StopCause,
};
use crate::workers::RefusedWorkers;
use samples::{CA_KEY, assert_has_sample, assert_kept, assert_record_kept, assert_section_kept};

#[test]
fn records_keep_their_values() {
    assert_record_kept::<DrainedApps>();
    assert_record_kept::<FileQuery>();
    assert_record_kept::<RecentJoins>();
    assert_record_kept::<RegisteredWorkers>();
    assert_record_kept::<Rollout>();
    assert_record_kept::<SealedChange>();
}

#[test]
fn omitted_tests_of_0_11_0_keep_their_values() {
    assert_kept::<Rollout>("0.11.0", "rollout");
    assert_kept::<RolloutReport>("0.11.0", "rollout-section");
}

#[test]
fn report_sections_keep_their_values() {
    assert_section_kept::<CardFailure>();
    assert_section_kept::<Differences>();
    assert_section_kept::<FileReport>();
    assert_section_kept::<K3sHealth>();
    assert_section_kept::<Option<AppReport>>();
    assert_section_kept::<Option<PoweroffRequest>>();
    assert_section_kept::<OverdueUpgrades>();
    assert_section_kept::<RefusedServers>();
    assert_section_kept::<RefusedWorkers>();
    assert_section_kept::<RolloutReport>();
    assert_section_kept::<UpgradeSchedule>();
    assert_section_kept::<VolumeJobs>();
}

#[test]
fn k3s_version_is_read_from_the_section_of_the_installed_software() {
    let installed: InstalledK3s = samples::read("sections", InstalledK3s::NAME);
    assert_eq!(installed.k3s.unwrap().to_string(), "v1.36.3+k3s1");
}

#[test]
fn every_variant_in_a_rollout_keeps_its_name() {
    assert_kept::<Vec<DrainRetry>>("variants", "DrainRetry");
    assert_kept::<Vec<EncryptStep>>("variants", "EncryptStep");
    assert_kept::<Vec<JobTask>>("variants", "JobTask");
    assert_kept::<Vec<K3sSource>>("variants", "K3sSource");
    assert_kept::<Vec<MissCause>>("variants", "MissCause");
    assert_kept::<Vec<RolloutAction>>("variants", "RolloutAction");
    assert_kept::<Vec<RolloutState>>("variants", "RolloutState");
    assert_kept::<Vec<StepResult>>("variants", "StepResult");
    assert_kept::<Vec<StepStage>>("variants", "StepStage");
    assert_kept::<Vec<StopCause>>("variants", "StopCause");
    assert_kept::<Vec<Subject>>("variants", "Subject");
    assert_kept::<Vec<Upgrade>>("variants", "Upgrade");
}

#[test]
fn encrypted_change_of_settings_keeps_its_values() {
    let sealed: SealedChange = samples::read("records", SealedChange::NAME);
    let change = sealed.open(CA_KEY.as_bytes()).unwrap();
    assert_has_sample(&change, "decrypted", SealedChange::NAME);
}

#[test]
fn job_that_an_upgrade_interrupts_keeps_its_values() {
    assert_kept::<UnfinishedJob>("files", "unfinished.json");
}
