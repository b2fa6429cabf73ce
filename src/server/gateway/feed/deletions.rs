//! Selects the deleted messages that a feed sends with each frame.
//!
//! Deletions are sent in ascending order, so that the removal of a delete marker does not overtake that of the values which
//! it hides. A scan of the whole shard finds those that the shard does not remember. A *version* is a value of `Positions::last_deletion`.
//!
//! A feed that falls behind during a scan finishes the scan first, and can then break that order. Publishes would stop
//! during the scan if confirmations waited for deletions, so they wait only for the deletions of scheduled messages.

use std::collections::BTreeMap;

use super::source::FeedSource;
use crate::broker::error::ReadError;
use crate::model::Sequence;
use crate::wire::internal as pb;

/// Maximum number of batches whose deleted messages are listed in one frame.
const PAGE_BATCHES_MAX: usize = 64;
/// Maximum number of batches that one step of a scan queues.
const SCANNED_BATCHES_MAX: usize = 1_024;
/// Number of queued batches at which further deletions are left to a scan.
const QUEUED_BATCHES_MAX: usize = 4_096;
/// The same limit for their deleted messages.
const QUEUED_MESSAGES_MAX: usize = 250_000;

struct Scan {
    next: Sequence,
    /// The version at which the scan started.
    covers: u64,
}

#[derive(Default)]
pub(super) struct DeletionQueue {
    /// The unsent deletions, by the first sequence of their batch.
    batches: BTreeMap<u64, pb::DeletedRecords>,
    scan: Option<Scan>,
    /// Some deletions are neither queued nor covered by the running scan.
    needs_scan: bool,
    /// The shard's version when it was last checked.
    seen: u64,
    /// The version up to which all deletions are queued or sent.
    queued: u64,
    sent: u64,
}

impl DeletionQueue {
    /// Returns the queue for a receiver that has all deletions up to `version`.
    pub fn after(version: u64) -> Self {
        Self {
            seen: version,
            ..Self::default()
        }
    }

    /// Returns the version up to which all deletions have been sent.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns the next page, in ascending order. The previous one must have been sent.
    pub async fn next_page(&mut self, source: &mut impl FeedSource) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        let recent = self.read_recent(source).await?;
        let is_drained = self.batches.is_empty();
        if is_drained {
            self.sent = self.queued;
        }
        let scans = is_drained && (self.scan.is_some() || self.needs_scan);
        if scans {
            self.continue_scan(source).await?;
        }
        self.add_recent(recent);
        if scans {
            // The scan may have read deletions that followed some in earlier batches.
            let recent = self.read_recent(source).await?;
            self.add_recent(recent);
        }
        if self.scan.is_none() && !self.needs_scan {
            self.queued = self.seen;
        }
        if self.batches.is_empty() {
            self.sent = self.queued;
        }
        let lowest = std::iter::from_fn(|| self.batches.pop_first().map(|(_, batch)| batch));
        Ok(lowest.take(PAGE_BATCHES_MAX).collect())
    }

    /// Returns the deletions since the previous call, and requests a scan for those that it omits.
    async fn read_recent(&mut self, source: &mut impl FeedSource) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        let range = pb::DeletionRange {
            after: self.seen,
            upto: source.positions().last_deletion,
        };
        if range.upto <= range.after {
            return Ok(Vec::new());
        }
        self.seen = range.upto;
        let messages: usize = self.batches.values().map(|batch| batch.offsets.len()).sum();
        self.needs_scan |= self.batches.len() >= QUEUED_BATCHES_MAX || messages >= QUEUED_MESSAGES_MAX;
        if self.needs_scan {
            // Let the queue drain, so that an overloaded feed still finishes its scans.
            return Ok(Vec::new());
        }
        let recent = source.recent_deletions(range).await?;
        self.needs_scan = !recent.is_complete;
        Ok(recent.deleted)
    }

    /// Scans until it has queued some batches, or no scan is needed.
    async fn continue_scan(&mut self, source: &mut impl FeedSource) -> Result<(), ReadError> {
        while self.batches.is_empty() {
            if self.scan.is_none() && std::mem::take(&mut self.needs_scan) {
                // The first retained message may be in the middle of a batch.
                self.scan = Some(Scan {
                    next: Sequence::FIRST,
                    covers: self.seen,
                });
            }
            let Some(scan) = &mut self.scan else { break };
            let found = source.deleted(scan.next).await?;
            let found = found.into_iter().take(SCANNED_BATCHES_MAX);
            self.batches.extend(found.map(|batch| (batch.base, batch)));
            match self.batches.last_key_value() {
                Some((base, _)) => scan.next = Sequence::new(base + 1),
                None => {
                    self.queued = scan.covers;
                    self.scan = None;
                }
            }
        }
        Ok(())
    }

    /// Queues the recent deletions, except those that a scan has yet to reach.
    fn add_recent(&mut self, recent: Vec<pb::DeletedRecords>) {
        if self.needs_scan {
            return;
        }
        let scanned = self.scan.as_ref().map_or(u64::MAX, |scan| scan.next.get());
        let recent = recent.into_iter().filter(|batch| batch.base < scanned);
        self.batches.extend(recent.map(|batch| (batch.base, batch)));
    }
}
