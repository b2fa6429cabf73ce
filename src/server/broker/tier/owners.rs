//! Owner markers, which show that a location is the cluster's own, and that no other copy of the cluster uses it.
//!
//! A rescued cluster keeps its ID, but writes a marker of its own. Neither it nor a surviving original then deletes objects.

use std::time::Duration;

use bytes::Bytes;
use mainstem_objects::{Entry, directory};

use super::TierError;
use super::store::Store;
use crate::wire::internal as pb;

const OWNERS: &str = "owners";
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn marker_of(cluster: &pb::ClusterRecord) -> String {
    format!("{OWNERS}/{}", cluster.rescued_us)
}

impl Store {
    /// Lists the markers. Fails if there is none, because objects then only appear to be missing.
    pub async fn owners(&self) -> Result<Vec<Entry>, TierError> {
        let mut owners = tokio::time::timeout(TIMEOUT, self.list(OWNERS))
            .await
            .map_err(|_| TierError::TimedOut)??;
        owners.retain(|owner| directory::unfinished_key(&owner.key).is_none());
        if owners.is_empty() {
            return Err(TierError::Unavailable(format!(
                "{} has no marker in {}/{OWNERS}, so it is not mounted or has been emptied",
                self.location, self.prefix
            )));
        }
        Ok(owners)
    }

    pub async fn write_marker(&self, marker: &str) -> Result<(), TierError> {
        self.write(
            marker,
            Bytes::from_static(b"A Mainstem cluster uses these objects. Do not delete this marker.\n"),
        )
        .await
    }

    /// Returns the time at which `marker` was written, unless there are other markers.
    pub async fn sole_owner_ms(&self, marker: &str) -> Result<Option<i64>, TierError> {
        Ok(match &self.owners().await?[..] {
            [only] if only.key == marker => Some(only.modified_ms),
            _ => None,
        })
    }
}
