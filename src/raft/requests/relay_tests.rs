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
struct FakeTransport {
    opened: mpsc::UnboundedSender<Opened>,
    fails: Option<CallError>,
}

impl Transport for FakeTransport {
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
        let (replies, responses) = mpsc::unbounded_channel();
        self.opened.send(Opened { requests, replies }).unwrap();
        let responses = stream::unfold(responses, |mut responses| async move {
            let respond = responses.recv().await?;
            Some((respond, responses))
        });
        Box::pin(async move { Ok(Box::pin(responses) as Replies) })
    }
}

struct Fixture {
    relay: Arc<Relay>,
    leader: watch::Sender<Option<NodeId>>,
    opened: mpsc::UnboundedReceiver<Opened>,
}

fn fixture(fails: Option<CallError>) -> Fixture {
    let (stream_sender, opened) = mpsc::unbounded_channel();
    let (leader, leads) = watch::channel(Some(LEADER));
    let fake = FakeTransport { opened: stream_sender, fails };
    Fixture { relay: Arc::new(Relay::new(Arc::new(fake), leads)), leader, opened }
}

type PendingSend = tokio::task::JoinHandle<Result<wire::Proposed, CallError>>;

impl Fixture {
    fn send_command(&self, command: &'static str) -> PendingSend {
        let relay = Arc::clone(&self.relay);
        let to = Member { id: LEADER, ..Member::default() };
        tokio::spawn(async move { relay.send(&to, request(command)).await })
    }
}

fn request(command: &'static str) -> Request {
    Request::Command(Bytes::from_static(command.as_bytes()), Term::new(3), WriteSlot::UNCOUNTED)
}

fn command_of(proposal: wire::Proposal) -> Bytes {
    let Some(WireRequest::BoundCommand(command)) = proposal.request else { panic!("no command") };
    command
}

async fn commands(opened: &mut Opened) -> Vec<(u64, Bytes)> {
    let message = opened.requests.next().await.unwrap();
    let request = wire::ProposeRequest::decode(message).unwrap();
    request.proposals.into_iter().map(|proposal| (proposal.number, command_of(proposal))).collect()
}

fn respond(opened: &Opened, numbers: &[u64]) {
    let index = |number| 100 + number;
    let proposed = numbers
        .iter()
        .map(|&number| wire::Proposed { number, index: index(number), ..Default::default() })
        .collect();
    opened.replies.send(Ok(wire::ProposeReply { proposed }.encode_to_vec().into())).unwrap();
}

fn index(outcome: Result<wire::Proposed, CallError>) -> u64 {
    outcome.unwrap().index
}

#[tokio::test(start_paused = true)]
async fn waiting_commands_share_a_message_and_get_their_own_responses() {
    let mut fixture = fixture(None);
    let (one, two, three) =
        (fixture.send_command("one"), fixture.send_command("two"), fixture.send_command("three"));
    let mut opened = fixture.opened.recv().await.unwrap();
    let sent = commands(&mut opened).await;
    assert_eq!(
        sent.iter().map(|(_, command)| &command[..]).collect::<Vec<_>>(),
        [&b"one"[..], b"two", b"three"]
    );
    let number = |at: usize| sent[at].0;
    respond(&opened, &[number(2), number(0)]);
    assert_eq!(index(three.await.unwrap()), 100 + number(2));
    assert_eq!(index(one.await.unwrap()), 100 + number(0));
    respond(&opened, &[number(1), 77]);
    assert_eq!(index(two.await.unwrap()), 100 + number(1));
    assert!(fixture.opened.try_recv().is_err(), "one stream for all");
}

/// Returns a lane to [`LEADER`], and the receiver of the messages that it sends.
fn lane(
    leader: watch::Receiver<Option<NodeId>>,
    queued_commands: mpsc::Receiver<QueuedCommand>,
) -> (Lane, mpsc::Receiver<Bytes>) {
    let (queue, requests) = mpsc::channel(1);
    let (loading, sent) = (Vec::new(), Sent::default());
    (Lane { to: LEADER, leader, queued_commands, loading, queue, sent }, requests)
}

#[tokio::test(start_paused = true)]
async fn cancelled_command_is_not_sent() {
    let (sender, queued_commands) = mpsc::channel(2);
    let (_leader, leads) = watch::channel(Some(LEADER));
    let (lane, mut requests) = lane(leads, queued_commands);
    let mut waiters = Vec::new();
    for command in ["gone", "waiting"] {
        let (respond, waiter) = oneshot::channel();
        let command = Arc::new(request(command));
        sender.send(QueuedCommand { command: Arc::downgrade(&command), respond }).await.unwrap();
        waiters.push((command, waiter));
    }
    drop(waiters.remove(0));
    let nothing: Replies = Box::pin(stream::pending());
    tokio::spawn(lane.run(std::future::ready(Ok(nothing))));
    let request = wire::ProposeRequest::decode(requests.recv().await.unwrap()).unwrap();
    let commands: Vec<Bytes> = request.proposals.into_iter().map(command_of).collect();
    assert_eq!(commands, ["waiting"]);
}

