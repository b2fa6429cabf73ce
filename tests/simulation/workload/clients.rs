//! Simulated publishers and readers.
//!
//! Clients live outside the nodes and survive their crashes. Each has one request in flight, and records whether it
//! succeeded, failed or has an unknown outcome.

use bytes::Bytes;
use mainstem::base::RetryClass;
use mainstem::machine::{FEATURE_LEVEL, GroupOutcome, ItemOutcome, PublishRejection};
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem::model::{GroupId, ReplicaId, Sequence, ShardId};
use mainstem::raft::Applied;
use mainstem_core::wire::internal as pb;
use prost::Message as _;

use crate::env::net::{MS, NodeNo};
use crate::invariants::durability::Ack;
use crate::invariants::log_matching::Leader;
use crate::invariants::{Invariants, Violation, violation};
use crate::requests::{Request, Response};
use crate::rng::Rng;

pub fn command(op: pb::group_command::Op) -> Bytes {
    let command = pb::GroupCommand {
        feature_level: FEATURE_LEVEL,
        op: Some(op),
    };
    command.encode_to_vec().into()
}

pub fn create_shard(shard: ShardId) -> Bytes {
    command(pb::group_command::Op::CreateShard(pb::CreateShard {
        shard_id: shard.get(),
        config: Some(pb::ShardConfig {
            stream_id: format!("{:032x}", shard.get()),
            subject_in_one_shard: true,
            producers_max: 100,
            producer_idle_us: 3_600_000_000,
            ..pb::ShardConfig::default()
        }),
    }))
}

fn text(token: u64) -> String {
    format!("<message {token}>")
}

/// Extracts a message's token from its stored bytes.
pub fn token_of(stored: &[u8]) -> Option<u64> {
    let text = b"<message ";
    let at = stored.windows(text.len()).position(|w| w == text)? + text.len();
    let len = stored[at..].iter().position(|b| *b == b'>')?;
    std::str::from_utf8(&stored[at..at + len]).ok()?.parse().ok()
}

fn batch(token: u64, rng: &mut Rng) -> Bytes {
    let mut payload = text(token).into_bytes();
    payload.resize(payload.len() + rng.range(0, 400) as usize, b'.');
    let mut builder = BatchBuilder::new();
    builder
        .push(&RecordFields {
            subject: ["a.b", "a.c", "d"][(token % 3) as usize],
            key: None,
            message_id: None,
            event_time: None,
            headers: &[],
            payload: &payload,
        })
        .expect("the record is within the limits");
    builder.build(Codec::None).expect("the batch is not empty")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An idempotent producer, which retries until it gets a response.
    Producer(u64),
    /// A publisher without a producer id, which retries only requests that did not happen.
    Plain,
    Reader,
}

/// The message that is being published.
#[derive(Debug, Clone)]
struct PendingMessage {
    token: u64,
    batch: Bytes,
}

#[derive(Debug, Clone)]
pub struct Client {
    pub kind: Kind,
    pub shard: ShardId,
    /// The group that the client expects to own the shard.
    pub group: GroupId,
    pub target: NodeNo,
    current: Option<PendingMessage>,
    /// For a producer, the sequence number of `current`.
    sequence: u64,
    /// For a reader, the minimum tail that its read must return.
    must_see: Sequence,
    pub waiting: Option<u64>,
    /// Whether the client has stopped because its stream was deleted.
    pub retired: bool,
    /// The stream's revision when the client started.
    stream_revision: u64,
    /// Set if the client has missed the deletion of its stream and keeps publishing.
    stale: Option<StaleView>,
}

/// A client's outdated view of a deleted stream.
#[derive(Debug, Clone)]
pub struct StaleView {
    pub stream_id: String,
    pub name: String,
    /// Whether the shard must reject the client's last message, because another stream already had the name.
    pub must_reject: bool,
}

/// A client's next action.
pub enum Next {
    Wait(u64),
    /// Like `Wait`, but first looks up the shard's current group.
    LookUp(u64),
}

impl Client {
    pub fn new(kind: Kind, shard: ShardId, group: GroupId) -> Self {
        Self {
            kind,
            shard,
            group,
            target: 1,
            current: None,
            sequence: 0,
            must_see: Sequence::FIRST,
            waiting: None,
            retired: false,
            stream_revision: 0,
            stale: None,
        }
    }

    /// Sets the stream revision that the client saw.
    pub fn with_revision(mut self, revision: u64) -> Self {
        self.stream_revision = revision;
        self
    }

    /// Makes the client keep publishing to its deleted stream.
    pub fn set_stale(&mut self, stale: StaleView) {
        self.current = None;
        self.stale = Some(stale);
    }

    pub fn stale(&self) -> Option<&StaleView> {
        self.stale.as_ref()
    }

    /// Stops the client. It ignores any further response.
    pub fn retire(&mut self) {
        self.retired = true;
        self.current = None;
    }

    pub fn is_idle(&self) -> bool {
        self.current.is_none() && self.waiting.is_none()
    }

