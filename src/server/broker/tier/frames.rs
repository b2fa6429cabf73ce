//! Downloads frames, and shares them among a node's readers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, try_join_all};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout};

use super::TierError;
use super::store::{Found, Store};
use crate::base::blocking::run_blocking;
use crate::base::tasks::Tasks;
use crate::control::view::View;
use crate::model::batch::erased_batch;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::wire::outline::{self, Batches, cluster_folder, object_key};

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
/// A move needs two stores, and a recovery another one.
const STORES_MAX: usize = 4;

type Download = Shared<BoxFuture<'static, Result<Batches, TierError>>>;

/// Why a frame was last requested.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Demand {
    Prefetch,
    Read,
}

/// The state of a frame's latest download.
enum Progress<'a> {
    /// It has the error of the previous download, if there was one.
    Loading(Option<&'a TierError>),
    Loaded,
    Failed(&'a TierError),
}

struct Cached {
    shard: ShardId,
    record: StoredBatch,
    download: Download,
    previous_error: Option<TierError>,
    bytes: usize,
    demand: Demand,
    first_requested: Instant,
    last_requested: Instant,
    download_started: Instant,
}

impl Cached {
    fn is(&self, shard: ShardId, base: Sequence) -> bool {
        self.shard == shard && self.record.base == base
    }

    fn progress(&self) -> Progress<'_> {
        match self.download.peek() {
            None => Progress::Loading(self.previous_error.as_ref()),
            Some(Ok(_)) => Progress::Loaded,
            Some(Err(error)) => Progress::Failed(error),
        }
    }

    /// Returns the error of the last download that has ended, unless the store has reported the frame as lost.
    fn outage(&self) -> Option<&TierError> {
        let error = match self.progress() {
            Progress::Loading(previous) => previous,
            Progress::Loaded => None,
            Progress::Failed(error) => Some(error),
        };
        error.filter(|error| !matches!(error, TierError::Lost { .. }))
    }

    fn is_stalled(&self) -> bool {
        let is_slow = matches!(self.progress(), Progress::Loading(_)) && self.download_started.elapsed() >= STALL_TIME;
        self.demand == Demand::Read && (is_slow || self.outage() == Some(&TierError::TimedOut))
    }
}

