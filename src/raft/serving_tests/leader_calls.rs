//! Tests of calls to a leader that is slow or frozen.

use super::*;
use crate::transport::{BoxStream, CallError, Method, Refused, RequestHandler, StreamMethod};

/// A node that echoes a lease request after this time.
struct SlowLeases(Node, Duration);

impl RequestHandler for SlowLeases {
    fn handle_call(
        &self,
        from: NodeId,
        method: Method,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        if method != Method::Lease {
            return self.0.handle_call(from, method, request);
        }
        let delay = self.1;
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            Ok(request)
        })
    }

    fn handle_stream(
        &self,
        from: NodeId,
        method: StreamMethod,
        requests: BoxStream<Result<Bytes, CallError>>,
    ) -> BoxStream<Result<Bytes, Refused>> {
        self.0.handle_stream(from, method, requests)
    }
}

/// Sends a lease request to node 1.
async fn renew(node: &Node) -> Option<Result<Bytes, CallError>> {
    node.call_leader(&member(id(1)), Method::Lease, "renew".into(), limits::PEER_TIMEOUT).await
}

#[tokio::test(start_paused = true)]
async fn call_to_a_frozen_leader_ends_as_soon_as_another_is_elected() {
    let cluster = Cluster::of(3, 5).await;
    cluster.isolate(id(1));
    let elected = async {
        cluster.until_leader(|leader| leader != id(1)).await;
        now()
    };
    let renewals = async { (tokio::join!(renew(cluster.node(2)), renew(cluster.node(3))), now()) };

    let (elected_at, (responses, ended_at)) = tokio::join!(elected, renewals);

    assert_eq!(responses, (None, None));
    assert!(ended_at < elected_at + Duration::from_millis(100));
}

#[tokio::test(start_paused = true)]
async fn call_to_a_slow_leader_keeps_its_whole_timeout() {
    let cluster = Cluster::of(3, 5).await;
    let delay = limits::PEER_TIMEOUT - secs(1);
    cluster.network.join(id(1), Arc::new(SlowLeases(cluster.node(1).clone(), delay)));

    assert_eq!(renew(cluster.node(2)).await, Some(Ok("renew".into())));
}
