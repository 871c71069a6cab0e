//! Converts the errors of calls to peers into openraft's errors, whose kind determines when
//! openraft retries.

use openraft::errors::{NetworkError, RPCError, Unreachable};

use super::wire::Malformed;
use crate::transport::{CallError, Refused};
use crate::types::TypeConfig;

pub(crate) type RpcError = RPCError<TypeConfig>;

/// Converts a transport error for openraft, which backs off after `Unreachable` and retries after
/// `Network`.
pub(crate) fn rpc_error(error: CallError) -> RpcError {
    match error {
        CallError::Interrupted(what) => network_error(what),
        CallError::Unreachable(_) | CallError::Refused(_) => {
            RPCError::Unreachable(Unreachable::from_string(error))
        }
    }
}

pub(crate) fn network_error(what: impl ToString) -> RpcError {
    RPCError::Network(NetworkError::from_string(what))
}

/// Returns the error for a response that cannot be decoded. openraft backs off after it, because
/// the peer may run another release and an immediate retry would not help.
pub(crate) fn undecodable_response(error: Malformed) -> RpcError {
    rpc_error(CallError::Refused(Refused::Malformed(format!(
        "cannot decode the peer's response: {error}"
    ))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_interrupted_call_is_retried_without_backoff() {
        let text = || "why".to_owned();
        let interrupted = rpc_error(CallError::Interrupted(text()));
        assert!(matches!(interrupted, RPCError::Network(_)));
        for refused in [Refused::Busy, Refused::NotReady(text()), Refused::Removed(text())] {
            let error = rpc_error(CallError::Refused(refused.clone()));
            assert!(matches!(error, RPCError::Unreachable(_)), "{refused}");
            assert!(error.to_string().contains(&refused.to_string()), "{error}");
        }
        let unreachable = rpc_error(CallError::Unreachable(text()));
        assert!(matches!(unreachable, RPCError::Unreachable(_)));
    }
}