#[tokio::test(start_paused = true)]
async fn message_size_is_limited() {
    let mut fixture = fixture(None);
    let text: &'static str = String::leak("x".repeat(MESSAGE_BYTES / 2));
    let _outcome =
        [fixture.send_command(text), fixture.send_command(text), fixture.send_command(text)];
    let mut opened = fixture.opened.recv().await.unwrap();
    assert_eq!(commands(&mut opened).await.len(), 2);
    assert_eq!(commands(&mut opened).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn commands_count_as_unsent_if_the_stream_cannot_be_opened() {
    for (error, expected) in [
        (CallError::Unreachable("down".into()), CallError::Unreachable("down".into())),
        (CallError::Interrupted("cut".into()), CallError::Unreachable("cut".into())),
        (Refused::NotAMember.into(), Refused::NotAMember.into()),
    ] {
        let fixture = fixture(Some(error));
        let (one, two) = (fixture.send_command("one"), fixture.send_command("two"));
        assert_eq!(one.await.unwrap(), Err(expected.clone()));
        assert_eq!(two.await.unwrap(), Err(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn broken_stream_makes_outcomes_unknown_and_is_replaced() {
    let mut fixture = fixture(None);
    let outcome = fixture.send_command("one");
    let mut opened = fixture.opened.recv().await.unwrap();
    commands(&mut opened).await;
    drop(opened);
    assert!(matches!(outcome.await.unwrap(), Err(CallError::Interrupted(_))));

    let outcome = fixture.send_command("two");
    let mut opened = fixture.opened.recv().await.unwrap();
    let sent = commands(&mut opened).await;
    respond(&opened, &[sent[0].0]);
    assert!(outcome.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn refused_stream_means_that_no_command_was_accepted() {
    let mut fixture = fixture(None);
    let outcome = fixture.send_command("one");
    let mut opened = fixture.opened.recv().await.unwrap();
    commands(&mut opened).await;
    opened.replies.send(Err(Refused::NotReady("starting".into()).into())).unwrap();
    let refused = outcome.await.unwrap();
    assert_eq!(refused, Err(Refused::NotReady("starting".into()).into()));
}

#[tokio::test(start_paused = true)]
async fn leader_change_fails_unsent_commands_at_once_and_sent_ones_soon() {
    let mut fixture = fixture(None);
    let start = tokio::time::Instant::now();
    let (kept, lost) = (fixture.send_command("kept"), fixture.send_command("lost"));
    let mut opened = fixture.opened.recv().await.unwrap();
    let sent = commands(&mut opened).await;
    // Of two more commands, the first enters the queue and the second waits for space.
    let _queued = fixture.send_command("queued");
    tokio::task::yield_now().await;
    let waiting = fixture.send_command("waiting");
    tokio::time::sleep(Duration::from_millis(1)).await;

    fixture.leader.send(Some(OTHER)).unwrap();
    assert!(matches!(waiting.await.unwrap(), Err(CallError::Unreachable(_))));
    assert!(start.elapsed() < Duration::from_millis(10));
    respond(&opened, &[sent[0].0]);
    assert!(kept.await.unwrap().is_ok());
    assert!(matches!(lost.await.unwrap(), Err(CallError::Interrupted(_))));
    assert!(DEPOSED <= start.elapsed() && start.elapsed() < DEPOSED * 2);
}

#[tokio::test(start_paused = true)]
async fn commands_do_not_wait_for_a_connection_to_a_former_leader() {
    let (_, leads) = watch::channel(Some(OTHER));
    let (sender, queued_commands) = mpsc::channel(1);
    let (respond, response_receiver) = oneshot::channel();
    sender.send(QueuedCommand { command: Weak::new(), respond }).await.unwrap();
    let (lane, _requests) = lane(leads, queued_commands);
    lane.run(std::future::pending().boxed()).await;
    assert!(matches!(response_receiver.await.unwrap(), Err(CallError::Unreachable(_))));
    assert!(sender.is_closed());
}

#[test]
fn refusal_corrects_the_binding_only_for_a_later_term_of_the_same_leader() {
    let in_term = |term| Leadership { term: Term::new(term), leader: LEADER };
    for (failure, term, leader, expected) in [
        (ProposeFailure::NotEntered, 0, LEADER, None),
        (ProposeFailure::NotEntered, 5, LEADER, Some(in_term(5))),
        (ProposeFailure::NotEntered, 5, OTHER, None),
        (ProposeFailure::NotEntered, 3, LEADER, None),
        (ProposeFailure::TooManyRequests, 5, LEADER, None),
    ] {
        let result = Some(WireResult::Failure(failure.into()));
        let response = wire::Proposed { result, term, leader: leader.get(), ..Default::default() };
        assert_eq!(corrected_binding(in_term(3), &response), expected, "{response:?}");
    }
}
