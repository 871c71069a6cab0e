//! The command line of the simulator.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use crate::jobs::{RunSpec, RunTarget};

pub(crate) const HELP: &str = "\
usage: sim [NAME...]                        the quick suite, or its tests whose names contain NAME
       sim --seeds A..B [--seconds N]       the seeds from A up to but excluding B
       sim --mutants [--seeds A..B]         every planted fault (feature `mutants`)
       sim --replay SEED|NAME [--seconds N] one run, with its trace on stderr

  --seconds N     simulated seconds of fault injection per run
  --case-dir DIR  write the trace of every failing run to DIR
  --jobs N        number of parallel runs (default: the number of cores, up to 8)
  --mutant NAME   with --replay, activate this planted fault";

/// The action that the command line selects.
#[derive(Clone, Debug)]
pub(crate) enum Task {
    Help,
    List,
    Tests(Vec<String>),
    Seeds(Range<u64>),
    Mutants,
    /// Executes a single run in this process.
    One(RunSpec),
}

/// Each run is a process of its own, so more cores would otherwise need more memory.
const DEFAULT_JOBS_MAX: usize = 8;

/// The parsed command line.
#[derive(Clone, Debug)]
pub(crate) struct Arguments {
    pub(crate) task: Task,
    pub(crate) seeds: Option<Range<u64>>,
    pub(crate) duration: Option<Duration>,
    pub(crate) case_dir: Option<PathBuf>,
    pub(crate) jobs: usize,
    pub(crate) trace: Option<PathBuf>,
}

impl Arguments {
    /// Parses the arguments. The options that `cargo test -- …` passes to every test binary are
    /// accepted, and most of them are ignored.
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get);
        let mut request = Self {
            task: Task::Tests(Vec::new()),
            seeds: None,
            duration: None,
            case_dir: None,
            jobs: cores.min(DEFAULT_JOBS_MAX),
            trace: None,
        };
        let (mut names, mut mutant, mut mutants, mut one) = (Vec::new(), None, false, None);
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{argument} needs a value"));
            match argument.as_str() {
                "--help" | "-h" => request.task = Task::Help,
                "--list" => request.task = Task::List,
                "--seeds" => request.seeds = Some(range(&value()?)?),
                "--seconds" => request.duration = Some(Duration::from_secs(number(&value()?)?)),
                "--case-dir" => request.case_dir = Some(value()?.into()),
                "--jobs" | "--test-threads" => {
                    let most = if argument == "--jobs" { usize::MAX } else { DEFAULT_JOBS_MAX };
                    request.jobs = usize::try_from(number(&value()?)?).unwrap_or(1).clamp(1, most);
                }
                "--mutants" => mutants = true,
                "--mutant" => mutant = Some(value()?),
                "--trace" => request.trace = Some(value()?.into()),
                "--one" => one = Some((RunTarget::parse(&value()?), false)),
                "--replay" => one = Some((RunTarget::parse(&value()?), true)),
                "--format" | "--color" | "-Z" => drop(value()?),
                flag if flag.starts_with('-') => {
                    let known = ["--nocapture", "--no-capture", "--show-output", "--quiet", "-q"];
                    if !known.contains(&flag) && !flag.starts_with("--test-threads=") {
                        return Err(format!("unknown argument {flag}"));
                    }
                }
                name => names.push(name.to_owned()),
            }
        }
        request.task = match (request.task, one, mutants, &request.seeds) {
            (task @ (Task::Help | Task::List), ..) => task,
            (_, Some((target, echo)), ..) => {
                let seconds = request.duration;
                Task::One(RunSpec { target, duration: seconds, mutant, echo })
            }
            (_, None, true, _) => Task::Mutants,
            (_, None, false, Some(seeds)) => Task::Seeds(seeds.clone()),
            (_, None, false, None) => Task::Tests(names),
        };
        Ok(request)
    }
}

fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("expected a number, found {text}"))
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let (first, end) = text.split_once("..").ok_or(format!("expected A..B, found {text}"))?;
    Ok(number(first)?..number(end)?)
}
