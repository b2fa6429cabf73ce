//! Sends the objects of one shard to the cluster during a restore.
//!
//! Requests go to the shard's leader, which each response names. A pipelined request names the sequence at which the
//! previous request ends. A failed request is repeated after all earlier requests have succeeded. State pieces, the request
//! that reaches a point in time, and restores with a rate limit are not pipelined.

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, StreamExt as _};
use mainstem_client::proto::{BackupPiece, RestoreShardResponse, Stream};
use mainstem_client::{Client, ClientError};

use super::Error;
use super::object::ObjectRef;
use super::progress::Progress;
use super::retrying;
use super::store::Store;

/// Size limit of a request with more than one piece.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Maximum number of requests in flight for a shard, so that uploads overlap with replication and fsyncs.
const PIPELINE_DEPTH: usize = 3;

/// The pieces of a request, and the result of its first attempt.
type Attempt = (Vec<BackupPiece>, Result<RestoreShardResponse, ClientError>);

/// The requests in flight, in the order of their pieces.
#[derive(Default)]
struct Pipeline<'a> {
    requests: FuturesOrdered<LocalBoxFuture<'a, Attempt>>,
    /// The sequence after the messages of the newest request.
    end: Option<u64>,
}

/// The progress of one shard.
pub(super) struct ShardUpload<'a> {
    pub(super) client: &'a Client,
    pub(super) store: &'a Store,
    pub(super) progress: &'a Progress,
    pub(super) stream: &'a Stream,
    pub(super) index: u32,
    pub(super) tail: u64,
    pub(super) until_us: Option<u64>,
    pub(super) reached_until: bool,
    /// The first sequence that comes from the run after the point in time.
    pub(super) later_from: u64,
    /// The number of deleted messages in the pieces of that run. The last piece can extend past the point in time.
    pub(super) deleted: u64,
}

impl<'a> ShardUpload<'a> {
    /// Sends the pieces of each object while the next object is downloaded. Returns when all of them are stored.
    pub(super) async fn transfer<'o>(&mut self, mut objects: impl Iterator<Item = &'o ObjectRef>) -> Result<(), Error> {
        let store = self.store;
        let read = async |object: Option<&ObjectRef>| match object {
            Some(object) => object.read::<BackupPiece>(store).await.map(Some),
            None => Ok(None),
        };
        let mut pipeline = Pipeline::default();
        let mut next = read(objects.next()).await?;
        while let Some(pieces) = next {
            let (sent, following) = tokio::join!(self.send(&mut pipeline, pieces), read(objects.next()));
            sent?;
            if self.reached_until {
                break;
            }
            next = following?;
        }
        self.drain(&mut pipeline, 0).await
    }

    async fn send(&mut self, pipeline: &mut Pipeline<'a>, mut pieces: Vec<BackupPiece>) -> Result<(), Error> {
        // The segments of two runs can overlap.
        let sent = self.tail.max(pipeline.end.unwrap_or(0));
        pieces.retain(|piece| piece.range.is_none_or(|range| range.end > sent));
        let until_us = self.until_us.unwrap_or(u64::MAX);
        let is_too_late = |piece: &BackupPiece| piece.range.is_some_and(|range| range.first_time_us > until_us);
        let cut = pieces.iter().position(is_too_late);
        let mut rest = &pieces[..cut.unwrap_or(pieces.len())];
        for range in rest.iter().filter_map(|piece| piece.range) {
            if range.end > self.later_from {
                self.deleted += range.end.saturating_sub(range.first).saturating_sub(range.messages);
            }
        }
        while !rest.is_empty() && !self.reached_until {
            let (mut count, mut bytes) = (1_usize, rest[0].data.len());
            while let Some(piece) = rest.get(count).filter(|p| bytes + p.data.len() <= REQUEST_BYTES_MAX) {
                (count, bytes) = (count + 1, bytes + piece.data.len());
            }
            let (batch, remaining) = rest.split_at(count);
            self.submit(pipeline, batch.to_vec()).await?;
            rest = remaining;
        }
        if cut.is_some() {
            self.drain(pipeline, 0).await?;
            self.reached_until = true;
        }
        Ok(())
    }

    /// Starts a request, and waits until the next request may start.
    async fn submit(&mut self, pipeline: &mut Pipeline<'a>, pieces: Vec<BackupPiece>) -> Result<(), Error> {
        let (client, stream, index, until_us) = (self.client, self.stream, self.index, self.until_us);
        // Another request can follow only if the tail after this request is known in advance.
        let is_stored_whole = |piece: &BackupPiece| {
            let limit_us = until_us.unwrap_or(u64::MAX);
            piece.range.is_some_and(|range| range.last_time_us <= limit_us)
        };
        let can_overlap = !self.progress.is_rate_limited() && pieces.iter().all(is_stored_whole);
        if !can_overlap {
            self.drain(pipeline, 0).await?;
        }
        let after = if pipeline.requests.is_empty() {
            None
        } else {
            pipeline.end
        };
        pipeline.end = pieces.last().and_then(|piece| piece.range).map(|range| range.end);
        let request = async move {
            let call = client.restore_shard_after(stream, index, pieces.clone(), until_us, after);
            let result = call.await;
            (pieces, result)
        };
        pipeline.requests.push_back(request.boxed_local());
        self.drain(pipeline, if can_overlap { PIPELINE_DEPTH - 1 } else { 0 })
            .await
    }

    /// Completes the oldest requests until at most `keep` are in flight.
    async fn drain(&mut self, pipeline: &mut Pipeline<'a>, keep: usize) -> Result<(), Error> {
        let (client, stream, index, until_us) = (self.client, self.stream, self.index, self.until_us);
        while pipeline.requests.len() > keep
            && let Some((pieces, result)) = pipeline.requests.next().await
        {
            let response = match result {
                Ok(response) => response,
                // The request may have failed only because an earlier one did. All earlier pieces are stored by now.
                Err(_) => {
                    retrying(self.store, async || {
                        client.restore_shard(stream, index, pieces.clone(), until_us).await
                    })
                    .await?
                }
            };
            self.tail = self.tail.max(response.tail);
            self.reached_until |= response.reached_until;
            self.progress
                .advance(pieces.iter().map(|piece| piece.data.len()).sum())
                .await;
        }
        Ok(())
    }
}
