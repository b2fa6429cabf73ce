//! Resolves stream names for requests. Catches up with the catalog if this node's view may be stale, and redirects clients
//! to another cluster if this one may not serve or write the stream.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::feature::Feature;
use mainstem_protocol::kv::BucketName;
use mainstem_protocol::wire::successor::is_unfinished;
use tokio_util::sync::CancellationToken;

use super::{Input, ServiceError};
use crate::base::RetryClass;
use crate::base::reason::{self, Reason};
use crate::broker::Consistency;
use crate::broker::error::{ReadError, StreamError};
use crate::broker::{Broker, namespace_or_default};
use crate::control::Control;
use crate::control::operations::{Operations, StandbyNeed};
use crate::control::view::{ListedStream, StreamView};
use crate::wire::internal::CopyRole;
use crate::wire::v1;

/// Maximum number of times that a request looks up its stream again after a concurrent change.
const VIEW_RETRIES_MAX: u32 = 3;

/// Errors that may be caused by a stale view of the catalog. For example, a cursor looks invalid if its stream was
/// created again and the view still has the old stream.
pub(super) const STALE_VIEW_REASONS: [Reason; 5] = [
    reason::HEADER_NOT_ALLOWED,
    reason::SUBJECT_NOT_IN_STREAM,
    reason::MESSAGE_TOO_LARGE,
    reason::BAD_CURSOR,
    reason::STREAM_IS_MIRROR,
];

/// Time that a publish waits for a planned region failover to finish before it is rejected.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a publish waits for a successor to become live before it is rejected.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that an admin request waits for shards to learn that another cluster writes their stream.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns `true` if a planned region failover of the stream is in progress.
fn is_failing_over(stream: &StreamView) -> bool {
    let copy = stream.copy.as_ref();
    copy.is_some_and(|copy| match copy.role() {
        CopyRole::HandingOver => true,
        CopyRole::Mirror => copy.hand_over != 0,
        CopyRole::Writer | CopyRole::Fenced | CopyRole::Aside => false,
    })
}

/// Fails if a stream with this `role`, such as a mirror, cannot be written in this cluster. The error redirects the
/// client to `cluster`.
fn check_role(name: &str, role: CopyRole, cluster: &str) -> Result<(), ServiceError> {
    let redirect = |message: String| {
        Err(ServiceError {
            cluster: (!cluster.is_empty()).then(|| cluster.into()),
            ..ServiceError::new(reason::STREAM_IS_MIRROR, message)
        })
    };
    match role {
        CopyRole::Writer => Ok(()),
        CopyRole::Mirror => redirect(format!(
            "stream {name:?} is a mirror here; cluster {cluster:?} writes it"
        )),
        CopyRole::Fenced => redirect(format!("cluster {cluster:?} has taken over stream {name:?}")),
        CopyRole::Aside => redirect(format!("stream {name:?} was set aside, and is read-only")),
        CopyRole::HandingOver => {
            let message =
                format!("stream {name:?} is failing over to cluster {cluster:?}; nothing was stored, try again");
            Err(ServiceError::new(reason::HANDING_OVER, message))
        }
    }
}

/// Returns a cancellation token that fires when another cluster takes over the stream and a read with this consistency
/// must stop using the local copy.
pub(super) fn takeover_token(stream: &StreamView, consistency: Consistency) -> CancellationToken {
    match consistency {
        Consistency::Linearizable => stream.takeover.clone(),
        Consistency::Local => CancellationToken::new(),
    }
}

/// Rejects a stream that is being restored from a backup, because it may be incomplete.
pub(super) fn check_not_restoring(stream: &StreamView) -> Result<(), ServiceError> {
    if !stream.is_restoring() {
        return Ok(());
    }
    let message = format!(
        "stream {:?} is being restored from a backup or imported, and is incomplete; if that was interrupted, repeat it",
        stream.spec.name
    );
    Err(ServiceError::new(reason::STREAM_RESTORING, message))
}

