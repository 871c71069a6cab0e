//! Transfers leadership and takes a checkpoint before the host shuts down, using a logind delay
//! lock.
//!
//! Before it stops anything, logind waits for the holders of a delay lock for up to
//! `InhibitDelayMaxSec=` (5 s by default). In that time another server takes over and the in-memory
//! state is written to the card, while the network and clients are still up. This is only an
//! optimization: stopping the service does the same a moment later, and a power cut loses no data
//! either.
//!
//! # Invariants
//!
//! - The lock is released when the work is done or when logind's delay has nearly expired,
//!   whichever comes first.
//! - The lock is taken again if a shutdown is cancelled.

use std::time::Duration;

use futures_util::StreamExt;
use zbus::{Connection, OwnedFd, proxy};

use k3s_server_base::env::BoxFuture;

/// The part of logind's delay that is reserved for logind and the bus.
const MARGIN: Duration = Duration::from_millis(500);

#[proxy(
    interface = "org.freedesktop.login1.Manager",
    default_service = "org.freedesktop.login1",
    default_path = "/org/freedesktop/login1"
)]
trait Manager {
    fn inhibit(&self, what: &str, who: &str, why: &str, mode: &str) -> zbus::Result<OwnedFd>;

    #[zbus(signal)]
    fn prepare_for_shutdown(&self, start: bool) -> zbus::Result<()>;

    #[zbus(property(emits_changed_signal = "false"), name = "InhibitDelayMaxUSec")]
    fn inhibit_delay_max_usec(&self) -> zbus::Result<u64>;
}

/// The result of the work before a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownPreparation {
    /// Everything was done in time.
    Done,
    /// logind's delay expired first.
    OutOfTime,
}

/// Runs `work` before each shutdown and passes the result to `done`, or calls `cancelled` if the
/// shutdown is cancelled. Returns only when the connection to logind fails.
pub async fn guard(
    bus: &Connection,
    work: impl Fn() -> BoxFuture<'static, ()>,
    done: impl Fn(ShutdownPreparation),
    cancelled: impl Fn(),
) -> zbus::Error {
    match guarded(bus, work, done, cancelled).await {
        Err(error) => error,
        Ok(()) => zbus::Error::Failure("the connection to logind was closed".to_owned()),
    }
}

async fn guarded(
    bus: &Connection,
    work: impl Fn() -> BoxFuture<'static, ()>,
    done: impl Fn(ShutdownPreparation),
    cancelled: impl Fn(),
) -> zbus::Result<()> {
    let manager = ManagerProxy::new(bus).await?;
    // Subscribe before taking the lock, so that no shutdown is missed in between.
    let mut shutdowns = manager.receive_prepare_for_shutdown().await?;
    let mut lock = Some(lock(&manager).await?);
    while let Some(signal) = shutdowns.next().await {
        if !signal.args()?.start {
            cancelled();
            lock = Some(self::lock(&manager).await?);
            continue;
        }
        let usec = manager.inhibit_delay_max_usec().await.unwrap_or(5_000_000);
        let time = Duration::from_micros(usec).saturating_sub(MARGIN);
        let ended = tokio::time::timeout(time, work()).await;
        drop(lock.take());
        done(if ended.is_ok() {
            ShutdownPreparation::Done
        } else {
            ShutdownPreparation::OutOfTime
        });
    }
    Ok(())
}

async fn lock(manager: &ManagerProxy<'_>) -> zbus::Result<OwnedFd> {
    let why = "transferring leadership and saving the state to the card";
    manager.inhibit("shutdown", "k3s-server", why, "delay").await
}
