//! The entry point of the unprivileged import process, which runs as the owner of the data
//! directory and talks to its parent over standard input and output.

use std::io::{self, BufRead as _, Write};
use std::path::Path;
use std::time::Instant;

use super::pace::ReportPace;
use super::protocol::{self, ChildSettings, RootSide};
use super::root_side::ImportCommandError;
use super::unprivileged_side::{ChildResult, Importer};
use crate::conversion::ConversionProgress;
use crate::conversion::description::ImportRefusal;
use k3s_server_base::env::host;
use k3s_server_base::systemd::{Phases, StartupPhase};
use k3s_server_cluster::client::block_on;
use k3s_server_cluster::token::Token;
use k3s_server_store::mvcc::DrainOn;

/// Runs the unprivileged part of an import into `dir`.
pub fn take(dir: &Path) -> Result<(), ImportCommandError> {
    let env = host::env();
    let mut from_parent = io::stdin().lock();
    let mut to_parent = io::stdout();

    let mut first_line = String::new();
    from_parent.read_line(&mut first_line)?;
    let ChildSettings { quota, tokens } =
        serde_json::from_str(&first_line).map_err(io::Error::from)?;
    let tokens = tokens.iter().filter_map(|text| Token::parse(text).ok());
    let passwords: Vec<_> = tokens.map(|token| token.password).collect();

    let mut reporter =
        ProgressReporter { phases: Phases::from_environment(), pace: ReportPace::default() };
    let mut progress = |progress| reporter.report(progress, env.clock.now());
    let mut importer = Importer {
        env: &env,
        dir,
        drain: DrainOn::Thread,
        quota,
        passwords: &passwords,
        progress: &mut progress,
    };
    let mut root_side = RootSide { words: &mut from_parent, request_pipe: &mut to_parent };
    let response = match block_on(importer.take(&mut root_side))? {
        Ok(taken) => ChildResult::Done(taken),
        Err(error) => ChildResult::Failed(ImportRefusal {
            why: error.to_string(),
            fix: error.fix().to_owned(),
            again: error.is_transient(),
        }),
    };

    let mut last_line = serde_json::to_vec(&response).map_err(io::Error::from)?;
    last_line.push(b'\n');
    Ok(to_parent.write_all(&last_line)?)
}

/// The sender of progress reports to systemd and to the parent.
struct ProgressReporter {
    phases: Phases,
    pace: ReportPace,
}

impl ProgressReporter {
    fn report(&mut self, progress: ConversionProgress, now: Instant) {
        if !self.pace.admits(progress, now) {
            return;
        }

        let text = progress.to_string();
        self.phases.set(StartupPhase::Opening, format!("importing K3s' data: {text}"));
        // The parent reports copy progress itself. Ignore write errors: if the parent is gone, the
        // next request fails.
        if !matches!(progress, ConversionProgress::Copying { .. }) {
            protocol::send_progress(&mut io::stdout(), &text).ok();
        }
    }
}
