//! Decides which passes a rollout makes for a changed flag or token.

use crate::rollout::{Action, EncryptStep, Pass, RolloutPlan, RolloutView, Scope};
use k3s_server_settings::critical_flags::{ClusterFlags, Flag, FlagValue};

/// What a command says before it follows its rollout.
pub const GOES_ON: &str = "the boards follow one at a time, also after Ctrl-C";

/// Whether a record has Secrets encrypted.
pub(super) fn encrypts(record: &ClusterFlags) -> bool {
    record.value(Flag::SecretsEncryption) == Some(FlagValue::Switch(true))
}

/// Whether the rollout changes the cluster's record at its moment, and not the command beforehand.
pub fn records_itself(flag: Flag) -> bool {
    flag == Flag::SecretsEncryption
}

/// The name of the rollouts for a flag.
pub fn name(flag: Flag) -> String {
    format!("flags set {flag}")
}

/// The refusal where a plan [`may_replace_a_key`] and Secrets are stored in another cipher.
pub const LOSES_SECRETS: &str = "with several servers K3s can lose Secrets while their cipher \
    changes, so it changes only while secrets-encryption is false";

/// K3s deletes the former key when one server has written all Secrets again. What the others write
/// with it until their restart could never be read.
pub fn may_replace_a_key(plan: &RolloutPlan, view: &RolloutView) -> bool {
    let rotates = |pass: &Pass| pass.action == Action::SecretsEncrypt(EncryptStep::RotateKeys);
    let servers = view.boards.iter().filter(|board| !board.is_worker);
    1 < servers.count() && plan.passes.iter().any(rotates)
}

/// For a flag that has its new value in `wanted`.
pub fn of_flag(flag: Flag, wanted: &ClusterFlags, view: &RolloutView) -> RolloutPlan {
    use EncryptStep::{Decrypt, Disable, Enable, Encrypt, RotateKeys};
    let once = |step| Pass { action: Action::SecretsEncrypt(step), on: Scope::OneServer };
    let restart = |on| Pass { action: Action::RestartK3s, on };
    let apply = Pass { action: Action::ApplyFlags, on: Scope::Servers };
    // The other servers get a new key at their start, and read no Secret until then. So the one
    // that makes it restarts last, as the leader does in every pass.
    let servers = view.boards.iter().filter(|board| !board.is_worker);
    let last = servers.max_by_key(|board| board.leads);
    let on = last.map_or(Scope::OneServer, |board| Scope::Boards(vec![board.name.clone()]));
    let new_key = [Pass { on, ..once(RotateKeys) }, restart(Scope::Servers), once(Encrypt)];
    let is_provider = flag == Flag::SecretsEncryptionProvider;
    let passes = match (records_itself(flag), is_provider, encrypts(wanted)) {
        (true, _, true) => [once(Enable), apply].into_iter().chain(new_key).collect(),
        (true, _, false) => vec![once(Disable), restart(Scope::Servers), once(Decrypt), apply],
        (false, true, true) => [apply].into_iter().chain(new_key).collect(),
        (false, true, false) => vec![apply],
        // A worker asks a server for these flags when it starts.
        (false, false, _) => vec![apply, restart(Scope::Workers)],
    };
    RolloutPlan::of(&name(flag), passes)
}

/// For a token that the cluster has already.
pub fn of_token() -> RolloutPlan {
    RolloutPlan::one("token rotate", Action::ApplyToken, Scope::All)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn new_cipher_gets_a_key_only_where_secrets_are_encrypted() {
        let actions = |on| {
            let mut wanted = ClusterFlags::default();
            wanted.set(Flag::SecretsEncryption, FlagValue::Switch(on), UNIX_EPOCH, "pi-1");
            let passes =
                of_flag(Flag::SecretsEncryptionProvider, &wanted, &RolloutView::default()).passes;
            passes.into_iter().map(|pass| pass.action).collect::<Vec<_>>()
        };
        let [key, check] =
            [EncryptStep::RotateKeys, EncryptStep::Encrypt].map(Action::SecretsEncrypt);

        assert_eq!(actions(false), [Action::ApplyFlags]);
        assert_eq!(actions(true), [Action::ApplyFlags, key, Action::RestartK3s, check]);
    }
}
