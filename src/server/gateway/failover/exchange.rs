//! Exchanges *failover states* (`CopyState`) with other clusters. A failover state is a cluster's role for a stream,
//! such as writer or mirror, together with the latest writer epoch that it knows.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio_util::sync::CancellationToken;

use crate::Gateway;
use crate::control::failover::{self, Announcement, Event};
use crate::control::view::StreamView;
use crate::in_flight::InFlightCalls;
use crate::model::StreamId;
use crate::wire::{internal as pb, v1};

/// Interval at which clusters tell each other their role and writer epoch for each mirrored stream.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a response from another cluster.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the read barrier that precedes sending stream settings.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time spent processing the stream roles that another cluster has announced, before responding to that
/// cluster.
const APPLY_STATE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time that one exchange spends on the mirrors of removed streams. The next exchange continues the work.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of streams for which another cluster's announcement is processed concurrently.
const MAX_CONCURRENT_APPLIES: usize = 16;
/// Maximum number of streams whose role and writer epoch are announced in one request.
const COPIES_MAX: usize = 1_000;

impl Gateway {
    /// Returns the active streams that are mirrors or have been part of a region failover. Returns nothing if this node
    /// does not lead the catalog.
    fn own_copies(&self) -> Vec<Arc<StreamView>> {
        let copies = if self.local.control.leads_meta() {
            self.local.control.view().copies()
        } else {
            Vec::new()
        };
        let is_active = |stream: &Arc<StreamView>| stream.state == v1::StreamState::Active;
        copies.into_iter().filter(is_active).collect()
    }

    /// Returns the failover state that this cluster announces for a stream.
    fn announced_state(&self, stream: &StreamView) -> pb::CopyState {
        let state = failover::copy_state(&stream.id.to_string(), stream.copy.as_ref());
        pb::CopyState {
            mirrors_consumers: true,
            feature_level: self.local.broker.view().feature_level(),
            epoch: failover::with_tokens_from(state.epoch, stream.fenced_from_us),
            ..state
        }
    }

    /// Periodically exchanges the role and writer epoch of each mirrored stream with all linked clusters, until
    /// cancelled.
    pub(crate) async fn run_state_exchange(self: Arc<Self>, token: CancellationToken) {
        let (this, mut calls) = (&*self, InFlightCalls::new());
        let work = async {
            loop {
                // Exchange states even if this cluster has none to announce. A stream's original writer has no failover
                // state until it learns of the first failover, which the response may report.
                if this.local.control.leads_meta() {
                    for cluster in this.links.names() {
                        calls.start(cluster.clone(), async move {
                            this.exchange_states(&cluster, &this.own_copies()).await
                        });
                    }
                }
                let pause = async {
                    let cleanup = tokio::time::timeout(REMOVAL_TIMEOUT, this.remove_placeholders());
                    let _ = tokio::join!(cleanup, tokio::time::sleep(EXCHANGE_INTERVAL));
                };
                calls.drive_until(pause).await;
            }
        };
        token.run_until_cancelled(work).await.unwrap_or(())
    }

    /// Completes the removal notices whose handling was interrupted.
    async fn remove_placeholders(&self) {
        for stream in self.own_copies() {
            if stream.is_placeholder()
                && let Err(error) = self.local.control.streams().remove_placeholder(&stream).await
            {
                tracing::debug!(stream = %stream.spec.name, %error, "cannot free the name of a mirror; retrying");
            }
        }
    }

    /// Notifies a cluster that shares names if it still mirrors streams that this cluster has removed.
    async fn repeat_removal_notices(&self, cluster: &str, announced: &[pb::CopyState]) {
        let view = self.local.control.view();
        if !view.directory().is_shared_with(cluster) {
            return;
        }
        let mut notices = Vec::new();
        for theirs in announced {
            if theirs.role() == pb::CopyRole::Mirror && *theirs.cluster == *self.local.cluster_name {
                let stream = StreamId::parse(&theirs.stream_id).and_then(|id| view.stream_by_id(id));
                notices.extend(stream.and_then(|stream| stream.removal_notice()));
            }
        }
        let send = |notice: pb::DirectoryEntry| async move {
            let _ = self.names.declare(cluster, &notice).await;
        };
        futures_util::stream::iter(notices)
            .for_each_concurrent(MAX_CONCURRENT_APPLIES, send)
            .await;
    }

    async fn exchange_states(&self, cluster: &str, copies: &[Arc<StreamView>]) {
        let own: Vec<_> = copies
            .iter()
            .map(|stream| self.announced_state(stream))
            .filter(|state| state.exists)
            .collect();
        let mut parts: Vec<_> = own.chunks(COPIES_MAX).collect();
        if parts.is_empty() {
            parts.push(&[]);
        }
        for some in parts {
            let Ok(mut client) = self.links.client(cluster) else {
                return;
            };
            let request = self.local.as_cluster(pb::CompareCopiesRequest {
                copies: some.to_vec(),
                ..pb::CompareCopiesRequest::default()
            });
            let answer = match tokio::time::timeout(RESPONSE_TIMEOUT, client.compare_copies(request)).await {
                Ok(Ok(answer)) => answer.into_inner(),
                Ok(Err(status)) => {
                    tracing::debug!(cluster, "cannot exchange failover states: {}", status.message());
                    return;
                }
                Err(_) => return,
            };
            self.apply_remote_states(cluster, &answer.copies).await;
        }
    }

