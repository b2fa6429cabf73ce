//! Downloads frames, and shares them among a node's readers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, try_join_all};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout};

use super::store::Store;
use super::{TierError, object_key};
use crate::base::blocking::run_blocking;
use crate::base::tasks::Tasks;
use crate::control::view::View;
use crate::model::batch::erased_batch;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::wire::outline::{self, Batches};

/// The decompressed size of the cached frames. Frames that no reader has used yet can take half of it.
const CACHE_BYTES: usize = 64 << 20;
const CACHE_AGE_MAX: Duration = Duration::from_secs(10);
/// The decompressed size of the frames that are being downloaded.
const DOWNLOAD_BYTES_MAX: usize = 32 << 20;
/// Time for which a download may wait for its turn, or receive nothing. With a limit on the total time, downloads that share
/// a slow link would all fail.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(8);
/// Minimum time between the starts of two downloads of one frame.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A frame is stalled once its download has taken this long.
const STALL_TIME: Duration = Duration::from_secs(2);
const DAMAGED_MAX: usize = 16;

type Download = Shared<BoxFuture<'static, Result<Batches, TierError>>>;

struct Cached {
    id: (ShardId, Sequence),
    record: StoredBatch,
    download: Download,
    bytes: usize,
    /// The times of the first request, of the last download, and of the last request.
    wanted: Instant,
    started: Instant,
    touched: Instant,
    /// The error of the previous download.
    error: Option<TierError>,
    is_used: bool,
}

impl Cached {
    /// Returns the error of the last download that has ended, unless the store has reported the frame as lost.
    fn outage(&self) -> Option<&TierError> {
        let error = self
            .download
            .peek()
            .map_or(self.error.as_ref(), |result| result.as_ref().err());
        error.filter(|error| !matches!(error, TierError::Lost { .. }))
    }

    fn is_stalled(&self) -> bool {
        let has_timed_out = self.outage() == Some(&TierError::TimedOut);
        self.is_used && (has_timed_out || (self.download.peek().is_none() && self.started.elapsed() >= STALL_TIME))
    }
}

/// The frames that a node has recently read from the tier.
pub(crate) struct Frames {
    view: Arc<View>,
    tasks: Tasks,
    store: Mutex<Option<Arc<Store>>>,
    /// The least recently used frame is first.
    cache: Mutex<VecDeque<Cached>>,
    downloading: Semaphore,
    /// Some of the frames that were found missing or damaged.
    pub(super) damaged: Mutex<BTreeMap<(ShardId, Sequence), TierError>>,
}

impl Frames {
    pub fn new(view: Arc<View>, tasks: Tasks) -> Arc<Self> {
        Arc::new(Self {
            view,
            tasks,
            store: Mutex::default(),
            cache: Mutex::default(),
            downloading: Semaphore::new(DOWNLOAD_BYTES_MAX),
            damaged: Mutex::default(),
        })
    }

    pub(super) fn store(&self) -> Result<Arc<Store>, TierError> {
        let cluster = self.view.cluster().unwrap_or_default();
        let tier = cluster
            .tier
            .ok_or_else(|| TierError::Unavailable("its location is not set".into()))?;
        let mut known = self.store.lock();
        if let Some(store) = known.as_ref().filter(|store| store.location == tier.location) {
            return Ok(store.clone());
        }
        // The location was valid when it was set, so only this node's environment can be wrong.
        let opened = Store::open(&tier.location, &cluster.cluster_id)
            .map_err(|error| TierError::Unavailable(error.to_string()))?;
        Ok(known.insert(Arc::new(opened)).clone())
    }

    /// Returns the batches of an outline. The download continues if the future is dropped.
    pub fn get(self: &Arc<Self>, shard: ShardId, record: &StoredBatch) -> Download {
        self.request(shard, record, true)
    }

    /// Starts a download for a later [`get`](Self::get). Returns `false` if the cache has no room for it.
    pub fn prefetch(self: &Arc<Self>, shard: ShardId, record: &StoredBatch) -> bool {
        let unused: usize = self
            .cache
            .lock()
            .iter()
            .filter(|frame| !frame.is_used)
            .map(|frame| frame.bytes)
            .sum();
        let has_room = unused + outline::expanded_bytes(record) <= CACHE_BYTES / 2;
        if has_room {
            drop(self.request(shard, record, false));
        }
        has_room
    }

    fn request(self: &Arc<Self>, shard: ShardId, record: &StoredBatch, is_used: bool) -> Download {
        let (id, mut cache) = ((shard, record.base), self.cache.lock());
        let known = cache
            .iter()
            .position(|frame| frame.id == id)
            .and_then(|at| cache.remove(at));
        let now = Instant::now();
        let start = || {
            // The task owns the download, so that the cache does not keep `self` alive.
            let (this, record, (sender, receiver)) = (self.clone(), record.clone(), tokio::sync::oneshot::channel());
            let stopped = |_| Err(TierError::Unavailable("the node is stopping".into()));
            let download = receiver
                .map(move |result| result.unwrap_or_else(stopped))
                .boxed()
                .shared();
            let completed = download.clone();
            self.tasks.spawn_cancellable("tier download", async move {
                let _ = sender.send(this.download(shard, &record).await);
                let _ = completed.await;
            });
            download
        };
        let bytes = outline::expanded_bytes(record);
        let mut frame = known.unwrap_or_else(|| Cached {
            id,
            record: record.clone(),
            download: start(),
            bytes,
            wanted: now,
            started: now,
            touched: now,
            error: None,
            is_used,
        });
        if let Some(Err(error)) = frame.download.peek().cloned()
            && now - frame.started >= RETRY_INTERVAL
        {
            (frame.download, frame.started, frame.error) = (start(), now, Some(error));
        }
        (frame.touched, frame.is_used) = (now, is_used);
        let download = frame.download.clone();
        while bytes + cache.iter().map(|frame| frame.bytes).sum::<usize>() > CACHE_BYTES && !cache.is_empty() {
            let oldest = cache.iter().position(|frame| frame.is_used).unwrap_or(0);
            cache.remove(oldest);
        }
        cache.push_back(frame);
        download
    }

