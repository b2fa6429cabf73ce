//! Restores a shard from the objects of a tier.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::import::ImportTarget;
use super::recovery::{Recovered, Recovery};
use super::{BackupHandler, bad_request};
use crate::base::blocking::run_blocking;
use crate::base::{boxed, reason};
use crate::broker::error::ReadError;
use crate::wire::v1;
use crate::{Permission, RequestContext, ServiceError};

/// A call starts no further segment after this time.
const CALL_TIME: Duration = Duration::from_secs(4);
const CONCURRENT_DOWNLOADS: usize = 3;
/// Maximum number of ranges in a response. The last one also covers all later ones.
const SKIPPED_MAX: usize = 1_000;

/// One call's progress.
struct Call<'a> {
    context: &'a RequestContext,
    restore: v1::RestoreShardRequest,
    target: ImportTarget,
    accepts_loss: bool,
    response: v1::RestoreStoredShardResponse,
}

impl BackupHandler {
    /// Requires an administrator, because the nodes' credentials can read the streams of any namespace and cluster.
    #[boxed]
    pub async fn restore_stored_shard(
        &self,
        context: &RequestContext,
        request: v1::RestoreStoredShardRequest,
    ) -> Result<v1::RestoreStoredShardResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        self.control.catch_up().await?;
        let started = Instant::now();
        let restore = v1::RestoreShardRequest {
            namespace: request.namespace,
            name: request.name,
            stream_id: request.stream_id,
            shard: request.shard,
            ..Default::default()
        };
        let target = self.import_target(context, &restore).await?;
        let source = self.tier.open_stored(&request.source.unwrap_or_default()).await;
        let source = source.map_err(ReadError::from)?;
        if source.description.spec.is_none() || source.description.index != request.shard {
            return Err(bad_request(format!(
                "the source is not described as shard {}",
                request.shard
            )));
        }
        let (segments, next_page) = source.segments(&request.after).await.map_err(ReadError::from)?;
        let mut recovery = Recovery::new(
            &source.description,
            &source.state,
            target.floor()..target.tail,
            target.last_us,
        );
        let mut call = Call {
            response: v1::RestoreStoredShardResponse {
                after: request.after,
                tail: target.tail,
                ..Default::default()
            },
            context,
            restore,
            target,
            accepts_loss: request.accept_loss,
        };
        let mut segments = segments.into_iter();
        let mut downloads = VecDeque::new();
        loop {
            while downloads.len() < CONCURRENT_DOWNLOADS
                && let Some((name, bytes)) =
                    segments.find(|(name, _)| recovery.needs(name) && !source.state.is_unused(name))
            {
                downloads.push_back((source.download(name.clone()), name, bytes));
            }
            let Some((download, name, bytes)) = downloads.pop_front() else {
                break;
            };
            let after = name.to_string();
            // A later segment can have the messages of a damaged one. Otherwise they become a gap.
            if let Some(batches) = download.await.map_err(ReadError::from)? {
                let converted = run_blocking(move || recovery.add(&name, batches).map(|pieces| (recovery, pieces)));
                let pieces;
                (recovery, pieces) = converted.await.map_err(|_| ServiceError::stopping())??;
                if !self.store_recovered(&mut call, pieces).await? {
                    return Ok(call.response);
                }
            }
            call.response.after = after;
            call.response.bytes += bytes;
            // An error in a later segment would hide what this call has skipped.
            if started.elapsed() >= CALL_TIME || !call.response.skipped.is_empty() {
                return Ok(call.response);
            }
        }
        match next_page {
            Some(after) => call.response.after = after,
            None => {
                let (end, _) = source.newest().await.map_err(ReadError::from)?;
                call.response.done = self.store_recovered(&mut call, recovery.finish(end)).await?;
            }
        }
        Ok(call.response)
    }

    /// Stores pieces, and returns whether they are complete.
    async fn store_recovered(&self, call: &mut Call<'_>, pieces: Recovered) -> Result<bool, ServiceError> {
        if let Some(missing) = pieces.missing.first()
            && !call.accepts_loss
        {
            let message = format!(
                "the objects with sequences {} to {} of shard {} are missing, damaged or archived; restore them, or pass \
                 --accept-loss",
                missing.start,
                missing.end - 1,
                call.restore.shard
            );
            return Err(ServiceError::new(reason::DAMAGED, message));
        }
        let stored = self.import_contents(call.context, call.restore.clone(), &call.target.stream, pieces.contents);
        call.response.tail = Box::pin(stored).await?.tail;
        let skipped = &mut call.response.skipped;
        for range in pieces.missing {
            let merged = if skipped.len() == SKIPPED_MAX {
                skipped.pop()
            } else {
                None
            };
            skipped.push(v1::SkippedSequences {
                first: merged.map_or(range.start, |merged| merged.first),
                last: range.end - 1,
            });
        }
        Ok(pieces.is_complete)
    }
}
