//! Replaces the outlines in a reader's read-ahead with their batches. The reading node downloads them, whichever replica
//! has supplied the outlines.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;

use super::{Prefetched, ShardReader, damaged};
use crate::error::ReadError;
use crate::model::batch::BatchView;
use crate::model::{Sequence, StoredBatch};
use crate::tier::{Frames, TierError};
use crate::wire::outline::{self, Batches};

/// Maximum number of frames that are downloaded ahead of one reader.
const WINDOW_MAX: usize = 32;
/// Time for which a new session waits to learn whether the tier has recovered.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Downloads {
    pub frames: Arc<Frames>,
    needs_payloads: bool,
    timeout: Option<Duration>,
    /// The outline that the last step failed to download, and the shard's `last_deletion` at that time.
    awaited: Option<(StoredBatch, u64)>,
    /// The outline whose object was last found missing. A rewrite may have replaced it, so it is read again once.
    reread: Option<bytes::Bytes>,
    /// The number of frames to download ahead. It starts at 0, so that a get makes one request.
    window: usize,
    /// The end of the last frame that was expanded, and of the last one that was considered for a download.
    expanded_to: Sequence,
    requested_to: Sequence,
}

impl Downloads {
    pub fn new(frames: Arc<Frames>) -> Self {
        Self {
            frames,
            needs_payloads: true,
            timeout: None,
            awaited: None,
            reread: None,
            window: 0,
            expanded_to: Sequence::new(0),
            requested_to: Sequence::new(0),
        }
    }
}

impl ShardReader {
    /// Delivers the [skeletons](BatchView::skeleton) of offloaded messages, so that the reader never waits for the tier.
    /// The deliveries must not be sent to a client.
    pub fn without_payloads(mut self) -> Self {
        self.downloads.needs_payloads = false;
        self
    }

    /// Limits the time for which a step waits for the tier. It then does not wait for a stalled tier at all. The download
    /// continues in either case.
    pub fn set_download_timeout(&mut self, timeout: Duration) {
        self.downloads.timeout = Some(timeout);
    }

    /// Fails while the frame that the last step failed to download is still needed and unavailable.
    pub fn check_download(&mut self) -> Result<(), ReadError> {
        if let Some((record, last_deletion)) = self.downloads.awaited.clone()
            && self.positions().floor < record.end()
            && self.positions().last_deletion == last_deletion
        {
            let frames = &self.downloads.frames;
            let downloaded = frames.get(self.shard(), &record).now_or_never();
            let downloaded = downloaded.ok_or_else(|| frames.pending_error(self.shard(), record.base))?;
            if !self.rereads(&record, &downloaded) {
                downloaded?;
            }
        }
        self.downloads.awaited = None;
        Ok(())
    }

    /// Waits for the frame that the last step failed to download, without keeping the read-ahead in memory.
    pub async fn wait_for_download(&mut self) -> Result<(), ReadError> {
        let (record, _) = self.downloads.awaited.take().ok_or(TierError::Retrying)?;
        self.drop_read_ahead();
        let downloaded = self.downloads.frames.get(self.shard(), &record).await;
        if !self.rereads(&record, &downloaded) {
            downloaded?;
        }
        Ok(())
    }

    /// Drops the read-ahead if the frame of an outline is found lost for the first time. Returns whether it did.
    fn rereads(&mut self, record: &StoredBatch, downloaded: &Result<Batches, TierError>) -> bool {
        let is_lost = matches!(downloaded, Err(TierError::Lost { .. }));
        let is_first = is_lost && self.downloads.reread.replace(record.batch.clone()).as_ref() != Some(&record.batch);
        if is_first {
            self.downloads.awaited = None;
            self.drop_read_ahead();
        }
        is_first
    }

    /// Fails if the reader will need a frame that is known to be unavailable. Clients limit and pace only their attempts to
    /// open a session, so a session that fails after it has opened would be reopened forever.
    pub async fn check_tier(&mut self) -> Result<(), ReadError> {
        let (frames, from) = (&self.downloads.frames, self.next.max(self.positions().floor));
        if let Some(record) = frames.first_failed(self.shard(), from)
            && self.has_match(&record.clone().into())?
        {
            let retry = tokio::time::timeout(RETRY_TIMEOUT, frames.get(self.shard(), &record));
            retry
                .await
                .map_err(|_| frames.pending_error(self.shard(), record.base))??;
        }
        Ok(())
    }