    /// Processes the stream roles that another cluster has announced. Streams are processed concurrently, so that one
    /// slow stream does not block the others.
    async fn apply_remote_states(&self, cluster: &str, copies: &[pb::CopyState]) {
        // Start at a random position, so that the timeout does not always skip the same streams.
        let (last, first) = copies.split_at(rand::random_range(0..=copies.len()));
        let all = futures_util::stream::iter(first.iter().chain(last));
        let all = all.for_each_concurrent(MAX_CONCURRENT_APPLIES, |theirs| {
            self.apply_remote_state(cluster, theirs)
        });
        // The next exchange covers any streams that are not processed in time.
        let _ = tokio::time::timeout(APPLY_STATE_TIMEOUT, all).await;
    }

    async fn apply_remote_state(&self, cluster: &str, theirs: &pb::CopyState) {
        if let Some(stream) = StreamId::parse(&theirs.stream_id) {
            let settings_revision = self.inherit_holds(stream, cluster, theirs).await;
            let announced = Event::Announced(Box::new(Announcement {
                cluster: cluster.to_owned(),
                state: pb::CopyState {
                    settings_revision,
                    ..theirs.clone()
                },
            }));
            self.handle(stream, announced).await;
            if let Err(error) = self.inherit(stream, cluster, theirs.inheritance.as_ref()).await {
                tracing::debug!(%stream, %error, "cannot store the origin's owners and declaration; retrying");
            }
        }
    }

    /// Handles `CompareCopies`: processes the caller's role and writer epoch for each stream, and returns this
    /// cluster's.
    pub(crate) async fn compare_copies(
        &self,
        caller: &str,
        request: pb::CompareCopiesRequest,
    ) -> pb::CompareCopiesResponse {
        if let Some(declared) = &request.sources {
            return self.accept_declaration(caller, declared).await;
        }
        let mut copies = Vec::new();
        let announced = &request.copies[..request.copies.len().min(COPIES_MAX)];
        // Send stream settings only after a read barrier on the catalog. Otherwise a partitioned node could overwrite
        // the mirror's settings with older ones, which the mirror would enforce after a promotion.
        let is_current = async {
            let current = || tokio::time::timeout(BARRIER_TIMEOUT, self.local.control.catch_up());
            !announced.is_empty() && matches!(current().await, Ok(Ok(())))
        };
        let (is_current, ()) = tokio::join!(is_current, self.apply_remote_states(caller, announced));
        for theirs in announced {
            let stream = StreamId::parse(&theirs.stream_id).and_then(|id| self.local.control.view().stream_by_id(id));
            let stream = stream.filter(|stream| stream.state == v1::StreamState::Active);
            copies.push(match stream {
                Some(stream) => pb::CopyState {
                    // Send no settings that a rescue may have rolled back, because the mirror's settings may be newer.
                    spec: (is_current && stream.rescued_revision == 0).then(|| stream.spec_for_mirrors().into_owned()),
                    settings_revision: stream.settings_revision,
                    inheritance: is_current.then(|| self.inheritance(&stream)),
                    ..self.announced_state(&stream)
                },
                None => pb::CopyState {
                    stream_id: theirs.stream_id.clone(),
                    ..pb::CopyState::default()
                },
            });
        }
        if is_current {
            let _ = tokio::time::timeout(REMOVAL_TIMEOUT, self.repeat_removal_notices(caller, announced)).await;
        }
        copies.extend(self.unlisted_copies(&request.copies));
        pb::CompareCopiesResponse {
            copies,
            ..pb::CompareCopiesResponse::default()
        }
    }

    /// Returns this cluster's role and writer epoch for the streams that the caller did not list. The caller may be the
    /// original writer of such a stream, because an original writer lists a stream only after it has learned of a
    /// failover. If there are too many streams, returns a random subset.
    fn unlisted_copies(&self, named: &[pb::CopyState]) -> Vec<pb::CopyState> {
        let named: HashSet<&str> = named.iter().map(|copy| copy.stream_id.as_str()).collect();
        let copies = self.local.control.view().copies();
        let active = copies.iter().filter(|stream| stream.state == v1::StreamState::Active);
        let states = active.map(|stream| self.announced_state(stream));
        let mut others: Vec<_> = states
            .filter(|state| state.exists && !named.contains(state.stream_id.as_str()))
            .collect();
        if others.len() > COPIES_MAX {
            let begin = rand::random_range(0..others.len());
            others.rotate_left(begin);
            others.truncate(COPIES_MAX);
        }
        others
    }
}
