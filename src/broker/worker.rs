//! One task per shard with publishes: takes batches from its mailbox, combines all that are waiting into one log entry,
//! and returns the answers in order. While entries are in flight the mailbox fills, so entries grow with the load, and
//! a lone batch is proposed immediately. An entry is limited in bytes and in estimated work, and so are the entries in
//! flight: another stream of the same group waits for all of them.
//!
//! If another node leads the group, the entry is sent there as one call. When the leader changes, everything in flight
//! is answered first. Then all batches that certainly did not happen, or that a producer sequence makes safe to repeat,
//! are sent again, in order, to the new leader. So a producer's session sees a failover only as latency. "Not
//! processed" is reliable: if any attempt may have stored a batch, the failure of a later one never decides its answer.
//! The Rust client would send such batches again by itself. Clients in other languages, and programs that publish single
//! messages, rely on the server for it.
//!
//! A batch that is not in any log yet when its session or call ends is no longer proposed: a returning client learns
//! what was stored, and must be able to rely on it.
//!
//! A batch that is not answered in time ends as unknown. So do the batches that its producer sent behind it, until the
//! first one is sent again: this keeps the answers in order. See `worker/given_up.rs`.
//!
//! A shard that is sealed because it moves to another group answers "moved". Such a batch did not happen, and is sent
//! to the new group as soon as the catalog shows that it has the shard. Order and sequences stay correct, because the
//! seal is in the former group's log behind everything stored there, and the producers' sequences move along.

mod entry;
mod given_up;
mod linger;
mod overdue;
mod settle;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::given_up::GivenUp;
use self::linger::Linger;
use super::counts::BrokerMetrics;
use super::error::PublishError;
use super::hop::{EntryOutcome, call_failed, pause, relayed};
use super::ingest::{Closed, Item, ReplyTo, is_query};
use super::route::{DISK_LOOK, Route, Router};
use crate::base::RetryClass;
use crate::base::budget::BytePermit;
use crate::base::clock::Clock;
use crate::base::mailbox::Receiver;
use crate::machine::GroupOutcome;
use crate::model::{GroupId, NodeId, ShardId};
use crate::raft::transport::Peers;
use crate::raft::{Applied, Group, OnTheWay, Pending, ProposeError};
use crate::wire::internal as pb;

/// How long a batch waits for a leader that accepts it …
const ELECTION: Duration = Duration::from_secs(5);
/// … and without a quorum: an answer within two seconds is promised.
const NO_QUORUM: Duration = Duration::from_millis(1_700);
/// A batch sent to the leader's node without an answer in this time is unknown, or sent again.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call may take to be sent by this node …
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// … if the connection is broken: others wait behind it.
const LEAVE_TIMEOUT_APART: Duration = Duration::from_millis(200);
/// Pause between attempts: the first, doubling up to the last. A new leader ends the pause.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// How long to wait for a sealed shard to be adopted before its former group is asked once more.
const ADOPTION: Duration = Duration::from_secs(1);
/// How often entries in flight are checked for progress.
const LOOK: Duration = Duration::from_millis(200);

/// A batch that this task handles.
struct Waiting {
    item: pb::PublishItem,
    submitted: std::time::Instant,
    /// `None`: already answered.
    reply: Option<(ReplyTo, BytePermit)>,
    relayed: bool,
    /// See [`Item::until`].
    until: Option<std::time::Instant>,
    /// Not a batch: the query of a returning producer.
    is_query: bool,
    /// An earlier attempt may have stored it.
    uncertain: bool,
    /// A call with it was never answered: the other node may still have it, and store it later.
    astray: bool,
    /// The estimated work of applying it. Set when it joins an entry.
    work: u32,
}

impl Waiting {
    /// The stamp of a batch with a producer sequence that was sent to this node.
    fn stamp(&self) -> Option<&pb::ProducerStamp> {
        let stamp = self.item.producer.as_ref();
        stamp.filter(|_| !self.relayed && !self.is_query)
    }

