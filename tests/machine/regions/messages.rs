//! The messages between clusters and their handlers. This models the feeds, which connect the shards.

use std::collections::VecDeque;
use std::sync::Arc;

use mainstem::control::failover;
use mainstem::control::failover::{Announcement, Change, Event, Outcome};
use mainstem::machine::shard::PurgesSent;
use mainstem::machine::{Epochs, FEATURE_LEVEL, MetaOutcome, MirrorOutcome, MirrorRejection};
use mainstem::model::{Sequence, StreamId};
use mainstem_core::wire::internal::v1::{self as pb, CopyRole, meta_command::Op};

use super::cluster::{CLUSTERS, SHARDS, number_of, slot_of};
use super::driver::Ticket;
use super::invariants::Ledger;
use super::schedule::Rng;
use super::world::World;

/// A message in flight to another cluster, or to one of the sender's own Raft logs.
#[derive(Debug, Clone)]
pub enum Message {
    /// Proposes the settings of `stream` to a shard.
    Update {
        stream: Arc<pb::StreamRecord>,
        index: usize,
    },
    /// Reports to the catalog that shards have applied their settings.
    Updated,
    /// A mirror requests the messages after its tail. `stream` is the mirror's record.
    Follow {
        stream: Arc<pb::StreamRecord>,
        index: usize,
        tail: Sequence,
        epochs: Epochs,
    },
    /// The response to `Follow`.
    Part {
        stream: Arc<pb::StreamRecord>,
        index: usize,
        part: Box<pb::Mirror>,
    },
    Compare {
        theirs: Box<Announcement>,
        asks: bool,
    },
    /// A request for a planned failover.
    HandOver {
        ticket: Ticket,
        request: Box<pb::HandOverRequest>,
    },
    /// The response to `HandOver`.
    Response {
        ticket: Ticket,
        outcome: Outcome,
    },
    /// Starts an operation of the failover state machine.
    Perform(Ticket),
    /// Proposes a change of the failover state to the catalog.
    Commit {
        ticket: Ticket,
        change: Change,
    },
    /// Proposes a rejoin to the catalog, after the copy `stream` was compared with its new origin.
    Rejoin {
        stream: Arc<pb::StreamRecord>,
        has_more: bool,
    },
}

/// The sender, the receiver, and the message.
type Sent = (usize, usize, Message);

#[derive(Default)]
pub struct Links {
    /// Messages that arrive in order before the next step.
    prompt: VecDeque<Sent>,
    /// Messages that arrive at any time and in any order.
    late: Vec<Sent>,
    /// Whether each link is cut, by sender and receiver.
    cut: [[bool; CLUSTERS.len()]; CLUSTERS.len()],
    /// Whether messages are no longer lost, delayed or duplicated.
    is_mended: bool,
}

impl Links {
    pub fn cut_or_mend(&mut self, from: usize, to: usize) {
        self.cut[from][to] ^= true;
    }

    pub fn mend(&mut self) {
        (self.cut, self.is_mended) = (Default::default(), true);
    }

    pub fn has_late(&self) -> bool {
        !self.late.is_empty()
    }

    /// Delivers one of the delayed messages.
    pub fn release(&mut self, rng: &mut Rng) {
        if self.has_late() {
            self.prompt.push_back(self.late.swap_remove(rng.below(self.late.len())));
        }
    }

    pub fn is_mended(&self) -> bool {
        self.is_mended
    }

    /// Sends a message within a cluster, without faults.
    pub fn send_promptly(&mut self, at: usize, message: Message) {
        self.prompt.push_back((at, at, message));
    }

    pub fn joins(&self, one: usize, other: usize) -> bool {
        one != other && !self.cut[one][other] && !self.cut[other][one]
    }
}

impl World {
    pub fn send(&mut self, from: usize, to: usize, message: Message) {
        let Self {
            links, rng, schedule, ..
        } = self;
        if links.is_mended {
            return links.prompt.push_back((from, to, message));
        }
        if links.cut[from][to] || rng.percent(schedule.lost) {
            return;
        }
        if rng.percent(schedule.doubled) {
            links.late.push((from, to, message.clone()));
        }
        if rng.percent(schedule.late) {
            links.late.push((from, to, message))
        } else {
            links.prompt.push_back((from, to, message))
        }
    }

