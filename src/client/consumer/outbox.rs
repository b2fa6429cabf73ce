//! The queue of acks and other commands from the application to the session task.
//!
//! Acknowledging a message never blocks. The queue is bounded by the number of messages handed to the application.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tonic::Code;

use super::failover::{Failovers, keeps, trim};
use crate::error::{ClientError, RetryClass, reason};
use crate::wire::v1::{Ack, AckKind, ConsumeFailover};

/// Queue length at which in-progress acks are dropped.
const BUSY_QUEUE_LEN: usize = 100_000;
/// How long the client watches for the redelivery of a message whose ack reached the server too late. One ack wait is
/// added to this, because the redelivered message may sit in the prefetch buffer.
const LATE_REDELIVERY_LIMIT: Duration = Duration::from_secs(60);
/// Maximum ack wait that is added to [`LATE_REDELIVERY_LIMIT`]. The cap bounds the memory used to track late acks.
const LATE_ACK_WAIT_MAX: Duration = Duration::from_hours(1);
/// The list of late acks is not pruned until it has at least this many entries.
const LATE_PRUNE_MIN: usize = 1_000;
/// Once this many commands are queued, they are sent immediately instead of waiting to be batched.
const FLUSH_COMMANDS: usize = 32;
/// When the application receives a message larger than this, the client grants the server new flow control credit
/// immediately instead of batching the grant.
const SMALL_BYTES: u64 = 16 << 10;

pub(super) enum Command {
    /// With prefetching disabled, asks the server for one message because the application is waiting.
    RequestMessage,
    /// A message of this many bytes has left the prefetch buffer, so its flow control credit can be granted again.
    Taken(u64),
    Ack(Ack, Option<oneshot::Sender<()>>),
    /// Closes the session. The acks return the prefetched messages that the application never received.
    Close(Vec<Ack>, oneshot::Sender<Result<(), ClientError>>),
}

impl Command {
    /// Returns whether the command can be delayed because nothing is likely to be waiting for it.
    fn can_linger(&self) -> bool {
        match self {
            Command::Taken(bytes) => *bytes <= SMALL_BYTES,
            Command::Ack(ack, confirmed) => ack.kind() == AckKind::Done && confirmed.is_none(),
            Command::RequestMessage | Command::Close(..) => false,
        }
    }
}

type Taken = (u64, Option<Instant>);

#[derive(Default)]
struct State {
    waiting: VecDeque<Command>,
    /// Whether the session task has exited.
    has_ended: bool,
    /// The error that ended the session.
    error: Option<ClientError>,
    /// How many times the client has followed a region failover or, for an exclusive consumer, has reconnected. The
    /// server redelivers messages from earlier sessions.
    generation: u64,
    /// For a keyed or exclusive consumer, the number of naks per shard that the server has not confirmed yet. While a shard has any,
    /// its messages are withheld from the application, because they may have the same key as a nak'd message and would
    /// overtake it.
    returning: Option<HashMap<u32, usize>>,
    /// Under ack policy `All`, the messages that the application has received but not yet acknowledged or nak'd, each
    /// with the order in which it was received and its ack deadline.
    ///
    /// The client tracks these messages because some may come from an earlier session, which the server cannot
    /// attribute to this client.
    taken: Option<BTreeMap<(u32, u64), Taken>>,
    taken_count: u64,
    late: LateAcks,
}

/// Acknowledged messages that may still be redelivered because the ack reached the server too late.
#[derive(Default)]
struct LateAcks {
    /// When each late ack was recorded, by shard and sequence.
    noted: HashMap<(u32, u64), Instant>,
    /// The length of `noted` above which its expired records are pruned.
    prune_above: usize,
    /// How long a message may stay in the prefetch buffer.
    ack_wait: Duration,
}

impl LateAcks {
    fn retention(&self) -> Duration {
        LATE_REDELIVERY_LIMIT + self.ack_wait.min(LATE_ACK_WAIT_MAX)
    }

