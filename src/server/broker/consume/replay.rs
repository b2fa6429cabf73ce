//! Replays a shard's messages at their original pace. Runs on the leader; a new leader continues from the last
//! delivered message.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Consumers;
use crate::ShardSource;
use crate::error::ReadError;
use crate::machine::ConsumerStatus;
use crate::model::subject::FilterSet;
use crate::model::{Sequence, TimeUs};
use crate::raft::{Group, ShardHandle};
use crate::read::reader::{ShardReader, Step};

/// If delivery falls further behind the original pace than this, the replay continues from the current time instead of
/// catching up.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(1);
const READ_BYTES_MAX: u64 = 4 << 20;

pub(super) struct Replay {
    reader: ShardReader,
    /// Messages below this sequence may be delivered.
    until: Sequence,
    /// End sequence and append time of the next batch, which is not due yet.
    ahead: Option<(Sequence, TimeUs)>,
    /// Delivery time and append time of the last released batch.
    last: Option<(Instant, TimeUs)>,
}

impl Replay {
    /// Starts the replay at the consumer's position.
    pub async fn new(
        consumers: &Consumers,
        shared: &Arc<ShardHandle>,
        group: &Group,
        consumer: &ConsumerStatus,
    ) -> Result<Self, ReadError> {
        let spec = consumer.consumer.spec.clone().unwrap_or_default();
        let filters = if spec.filters.is_empty() {
            None
        } else {
            FilterSet::parse(&spec.filters).ok()
        };
        let source = || ShardSource::Local {
            shared: shared.clone(),
            group: group.clone(),
        };
        let next = Sequence::new(consumer.next);
        let mut last = None;
        if consumer.delivered > 0 && consumer.next > 1 {
            let before = Sequence::new(consumer.next - 1);
            let mut reader = ShardReader::new(&consumers.replicas, source(), before, None).without_payloads();
            reader.read_range(before, next);
            if let Step::Deliver(delivery) = reader.step(1, READ_BYTES_MAX).await? {
                // Credit the time that has passed since the last delivery. Otherwise the delay would restart with each
                // request, and a client that calls only occasionally would wait forever.
                let idle_us = consumers
                    .clock
                    .delivery_now_us()
                    .saturating_sub(consumer.advanced.get());
                last = Some((Instant::now(), delivery.append_time.plus_us(idle_us)));
            }
        }
        Ok(Self {
            reader: ShardReader::new(&consumers.replicas, source(), next, filters).without_payloads(),
            until: next,
            ahead: None,
            last,
        })
    }

    /// Returns the sequence below which messages may be delivered, given the consumer's position `next`. Also returns
    /// the time at which the next batch is due.
    pub async fn poll(&mut self, next: Sequence, now: Instant) -> Result<(Sequence, Option<Instant>), ReadError> {
        if next < self.until {
            return Ok((self.until, None));
        }
        let (end, time) = match self.ahead {
            Some(ahead) if ahead.0 > next => ahead,
            Some(_) | None => {
                self.reader.read_range(next, Sequence::new(u64::MAX));
                match self.reader.step(u64::MAX, READ_BYTES_MAX).await? {
                    Step::Deliver(delivery) => (self.reader.next(), delivery.append_time),
                    // Skipped messages cause no delay.
                    Step::Skipped | Step::Truncated { .. } => {
                        self.until = self.reader.next();
                        return Ok((self.until, None));
                    }
                    Step::AtTail(_) => return Ok((next, None)),
                }
            }
        };
        let due = due(self.last, time, now);
        if due > now {
            self.ahead = Some((end, time));
            return Ok((next, Some(due)));
        }
        (self.until, self.ahead, self.last) = (end, None, Some((due, time)));
        Ok((end, None))
    }
}

/// Returns the delivery time of a batch that was appended at `time`.
fn due(last: Option<(Instant, TimeUs)>, time: TimeUs, now: Instant) -> Instant {
    let due = last.map_or(now, |(at, before)| {
        at + Duration::from_micros(time.get().saturating_sub(before.get()))
    });
    if now.saturating_duration_since(due) > CATCH_UP_LIMIT {
        now
    } else {
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_keeps_gaps_without_catching_up() {
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        let stored = |seconds: u64| TimeUs::new(1_000_000 * seconds);
        assert_eq!(due(None, stored(500), now), now);
        let last = Some((now, stored(500)));
        assert_eq!(due(last, stored(507), now), now + 7 * second);
        // A small delay does not shift the schedule.
        assert_eq!(due(last, stored(507), now + 7 * second + second / 2), now + 7 * second);
        assert_eq!(due(last, stored(507), now + 20 * second), now + 20 * second);
        assert_eq!(due(last, stored(499), now), now, "a clock was set back");
    }
}