    /// Delivers the prompt messages and their prompt responses.
    pub fn deliver(&mut self) {
        while let Some((from, at, message)) = self.links.prompt.pop_front() {
            match message {
                Message::Update { stream, index } => {
                    self.update(at, &stream, index);
                    self.send(at, at, Message::Updated);
                    self.wake(at);
                }
                Message::Updated => self.report(at),
                Message::Follow {
                    stream,
                    index,
                    tail,
                    epochs,
                } => {
                    if let Some(part) = self.read(at, index, tail, &epochs) {
                        self.send(at, from, Message::Part { stream, index, part });
                    }
                }
                Message::Part { stream, index, part } => {
                    self.store(at, &stream, index, *part);
                    self.wake(at);
                }
                Message::Compare { theirs, asks } => {
                    self.dispatch(at, Event::Announced(theirs), None);
                    if asks {
                        self.send_state(at, from, false);
                    }
                }
                Message::HandOver { ticket, request } => self.receive_request(at, (from, ticket), request),
                Message::Response { ticket, outcome } => self.complete(at, ticket, outcome),
                Message::Perform(ticket) => self.perform(at, ticket),
                Message::Commit { ticket, change } => self.commit(at, ticket, &change),
                Message::Rejoin { stream, has_more } => self.commit_rejoin(at, &stream, has_more),
            }
        }
    }

    /// Applies the stream's settings to a mirror shard, which then requests more data.
    pub fn follow(&mut self, at: usize, index: usize) {
        let stream = self.clusters[at].stream.clone();
        let Some(copy) = stream.copy.as_ref().filter(|copy| copy.role() == CopyRole::Mirror) else {
            return;
        };
        let to = number_of(&copy.cluster);
        self.update(at, &stream, index);
        if !copy.aside_id.is_empty() && self.links.joins(at, to) && self.rng.percent(50) {
            self.take_from_aside(at, to, index);
        }
        let machine = &self.clusters[at].shard(index).copy.machine;
        let (tail, epochs) = (machine.tail(), machine.epochs().clone());
        self.send(
            at,
            to,
            Message::Follow {
                stream,
                index,
                tail,
                epochs,
            },
        );
    }

    /// Returns the next transfer for a copy with this tail and these epochs. Returns `None` if that copy has diverged
    /// or is up to date.
    fn read(&mut self, at: usize, index: usize, tail: Sequence, epochs: &Epochs) -> Option<Box<pb::Mirror>> {
        let copy = &self.clusters[at].shard(index).copy;
        let (floor, end) = (copy.machine.floor(), copy.machine.tail());
        if epochs.common(tail, copy.machine.epochs(), end) != Some(tail) || (tail == end && floor == Sequence::FIRST) {
            return None;
        }
        let batches = if self.links.is_mended {
            usize::MAX
        } else {
            self.rng.pick(&[1, 2, 4, usize::MAX])
        };
        let mut part = copy.part(tail, batches);
        // The floor is sent with the last batch, unless all of the mirror's messages are below it.
        let is_last = part
            .batches
            .last()
            .is_none_or(|last| last.base + u64::from(last.record_count) == end.get());
        if !is_last && floor <= tail {
            part.floor = Sequence::FIRST.get();
        }
        copy.add_ids(&mut part, &mut PurgesSent::default());
        Some(Box::new(part))
    }