    fn prune(&mut self) {
        if self.noted.len() > self.prune_above {
            let kept_for = self.retention();
            self.noted.retain(|_, noted| noted.elapsed() < kept_for);
            self.prune_above = (self.noted.len() * 2).max(LATE_PRUNE_MIN);
        }
    }
}

#[derive(Default)]
pub(super) struct Outbox {
    state: Mutex<State>,
    more: Notify,
    history: Mutex<History>,
}

/// The events that can invalidate earlier deliveries.
#[derive(Default)]
pub(super) struct History {
    /// How many times the client has seen the consumer reset.
    resets: u64,
    failovers: Failovers,
}

impl std::fmt::Debug for Outbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outbox")
            .field("waiting", &self.state.lock().waiting.len())
            .finish()
    }
}

/// Returns the shard and sequence of each message that `ack` acknowledges as processed. Other kinds of ack yield
/// nothing, because their messages can be delivered again.
pub(super) fn settled_by(ack: &Ack) -> impl Iterator<Item = (u32, u64)> + use<> {
    let is_done = ack.kind() == AckKind::Done;
    let (shard, count) = (ack.shard, if is_done { ack.count } else { 0 });
    (ack.sequence..ack.sequence + count).map(move |sequence| (shard, sequence))
}

impl Outbox {
    /// Queues a command. If the session has ended, the command is dropped, which fails any caller waiting for its
    /// result.
    pub fn push(&self, command: Command) {
        let mut state = self.state.lock();
        if !state.has_ended {
            state.waiting.push_back(command);
            drop(state);
            self.more.notify_one();
        }
    }

    /// Queues an optional command, unless the queue is already long.
    pub fn push_if_idle(&self, command: Command) {
        let is_busy = self.state.lock().waiting.len() >= BUSY_QUEUE_LEN;
        if !is_busy {
            self.push(command);
        }
    }

    /// Waits for commands and dequeues up to `max` of them. If only a few commands are queued and none is urgent, they
    /// are held back until `linger_until`, so that they can be batched. This method is cancel safe.
    pub async fn take(&self, max: usize, linger_until: Option<Instant>) -> Vec<Command> {
        loop {
            let more = self.more.notified();
            let linger_until = linger_until.filter(|until| Instant::now() < *until);
            {
                let waiting = &mut self.state.lock().waiting;
                let may_wait = || waiting.len() < FLUSH_COMMANDS && waiting.iter().all(Command::can_linger);
                if !waiting.is_empty() && (linger_until.is_none() || !may_wait()) {
                    return waiting.drain(..waiting.len().min(max)).collect();
                }
            }
            match linger_until {
                Some(until) => drop(tokio::time::timeout_at(until.into(), more).await),
                None => more.await,
            }
        }
    }

    /// Counts a reconnect after which the unacknowledged messages are redelivered. Returns the new count.
    pub fn next_generation(&self) -> u64 {
        let mut state = self.state.lock();
        state.generation += 1;
        state.generation
    }

    pub fn has_newer_generation(&self, since: u64) -> bool {
        self.state.lock().generation > since
    }

    /// Enables the tracking of naks that per-key ordering requires.
    pub fn enable_key_ordering(&self) {
        self.state.lock().returning.get_or_insert_default();
    }

    /// Enables or disables cumulative acks (ack policy `All`).
    pub fn set_cumulative_acks(&self, is_all: bool) {
        let mut state = self.state.lock();
        if is_all {
            state.taken.get_or_insert_default();
        } else {
            state.taken = None;
        }
    }

    /// Records that the application has received a message.
    pub fn record_taken(&self, place: (u32, u64), until: Option<Instant>) {
        let state = &mut *self.state.lock();
        if let Some(taken) = &mut state.taken {
            state.taken_count += 1;
            // A redelivered message keeps its place in the receive order, because the application may still acknowledge
            // the first delivery.
            taken.entry(place).or_insert((state.taken_count, until)).1 = until;
        }
    }

