//! Which code root runs for each action of a rollout.

use k3s_server_appliance::rollout::certificates::Renewal;
use k3s_server_appliance::rollout::{Action, Context, Then, Work};

/// Root's side of an action.
pub(super) fn work_of(action: &Action) -> Box<dyn Work> {
    match action {
        Action::RestartK3s => Box::new(Then::RestartK3s),
        Action::Reboot => Box::new(Then::Reboot),
        Action::RenewCertificates => Box::new(Renewal),
        Action::ApplyFlags | Action::ApplyToken | Action::SecretsEncrypt(_) => Box::new(Unknown),
    }
}

struct Unknown;

impl Work for Unknown {
    fn perform(&self, _context: &Context<'_>) -> Result<Then, String> {
        Err("this release cannot do that".to_owned())
    }
}
