//! Tests of the follower's end of the relay, against a fake transport.

use futures_util::FutureExt;
use futures_util::stream;

use super::*;
use crate::transport::{Method, Refused};
use k3s_server_base::env::BoxFuture;

const LEADER: NodeId = NodeId::new(1);
const OTHER: NodeId = NodeId::new(2);

/// The test's end of an opened stream: the requests, and the sender for responses.
struct Opened {
    requests: BoxStream<Bytes>,
    replies: mpsc::UnboundedSender<Result<Bytes, CallError>>,
}

/// A transport that passes every stream to the test, or fails to open any.
struct Carrier {
    opened: mpsc::UnboundedSender<Opened>,
    fails: Option<CallError>,
}

impl Transport for Carrier {
    fn call(
        &self,
        _to: &Member,
        _method: Method,
        _request: Bytes,
        _timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        unreachable!("a relay opens streams")
    }

    fn stream(
        &self,
        _to: &Member,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> BoxFuture<'static, Result<Replies, CallError>> {
        assert_eq!(method, StreamMethod::Propose);
        if let Some(error) = self.fails.clone() {
            return Box::pin(async move { Err(error) });
        }
        let (replies, answers) = mpsc::unbounded_channel();
        self.opened.send(Opened { requests, replies }).unwrap();
        let answers = stream::unfold(answers, |mut answers| async move {
            let answer = answers.recv().await?;
            Some((answer, answers))
        });
        Box::pin(async move { Ok(Box::pin(answers) as Replies) })
    }
}

struct Stage {
    relay: Arc<Relay>,
    leader: watch::Sender<Option<NodeId>>,
    opened: mpsc::UnboundedReceiver<Opened>,
}

fn stage(fails: Option<CallError>) -> Stage {
    let (tell, opened) = mpsc::unbounded_channel();
    let (leader, leads) = watch::channel(Some(LEADER));
    let carrier = Carrier { opened: tell, fails };
    Stage { relay: Arc::new(Relay::new(Arc::new(carrier), leads)), leader, opened }
}

type Carried = tokio::task::JoinHandle<Result<wire::Proposed, CallError>>;

impl Stage {
    fn carry(&self, command: &'static str) -> Carried {
        let relay = Arc::clone(&self.relay);
        let to = Member { id: LEADER, ..Member::default() };
        tokio::spawn(async move { relay.carry(&to, Bytes::from_static(command.as_bytes())).await })
    }
}

async fn commands(opened: &mut Opened) -> Vec<(u64, Bytes)> {
    let message = opened.requests.next().await.unwrap();
    let request = wire::ProposeRequest::decode(message).unwrap();
    request.proposals.into_iter().map(|proposal| (proposal.number, proposal.command)).collect()
}

fn answer(opened: &Opened, numbers: &[u64]) {
    let index = |number| 100 + number;
    let proposed = numbers
        .iter()
        .map(|&number| wire::Proposed { number, index: index(number), ..Default::default() })
        .collect();
    opened.replies.send(Ok(wire::ProposeReply { proposed }.encode_to_vec().into())).unwrap();
}

fn index(carried: Result<wire::Proposed, CallError>) -> u64 {
    carried.unwrap().index
}

#[tokio::test(start_paused = true)]
async fn whatever_waits_leaves_as_one_message_and_each_hears_its_own_answer() {
    let mut stage = stage(None);
    let (one, two, three) = (stage.carry("one"), stage.carry("two"), stage.carry("three"));
    let mut opened = stage.opened.recv().await.unwrap();
    let sent = commands(&mut opened).await;
    assert_eq!(
        sent.iter().map(|(_, command)| &command[..]).collect::<Vec<_>>(),
        [&b"one"[..], b"two", b"three"]
    );
    let number = |at: usize| sent[at].0;
    answer(&opened, &[number(2), number(0)]);
    assert_eq!(index(three.await.unwrap()), 100 + number(2));
    assert_eq!(index(one.await.unwrap()), 100 + number(0));
    answer(&opened, &[number(1), 77]);
    assert_eq!(index(two.await.unwrap()), 100 + number(1));
    assert!(stage.opened.try_recv().is_err(), "one stream for all");
}

/// Returns a lane to [`LEADER`], and the receiver of the messages that it sends.
fn lane(
    leader: watch::Receiver<Option<NodeId>>,
    errands: mpsc::Receiver<Errand>,
) -> (Lane, mpsc::Receiver<Bytes>) {
    let (queue, requests) = mpsc::channel(1);
    let (loading, sent) = (Vec::new(), Sent::default());
    (Lane { to: LEADER, leader, errands, loading, queue, sent }, requests)
}

