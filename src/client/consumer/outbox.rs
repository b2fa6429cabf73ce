//! What the application says about its messages, until the session's task takes it. Whoever acknowledges a message never waits. It
//! is bounded by the messages that the application was given.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tonic::Code;

use crate::error::{ClientError, RetryClass, reason};
use crate::wire::v1::{Ack, AckKind};

/// With so much waiting, messages that are only in progress are not reported.
const BUSY: usize = 100_000;
/// A message that was settled too late comes again within this time, if at all. Then it may wait for the application for an ack wait.
const LATE: Duration = Duration::from_secs(60);
/// A longer ack wait does not count for that: they are kept in memory.
const LATE_ACK_WAIT_MAX: Duration = Duration::from_secs(3_600);
/// So many of them are kept without looking at their age.
const LATE_MIN: usize = 1_000;
/// So many commands are worth a frame, however soon after the last one.
const WORTH_A_FRAME: usize = 32;
/// The credit of a larger message is returned at once.
const SMALL_BYTES: u64 = 16 << 10;

pub(super) enum Command {
    /// It waits for a message, and there is none.
    Want,
    /// It has taken a message with so many bytes.
    Taken(u64),
    Ack(Ack, Option<oneshot::Sender<()>>),
    /// It ends, and has not looked at these.
    Close(Vec<Ack>, oneshot::Sender<Result<(), ClientError>>),
}

impl Command {
    /// Whether nobody is likely to wait for its effect.
    fn may_wait(&self) -> bool {
        match self {
            Command::Taken(bytes) => *bytes <= SMALL_BYTES,
            Command::Ack(ack, confirmed) => ack.kind() == AckKind::Done && confirmed.is_none(),
            Command::Want | Command::Close(..) => false,
        }
    }
}

type Taken = (u64, Option<Instant>);

#[derive(Default)]
struct State {
    waiting: VecDeque<Command>,
    /// Nobody takes them any more.
    is_over: bool,
    /// Why.
    error: Option<ClientError>,
    /// Of an exclusive consumer: the current session. What came in earlier ones comes again.
    session: u64,
    /// Of a keyed consumer: for each shard, how many returned messages the server has not confirmed. Until then, later ones of their keys
    /// may be here or on their way, and must not be handled first.
    returning: Option<HashMap<u32, usize>>,
    /// Of a consumer whose acks are for all earlier messages, too: those that the application has taken and not settled. They may have come
    /// in an earlier session, of which the server cannot know that it was this client's.
    /// Each with its place in the order in which they were taken, and the time until which no other client got it.
    taken: Option<BTreeMap<(u32, u64), Taken>>,
    taken_count: u64,
    late: Late,
}

/// Messages that were settled, and may be on their way again all the same.
#[derive(Default)]
struct Late {
    /// By shard and sequence: when that was noted.
    noted: HashMap<(u32, u64), Instant>,
    /// With more of them, the old ones are looked for.
    max: usize,
    /// How long a message may wait for the application.
    ack_wait: Duration,
}

impl Late {
    fn kept_for(&self) -> Duration {
        LATE + self.ack_wait.min(LATE_ACK_WAIT_MAX)
    }

    fn drop_old(&mut self) {
        if self.noted.len() > self.max {
            let kept_for = self.kept_for();
            self.noted.retain(|_, noted| noted.elapsed() < kept_for);
            self.max = (self.noted.len() * 2).max(LATE_MIN);
        }
    }
}

#[derive(Default)]
pub(super) struct Outbox {
    state: Mutex<State>,
    more: Notify,
    /// How often the consumer was seen to be reset.
    resets: Mutex<u64>,
}

impl std::fmt::Debug for Outbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outbox")
            .field("waiting", &self.state.lock().waiting.len())
            .finish()
    }
}

/// The messages that are done with by an ack, by shard and sequence. Not dead letters: they may be replayed.
pub(super) fn settled_by(ack: &Ack) -> impl Iterator<Item = (u32, u64)> + use<> {
    let is_over = ack.kind() == AckKind::Done;
    let (shard, count) = (ack.shard, if is_over { ack.count } else { 0 });
    (ack.sequence..ack.sequence + count).map(move |sequence| (shard, sequence))
}

impl Outbox {
    /// Adds a command. If the session is over, whoever waits for its outcome is told so.
    pub fn push(&self, command: Command) {
        let mut state = self.state.lock();
        if !state.is_over {
            state.waiting.push_back(command);
            drop(state);
            self.more.notify_one();
        }
    }

    /// The same, for what may be left out.
    pub fn push_if_idle(&self, command: Command) {
        let is_busy = self.state.lock().waiting.len() >= BUSY;
        if !is_busy {
            self.push(command);
        }
    }