/// The frames that a node has recently read from the tier.
pub(crate) struct Frames {
    view: Arc<View>,
    tasks: Tasks,
    /// The least recently opened store is first.
    stores: Mutex<Vec<Arc<Store>>>,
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
            stores: Mutex::default(),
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
        // The location was valid when it was set, so only this node's environment can be wrong.
        let opened = self.open(&tier.location, &cluster.cluster_id);
        opened.map_err(|error| TierError::Unavailable(error.to_string()))
    }

    /// Returns the folder of any cluster in any location.
    pub(super) fn open(&self, location: &str, cluster_id: &str) -> Result<Arc<Store>, TierError> {
        let prefix = cluster_folder(cluster_id);
        let mut stores = self.stores.lock();
        if let Some(store) = stores
            .iter()
            .find(|store| store.location == location && store.prefix == prefix)
        {
            return Ok(store.clone());
        }
        let opened = Arc::new(Store::open(location, cluster_id)?);
        if stores.len() == STORES_MAX {
            stores.remove(0);
        }
        stores.push(opened.clone());
        Ok(opened)
    }

    /// Returns the batches of an outline. The download continues if the future is dropped.
    pub fn get(self: &Arc<Self>, shard: ShardId, record: &StoredBatch) -> Download {
        self.request(shard, record, Demand::Read)
    }

    /// Starts a download for a later [`get`](Self::get). Returns `false` if the cache has no room for it.
    pub fn prefetch(self: &Arc<Self>, shard: ShardId, record: &StoredBatch) -> bool {
        let cache = self.cache.lock();
        let unused = cache.iter().filter(|frame| frame.demand == Demand::Prefetch);
        let unused_bytes: usize = unused.map(|frame| frame.bytes).sum();
        drop(cache);
        let has_room = unused_bytes + outline::expanded_bytes(record) <= CACHE_BYTES / 2;
        if has_room {
            drop(self.request(shard, record, Demand::Prefetch));
        }
        has_room
    }

    fn start_download(self: &Arc<Self>, shard: ShardId, record: &StoredBatch) -> Download {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let stopped = |_| Err(TierError::Unavailable("the node is stopping".into()));
        let download = receiver
            .map(move |result| result.unwrap_or_else(stopped))
            .boxed()
            .shared();
        // The task owns the download, so that the cache does not keep `self` alive.
        let this = self.clone();
        let record = record.clone();
        let completed = download.clone();
        self.tasks.spawn_cancellable("tier download", async move {
            let _ = sender.send(this.download(shard, &record).await);
            let _ = completed.await;
        });
        download
    }

    fn request(self: &Arc<Self>, shard: ShardId, record: &StoredBatch, demand: Demand) -> Download {
        let mut cache = self.cache.lock();
        // Replicas can have different versions of a rewritten outline.
        let is_same = |frame: &Cached| frame.is(shard, record.base) && frame.record.batch == record.batch;
        let known = cache.iter().position(is_same).and_then(|at| cache.remove(at));
        let now = Instant::now();
        let bytes = outline::expanded_bytes(record);
        let mut frame = known.unwrap_or_else(|| Cached {
            shard,
            record: record.clone(),
            download: self.start_download(shard, record),
            previous_error: None,
            bytes,
            demand,
            first_requested: now,
            last_requested: now,
            download_started: now,
        });
        if let Progress::Failed(error) = frame.progress()
            && now - frame.download_started >= RETRY_INTERVAL
        {
            frame.previous_error = Some(error.clone());
            frame.download = self.start_download(shard, record);
            frame.download_started = now;
        }
        frame.last_requested = now;
        frame.demand = demand;
        let download = frame.download.clone();
        while bytes + cache.iter().map(|frame| frame.bytes).sum::<usize>() > CACHE_BYTES && !cache.is_empty() {
            let oldest = cache.iter().position(|frame| frame.demand == Demand::Read);
            cache.remove(oldest.unwrap_or(0));
        }
        cache.push_back(frame);
        download
    }

    /// Returns whether waiting for a frame is unlikely to help, because it is stalled, or another frame is and no later
    /// download has succeeded.
    pub fn is_stalled(&self, shard: ShardId, base: Sequence) -> bool {
        let cache = self.cache.lock();
        let loaded = cache
            .iter()
            .filter(|frame| matches!(frame.progress(), Progress::Loaded));
        let last_success = loaded.map(|frame| frame.download_started).max();
        let mut stalled = cache.iter().filter(|frame| frame.is_stalled());
        stalled.any(|frame| frame.is(shard, base) || last_success < Some(frame.first_requested))
    }

    /// Returns the first outline from `sequence` on whose download has recently failed.
    pub fn first_failed(&self, shard: ShardId, sequence: Sequence) -> Option<StoredBatch> {
        let cache = self.cache.lock();
        let ahead = cache
            .iter()
            .filter(|frame| frame.shard == shard && frame.record.end() > sequence);
        let failed = ahead.filter(|frame| frame.demand == Demand::Read && frame.outage().is_some());
        failed
            .min_by_key(|frame| frame.record.base)
            .map(|frame| frame.record.clone())
    }

    /// Returns the error for a reader that stops waiting for a frame. It names the cause of the last failure, if any.
    pub fn pending_error(&self, shard: ShardId, base: Sequence) -> TierError {
        let cache = self.cache.lock();
        let frame = cache.iter().rfind(|frame| frame.is(shard, base));
        frame.and_then(Cached::outage).cloned().unwrap_or(TierError::Retrying)
    }

    /// Returns the error of a frame that readers keep requesting in vain.
    pub(super) fn failure(&self) -> Option<TierError> {
        let cache = self.cache.lock();
        let read = cache.iter().filter(|frame| frame.demand == Demand::Read);
        let mut retried = read.filter(|frame| frame.download_started - frame.first_requested >= STALL_TIME);
        retried.find_map(Cached::outage).cloned()
    }

    pub(super) fn free_idle(&self) {
        self.cache.lock().retain_mut(|frame| {
            // A frame's age counts from the end of its first download.
            if matches!(frame.progress(), Progress::Loading(None)) {
                frame.last_requested = Instant::now();
            }
            frame.last_requested.elapsed() < CACHE_AGE_MAX
        });
    }

    /// Reads and verifies a frame, bypassing the cache.
    pub(super) async fn download(&self, shard: ShardId, record: &StoredBatch) -> Result<Batches, TierError> {
        let store = self.store()?;
        let place = outline::parse(record)?;
        let key = object_key(shard, &place.object);
        let permit = self.downloading.acquire_many(outline::expanded_bytes(record) as u32);
        let _permit = timeout(DOWNLOAD_TIMEOUT, permit)
            .await
            .map_err(|_| TierError::TimedOut)?;
        let progress = Notify::new();
        let silence = async { while timeout(DOWNLOAD_TIMEOUT, progress.notified()).await.is_ok() {} };
        let frame = tokio::select! {
            biased;
            frame = store.read_range(&key, place.offset..place.offset + place.length, &progress) => frame,
            () = silence => return Err(TierError::TimedOut),
        };
        let state = match frame? {
            Found::Content(frame) => {
                let owned = record.clone();
                let decoded = run_blocking(move || outline::decode_frame(&owned, &frame)).await;
                if let Ok(batches) = decoded.map_err(|error| TierError::Unavailable(error.to_string()))? {
                    self.damaged.lock().remove(&(shard, record.base));
                    return Ok(batches);
                }
                "damaged"
            }
            Found::Missing => {
                store.owners().await?;
                "missing"
            }
            Found::Archived => "archived",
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
        let expansions = records.into_iter().map(|(record, mut holes)| async move {
            if !outline::is_outline(&record.batch) {
                return Ok::<_, TierError>(vec![(record, holes)]);
            }
            // The caller's floor can be older than the outline.
            let erased = outline::parse(&record)?.erased_below.saturating_sub(record.base.get());
            let erased = erased.min(record.stored_count()) as u32;
            holes.splice(..holes.partition_point(|offset| *offset < erased), 0..erased);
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