#[tokio::test(start_paused = true)]
async fn a_command_that_nobody_waits_for_any_more_does_not_leave() {
    let (sender, errands) = mpsc::channel(2);
    let (_leader, leads) = watch::channel(Some(LEADER));
    let (lane, mut requests) = lane(leads, errands);
    let mut waiters = Vec::new();
    for command in ["gone", "waiting"] {
        let (answer, waiter) = oneshot::channel();
        sender
            .send(Errand { command: Bytes::from_static(command.as_bytes()), answer })
            .await
            .unwrap();
        waiters.push(waiter);
    }
    drop(waiters.remove(0));
    let nothing: Replies = Box::pin(stream::pending());
    tokio::spawn(lane.run(std::future::ready(Ok(nothing))));
    let request = wire::ProposeRequest::decode(requests.recv().await.unwrap()).unwrap();
    let commands: Vec<Bytes> = request.proposals.into_iter().map(|one| one.command).collect();
    assert_eq!(commands, ["waiting"]);
}

#[tokio::test(start_paused = true)]
async fn a_message_is_full_after_so_many_bytes() {
    let mut stage = stage(None);
    let text: &'static str = String::leak("x".repeat(MESSAGE_BYTES / 2));
    let _carried = [stage.carry(text), stage.carry(text), stage.carry(text)];
    let mut opened = stage.opened.recv().await.unwrap();
    assert_eq!(commands(&mut opened).await.len(), 2);
    assert_eq!(commands(&mut opened).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn without_a_stream_nothing_has_left() {
    for (error, expected) in [
        (CallError::Unreachable("down".into()), CallError::Unreachable("down".into())),
        (CallError::Interrupted("cut".into()), CallError::Unreachable("cut".into())),
        (Refused::NotAMember.into(), Refused::NotAMember.into()),
    ] {
        let stage = stage(Some(error));
        let (one, two) = (stage.carry("one"), stage.carry("two"));
        assert_eq!(one.await.unwrap(), Err(expected.clone()));
        assert_eq!(two.await.unwrap(), Err(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn what_left_on_a_stream_that_broke_is_unknown_and_the_next_has_a_new_stream() {
    let mut stage = stage(None);
    let carried = stage.carry("one");
    let mut opened = stage.opened.recv().await.unwrap();
    commands(&mut opened).await;
    drop(opened);
    assert!(matches!(carried.await.unwrap(), Err(CallError::Interrupted(_))));

    let carried = stage.carry("two");
    let mut opened = stage.opened.recv().await.unwrap();
    let sent = commands(&mut opened).await;
    answer(&opened, &[sent[0].0]);
    assert!(carried.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn who_refuses_the_stream_has_taken_nothing() {
    let mut stage = stage(None);
    let carried = stage.carry("one");
    let mut opened = stage.opened.recv().await.unwrap();
    commands(&mut opened).await;
    opened.replies.send(Err(Refused::NotReady("starting".into()).into())).unwrap();
    let refused = carried.await.unwrap();
    assert_eq!(refused, Err(Refused::NotReady("starting".into()).into()));
}

#[tokio::test(start_paused = true)]
async fn when_somebody_else_leads_what_has_not_left_comes_back_at_once_and_the_rest_soon() {
    let mut stage = stage(None);
    let start = tokio::time::Instant::now();
    let (kept, lost) = (stage.carry("kept"), stage.carry("lost"));
    let mut opened = stage.opened.recv().await.unwrap();
    let sent = commands(&mut opened).await;
    // Of two more commands, the first enters the queue and the second waits for space.
    let _queued = stage.carry("queued");
    tokio::task::yield_now().await;
    let waiting = stage.carry("waiting");
    tokio::time::sleep(Duration::from_millis(1)).await;

    stage.leader.send(Some(OTHER)).unwrap();
    assert!(matches!(waiting.await.unwrap(), Err(CallError::Unreachable(_))));
    assert!(start.elapsed() < Duration::from_millis(10));
    answer(&opened, &[sent[0].0]);
    assert!(kept.await.unwrap().is_ok());
    assert!(matches!(lost.await.unwrap(), Err(CallError::Interrupted(_))));
    assert!(DEPOSED <= start.elapsed() && start.elapsed() < DEPOSED * 2);
}

#[tokio::test(start_paused = true)]
async fn nobody_waits_for_a_connection_to_one_who_was_replaced() {
    let (_, leads) = watch::channel(Some(OTHER));
    let (sender, errands) = mpsc::channel(1);
    let (answer, answered) = oneshot::channel();
    sender.send(Errand { command: Bytes::new(), answer }).await.unwrap();
    let (lane, _requests) = lane(leads, errands);
    lane.run(std::future::pending().boxed()).await;
    assert!(matches!(answered.await.unwrap(), Err(CallError::Unreachable(_))));
    assert!(sender.is_closed());
}