/// Rejects a read of the keys of a bucket that was set aside or restored under another name. Its messages have the
/// subjects of the original bucket, so it would appear to be empty.
pub(super) fn check_bucket_keys(stream: &StreamView, filters: &[String]) -> Result<(), ServiceError> {
    let (spec, name) = (&stream.spec, &stream.spec.name);
    let Some(bucket) = BucketName::of_stream(name) else {
        return Ok(());
    };
    let is_renamed = match spec.subjects.first() {
        None => stream.copy.as_ref().is_some_and(|copy| copy.role() == CopyRole::Aside),
        // A restore under another name gives the stream its default subjects.
        Some(_) => spec.sources.is_empty() && spec.subjects.iter().all(|subject| subject.starts_with(name.as_str())),
    };
    if !is_renamed || filters.iter().all(|filter| bucket.key_of(filter).is_none()) {
        return Ok(());
    }
    let message = format!(
        "stream {name:?} cannot be read by key, because a copy of a bucket keeps the subjects of the original; read it \
         with `mainstem sub {name} --namespace {} --jsonl`",
        spec.namespace
    );
    Err(ServiceError::new(reason::BAD_REQUEST, message))
}

/// Rejects publishes to an unfinished successor, because they would precede some of its copies.
pub(super) fn check_live(stream: &StreamView) -> Result<(), ServiceError> {
    if !is_unfinished(&stream.spec) {
        return Ok(());
    }
    let message = format!(
        "stream {:?} is an unfinished successor; try again, or repeat `mainstem stream successor` if it was interrupted",
        stream.spec.name
    );
    Err(ServiceError::new(reason::STREAM_CREATING, message))
}

/// Looks up streams, and checks that this cluster may serve them.
pub(super) struct StreamResolver {
    pub broker: Arc<Broker>,
    pub control: Arc<Control>,
    pub operations: Arc<Operations>,
}

impl StreamResolver {
    /// Looks up an active stream. Catches up with the catalog before it reports that the stream does not exist.
    pub async fn stream(&self, namespace: &str, name: &str) -> Result<Arc<StreamView>, ServiceError> {
        match self.broker.stream(namespace, name) {
            Ok(stream) if stream.is_restoring() => self.control.catch_up().await?,
            Err(StreamError::NotFound { .. }) => self.control.catch_up().await?,
            found => return Ok(found?),
        }
        let found = self.broker.stream(namespace, name).map_err(ServiceError::from);
        let found = found.and_then(|stream| check_not_restoring(&stream).map(|()| stream));
        found.map_err(|error| self.with_cluster_hint(error, namespace_or_default(namespace), name))
    }

    /// Like [`stream`](Self::stream), but finds the stream that accepts `subject`. Waits briefly for a successor that
    /// has just taken over the subject to become live.
    pub async fn stream_by_subject(&self, namespace: &str, subject: &str) -> Result<Arc<StreamView>, ServiceError> {
        match self.broker.stream_by_subject(namespace, subject) {
            Ok(stream) if stream.is_restoring() => self.control.catch_up().await?,
            Ok(stream) if is_unfinished(&stream.spec) => {
                let is_decided = |now: &StreamView| !is_unfinished(&now.spec) || !now.subjects.matches(subject);
                self.broker
                    .view()
                    .stream_when(stream.id, SUCCESSOR_TIMEOUT, is_decided)
                    .await;
            }
            Err(StreamError::NoStreamForSubject { .. }) => self.control.catch_up().await?,
            found => return Ok(found?),
        }
        let found = self.broker.stream_by_subject(namespace, subject);
        let stream = found.map_err(|error| self.with_subject_hint(error.into(), namespace, subject))?;
        check_not_restoring(&stream).map(|()| stream)
    }

    /// Catches up with the catalog if the error may be caused by a stale view, so that the caller can retry. Otherwise
    /// returns the error.
    pub async fn refresh_view_or_fail(&self, error: ServiceError, retries: &mut u32) -> Result<(), ServiceError> {
        let retries_max = match error.reason {
            reason::STREAM_CHANGED | reason::STREAM_REMOVED => VIEW_RETRIES_MAX,
            reason if STALE_VIEW_REASONS.contains(&reason) => 1,
            _ => 0,
        };
        if error.retry == RetryClass::MayHaveHappened || *retries >= retries_max {
            return Err(error);
        }
        *retries += 1;
        Ok(self.control.catch_up().await?)
    }