    /// Records that the application has acknowledged or nak'd a message. Under ack policy `All`, returns the earlier
    /// messages that the ack also covers, as (first sequence, count) ranges.
    pub fn settle(&self, (shard, sequence): (u32, u64), is_done: bool) -> Vec<(u64, u64)> {
        let mut state = self.state.lock();
        let State {
            taken: Some(taken),
            late,
            ..
        } = &mut *state
        else {
            return Vec::new();
        };
        let Some((number, _)) = taken.remove(&(shard, sequence)) else {
            return Vec::new();
        };
        if !is_done {
            return Vec::new();
        }
        let (now, mut runs) = (Instant::now(), Vec::<(u64, u64)>::new());
        // The ack does not cover lower sequences that the application received after this message, as redeliveries.
        let before = taken
            .range((shard, 0)..(shard, sequence))
            .filter(|(_, taken)| taken.0 < number);
        for (earlier, until) in before.map(|(at, taken)| (*at, taken.1)).collect::<Vec<_>>() {
            taken.remove(&earlier);
            if until.is_some_and(|until| until <= now) {
                late.noted.insert(earlier, now);
            }
            match runs.last_mut().filter(|(first, count)| first + count == earlier.1) {
                Some((_, count)) => *count += 1,
                None => runs.push((earlier.1, 1)),
            }
        }
        late.prune();
        runs
    }

    /// Records a nak on this shard.
    pub fn begin_return(&self, shard: u32) {
        if let Some(returning) = &mut self.state.lock().returning {
            *returning.entry(shard).or_default() += 1;
        }
    }

    pub fn is_returning(&self, shard: u32) -> bool {
        let state = self.state.lock();
        state
            .returning
            .as_ref()
            .is_some_and(|returning| returning.contains_key(&shard))
    }

    /// Records that the server has confirmed a nak on this shard.
    pub fn end_return(&self, shard: u32) {
        if let Some(returning) = &mut self.state.lock().returning
            && let Some(count) = returning.get_mut(&shard)
        {
            *count -= 1;
            if *count == 0 {
                returning.remove(&shard);
            }
        }
    }

    /// Records acks that may reach the server too late to prevent a redelivery.
    pub fn note_late(&self, places: impl IntoIterator<Item = (u32, u64)>) {
        let late = &mut self.state.lock().late;
        let now = Instant::now();
        late.noted.extend(places.into_iter().map(|place| (place, now)));
        late.prune();
    }

    /// Sets how long a message may stay in the prefetch buffer.
    pub fn set_ack_wait(&self, ack_wait: Duration) {
        self.state.lock().late.ack_wait = ack_wait;
    }

    pub fn ack_wait(&self) -> Duration {
        self.state.lock().late.ack_wait
    }

    /// Records that all queued acks may reach the server too late to prevent a redelivery.
    pub fn note_waiting_late(&self) {
        let mut places = Vec::new();
        for command in &self.state.lock().waiting {
            if let Command::Ack(ack, _) = command {
                places.extend(settled_by(ack));
            }
        }
        self.note_late(places);
    }

    /// Handles a consumer reset, after which acknowledged messages are redelivered. Discards all state about earlier
    /// deliveries and returns the new reset count.
    pub fn reset(&self) -> u64 {
        let mut history = self.history.lock();
        history.resets += 1;
        let mut state = self.state.lock();
        state.waiting.retain(|command| !matches!(command, Command::Ack(..)));
        state.late.noted.clear();
        state.taken.iter_mut().for_each(BTreeMap::clear);
        state.returning.iter_mut().for_each(HashMap::clear);
        history.resets
    }

    /// Handles a region failover. Discards all state about the messages that the new writer does not have, and returns
    /// the new failover count.
    pub fn follow_failover(&self, failover: &ConsumeFailover) -> u64 {
        let mut history = self.history.lock();
        let mut dropped_naks = Vec::new();
        {
            let mut state = self.state.lock();
            state.waiting.retain_mut(|command| {
                let Command::Ack(ack, _) = command else { return true };
                if !trim(failover, ack) && ack.kind() == AckKind::Return {
                    dropped_naks.push(ack.shard);
                }
                ack.count > 0
            });
            state.late.noted.retain(|place, _| keeps(failover, *place));
            if let Some(taken) = &mut state.taken {
                taken.retain(|place, _| keeps(failover, *place));
            }
        }
        for shard in dropped_naks {
            self.end_return(shard);
        }
        history.failovers.push(failover.clone())
    }

