//! Prints the result of `check` as text or JSON.

use std::io::{self, Write};

use serde_json::{Value as Json, json};

use k3s_server_settings::config::{FIRST_STEPS, Problem, ProblemSeverity, Problems, ValueOrigin};

use super::outcome::{CheckOutcome, FlagComparison};
use crate::cli::options::OutputFormat;
use k3s_server_cluster::join::StartPlan;
use k3s_server_settings::critical_flags::{FlagMismatch, FlagsError};

/// Prints the configuration's problems and the predicted outcome of a start.
pub fn check(
    problems: &Problems,
    files: &[String],
    outcome: Option<&CheckOutcome>,
    format: OutputFormat,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut problems = problems.clone();
    if let Some(outcome) = outcome {
        problems.append(outcome.problems());
    }
    let problems = problems.sorted();
    let is_valid = !problems.has_errors() && !outcome.is_some_and(CheckOutcome::is_configuration);

    if format == OutputFormat::Json {
        let listed: Vec<Json> = problems.iter().map(problem).collect();
        let report = json!({
            "valid": is_valid,
            "files": files,
            "problems": listed,
            "start": outcome.and_then(|it| it.plan.as_ref().ok()).map(start),
            "token": outcome.and_then(|it| it.token.as_ref()).map(|wrong| &wrong.what),
            "flags": outcome.map(|it| compared(&it.flags)),
        });
        return writeln!(out, "{report:#}");
    }

    for problem in &problems {
        writeln!(out, "{problem}")?;
    }
    writeln!(out, "{}", summary(&problems, is_valid))?;
    outcome.map_or(Ok(()), |outcome| print_outcome(outcome, !files.is_empty(), out))
}

fn summary(problems: &Problems, is_valid: bool) -> String {
    let errors = problems.errors().count();
    let warnings = problems.iter().filter(|it| it.severity == ProblemSeverity::Warning).count();

    if is_valid {
        format!("the configuration is valid{}", counted(", with ", warnings, "warning"))
    } else if errors == 0 {
        format!("the server would fail to start{}", counted(", with ", warnings, "warning"))
    } else {
        format!(
            "the configuration is not valid:{}{}",
            counted(" ", errors, "error"),
            counted(", ", warnings, "warning")
        )
    }
}

fn print_outcome(
    check_outcome: &CheckOutcome,
    configured: bool,
    out: &mut dyn Write,
) -> io::Result<()> {
    let Ok(plan) = &check_outcome.plan else { return Ok(()) };
    if !check_outcome.flags.is_refused() {
        writeln!(out, "a start would {}", start(plan)["text"].as_str().unwrap_or_default())?;
    }
    if !configured && *plan == StartPlan::Bootstrap {
        // The unit does not start unconfigured, so that installing the package never bootstraps a
        // cluster.
        writeln!(out, "the service will not start automatically: {FIRST_STEPS}")?;
    }
    if let Some(note) = plan.note() {
        writeln!(out, "note: {note}")?;
    }
    if check_outcome.token.is_some() {
        return writeln!(out, "but the start would fail with this token");
    }
    if !check_outcome.refusals.is_empty() {
        return writeln!(out, "but the start would fail until the errors above are fixed");
    }
    match &check_outcome.flags {
        FlagComparison::Nothing(why) => writeln!(out, "critical flags not compared: {why}"),
        FlagComparison::With { source, result: Ok(()) } => {
            writeln!(out, "the critical flags match those of {source}")
        }
        FlagComparison::With { source, result: Err(error) } => {
            writeln!(out, "compared with {source}:\n{error}")
        }
        FlagComparison::Outdated { source, mismatches } => writeln!(
            out,
            "the server would start with outdated values and log a warning. Compared with \
             {source}:\n{mismatches}"
        ),
        FlagComparison::Edited { source, .. } => writeln!(
            out,
            "the critical flags differ from those of {source}; K3s would get the cluster's"
        ),
        FlagComparison::Corrects { mismatches, .. } => {
            writeln!(
                out,
                "K3s has stored no objects yet, so the start would change the cluster's:"
            )?;
            mismatches.iter().try_for_each(|one| {
                writeln!(out, "  {} from {} to {}", one.flag, one.cluster.value(), one.here)
            })
        }
        FlagComparison::Unavailable { source, reason } => {
            writeln!(out, "critical flags not compared: cannot query {source}: {reason}")
        }
    }
}

fn start(plan: &StartPlan) -> Json {
    let (word, text) = match plan {
        StartPlan::Bootstrap => ("found", "bootstrap a new cluster".to_owned()),
        StartPlan::Join(url) => ("join", format!("join the cluster of {url}")),
        StartPlan::Listed { .. } => (
            "join-or-found",
            "join through a server in cluster-servers, or bootstrap a new cluster if all of them \
             report that they have no data"
                .to_owned(),
        ),
        StartPlan::Continue { .. } => ("continue", "use the existing datastore on disk".to_owned()),
        StartPlan::Reset { .. } => ("reset", "make this server the only member".to_owned()),
    };
    json!({ "does": word, "text": text, "note": plan.note() })
}

