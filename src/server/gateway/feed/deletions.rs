//! Selects the deleted messages that a feed sends with each frame.
//!
//! The latest deletions come first, so that they accompany the messages that caused them. A scan of the whole shard finds
//! those that the shard does not remember. A *version* is a value of `Positions::last_deletion`.

use std::collections::{HashSet, VecDeque};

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
    batches: VecDeque<pb::DeletedRecords>,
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
        if self.batches.is_empty() {
            self.sent = self.queued;
            self.continue_scan(source).await?;
        }
        if self.scan.is_none() && !self.needs_scan {
            self.queued = self.seen;
        }
        self.prepend(recent);
        if self.batches.is_empty() {
            self.sent = self.queued;
            self.batches.shrink_to_fit();
        }
        let count = self.batches.len().min(PAGE_BATCHES_MAX);
        let mut page = Vec::from_iter(self.batches.drain(..count));
        page.sort_unstable_by_key(|batch| batch.base);
        Ok(page)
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
        let messages: usize = self.batches.iter().map(|batch| batch.offsets.len()).sum();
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
            self.batches.extend(found.into_iter().take(SCANNED_BATCHES_MAX));
            match self.batches.back() {
                Some(last) => scan.next = Sequence::new(last.base + 1),
                None => {
                    self.queued = scan.covers;
                    self.scan = None;
                }
            }
        }
        Ok(())
    }

    fn prepend(&mut self, recent: Vec<pb::DeletedRecords>) {
        if recent.is_empty() {
            return;
        }
        let replaced: HashSet<u64> = recent.iter().map(|batch| batch.base).collect();
        self.batches.retain(|batch| !replaced.contains(&batch.base));
        for batch in recent.into_iter().rev() {
            self.batches.push_front(batch);
        }
    }
}
