//! Runs the reconciler's steps for different streams concurrently, and at most one step per stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::model::StreamId;

/// Maximum number of steps in progress. The log entries of concurrent steps share fsyncs.
const CONCURRENT_STEPS_MAX: usize = 64;

/// The result of a step for one stream.
#[derive(Debug, Clone, Copy)]
pub(super) enum StepOutcome {
    Reconciled,
    /// The stream needs another step in the reconciler's next round.
    Waiting,
    /// The stream needs another step immediately.
    Repeat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Queued,
    Running,
    /// The running step may have missed a change, so it must be repeated.
    Outdated,
}

/// The streams that have unfinished work.
pub(super) struct StepQueue<S, F> {
    step: S,
    states: BTreeMap<StreamId, State>,
    queued: VecDeque<StreamId>,
    running: FuturesUnordered<F>,
}

impl<S: Fn(StreamId) -> F, F: Future<Output = (StreamId, StepOutcome)>> StepQueue<S, F> {
    pub fn new(step: S) -> Self {
        Self {
            step,
            states: BTreeMap::new(),
            queued: VecDeque::new(),
            running: FuturesUnordered::new(),
        }
    }

    pub fn unfinished(&self) -> BTreeSet<StreamId> {
        self.states.keys().copied().collect()
    }

    /// Ensures that a step for the stream starts after this call.
    pub fn push(&mut self, id: StreamId) {
        let state = self.states.entry(id).or_insert(State::Waiting);
        match *state {
            State::Waiting => {
                *state = State::Queued;
                self.queued.push_back(id);
            }
            State::Running => *state = State::Outdated,
            State::Queued | State::Outdated => {}
        }
    }

    /// Runs steps until `until` completes. Unfinished steps continue in the next call.
    pub async fn drive_until<T>(&mut self, until: impl Future<Output = T>) -> T {
        let mut until = std::pin::pin!(until);
        loop {
            while self.running.len() < CONCURRENT_STEPS_MAX
                && let Some(id) = self.queued.pop_front()
            {
                self.states.insert(id, State::Running);
                self.running.push((self.step)(id));
            }
            tokio::select! {
                biased;
                Some((id, outcome)) = self.running.next() => self.finish(id, outcome),
                output = &mut until => return output,
            }
            tokio::task::consume_budget().await;
        }
    }

    fn finish(&mut self, id: StreamId, outcome: StepOutcome) {
        let is_outdated = self.states.remove(&id) == Some(State::Outdated);
        match (is_outdated, outcome) {
            (true, _) | (false, StepOutcome::Repeat) => self.push(id),
            (false, StepOutcome::Waiting) => {
                self.states.insert(id, State::Waiting);
            }
            (false, StepOutcome::Reconciled) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn blocked_step_delays_only_its_stream_and_misses_no_change() {
        let (slow, fast) = (StreamId::new(1), StreamId::new(2));
        let (started, unblocked) = (&RefCell::new(Vec::new()), &CancellationToken::new());
        let mut queue = StepQueue::new(move |id| async move {
            started.borrow_mut().push(id);
            if id == fast {
                return (id, StepOutcome::Waiting);
            }
            unblocked.cancelled().await;
            (id, StepOutcome::Reconciled)
        });
        for _ in 0..2 {
            queue.push(slow);
            queue.push(fast);
            queue.drive_until(ready(())).await;
        }
        assert_eq!(started.take(), [slow, fast, fast]);
        unblocked.cancel();
        queue.drive_until(ready(())).await;
        assert_eq!(started.take(), [slow]);
        assert_eq!(queue.unfinished(), BTreeSet::from([fast]));
    }
}