    /// Waits for commands, and takes up to so many. Until `linger_until`, a few that may wait are left for more to come. Safe to cancel.
    pub async fn take(&self, max: usize, linger_until: Option<Instant>) -> Vec<Command> {
        loop {
            let more = self.more.notified();
            let linger_until = linger_until.filter(|until| Instant::now() < *until);
            {
                let waiting = &mut self.state.lock().waiting;
                let may_wait = || waiting.len() < WORTH_A_FRAME && waiting.iter().all(Command::may_wait);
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

    /// What an exclusive consumer had goes to the next session.
    pub fn begin_again(&self) -> u64 {
        let mut state = self.state.lock();
        state.session += 1;
        state.session
    }

    pub fn has_begun_again(&self, since: u64) -> bool {
        self.state.lock().session > since
    }

    /// The order of a key's messages counts from now on.
    pub fn keep_keys(&self) {
        self.state.lock().returning.get_or_insert_default();
    }

    /// Whether an ack is for all earlier messages, too.
    pub fn ack_all(&self, is_all: bool) {
        let mut state = self.state.lock();
        match is_all {
            true => drop(state.taken.get_or_insert_default()),
            false => state.taken = None,
        }
    }

    /// The application has taken a message.
    pub fn took(&self, place: (u32, u64), until: Option<Instant>) {
        let state = &mut *self.state.lock();
        if let Some(taken) = &mut state.taken {
            state.taken_count += 1;
            // A second copy keeps the place of the first, which may be the one that is acknowledged.
            taken.entry(place).or_insert((state.taken_count, until)).1 = until;
        }
    }

    /// The application has settled a message. Returns the earlier ones that are done with it: the first, and how many.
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
        let Some((number, _)) = taken.remove(&(shard, sequence)).filter(|_| is_done) else {
            return Vec::new();
        };
        let (now, mut runs) = (Instant::now(), Vec::<(u64, u64)>::new());
        // Not one that came again, after this one.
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
        late.drop_old();
        runs
    }

    /// A message of this shard is returned.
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

    /// The server has taken back a message of this shard.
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

    /// Messages were settled, and the server may not have heard it in time.
    pub fn note_late(&self, places: impl IntoIterator<Item = (u32, u64)>) {
        let late = &mut self.state.lock().late;
        let now = Instant::now();
        late.noted.extend(places.into_iter().map(|place| (place, now)));
        late.drop_old();
    }

    /// How long a message may wait for the application.
    pub fn set_ack_wait(&self, ack_wait: Duration) {
        self.state.lock().late.ack_wait = ack_wait;
    }

    /// The same for all acks that are not sent yet.
    pub fn note_waiting_late(&self) {
        let mut places = Vec::new();
        for command in &self.state.lock().waiting {
            if let Command::Ack(ack, _) = command {
                places.extend(settled_by(ack));
            }
        }
        self.note_late(places);
    }

    /// The consumer has begun again: what was settled before comes again, and what is said of earlier deliveries is dropped. Returns how
    /// often that has happened.
    pub fn reset(&self) -> u64 {
        let mut resets = self.resets.lock();
        *resets += 1;
        let mut state = self.state.lock();
        state.waiting.retain(|command| !matches!(command, Command::Ack(..)));
        state.late.noted.clear();
        state.taken.iter_mut().for_each(BTreeMap::clear);
        state.returning.iter_mut().for_each(HashMap::clear);
        *resets
    }

    /// Holds off a reset, unless there was one since it had this count.
    pub fn unless_reset(&self, since: u64) -> Option<MutexGuard<'_, u64>> {
        Some(self.resets.lock()).filter(|resets| **resets == since)
    }

    /// Whether a message that came was settled before.
    pub fn was_settled(&self, place: (u32, u64)) -> bool {
        let late = &mut self.state.lock().late;
        let noted = late.noted.remove(&place);
        noted.is_some_and(|noted| noted.elapsed() < late.kept_for())
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().waiting.is_empty()
    }

    /// Why an ack may not have come through.
    pub fn why_over(&self) -> ClientError {
        self.state.lock().error.clone().unwrap_or_else(|| {
            let message =
                "an ack may not have come through: the consumer was closed or reset, or a shard was away for long";
            ClientError::local(Code::Unavailable, reason::CONNECTION_LOST, message)
                .with_retry(RetryClass::MayHaveHappened)
        })
    }

    /// Drops everything: whoever waits is told so.
    pub fn end(&self, error: Option<ClientError>) {
        let mut state = self.state.lock();
        state.is_over = true;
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
    fn an_ack_for_all_is_not_for_what_came_later() {
        let outbox = Outbox::default();
        outbox.ack_all(true);
        [9, 10, 5, 10].into_iter().for_each(|at| outbox.took((0, at), None));
        assert_eq!(outbox.settle((0, 10), true), [(9, 1)]);
        assert_eq!(outbox.settle((0, 10), true), [], "its second copy");
    }

    #[test]
    fn a_late_ack_is_remembered_for_as_long_as_the_second_copy_may_wait() {
        let outbox = Outbox::default();
        let ago = Instant::now()
            .checked_sub(LATE + Duration::from_secs(1))
            .expect("a past");
        outbox.state.lock().late.noted.extend([((0, 1), ago), ((0, 2), ago)]);
        assert!(!outbox.was_settled((0, 1)));
        outbox.set_ack_wait(Duration::MAX);
        outbox.note_late([(0, 3)]);
        assert!(outbox.was_settled((0, 2)));
    }

    #[tokio::test]
    async fn only_a_few_acks_that_nobody_waits_for_are_held_back() {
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
        (0..WORTH_A_FRAME).for_each(|_| ack(AckKind::Done, None));
        assert_eq!(taken(later), Some(WORTH_A_FRAME));
        ack(AckKind::Done, None);
        let soon = Some(Instant::now() + Duration::from_millis(5));
        assert_eq!(outbox.take(100, soon).await.len(), 1);
    }
}
