//! Decides with the clusters that share names whether a stream may be created here.
//!
//! A cluster commits a claim on the name, and then asks the other clusters for their streams and claims. Of two
//! concurrent declarations, at least one therefore sees the other's claim.
//!
//! If claims conflict, the cluster whose name sorts first keeps its claim, and the others withdraw theirs and ask
//! again. The stored listing substitutes for the response of an unreachable cluster. No cluster acts as a coordinator,
//! because its loss would affect all others.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mainstem_protocol::kv::BucketName;
use tokio::time::Instant;

use super::stream_access::redact;
use super::streams::StreamHandler;
use crate::base::reason;
use crate::broker::namespace_or_default;
use crate::broker::publish::buckets::inherit_defaults;
use crate::control::directory::{Claim, declared_entry, overlap_error};
use crate::control::view::{ListedStream, StreamView};
use crate::wire::internal::DirectoryEntry;
use crate::wire::{spec, v1};
use crate::{RequestContext, ServiceError};

/// Time that a declaration waits for a conflicting declaration in another cluster.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(4);
const CONTENTION_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Timeout for fetching the description of a remote stream, and for that stream to appear in the directory.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// The permission to create a stream in this cluster. Hold it until the stream is in the catalog.
#[derive(Default)]
pub(super) struct Reservation {
    claim: Option<Claim>,
    /// The clusters that have confirmed that the name is free.
    confirmed_by: Vec<String>,
}

pub(super) enum Declaration {
    Local(Reservation),
    Remote(ListedStream),
}

/// The responses of the other clusters to a declaration.
#[derive(Default)]
struct Responses {
    free: Vec<String>,
    /// The clusters that are declaring a conflicting stream.
    pending: Vec<String>,
    /// Includes the known streams of unreachable clusters.
    conflicts: Vec<ListedStream>,
    /// The unreachable clusters, each with its error.
    unreachable: Vec<(String, String)>,
}

fn unreachable_error(name: &str, cluster: &str, cause: &str) -> ServiceError {
    let message = format!(
        "stream {name:?} belongs to cluster {cluster:?}, which is unreachable: {cause}. Nothing was created; try again \
         later. If that cluster is permanently lost, `mainstem gateway add {cluster} --share none` releases its names"
    );
    ServiceError::new(reason::CLUSTER_UNREACHABLE, message)
}

/// If both sides of a partition created the same bucket, each of its locks could have two holders.
fn unconfirmed_bucket_error(bucket: BucketName<'_>, cluster: &str, cause: &str) -> ServiceError {
    let message = format!(
        "cluster {cluster:?} shares names and may have a bucket {:?}, but is unreachable: {cause}. Nothing was created; try \
         again later. If that cluster is permanently lost, `mainstem gateway add {cluster} --share none` releases its names",
        bucket.as_str()
    );
    ServiceError::new(reason::CLUSTER_UNREACHABLE, message)
}

fn in_cluster(mut error: ServiceError, cluster: &str) -> ServiceError {
    error.message = format!("{} (in cluster {cluster:?}, which shares names)", error.message);
    error
}

impl Responses {
    /// Returns the remote stream that has the name. Fails if the stream can be neither used nor created.
    fn owner(&self, context: &RequestContext, wanted: &DirectoryEntry) -> Result<Option<ListedStream>, ServiceError> {
        let name = &wanted.name;
        let (named, overlapping): (Vec<_>, Vec<_>) = self
            .conflicts
            .iter()
            .cloned()
            .partition(|other| other.entry.name == *name);
        if let Some(owner) = ListedStream::select(&named) {
            return match self.unreachable.iter().find(|(cluster, _)| **cluster == *owner.cluster) {
                Some((cluster, cause)) => Err(unreachable_error(name, cluster, cause)),
                None => Ok(Some(owner.clone())),
            };
        }
        if !named.is_empty() {
            let clusters: Vec<&str> = named.iter().map(|other| &*other.cluster).collect();
            let clusters = clusters.join(", ");
            let message = format!("these clusters each have a stream {name:?}: {clusters}. Select one with --cluster");
            return Err(ServiceError::new(reason::NAME_TAKEN, message));
        }
        let Some(other) = overlapping.first() else {
            return Ok(None);
        };
        let error = redact(context, &wanted.namespace, overlap_error(wanted, other));
        Err(in_cluster(error, &other.cluster))
    }
}

