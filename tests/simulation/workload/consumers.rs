//! One consumer per shard, with clients that connect and disconnect, acknowledge most messages, and retry unanswered
//! requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mainstem::base::RetryClass;
use mainstem::machine::{ConsumerStatus, GroupOutcome};
use mainstem::model::ShardId;
use mainstem::raft::Applied;
use mainstem_core::wire::internal as pb;
use mainstem_core::wire::v1::ConsumerSpec;
use pb::SettledKind;
use pb::group_command::Op;

use super::clients::command;
use crate::env::net::{MS, NodeNo};
use crate::invariants::{Verdict, violation};
use crate::requests::{Request, Response};
use crate::world::{Event, Planted, Requester, World, shard_of};

const CONSUMER: u64 = 1;
const CLIENTS: usize = 2;
const ACK_WAIT_US: u64 = 400_000;

/// A client's acks and claim. Retried until it gets a response.
#[derive(Debug, Clone)]
struct ConsumeRequest {
    acks: Vec<u64>,
    /// A session that has ended.
    ended: Option<u64>,
    claim: pb::Claim,
}

#[derive(Debug)]
struct ConsumerClient {
    shard: ShardId,
    session: u64,
    number: u64,
    unacked: BTreeSet<u64>,
    request: Option<ConsumeRequest>,
    requested_at: u64,
    waiting: bool,
}

#[derive(Debug, Default)]
pub struct Consumers {
    clients: Vec<ConsumerClient>,
    created: BTreeSet<ShardId>,
    sessions: u64,
    /// For a planted bug: the next sequence as each node remembers it from its last time as leader, by node, boot and
    /// shard.
    remembered_next: BTreeMap<(NodeNo, u64, ShardId), u64>,
}

fn settled(kind: SettledKind, session: u64, messages: &[u64]) -> pb::Settled {
    pb::Settled {
        kind: kind.into(),
        session,
        ranges: messages.iter().flat_map(|sequence| [*sequence, 1]).collect(),
        ..pb::Settled::default()
    }
}

impl World {
    fn new_session(&mut self) -> u64 {
        self.consumers.sessions += 1;
        self.consumers.sessions
    }

