//! Keeps the address of the notifications' receiver on the card.
//!
//! The home's DNS server often runs in the cluster, and fails together with the board that a
//! notification is about. Every server therefore looks the receiver up in advance. The file is a
//! JSON object with the addresses of each `HOST:PORT`, and is written only when they change.

use std::path::Path;
use std::time::Duration;

use k3s_server_base::env::{Env, kept_file, threads};
use k3s_server_base::task_health;
use k3s_server_host::http_client::{self, HostAddresses, KnownHosts};
use k3s_server_settings::config::Secret;

const FILE: &str = "receiver-addresses.json";

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The intervals between two lookups, after a success and after a failure.
const REFRESH_INTERVAL: Duration = Duration::from_mins(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(20);

/// Loads the stored addresses into `hosts`, and then keeps both current. Never returns.
pub(super) async fn remember(
    env: &Env,
    directory: &Path,
    url: &Secret,
    hosts: &KnownHosts,
    may_write: impl Fn() -> bool,
) {
    let path = directory.join(FILE);
    let content = kept_file::read(&*env.disk, &path, kept_file::json);
    let mut stored: HostAddresses = content.hint().unwrap_or_default();
    hosts.addresses().clone_from(&stored);

    let mut next_lookup = env.clock.now();
    loop {
        if next_lookup <= env.clock.now() {
            let is_resolved = look_up(url.clone(), hosts.clone()).await;
            next_lookup =
                env.clock.now() + if is_resolved { REFRESH_INTERVAL } else { RETRY_INTERVAL };
        }

        let current = hosts.addresses().clone();
        if current != stored && may_write() {
            match kept_file::ensure_json(env, &path, &current).await {
                Ok(()) => stored = current,
                Err(error) => tracing::debug!(%error, "cannot write {} yet", path.display()),
            }
        }
        task_health::rest(&*env.clock, CHECK_INTERVAL).await;
    }
}

async fn look_up(url: Secret, hosts: KnownHosts) -> bool {
    let refresh = move || hosts.refresh(url.expose(), &http_client::settings(url.expose()).build());
    matches!(threads::apart("notify", refresh).await, Ok(Ok(())))
}
