//! The process of a server: journal, runtime, and what is there before and after every life of its
//! node.

use std::sync::Arc;

use super::error::{Ended, RunError, tell};
use super::lives::Lives;
use super::stage::Stage;
use super::upkeep::pulse;
use crate::announce;
use crate::config::{Loaded, Severity};
use crate::env::{Env, host, threads};
use crate::events::{EventId, fields};
use crate::listen::Inherited;
use crate::observe::logging::{self, Logging, Logs, Output};
use crate::observe::repeat::Repeats;
use crate::systemd::{Exit, Notifier, Phase, Phases};

/// Runs a server until it is told to stop or cannot go on.
pub fn run(loaded: &Loaded) -> Result<(), Ended> {
    let (config, inherited) = (&loaded.config, Inherited::from_environment());
    let filter = std::env::var("K3S_SERVER_LOG").ok();
    // Dropped last: what is still queued for the journal is written then.
    let logs = logging::init(&Logging { debug: config.debug, filter })
        .map_err(|error| Ended { error: error.into(), told: false })?;
    announce_warnings(&loaded.problems);
    let ended = run_to_the_end(loaded, inherited, &logs);
    ended.map_err(|error| Ended { told: logs.output == Output::Journal && tell(&error), error })
}

fn run_to_the_end(loaded: &Loaded, inherited: Inherited, logs: &Logs) -> Result<(), RunError> {
    threads::runtime()?.block_on(serve(loaded, inherited, host::env(), logs.repeats.clone()))
}

async fn serve(
    loaded: &Loaded,
    inherited: Inherited,
    env: Env,
    repeats: Repeats,
) -> Result<(), RunError> {
    let config = &loaded.config;
    let (notifier, phases) = (Notifier::from_environment(), Phases::from_environment());
    inherited.keep_only(&config.client_listen.addresses(&config.node_ips));
    // Whoever fails to start shall not leave a port behind that nobody answers.
    notifier.has_taken_over();
    let stage = Stage::new(loaded, env, notifier, phases, repeats)?.inheriting(inherited);
    let signals = stage.shutdown.on_signals()?;
    announce!(
        EventId::Starting,
        { fields::NODE } = config.node_name.as_str(),
        { fields::VERSION } = env!("CARGO_PKG_VERSION"),
        "k3s-server {} starting, datastore in {}",
        env!("CARGO_PKG_VERSION"),
        config.db_dir.display()
    );
    stage.phases.set(Phase::Opening, "opening its log and state");
    pulse::keep(&stage)?;
    let on_host = tokio::spawn(super::host::run(Arc::clone(&stage.cockpit), stage.env.clone()));
    let ended = Lives::new(config, &stage).run().await;
    match &ended {
        Ok(()) => stage.phases.set(Phase::Stopping, "stopped"),
        Err(error) => {
            let exit = if error.is_configuration() { Exit::Configuration } else { Exit::Failed };
            stage.phases.failed(exit.status(), error.to_string());
        }
    }
    on_host.abort();
    signals.abort();
    ended
}

/// Says what was wrong with the configuration without being an error.
fn announce_warnings(problems: &crate::config::Problems) {
    for problem in problems.iter().filter(|problem| problem.severity == Severity::Warning) {
        announce!(
            EventId::ConfigurationWarning,
            { fields::PATH } = %problem.origin,
            "{problem}"
        );
    }
}