    pub(super) fn is_at_outline(&self) -> bool {
        self.ahead.front().is_some_and(is_unexpanded)
    }

    /// Replaces the first outline with its batches, or marks it as having no match. It can also drop the read-ahead instead.
    /// Cancel safe.
    pub(super) async fn expand_outline(&mut self) -> Result<(), ReadError> {
        self.download_ahead()?;
        let Some(first) = self.ahead.front() else { return Ok(()) };
        let batches = if !self.has_match(first)? {
            None
        } else if self.downloads.needs_payloads {
            let download = self.downloads.frames.get(self.shard(), &first.batch);
            let timeout = match self.downloads.timeout {
                Some(_) if self.downloads.frames.is_stalled(self.shard(), first.batch.base) => Duration::ZERO,
                timeout => timeout.unwrap_or(Duration::MAX),
            };
            let downloaded = tokio::time::timeout(timeout, download)
                .await
                .unwrap_or(Err(TierError::TimedOut));
            let record = first.batch.clone();
            if self.rereads(&record, &downloaded) {
                return Ok(());
            }
            self.downloads.awaited = downloaded.is_err().then(|| (record, self.positions().last_deletion));
            Some(downloaded?)
        } else {
            Some(outline::skeletons(&first.batch).map_err(damaged)?)
        };
        let Some(mut first) = self.ahead.pop_front() else {
            return Ok(());
        };
        let Some(batches) = batches else {
            first.offsets = Some(Vec::new());
            self.ahead.push_front(first);
            return Ok(());
        };
        for (batch, holes) in outline::split_holes(&batches, first.holes.as_deref().unwrap_or_default())
            .into_iter()
            .rev()
        {
            let holes = first.holes.is_some().then_some(holes);
            self.ahead.push_front(Prefetched {
                batch,
                holes,
                offsets: None,
            });
        }
        self.drop_passed();
        Ok(())
    }

    /// Starts downloading the following frames. The window grows while the reader visits consecutive frames.
    fn download_ahead(&mut self) -> Result<(), ReadError> {
        let downloads = &mut self.downloads;
        let Some(first) = self.ahead.front().filter(|_| downloads.needs_payloads) else {
            return Ok(());
        };
        if first.batch.base == downloads.expanded_to {
            downloads.window = (downloads.window * 2).clamp(2, WINDOW_MAX);
        } else if first.batch.end() != downloads.expanded_to {
            (downloads.window, downloads.requested_to) = (0, first.batch.end());
        }
        downloads.expanded_to = first.batch.end();
        for ahead in self.ahead.iter().skip(1).take(self.downloads.window) {
            if is_unexpanded(ahead) && ahead.batch.base >= self.downloads.requested_to {
                if self.has_match(ahead)? && !self.downloads.frames.prefetch(self.shard(), &ahead.batch) {
                    break;
                }
                self.downloads.requested_to = ahead.batch.end();
            }
        }
        Ok(())
    }

    /// Returns whether an outline has a retained message that matches the filters, at or after the reader's position.
    fn has_match(&self, ahead: &Prefetched) -> Result<bool, ReadError> {
        let Some(holes) = self.holes(ahead, &self.intact())? else {
            return Ok(false);
        };
        let (record, from) = (&ahead.batch, self.next.max(ahead.batch.base));
        let is_wanted = |at: Sequence| at >= from && holes.binary_search(&(at.since(record.base) as u32)).is_err();
        let Some(filters) = &self.filters else {
            return Ok((from.get()..record.end().get()).map(Sequence::new).any(is_wanted));
        };
        for batch in outline::skeletons(record).map_err(damaged)?.iter() {
            for brief in BatchView::trusted(batch.batch.clone()).map_err(damaged)?.briefs() {
                let brief = brief.map_err(damaged)?;
                if filters.matches_bytes(brief.subject) && batch.sequence_of(brief.position).is_some_and(is_wanted) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

fn is_unexpanded(ahead: &Prefetched) -> bool {
    ahead.offsets.is_none() && outline::is_outline(&ahead.batch.batch)
}
