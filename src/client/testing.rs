//! A mock server for the client's tests.
//!
//! It serves one in-memory stream over a real gRPC connection, and injects faults on request.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::model::{BatchView, Cursor, Epoch, Sequence, ShardMap, StreamId};
use crate::wire::v1;
use crate::wire::v1::publish_service_server::{PublishService, PublishServiceServer};
use crate::wire::v1::read_service_server::{ReadService, ReadServiceServer};
use crate::wire::v1::server_service_server::{ServerService, ServerServiceServer};
use crate::wire::v1::{publish_session_request as pub_in, publish_session_response as pub_out};
use crate::wire::v1::{read_session_request as read_in, read_session_response as read_out};

type Frames<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A fault to inject when the next batch arrives.
#[derive(Debug, Clone)]
pub(crate) enum Fault {
    None,
    /// Returns this error without storing the batch or consuming its producer sequence.
    Fail {
        reason: &'static str,
        code: Code,
        retry: v1::RetryClass,
    },
    /// Like `Fail`, and then breaks the session.
    FailAndBreak {
        reason: &'static str,
        code: Code,
        retry: v1::RetryClass,
    },
    /// Rejects the batch and consumes its producer sequence.
    Reject {
        reason: &'static str,
    },
    /// Stores the batch and breaks the session before the ack.
    StoreAndBreak,
    /// Breaks the session without storing the batch.
    Break,
    /// Sends a go-away frame, then stores and acknowledges the batch.
    GoAway,
    /// Stores the batch but reports an unknown outcome.
    StoreWithUnknownOutcome,
    /// Never responds.
    NoResponse,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) shards: Vec<Vec<StoredBatch>>,
    producers: HashMap<(u64, u64, u32), Producer>,
    pub(crate) faults: VecDeque<Fault>,
    /// If set, new publish sessions are rejected with this status.
    pub(crate) reject_open: Option<(Code, &'static str)>,
    pub(crate) sessions: u64,
    pub(crate) info_requests: u64,
    /// Batches received.
    pub(crate) batches: u64,
    next_producer: u64,
    window: v1::PublishWindow,
    /// The reader's session breaks after this many frames.
    pub(crate) break_reads_after: Option<usize>,
    pub(crate) stop_reads_for_credit: u64,
    /// Number of read sessions to reject as temporarily unavailable.
    pub(crate) reject_reads: u32,
    /// Advertised addresses of the other nodes.
    pub(crate) others: Vec<String>,
    pub(crate) cluster: String,
    /// Whether batches are acknowledged without being checked or stored.
    pub(crate) discard_batches: bool,
    /// The stream's subjects and limits, as reported to clients.
    pub(crate) spec: v1::StreamSpec,
    /// Messages on this subject are rejected, regardless of `spec`.
    pub(crate) rejected_subject: Option<&'static str>,
    /// Remaining capacity, in messages.
    pub(crate) capacity: Option<u32>,
}

#[derive(Debug, Clone)]
pub(crate) struct StoredBatch {
    pub(crate) base: u64,
    pub(crate) bytes: Bytes,
    pub(crate) messages: u32,
}

#[derive(Debug, Default)]
struct Producer {
    last: u64,
    responses: HashMap<u64, (Bytes, pub_out::Frame)>,
}