    /// Returns whether waiting for a frame is unlikely to help, because it is stalled, or another frame is and no later
    /// download has succeeded.
    pub fn is_stalled(&self, shard: ShardId, base: Sequence) -> bool {
        let cache = self.cache.lock();
        let succeeded = cache
            .iter()
            .filter(|frame| matches!(frame.download.peek(), Some(Ok(_))));
        let last_success = succeeded.map(|frame| frame.started).max();
        cache
            .iter()
            .any(|frame| frame.is_stalled() && (frame.id == (shard, base) || last_success < Some(frame.wanted)))
    }

    /// Returns the first outline from `sequence` on whose download has recently failed.
    pub fn first_failed(&self, shard: ShardId, sequence: Sequence) -> Option<StoredBatch> {
        let cache = self.cache.lock();
        let failed = cache.iter().filter(|frame| {
            frame.id.0 == shard && frame.is_used && frame.record.end() > sequence && frame.outage().is_some()
        });
        failed.min_by_key(|frame| frame.id).map(|frame| frame.record.clone())
    }

    /// Returns the error for a reader that stops waiting for a frame. It names the cause of the last failure, if any.
    pub fn pending_error(&self, shard: ShardId, base: Sequence) -> TierError {
        let cache = self.cache.lock();
        let frame = cache.iter().find(|frame| frame.id == (shard, base));
        frame.and_then(Cached::outage).cloned().unwrap_or(TierError::Retrying)
    }

    /// Returns the error of a frame that readers keep requesting in vain.
    pub(super) fn failure(&self) -> Option<TierError> {
        let cache = self.cache.lock();
        let mut retried = cache
            .iter()
            .filter(|frame| frame.is_used && frame.started - frame.wanted >= STALL_TIME);
        retried.find_map(Cached::outage).cloned()
    }

    pub(super) fn free_idle(&self) {
        self.cache.lock().retain_mut(|frame| {
            // A frame's age counts from the end of its first download.
            if frame.download.peek().is_none() && frame.error.is_none() {
                frame.touched = Instant::now();
            }
            frame.touched.elapsed() < CACHE_AGE_MAX
        });
    }

    /// Reads and verifies a frame, bypassing the cache.
    pub(super) async fn download(&self, shard: ShardId, record: &StoredBatch) -> Result<Batches, TierError> {
        let (store, place) = (self.store()?, outline::parse(record)?);
        let key = object_key(shard, &place.object);
        let permit = self.downloading.acquire_many(outline::expanded_bytes(record) as u32);
        let _permit = timeout(DOWNLOAD_TIMEOUT, permit)
            .await
            .map_err(|_| TierError::TimedOut)?;
        let progress = Notify::new();
        let silence = async { while timeout(DOWNLOAD_TIMEOUT, progress.notified()).await.is_ok() {} };
        let frame = tokio::select! {
            biased;
            frame = store.read_with_progress(&key, place.offset..place.offset + place.length, &progress) => frame,
            () = silence => return Err(TierError::TimedOut),
        };
        let state = if let Some(frame) = frame? {
            let owned = record.clone();
            let decoded = run_blocking(move || outline::decode_frame(&owned, &frame)).await;
            if let Ok(batches) = decoded.map_err(|error| TierError::Unavailable(error.to_string()))? {
                self.damaged.lock().remove(&(shard, record.base));
                return Ok(batches);
            }
            "damaged"
        } else {
            store.owners().await?;
            "missing"
        };
        let object = format!("{}/{key}", store.prefix);
        let error = TierError::Lost {
            object,
            state,
            first: record.base.get(),
            last: record.end().get() - 1,
        };
        let mut damaged = self.damaged.lock();
        if damaged.len() < DAMAGED_MAX {
            damaged.insert((shard, record.base), error.clone());
        }
        Err(error)
    }

    /// Replaces the outlines among `records` with their batches. Each record comes with its holes.
    pub async fn expand(
        self: &Arc<Self>,
        shard: ShardId,
        records: Vec<(StoredBatch, Vec<u32>)>,
    ) -> Result<Vec<(StoredBatch, Vec<u32>)>, TierError> {
        let expansions = records.into_iter().map(|(record, holes)| async move {
            if !outline::is_outline(&record.batch) {
                return Ok::<_, TierError>(vec![(record, holes)]);
            }
            if (holes.len() as u64) < record.stored_count() {
                return Ok(outline::split_holes(&self.get(shard, &record).await?, &holes));
            }
            // The object is not needed, and may have been lost.
            let mut batches = outline::split_holes(&outline::skeletons(&record)?, &holes);
            for (batch, _) in &mut batches {
                batch.batch = erased_batch(batch.record_count).unwrap_or_default();
            }
            Ok(batches)
        });
        Ok(try_join_all(expansions).await?.into_iter().flatten().collect())
    }
}