impl StreamHandler {
    /// Finds the stream that a cluster which shares names has under this name, or reserves the name.
    pub(super) async fn declare(
        &self,
        context: &RequestContext,
        requested: &v1::StreamSpec,
    ) -> Result<Declaration, ServiceError> {
        let view = self.broker.view();
        let record = view.cluster().unwrap_or_default();
        // An invalid spec is rejected when the stream is created.
        let wanted = match spec::normalise(requested) {
            Ok(spec) if !record.remotes.is_empty() => declared_entry(&spec),
            Ok(_) | Err(_) => return Ok(Declaration::Local(Reservation::default())),
        };
        self.control.catch_up().await?;
        let deadline = Instant::now() + CONTENTION_TIMEOUT;
        let (mut clusters, mut claim) = (view.directory().offered_to(), None);
        let mut should_claim = self.known_conflicts(&wanted).is_empty();
        let mut unreachable = Vec::new();
        loop {
            let is_alone = clusters.is_empty() && unreachable.is_empty();
            if is_alone || view.stream(&wanted.namespace, &wanted.name).is_some() {
                return Ok(Declaration::Local(Reservation::default()));
            }
            if should_claim && claim.is_none() {
                claim = Some(self.control.claim_name(wanted.clone()).await?);
            }
            let responses = self.ask(&clusters, unreachable, &wanted).await?;
            if let Some(owner) = responses.owner(context, &wanted)? {
                return Ok(Declaration::Remote(owner));
            }
            unreachable = responses.unreachable;
            if responses.pending.is_empty() && claim.is_some() {
                if let Some((cluster, cause)) = unreachable.first()
                    && let Some(bucket) = BucketName::of_stream(&wanted.name)
                {
                    return Err(unconfirmed_bucket_error(bucket, cluster, cause));
                }
                for (cluster, cause) in &unreachable {
                    tracing::warn!(
                        stream = %wanted.name, %cluster, %cause,
                        "creating a stream although a cluster that shares names is unreachable"
                    );
                }
                return Ok(Declaration::Local(Reservation {
                    claim,
                    confirmed_by: responses.free,
                }));
            }
            // Wait for an unreachable cluster only once.
            clusters.retain(|cluster| unreachable.iter().all(|(other, _)| other != cluster));
            // The cluster whose name sorts first keeps its claim, and the others withdraw theirs.
            should_claim = responses.pending.iter().all(|other| *other > record.cluster_name);
            if !should_claim {
                claim = None;
            }
            if let Some(cluster) = responses.pending.first() {
                if Instant::now() >= deadline {
                    let message = format!(
                        "cluster {cluster:?} is still creating a stream with this name or these subjects; try again"
                    );
                    return Err(ServiceError::new(reason::NOT_READY, message));
                }
                tokio::time::sleep(CONTENTION_RETRY_DELAY).await;
            }
        }
    }

    fn known_conflicts(&self, wanted: &DirectoryEntry) -> Vec<ListedStream> {
        let mut found = self.broker.view().directory().search(|index| index.conflict(wanted));
        found.retain(|other| other.shared);
        found
    }

    /// Sends a declaration to `clusters`. The directory stands in for those that are, or already were, `unreachable`.
    async fn ask(
        &self,
        clusters: &[String],
        unreachable: Vec<(String, String)>,
        wanted: &DirectoryEntry,
    ) -> Result<Responses, ServiceError> {
        let calls = clusters
            .iter()
            .map(|cluster| self.operations.declare_in(cluster, wanted));
        let results = join_all(calls).await;
        let mut responses = Responses {
            unreachable,
            ..Responses::default()
        };
        for (cluster, result) in clusters.iter().cloned().zip(results) {
            match result {
                Err(error) => responses.unreachable.push((cluster, error.to_string())),
                Ok(response) => match response.conflict {
                    Some(entry) if response.restoring && entry.name == wanted.name => {
                        let message = format!("stream {:?} is being restored from a backup or imported", entry.name);
                        return Err(in_cluster(
                            ServiceError::new(reason::STREAM_RESTORING, message),
                            &cluster,
                        ));
                    }
                    Some(entry) => responses.conflicts.push(ListedStream {
                        cluster: cluster.into(),
                        entry: Arc::new(entry),
                        shared: true,
                    }),
                    None if response.pending => responses.pending.push(cluster),
                    None if response.shares => responses.free.push(cluster),
                    None => {}
                },
            }
        }
        for known in self.known_conflicts(wanted) {
            if responses
                .unreachable
                .iter()
                .any(|(cluster, _)| **cluster == *known.cluster)
            {
                responses.conflicts.push(known);
            }
        }
        Ok(responses)
    }