fn compared(compared: &FlagComparison) -> Json {
    match compared {
        FlagComparison::Nothing(why) => json!({ "equal": null, "reason": why }),
        FlagComparison::Unavailable { source, reason } => {
            json!({ "equal": null, "with": source, "reason": reason.text })
        }
        FlagComparison::Outdated { source, mismatches } => json!({
            "equal": false,
            "outdated": true,
            "with": source,
            "mismatches": mismatches.iter().map(mismatch).collect::<Vec<_>>(),
        }),
        FlagComparison::Edited { source, mismatches } => json!({
            "equal": false,
            "edited": true,
            "with": source,
            "mismatches": mismatches.iter().map(mismatch).collect::<Vec<_>>(),
        }),
        FlagComparison::Corrects { source, mismatches } => json!({
            "equal": false,
            "corrects": true,
            "with": source,
            "mismatches": mismatches.iter().map(mismatch).collect::<Vec<_>>(),
        }),
        FlagComparison::With { source, result } => {
            let mismatches = match result {
                Err(FlagsError::Differ(mismatches)) => mismatches.iter().map(mismatch).collect(),
                Ok(()) | Err(FlagsError::Record(_) | FlagsError::Unrecorded) => Vec::new(),
            };
            let reason = result.as_ref().err().filter(|error| !error.is_configuration());
            json!({
                "equal": result.is_ok(),
                "with": source,
                "mismatches": mismatches,
                "reason": reason.map(ToString::to_string),
            })
        }
    }
}

fn mismatch(mismatch: &FlagMismatch) -> Json {
    json!({
        "flag": mismatch.flag.name(),
        "here": mismatch.here.text(),
        "origin": origin(&mismatch.origin),
        "cluster": mismatch.cluster.value().text(),
        "since": mismatch.cluster.since(),
        "set_by": mismatch.cluster.set_by(),
        "line": mismatch.line(),
    })
}

fn counted(before: &str, count: usize, what: &str) -> String {
    match count {
        0 => String::new(),
        1 => format!("{before}1 {what}"),
        _ => format!("{before}{count} {what}s"),
    }
}

fn problem(problem: &Problem) -> Json {
    json!({
        "severity": problem.severity.name(),
        "origin": origin(&problem.origin),
        "what": problem.what,
        "found": problem.found,
        "expected": problem.expected,
        "fix": problem.fix,
    })
}

pub fn origin(origin: &ValueOrigin) -> Json {
    match origin {
        ValueOrigin::File(position) => json!({
            "source": "file",
            "file": &*position.file,
            "line": position.line,
            "column": position.column,
        }),
        ValueOrigin::CommandLine => json!({ "source": "command line" }),
        ValueOrigin::Environment(name) => json!({ "source": "environment", "variable": name }),
        ValueOrigin::Default => json!({ "source": "default" }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;
    use crate::cli::check::outcome::FlagsFetchError;
    use k3s_server_settings::config::{
        self, ConfigPaths, ConfigSources, EnvVariables, HostFacts, LoadedConfig, SourceFile,
    };
    use k3s_server_settings::critical_flags::CriticalFlags;

    fn loaded(text: &str) -> LoadedConfig {
        let file = SourceFile { name: "config.yaml".to_owned(), bytes: text.into(), mode: 0o600 };
        let host = HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() };
        let (command_line, environment) = (Vec::new(), EnvVariables::new());
        let request =
            ConfigSources { command_line, environment, host, paths: ConfigPaths::default() };
        config::resolve(&[file], Problems::default(), &request).unwrap()
    }

    fn printed(text: &str, flags: FlagComparison, format: OutputFormat) -> String {
        let (refusals, warnings, mut out) = (Problems::default(), Problems::default(), Vec::new());
        let plan = Ok(StartPlan::Continue { ignored: Vec::new() });
        let check_outcome = CheckOutcome { plan, token: None, refusals, warnings, flags };
        let loaded = loaded(text);
        check(&loaded.problems, loaded.config.files(), Some(&check_outcome), format, &mut out)
            .unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn every_flag_that_differs_is_shown_with_the_line_to_write() {
        let first_server = loaded("disable: traefik\ncluster-domain: k8s.local\n").config;
        let bootstrapped_at = UNIX_EPOCH + Duration::from_hours(496092);
        let cluster = CriticalFlags::of(&first_server).found(bootstrapped_at, "pi-1").0;
        let compared = |text, format| {
            let result = CriticalFlags::of(&loaded(text).config).matches(&cluster).map(drop);
            let source = "the server running on this host (pi-2)".to_owned();
            printed(
                text,
                FlagComparison::With { source, result: result.map_err(FlagsError::Differ) },
                format,
            )
        };
        let both = [OutputFormat::Text, OutputFormat::Json]
            .map(|format| compared("debug: true\ndisable: [servicelb]\n", format));
        let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/check-differs.txt");
        expect_test::expect_file![golden].assert_eq(&both.join("\n"));

        let fixed = compared("disable: [traefik]\ncluster-domain: k8s.local\n", OutputFormat::Text);
        assert!(
            fixed.ends_with("match those of the server running on this host (pi-2)\n"),
            "{fixed}"
        );
    }

    #[test]
    fn unreachable_server_is_named() {
        let (source, reason) = ("pi-1".to_owned(), FlagsFetchError::for_now("refused"));
        let output =
            printed("", FlagComparison::Unavailable { source, reason }, OutputFormat::Text);
        assert!(output.ends_with("critical flags not compared: cannot query pi-1: refused\n"));
    }
}
