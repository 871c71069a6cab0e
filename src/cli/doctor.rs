//! The `doctor` command, which tests the board and prints the report as text or JSON.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use k3s_server_appliance::doctor::{self, LENGTH_MAX, TestResult};
use k3s_server_base::env::host;
use k3s_server_k3s::worker;
use k3s_server_settings::config::keys::DEFAULT_DB_DIR;

use super::call::CommandContext;
use super::failure::{CommandFailure, Exit};
use super::options::{ConfigFlagsWithDbDir, OutputFormat, TextOrJson};

/// Test this board's hardware and kernel, and print a report that is safe to share
///
/// Tests the kernel features that K3s needs, packet forwarding through a bridged veth, the clock,
/// the SD card's fsync latency with and without a concurrent writer, and the power supply with all
/// cores busy. The tests take up to two minutes, write about 30 MiB and leave no files behind.
///
/// Run it as root, with or without a running server. The report contains no token, name, address or
/// serial number.
#[derive(Args)]
#[command(after_help = "Exit status: 0 no test failed, 1 a test failed, 64 invalid usage.")]
pub(super) struct DoctorArgs {
    #[command(flatten)]
    keys: ConfigFlagsWithDbDir,
    #[command(flatten)]
    format: TextOrJson,
    /// Maximum duration of the SD card test and of the load test [default: 20]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=LENGTH_MAX.as_secs()))]
    seconds: Option<u64>,
}

/// Runs the tests. Text output is printed after each test, so that earlier results are visible even
/// if a test crashes the board.
pub(super) fn run(args: &DoctorArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let config = call.config().ok();
    let is_worker = config.as_ref().is_some_and(worker::is_worker);
    let db_dir = config.as_ref().map_or(Path::new(DEFAULT_DB_DIR), |config| &config.db_dir);
    let length = args.seconds.map_or(LENGTH_MAX, Duration::from_secs);

    let format = args.format.output;
    let out = &mut *call.out;
    let mut findings = Vec::new();
    let mut printed = Ok(());
    let mut report = |finding: doctor::DoctorFinding| {
        if format == OutputFormat::Text && printed.is_ok() {
            printed = write!(out, "{finding}").and_then(|()| out.flush());
        }
        findings.push(finding);
    };

    doctor::run(&host::env(), db_dir, is_worker, length, &mut report);
    if config.is_none() {
        report(unusable_configuration());
    }
    printed?;

    match format {
        OutputFormat::Text => writeln!(out, "{}", doctor::summary(&findings))?,
        OutputFormat::Json | OutputFormat::Yaml => {
            writeln!(out, "{:#}", serde_json::json!({ "findings": findings }))?
        }
    }

    let has_failed = findings.iter().any(|finding| finding.result == TestResult::Failed);
    if has_failed { Err(CommandFailure::silent(Exit::Failed)) } else { Ok(()) }
}

/// Returns the finding for a configuration with errors. It does not show them, because they quote
/// the file and the report must be safe to share.
fn unusable_configuration() -> doctor::DoctorFinding {
    let found = "the configuration is unreadable or has errors, so the default db-dir was tested";
    doctor::DoctorFinding {
        test: "settings",
        result: TestResult::Warning,
        found: found.to_owned(),
        fix: Some("run `k3s-server check` as root".to_owned()),
    }
}