    /// No caller waits for it any more, and it was never on its way into a log.
    fn is_abandoned(&self) -> bool {
        let reply = self.reply.as_ref();
        !self.uncertain && reply.is_some_and(|(reply, _)| reply.is_abandoned())
    }

    /// See [`pb::RelayPublish::within_us`].
    fn within_us(&self) -> u64 {
        let left = |until: std::time::Instant| until.saturating_duration_since(std::time::Instant::now());
        let micros = |until| u64::try_from(left(until).as_micros()).unwrap_or(u64::MAX);
        self.until.map_or(0, |until| micros(until).max(1))
    }

    fn producer(&self) -> Option<(u64, u64)> {
        self.item.producer.as_ref().map(|p| (p.producer_id, p.epoch))
    }
}

impl From<Item> for Waiting {
    fn from(item: Item) -> Self {
        Self {
            is_query: is_query(item.producer.as_ref()),
            item: pb::PublishItem {
                batch: item.batch,
                digest: item.digest,
                producer: item.producer,
                expect: item.expect,
                stream_revision: item.stream_revision.get(),
                closed: Vec::new(),
                source: item.source,
                divisible: item.wishes.divisible,
                atomic: item.wishes.atomic,
                increments: item.wishes.increments,
                instructions: item.wishes.instructions,
                waited: None,
                work: item.wishes.work,
            },
            submitted: item.reply.submitted,
            reply: Some((item.reply, item.permit)),
            relayed: item.relayed,
            until: item.until,
            uncertain: false,
            astray: false,
            work: 0,
        }
    }
}

enum Sent {
    Here(Pending),
    There(BoxFuture<'static, EntryOutcome>),
}

struct InFlight {
    group: GroupId,
    /// The node it was sent to; `None`: proposed here.
    to: Option<NodeId>,
    sent: Sent,
    /// It may be in the log. An entry that was not sent certainly is not.
    left: bool,
    since: Instant,
    waiting: Vec<Waiting>,
    /// Tells the shard's consumers that it is on the way.
    _coming: Option<OnTheWay>,
}

pub(super) struct Worker {
    shard: ShardId,
    /// The group that has the shard if the catalog does not know, as on a node that has just started.
    first_group: GroupId,
    router: Arc<Router>,
    clock: Clock,
    metrics: Arc<BrokerMetrics>,
    inbox: Receiver<Item>,
    in_flight: VecDeque<InFlight>,
    /// To be sent again, in order, when everything in flight is answered.
    failed: VecDeque<Waiting>,
    /// To be sent before the batches in the mailbox.
    again: VecDeque<Waiting>,
    /// Nothing is sent before this time.
    resume: Option<Instant>,
    /// Nothing is sent before this group has adopted the shard.
    target: Option<GroupId>,
    pause: Duration,
    /// How many consecutive checks found no progress.
    lost_looks: u32,
    given_up: GivenUp,
    linger: Linger,
    closed: Closed,
}

impl Worker {
    pub fn new(
        shard: ShardId,
        first_group: GroupId,
        router: Arc<Router>,
        clock: Clock,
        metrics: Arc<BrokerMetrics>,
        inbox: Receiver<Item>,
        closed: Closed,
    ) -> Self {
        Self {
            shard,
            first_group,
            router,
            clock,
            metrics,
            inbox,
            in_flight: VecDeque::new(),
            failed: VecDeque::new(),
            again: VecDeque::new(),
            resume: None,
            target: None,
            pause: PAUSE_MIN,
            lost_looks: 0,
            given_up: GivenUp::default(),
            linger: Linger::default(),
            closed,
        }
    }

    fn group(&self) -> GroupId {
        self.router.view.owner_of(self.shard).unwrap_or(self.first_group)
    }

