//! Tests of what a command concludes from the fate of an order.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;
use k3s_server_base::env::BoxFuture;
use k3s_server_raft::transport::{BoxStream, Opening, StreamMethod};

use super::*;

const TARGET: u64 = 70;

/// The fate of one call.
#[derive(Clone, Copy, Debug)]
enum Call {
    Unreachable,
    Interrupted,
    /// The server responds after so many seconds, with the target of the order that it holds.
    Response {
        seconds: u64,
        ordered_to: u64,
    },
}

/// A link that treats its calls as listed, and is unreachable afterwards.
struct Link(Mutex<VecDeque<Call>>);

impl Transport for Link {
    fn call(
        &self,
        _to: &Member,
        _method: Method,
        _request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let call = self.0.lock().unwrap().pop_front().unwrap_or(Call::Unreachable);
        Box::pin(async move {
            let interrupted = CallError::Interrupted(String::new());
            match call {
                Call::Unreachable => Err(CallError::Unreachable(String::new())),
                Call::Interrupted => Err(interrupted),
                Call::Response { seconds, ordered_to } => {
                    let stall = tokio::time::sleep(Duration::from_secs(seconds));
                    tokio::time::timeout(timeout, stall).await.map_err(|_| interrupted)?;
                    let reply = HelloReply { nonce: 1, ordered_to, ..HelloReply::default() };
                    Ok(reply.encode_to_vec().into())
                }
            }
        })
    }

    fn stream(&self, _to: &Member, _method: StreamMethod, _requests: BoxStream<Bytes>) -> Opening {
        unreachable!("an order opens no stream")
    }
}

#[tokio::test(start_paused = true)]
async fn order_counts_as_not_accepted_only_if_it_never_arrived_or_the_server_says_so() {
    let accepts = |seconds| Call::Response { seconds, ordered_to: TARGET };
    for (calls, expected) in [
        (vec![accepts(0)], OrderResult::Accepted),
        (vec![accepts(45)], OrderResult::Accepted),
        (vec![Call::Unreachable, Call::Interrupted, accepts(0)], OrderResult::Accepted),
        (vec![accepts(600)], OrderResult::Unknown),
        (vec![Call::Interrupted], OrderResult::Unknown),
        (vec![], OrderResult::NotAccepted),
        (vec![Call::Response { seconds: 0, ordered_to: 0 }], OrderResult::NotAccepted),
    ] {
        let transport = Arc::new(Link(Mutex::new(calls.clone().into())));
        let (cluster, node) = (ClusterId::new(1), NodeId::new(1));
        let client = ProbeClient { cluster, node, incarnation: 1, transport };
        let order = Order { target: TARGET, ..Order::default() };
        let result = client.order(&Member::default(), order, &CommandCredentials::default()).await;
        assert_eq!(result, expected, "{calls:?}");
    }
}