    /// Rejects a request that needs a feature while older nodes, which would ignore part of it, are still present.
    pub fn require(&self, feature: Feature, what: &str) -> Result<(), ServiceError> {
        if feature.is_active(self.broker.view().feature_level()) {
            return Ok(());
        }
        let version = feature.version();
        let message = format!("{what} needs cluster version {version}; see `mainstem cluster upgrade`");
        Err(ServiceError::new(reason::NOT_READY, message))
    }

    /// Fails if the latest known writer is this cluster, in an epoch that a recovery has lost.
    fn check_other_writer(&self, name: &str, writer: &str) -> Result<(), ServiceError> {
        if self
            .broker
            .view()
            .cluster()
            .is_none_or(|own| own.cluster_name != writer)
        {
            return Ok(());
        }
        let message = format!(
            "stream {name:?} has no writer, because a recovery has lost its failover to this cluster; run `mainstem \
             mirror promote {name} --force` in the region that has more messages"
        );
        Err(ServiceError::new(reason::STREAM_IS_MIRROR, message))
    }

    /// Rejects reads of a stream that another cluster has taken over in a region failover, because the local copy is
    /// outdated. The error names that cluster, and clients retry there. Only local state is consulted, so a read never
    /// waits for another cluster.
    pub fn check_current(&self, stream: &StreamView) -> Result<(), ServiceError> {
        let writer = stream.taken_over_by().map(str::to_owned);
        let Some(writer) = writer.or_else(|| self.operations.taken_over_by(stream)) else {
            return Ok(());
        };
        let name = &stream.spec.name;
        self.check_other_writer(name, &writer)?;
        let message = format!(
            "cluster {writer:?} has taken over stream {name:?}, and the copy here is out of date until `mainstem mirror \
             rejoin {name}`"
        );
        Err(ServiceError {
            cluster: (!writer.is_empty()).then(|| writer.into()),
            ..ServiceError::new(reason::STREAM_IS_MIRROR, message)
        })
    }

    /// Looks up a stream for a read. If another cluster has taken over the stream, the local copy is outdated, and only
    /// a read with local consistency may use it.
    pub async fn stream_to_read(
        &self,
        namespace: &str,
        name: &str,
        consistency: v1::Consistency,
    ) -> Result<Arc<StreamView>, ServiceError> {
        let stream = self.stream(namespace, name).await?;
        match consistency {
            v1::Consistency::Unspecified | v1::Consistency::Linearizable => self.check_current(&stream)?,
            v1::Consistency::Writer => {
                self.check_writes(&stream)?;
                if stream.awaits_standby()
                    && let Err(cause) = self.operations.confirm_standby(&stream, StandbyNeed::Role).await
                {
                    // This cluster may have learned of a failover in the meantime.
                    self.check_writes(&*self.stream(namespace, name).await?)?;
                    let standby = &stream.spec.standby;
                    let message = format!("the standby {standby:?} may have taken over stream {name:?}: {cause}");
                    return Err(ServiceError::new(reason::STANDBY_UNAVAILABLE, message));
                }
            }
            v1::Consistency::Local => {}
        }
        Ok(stream)
    }

    /// Waits until a failover would keep a committed change, if the stream's acks wait for a standby.
    pub async fn await_standby(&self, stream: &StreamView, need: StandbyNeed<'_>) -> Result<(), ServiceError> {
        // The level may have been restored since the request began.
        let latest = self.broker.view().stream_by_id(stream.id);
        let stream = latest.as_deref().filter(|_| !stream.awaits_standby()).unwrap_or(stream);
        if !stream.awaits_standby() {
            return Ok(());
        }
        self.operations.confirm_standby(stream, need).await.map_err(|cause| {
            let standby = &stream.spec.standby;
            let message =
                format!("the change is committed, but a failover to the standby {standby:?} would undo it: {cause}");
            ServiceError::new(reason::NOT_SETTLED, message)
        })
    }

