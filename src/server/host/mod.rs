//! Keeps this server on D-Bus, and answers SIGHUP.
//!
//! Runs beside everything else, from before the start to the end of the process. That there is no
//! bus, that its policy refuses us, that the bus is restarted: none of it matters to the datastore.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use self::dbus::DbusState;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::hardware::{self, Weight};
use k3s_server_host::dbus::logind::Prepared;
use k3s_server_host::dbus::{Connection, connect, logind, server1};

pub(super) mod address;
pub(super) mod clock;
pub(super) mod dbus;
pub(super) mod reload;
pub(super) mod status_text;
pub(super) mod upstream;

/// Before a bus that was there and is gone is looked for again.
const AGAIN: Duration = Duration::from_secs(30);

/// Runs until it is dropped.
pub(crate) async fn run(dbus_state: Arc<DbusState>, env: Env) {
    tokio::join!(
        reload_on_hangup(&dbus_state),
        stay_on_the_bus(&dbus_state, &env),
        clock::follow(&dbus_state.clock, &dbus_state.names, &*env.clock),
        look_at_the_board(&dbus_state)
    );
}

/// Says what the kernel lacks, once: what K3s needs as a warning, what spares the card as a note.
async fn look_at_the_board(dbus_state: &DbusState) {
    let directory = dbus_state.db_dir.clone();
    let looked = tokio::task::spawn_blocking(move || hardware::look(Path::new("/"), &directory));
    for missing in looked.await.unwrap_or_default().missing {
        let (what, fix) = (missing.what, missing.fix);
        match missing.weight {
            Weight::Needed => announce!(
                EventId::PrerequisiteMissing,
                { fields::REASON } = what.as_str(),
                "{what}\n  fix: {fix}"
            ),
            Weight::Advised => tracing::info!("{what}; {fix}"),
        }
    }
}

async fn reload_on_hangup(dbus_state: &DbusState) {
    let Ok(mut hangups) = signal(SignalKind::hangup()) else { return };
    while hangups.recv().await.is_some() {
        if let Err(problems) = dbus_state.read_again() {
            announce!(
                EventId::ConfigurationError,
                "nothing was reloaded, the configuration has errors: {problems}"
            );
        }
    }
}

async fn stay_on_the_bus(dbus_state: &Arc<DbusState>, env: &Env) {
    while let Some(bus) = connect().await {
        let all = async {
            tokio::join!(answer(&bus, dbus_state), guard(&bus, dbus_state));
            // Nothing is left to do on a bus that let us do nothing.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = all => {}
            () = bus.closed() => {}
        }
        tracing::debug!("the system bus is gone");
        env.clock.sleep(AGAIN).await;
    }
}

async fn answer(bus: &Connection, dbus_state: &Arc<DbusState>) {
    let error = server1::serve(bus, Arc::<DbusState>::clone(dbus_state)).await;
    if !bus.is_closed() {
        tracing::info!("not on D-Bus as {}: {error}", server1::NAME);
    }
}

async fn guard(bus: &Connection, dbus_state: &Arc<DbusState>) {
    let work = || -> k3s_server_base::env::BoxFuture<'static, ()> {
        let dbus_state = Arc::clone(dbus_state);
        Box::pin(async move { dbus_state.prepare_for_shutdown().await })
    };
    let done = |prepared| {
        if prepared == Prepared::OutOfTime {
            tracing::warn!(
                "the machine goes down before everything was done; the stop of the service does the rest"
            );
        }
    };
    let error = logind::guard(bus, work, done, || dbus_state.shutdown_cancelled()).await;
    if !bus.is_closed() {
        tracing::info!(
            "no delay lock from logind ({error}); leadership is handed over when the service stops"
        );
    }
}
