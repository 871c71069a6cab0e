//! `k3s renew-ca`, and the repair of K3s' certificates before K3s starts.

use std::time::Duration;

use crate::cli::call::CommandContext;
use crate::cli::call::require_server;
use crate::cli::failure::{CommandFailure, failed};
use crate::cli::rollout::{self, WaitFlag};
use k3s_server_appliance::rollout::board::certificates::day;
use k3s_server_appliance::rollout::{PassScope, RolloutAction, RolloutPlan, command};
use k3s_server_base::env::{Env, host};
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_cluster::pki::clock_is_unset;
use k3s_server_cluster::pki::validity::certificate_time;
use k3s_server_k3s::pki::authorities::{self, Occasion};
use k3s_server_k3s::pki::certificates::{self, CertificateDates};
use k3s_server_settings::config::Config;

/// The longest time by which a datastore without a quorum delays the start of K3s.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);

fn describe(names: &[&str]) -> String {
    let mut text = format!("renewed K3s' {} for ten years, with the same keys", names.join(", "));
    if names.contains(&"ServerCA") {
        text += "\nworkers that do not report to k3s-server need the new hash in their token; \
                 /var/lib/rancher/k3s/server/agent-token has it once K3s has restarted";
    }
    text
}

pub(super) fn renew(wait: &WaitFlag, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let config = call.config_of_k3s()?;
    require_server(&config)?;
    let env = host::env();
    if clock_is_unset(env.clock.wall()) {
        return Err(failed("the clock is not set").fix("set it with `timedatectl`"));
    }

    let connection = ClientTarget::of(&config);
    let now = certificate_time(env.clock.wall());
    block_on(command::check_can_start(&connection))??;
    let names = block_on(authorities::renew(&env, &config, Occasion::Requested))?
        .map_err(|why| failed(why).fix("run this as root, on a server on which K3s has run"))?;

    // An interrupted run has renewed the CAs in the datastore, but has not restarted K3s.
    let files = certificates::authorities(&config);
    let (due, foreign): (Vec<_>, Vec<_>) = files
        .iter()
        .filter(|file| Occasion::Requested.is_due(file.dates, now))
        .partition(|file| file.is_renewable_authority);

    if !names.is_empty() {
        writeln!(call.out, "{}", describe(&names))?;
    }
    if !names.is_empty() || !due.is_empty() {
        let plan = RolloutPlan::one("certificates", RolloutAction::RestartK3s, PassScope::All);
        rollout::begin_and_follow(&connection, plan, wait.waits(), call.out)?;
    } else if foreign.is_empty()
        && let Some(dates) = CertificateDates::common(&files)
    {
        let end = day(dates.end);
        writeln!(call.out, "nothing to renew: K3s' CAs on this server are valid until {end}")?;
        writeln!(call.out, "if `status` still warns, run `k3s-server restart`")?;
    }

    match foreign.iter().map(|file| file.dates.end).min() {
        Some(end) => {
            Err(failed(format!("a CA of your own, valid until {}, was not renewed", day(end)))
                .fix("use `k3s certificate rotate-ca`, as K3s' manual describes"))
        }
        None => Ok(()),
    }
}

/// Renews the CAs that are due, and discards certificates that are not valid yet. A failure is
/// reported, and does not prevent the start.
pub(super) fn repair(env: &Env, config: &Config, report: &mut dyn FnMut(String)) {
    if clock_is_unset(env.clock.wall()) {
        return;
    }
    let now = certificate_time(env.clock.wall());
    if let Err(error) = certificates::complete_rotation(&config.data_dir, now, report) {
        report(format!("cannot discard a certificate that is not valid yet: {error}"));
    }
    if !config.boolean("renew-certificates") {
        return;
    }

    let is_synchronized = env.clock.is_synchronized() == Some(true);
    if is_synchronized && let Err(error) = certificates::discard_future(config, now, report) {
        report(format!("cannot discard a certificate that is not valid yet: {error}"));
    }

    // A new card or a restored server has no files yet, and the datastore's CAs may have any age.
    let occasion = Occasion::Start { is_synchronized };
    let files = certificates::authorities(config);
    let is_due = files.is_empty() || files.iter().any(|file| occasion.is_due(file.dates, now));
    if config.boolean("agent") || !is_due {
        return;
    }

    let renewal = authorities::renew(env, config, occasion);
    match block_on(async { tokio::time::timeout(RENEWAL_TIMEOUT, renewal).await }) {
        Ok(Ok(Ok(names))) if names.is_empty() => {}
        Ok(Ok(Ok(names))) => report(describe(&names)),
        Ok(Ok(Err(why))) => report(format!("K3s' CAs were not checked: {why}")),
        Ok(Err(_)) | Err(_) => report("K3s' CAs were not checked: the datastore is busy".into()),
    }
}
