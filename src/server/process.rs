//! The server process: logging, the runtime, and the tasks that outlive individual node instances.

use std::sync::Arc;

use super::context::ProcessContext;
use super::error::{ProcessFailure, RunError, log_error};
use super::restart_loop::RestartLoop;
use super::tasks::Tasks;
use super::tasks::stop_at_a_panic;
use super::upkeep::liveness;
use k3s_server_appliance::notify;
use k3s_server_base::announce;
use k3s_server_base::env::{Env, host, threads};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::fix_steps::Fixable as _;
use k3s_server_base::run_dir;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_base::systemd::{Exit, Notifier, Phases, StartupPhase};
use k3s_server_cluster::listen::Inherited;
use k3s_server_host::telemetry::logging::{self, LogGuard, LogOptions, LogOutput};
use k3s_server_host::telemetry::repeat::RepeatFilter;
use k3s_server_host::undervoltage;
use k3s_server_k3s::network::own_address;
use k3s_server_k3s::node_sync::members;
use k3s_server_settings::config::Config;
use k3s_server_settings::config::LoadedConfig;

/// Runs a server until it is stopped or fails.
pub fn run(loaded: &LoadedConfig) -> Result<(), ProcessFailure> {
    let config = &loaded.config;
    let inherited = Inherited::from_environment();
    let filter = std::env::var("K3S_SERVER_LOG").ok();
    // This is dropped last, which flushes the log entries still queued for the journal.
    let logs = logging::init(&LogOptions { debug: config.debug, filter })
        .map_err(|error| ProcessFailure { error: error.into(), logged: false })?;
    logging::announce_warnings(&loaded.problems);
    let ended = run_until_exit(loaded, inherited, &logs);
    // Outside the journal the error is printed as plain text, which has no fields.
    if logs.output != LogOutput::Journal
        && let Some(code) = ended.as_ref().err().and_then(RunError::code)
    {
        tracing::error!({ fields::CODE } = code, "the server exits because of the following error");
    }
    ended.map_err(|error| ProcessFailure {
        logged: logs.output == LogOutput::Journal && log_error(&error),
        error,
    })
}

fn run_until_exit(
    loaded: &LoadedConfig,
    inherited: Inherited,
    logs: &LogGuard,
) -> Result<(), RunError> {
    threads::runtime()?.block_on(serve(loaded, inherited, host::env(), logs.repeats.clone()))
}

async fn serve(
    loaded: &LoadedConfig,
    inherited: Inherited,
    env: Env,
    repeats: RepeatFilter,
) -> Result<(), RunError> {
    let config = super::host::address::resume(&loaded.config, &env);
    let loaded = &LoadedConfig { config, ..loaded.clone() };
    let config = &loaded.config;

    let is_boot = run_dir::own().is_some_and(|own| PhaseReport::read(own).is_none());
    let notifier = Notifier::from_environment();
    let phases = Phases::from_environment();

    inherited.keep_only(&config.client_listen.addresses(&config.node_ips));
    // Take the sockets from systemd, so that a failed start does not leave a port open that never
    // responds.
    notifier.remove_stored_sockets();

    let context =
        ProcessContext::new(loaded, env, notifier, phases, repeats)?.inheriting(inherited);
    let signals = context.shutdown.on_signals()?;
    stop_at_a_panic(context.shutdown.clone());

    announce!(
        EventId::Starting,
        { fields::NODE } = config.node_name.as_str(),
        { fields::VERSION } = env!("CARGO_PKG_VERSION"),
        "k3s-server {} starting, datastore in {}",
        env!("CARGO_PKG_VERSION"),
        config.db_dir.display()
    );
    context.phases.set(StartupPhase::Opening, "opening the log and the state");
    liveness::keep(&context)?;
    members::note_own_removal(None);

    let tasks = start_process_tasks(config, &context);
    let ended = RestartLoop::new(config, &context).run(is_boot).await;
    record_end(&ended, &context.phases);

    drop(tasks);
    super::tasks::wait_for_aborted().await;
    signals.abort();
    ended
}

/// Records why the process ends, so that `status` can show it afterwards.
fn record_end(ended: &Result<(), RunError>, phases: &Phases) {
    let Err(error) = ended else {
        phases.set(StartupPhase::Stopping, "stopped");
        return;
    };

    if let RunError::Retired(reason) = error {
        members::note_own_removal(Some(reason));
    }

    let exit = if error.is_configuration() { Exit::Configuration } else { Exit::Failed };
    let fix = error.fix().map(|fix| format!("\n  fix: {fix}")).unwrap_or_default();
    phases.failed(exit.status(), format!("{error}{fix}"));
}

/// Starts the background tasks that outlive node instances.
fn start_process_tasks(config: &Config, context: &ProcessContext) -> Tasks {
    let ProcessContext { env, dbus_state, condition_view, .. } = context;
    let mut tasks = Tasks::new(context);
    tasks.spawn_idle_feature("serve D-Bus", super::host::run(Arc::clone(dbus_state), env.clone()));

    let clock = Arc::clone(&env.clock);
    tasks.spawn_feature(
        "monitor the power supply",
        async move { undervoltage::count(&*clock).await },
    );
    let clock = Arc::clone(&env.clock);
    let own_config = config.clone();
    tasks.spawn_feature("monitor K3s' address", async move {
        own_address::follow(&own_config, &*clock).await
    });

    let service =
        notify::NotifyService::new(config, Arc::clone(&env.clock), condition_view.clone());
    if let Some(receiver) = config.receiver() {
        let url = receiver.url.clone();
        let lookups = service.clone().remember_address(env.clone(), config.db_dir.clone(), url);
        tasks.spawn_feature("look up the receiver of notifications", lookups);
        tasks.spawn_feature("send notifications", service.clone().send_messages(receiver));
    }
    if let Some(url) = config.heartbeat_url() {
        tasks.spawn_feature("send heartbeats", service.call_heartbeat(url));
    }
    tasks
}
