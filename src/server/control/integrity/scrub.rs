//! The scrubber: reads the Raft log and all applied state, so that damage is repaired before a second replica has it too.
//!
//! Batches are read through the page cache, so damage to the disk under a cached page is found only after that page is
//! evicted.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Integrity;
use crate::base::metric_names as names;
use crate::model::{Sequence, ShardId};
use crate::storage::{Scrubbed, StateDb, StorageError};

/// The pause after a pass is this many times as long as the pass took, within the following limits.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(30);
const PAUSE_MAX: Duration = Duration::from_hours(24);
/// Minimum interval between writes of the list of damaged batches.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Each shard counts as at least this many bytes, so that the rate also limits the CPU time for many small shards.
const SHARD_COST_MIN: u64 = 256 << 10;
/// A step continues with further shards until it has reached this cost.
const STEP_COST: u64 = 512 << 10;

/// The messages that a pass has yet to verify.
struct BatchScrub {
    remaining: Vec<(ShardId, Range<Sequence>)>,
    /// The number of sequences verified so far.
    verified: u64,
    first_error: Option<StorageError>,
}

impl BatchScrub {
    /// Verifies the next batches. An error skips the rest of its shard.
    fn step(&mut self, state: &StateDb) -> Scrubbed {
        let mut total = Scrubbed::default();
        while total.cost < STEP_COST
            && let Some((shard, range)) = self.remaining.pop()
        {
            let (work, next) = state.scrub_batches(shard, range.clone()).unwrap_or_else(|error| {
                self.first_error.get_or_insert(error);
                (Scrubbed::default(), range.end)
            });
            self.verified += next.min(range.end).since(range.start);
            total.bytes += work.bytes;
            if next < range.end {
                self.remaining.push((shard, next..range.end));
                total.cost += work.cost;
                break;
            }
            total.cost += work.cost.max(SHARD_COST_MIN);
        }
        total
    }
}

/// The progress of the latest requested verification.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// The number of the latest request that has been completed.
    pub completed: u64,
    pub bytes: u64,
    pub percent: u32,
    /// The number of batches that the node had repaired when the verification started.
    pub repaired_before: u64,
    pub error: Option<StorageError>,
}

#[derive(Debug, Clone, Copy)]
enum Pace {
    /// A background pass, at this many bytes per second.
    Limited(u64),
    /// A requested pass, which reports its progress.
    Unlimited,
}

impl Integrity {
    pub(super) async fn scrub(&self, rate: u64) {
        tokio::join!(
            self.scrub_in_background(rate),
            self.scrub_on_request(),
            self.persist_damage()
        );
    }

    /// Checks the batches that were damaged before the restart, and then saves the list whenever it changes.
    async fn persist_damage(&self) {
        let mut changes = self.local.groups.state().damaged_batches();
        let rechecked = self.with_state(|state| {
            state.recheck_saved_damage();
            state.save_damaged_batches()
        });
        let mut saved = rechecked.await;
        loop {
            if let Err(error) = saved {
                tracing::warn!(%error, "damaged batches may be detected late after a restart");
            }
            if changes.changed().await.is_err() {
                return;
            }
            saved = self.with_state(StateDb::save_damaged_batches).await;
            sleep(SAVE_INTERVAL).await;
        }
    }

    async fn scrub_in_background(&self, rate: u64) {
        if rate == 0 {
            return;
        }
        let mut took = Duration::ZERO;
        loop {
            sleep((took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
            let started = Instant::now();
            if let Err(error) = self.pass(Pace::Limited(rate)).await {
                tracing::error!(%error, "the scrubber could not verify all data");
            }
            took = started.elapsed();
        }
    }

    async fn scrub_on_request(&self) {
        let (mut requests, mut completed) = (self.requested.subscribe(), 0);
        loop {
            let Ok(number) = requests
                .wait_for(|number| *number > completed)
                .await
                .map(|number| *number)
            else {
                return;
            };
            *self.progress.lock() = Progress {
                repaired_before: self.repaired.load(Ordering::Relaxed),
                ..Progress::default()
            };
            let result = self.pass(Pace::Unlimited).await;
            let result = result.and(self.repair_all(self.listed()).await);
            completed = number;
            let mut progress = self.progress.lock();
            (progress.completed, progress.percent, progress.error) = (completed, 100, result.err());
        }
    }

    /// Verifies the log, the batches that exist now, and the index. Continues after an error, and returns the first one.
    async fn pass(&self, pace: Pace) -> Result<(), StorageError> {
        let begun = self.with_state(|state| {
            state.begin_scrub();
            Ok(())
        });
        let mut result = begun.await.and(self.scrub_log(pace).await);
        // A table that is repaired before its records are read needs no restart.
        for table in self.with_state(|state| state.tables()).await? {
            match self.with_state(move |state| state.scrub_table(&table)).await {
                Ok(work) => self.account(pace, work, 0.0).await,
                Err(error) => result = result.and(Err(error)),
            }
        }
        let handles = self.local.groups.directory().all();
        let mut shards: Vec<_> = handles
            .into_iter()
            .map(|handle| (handle.shard, handle.positions()))
            .filter(|(_, at)| at.floor < at.tail)
            .map(|(shard, at)| (shard, at.floor..at.tail))
            .collect();
        // The position is not persisted. Vary the first shard, so that frequent restarts do not starve the last ones.
        let first = self.local.clock.now_us() as usize % shards.len().max(1);
        shards.rotate_left(first);
        let total = shards
            .iter()
            .map(|(_, range)| range.end.since(range.start))
            .sum::<u64>()
            .max(1);
        let mut batches = BatchScrub {
            remaining: shards,
            verified: 0,
            first_error: None,
        };
        while !batches.remaining.is_empty() {
            let (work, rest) = self.with_state(move |state| Ok((batches.step(state), batches))).await?;
            batches = rest;
            self.account(pace, work, batches.verified as f64 / total as f64).await;
        }
        result = result.and(batches.first_error.map_or(Ok(()), Err));
        let mut position = Some(Vec::new());
        while let Some(from) = position {
            let (work, next) = self.with_state(move |state| state.scrub_index(&from)).await?;
            position = next;
            self.account(pace, work, 1.0).await;
        }
        result.inspect(|()| metrics::counter!(names::STORAGE_SCRUB_PASSES_TOTAL).increment(1))
    }

    async fn scrub_log(&self, pace: Pace) -> Result<(), StorageError> {
        let log = self.local.groups.log().clone();
        let (mut scrub, mut result) = (self.with_state(move |_| log.scrub()).await?, Ok(()));
        loop {
            let (step, rest) = self.with_state(move |state| Ok((scrub.step(state), scrub))).await?;
            scrub = rest;
            match step {
                Some(Ok(work)) => self.account(pace, work, 0.0).await,
                Some(Err(error)) => result = result.and(Err(error)),
                None => return result,
            }
        }
    }

    /// Records a step after which the fraction `done` of the batches is verified, and waits as the rate requires.
    async fn account(&self, pace: Pace, work: Scrubbed, done: f64) {
        metrics::counter!(names::STORAGE_SCRUBBED_BYTES_TOTAL).increment(work.bytes);
        match pace {
            Pace::Limited(rate) => sleep(Duration::from_secs_f64(work.cost as f64 / rate as f64)).await,
            Pace::Unlimited => {
                let mut progress = self.progress.lock();
                progress.bytes += work.bytes;
                progress.percent = (done * 99.0) as u32;
            }
        }
    }
}
