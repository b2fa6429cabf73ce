//! The leader side of consumers. Each shard's leader runs one `Dispatcher` per active consumer, which assigns messages
//! to sessions. Any node can serve a session by calling the leaders. See `docs/internals/architecture.md`.

mod backlog;
mod changes;
pub(crate) mod checkpoints;
mod dead_letters;
mod deferral;
mod dispatcher;
mod inactivity;
mod keys;
mod liveness;
mod matches;
mod pins;
mod priorities;
mod queue;
mod rate_limit;
mod replay;
mod report;
mod sets;
mod shard_backlogs;
mod stats;
mod supply;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

pub use self::checkpoints::PendingImport;
pub use self::keys::key_of;
pub use self::liveness::silence_timeout;
pub use self::shard_backlogs::{CountedBacklog, Reach, ShardBacklogs};

use self::changes::Changes;
use self::dispatcher::{CALLS_MAX, Call, CallOutcome, Dispatcher};
use self::matches::Matches;
use self::pins::Pins;
use self::priorities::Priorities;
use self::report::consumer_reports;
use self::stats::ConsumerStats;
use self::supply::Pace;
use super::ShardAccess;
use super::error::ReadError;
use super::metrics::BrokerMetrics;
use super::read::Replicas;
use super::relay::{CallResult, encoded, malformed, rejected};
use super::router::{READ_RETRY_DELAY, Reply, Router, Target, leader_backoff};
use crate::base::RetryClass;
use crate::base::boxed;
use crate::base::clock::Clock;
use crate::base::tasks::Tasks;
use crate::control::view::View;
use crate::machine::GroupOutcome;
use crate::machine::shard::ConsumerConflict;
use crate::model::{GroupId, NodeId, ShardId, micros};
use crate::raft::transport::{CallFailure, PeerMethod};
use crate::raft::{Applied, Group, Groups, ProposeError, ShardHandle};
use crate::wire::internal as pb;
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as ConsumerResponse;

/// The reason why a recovered first shard names no consumers. A caller would take a missing one for deleted.
pub(crate) const COLLECTING: &str =
    "the recovered stream is collecting its consumers, which needs every surviving shard";

/// Time to wait for a leader. It is added to the time that the request itself may wait for messages.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Executes consumer requests, and keeps the in-memory consumer state of the shards that this node leads.
pub struct Consumers {
    this: Weak<Self>,
    view: Arc<View>,
    groups: Arc<Groups>,
    router: Arc<Router>,
    replicas: Arc<Replicas>,
    clock: Clock,
    tasks: Tasks,
    metrics: Arc<BrokerMetrics>,
    /// The request queue of each running dispatcher, by shard and consumer ID.
    dispatchers: Mutex<HashMap<(ShardId, u64), mpsc::Sender<Call>>>,
    /// Time of the last request to each consumer. Entries of consumers without an inactivity timeout are pruned.
    last_used: Mutex<BTreeMap<u64, Instant>>,
    stats: ConsumerStats,
    changes: Changes,
    pins: Pins,
}

