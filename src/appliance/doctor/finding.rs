//! The result of one `doctor` test, and the summary of all results.

use std::fmt;

use k3s_server_base::wrap::hanging;
use serde::Serialize;

/// The outcome of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum TestResult {
    /// Information for the reader of a bug report.
    Info,
    /// The test passed.
    Ok,
    /// The test cannot run on this host.
    Untested,
    /// The board works, but may cause problems.
    Warning,
    /// K3s or the data is at risk.
    Failed,
}

/// One line of the report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DoctorFinding {
    /// The name of the test.
    pub test: &'static str,
    /// The outcome of the test.
    #[serde(rename = "verdict")]
    pub result: TestResult,
    /// A description of what the test found.
    pub found: String,
    /// The action that fixes the problem.
    pub fix: Option<String>,
}

impl DoctorFinding {
    pub(super) fn new(test: &'static str, result: TestResult, found: impl Into<String>) -> Self {
        Self { test, result, found: found.into(), fix: None }
    }

    pub(super) fn fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }
}

impl fmt::Display for DoctorFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = match self.result {
            TestResult::Info => "",
            TestResult::Ok => "ok",
            TestResult::Untested => "untested",
            TestResult::Warning => "WARNING",
            TestResult::Failed => "FAILED",
        };
        writeln!(f, "{}", hanging(&format!("{mark:<8} {:<11} ", self.test), &self.found))?;
        match &self.fix {
            Some(fix) => writeln!(f, "{}", hanging(&format!("{:<21}fix: ", ""), fix)),
            None => Ok(()),
        }
    }
}

/// Returns the last line of the report.
pub fn summary(findings: &[DoctorFinding]) -> String {
    let count = |result| findings.iter().filter(|finding| finding.result == result).count();
    format!(
        "{} ok, {} failed, {} with a warning, {} untested",
        count(TestResult::Ok),
        count(TestResult::Failed),
        count(TestResult::Warning),
        count(TestResult::Untested)
    )
}
