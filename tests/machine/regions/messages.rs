//! What clusters send each other, and what they do with it: the part of `src/gateway/` that lies between the machines.

use std::collections::VecDeque;
use std::sync::Arc;

use mainstem::control::takeover::{self, HandOver};
use mainstem::machine::shard::PurgesSent;
use mainstem::machine::{Epochs, FEATURE_LEVEL, MetaOutcome, MirrorOutcome, MirrorRefusal};
use mainstem::model::{Sequence, StreamId};
use mainstem::wire::internal::v1::{self as pb, CopyRole, meta_command::Op};

use super::cluster::{CLUSTERS, SHARDS, number_of, slot_of};
use super::invariants::Ledger;
use super::schedule::Rng;
use super::world::World;

/// What is on its way to another cluster, or to one of the sender's own logs.
#[derive(Debug, Clone)]
pub enum Message {
    /// For a shard's log: the settings of this record.
    Update {
        stream: Arc<pb::StreamRecord>,
        index: usize,
    },
    /// For the catalog: shards have applied their settings.
    Updated,
    /// A mirror, whose record this is, asks for what comes after its tail.
    Follow {
        stream: Arc<pb::StreamRecord>,
        index: usize,
        tail: Sequence,
        epochs: Epochs,
    },
    /// The answer to that.
    Part {
        stream: Arc<pb::StreamRecord>,
        index: usize,
        part: Box<pb::Mirror>,
    },
    Compare {
        theirs: Box<pb::CopyState>,
        asks: bool,
    },
    HandOver(Request),
    Sealed {
        call: u64,
        ends: [pb::ShardEnd; SHARDS],
    },
    /// For the catalog: the ends were found equal.
    Grant {
        to: usize,
        request: Request,
    },
    Granted(pb::WriterEpoch),
    Refused {
        call: u64,
        mark: u64,
    },
    /// For the catalog: the copy with this record was compared with the one that it is to follow.
    Rejoin {
        stream: Arc<pb::StreamRecord>,
        has_more: bool,
    },
}

/// Asks for a hand-over.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    call: u64,
    pub mark: u64,
    pub epoch: Option<pb::WriterEpoch>,
    /// Only a mirror that has heard that the stream is sealed can be granted it.
    ends: Option<[pb::ShardEnd; SHARDS]>,
}

/// From where, to where, and what.
type Sent = (usize, usize, Message);

#[derive(Default)]
pub struct Links {
    /// Arrive before the next step, in order.
    prompt: VecDeque<Sent>,
    /// Arrive at any time, in any order.
    late: Vec<Sent>,
    /// By sender and receiver.
    cut: [[bool; CLUSTERS.len()]; CLUSTERS.len()],
    /// Nothing is lost, held up or doubled any more.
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

    /// Lets one of the late messages arrive.
    pub fn release(&mut self, rng: &mut Rng) {
        if self.has_late() {
            self.prompt.push_back(self.late.swap_remove(rng.below(self.late.len())));
        }
    }

    fn joins(&self, one: usize, other: usize) -> bool {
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
        match rng.percent(schedule.late) {
            true => links.late.push((from, to, message)),
            false => links.prompt.push_back((from, to, message)),
        }
    }

