//! Copies the needed objects to the tier's next location.
//!
//! During a move, uploads go to both locations, and nothing is rewritten or deleted. One pass over the outlines is therefore enough.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::store::Store;
use super::{Tier, TierError};
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::model::ShardId;
use crate::wire::outline::description::{description_key, state_key};
use crate::wire::outline::{self, SegmentName, object_key};
use crate::wire::v1;

/// A call starts no further copy after this time.
const CALL_TIME: Duration = Duration::from_secs(3);
const CONCURRENT_COPIES: usize = 4;

impl Tier {
    /// Checks that all nodes can use a location, and marks it. Returns its canonical form.
    #[boxed]
    pub async fn prepare_move(&self, location: &str) -> Result<String, TierError> {
        let store = Store::open(location, &self.cluster().cluster_id)?;
        if store.location != self.settings().location && self.is_current_location(&store).await? {
            let why = format!("{} is another path to the current location", store.location);
            return Err(TierError::Invalid(why));
        }
        self.probe(&store).await?;
        Ok(store.location)
    }

    /// Copies or verifies the objects from the request's position on.
    #[boxed]
    pub async fn move_part(&self, mut request: v1::MoveTierRequest) -> Result<v1::MoveTierResponse, ReadError> {
        let settings = self.settings();
        if settings.next_location != request.location || settings.move_id != request.move_id {
            return Err(TierError::Invalid(
                "the move was cancelled or replaced; repeat the command to start it again".into(),
            )
            .into());
        }
        let target = self.frames.open(&request.location, &self.cluster().cluster_id)?;
        let shards = self.shards();
        let started = Instant::now();
        let mut response = v1::MoveTierResponse::default();
        let mut last = String::new();
        while started.elapsed() < CALL_TIME {
            let Some((shard, stream, index)) = shards.iter().find(|(shard, ..)| shard.get() >= request.shard_id) else {
                // A directory may have been unmounted in the meantime.
                target.owners().await?;
                return Ok(response);
            };
            let from = if shard.get() == request.shard_id {
                request.sequence
            } else {
                0
            };
            let (names, next) = match self.next_objects(stream, *index, from, &mut last).await {
                Err(error) if request.accept_loss => {
                    response
                        .skipped
                        .push(format!("shard {index} of stream {:?}: {error}", stream.spec.name));
                    (Vec::new(), None)
                }
                found => found?,
            };
            let copies = Vec::from_iter(names.iter().map(|name| self.copy_object(&target, *shard, name)));
            for copied in join_all(copies).await {
                match copied {
                    Err(error @ TierError::Lost { .. }) if request.accept_loss => {
                        response.skipped.push(error.to_string())
                    }
                    copied => response.bytes += copied?,
                }
            }
            if next.is_none() {
                last.clear();
                self.copy_description(&target, *shard).await?;
            }
            request.shard_id = shard.get() + u64::from(next.is_none());
            request.sequence = next.unwrap_or(0);
        }
        response.next = Some(request);
        Ok(response)
    }

    /// Returns a few needed objects from the sequence `from` on, other than `last`, and the sequence at which to continue.
    async fn next_objects(
        &self,
        stream: &StreamView,
        index: u32,
        from: u64,
        last: &mut String,
    ) -> Result<(Vec<SegmentName>, Option<u64>), ReadError> {
        let started = Instant::now();
        let mut names = Vec::new();
        let mut next = Some(from);
        while let Some(from) = next
            && started.elapsed() < CALL_TIME
        {
            let part = Box::pin(self.read_part(stream, index, from)).await?;
            for record in &part.outlines {
                let object = outline::parse(record).map_err(TierError::from)?.object;
                if object == *last {
                    continue;
                }
                if names.len() == CONCURRENT_COPIES {
                    return Ok((names, Some(record.base.get())));
                }
                names.extend(SegmentName::parse(&object));
                *last = object;
            }
            next = part.next.map(|(sequence, _)| sequence);
        }
        Ok((names, next))
    }

    /// Copies what a recovery needs besides the segments.
    async fn copy_description(&self, target: &Store, shard: ShardId) -> Result<(), TierError> {
        let source = self.frames.store()?;
        for key in [description_key(shard), state_key(shard)] {
            match source.read(&key).await {
                Ok(Some(content)) => target.write_verified(&key, content).await?,
                Ok(None) => {}
                // The former location may be permanently unavailable. The leader then describes the shard after the move.
                Err(_) if source.owners().await.is_err() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Copies an object unless the target has it intact. Returns its size.
    async fn copy_object(&self, target: &Store, shard: ShardId, name: &SegmentName) -> Result<u64, TierError> {
        let key = object_key(shard, &name.to_string());
        if let Some(content) = intact(name, target.read(&key).await?).await {
            return Ok(content.len() as u64);
        }
        let source: Arc<Store> = self.frames.store()?;
        let lost = |state| TierError::Lost {
            object: format!("{}/{key}", source.prefix),
            state,
            first: name.sequences.start,
            last: name.sequences.end - 1,
        };
        let content = match source.read(&key).await {
            // The former location may be permanently unavailable.
            Err(_) if source.owners().await.is_err() => {
                return Err(lost("not in the new location, and cannot be read from the old one"));
            }
            content => content?,
        };
        let content = intact(name, content)
            .await
            .ok_or_else(|| lost("missing or damaged in both locations"))?;
        target.write_verified(&key, content.clone()).await?;
        Ok(content.len() as u64)
    }
}

async fn intact(name: &SegmentName, content: Option<bytes::Bytes>) -> Option<bytes::Bytes> {
    let name = name.clone();
    let checked = run_blocking(move || content.filter(|content| name.matches(content)));
    checked.await.ok().flatten()
}
