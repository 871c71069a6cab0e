//! Forwarded writes that reach the leader long after their stream has broken, as they do when they
//! wait in the socket of a frozen process.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use k3s_server::raft::transport::{BoxStream, CallError, Refused};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;

type Requests = BoxStream<Result<Bytes, CallError>>;
type Responses = BoxStream<Result<Bytes, Refused>>;

/// What happens to the requests on the intercepted streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// A new request is held back, and its stream ends for the caller.
    Holding,
    /// New requests arrive, and the held ones stay behind.
    Overtaking,
    /// All requests arrive, including the held ones.
    Delivering,
}

/// The control of the intercepted streams. Clones share their phase.
#[derive(Clone)]
pub(crate) struct LateRequests(Arc<watch::Sender<Phase>>);

impl LateRequests {
    pub(crate) fn new() -> Self {
        Self(Arc::new(watch::Sender::new(Phase::Delivering)))
    }

    pub(crate) fn enter(&self, phase: Phase) {
        self.0.send_replace(phase);
    }

    /// Passes a stream to the callee's `handler`, and returns the responses for the caller.
    pub(crate) fn intercept(
        &self,
        mut requests: Requests,
        handler: impl FnOnce(Requests) -> Responses,
    ) -> Responses {
        let (to_callee, passed_requests) = mpsc::unbounded_channel();
        let (to_caller, passed_responses) = mpsc::unbounded_channel();
        let mut responses = handler(Box::pin(UnboundedReceiverStream::new(passed_requests)));
        let mut phase = self.0.subscribe();

        tokio::spawn(async move {
            let held = loop {
                tokio::select! {
                    biased;
                    response = responses.next() => {
                        let Some(response) = response else { return };
                        to_caller.send(response).ok();
                    }
                    request = requests.next() => {
                        let Some(Ok(request)) = request else { return };
                        if *phase.borrow() == Phase::Holding {
                            break request;
                        }
                        to_callee.send(Ok(request)).ok();
                    }
                }
            };
            drop(to_caller);

            phase.wait_for(|phase| *phase == Phase::Delivering).await.ok();
            to_callee.send(Ok(held)).ok();
            drop(to_callee);
            while responses.next().await.is_some() {}
        });

        Box::pin(UnboundedReceiverStream::new(passed_responses))
    }
}
