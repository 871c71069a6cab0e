//! The result of one test of the board, and the report that all of them make.

use std::fmt;

use k3s_server_base::wrap::hanging;
use serde::Serialize;

/// How a test ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum TestResult {
    /// A fact for the reader of a bug report.
    Info,
    /// In order.
    Ok,
    /// The test cannot be made here.
    Untested,
    /// It works, and could cause trouble.
    Warning,
    /// K3s or the data is in danger.
    Failed,
}

/// One line of the report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DoctorFinding {
    /// What was tested.
    pub test: &'static str,
    /// How it ended.
    pub verdict: TestResult,
    /// What was found.
    pub found: String,
    /// What to do.
    pub fix: Option<String>,
}

impl DoctorFinding {
    pub(super) fn new(test: &'static str, verdict: TestResult, found: impl Into<String>) -> Self {
        Self { test, verdict, found: found.into(), fix: None }
    }

    pub(super) fn fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }
}

impl fmt::Display for DoctorFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = match self.verdict {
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

/// The last line of the report.
pub fn summary(findings: &[DoctorFinding]) -> String {
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count();
    format!(
        "{} ok, {} failed, {} with a warning, {} untested",
        count(TestResult::Ok),
        count(TestResult::Failed),
        count(TestResult::Warning),
        count(TestResult::Untested)
    )
}
