//! Builds the rollout plan for a changed flag or token.

use super::encryption_state::EncryptionState;
use crate::rollout::{
    EncryptStep, PassScope, RolloutAction, RolloutPass, RolloutPlan, RolloutView,
};
use k3s_server_settings::critical_flags::{ClusterFlags, Flag, FlagValue};

/// The message that a command prints before it follows its rollout.
pub const CONTINUES_NOTICE: &str =
    "the change is applied to one node at a time, and continues after Ctrl-C";

/// Returns whether these flags enable the encryption of Secrets.
pub fn encrypts(record: &ClusterFlags) -> bool {
    record.value(Flag::SecretsEncryption) == Some(FlagValue::Switch(true))
}

/// Returns whether the rollout itself stores the flag's new value at the right step, rather than
/// the command storing it beforehand.
pub fn records_itself(flag: Flag) -> bool {
    flag == Flag::SecretsEncryption
}

/// Returns the name of a rollout that changes `flag`.
pub fn name(flag: Flag) -> String {
    format!("flags set {flag}")
}

/// The error message for a plan that [`may_replace_a_key`] while Secrets are stored with another
/// cipher.
pub const LOSES_SECRETS: &str = "with several servers, K3s can lose Secrets while their cipher changes, so the cipher can \
     only be changed while secrets-encryption is false";

/// Returns whether the plan rotates the encryption key in a cluster with several servers.
///
/// K3s deletes the old key as soon as one server has rewritten all Secrets. Secrets that the other
/// servers write with that key before they restart could never be read again.
pub fn may_replace_a_key(plan: &RolloutPlan, view: &RolloutView) -> bool {
    let rotates =
        |pass: &RolloutPass| pass.action == RolloutAction::SecretsEncrypt(EncryptStep::RotateKeys);
    let servers = view.boards.iter().filter(|board| !board.is_worker);
    servers.count() > 1 && plan.passes.iter().any(rotates)
}

/// Returns the plan that applies the value of `flag` in `wanted`.
pub fn of_flag(flag: Flag, wanted: &ClusterFlags, view: &RolloutView) -> RolloutPlan {
    let apply = RolloutPass { action: RolloutAction::ApplyFlags, on: PassScope::Servers };

    let passes = if flag == Flag::SecretsEncryption && encrypts(wanted) {
        remaining_encryption(apply, view)
    } else if flag == Flag::SecretsEncryption {
        vec![
            preferably_on(EncryptionState::of(view).encrypting_server(), EncryptStep::Disable),
            restart(PassScope::Servers),
            on_one_server(EncryptStep::Decrypt),
            apply,
        ]
    } else if flag == Flag::SecretsEncryptionProvider && encrypts(wanted) {
        [vec![apply], new_key(view)].concat()
    } else if flag == Flag::SecretsEncryptionProvider {
        vec![apply]
    } else {
        // A worker fetches these flags from a server when it starts.
        vec![apply, restart(PassScope::Workers)]
    };
    RolloutPlan::of(&name(flag), passes)
}

/// Returns the passes that turn encryption on, from wherever an earlier rollout has left it.
fn remaining_encryption(apply: RolloutPass, view: &RolloutView) -> Vec<RolloutPass> {
    let state = EncryptionState::of(view);
    let without_key = state.servers_without_key();
    let disabled = state.disabled_server();
    if disabled.is_none() && !without_key.is_empty() {
        return vec![restart(PassScope::Boards(without_key)), on_one_server(EncryptStep::Encrypt)];
    }

    let enable = preferably_on(disabled, EncryptStep::Enable);
    [vec![enable, apply], new_key(view)].concat()
}

/// Returns the passes that encrypt all Secrets with a new key.
fn new_key(view: &RolloutView) -> Vec<RolloutPass> {
    // The other servers load a new key only when they start, and cannot read Secrets until then. So
    // the key is created on the server that restarts last, which in every pass is the leader.
    let mut create_key = on_one_server(EncryptStep::RotateKeys);
    let servers = view.boards.iter().filter(|board| !board.is_worker);
    if let Some(last) = servers.max_by_key(|board| board.leads) {
        create_key.on = PassScope::Boards(vec![last.name.clone()]);
    }

    vec![create_key, restart(PassScope::Servers), on_one_server(EncryptStep::Encrypt)]
}

/// Returns a pass for the server whose key file needs the step. After a cancellation, a server that
/// has not restarted would find nothing to do.
fn preferably_on(server: Option<&str>, step: EncryptStep) -> RolloutPass {
    let on = server.map_or(PassScope::OneServer, |name| PassScope::Boards(vec![name.to_owned()]));
    RolloutPass { on, ..on_one_server(step) }
}

const fn on_one_server(step: EncryptStep) -> RolloutPass {
    RolloutPass { action: RolloutAction::SecretsEncrypt(step), on: PassScope::OneServer }
}

const fn restart(on: PassScope) -> RolloutPass {
    RolloutPass { action: RolloutAction::RestartK3s, on }
}

/// Returns the plan that distributes a token that the cluster has already rotated.
pub fn of_token() -> RolloutPlan {
    RolloutPlan::one("token rotate", RolloutAction::ApplyToken, PassScope::All)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn changing_the_cipher_rotates_keys_only_if_secrets_are_encrypted() {
        let actions = |on| {
            let mut wanted = ClusterFlags::default();
            wanted.set(Flag::SecretsEncryption, FlagValue::Switch(on), UNIX_EPOCH, "pi-1");
            let passes =
                of_flag(Flag::SecretsEncryptionProvider, &wanted, &RolloutView::default()).passes;
            passes.into_iter().map(|pass| pass.action).collect::<Vec<_>>()
        };
        let [key, check] =
            [EncryptStep::RotateKeys, EncryptStep::Encrypt].map(RolloutAction::SecretsEncrypt);

        assert_eq!(actions(false), [RolloutAction::ApplyFlags]);
        assert_eq!(
            actions(true),
            [RolloutAction::ApplyFlags, key, RolloutAction::RestartK3s, check]
        );
    }
}