/// A running mock server. It stops when dropped.
#[derive(Debug)]
pub(crate) struct MockServer {
    pub(crate) address: SocketAddr,
    pub(crate) state: Arc<Mutex<State>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl MockServer {
    pub(crate) async fn start(shards: u32) -> Self {
        let state = Arc::new(Mutex::new(State {
            shards: vec![Vec::new(); shards as usize],
            window: v1::PublishWindow {
                batches: 8,
                bytes: 1 << 20,
            },
            ..State::default()
        }));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("bound");
        let service = Service {
            state: Arc::clone(&state),
            shards,
        };
        let server = tonic::transport::Server::builder()
            .add_service(PublishServiceServer::new(service.clone()).max_decoding_message_size(16 << 20))
            .add_service(ReadServiceServer::new(service.clone()))
            .add_service(ServerServiceServer::new(service))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let task = tokio::spawn(async move { server.await.expect("serves") });
        MockServer { address, state, task }
    }

    pub(crate) fn client(&self) -> crate::Client {
        crate::Client::new(super::ClientConfig::new([self.address.to_string()])).expect("a good address")
    }

    /// Subject and payload of every message stored, per shard, in order.
    pub(crate) fn stored(&self) -> Vec<Vec<(String, Bytes)>> {
        let state = self.state.lock();
        let decode = |b: &StoredBatch| {
            let view = BatchView::parse(b.bytes.clone()).expect("valid");
            let records = view.records().map(|r| {
                let r = r.expect("valid");
                (r.subject.to_owned(), Bytes::copy_from_slice(r.payload))
            });
            records.collect::<Vec<_>>()
        };
        state
            .shards
            .iter()
            .map(|s| s.iter().flat_map(decode).collect())
            .collect()
    }
}

#[derive(Debug, Clone)]
struct Service {
    state: Arc<Mutex<State>>,
    shards: u32,
}

enum Reaction {
    Respond(pub_out::Frame),
    GoAwayThenRespond(pub_out::Frame),
    RespondThenBreak(pub_out::Frame),
    Break,
    Nothing,
}

impl State {
    /// Simulates the expiry of producer state after a long idle period.
    pub(crate) fn forget_producers(&mut self) {
        self.producers.clear();
    }

    /// Returns whether the producer has been fenced by a higher epoch.
    fn is_fenced(&self, producer: (u64, u64)) -> bool {
        let mut known = self.producers.keys();
        known.any(|(id, epoch, _)| *id == producer.0 && *epoch > producer.1)
    }