impl Consumers {
    pub(super) fn new(
        router: Arc<Router>,
        replicas: Arc<Replicas>,
        clock: Clock,
        tasks: Tasks,
        metrics: Arc<BrokerMetrics>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            view: router.view.clone(),
            groups: router.groups.clone(),
            router,
            replicas,
            clock,
            tasks,
            metrics,
            dispatchers: Mutex::default(),
            last_used: Mutex::default(),
            stats: ConsumerStats::default(),
            changes: Changes::default(),
            pins: Pins::default(),
        })
    }

    /// Returns the number of redeliveries by this node since the previous call, by shard and consumer ID.
    pub fn take_redeliveries(&self) -> HashMap<(ShardId, u64), u64> {
        self.stats.take_redeliveries()
    }

    /// Executes a consumer request on the shard's leader, with retries. The request may be executed more than once.
    #[boxed]
    pub async fn consumer_request(
        &self,
        access: &ShardAccess,
        mut request: What,
    ) -> Result<ConsumerResponse, ReadError> {
        let wait = match &request {
            What::Consume(consume) => Duration::from_micros(consume.wait_us),
            What::Look(look) => Duration::from_micros(look.wait_us),
            What::Export(export) => Duration::from_micros(export.wait_us),
            What::Set(_)
            | What::Remove(_)
            | What::Summary(_)
            | What::Import(_)
            | What::QuerySet(_)
            | What::Install(_) => Duration::ZERO,
        };
        let started = Instant::now();
        let shard = access.place.shard;
        // If an attempt to make a change fails, the change may still have been committed.
        let is_change = match &request {
            What::Set(_) | What::Remove(_) | What::Import(_) | What::Install(_) => true,
            What::Consume(consume) => consume.settled.iter().any(|settled| {
                use pb::SettledKind::{Dropped, Ended, Revived};
                matches!(settled.kind(), Dropped | Ended | Revived)
            }),
            What::Look(_) | What::Export(_) | What::Summary(_) | What::QuerySet(_) => false,
        };
        let mut may_have_applied = false;
        let mut backoff = leader_backoff();
        let failed = |error: ReadError, may_have_applied: bool| {
            if may_have_applied {
                ReadError::Unknown(error.to_string())
            } else {
                error
            }
        };
        loop {
            let group = self.view.owner_of(shard).unwrap_or(access.place.group);
            let call = pb::RelayConsumer {
                group_id: group.get(),
                shard_id: shard.get(),
                what: Some(request.clone()),
            };
            let left = (LEADER_TIMEOUT + wait).saturating_sub(started.elapsed());
            let leads = self.groups.get(group).is_some_and(|group| group.is_leader());
            let mut may_have_run = false;
            let response = if leads {
                // The timeout is needed because a leader without a quorum never responds.
                match tokio::time::timeout(left, self.serve_consumer_request(call)).await {
                    Ok(answered) => answered.map_err(|failure| ReadError::Unreachable(failure.message)),
                    Err(_) => Err(self.router.unserved(group, format!("{group} does not respond"))),
                }
            } else {
                let is_waiting = matches!(&request, What::Consume(consume) if consume.wait_us > 0);
                tokio::select! {
                    biased;
                    response = self.forward_consumer_request(group, call, left, &mut may_have_run) => response,
                    // A leader that is paused or partitioned does not end the wait.
                    () = self.next_term(group), if is_waiting => {
                        Err(ReadError::Unreachable(format!("the leader of {group} has changed")))
                    }
                }
            };
            if let What::Consume(consume) = &mut request {
                consume.wait_us = micros(wait.saturating_sub(started.elapsed()));
            }
            may_have_applied |= is_change && (may_have_run || response.is_err());
            if (may_have_run || response.is_err())
                && mark_repeated(&mut request)
                && matches!(&response, Ok(ConsumerResponse::Consumed(consumed)) if consumed.claimed.is_empty())
            {
                // The router repeated the claim without the mark, so the leader may not have proposed it.
                continue;
            }
            // An attempt without time for its response could assign messages that the caller never receives.
            let is_last = started.elapsed() + 2 * READ_RETRY_DELAY >= LEADER_TIMEOUT + wait
                || self.router.is_hopeless(group, started);
            match response {
                Ok(ConsumerResponse::Elsewhere(_)) if is_last => {
                    let error = self.router.unserved(group, format!("{group} has no leader"));
                    return Err(failed(error, may_have_applied));
                }
                Err(error) if is_last => return Err(failed(error, may_have_applied)),
                Ok(ConsumerResponse::Elsewhere(_)) | Err(_) => tokio::time::sleep(backoff.next_delay()).await,
                // An earlier attempt may have dropped or replayed some dead letters, which this response does not
                // count.
                Ok(ConsumerResponse::Consumed(consumed))
                    if may_have_applied && consumed.settled < dead_letter_count(&request) =>
                {
                    return Err(ReadError::Unknown("the leader's first response was lost".into()));
                }
                // The revision conflict does not prove failure: an earlier attempt may have succeeded before the
                // conflicting change.
                Ok(ConsumerResponse::Set(set))
                    if may_have_applied
                        && matches!(set.conflict, Some(pb::relay_consumer_set::Conflict::Revision(_))) =>
                {
                    return Err(ReadError::Unknown("the leader's first response was lost".into()));
                }
                Ok(ConsumerResponse::Standby(_)) => return Err(failed(self.standby_error(shard), may_have_applied)),
                Ok(answer) => return Ok(answer),
            }
        }
    }

    /// Waits until the group's local replica enters another term. Never completes if there is no such replica.
    async fn next_term(&self, group: GroupId) {
        if let Some(mut leader) = self.groups.get(group).map(|group| group.watch_leader()) {
            let term = leader.borrow().term;
            if leader.wait_for(|leader| leader.term != term).await.is_ok() {
                return;
            }
        }
        std::future::pending().await
    }

    async fn forward_consumer_request(
        &self,
        group: GroupId,
        call: pb::RelayConsumer,
        left: Duration,
        may_have_run: &mut bool,
    ) -> Result<ConsumerResponse, ReadError> {
        let parse = |answer: Bytes| match pb::RelayConsumerAnswer::decode(answer).ok().and_then(|a| a.result) {
            Some(ConsumerResponse::Elsewhere(elsewhere)) => Reply::Redirect(elsewhere),
            Some(answer) => Reply::Served(answer),
            None => Reply::Malformed,
        };
        let payload = call.encode_to_vec().into();
        let response = self.router.call_tracked(
            (group, ShardId::new(call.shard_id), Target::Leader),
            PeerMethod::Consumer,
            payload,
            left,
            parse,
            may_have_run,
        );
        response.await
    }

    /// Serves a consumer request if this node leads the shard, and returns a redirect otherwise.
    async fn serve_consumer_request(&self, call: pb::RelayConsumer) -> Result<ConsumerResponse, CallFailure> {
        let id = GroupId::new(call.group_id);
        let elsewhere = || Ok(ConsumerResponse::Elsewhere(self.router.redirect(id)));
        let what = call.what.ok_or_else(|| malformed("the request is empty"))?;
        let group = self.groups.get(id).filter(Group::is_leader);
        let shared = self.groups.directory().get(ShardId::new(call.shard_id));
        let (Some(group), Some(shared)) = (group, shared) else {
            return elsewhere();
        };
        if shared.group() != id || shared.target().is_some() {
            return elsewhere();
        }
        if let What::Look(look) = &what {
            let timed_out = self.changes.wait(&group, &shared, look, self.tasks.token()).await;
            if timed_out && !shared.positions().closed && group.has_quorum(inactivity::QUORUM_SILENCE_LIMIT) {
                // The session only polls again after this response, so it needs no read barrier.
                return Ok(ConsumerResponse::Consumers(pb::RelayConsumers {
                    missing: look.ids.clone(),
                    ..pb::RelayConsumers::default()
                }));
            }
        }
        let shard = shared.shard;
        let response = match what {
            What::Consume(_) if shared.collects_consumers() => return Err(rejected(COLLECTING)),
            What::Set(set) if shared.collects_consumers() && set.consumer.is_some() && !set.is_collected => {
                return Err(rejected(COLLECTING));
            }
            What::Consume(consume) if consume.pin.is_some() => {
                return Box::pin(self.serve_pin(&group, &shared, consume))
                    .await
                    .map_or_else(elsewhere, Ok);
            }
            What::Consume(pb::RelayConsume {
                consumer,
                commit: commit @ Some(_),
                ..
            }) => {
                let op = pb::group_command::Op::Consume(pb::Consume {
                    shard_id: shard.get(),
                    time_us: self.clock.delivery_now_us(),
                    consumer,
                    commit,
                    ..pb::Consume::default()
                });
                self.change_consumer(&group, shard, consumer, op).await
            }
            What::Consume(consume) => self.claim(group.clone(), shared.clone(), consume).await,
            What::Look(look) => match group.read_barrier().await {
                // The stream was removed, and a new stream may have taken its name.
                Ok(()) if shared.positions().closed => Ok(ConsumerResponse::NoConsumer(pb::RelayNoConsumer {})),
                // The shard moved during the poll, and its consumers moved with it.
                Ok(()) if shared.group() != id || shared.target().is_some() => return elsewhere(),
                Ok(()) if shared.collects_consumers() && !look.is_collecting => return Err(rejected(COLLECTING)),
                Ok(()) if look.wait_us > 0 && look.ids.iter().any(|id| shared.consumer(*id).is_none()) => {
                    Ok(ConsumerResponse::NoConsumer(pb::RelayNoConsumer {}))
                }
                Ok(()) if look.wait_us > 0 && look.ids.iter().any(|id| shared.is_standby(*id)) => Ok(standby()),
                Ok(()) if look.is_brief => Ok(ConsumerResponse::Consumers(consumer_reports(&shared, &look))),
                Ok(()) => {
                    let mut found = consumer_reports(&shared, &look);
                    dead_letters::load(&self.groups, &shared, &look, &mut found).await?;
                    for report in &mut found.consumers {
                        self.stats.fill_report(&shared, report);
                        let id = report.consumer.as_ref().map_or(0, |consumer| consumer.id);
                        let unused = self.unused_for(&group, &shared, id);
                        report.unused_us = micros(unused);
                    }
                    if look.count_backlog {
                        backlog::report_backlogs(&self.replicas, &group, &shared, &mut found.consumers).await;
                    }
                    Ok(ConsumerResponse::Consumers(found))
                }
                Err(_) => return elsewhere(),
            },
            What::Export(request) => {
                let export = self.serve_export(&group, &shared, request).await;
                return self.checkpoint_response(
                    id,
                    export.map(|export| pb::RelayCheckpoints {
                        export: Some(export),
                        ..pb::RelayCheckpoints::default()
                    }),
                );
            }
            What::Summary(request) => {
                let summary = self.serve_summary(&group, &shared, request.with_digest).await;
                return self.checkpoint_response(
                    id,
                    summary.map(|summary| pb::RelayCheckpoints {
                        summary: Some(summary),
                        ..pb::RelayCheckpoints::default()
                    }),
                );
            }
            What::Import(import) => {
                let imported = async { self.propose_import(&group, import).await?.outcome().await };
                imported.await.map(|imported| {
                    ConsumerResponse::Checkpoints(pb::RelayCheckpoints {
                        imported: Some(imported),
                        ..pb::RelayCheckpoints::default()
                    })
                })
            }
            What::QuerySet(query) => self.serve_set_query(&group, &shared, &query).await,
            What::Install(install) => self.serve_install(&group, shard, install).await,
            What::Set(set) => {
                let consumer = set.consumer.as_ref().map_or(0, |consumer| consumer.id);
                // Creating, editing and resetting a consumer all count as use.
                self.last_used.lock().insert(consumer, Instant::now());
                self.change_consumer(&group, shard, consumer, pb::group_command::Op::SetConsumer(set))
                    .await
            }
            What::Remove(remove) => {
                let consumer = remove.consumer;
                self.change_consumer(&group, shard, consumer, pb::group_command::Op::RemoveConsumer(remove))
                    .await
            }
        };
        match response {
            // A new leader may not yet have applied the entry that begins the collection.
            Ok(ConsumerResponse::NoConsumer(_))
                if group.read_barrier().await.is_err() || shared.collects_consumers() =>
            {
                elsewhere()
            }
            Err(ProposeError::NotLeader { .. }) => elsewhere(),
            answered => answered.map_err(|error| CallFailure {
                message: error.to_string(),
                retry: error.retry_class(),
            }),
        }
    }

    fn checkpoint_response(
        &self,
        group: GroupId,
        result: Result<pb::RelayCheckpoints, ReadError>,
    ) -> Result<ConsumerResponse, CallFailure> {
        match result {
            Ok(response) => Ok(ConsumerResponse::Checkpoints(response)),
            Err(ReadError::Removed) => Ok(ConsumerResponse::NoConsumer(pb::RelayNoConsumer {})),
            Err(ReadError::ReplicaUnavailable) => Ok(ConsumerResponse::Elsewhere(self.router.redirect(group))),
            Err(error) => Err(rejected(error.to_string())),
        }
    }

    async fn change_consumer(
        &self,
        group: &Group,
        shard: ShardId,
        consumer: u64,
        op: pb::group_command::Op,
    ) -> Result<ConsumerResponse, ProposeError> {
        let (_, applied) = group.execute(self.view.feature_level(), op).await?;
        self.changes.notify(consumer);
        self.wake_dispatcher(shard, consumer);
        let not_here = ProposeError::NotLeader {
            group: group.id,
            leader: None,
        };
        match applied {
            Applied::Command(GroupOutcome::ConsumerSet(set)) => Ok(ConsumerResponse::Set(pb::RelayConsumerSet {
                step: set.as_ref().ok().copied().flatten(),
                conflict: set.err().map(conflict_to_pb),
            })),
            Applied::Command(GroupOutcome::ConsumerRemoved { existed, step }) => {
                Ok(ConsumerResponse::Removed(pb::RelayConsumerRemoved { existed, step }))
            }
            Applied::Command(GroupOutcome::Consumed(consumed)) => Ok(ConsumerResponse::Consumed(pb::RelayConsumed {
                settled: consumed.settled.iter().sum(),
                ..pb::RelayConsumed::default()
            })),
            Applied::Command(GroupOutcome::NoShard | GroupOutcome::NoConsumer) => {
                Ok(ConsumerResponse::NoConsumer(pb::RelayNoConsumer {}))
            }
            Applied::Command(GroupOutcome::Standby) => Ok(standby()),
            // The shard has moved.
            Applied::Command(_) | Applied::Done => Err(not_here),
        }
    }

    /// Makes a running dispatcher notice a change before its next tick. It discards the empty call.
    fn wake_dispatcher(&self, shard: ShardId, consumer: u64) {
        if let Some(dispatcher) = self.dispatchers.lock().get(&(shard, consumer)) {
            let now = Instant::now();
            let _ = dispatcher.try_send(Call {
                consume: pb::RelayConsume::default(),
                received: now,
                waited: Duration::ZERO,
                deadline: now,
                reply: oneshot::channel().0,
            });
        }
    }

    async fn claim(
        &self,
        group: Group,
        shared: Arc<ShardHandle>,
        consume: pb::RelayConsume,
    ) -> Result<ConsumerResponse, ProposeError> {
        let id = group.id;
        let (reply, answer) = oneshot::channel();
        let received = Instant::now();
        shared.sessions.record(&consume, std::time::Instant::now());
        let call = Call {
            received,
            waited: Duration::ZERO,
            deadline: received + queue::aligned_wait(self.clock.now_us(), consume.wait_us),
            consume,
            reply,
        };
        let not_here = || ProposeError::NotLeader {
            group: id,
            leader: None,
        };
        let dispatcher = self.dispatcher(group, shared, call.consume.consumer);
        dispatcher.try_send(call).map_err(|_| not_here())?;
        match answer.await {
            Ok(CallOutcome::Consumed(consumed)) => Ok(ConsumerResponse::Consumed(consumed)),
            Ok(CallOutcome::NoConsumer) => Ok(ConsumerResponse::NoConsumer(pb::RelayNoConsumer {})),
            Ok(CallOutcome::Standby) => Ok(standby()),
            Ok(CallOutcome::NotLeader) | Err(_) => Err(not_here()),
            Ok(CallOutcome::Unknown) => Err(ProposeError::Unknown { group: id }),
        }
    }

    fn dispatcher(&self, group: Group, shared: Arc<ShardHandle>, consumer: u64) -> mpsc::Sender<Call> {
        let key = (shared.shard, consumer);
        self.last_used.lock().insert(consumer, Instant::now());
        let mut open = self.dispatchers.lock();
        if let Some(dispatcher) = open.get(&key).filter(|dispatcher| !dispatcher.is_closed()) {
            return dispatcher.clone();
        }
        if open.len() == open.capacity() {
            open.retain(|_, dispatcher| !dispatcher.is_closed());
        }
        let (sender, calls) = mpsc::channel(CALLS_MAX);
        let name = format!("consumer {consumer:016x} of {}", shared.shard);
        let dispatcher = Dispatcher {
            group,
            shared,
            consumer,
            clock: self.clock.clone(),
            view: self.view.clone(),
            consumers: self.this.clone(),
            keys: None,
            matches: Matches::default(),
            pace: Pace::default(),
            priorities: Priorities::default(),
            calls,
            stop: self.tasks.token(),
            last_seen: HashMap::new(),
            started: Instant::now(),
            holder: 0,
            publishes_at_last_claim: 0,
            claiming: HashSet::new(),
            was_awaiting_consumers: false,
        };
        self.tasks.spawn(name, dispatcher.run());
        open.insert(key, sender.clone());
        sender
    }
}