    pub async fn run(mut self, token: CancellationToken) {
        let alone = self.router.peers.is_none();
        let mut look = tokio::time::interval(LOOK);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            if self.in_flight.is_empty() {
                while let Some(waiting) = self.failed.pop_back() {
                    self.again.push_front(waiting);
                }
            }
            let group = self.group();
            let waits_for_disk = self.router.waits_for_disk(group);
            let gathers = self
                .in_flight
                .back()
                .and_then(|_| self.linger.waits_until(Instant::now()));
            let full = waits_for_disk || gathers.is_some() || self.is_pipeline_full();
            let held = self.resume.is_some();
            if !full && !held && !self.again.is_empty() {
                self.send(None).await;
                if token.is_cancelled() {
                    break;
                }
                continue;
            }
            let settled = self.in_flight.is_empty();
            tokio::select! {
                biased;
                (waiting, group, answer) = answer(&mut self.in_flight) => self.finish(waiting, group, answer),
                item = self.inbox.recv(), if !full && !held => match item {
                    Some(item) => self.send(Some(item.into())).await,
                    None => break,
                },
                () = pause(&self.router, self.shard, group, self.target, self.resume), if held && settled => {
                    self.resume = None;
                    self.target = None;
                }
                _ = look.tick(), if !alone && !settled => self.look(),
                () = async { tokio::time::sleep(DISK_LOOK).await }, if waits_for_disk => {}
                () = async { tokio::time::sleep_until(gathers.unwrap_or_else(Instant::now)).await }, if gathers.is_some() => {}
                () = token.cancelled() => break,
            }
        }
        // Everything that was proposed is answered; batches that still wait were not processed.
        self.inbox.close();
        while let Ok(Some(item)) = self.inbox.try_recv() {
            self.conclude(item.into(), Err(PublishError::Stopping));
        }
        for waiting in std::mem::take(&mut self.again) {
            self.conclude(waiting, Err(PublishError::Stopping));
        }
        while !self.in_flight.is_empty() {
            let (waiting, group, answer) = answer(&mut self.in_flight).await;
            self.finish(waiting, group, answer);
        }
        for waiting in std::mem::take(&mut self.failed) {
            self.conclude(waiting, Err(PublishError::Stopping));
        }
    }

    /// The next waiting batch.
    fn next(&mut self) -> Option<Waiting> {
        let again = self.again.pop_front();
        again.or_else(|| self.inbox.try_recv().ok().flatten().map(Waiting::from))
    }

    /// Whether its producer must send another one again first.
    fn is_behind(&self, waiting: &Waiting) -> bool {
        waiting.stamp().is_some_and(|stamp| self.given_up.is_behind(stamp))
    }

    /// Takes a batch whose turn it is. One that ended as unknown before may be stored, however this attempt ends.
    fn taken(&mut self, mut waiting: Waiting) -> Waiting {
        let was_unknown = waiting.stamp().is_some_and(|stamp| self.given_up.take(stamp));
        waiting.uncertain |= was_unknown;
        waiting
    }

    fn no_leader(&self) -> PublishError {
        let group = self.group();
        ProposeError::NotLeader { group, leader: None }.into()
    }

    /// Sends one entry. `first` only while there is nothing to send again.
    async fn send(&mut self, first: Option<Waiting>) {
        let group = self.group();
        let waiting = self.gather(first);
        if waiting.is_empty() {
            return;
        }
        match self.router.route(group) {
            // A batch that is not proposed is certainly not stored; a quorum that returns finds it waiting.
            Route::Here(replica) if self.router.without_quorum(group).is_some() => {
                self.failed_to_leave(waiting, replica.id, self.no_leader());
            }
            Route::Here(replica) => self.propose(&replica, waiting).await,
            Route::There(node) => {
                let own = self.not_for_others(waiting);
                if let Some(peers) = self.router.peers.clone().filter(|_| !own.is_empty()) {
                    self.relay(&peers, node, group, own).await;
                }
            }
            Route::Nowhere => {
                let own = self.not_for_others(waiting);
                if !own.is_empty() {
                    self.failed_to_leave(own, group, self.no_leader());
                }
            }
        }
    }