    /// Handles a batch as the real server does. Each sequence is applied once, an identical retry gets the original
    /// response, and a gap is rejected.
    fn handle_batch(&mut self, producer: (u64, u64), batch: v1::PublishBatch) -> Reaction {
        self.batches += 1;
        let fault = self.faults.pop_front().unwrap_or(Fault::None);
        let sequence = batch.producer_sequence;
        let error = |reason: &str, code: Code, retry: v1::RetryClass| {
            pub_out::Frame::Error(v1::BatchError {
                shard: batch.shard,
                producer_sequence: sequence,
                code: code as i32,
                reason: reason.to_owned(),
                message: "on request".to_owned(),
                retry: retry as i32,
                ..v1::BatchError::default()
            })
        };
        if self.is_fenced(producer) {
            let code = Code::FailedPrecondition;
            return Reaction::Respond(error("PRODUCER_FENCED", code, v1::RetryClass::CannotWork));
        }
        if sequence != 1 && !self.producers.contains_key(&(producer.0, producer.1, batch.shard)) {
            let code = Code::FailedPrecondition;
            return Reaction::Respond(error("UNKNOWN_PRODUCER", code, v1::RetryClass::MayHaveHappened));
        }
        let known = self.producers.entry((producer.0, producer.1, batch.shard)).or_default();
        match fault {
            Fault::Break => return Reaction::Break,
            Fault::NoResponse => return Reaction::Nothing,
            Fault::Fail { reason, code, retry } => return Reaction::Respond(error(reason, code, retry)),
            Fault::FailAndBreak { reason, code, retry } => {
                return Reaction::RespondThenBreak(error(reason, code, retry));
            }
            Fault::None
            | Fault::Reject { .. }
            | Fault::StoreAndBreak
            | Fault::GoAway
            | Fault::StoreWithUnknownOutcome => {}
        }
        if sequence <= known.last {
            let (bytes, response) = known.responses.get(&sequence).expect("responses are cached");
            let code = Code::FailedPrecondition;
            return Reaction::Respond(if *bytes == batch.batch {
                response.clone()
            } else {
                error("PRODUCER_SEQUENCE_REUSED", code, v1::RetryClass::CannotWork)
            });
        }
        if sequence != known.last + 1 {
            return Reaction::Respond(error(
                "OUT_OF_ORDER",
                Code::FailedPrecondition,
                v1::RetryClass::DidNotHappen,
            ));
        }
        let view = BatchView::parse(batch.batch.clone()).expect("the client sends good batches");
        let is_unfit = |subject: &str| Some(subject) == self.rejected_subject;
        let records = view.records().map(|record| record.expect("valid"));
        let records: Vec<u32> = records.filter(|r| is_unfit(r.subject)).map(|r| r.position).collect();
        if batch.divisible && !records.is_empty() {
            let reason = "SUBJECT_NOT_IN_STREAM";
            let mut response = error(reason, Code::InvalidArgument, v1::RetryClass::DidNotHappen);
            if let pub_out::Frame::Error(error) = &mut response {
                error.records = records;
            }
            return Reaction::Respond(response);
        }
        if self.capacity.is_some_and(|room| room < view.len()) {
            let code = Code::ResourceExhausted;
            return Reaction::Respond(error("STREAM_FULL", code, v1::RetryClass::DidNotHappen));
        }
        let fault = if records.is_empty() {
            fault
        } else {
            Fault::Reject {
                reason: "SUBJECT_NOT_IN_STREAM",
            }
        };
        known.last = sequence;
        if let Fault::Reject { reason } = fault {
            let response = error(reason, Code::FailedPrecondition, v1::RetryClass::CannotWork);
            known
                .responses
                .insert(sequence, (batch.batch.clone(), response.clone()));
            return Reaction::Respond(response);
        }
        if self.discard_batches {
            let ack = v1::BatchAck {
                shard: batch.shard,
                producer_sequence: sequence,
                ..v1::BatchAck::default()
            };
            return Reaction::Respond(pub_out::Frame::Ack(ack));
        }
        if let Some(room) = &mut self.capacity {
            *room -= view.len();
        }
        let stored = &mut self.shards[batch.shard as usize];
        let base = stored.last().map_or(1, |b| b.base + u64::from(b.messages));
        stored.push(StoredBatch {
            base,
            bytes: batch.batch.clone(),
            messages: view.len(),
        });
        let last = base + u64::from(view.len()) - 1;
        let ack = v1::BatchAck {
            shard: batch.shard,
            producer_sequence: sequence,
            first: Some(base),
            last: Some(last),
            tail: last + 1,
            durability: v1::Durability::QuorumSynced as i32,
            ..v1::BatchAck::default()
        };
        let again = pub_out::Frame::Ack(v1::BatchAck {
            duplicate: true,
            ..ack.clone()
        });
        known.responses.insert(sequence, (batch.batch.clone(), again));
        match fault {
            Fault::StoreAndBreak => Reaction::Break,
            Fault::GoAway => Reaction::GoAwayThenRespond(pub_out::Frame::Ack(ack)),
            Fault::StoreWithUnknownOutcome => Reaction::Respond(error(
                "TIMED_OUT",
                Code::DeadlineExceeded,
                v1::RetryClass::MayHaveHappened,
            )),
            Fault::None
            | Fault::Reject { .. }
            | Fault::Break
            | Fault::NoResponse
            | Fault::Fail { .. }
            | Fault::FailAndBreak { .. } => Reaction::Respond(pub_out::Frame::Ack(ack)),
        }
    }
}

#[tonic::async_trait]
impl PublishService for Service {
    async fn publish(&self, _: Request<v1::PublishRequest>) -> Result<Response<v1::PublishResponse>, Status> {
        Err(Status::unimplemented("not supported by the mock server"))
    }

    type PublishSessionStream = Frames<v1::PublishSessionResponse>;

