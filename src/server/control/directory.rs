//! Catalog operations on the directory of shared names, and the health problems that it reveals.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::view::{ListedStream, View};
use super::{AdminError, Control, StreamAdmin};
use crate::machine::{MetaOutcome, MetaRejection};
use crate::wire::internal::DirectoryEntry;
use crate::wire::internal::meta_command::Op;
use crate::wire::internal::update_directory::Change;
use crate::wire::{internal as pb, v1};

/// Time after which the catalog leader releases a claim, in case its node has crashed.
const CLAIM_TTL: Duration = Duration::from_secs(15);
const CLAIM_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of conflicts in a health report.
const CONFLICTS_MAX: usize = 20;

/// The tokens of the claims that this node no longer needs.
#[derive(Default)]
pub(super) struct DroppedClaims {
    tokens: Mutex<Vec<u64>>,
    added: Notify,
}

/// Keeps the clusters that share names from creating a stream with some name or subjects. Dropping the claim releases
/// it in the background.
pub struct Claim {
    token: u64,
    dropped: Arc<DroppedClaims>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.dropped.tokens.lock().push(self.token);
        self.dropped.added.notify_one();
    }
}

/// Returns the name and the subjects of a normalised spec.
pub fn declared_entry(spec: &v1::StreamSpec) -> DirectoryEntry {
    DirectoryEntry {
        namespace: spec.namespace.clone(),
        name: spec.name.clone(),
        subjects: spec.subjects.clone(),
        ..DirectoryEntry::default()
    }
}

/// Builds the error for a stream whose subjects overlap those of `other`.
pub fn overlap_error(wanted: &DirectoryEntry, other: &ListedStream) -> AdminError {
    let (ours, theirs) = wanted.overlap(&other.entry).unwrap_or_default();
    let stream = other.entry.name.clone();
    AdminError::Refused(MetaRejection::SubjectsOverlap { ours, theirs, stream })
}

impl StreamAdmin {
    /// Rejects an update that adds subjects which are known to belong to a cluster that shares names.
    pub(super) fn check_added_subjects(&self, old: &v1::StreamSpec, new: &v1::StreamSpec) -> Result<(), AdminError> {
        let mut added = declared_entry(new);
        added.subjects.retain(|subject| !old.subjects.contains(subject));
        let found = self.local.view.directory().search(|index| index.overlapping(&added));
        // Streams that already overlap can be edited, for example to narrow their subjects.
        let before = declared_entry(old);
        match found
            .iter()
            .find(|other| other.shared && before.overlap(&other.entry).is_none())
        {
            Some(other) => Err(overlap_error(&added, other)),
            None => Ok(()),
        }
    }
}

impl Control {
    async fn update_directory(&self, change: Change) -> Result<(), AdminError> {
        let op = Op::UpdateDirectory(pb::UpdateDirectory { change: Some(change) });
        if let MetaOutcome::Rejected(rejection) = self.catalog.propose_meta(String::new(), op).await? {
            return Err(AdminError::NotReady(rejection.to_string()));
        }
        Ok(())
    }

    pub async fn store_names(&self, store: pb::StoreNames) -> Result<(), AdminError> {
        self.update_directory(Change::Store(store)).await
    }

    /// Commits a claim on a name and its subjects.
    pub async fn claim_name(&self, stream: DirectoryEntry) -> Result<Claim, AdminError> {
        let (token, dropped) = (rand::random(), self.streams.dropped_claims.clone());
        let claim = Claim { token, dropped };
        let stream = Some(stream);
        self.update_directory(Change::Claim(pb::NameClaim { token, stream }))
            .await?;
        Ok(claim)
    }

    /// Releases dropped and expired claims until cancelled.
    pub async fn release_claims(self: Arc<Self>, token: CancellationToken) {
        let dropped = &self.streams.dropped_claims;
        let mut first_seen: BTreeMap<u64, Instant> = BTreeMap::new();
        let release = async {
            loop {
                let _ = tokio::time::timeout(CLAIM_SCAN_INTERVAL, dropped.added.notified()).await;
                let mut tokens = std::mem::take(&mut *dropped.tokens.lock());
                let stored = self.view().directory().stored();
                first_seen.retain(|claim, _| stored.claims.contains_key(claim));
                for claim in stored.claims.keys() {
                    let since = first_seen.entry(*claim).or_insert_with(Instant::now);
                    if since.elapsed() >= CLAIM_TTL && self.leads_meta() {
                        tokens.push(*claim);
                    }
                }
                if !tokens.is_empty()
                    && let Err(error) = self
                        .update_directory(Change::Release(pb::ReleaseClaims { tokens }))
                        .await
                {
                    tracing::debug!(%error, "cannot release claims on stream names; they will expire");
                }
            }
        };
        token.run_until_cancelled(release).await;
    }
}

/// Reports the local streams whose name or subjects also belong to a stream of a cluster that shares names, unless both
/// streams are older than the sharing.
pub(crate) fn problems(view: &View) -> Vec<v1::Problem> {
    let (directory, mut problems) = (view.directory(), Vec::new());
    if directory.offered_to().is_empty() {
        return problems;
    }
    let (own, listing) = (view.cluster().unwrap_or_default().cluster_name, directory.own());
    for ours in listing.entries() {
        for other in directory.search(|index| index.conflict(ours)) {
            let is_recent =
                ours.shared_with.iter().any(|name| **name == *other.cluster) || other.entry.shared_with.contains(&own);
            if other.shared && is_recent && other.entry.stream_id != ours.stream_id {
                problems.push(conflict_problem(&own, ours, &other));
            }
        }
        if problems.len() >= CONFLICTS_MAX {
            break;
        }
    }
    problems
}

fn conflict_problem(own: &str, ours: &DirectoryEntry, other: &ListedStream) -> v1::Problem {
    let (namespace, name, cluster) = (&ours.namespace, &ours.name, &other.cluster);
    let (text, next) = if *name == other.entry.name {
        (
            format!(
                "stream {namespace}/{name} was created in both {own} and {cluster}: each cluster uses its own stream, so \
                 messages, keys and locks are not shared"
            ),
            format!(
                "choose the stream to keep, copy any data that you need from the other one, and run `mainstem stream rm \
                 {name} --namespace {namespace}` in the other one's cluster"
            ),
        )
    } else {
        (
            format!(
                "the subjects of stream {namespace}/{name} overlap those of stream {} in cluster {cluster}: each cluster \
                 stores those messages in its own stream",
                other.entry.name
            ),
            "change the subjects of one stream with `mainstem stream edit`, or remove it".to_owned(),
        )
    };
    v1::Problem {
        kind: v1::ProblemKind::Alarm.into(),
        text,
        next,
        node_id: None,
        group_id: None,
        overdue_backup: None,
    }
}