    /// Answers the batches from other nodes: they may make only one hop.
    fn not_for_others(&mut self, waiting: Vec<Waiting>) -> Vec<Waiting> {
        let (relayed, own): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|w| w.relayed);
        let group = self.group();
        for waiting in relayed {
            let leader = self
                .router
                .groups
                .get(group)
                .and_then(|g| g.watch_leader().borrow().leader);
            self.conclude(waiting, Err(ProposeError::NotLeader { group, leader }.into()));
        }
        own
    }

    /// The batches as items of an entry; the first item also lists the producers that have closed.
    fn items_of(&self, waiting: &mut [Waiting]) -> Vec<pb::PublishItem> {
        let mut items: Vec<_> = waiting.iter_mut().map(|w| std::mem::take(&mut w.item)).collect();
        if let Some(first) = items.first_mut() {
            first.closed.extend(self.closed.take());
        }
        items
    }

    async fn propose(&mut self, replica: &Group, mut waiting: Vec<Waiting>) {
        let items = self.items_of(&mut waiting);
        self.metrics
            .entry(items.len(), items.iter().map(|i| i.batch.len()).sum());
        self.clock.settled().await;
        let here = self.router.groups.directory().get(self.shard);
        let remembered = here.as_ref().map_or(0, |shared| shared.positions().duplicate_window_us);
        let command = pb::GroupCommand {
            feature_level: self.router.view.feature_level(),
            op: Some(pb::group_command::Op::Publish(pb::Publish {
                shard_id: self.shard.get(),
                time_us: self.clock.now_us(),
                items,
                window_us: self.clock.window_of_us(remembered),
            })),
        };
        let bytes: Bytes = command.encode_to_vec().into();
        // A node without peers never sends a batch twice, so it does not keep the bytes.
        if self.router.peers.is_some()
            && let Some(pb::group_command::Op::Publish(publish)) = command.op
        {
            for (waiting, item) in waiting.iter_mut().zip(publish.items) {
                waiting.item = item;
            }
        }
        match replica.propose(bytes).await {
            Ok(pending) => self.in_flight.push_back(InFlight {
                group: replica.id,
                to: None,
                sent: Sent::Here(pending),
                left: true,
                since: Instant::now(),
                waiting,
                _coming: here.map(|shared| shared.coming.begin()),
            }),
            Err(e) => self.failed_to_leave(waiting, replica.id, e.into()),
        }
    }

    async fn relay(&mut self, peers: &Peers, node: NodeId, group: GroupId, mut waiting: Vec<Waiting>) {
        let items = self.items_of(&mut waiting);
        let call = pb::RelayPublish {
            group_id: group.get(),
            shard_id: self.shard.get(),
            items,
            feature_level: self.router.view.feature_level(),
            within_us: waiting.iter().map(Waiting::within_us).collect(),
        };
        let payload = call.encode_to_vec().into();
        for (waiting, item) in waiting.iter_mut().zip(call.items) {
            waiting.item = item;
        }
        let method = crate::raft::transport::PeerMethod::Publish;
        let leaving = peers.begin_call(node, method, payload, RELAY_TIMEOUT);
        let router = self.router.clone();
        let timeout = match router.is_apart(node) {
            true => LEAVE_TIMEOUT_APART,
            false => LEAVE_TIMEOUT,
        };
        match tokio::time::timeout(timeout, leaving).await {
            Ok(Ok(call)) => {
                let answer = async move { relayed(&router, node, group, call.answer().await) };
                self.in_flight.push_back(InFlight {
                    group,
                    to: Some(node),
                    sent: Sent::There(answer.boxed()),
                    left: true,
                    since: Instant::now(),
                    waiting,
                    _coming: None,
                });
            }
            Ok(Err(e)) => self.failed_to_leave(waiting, group, call_failed(&router, node, group, &e)),
            Err(_) => {
                let stopped = ProposeError::NotLeader { group, leader: None };
                self.failed_to_leave(waiting, group, stopped.into());
            }
        }
    }

    /// An entry that could not be sent takes its place in the order of answers.
    fn failed_to_leave(&mut self, waiting: Vec<Waiting>, group: GroupId, error: PublishError) {
        self.in_flight.push_back(InFlight {
            group,
            to: None,
            left: error.retry_class() == RetryClass::MayHaveHappened,
            sent: Sent::There(std::future::ready(EntryOutcome::All(error)).boxed()),
            since: Instant::now(),
            waiting,
            _coming: None,
        });
    }

    fn finish(&mut self, waiting: Vec<Waiting>, group: GroupId, answer: EntryOutcome) {
        match answer {
            EntryOutcome::Each(outcomes) => {
                let mut outcomes = outcomes.into_iter();
                for waiting in waiting {
                    let outcome = outcomes.next();
                    let outcome = outcome.unwrap_or_else(|| Err(ProposeError::Unknown { group }.into()));
                    self.settle(waiting, outcome);
                }
            }
            EntryOutcome::All(error) => {
                for waiting in waiting {
                    self.settle(waiting, Err(error.clone()));
                }
            }
            EntryOutcome::Lost(error) => {
                for mut waiting in waiting {
                    waiting.astray = true;
                    self.settle(waiting, Err(error.clone()));
                }
            }
            EntryOutcome::NoShard => {
                let error = self.without_shard();
                for waiting in waiting {
                    self.settle(waiting, Err(error.clone()));
                }
            }
        }
        // A node that answers "moved" with the group that was just asked is behind: that is no target to wait for.
        self.target = self.target.filter(|target| !self.failed.is_empty() && *target != group);
        if !self.failed.is_empty() && self.resume.is_none() {
            let pause = match self.target {
                Some(target) if target != self.group() => ADOPTION,
                Some(_) => Duration::ZERO,
                None => {
                    let pause = self.pause;
                    self.pause = (pause * 2).min(PAUSE_MAX);
                    pause
                }
            };
            self.resume = Some(Instant::now() + pause);
        }
    }

    /// Why the group does not have the shard: the shard has moved on, or is gone.
    fn without_shard(&self) -> PublishError {
        let view = &self.router.view;
        match view.owner_of(self.shard).filter(|_| view.is_in_use(self.shard)) {
            Some(to) => PublishError::Moved { to },
            None => PublishError::Removed,
        }
    }
}

