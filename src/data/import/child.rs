//! The entry point of the unprivileged import process, which runs as the owner of the data
//! directory and talks to its parent over standard input and output.

use std::io::{self, BufRead as _, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use super::protocol::{self, RootSide};
use super::root_side::ImportCommandError;
use super::unprivileged_side::{ChildResult, Importer};
use crate::conversion::ConversionProgress;
use crate::conversion::description::ImportRefusal;
use k3s_server_base::env::host;
use k3s_server_base::systemd::{Phases, StartupPhase};
use k3s_server_cluster::client::block_on;
use k3s_server_store::mvcc::DrainOn;

/// The interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the unprivileged part of an import into `dir`.
pub fn take(dir: &Path) -> Result<(), ImportCommandError> {
    let (input, env) = (io::stdin(), host::env());
    let (mut words, mut quota) = (input.lock(), String::new());
    words.read_line(&mut quota)?;
    let quota = serde_json::from_str(&quota).map_err(io::Error::from)?;
    let (phases, mut last_report) = (Phases::from_environment(), None::<Instant>);
    let mut progress = |progress: ConversionProgress| {
        let now = env.clock.now();
        if last_report.is_none_or(|before| before + PROGRESS_INTERVAL <= now) {
            let text = progress.to_string();
            phases.set(StartupPhase::Opening, format!("importing K3s' data: {text}"));
            // The parent reports copy progress itself. Ignore write errors: if the parent is gone,
            // the next request fails.
            if !matches!(progress, ConversionProgress::Copying { .. }) {
                protocol::send_progress(&mut io::stdout(), &text).ok();
            }
            last_report = Some(now);
        }
    };
    let mut importer =
        Importer { env: &env, dir, drain: DrainOn::Thread, quota, progress: &mut progress };
    let mut requests = io::stdout();
    let mut root_side = RootSide { words: &mut words, request_pipe: &mut requests };
    let response = match block_on(importer.take(&mut root_side))? {
        Ok(taken) => ChildResult::Done(taken),
        Err(error) => ChildResult::Failed(ImportRefusal {
            why: error.to_string(),
            fix: error.fix().to_owned(),
            again: error.is_transient(),
        }),
    };
    let mut last = serde_json::to_vec(&response).map_err(io::Error::from)?;
    last.push(b'\n');
    Ok(io::stdout().write_all(&last)?)
}
