//! Owner markers, which show that a location is the cluster's own, and that no other copy of the cluster uses it.
//!
//! A rescued cluster keeps its ID, but writes a marker of its own. Each node also writes a marker that identifies its data
//! directory, so a node that runs from a copy adds a second one. Neither cluster then deletes objects.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use mainstem_objects::Entry;

use super::store::Store;
use super::{Tier, TierError};
use crate::base::alarms::AlarmKind;
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::wire::internal as pb;

/// Records that the folder has had several owners, whose segments can outlast their markers.
pub(super) const CLAIMED: &str = "claimed";
const OWNERS: &str = "owners";
const NODE_PREFIX: &str = "owners/node-";
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn marker_of(cluster: &pb::ClusterRecord) -> String {
    format!("{OWNERS}/{}", cluster.rescued_us)
}

/// Returns whether a key is a cluster's or a node's marker, rather than a temporary file or another tool's object.
fn is_marker(key: &str) -> bool {
    let is_number = |text: &str, radix| u128::from_str_radix(text, radix).is_ok();
    match key.strip_prefix(NODE_PREFIX).and_then(|rest| rest.split_once('-')) {
        Some((node, identity)) => is_number(node, 10) && is_number(identity, 16),
        None => key.split_once('/').is_some_and(|(_, time)| is_number(time, 10)),
    }
}

/// Returns a number that differs in a file-level copy of a directory.
fn identity_of(directory: &Path) -> std::io::Result<u128> {
    let metadata = directory.metadata()?;
    let created = metadata
        .created()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(created.map_or(metadata.ino().into(), |age| age.as_nanos()))
}

/// The markers in a cluster's folder.
pub(super) struct Owners(Vec<Entry>);

impl Owners {
    /// Returns the time at which a marker was last written, by the store's clock.
    pub fn written_ms(&self, marker: &str) -> Option<i64> {
        Some(self.0.iter().find(|owner| owner.key == marker)?.modified_ms)
    }

    pub fn last_written_ms(&self) -> Option<i64> {
        self.0.iter().map(|owner| owner.modified_ms).max()
    }

    /// Returns whether the cluster, or one of its nodes, has several markers.
    pub fn are_several(&self) -> bool {
        let mut seen = BTreeSet::new();
        let node_of = |key| Some(str::strip_prefix(key, NODE_PREFIX)?.split_once('-')?.0);
        !self.0.iter().all(|owner| seen.insert(node_of(&owner.key)))
    }

    /// Returns whether the cluster with this marker is the only owner.
    pub fn are_only(&self, marker: &str) -> bool {
        !self.are_several() && self.written_ms(marker).is_some()
    }
}

impl Store {
    /// Lists the markers.
    pub async fn markers(&self) -> Result<Owners, TierError> {
        let listed = tokio::time::timeout(TIMEOUT, self.list(OWNERS)).await;
        let mut owners = listed.map_err(|_| TierError::TimedOut)??;
        owners.retain(|owner| is_marker(&owner.key));
        Ok(Owners(owners))
    }

    /// Like [`markers`](Self::markers), but fails if there is none, because objects then only appear to be missing.
    pub async fn owners(&self) -> Result<Owners, TierError> {
        let owners = self.markers().await?;
        if owners.0.is_empty() {
            return Err(TierError::Unavailable(format!(
                "{} has no marker in {}/{OWNERS}, so it is not mounted or has been emptied",
                self.location, self.prefix
            )));
        }
        Ok(owners)
    }

    pub async fn write_marker(&self, marker: &str) -> Result<(), TierError> {
        let text = b"A Mainstem cluster uses these objects. Do not delete this marker.\n";
        self.write(marker, Bytes::from_static(text)).await
    }
}

impl Tier {
    /// Returns the marker that only this node writes.
    pub(super) async fn own_marker(&self) -> Result<String, TierError> {
        let state = self.broker.groups.state().clone();
        let identity = run_blocking(move || identity_of(state.data_dir())).await;
        let identity = identity.map_err(std::io::Error::other).flatten();
        let identity =
            identity.map_err(|error| TierError::Unavailable(format!("cannot read the data directory: {error}")))?;
        Ok(format!("{NODE_PREFIX}{}-{identity:032x}", self.broker.node.get()))
    }

    /// Checks that the location is present, and writes the missing markers. Returns whether this cluster is the only owner.
    pub(super) async fn check_owners(&self) -> Result<bool, TierError> {
        let store = self.frames.store()?;
        let mut owners = store.owners().await?;
        let is_missing = |marker: &String| owners.written_ms(marker).is_none();
        // A node that is behind would bring back the marker from before a rescue.
        if [marker_of(&self.cluster()), self.own_marker().await?]
            .iter()
            .any(is_missing)
            && self.control.catch_up().await.is_ok()
        {
            for marker in BTreeSet::from([marker_of(&self.cluster()), self.own_marker().await?]) {
                if is_missing(&marker) {
                    store.write_marker(&marker).await?;
                }
            }
            owners = store.owners().await?;
        }
        let alarms = &self.broker.publishes.alarms;
        let is_sole = owners.are_only(&marker_of(&self.cluster()));
        if is_sole {
            alarms.clear(AlarmKind::TierShared);
        } else {
            let reason = "this cluster was rescued or a data directory was copied, so no object is deleted; if no other copy \
                          needs the objects, run `mainstem cluster tier claim`";
            alarms.raise(AlarmKind::TierShared, reason);
        }
        Ok(is_sole && owners.written_ms(&self.own_marker().await?).is_some())
    }

    /// Deletes the markers of other copies of the cluster. A node that is still running writes its markers again.
    #[boxed]
    pub async fn claim(&self) -> Result<(), TierError> {
        let store = self.frames.store()?;
        let own = BTreeSet::from([marker_of(&self.cluster()), self.own_marker().await?]);
        let owners = store.owners().await?;
        for marker in &own {
            store.write_marker(marker).await?;
        }
        if owners.are_several() {
            store.write(CLAIMED, bytes::Bytes::new()).await?;
        }
        let others = owners.0.into_iter().map(|owner| owner.key);
        store
            .delete_all(&Vec::from_iter(others.filter(|key| !own.contains(key))))
            .await
    }
}