/// Serves a consumer request forwarded by another node.
pub(super) async fn serve(consumers: Arc<Consumers>, from: NodeId, payload: Bytes) -> CallResult {
    let call = pb::RelayConsumer::decode(payload).map_err(malformed)?;
    let group = GroupId::new(call.group_id);
    let response = consumers
        .serve_consumer_request(call)
        .await
        .map_err(|failure| match failure.retry {
            // Consumer requests are safe to retry.
            RetryClass::MayHaveHappened => rejected(failure.message),
            RetryClass::DidNotHappen | RetryClass::CannotWork => failure,
        })?;
    // The caller reads the claimed messages from its own replica.
    if matches!(&response, ConsumerResponse::Consumed(consumed) if !consumed.claimed.is_empty())
        && let Some(group) = consumers.router.groups.get(group)
    {
        group.release_commit(Some(from));
    }
    encoded(&pb::RelayConsumerAnswer { result: Some(response) })
}

/// Marks the claim of a unary call as possibly applied. Returns whether that changed the request.
fn mark_repeated(request: &mut What) -> bool {
    let What::Consume(pb::RelayConsume { claim: Some(claim), .. }) = request else {
        return false;
    };
    claim.call.is_some() && claim.max > 0 && !std::mem::replace(&mut claim.may_hold, true)
}

fn standby() -> ConsumerResponse {
    ConsumerResponse::Standby(pb::RelayStandby {})
}

/// Returns the number of dead letters that a request drops or replays.
fn dead_letter_count(what: &What) -> u64 {
    let What::Consume(consume) = what else { return 0 };
    let is_dead_letter_op =
        |it: &&pb::Settled| matches!(it.kind(), pb::SettledKind::Dropped | pb::SettledKind::Revived);
    let ranges = consume
        .settled
        .iter()
        .filter(is_dead_letter_op)
        .flat_map(|it| it.ranges.as_chunks().0);
    ranges.map(|[_, count]| count).sum()
}

fn conflict_to_pb(conflict: ConsumerConflict) -> pb::relay_consumer_set::Conflict {
    use pb::relay_consumer_set::Conflict as C;
    match conflict {
        ConsumerConflict::Exists(other) => C::Exists(*other),
        ConsumerConflict::Revision { revision } => C::Revision(revision),
        ConsumerConflict::Overlaps { other } => C::Overlaps(other),
        ConsumerConflict::TooMany => C::TooMany(0),
        ConsumerConflict::Removed => C::Removed(true),
    }
}