    /// Returns the client's next request. If `begin` is false, only an unfinished request is retried.
    pub fn next_request(
        &mut self,
        tokens: &mut u64,
        rng: &mut Rng,
        invariants: &Invariants,
        now_us: u64,
        begin: bool,
    ) -> Option<Request> {
        if self.kind == Kind::Reader {
            self.must_see = invariants.durability.tail(self.shard);
            return begin.then_some(Request::Read(self.shard));
        }
        if self.stale.is_some() {
            *tokens += 1;
            return begin.then(|| self.publish(batch(*tokens, rng), None, now_us));
        }
        if self.current.is_none() {
            if !begin {
                return None;
            }
            *tokens += 1;
            self.sequence += 1;
            self.current = Some(PendingMessage {
                token: *tokens,
                batch: batch(*tokens, rng),
            });
        }
        let current = self.current.as_ref()?;
        let producer = match self.kind {
            Kind::Producer(producer_id) => Some(pb::ProducerStamp {
                producer_id,
                epoch: 1,
                sequence: self.sequence,
            }),
            Kind::Plain | Kind::Reader => None,
        };
        Some(self.publish(current.batch.clone(), producer, now_us))
    }

    fn publish(&self, batch: Bytes, producer: Option<pb::ProducerStamp>, time_us: u64) -> Request {
        Request::Propose(command(pb::group_command::Op::Publish(pb::Publish {
            shard_id: self.shard.get(),
            time_us,
            items: vec![pb::PublishItem {
                batch,
                producer,
                stream_revision: self.stream_revision,
                ..pb::PublishItem::default()
            }],
            ..pb::Publish::default()
        })))
    }

    /// Handles a response.
    pub fn on_reply(
        &mut self,
        reply: &Response,
        places: impl Fn(ReplicaId) -> Option<NodeNo>,
        nodes: usize,
        rng: &mut Rng,
        invariants: &mut Invariants,
    ) -> Result<Next, Violation> {
        self.waiting = None;
        let pause = rng.range(1, 40) * MS;
        if self.retired {
            return Ok(Next::Wait(pause));
        }
        if let Some(late) = &self.stale {
            if late.must_reject && is_stored(reply) {
                let what = format!("{} of the removed {} ({})", self.shard, late.name, late.stream_id);
                return Err(violation("a stream is closed before its name is reused", what));
            }
            return Ok(Next::LookUp(pause * 3));
        }
        match reply {
            Response::Tail(seen) => {
                invariants.durability.read(self.shard, self.must_see, *seen)?;
                return Ok(Next::Wait(pause * 3));
            }
            Response::Early => {
                self.acked(None, None, invariants);
                return Ok(Next::Wait(pause));
            }
            Response::Applied(index, term, applied) => {
                return Ok(if self.applied((*index, *term), applied, invariants)? {
                    Next::Wait(pause)
                } else {
                    Next::LookUp(pause)
                });
            }
            Response::Done => {}
            Response::Failed(class, leader, why) => {
                match (class, self.kind) {
                    (RetryClass::CannotWork, _) => {
                        return Err(violation(
                            "no valid request is rejected",
                            format!("{:?}: {why}", self.current),
                        ));
                    }
                    (RetryClass::MayHaveHappened, Kind::Plain) => self.current = None,
                    (RetryClass::DidNotHappen, Kind::Plain) if rng.one_in(3) => {
                        if let Some(current) = self.current.take() {
                            invariants.durability.did_not_happen(current.token);
                        }
                    }
                    _ => {}
                }
                self.target = match leader.and_then(&places) {
                    Some(node) if !rng.one_in(4) => node,
                    _ => rng.range(1, nodes as u64 + 1) as NodeNo,
                };
                if rng.one_in(3) {
                    return Ok(Next::LookUp(pause));
                }
                return Ok(Next::Wait(pause));
            }
            Response::Lost => {
                if self.kind == Kind::Plain {
                    self.current = None;
                }
                self.target = rng.range(1, nodes as u64 + 1) as NodeNo;
            }
        }
        Ok(Next::Wait(pause))
    }

    fn acked(&mut self, sequence: Option<Sequence>, entry: Option<(u64, Leader)>, invariants: &mut Invariants) {
        if let Some(current) = self.current.take() {
            let ack = Ack {
                group: self.group,
                shard: self.shard,
                sequence,
                entry,
            };
            invariants.durability.acked(current.token, ack);
        }
    }

    /// Handles an applied publish. Returns `false` if the client must look up the shard again.
    fn applied(
        &mut self,
        entry: (u64, Leader),
        applied: &Applied,
        invariants: &mut Invariants,
    ) -> Result<bool, Violation> {
        match applied {
            Applied::Command(GroupOutcome::Published(items)) => match &items[..] {
                [ItemOutcome::Stored(stored)] => {
                    invariants.seal_before_adopt.acked(self.shard, self.group, entry.0)?;
                    self.acked(Some(stored.first), Some(entry), invariants);
                    Ok(true)
                }
                // The stream has been deleted, and the client will be notified.
                [ItemOutcome::Rejected(PublishRejection::StreamChanged { .. })] => Ok(false),
                other => Err(violation(
                    "no valid request is rejected",
                    format!("{:?}: {other:?}", self.current),
                )),
            },
            // The shard is sealed, or it is not in this group or not yet.
            Applied::Command(GroupOutcome::Moved { .. } | GroupOutcome::NoShard) => Ok(false),
            other => Err(violation("a response matches its request", format!("{other:?}"))),
        }
    }
}

fn is_stored(reply: &Response) -> bool {
    match reply {
        Response::Applied(_, _, Applied::Command(GroupOutcome::Published(items))) => {
            items.iter().any(|item| matches!(item, ItemOutcome::Stored(_)))
        }
        _ => false,
    }
}

/// Returns whether every client is idle.
pub fn all_idle(clients: &[Client]) -> bool {
    clients.iter().all(Client::is_idle)
}
