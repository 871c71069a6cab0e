//! The process that owns the data directory: reads from the pipes that it was started with, and
//! answers on them.

use std::io::{self, BufRead as _, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use super::ImportProgress;
use super::protocol::{self, ImportRefusal, RootSide};
use super::root_side::ImportCommandError;
use super::unprivileged_side::{Answer, Importer};
use k3s_server_base::env::host;
use k3s_server_base::systemd::{Phases, StartupPhase};
use k3s_server_cluster::client::block_on;
use k3s_server_store::mvcc::DrainOn;

/// How often progress is told.
const TOLD_EVERY: Duration = Duration::from_secs(2);

/// Does the owner's part.
pub fn take(dir: &Path) -> Result<(), ImportCommandError> {
    let (input, env) = (io::stdin(), host::env());
    let (mut words, mut quota) = (input.lock(), String::new());
    words.read_line(&mut quota)?;
    let quota = serde_json::from_str(&quota).map_err(io::Error::from)?;
    let (phases, mut told) = (Phases::from_environment(), None::<Instant>);
    let mut progress = |progress: ImportProgress| {
        let now = env.clock.now();
        if told.is_none_or(|before| before + TOLD_EVERY <= now) {
            let text = progress.to_string();
            phases.set(StartupPhase::Opening, format!("importing the data of K3s: {text}"));
            // The sender of a file tells that itself. If it listens no more, the next question
            // fails.
            if !matches!(progress, ImportProgress::Copying { .. }) {
                protocol::say(&mut io::stdout(), &text).ok();
            }
            told = Some(now);
        }
    };
    let mut taker =
        Importer { env: &env, dir, drain: DrainOn::Thread, quota, progress: &mut progress };
    let mut questions = io::stdout();
    let mut root_side = RootSide { words: &mut words, asks: &mut questions };
    let answer = match block_on(taker.take(&mut root_side))? {
        Ok(taken) => Answer::Done(taken),
        Err(error) => Answer::Failed(ImportRefusal {
            why: error.to_string(),
            fix: error.remedy().to_owned(),
            again: error.may_pass(),
        }),
    };
    let mut last = serde_json::to_vec(&answer).map_err(io::Error::from)?;
    last.push(b'\n');
    Ok(io::stdout().write_all(&last)?)
}
