//! Holds republished messages until their stream's standby has confirmed them. Each shard waits independently.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::feed::{Event, Queued, record_dropped};
use crate::broker::Broker;
use crate::broker::error::ReadError;
use crate::model::{Sequence, ShardId};

/// Time after which an event is dropped, because all streams share the memory of the queue.
const HOLD_TIMEOUT: Duration = Duration::from_secs(60);

/// The end of the messages that an event reveals.
#[derive(Clone, Copy)]
pub struct Revealed {
    pub(super) shard: ShardId,
    pub(super) end: Sequence,
    pub(super) is_confirmed: bool,
}

struct Held {
    queued: Queued,
    revealed: Revealed,
    deadline: Instant,
}

pub(super) struct UnconfirmedEvents {
    broker: Arc<Broker>,
    /// The wait for each shard's oldest event.
    oldest: FuturesUnordered<BoxFuture<'static, (Held, Result<(), ReadError>)>>,
    /// The later events of each shard in `oldest`.
    later: BTreeMap<ShardId, VecDeque<Held>>,
}

impl UnconfirmedEvents {
    pub fn new(broker: Arc<Broker>) -> Self {
        Self {
            broker,
            oldest: FuturesUnordered::new(),
            later: BTreeMap::new(),
        }
    }

    /// Holds an event, or returns it if it can be sent now.
    pub fn admit(&mut self, queued: Queued) -> Option<Event> {
        let Event::Stored { revealed, .. } = queued.0 else {
            return Some(queued.0);
        };
        let held = Held {
            queued,
            revealed,
            deadline: Instant::now() + HOLD_TIMEOUT,
        };
        match self.later.get_mut(&revealed.shard) {
            Some(later) => later.push_back(held),
            None if revealed.is_confirmed => return Some(held.queued.0),
            None => {
                self.later.insert(revealed.shard, VecDeque::new());
                self.wait_for(held);
            }
        }
        None
    }

    fn wait_for(&self, held: Held) {
        let Revealed { shard, end, .. } = held.revealed;
        let confirmed = self
            .broker
            .replicas()
            .state_when(shard, held.deadline, move |at| at.visible_tail() >= end);
        self.oldest.push(Box::pin(async { (held, confirmed.await.map(drop)) }));
    }

    /// Returns the next confirmed event, or `None` if no event is held. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            let (held, confirmed) = self.oldest.next().await?;
            let shard = held.revealed.shard;
            match self.later.get_mut(&shard).and_then(VecDeque::pop_front) {
                Some(next) => self.wait_for(next),
                None => drop(self.later.remove(&shard)),
            }
            let (event, _) = held.queued;
            let Err(error) = confirmed else { return Some(event) };
            let (stream, count, _) = event.size();
            record_dropped(stream, count as u64, error);
        }
    }
}
