//! Tells apart the runs of clusters that use the same backup name and location.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::{CONCURRENT_REQUESTS_MAX, Error, RunId, Store};

/// The runs of one backup that one cluster has written.
#[derive(Debug)]
#[non_exhaustive]
pub struct ClusterRuns {
    pub cluster: String,
    /// A rebuilt cluster keeps its name, but has a new ID.
    pub cluster_id: String,
    /// From oldest to newest.
    pub runs: Vec<RunId>,
}

impl ClusterRuns {
    /// Groups runs that are sorted as by [`RunId::list`]. An unreadable run belongs to the cluster of its predecessor, or
    /// else of its successor.
    pub async fn of(store: &Store, runs: &[RunId]) -> Result<Vec<Self>, Error> {
        let mut all = Vec::new();
        for runs in runs.chunk_by(|a, b| a.name == b.name) {
            let origins = stream::iter(runs).map(async |id| match id.inspect(store).await {
                Ok(manifest) => Ok(manifest.ok().map(|manifest| (manifest.cluster, manifest.cluster_id))),
                Err(Error::UnsupportedFormat { .. }) => Ok(None),
                Err(error) => Err(error),
            });
            let origins: Vec<_> = origins.buffered(CONCURRENT_REQUESTS_MAX).try_collect().await?;
            let mut origin = origins.iter().flatten().next().cloned().unwrap_or_default();
            let mut groups: Vec<Self> = Vec::new();
            for (id, known) in runs.iter().zip(origins) {
                if known.is_none() {
                    store.warn(format!("the manifest of {id} is unreadable, so its cluster is unknown"));
                }
                origin = known.unwrap_or(origin);
                match groups.iter_mut().find(|group| group.cluster_id == origin.1) {
                    Some(group) => group.runs.push(id.clone()),
                    None => groups.push(Self {
                        cluster: origin.0.clone(),
                        cluster_id: origin.1.clone(),
                        runs: vec![id.clone()],
                    }),
                }
            }
            all.extend(groups);
        }
        Ok(all)
    }
}

impl std::fmt::Display for ClusterRuns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} (ID {})", self.cluster, self.cluster_id)
    }
}