    /// Waits until another cluster takes over the stream, and returns the error from
    /// [`check_current`](Self::check_current).
    pub async fn taken_over(&self, stream: &StreamView) -> ServiceError {
        let mut takeover = stream.takeover.clone();
        loop {
            takeover.cancelled().await;
            let Some(now) = self.broker.view().stream_by_id(stream.id) else {
                return ReadError::Removed.into();
            };
            if let Err(error) = self.check_current(&now) {
                return error;
            }
            // The stream has rejoined as a mirror in the meantime, so wait for the next takeover.
            takeover = now.takeover.clone();
        }
    }

    /// Rejects changes to the messages of a stream that this cluster does not write.
    pub fn check_writes(&self, stream: &StreamView) -> Result<(), ServiceError> {
        let name = &stream.spec.name;
        if let Some(copy) = stream.written_elsewhere() {
            self.check_other_writer(name, &copy.cluster)?;
            return check_role(name, copy.role(), &copy.cluster);
        }
        match self.operations.taken_over_by(stream) {
            Some(cluster) => check_role(name, CopyRole::Fenced, &cluster),
            None => Ok(()),
        }
    }

    /// Returns the current view of a stream, after waiting briefly for a planned region failover to finish. Without the
    /// wait, the publish would be rejected and the producer would have to poll.
    pub async fn await_failover(&self, stream: &Arc<StreamView>) -> Arc<StreamView> {
        let view = self.broker.view();
        let decided = view.stream_when(stream.id, FAILOVER_TIMEOUT, |stream| !is_failing_over(stream));
        decided.await.unwrap_or_else(|| stream.clone())
    }

    /// Waits until the stream's shards have applied the stream's role (writer or mirror) from the catalog, or a timeout
    /// expires. In a region that has just started, the catalog may learn that another cluster has taken over before the
    /// shards have leaders.
    pub async fn with_copy_settled(&self, stream: Arc<StreamView>) -> Arc<StreamView> {
        let view = self.broker.view();
        let settled = view.stream_when(stream.id, SETTLE_TIMEOUT, StreamView::is_copy_settled);
        settled.await.unwrap_or(stream)
    }

    /// Returns the next frame of a publish session. Waits briefly first if the stream is failing over.
    pub async fn next_frame<T>(
        &self,
        stream: &Arc<StreamView>,
        input: &mut Input<T>,
    ) -> Result<Option<T>, ServiceError> {
        self.await_failover(stream).await;
        input.message().await
    }

    /// Extends a "stream not found" error with the linked clusters that have a stream of that name.
    pub fn with_cluster_hint(&self, error: ServiceError, namespace: &str, name: &str) -> ServiceError {
        if error.reason != reason::STREAM_NOT_FOUND {
            return error;
        }
        let found = self.broker.view().directory().by_name(namespace, name);
        let cluster = ListedStream::select(&found).map(|stream| &*stream.cluster);
        let hint = match cluster {
            Some(one) => format!("cluster {one:?} has a stream of that name: use --cluster {one}"),
            None if found.is_empty() => return error,
            None => {
                let several: Vec<&str> = found.iter().map(|stream| &*stream.cluster).collect();
                let several = several.join(", ");
                format!("these clusters have a stream of that name: {several}. Select one with --cluster")
            }
        };
        ServiceError {
            message: format!("{}; {hint}", error.message),
            cluster: cluster.map(Into::into),
            ..error
        }
    }

    /// Redirects the client if a cluster that shares names has a stream for the subject.
    fn with_subject_hint(&self, error: ServiceError, namespace: &str, subject: &str) -> ServiceError {
        let directory = self.broker.view().directory();
        let found = directory.by_subject(namespace_or_default(namespace), subject);
        match ListedStream::select(&found) {
            Some(stream) if stream.shared && error.reason == reason::NO_STREAM_FOR_SUBJECT => ServiceError {
                message: format!("{}; cluster {:?} has a stream for it", error.message, stream.cluster),
                cluster: Some(Box::from(&*stream.cluster)),
                ..error
            },
            Some(_) | None => error,
        }
    }
}
