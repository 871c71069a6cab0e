//! Which code root runs for each action of a rollout.

use k3s_server_appliance::reconfigure;
use k3s_server_appliance::rollout::certificates::Renewal;
use k3s_server_appliance::rollout::{Action, FollowUp, Work};

/// Root's side of an action.
pub(super) fn work_of(action: &Action) -> Box<dyn Work> {
    match action {
        Action::RestartK3s => Box::new(FollowUp::RestartK3s),
        Action::Reboot => Box::new(FollowUp::Reboot),
        Action::RenewCertificates => Box::new(Renewal),
        Action::ApplyFlags => Box::new(reconfigure::Flags),
        Action::ApplyToken => Box::new(reconfigure::Token),
        Action::SecretsEncrypt(step) => Box::new(reconfigure::Secrets(*step)),
        Action::Upgrade(what) => Box::new(what.clone()),
    }
}
