//! Prepares a location before the catalog refers to it.

use bytes::Bytes;

use super::owners::marker_of;
use super::store::Store;
use super::{CALL_TIMEOUT, Tier, TierError};
use crate::base::boxed;
use crate::wire::internal::{self as pb, tier_call::Op};

const PROBES: &str = "probes";
const CONTENT: Bytes = Bytes::from_static(b"probe");

impl Tier {
    /// Checks that all nodes can use the same objects in a location, and marks it. Returns its canonical form.
    #[boxed]
    pub async fn prepare(&self, location: &str) -> Result<String, TierError> {
        let cluster = self.cluster();
        let (store, nonce) = (Store::open(location, &cluster.cluster_id)?, rand::random());
        let is_other = cluster
            .tier
            .as_ref()
            .is_some_and(|tier| tier.location != store.location);
        // The catalog checks this again, but a rejected location must get no marker.
        if let Some((_, stream, _)) = self.shards().first().filter(|_| is_other) {
            return Err(TierError::Invalid(format!(
                "the location cannot change, because stream {:?} may have objects there",
                stream.spec.name
            )));
        }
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
        store.write_marker(&marker_of(&cluster)).await?;
        Ok(store.location)
    }

    pub(super) async fn serve_probe(&self, probe: pb::TierProbe) -> Result<(), TierError> {
        let store = Store::open(&probe.location, &self.cluster().cluster_id)?;
        let theirs = format!("{PROBES}/{}", probe.nonce);
        if store.read(&theirs, 0..1).await?.is_none() {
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

    /// Deletes the markers of other copies of the cluster. A copy that is still running writes its marker again.
    #[boxed]
    pub async fn claim(&self) -> Result<(), TierError> {
        let (store, marker) = (self.frames.store()?, marker_of(&self.cluster()));
        let owners = store.owners().await?;
        store.write_marker(&marker).await?;
        for owner in owners {
            if owner.key != marker {
                store.delete(&owner.key).await?;
            }
        }
        Ok(())
    }
}