/// Waits for the oldest entry. Pending for ever when there is none.
async fn answer(in_flight: &mut VecDeque<InFlight>) -> (Vec<Waiting>, GroupId, EntryOutcome) {
    let Some(front) = in_flight.front_mut() else {
        return std::future::pending().await;
    };
    // Only the wait may be cancelled by the select around this; taking it off the queue happens with the answer.
    let answer = match &mut front.sent {
        Sent::Here(pending) => match pending.wait().await {
            Ok((_, _, Applied::Command(GroupOutcome::Published(outcomes)))) => {
                EntryOutcome::Each(outcomes.into_iter().map(Ok).collect())
            }
            Ok((_, _, Applied::Command(GroupOutcome::Moved { to }))) => EntryOutcome::All(PublishError::Moved { to }),
            Ok((_, _, Applied::Command(GroupOutcome::NoShard))) => EntryOutcome::NoShard,
            // A publish never gets another kind of answer.
            Ok((_, _, Applied::Command(_) | Applied::Done)) => EntryOutcome::All(PublishError::Removed),
            Err(e) => EntryOutcome::All(e.into()),
        },
        Sent::There(answer) => answer.await,
    };
    match in_flight.pop_front() {
        Some(front) => (front.waiting, front.group, answer),
        None => (Vec::new(), GroupId::META, answer),
    }
}