    /// Proposes a transfer that was requested with the record `asked`. If the origin is unchanged, the newest revision
    /// is used.
    fn store(&mut self, at: usize, asked: &pb::StreamRecord, index: usize, mut part: pb::Mirror) {
        let (now, slot) = (&self.clusters[at].stream, slot_of(&asked.shards[index]));
        let is_same =
            now.copy.as_ref().zip(asked.copy.as_ref()).is_some_and(|(now, then)| {
                (now.role, &now.cluster, now.epoch) == (then.role, &then.cluster, then.epoch)
            });
        let shard = &self.clusters[at].shards[slot];
        let is_renewed = is_same && shard.copy.machine.revision().get() == now.revision;
        part.revision = if is_renewed { now.revision } else { asked.revision };
        self.plant_epochs(&shard.copy.machine, &mut part);
        loop {
            let copy = &mut self.clusters[at].shards[slot].copy;
            let outcome = copy.apply(|m, v, s| m.apply_mirror(v, s, FEATURE_LEVEL, &part).unwrap());
            self.check_shard(at, slot, matches!(outcome, MirrorOutcome::Stored { .. }));
            match outcome {
                MirrorOutcome::Stored { more: true, .. } => {}
                MirrorOutcome::Stored { .. } => return self.saw("mirrored"),
                MirrorOutcome::Rejected(MirrorRejection::OtherHistory { .. }) => return self.saw("other history"),
                MirrorOutcome::Rejected(_) => return,
            }
        }
    }

    /// Copies the prefix that the quarantined stream shares with the origin.
    fn take_from_aside(&mut self, at: usize, origin: usize, index: usize) {
        let cluster = &self.clusters[at];
        let aside = &cluster.shards[slot_of(&cluster.aside().unwrap().shards[index])];
        let common = Ledger::common(aside, self.clusters[origin].shard(index));
        let mut part = aside.copy.part(cluster.shard(index).copy.machine.tail(), usize::MAX);
        part.batches.retain(|batch| batch.base < common.get());
        part.epochs = aside.copy.machine.epochs().below(common).stored().to_vec();
        if !part.batches.is_empty() {
            self.store(at, &cluster.stream.clone(), index, part);
            self.saw("taken from aside");
        }
    }

    /// Sends this cluster's copy state to another cluster.
    pub fn send_state(&mut self, at: usize, to: usize, asks: bool) {
        let theirs = self.announcement(at);
        self.send(at, to, Message::Compare { theirs, asks });
    }

    pub fn announcement(&self, at: usize) -> Box<Announcement> {
        let stream = &self.clusters[at].stream;
        Box::new(Announcement {
            cluster: CLUSTERS[at].to_owned(),
            state: failover::copy_state(&stream.stream_id, stream.copy.as_ref()),
        })
    }

    /// An operator makes a copy mirror the cluster that has taken over the stream.
    pub fn rejoin(&mut self, at: usize) {
        let (cluster, own) = (&self.clusters[at], self.clusters[at].copy());
        if failover::rejoin(&own).is_err() || !cluster.is_settled() || !self.links.joins(at, number_of(&own.cluster)) {
            return;
        }
        let origin = &self.clusters[number_of(&own.cluster)];
        let has_more = (0..SHARDS).any(|index| {
            let shard = cluster.shard(index);
            Ledger::common(shard, origin.shard(index)) < shard.copy.machine.tail()
        });
        if has_more || own.role() == CopyRole::Fenced {
            let stream = cluster.stream.clone();
            self.send(at, at, Message::Rejoin { stream, has_more });
        }
    }

    fn commit_rejoin(&mut self, at: usize, compared: &pb::StreamRecord, has_more: bool) {
        let next = failover::rejoin(compared.copy.as_ref().unwrap()).unwrap();
        let cluster = &mut self.clusters[at];
        if !has_more {
            if cluster.stream.copy == compared.copy {
                self.change(at, next);
                self.saw("rejoined");
            }
            return;
        }
        let number = cluster.shards.len() / SHARDS;
        let is_current = cluster.stream.revision == compared.revision;
        let outcome = cluster.propose(Op::SetAside(pb::SetAside {
            stream_id: compared.stream_id.clone(),
            base_revision: compared.revision,
            aside_id: StreamId::new(1_000 + number as u128).to_string(),
            aside_name: format!("orders-aside-{number}"),
            copy: Some(next),
            ..pb::SetAside::default()
        }));
        assert_eq!(
            matches!(outcome, MetaOutcome::StreamCreated(_)),
            is_current,
            "{outcome:?}"
        );
        if is_current {
            cluster.activate();
            let aside = cluster.aside().unwrap().clone();
            self.trace(at, format_args!("quarantines its copy"));
            self.saw("set aside");
            for index in 0..SHARDS {
                let stream = aside.clone();
                self.send(at, at, Message::Update { stream, index });
            }
        }
    }
}