    /// Delivers the prompt messages, and the prompt answers to them.
    pub fn deliver(&mut self) {
        while let Some((from, at, message)) = self.links.prompt.pop_front() {
            match message {
                Message::Update { stream, index } => {
                    self.update(at, &stream, index);
                    self.send(at, at, Message::Updated);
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
                Message::Part { stream, index, part } => self.store(at, &stream, index, *part),
                Message::Compare { theirs, asks } => {
                    self.hear(at, from, &theirs);
                    if asks {
                        self.tell(at, from, false);
                    }
                }
                Message::HandOver(request) => self.asked(at, from, request),
                Message::Sealed { call, ends } if call == self.clusters[at].call => self.catch_up(at, &ends),
                Message::Refused { call, mark } if call == self.clusters[at].call => {
                    let own = self.clusters[at].copy();
                    if own.hand_over == mark {
                        self.trace(at, format_args!("is refused by {}", CLUSTERS[from]));
                        self.change(at, takeover::stop_asking(&own, "no".into()));
                    }
                }
                Message::Sealed { .. } | Message::Refused { .. } => {}
                Message::Grant { to, request } => self.grant(at, to, request),
                Message::Granted(epoch) => {
                    if let Some(copy) = self.accept(&self.clusters[at].copy(), epoch) {
                        self.change(at, copy);
                        self.saw("handed over");
                    }
                }
                Message::Rejoin { stream, has_more } => self.commit_rejoin(at, &stream, has_more),
            }
        }
    }

    /// A mirrored shard asks for more, once it has the stream's settings.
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

    /// What a copy with this tail and these epochs gets next. `None`: it has something that is not here, or everything.
    fn read(&mut self, at: usize, index: usize, tail: Sequence, epochs: &Epochs) -> Option<Box<pb::Mirror>> {
        let copy = &self.clusters[at].shard(index).copy;
        let (floor, end) = (copy.machine.floor(), copy.machine.tail());
        if epochs.common(tail, copy.machine.epochs(), end) != Some(tail) || (tail == end && floor == Sequence::FIRST) {
            return None;
        }
        let batches = match self.links.is_mended {
            true => usize::MAX,
            false => self.rng.pick(&[1, 2, 4, usize::MAX]),
        };
        let mut part = copy.part(tail, batches);
        // The floor is told with the last batch, unless nothing that the mirror has is left.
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

    /// Proposes a part that was asked for with this record. While the origin is the same, the newest settings count.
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
                MirrorOutcome::Refused(MirrorRefusal::OtherHistory { .. }) => return self.saw("other history"),
                MirrorOutcome::Refused(_) => return,
            }
        }
    }

    /// Takes what it has in common with the origin from the stream that was set aside.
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

    /// Tells another cluster what this one's copy is.
    pub fn tell(&mut self, at: usize, to: usize, asks: bool) {
        let stream = &self.clusters[at].stream;
        let theirs = Box::new(takeover::copy_state(&stream.stream_id, stream.copy.as_ref()));
        self.send(at, to, Message::Compare { theirs, asks });
    }

    fn hear(&mut self, at: usize, from: usize, theirs: &pb::CopyState) {
        let own = self.clusters[at].copy();
        let may_follow = |writer: &str| self.links.joins(at, number_of(writer));
        if let Some(copy) = takeover::hear(&own, CLUSTERS[from], theirs, may_follow) {
            let (role, epoch) = (theirs.role(), takeover::epoch_of(theirs.epoch).number);
            let (from, named) = (CLUSTERS[from], &theirs.cluster);
            self.trace(
                at,
                format_args!("hears that {from} is {role:?} ({named:?}, epoch {epoch})"),
            );
            if copy.role() == CopyRole::Fenced {
                self.saw("fenced");
            }
            self.change(at, copy);
        }
    }

    /// A mirror that is being promoted asks its origin for the stream.
    pub fn ask_for(&mut self, at: usize, is_sealed: bool) {
        let cluster = &mut self.clusters[at];
        let own = cluster.copy();
        if own.role() == CopyRole::Mirror && own.hand_over != 0 {
            cluster.call += 1;
            let request = Request {
                call: cluster.call,
                mark: own.hand_over,
                epoch: own.epoch,
                ends: is_sealed.then(|| cluster.ends()),
            };
            self.send(at, number_of(&own.cluster), Message::HandOver(request));
        }
    }

    /// The origin is sealed at these ends.
    fn catch_up(&mut self, at: usize, ends: &[pb::ShardEnd; SHARDS]) {
        let own = self.clusters[at].ends();
        for index in (0..SHARDS).filter(|index| own[*index] != ends[*index]) {
            self.follow(at, index);
        }
        if own.iter().zip(ends).all(|(own, end)| own.tail >= end.tail) {
            self.ask_for(at, true);
        }
    }

    fn asked(&mut self, at: usize, from: usize, request: Request) {
        let Request {
            call,
            mark,
            epoch,
            ends,
        } = request;
        let cluster = &self.clusters[at];
        match takeover::asked(&cluster.copy(), CLUSTERS[from], mark, epoch) {
            HandOver::NotYet => {}
            HandOver::Seal(copy) => {
                self.change(at, *copy);
                // It answers when its shards have had a moment to stop.
                self.deliver();
                self.asked(at, from, request);
            }
            HandOver::Sealed if !cluster.is_settled() => self.reconcile(at),
            HandOver::Sealed => match (ends, cluster.ends()) {
                (None, ends) => self.send(at, from, Message::Sealed { call, ends }),
                (Some(theirs), ends) if theirs == ends => self.send(at, at, Message::Grant { to: from, request }),
                (Some(_), _) => {}
            },
            HandOver::Granted(epoch) => self.send(at, from, Message::Granted(epoch)),
            HandOver::Refused(_) => self.send(at, from, Message::Refused { call, mark }),
        }
    }

    fn grant(&mut self, at: usize, to: usize, request: Request) {
        if let Some(sealed) = self.still_sealed(self.clusters[at].copy(), CLUSTERS[to], request) {
            let (copy, epoch) = takeover::grant(&sealed);
            self.change(at, copy);
            self.ledger.grant(epoch.mark);
            self.saw("granted");
            self.send(at, to, Message::Granted(epoch));
        }
    }

    /// An operator lets a copy follow the cluster that has taken the stream over.
    pub fn rejoin(&mut self, at: usize) {
        let (cluster, own) = (&self.clusters[at], self.clusters[at].copy());
        if takeover::rejoin(&own).is_err() || !cluster.is_settled() || !self.links.joins(at, number_of(&own.cluster)) {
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
        let next = takeover::rejoin(compared.copy.as_ref().unwrap()).unwrap();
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
            self.trace(at, format_args!("sets its copy aside"));
            self.saw("set aside");
            for index in 0..SHARDS {
                let stream = aside.clone();
                self.send(at, at, Message::Update { stream, index });
            }
        }
    }
}
