//! Checks a location before the catalog refers to it, and before the catalog forgets it.

use std::time::Duration;

use bytes::Bytes;

use super::owners::marker_of;
use super::store::Store;
use super::{CALL_TIMEOUT, Tier, TierError};
use crate::base::boxed;
use crate::error::ReadError;
use crate::machine::meta::tiered_revisions;
use crate::wire::internal::{self as pb, tier_call::Op};
use crate::wire::outline::{self, object_key};

const PROBES: &str = "probes";
const CONTENT: Bytes = Bytes::from_static(b"probe");
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// It is below `CALL_TIMEOUT`.
const FINISH_TIMEOUT: Duration = Duration::from_secs(6);

impl Tier {
    /// Checks that a location can become or stay the tier's, and marks it. Returns its canonical form.
    #[boxed]
    pub async fn prepare(&self, location: &str, accepts_loss: bool) -> Result<String, ReadError> {
        let store = Store::open(location, &self.cluster().cluster_id)?;
        let current = self.settings().location;
        // The catalog checks this again, but a rejected location must get no marker.
        if let Some((_, stream, _)) = self.shards().first()
            && !["", &store.location].contains(&current.as_str())
        {
            let why = format!(
                "the location cannot change, because stream {:?} may have objects there; use `mainstem cluster tier move`",
                stream.spec.name
            );
            return Err(TierError::Invalid(why).into());
        }
        if current == store.location && !accepts_loss && store.owners().await.is_err() {
            self.check_known_objects(&store).await?;
        }
        self.probe(&store).await?;
        Ok(store.location)
    }

    /// Fails unless a store has the first object of every shard. An unmounted directory has none of them.
    async fn check_known_objects(&self, store: &Store) -> Result<(), ReadError> {
        for (shard, stream, index) in self.shards().iter() {
            let Some(first) = self.first_outline(stream, *index).await? else {
                continue;
            };
            let key = object_key(*shard, &outline::parse(&first).map_err(TierError::from)?.object);
            if !store.exists(&key).await? {
                let why = format!(
                    "{} is missing {}/{key} of stream {:?}; mount or restore the location, or pass --accept-loss",
                    store.location, store.prefix, stream.spec.name
                );
                return Err(TierError::Invalid(why).into());
            }
        }
        Ok(())
    }

    /// Checks that all nodes can use the same objects in a store, and marks it.
    pub(super) async fn probe(&self, store: &Store) -> Result<(), TierError> {
        let nonce = rand::random();
        let key = format!("{PROBES}/{nonce}");
        let written = tokio::time::timeout(CALL_TIMEOUT, store.write(&key, CONTENT)).await;
        written
            .unwrap_or(Err(TierError::TimedOut))
            .map_err(|error| TierError::Invalid(error.to_string()))?;
        let location = store.location.clone();
        let errors = self.call_all(Op::Probe(pb::TierProbe { location, nonce })).await;
        let deleted = store.delete(&key).await;
        if let Some(error) = errors.into_iter().flatten().next() {
            return Err(TierError::Invalid(format!(
                "every node must be able to use the location; {error}"
            )));
        }
        deleted?;
        store.write_marker(&marker_of(&self.cluster())).await
    }

    /// Returns whether an object that is written to `store` appears in the tier. An unavailable tier counts as another location.
    pub(super) async fn is_current_location(&self, store: &Store) -> Result<bool, TierError> {
        let key = format!("{PROBES}/{}", rand::random::<u64>());
        let written = tokio::time::timeout(CALL_TIMEOUT, store.write(&key, CONTENT)).await;
        written
            .unwrap_or(Err(TierError::TimedOut))
            .map_err(|error| TierError::Invalid(error.to_string()))?;
        let found = async { self.frames.store()?.exists(&key).await };
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, found).await;
        store.delete(&key).await?;
        Ok(matches!(found, Ok(Ok(true))))
    }

    pub(super) async fn serve_probe(&self, probe: pb::TierProbe) -> Result<(), TierError> {
        let store = Store::open(&probe.location, &self.cluster().cluster_id)?;
        let theirs = format!("{PROBES}/{}", probe.nonce);
        if store.read(&theirs).await?.is_none() {
            return Err(TierError::Invalid(
                "it does not see what another node has written, so the location is not shared".into(),
            ));
        }
        let own = format!("{theirs}-{}", self.broker.node.get());
        store.write_verified(&own, CONTENT).await?;
        let listed = store.list(PROBES).await;
        store.delete(&own).await?;
        if !listed?.iter().any(|entry| entry.key == own) {
            return Err(TierError::Invalid(
                "the store does not list an object that was just written".into(),
            ));
        }
        Ok(())
    }

    /// Waits until every upload in the cluster follows the current catalog.
    #[boxed]
    pub async fn finish_all_uploads(&self) -> Result<(), TierError> {
        match self
            .call_all(Op::FinishUploads(true))
            .await
            .into_iter()
            .flatten()
            .next()
        {
            Some(error) => Err(TierError::Unavailable(format!(
                "every node must finish its uploads; {error}"
            ))),
            None => Ok(()),
        }
    }

    pub(super) async fn finish_uploads(&self) -> Result<(), ReadError> {
        let caught_up = self.control.catch_up().await;
        caught_up.map_err(|error| ReadError::Unreachable(error.to_string()))?;
        let finished = tokio::time::timeout(FINISH_TIMEOUT, self.uploads.write()).await;
        Ok(finished.map(drop).map_err(|_| TierError::TimedOut)?)
    }

    /// Checks that no stream needs the tier. Returns the `tiered_revisions` for which that is true.
    #[boxed]
    pub async fn check_unused(&self) -> Result<u64, ReadError> {
        let mut streams = self.broker.view.all_streams();
        streams.retain(|stream| stream.uses_tier);
        let revisions = tiered_revisions(streams.iter().map(|stream| stream.revision.get()));
        streams.retain(|stream| !stream.doomed);
        let in_use = |name: &str, why: &str| Err(TierError::Invalid(format!("stream {name:?} {why}")).into());
        if let Some(stream) = streams.iter().find(|stream| stream.spec.is_tiered()) {
            let why = "has local limits; remove them with `mainstem stream edit --local-age none --local-bytes none`, or wait \
                       until the stream's removal is final";
            return in_use(&stream.spec.name, why);
        }
        self.finish_all_uploads().await?;
        for stream in &streams {
            for place in &stream.shards {
                let range = self.ready(stream, place.index).await?.0.positions().offloaded;
                if range.first < range.end {
                    return in_use(
                        &stream.spec.name,
                        "has offloaded messages; run `mainstem cluster tier recall`",
                    );
                }
            }
        }
        Ok(revisions)
    }
}
