//! Renews K3s' certificates on a board whose job hangs. The root unit runs one job at a time, so
//! the daemon cannot order the renewal there.

use std::sync::mpsc::{self, RecvTimeoutError};

use super::certificates;
use super::mailbox::{FileMailbox, Mailbox as _};
use crate::rollout::record::job::RootFacts;
use crate::rollout::record::timeouts::Timeouts;
use k3s_server_base::env::Env;
use k3s_server_cluster::pki::validity::certificate_time;
use k3s_server_host::systemctl;
use k3s_server_settings::config::Config;

/// The number of checks between two restarts, which is a day's worth.
const CHECKS_PER_RESTART: u32 = 12;

/// Runs `job`, and checks the certificates every two hours for as long as it takes.
pub(super) fn keep_certificates_valid<T>(config: &Config, env: &Env, job: impl FnOnce() -> T) -> T {
    let interval = Timeouts::of_process().job;

    std::thread::scope(|scope| {
        // Dropping the sender ends the thread.
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            let mut checks = 0_u32;
            while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                publish_dates(config);
                if checks.is_multiple_of(CHECKS_PER_RESTART) {
                    restart_if_urgent(config, env);
                }
                checks += 1;
            }
        });
        job()
    })
}

fn publish_dates(config: &Config) {
    let mailbox = FileMailbox::of_root();
    let Some(mut state) = mailbox.state() else { return };

    state.facts = certificates::with_dates(config, state.facts);
    if let Err(error) = mailbox.show(&state) {
        tracing::warn!("cannot publish the dates of K3s' certificates: {error}");
    }
}

fn restart_if_urgent(config: &Config, env: &Env) {
    let now = certificate_time(env.clock.wall());
    let end = certificates::with_dates(config, RootFacts::default()).certificates_end;
    let is_urgent = end.is_some_and(|end| certificates::is_urgent(end, now));
    if !is_urgent || !config.boolean("renew-certificates") {
        return;
    }

    let unit = if config.boolean("agent") { systemctl::K3S_AGENT } else { systemctl::K3S };
    tracing::info!("restarting {unit} to renew its certificates, although a job is still running");
    if let Err(error) = systemctl::run(&["--no-block", "try-restart", unit]) {
        tracing::warn!("cannot restart {unit}: {error}");
    }
}