    /// Reserves the name for a stream that has its own data, and so cannot be replaced by a remote stream.
    pub(super) async fn reserve(
        &self,
        context: &RequestContext,
        spec: &v1::StreamSpec,
    ) -> Result<Reservation, ServiceError> {
        match self.declare(context, spec).await? {
            Declaration::Local(reservation) => Ok(reservation),
            Declaration::Remote(owner) => {
                let message = format!(
                    "cluster {:?} shares names with this cluster and has a stream {:?}; remove that stream first, or \
                     restore a backup under another name",
                    owner.cluster, spec.name
                );
                Err(ServiceError::new(reason::NAME_TAKEN, message))
            }
        }
    }

    /// Reserves the name of the removed stream that a request restores.
    pub(super) async fn reserve_removed(
        &self,
        context: &RequestContext,
        request: &v1::UndeleteStreamRequest,
    ) -> Result<Reservation, ServiceError> {
        let (view, namespace) = (self.broker.view(), namespace_or_default(&request.namespace));
        if view.directory().offered_to().is_empty() {
            return Ok(Reservation::default());
        }
        self.control.catch_up().await?;
        let mut removed = view.transitional_streams();
        removed.retain(|stream| {
            let id = request.stream_id.as_ref();
            (stream.state == v1::StreamState::Removed && !stream.doomed)
                && (stream.spec.namespace == namespace && stream.spec.name == request.name)
                && id.is_none_or(|id| id.eq_ignore_ascii_case(&stream.id.to_string()))
        });
        removed.sort_by_key(|stream| stream.removed_until.get().saturating_sub(stream.grace_us));
        let Some(stream) = removed.pop() else {
            return Ok(Reservation::default());
        };
        // A copy of a remote stream is not a second stream.
        let listed = view.directory().by_name(namespace, &request.name);
        let is_listed = listed
            .iter()
            .any(|other| other.entry.stream_id == stream.id.to_string());
        if is_listed || (stream.written_elsewhere().is_some() && !stream.is_restoring()) {
            return Ok(Reservation::default());
        }
        self.reserve(context, &stream.spec).await
    }

    /// Releases the claim on a new stream's name, and waits until the other clusters can route requests to the stream.
    pub(super) async fn announce(&self, reservation: Reservation, stream: &StreamView) {
        drop(reservation.claim);
        let entry = DirectoryEntry {
            stream_id: stream.id.to_string(),
            ..declared_entry(&stream.spec)
        };
        // A cluster that does not respond receives the name when its link has recovered.
        let clusters = reservation.confirmed_by.iter();
        join_all(clusters.map(|cluster| self.operations.declare_in(cluster, &entry))).await;
    }

    /// Waits until the clusters that share names have set their mirrors of a removed stream aside. A cluster that does
    /// not respond is notified again during the stream's grace period.
    pub(super) async fn announce_removal(&self, stream: &StreamView) {
        if let Some(notice) = stream.removal_notice() {
            let clusters = self.broker.view().directory().offered_to();
            join_all(
                clusters
                    .iter()
                    .map(|cluster| self.operations.declare_in(cluster, &notice)),
            )
            .await;
        }
    }

    /// Logs a warning if a cluster that does not share names has another stream with the name of a new stream.
    pub(super) fn warn_if_duplicate(&self, stream: &StreamView) {
        let (namespace, name) = stream.key();
        for other in self.broker.view().directory().by_name(&namespace, &name) {
            if !other.shared && other.entry.stream_id != stream.id.to_string() {
                tracing::warn!(
                    %namespace, stream = %name, cluster = %other.cluster,
                    "a linked cluster has a separate stream with the same name; the link does not share names"
                );
            }
        }
    }

    /// Describes the remote stream that a declaration refers to. Fails if its settings differ.
    pub(super) async fn use_remote(
        &self,
        owner: &ListedStream,
        mut requested: v1::StreamSpec,
    ) -> Result<v1::Stream, ServiceError> {
        let (cluster, entry) = (&*owner.cluster, &owner.entry);
        let describe = self.operations.describe_in(cluster, &entry.namespace, &entry.name);
        let mut stream = match tokio::time::timeout(REMOTE_TIMEOUT, describe).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(unreachable_error(&entry.name, cluster, &error.to_string())),
            Err(_) => return Err(unreachable_error(&entry.name, cluster, "it is not responding")),
        };
        let current = stream.spec.clone().unwrap_or_default();
        inherit_defaults(&mut requested, &current);
        let compared = self.control.streams().check_remote(&requested, &current, cluster);
        compared.map_err(|error| in_cluster(error.into(), cluster))?;
        if !self.broker.view().await_listed(cluster, entry, REMOTE_TIMEOUT).await {
            let message = format!("the stream names of cluster {cluster:?} have not arrived yet; try again");
            return Err(ServiceError::new(reason::NOT_READY, message));
        }
        cluster.clone_into(&mut stream.written_in);
        Ok(stream)
    }
}