    async fn publish_session(
        &self,
        request: Request<Streaming<v1::PublishSessionRequest>>,
    ) -> Result<Response<Self::PublishSessionStream>, Status> {
        let mut inbox = request.into_inner();
        let Some(pub_in::Frame::Open(open)) = inbox.message().await?.and_then(|r| r.frame) else {
            return Err(Status::invalid_argument("open first"));
        };
        let (opened, producer) = {
            let mut state = self.state.lock();
            if let Some((code, what)) = state.reject_open {
                return Err(Status::new(code, what));
            }
            state.sessions += 1;
            state.next_producer += 1;
            let producer = (
                open.producer_id.unwrap_or(state.next_producer),
                open.producer_epoch.unwrap_or(1),
            );
            if state.is_fenced(producer) {
                let details = HashMap::from([("retry".to_owned(), "cannot_work".to_owned())]);
                let details = ErrorDetails::with_error_info("PRODUCER_FENCED", "mainstem.dev", details);
                let code = Code::FailedPrecondition;
                return Err(Status::with_error_details(code, "on request", details));
            }
            let map = ShardMap::even(self.shards).expect("a good number");
            let last = (0..self.shards)
                .filter_map(|s| state.producers.get(&(producer.0, producer.1, s)).map(|p| (s, p.last)))
                .collect();
            let opened = v1::PublishOpened {
                stream_id: format!("{:032x}", 7),
                epoch: 1,
                spec: Some(state.spec.clone()),
                map: Some(v1::ShardMap {
                    epoch: map.epoch(),
                    ranges: map
                        .ranges()
                        .iter()
                        .map(|r| v1::SlotRange {
                            first: r.first,
                            last: r.last,
                            shard: r.shard,
                        })
                        .collect(),
                }),
                producer_id: producer.0,
                producer_epoch: producer.1,
                window: Some(state.window),
                batch_bytes_max: 8 << 20,
                last_producer_sequence: last,
                ..v1::PublishOpened::default()
            };
            (opened, producer)
        };
        let (sender, receiver) = mpsc::channel(64);
        let response = |frame| Ok(v1::PublishSessionResponse { frame: Some(frame) });
        sender
            .try_send(response(pub_out::Frame::Opened(opened)))
            .expect("the channel is empty");
        let state = Arc::clone(&self.state);
        tokio::spawn(async move {
            while let Ok(Some(v1::PublishSessionRequest {
                frame: Some(pub_in::Frame::Batch(batch)),
            })) = inbox.message().await
            {
                let turn = state.lock().handle_batch(producer, batch);
                let sent = match turn {
                    Reaction::Respond(frame) => sender.send(response(frame)).await,
                    Reaction::GoAwayThenRespond(frame) => {
                        let away = v1::PublishGoAway {
                            reason: "drain".to_owned(),
                            addresses: vec![],
                        };
                        let _ = sender.send(response(pub_out::Frame::GoAway(away))).await;
                        sender.send(response(frame)).await
                    }
                    Reaction::RespondThenBreak(frame) => {
                        let _ = sender.send(response(frame)).await;
                        let _ = sender.send(Err(Status::unavailable("broken on request"))).await;
                        return;
                    }
                    Reaction::Nothing => Ok(()),
                    Reaction::Break => {
                        let _ = sender.send(Err(Status::unavailable("broken on request"))).await;
                        return;
                    }
                };
                if sent.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

#[tonic::async_trait]
impl ServerService for Service {
    async fn get_server_info(
        &self,
        _: Request<v1::GetServerInfoRequest>,
    ) -> Result<Response<v1::GetServerInfoResponse>, Status> {
        let (others, cluster_id) = {
            let mut state = self.state.lock();
            state.info_requests += 1;
            (state.others.clone(), state.cluster.clone())
        };
        let nodes = others.into_iter().map(|client_address| v1::ServerNode {
            client_address,
            ..v1::ServerNode::default()
        });
        Ok(Response::new(v1::GetServerInfoResponse {
            nodes: nodes.collect(),
            cluster_id,
            ..v1::GetServerInfoResponse::default()
        }))
    }
}

#[tonic::async_trait]
impl ReadService for Service {
    async fn get(&self, _: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        Err(Status::unimplemented("not supported by the mock server"))
    }

    async fn get_many(&self, _: Request<v1::GetManyRequest>) -> Result<Response<v1::GetManyResponse>, Status> {
        Err(Status::unimplemented("not supported by the mock server"))
    }

    async fn fetch(&self, _: Request<v1::FetchRequest>) -> Result<Response<v1::FetchResponse>, Status> {
        Err(Status::unimplemented("not supported by the mock server"))
    }

    async fn list_subjects(
        &self,
        _: Request<v1::ListSubjectsRequest>,
    ) -> Result<Response<v1::ListSubjectsResponse>, Status> {
        Err(Status::unimplemented("not supported by the mock server"))
    }

    type ReadSessionStream = Frames<v1::ReadSessionResponse>;

    /// Sends the stored messages of shard 0 and ends.
    async fn read_session(
        &self,
        request: Request<Streaming<v1::ReadSessionRequest>>,
    ) -> Result<Response<Self::ReadSessionStream>, Status> {
        use v1::start_position::At;
        let mut inbox = request.into_inner();
        let Some(read_in::Frame::Open(open)) = inbox.message().await?.and_then(|r| r.frame) else {
            return Err(Status::invalid_argument("open first"));
        };
        let credit = open.credit.unwrap_or_default();
        let (batches, break_after) = {
            let mut state = self.state.lock();
            if state.reject_reads > 0 {
                state.reject_reads -= 1;
                let retry = HashMap::from([("retry".to_owned(), "did_not_happen".to_owned())]);
                let details = ErrorDetails::with_error_info("NOT_LEADER", "mainstem.dev", retry);
                return Err(Status::with_error_details(Code::Unavailable, "not now", details));
            }
            state.sessions += 1;
            (state.shards[0].clone(), state.break_reads_after)
        };
        let end = batches.last().map_or(1, |b| b.base + u64::from(b.messages));
        let floor = batches.first().map_or(end, |b| b.base);
        let from = match open.start.and_then(|s| s.at) {
            Some(At::Cursor(c)) => Cursor::decode(&c).expect("our cursor").next[0].1.get(),
            Some(At::Sequence(s)) => s,
            Some(At::New(_)) => end,
            Some(At::Last(n)) => end.saturating_sub(n).max(1),
            Some(At::Beginning(_) | At::TimeUs(_)) | None => floor,
        };
        let mut frames = vec![read_out::Frame::Opened(v1::ReadOpened {
            stream_id: format!("{:032x}", 7),
            epoch: 1,
            positions: vec![v1::ShardPosition {
                shard: 0,
                sequence: from,
            }],
            ..v1::ReadOpened::default()
        })];
        if from < floor {
            frames.push(read_out::Frame::Truncated(v1::Truncated {
                shard: 0,
                from,
                to: floor,
                ..v1::Truncated::default()
            }));
        }
        for b in batches.iter().filter(|b| b.base + u64::from(b.messages) > from) {
            let next = b.base + u64::from(b.messages);
            frames.push(read_out::Frame::Batch(v1::ReadBatch {
                base_sequence: b.base,
                batch: b.bytes.clone(),
                skip_below: Some(from).filter(|f| *f > b.base),
                messages: (next - from.max(b.base)) as u32,
                cursor: cursor(next),
                ..v1::ReadBatch::default()
            }));
        }
        frames.push(read_out::Frame::CaughtUp(v1::CaughtUp {
            tails: vec![v1::ShardPosition {
                shard: 0,
                sequence: end,
            }],
            cursor: cursor(end),
            freshness: Vec::new(),
        }));
        let (sender, receiver) = mpsc::channel(4);
        let state = Arc::clone(&self.state);
        tokio::spawn(async move {
            let mut left = credit;
            for (at, frame) in frames.into_iter().enumerate() {
                if break_after == Some(at) {
                    let _ = sender.send(Err(Status::unavailable("broken on request"))).await;
                    return;
                }
                if let read_out::Frame::Batch(b) = &frame {
                    while left.messages == 0 || left.bytes == 0 {
                        state.lock().stop_reads_for_credit += 1;
                        let Some(Ok(v1::ReadSessionRequest {
                            frame: Some(read_in::Frame::Credit(more)),
                        })) = inbox.next().await
                        else {
                            return;
                        };
                        left.messages += more.messages;
                        left.bytes += more.bytes;
                    }
                    left.messages = left.messages.saturating_sub(u64::from(b.messages));
                    left.bytes = left.bytes.saturating_sub(b.batch.len() as u64);
                }
                if sender
                    .send(Ok(v1::ReadSessionResponse { frame: Some(frame) }))
                    .await
                    .is_err()
                {
                    return;
                }
            }
            if !open.stop_at_tail {
                sender.closed().await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// The cursor of shard 0 at this sequence.
fn cursor(next: u64) -> Bytes {
    let cursor = Cursor {
        stream: StreamId::new(7),
        epoch: Epoch::new(1),
        next: vec![(0, Sequence::new(next))],
        marks: Vec::new(),
    };
    cursor.encode()
}
