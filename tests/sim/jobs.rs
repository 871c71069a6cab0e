//! Executes runs, each in its own child process and several in parallel.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::mutants;
use crate::run::{self, Report, TraceOptions};
use crate::scenarios;

/// The default simulated time during which faults are injected.
pub(crate) const DURATION: Duration = Duration::from_secs(120);

/// The subject of a run: a random seed or a named scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RunTarget {
    Seed(u64),
    Scenario(String),
}

impl RunTarget {
    pub(crate) fn parse(text: &str) -> Self {
        text.parse().map_or_else(|_| Self::Scenario(text.to_owned()), Self::Seed)
    }
}

impl std::fmt::Display for RunTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Seed(seed) => write!(f, "{seed}"),
            Self::Scenario(name) => f.write_str(name),
        }
    }
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct RunSpec {
    pub(crate) target: RunTarget,
    pub(crate) duration: Option<Duration>,
    pub(crate) mutant: Option<String>,
    /// Whether the trace is printed to stderr.
    pub(crate) echo: bool,
}

impl RunSpec {
    pub(crate) const fn new(target: RunTarget, duration: Option<Duration>) -> Self {
        Self { target, duration, mutant: None, echo: false }
    }

    fn arguments(&self, verb: &str) -> Vec<String> {
        let mut arguments = vec![verb.to_owned(), self.target.to_string()];
        if let Some(duration) = self.duration {
            arguments.extend(["--seconds".to_owned(), duration.as_secs().to_string()]);
        }
        if let Some(mutant) = &self.mutant {
            arguments.extend(["--mutant".to_owned(), mutant.clone()]);
        }
        arguments
    }

    /// Returns the shell command that replays this run.
    pub(crate) fn command(&self) -> String {
        let features = if self.mutant.is_some() { " --features mutants" } else { "" };
        let profile = if cfg!(debug_assertions) { "" } else { " --release" };
        format!(
            "cargo test{profile}{features} --test sim -- {}",
            self.arguments("--replay").join(" ")
        )
    }
}

/// The result of a run in a child process.
#[derive(Clone, Debug)]
pub(crate) struct RunResult {
    pub(crate) spec: RunSpec,
    pub(crate) passed: bool,
    pub(crate) output: String,
}

impl RunResult {
    /// Returns the number that follows `name` in the run's summary line.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        let (_, rest) = self.output.split_once(&format!("{name} "))?;
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        digits.parse().ok()
    }

    /// Returns the hash of the run's trace.
    pub(crate) fn fingerprint(&self) -> Option<&str> {
        self.output.strip_prefix("fingerprint ")?.split(' ').next()
    }

    /// Returns the violation that the run reported, or its whole output if it reported none.
    pub(crate) fn violation(&self) -> &str {
        self.output
            .split_once("violation: ")
            .map_or(self.output.as_str(), |(_, message)| message)
            .trim()
    }
}

/// Executes a run in this process, prints its summary, and writes its trace to `trace` if given.
pub(crate) fn run_in_process(spec: &RunSpec, trace: Option<&Path>) -> ExitCode {
    if let Some(mutant) = &spec.mutant
        && let Err(message) = mutants::plant(mutant)
    {
        eprintln!("{message}");
        return ExitCode::from(64);
    }
    let trace_options = TraceOptions { keep_trace: trace.is_some(), echo: spec.echo };
    let report = match &spec.target {
        RunTarget::Seed(seed) => {
            Some(run::seed(*seed, spec.duration.unwrap_or(DURATION), trace_options))
        }
        RunTarget::Scenario(name) => scenarios::run(name, trace_options),
    };
    let Some(report) = report else {
        eprintln!("there is no scenario named {}", spec.target);
        return ExitCode::from(64);
    };
    if let (Some(path), Some(text)) = (trace, &report.trace)
        && let Err(error) = std::fs::write(path, text)
    {
        eprintln!("{}: {error}", path.display());
    }
    println!("{}", line(&report));
    match &report.violation {
        Some(violation) => {
            println!("violation: {violation}");
            ExitCode::FAILURE
        }
        None => ExitCode::SUCCESS,
    }
}

fn line(report: &Report) -> String {
    let Report { fingerprint, lines, simulated, counts, checked, done, messages, .. } = report;
    format!(
        "fingerprint {fingerprint:016x} lines {lines} simulated {} messages {messages} {counts:?} {checked:?} {done:?}",
        simulated.as_millis()
    )
}

/// Executes a run in a child process.
pub(crate) fn run_in_child(spec: &RunSpec, trace: Option<&Path>) -> RunResult {
    let ended = |passed, output| RunResult { spec: spec.clone(), passed, output };
    let exe: PathBuf = match std::env::current_exe() {
        Ok(exe) => exe,
        Err(error) => return ended(false, error.to_string()),
    };
    let mut command = Command::new(exe);
    command.args(spec.arguments("--one"));
    if let Some(trace) = trace {
        command.arg("--trace").arg(trace);
    }
    match command.stdin(Stdio::null()).stderr(Stdio::inherit()).output() {
        Ok(output) => {
            let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
            if text.is_empty() {
                text = format!("the child process printed nothing: {}", output.status);
            }
            ended(output.status.success(), text)
        }
        Err(error) => ended(false, error.to_string()),
    }
}

/// Executes `specs` in up to `jobs` parallel processes, and calls `each` with every result. No
/// further run starts after `each` has returned false.
pub(crate) fn run_parallel(
    specs: Vec<RunSpec>,
    jobs: usize,
    each: impl Fn(&RunResult) -> bool + Sync,
) -> Vec<RunResult> {
    let (left, ended) = (Mutex::new(specs.into_iter()), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let next = left.lock().unwrap_or_else(PoisonError::into_inner).next();
                    let Some(spec) = next else { return };
                    let one = run_in_child(&spec, None);
                    if !each(&one) {
                        left.lock().unwrap_or_else(PoisonError::into_inner).by_ref().for_each(drop);
                    }
                    ended.lock().unwrap_or_else(PoisonError::into_inner).push(one);
                }
            });
        }
    });
    ended.into_inner().unwrap_or_else(PoisonError::into_inner)
}
