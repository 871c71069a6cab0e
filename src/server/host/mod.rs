//! Connects the server to its host: D-Bus, logind, SIGHUP and the wall clock.
//!
//! These tasks run for the whole life of the process. The datastore keeps working if there is no
//! system bus, if the bus policy denies access, or if the bus restarts.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use self::dbus::DbusState;
use k3s_server_base::announce;
use k3s_server_base::env::{Env, threads};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::hardware::{self, Importance};
use k3s_server_host::dbus::logind::ShutdownPreparation;
use k3s_server_host::dbus::{Connection, connect, logind, server1};

pub(super) mod address;
pub(super) mod clock;
pub(super) mod dbus;
pub(super) mod reload;
pub(super) mod status_text;
pub(super) mod upstream;

/// The delay before connecting again to a system bus that has gone away or has not responded.
const RECONNECT_DELAY: Duration = Duration::from_secs(30);

/// The backoff of a service on the bus. On a busy board, any request can time out during the boot.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_hours(1);

/// Runs the host integration until the future is dropped.
pub(crate) async fn run(dbus_state: Arc<DbusState>, env: Env) {
    tokio::join!(
        reload_on_hangup(&dbus_state),
        keep_bus_connection(&dbus_state, &env),
        clock::follow(&dbus_state.clock, &dbus_state.names, &*env.clock),
        log_missing_features(&dbus_state)
    );
}

/// Logs missing kernel features once: as a warning if K3s needs them, and as information if they
/// only reduce SD card wear.
async fn log_missing_features(dbus_state: &DbusState) {
    let directory = dbus_state.db_dir.clone();
    let inspected = threads::for_feature(move || hardware::inspect(Path::new("/"), &directory));
    for missing in inspected.await.unwrap_or_default().missing {
        let what = missing.what;
        let fix = missing.fix;
        match missing.weight {
            Importance::Needed => announce!(
                EventId::PrerequisiteMissing,
                { fields::REASON } = what.as_str(),
                "{what}\n  fix: {fix}"
            ),
            Importance::Advised => tracing::info!("{what}; {fix}"),
        }
    }
}

async fn reload_on_hangup(dbus_state: &DbusState) {
    let Ok(mut hangups) = signal(SignalKind::hangup()) else { return };
    while hangups.recv().await.is_some() {
        if let Err(problems) = dbus_state.reload_configuration() {
            announce!(
                EventId::ConfigurationError,
                "the configuration has errors and was not reloaded: {problems}"
            );
        }
    }
}

async fn keep_bus_connection(dbus_state: &Arc<DbusState>, env: &Env) {
    loop {
        if let Some(bus) = connect().await {
            tokio::select! {
                () = repeat(&bus, env, || serve_bus(&bus, dbus_state)) => {}
                () = repeat(&bus, env, || guard(&bus, dbus_state)) => {}
                () = bus.closed() => {}
            }
            tracing::debug!("the connection to the system bus was closed");
        }
        env.clock.sleep(RECONNECT_DELAY).await;
    }
}

/// Runs a service again after each failure, until the bus closes. A failure is logged once.
async fn repeat<F: Future<Output = String>>(bus: &Connection, env: &Env, service: impl Fn() -> F) {
    let mut logged = None;
    let mut delay = RETRY_DELAY_MIN;
    loop {
        let failure = service().await;
        if bus.is_closed() {
            return;
        }
        if logged.as_ref() != Some(&failure) {
            tracing::info!("{failure}");
        }
        logged = Some(failure);
        env.clock.sleep(delay).await;
        // The bus logs each request for a service that the host does not have.
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}

async fn serve_bus(bus: &Connection, dbus_state: &Arc<DbusState>) -> String {
    let error = server1::serve(bus, Arc::<DbusState>::clone(dbus_state)).await;
    format!("cannot provide {} on D-Bus: {error}", server1::NAME)
}

async fn guard(bus: &Connection, dbus_state: &Arc<DbusState>) -> String {
    let work = || -> k3s_server_base::env::BoxFuture<'static, ()> {
        let dbus_state = Arc::clone(dbus_state);
        Box::pin(async move { dbus_state.prepare_for_shutdown().await })
    };
    let done = |prepared| {
        if prepared == ShutdownPreparation::OutOfTime {
            tracing::warn!(
                "the system is shutting down before the preparations finished; the remaining \
                 steps run when the service stops"
            );
        }
    };
    let error = logind::guard(bus, work, done, || dbus_state.shutdown_cancelled()).await;
    format!(
        "cannot get a delay lock from logind ({error}); until a retry succeeds, leadership is \
         transferred when the service stops"
    )
}
