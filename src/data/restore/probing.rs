//! Asks several servers at once for their state, and reports those that make the command wait.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use k3s_server_base::proto::node::HelloReply;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::start_check::{Presence, ProbeClient};
use k3s_server_raft::Member;

/// The time after which the operator is told which servers have not responded. A server that is on
/// usually responds sooner, and is then not mentioned.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The responses, by node.
pub(super) type PeerResponses = BTreeMap<NodeId, HelloReply>;

/// The result of probing several servers.
#[derive(Default)]
pub(super) struct ProbedServers {
    pub(super) responses: PeerResponses,
    /// The servers that run, but whose release cannot work with this one.
    pub(super) of_other_release: BTreeSet<NodeId>,
}

impl ProbedServers {
    /// Returns the servers that run, whatever their release.
    pub(super) fn running(&self) -> BTreeSet<NodeId> {
        self.responses.keys().chain(&self.of_other_release).copied().collect()
    }
}

/// Returns the responses of `members`, and calls `on_wait` at most once with those that are late.
///
/// The servers in `silent_before` have already missed all their attempts, and get only one more.
pub(super) async fn probe_all(
    client: &ProbeClient,
    members: &[Member],
    silent_before: &[NodeId],
    on_wait: &mut dyn FnMut(&[Member]),
) -> ProbedServers {
    let mut probes = FuturesUnordered::new();
    for member in members {
        let attempts = if silent_before.contains(&member.id) { 1 } else { ProbeClient::ATTEMPTS };
        probes.push(async move { (member, probe(client, member, attempts).await) });
    }

    // A node without a name was found at the address of another one, so it is on.
    let mut awaited: Vec<_> = members.iter().filter(|one| !one.name.is_empty()).cloned().collect();
    let mut notice = pin!(tokio::time::sleep(NOTICE_DELAY).fuse());
    let mut probed = ProbedServers::default();
    loop {
        tokio::select! {
            biased;
            finished = probes.next() => {
                let Some((member, presence)) = finished else { return probed };
                awaited.retain(|one| one.id != member.id);
                match presence {
                    Presence::Responds(response) => {
                        probed.responses.insert(member.id, *response);
                    }
                    Presence::OtherRelease => {
                        probed.of_other_release.insert(member.id);
                    }
                    Presence::Silent => continue,
                }
                // `members` also has the ids that this server had before an earlier restore.
                awaited.retain(|one| one.name != member.name);
            }
            () = &mut notice, if !awaited.is_empty() => on_wait(&one_for_each_name(&awaited)),
        }
    }
}

fn one_for_each_name(members: &[Member]) -> Vec<Member> {
    let mut names = BTreeSet::new();
    members.iter().filter(|&member| names.insert(&member.name)).cloned().collect()
}

async fn probe(client: &ProbeClient, member: &Member, attempts: usize) -> Presence {
    for _ in 0..attempts {
        let presence = client.presence(member).await;
        if !matches!(presence, Presence::Silent) {
            return presence;
        }
    }
    Presence::Silent
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use k3s_server_base::env::BoxFuture;
    use k3s_server_base::types::ClusterId;
    use k3s_server_raft::transport::{
        BoxStream, CallError, Method, Opening, StreamMethod, Transport,
    };
    use tokio::time::Instant;

    use super::*;

    /// The time that a call takes to fail if the server is off and its name does not resolve.
    const MISSED_CALL: Duration = Duration::from_millis(4_700);

    const OFF: usize = usize::MAX;

    /// A network in which each server misses a number of calls, and then responds.
    struct Network(Mutex<BTreeMap<NodeId, usize>>);

    impl Transport for Network {
        fn call(
            &self,
            to: &Member,
            _method: Method,
            _request: Bytes,
            _timeout: Duration,
        ) -> BoxFuture<'static, Result<Bytes, CallError>> {
            let mut all = self.0.lock().unwrap();
            let misses = all.get_mut(&to.id).unwrap();
            if *misses == 0 {
                return Box::pin(async { Ok(Bytes::new()) });
            }
            *misses -= 1;
            Box::pin(async {
                tokio::time::sleep(MISSED_CALL).await;
                Err(CallError::Unreachable(String::new()))
            })
        }

        fn stream(&self, _to: &Member, _method: StreamMethod, _calls: BoxStream<Bytes>) -> Opening {
            unreachable!("a probe opens no stream")
        }
    }

    struct Observed {
        responding: Vec<u64>,
        /// The time of each notice, with the ids in it.
        notices: Vec<(Duration, Vec<u64>)>,
        duration: Duration,
    }

    /// Probes the servers 1, 2 and so on, each of which misses so many calls. From 5 on, the ids
    /// are former ones of the first four servers.
    async fn observe(misses: &[usize], silent_before: &[u64]) -> Observed {
        let misses: BTreeMap<_, _> = (1..).map(NodeId::new).zip(misses.iter().copied()).collect();
        let name = |id: &NodeId| format!("pi-{}", (id.get() - 1) % 4 + 1);
        let member = |id: &NodeId| Member { id: *id, name: name(id), ..Member::default() };
        let members: Vec<_> = misses.keys().map(member).collect();
        let client = ProbeClient {
            cluster: ClusterId::new(1),
            node: NodeId::new(99),
            incarnation: 1,
            transport: Arc::new(Network(Mutex::new(misses))),
        };
        let silent_before: Vec<_> = silent_before.iter().copied().map(NodeId::new).collect();

        let began = Instant::now();
        let mut notices = Vec::new();
        let on_wait = &mut |late: &[Member]| {
            notices.push((began.elapsed(), late.iter().map(|one| one.id.get()).collect()));
        };
        let responses = probe_all(&client, &members, &silent_before, on_wait).await.responses;

        let responding = responses.keys().map(|node| node.get()).collect();
        Observed { responding, notices, duration: began.elapsed() }
    }

    #[tokio::test(start_paused = true)]
    async fn servers_that_are_off_are_named_after_a_second_and_cost_four_attempts_in_all() {
        let preview = observe(&[OFF, 0, OFF], &[]).await;
        let after_the_prompt = observe(&[OFF, 0, OFF], &[1, 3]).await;

        for step in [&preview, &after_the_prompt] {
            assert_eq!(step.responding, [2]);
            assert_eq!(step.notices, [(Duration::from_secs(1), vec![1, 3])]);
        }
        assert_eq!(preview.duration, 3 * MISSED_CALL);
        assert_eq!(after_the_prompt.duration, MISSED_CALL);
    }

    #[tokio::test(start_paused = true)]
    async fn servers_that_respond_at_once_cause_no_notice() {
        let observed = observe(&[0, 0], &[]).await;

        assert_eq!(observed.responding, [1, 2]);
        assert_eq!((observed.notices, observed.duration), (Vec::new(), Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn former_ids_name_no_running_server_and_no_server_twice() {
        let observed = observe(&[0, OFF, 0, 0, OFF, OFF], &[]).await;

        assert_eq!(observed.notices, [(Duration::from_secs(1), vec![2])]);
    }

    #[tokio::test(start_paused = true)]
    async fn busy_server_keeps_its_three_attempts_and_one_that_has_come_up_is_heard() {
        let observed = observe(&[2, 3, 0, 1], &[3, 4]).await;

        assert_eq!(observed.responding, [1, 3]);
    }
}