    /// Returns a guard that blocks the processing of a consumer reset or a region failover while the caller queues an
    /// ack. Returns `None` if one of them has invalidated the delivery at `place`. `resets` and `failovers` are the
    /// counts at the time of that delivery.
    pub fn if_valid(&self, resets: u64, failovers: u64, place: (u32, u64)) -> Option<MutexGuard<'_, History>> {
        let history = self.history.lock();
        (history.resets == resets && history.failovers.has_kept(failovers, place)).then_some(history)
    }

    /// Returns whether a delivered message has already been acknowledged.
    pub fn was_settled(&self, place: (u32, u64)) -> bool {
        let late = &mut self.state.lock().late;
        let noted = late.noted.remove(&place);
        noted.is_some_and(|noted| noted.elapsed() < late.retention())
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().waiting.is_empty()
    }

    /// Returns the error to report for an ack that may not have been stored.
    pub fn unconfirmed_error(&self) -> ClientError {
        match self.state.lock().error.clone() {
            // The server may have stored the ack before it ended the session.
            Some(error) if error.is_access_denied() => error.with_retry(RetryClass::MayHaveHappened),
            Some(error) => error,
            None => {
                let message = "an ack may not have been stored: the consumer was closed or reset, a shard was unavailable for \
                     too long, or the message was lost in a forced region failover";
                ClientError::local(Code::Unavailable, reason::CONNECTION_LOST, message)
                    .with_retry(RetryClass::MayHaveHappened)
            }
        }
    }

    /// Drops all queued commands, which fails any callers waiting for their results.
    pub fn end(&self, error: Option<ClientError>) {
        let mut state = self.state.lock();
        state.has_ended = true;
        state.error = error;
        let left = std::mem::take(&mut state.waiting);
        drop(state);
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn cumulative_ack_excludes_messages_received_later() {
        let outbox = Outbox::default();
        outbox.set_cumulative_acks(true);
        [9, 10, 5, 10]
            .into_iter()
            .for_each(|at| outbox.record_taken((0, at), None));
        assert_eq!(outbox.settle((0, 10), true), [(9, 1)]);
        assert_eq!(outbox.settle((0, 10), true), [], "the redelivered copy covers nothing");
    }

    #[test]
    fn late_ack_is_retained_while_redelivery_can_be_buffered() {
        let outbox = Outbox::default();
        let ago = Instant::now()
            .checked_sub(LATE_REDELIVERY_LIMIT + Duration::from_secs(1))
            .expect("the clock is past the limit");
        outbox.state.lock().late.noted.extend([((0, 1), ago), ((0, 2), ago)]);
        assert!(!outbox.was_settled((0, 1)));
        outbox.set_ack_wait(Duration::MAX);
        outbox.note_late([(0, 3)]);
        assert!(outbox.was_settled((0, 2)));
    }

    #[tokio::test]
    async fn only_a_few_non_urgent_acks_linger() {
        let outbox = Outbox::default();
        let ack = |kind: AckKind, confirmed| {
            let kind = kind.into();
            outbox.push(Command::Ack(Ack { kind, ..Ack::default() }, confirmed));
        };
        let later = Some(Instant::now() + Duration::from_secs(60));
        let taken = |linger_until| outbox.take(100, linger_until).now_or_never().map(|all| all.len());
        ack(AckKind::Done, None);
        assert_eq!((taken(later), taken(None)), (None, Some(1)));
        ack(AckKind::Done, None);
        ack(AckKind::Done, Some(oneshot::channel().0));
        assert_eq!(taken(later), Some(2));
        ack(AckKind::Return, None);
        assert_eq!(taken(later), Some(1));
        (0..FLUSH_COMMANDS).for_each(|_| ack(AckKind::Done, None));
        assert_eq!(taken(later), Some(FLUSH_COMMANDS));
        ack(AckKind::Done, None);
        let soon = Some(Instant::now() + Duration::from_millis(5));
        assert_eq!(outbox.take(100, soon).await.len(), 1);
    }
}