    /// Advances each client and schedules the next step.
    pub fn step_consumers(&mut self) -> Verdict {
        let next = self.now + self.rng.range(5, 60) * MS;
        self.at(next, Event::Consume);
        if self.consumers.clients.is_empty() {
            for (group, _) in self.scenario.groups.clone() {
                for _ in 0..CLIENTS {
                    let claimer = ConsumerClient {
                        shard: shard_of(group),
                        session: self.new_session(),
                        number: 0,
                        unacked: BTreeSet::new(),
                        request: None,
                        requested_at: 0,
                        waiting: false,
                    };
                    self.consumers.clients.push(claimer);
                }
            }
        }
        for at in 0..self.consumers.clients.len() {
            self.take_messages(at)?;
        }
        for shard in self.consumers.created.clone() {
            for no in 1..=self.nodes.len() {
                if let Some((status, _)) = self.consumer_status(no, shard) {
                    self.invariants.consumed.check_ack_floor(shard, status.ack_floor)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the consumer's status on a node, and the shard's tail.
    fn consumer_status(&self, no: NodeNo, shard: ShardId) -> Option<(Arc<ConsumerStatus>, u64)> {
        let shared = self.nodes[no - 1].run.as_ref()?.groups.directory().get(shard)?;
        Some((shared.consumer(CONSUMER)?, shared.positions().tail.get()))
    }

    fn take_messages(&mut self, at: usize) -> Verdict {
        let shard = self.consumers.clients[at].shard;
        let owner = self.catalog.owners.get(&shard).copied();
        let leader = owner.and_then(|owner| Some((owner, self.leader(owner)?)));
        let (false, Some((owner, leader))) = (self.consumers.clients[at].waiting, leader) else {
            return Ok(());
        };
        let op = if self.consumers.created.contains(&shard) {
            if self.consumers.clients[at].request.is_none() {
                if self.quiet && self.is_consumed(shard) {
                    return Ok(());
                }
                self.begin_request(at);
                self.deliver_before_commit(at, leader)?;
            }
            match self.ack_that_moves_next(at, leader) {
                Some(moved) => Op::SetConsumer(moved),
                None => Op::Consume(self.consume_of(at)),
            }
        } else {
            Op::SetConsumer(pb::SetConsumer {
                shard_id: shard.get(),
                consumer: Some(pb::ConsumerRecord {
                    id: CONSUMER,
                    revision: 1,
                    spec: Some(ConsumerSpec {
                        name: "c".into(),
                        ack_wait_us: Some(ACK_WAIT_US),
                        ..ConsumerSpec::default()
                    }),
                    ..pb::ConsumerRecord::default()
                }),
                next: 1,
                ..pb::SetConsumer::default()
            })
        };
        // Set this first, because the response may arrive immediately.
        let claimer = &mut self.consumers.clients[at];
        (claimer.waiting, claimer.requested_at) = (true, self.now);
        let ask = Request::Propose(command(op));
        if self.request(leader, owner, ask, Requester::Consumer(at))?.is_none() {
            self.consumers.clients[at].waiting = false;
        }
        Ok(())
    }

    fn begin_request(&mut self, at: usize) {
        let mut ended = None;
        if !self.quiet && self.rng.one_in(20) {
            // Replace the client. The old one either vanishes or closes its session.
            let session = self.new_session();
            let claimer = &mut self.consumers.clients[at];
            let former = std::mem::replace(&mut claimer.session, session);
            claimer.number = 0;
            claimer.unacked.clear();
            ended = self.rng.one_in(2).then_some(former);
        }
        let (quiet, rng) = (self.quiet, &mut self.rng);
        let claimer = &mut self.consumers.clients[at];
        let acks: Vec<u64> = claimer
            .unacked
            .iter()
            .copied()
            .filter(|_| quiet || !rng.one_in(4))
            .collect();
        for sequence in &acks {
            claimer.unacked.remove(sequence);
            self.invariants.consumed.ack_sent(claimer.shard, *sequence);
        }
        claimer.number += 1;
        let max = if quiet { 100 } else { rng.range(0, 20) };
        let claim = pb::Claim {
            session: claimer.session,
            number: claimer.number,
            max,
            ..pb::Claim::default()
        };
        claimer.request = Some(ConsumeRequest { acks, ended, claim });
    }

    fn consume_of(&self, at: usize) -> pb::Consume {
        let claimer = &self.consumers.clients[at];
        let mut consume = pb::Consume {
            shard_id: claimer.shard.get(),
            consumer: CONSUMER,
            time_us: 1_750_000_000_000_000 + self.now / 1_000,
            ..pb::Consume::default()
        };
        if let Some(request) = &claimer.request {
            consume.settled.push(settled(SettledKind::Done, 0, &request.acks));
            let ended = request.ended.map(|session| settled(SettledKind::Ended, session, &[]));
            consume.settled.extend(ended);
            consume.claims.extend((request.claim.max > 0).then_some(request.claim));
        }
        consume
    }

    /// Handles the response to a client's request.
    pub fn on_consumer_response(&mut self, at: usize, reply: &Response) -> Verdict {
        let claimer = &mut self.consumers.clients[at];
        claimer.waiting = false;
        let outcome = match reply {
            Response::Applied(_, _, Applied::Command(outcome)) => outcome,
            Response::Failed(RetryClass::CannotWork, _, why) => {
                return Err(violation("no valid request is rejected", why.clone()));
            }
            _ if self.scenario.planted == Some(Planted::AckMovesNext) => {
                // The messages were delivered, but the delivery was not recorded.
                claimer.request = None;
                return Ok(());
            }
            _ => return Ok(()),
        };
        match outcome {
            GroupOutcome::ConsumerSet(_) => {
                self.consumers.created.insert(claimer.shard);
                claimer.request = None;
            }
            GroupOutcome::Consumed(consumed) => {
                let acks = claimer.request.take().map(|request| request.acks).unwrap_or_default();
                for sequence in acks {
                    self.invariants.consumed.confirmed(claimer.shard, sequence, self.now);
                }
                let sends_first = matches!(
                    self.scenario.planted,
                    Some(Planted::StaleConsumerState | Planted::AckMovesNext)
                );
                for claimed in consumed.claims.iter().flatten().filter(|_| !sends_first) {
                    for sequence in claimed.first.get()..claimed.first.get() + claimed.count {
                        let consumed = &self.invariants.consumed;
                        consumed.delivered(claimer.shard, sequence, claimer.requested_at)?;
                        claimer.unacked.insert(sequence);
                    }
                }
            }
            // The shard has moved. The next request goes to its new group.
            GroupOutcome::Moved { .. } | GroupOutcome::NoShard => {}
            other => return Err(violation("a consumer is never lost", format!("{other:?}"))),
        }
        Ok(())
    }

    /// Returns whether every message of the shard has been acknowledged.
    fn is_consumed(&self, shard: ShardId) -> bool {
        let leader = self.catalog.owners.get(&shard).and_then(|owner| self.leader(*owner));
        let found = leader.and_then(|leader| self.consumer_status(leader, shard));
        found.is_some_and(|(status, tail)| status.pending == 0 && status.next == tail)
    }

    /// Returns whether all clients are idle and all messages have been acknowledged.
    pub fn all_consumed(&self) -> bool {
        let is_done =
            |claimer: &ConsumerClient| !claimer.waiting && claimer.request.is_none() && self.is_consumed(claimer.shard);
        self.consumers.clients.iter().all(is_done)
    }

    /// Planted bug: the leader delivers messages before recording the delivery, possibly from state cached in an
    /// earlier term.
    fn deliver_before_commit(&mut self, at: usize, leader: NodeNo) -> Verdict {
        let is_old = match self.scenario.planted {
            Some(Planted::StaleConsumerState) => true,
            Some(Planted::AckMovesNext) => false,
            Some(_) | None => return Ok(()),
        };
        let claimer = &mut self.consumers.clients[at];
        let (shard, max) = (
            claimer.shard,
            claimer.request.as_ref().map_or(0, |request| request.claim.max),
        );
        let Some((status, tail)) = self.consumer_status(leader, shard) else {
            return Ok(());
        };
        let key = (leader, self.nodes[leader - 1].boot, shard);
        let next = if is_old {
            *self.consumers.remembered_next.entry(key).or_insert(status.next)
        } else {
            status.next
        };
        let end = (next + max).min(tail).max(next);
        self.consumers.remembered_next.insert(key, end);
        for sequence in next..end {
            self.invariants.consumed.delivered(shard, sequence, self.now)?;
            self.consumers.clients[at].unacked.insert(sequence);
        }
        Ok(())
    }

    /// Planted bug: an ack for a message that is not recorded as delivered advances the consumer past it.
    fn ack_that_moves_next(&self, at: usize, leader: NodeNo) -> Option<pb::SetConsumer> {
        let claimer = &self.consumers.clients[at];
        if self.scenario.planted != Some(Planted::AckMovesNext) {
            return None;
        }
        let (status, _) = self.consumer_status(leader, claimer.shard)?;
        let last = claimer.request.as_ref()?.acks.last().copied()?;
        let mut consumer = status.consumer.clone();
        consumer.revision += 1;
        consumer.reset_revision = consumer.revision;
        (last >= status.next).then(|| pb::SetConsumer {
            shard_id: claimer.shard.get(),
            consumer: Some(consumer),
            next: last + 1,
            ..pb::SetConsumer::default()
        })
    }
}
