#![allow(clippy::unwrap_used)]

use futures_util::{FutureExt, StreamExt};
use openraft::EntryPayload;
use tokio::sync::mpsc;

use super::super::config::{PeerConfig, PeerIdentity};
use super::super::outbox::{Frames, Outbox};
use super::super::session::Session;
use super::*;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::types::{Entry, LeaderId, Vote};

const GROUP: GroupId = GroupId::new(7);

fn id(index: u64) -> LogId {
    LogId::new(LeaderId { term: 1, node_id: 1 }, index)
}

/// Builds a request with the entries after `prev` up to `last`, and a commit index.
fn request(prev: u64, last: u64, commit: u64) -> AppendEntriesRequest<Mainstem> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(id(prev)),
        entries: (prev + 1..=last)
            .map(|index| Entry {
                log_id: id(index),
                payload: EntryPayload::Blank,
            })
            .collect(),
        leader_commit: Some(id(commit)),
    }
}

/// The leader's side of an append stream, with access to the frames that it sends.
struct Sender {
    /// `None` once the input has ended.
    input: Option<mpsc::UnboundedSender<AppendEntriesRequest<Mainstem>>>,
    session: std::sync::Arc<Session>,
    frames: Frames,
    responses: tokio::task::JoinHandle<Vec<Option<LogId>>>,
    stream: u64,
    control: AppendControl,
}

impl Sender {
    /// Opens a stream whose first request carries entry 1.
    async fn new(group: GroupId) -> Self {
        let identity = PeerIdentity {
            cluster_id: "one".into(),
            node: NodeId::new(1),
            store_id: 1,
            incarnation: 1,
            starts: Vec::new(),
        };
        let (outbox, frames) = Outbox::new(1 << 20);
        let session = Session::new(NodeId::new(2), 1, &PeerConfig::new(identity, "secret"), outbox);
        let stream = session.open(group, ReplicaId::new(2)).unwrap();
        let (input, requests) = mpsc::unbounded_channel();
        let requests = futures_util::stream::unfold(requests, |mut requests| async {
            let request = requests.recv().await?;
            Some((request, requests))
        });
        let id = stream.id;
        let control = AppendControl::default();
        let responses = append(stream, &control, ReplicaId::new(2), request(0, 1, 0), requests.boxed());
        let responses = responses.map(|response| response.unwrap().unwrap()).collect();
        let mut sender = Self {
            input: Some(input),
            session,
            frames,
            responses: tokio::spawn(responses),
            stream: id,
            control,
        };
        assert_eq!(sender.sent().await, (1, 0));
        sender
    }

    fn send(&self, request: AppendEntriesRequest<Mainstem>) {
        self.input.as_ref().unwrap().send(request).unwrap();
    }

    /// Returns the entry count and the commit index of the next request that is sent.
    async fn sent(&mut self) -> (usize, u64) {
        let frame = self.frames.next().await.unwrap();
        let [message] = frame.messages.as_slice() else {
            panic!("more than one message: {frame:?}")
        };
        match message.kind.clone() {
            Some(pb::peer_message::Kind::Append(append)) => (append.entries.len(), append.commit.unwrap().index),
            other => panic!("not a request: {other:?}"),
        }
    }

    /// Returns the number of requests that are sent without advancing time.
    fn sent_now(&mut self) -> usize {
        let frames = std::iter::from_fn(|| self.frames.next().now_or_never().flatten());
        frames.map(|frame| frame.messages.len()).sum()
    }

    /// Responds, as the replica, that it has every entry up to `upto`.
    fn respond(&self, upto: u64) {
        let appended = pb::Appended {
            stream: self.stream,
            result: Some(convert::appended_to_pb(&Ok(Some(id(upto))))),
        };
        let message = pb::PeerMessage {
            kind: Some(pb::peer_message::Kind::Appended(appended)),
        };
        let frame = pb::PeerFrame {
            handshake: None,
            messages: vec![message],
        };
        self.session.handle_frame(frame).unwrap();
    }

    /// Ends the stream and returns the responses that were passed on to openraft.
    async fn end(self) -> Vec<Option<LogId>> {
        drop(self.input);
        self.responses.await.unwrap()
    }
}

/// Lets the other tasks run without advancing time.
async fn run_pending_tasks() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn commit_is_piggybacked_or_sent_after_hold() {
    let mut sender = Sender::new(GROUP).await;
    // Send a commit-only request both before and after the replica's response.
    sender.send(request(1, 1, 0));
    run_pending_tasks().await;
    sender.respond(1);
    sender.send(request(1, 1, 1));
    run_pending_tasks().await;
    let begun = Instant::now();
    sender.send(request(1, 2, 1));
    assert_eq!(
        sender.sent().await,
        (1, 1),
        "one request carries the entry and the commit"
    );
    assert_eq!(begun.elapsed(), Duration::ZERO);
    sender.respond(2);
    sender.send(request(2, 2, 2));
    assert_eq!(sender.sent().await, (0, 2), "the commit is sent on its own");
    let took = begun.elapsed();
    assert!(
        (Duration::from_millis(1)..Duration::from_millis(3)).contains(&took),
        "{took:?}"
    );
    sender.respond(2);
    // Further commit-only requests do not extend the hold.
    let begun = Instant::now();
    sender.send(request(2, 2, 2));
    run_pending_tasks().await;
    tokio::time::advance(Duration::from_micros(700)).await;
    sender.send(request(2, 2, 2));
    sender.sent().await;
    assert!(begun.elapsed() < Duration::from_millis(3), "{:?}", begun.elapsed());
    sender.respond(2);
    let responses = sender.end().await;
    assert_eq!(responses, [1, 2, 2, 2].map(|index| Some(id(index))));
}

#[tokio::test(start_paused = true)]
async fn request_that_needs_a_response_is_not_held() {
    let mut sender = Sender::new(GROUP).await;
    let begun = Instant::now();
    // The replica may not have an entry that was never sent on this stream.
    sender.send(request(5, 5, 1));
    assert_eq!(sender.sent().await, (0, 1));
    assert_eq!(begun.elapsed(), Duration::ZERO);
    sender.respond(1);
    sender.respond(5);
    // When the input ends, the held request is sent and receives its response.
    sender.send(request(5, 5, 5));
    run_pending_tasks().await;
    sender.input = None;
    assert_eq!(sender.sent().await, (0, 5));
    sender.respond(5);
    assert_eq!(begun.elapsed(), Duration::ZERO);
    assert_eq!(sender.end().await, [1, 5, 5].map(|index| Some(id(index))));
}

#[tokio::test(start_paused = true)]
async fn catalog_commits_are_not_held() {
    let mut sender = Sender::new(GroupId::META).await;
    let begun = Instant::now();
    sender.respond(1);
    sender.send(request(1, 1, 1));
    assert_eq!(sender.sent().await, (0, 1));
    assert_eq!(begun.elapsed(), Duration::ZERO);
    sender.respond(1);
    assert_eq!(sender.end().await, [1, 1].map(|index| Some(id(index))));
}

#[tokio::test(start_paused = true)]
async fn commit_is_released_only_to_the_waiting_node() {
    let mut sender = Sender::new(GROUP).await;
    sender.respond(1);
    sender.send(request(1, 1, 1));
    for (node, sent) in [(3, 0), (2, 1)] {
        sender.control.commits.release(Some(NodeId::new(node)));
        run_pending_tasks().await;
        assert_eq!(sender.sent_now(), sent);
    }
}
