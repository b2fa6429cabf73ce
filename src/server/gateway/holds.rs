//! Maintains the *holds* of work queues and interest streams: the sources for which they keep acknowledged messages.
//!
//! Each cluster declares all sources of its streams to itself and to its linked clusters. The receiver stores the holds of
//! that cluster in the catalog records of the source streams. A declaration is complete, so a source that was removed during
//! an outage needs no state. Mirrors take part on both sides, so that the holds are in place before a promotion.
//!
//! A source can read a mirror, whose writer may be unknown to the source's cluster. The mirror's cluster therefore *relays*
//! such a hold: it declares the hold to its origin as its own, and forwards the source's positions.
//!
//! The catalog records a new source as *unconfirmed*, until a request or the periodic declaration finds its hold in force. A
//! request for a stream with such a source fails, unless there is no active link to ask or the cluster refuses the declaration.
//! Confirmed sources need no other cluster, because a lost cluster must not stop this one.
//!
//! A consumer cannot serve as a hold. The consumers of a work queue must not overlap, and a remote consumer would
//! outlive a source that was removed during an outage.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use mainstem_protocol::feature::Feature;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use crate::Gateway;
use crate::control::Origin;
use crate::control::operations::StandbyNeed;
use crate::control::view::StreamView;
use crate::error::CallError;
use crate::in_flight::InFlightCalls;
use crate::link::Link;
use crate::local::is_shared;
use crate::model::StreamId;
use crate::wire::holds::{HOLDS_MAX, Wanted, after_declaration};
use crate::wire::{internal as pb, v1};

/// Interval at which the catalog leader compares the sources with its last declarations.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a declaration is repeated, because the other cluster may have created a source stream since.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The same for an empty declaration, which a delayed earlier one may have overtaken.
const EMPTY_REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const DECLARATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the read barrier on the catalog. A cluster without a quorum must respond within [`DECLARATION_TIMEOUT`].
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for one report of a queue's standby.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a client's request waits for its holds, and the interval between its attempts.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const CONCURRENT_UPDATES_MAX: usize = 16;
/// Maximum number of mirrors that relay one request. Mirrors can form a cycle during a promotion.
const HOPS_MAX: u32 = 8;

/// Returns the ID of the hold for a source of the stream `destination`. It omits the source's cluster, which each copy of
/// the destination names differently.
pub(super) fn hold_id(destination: StreamId, source: &v1::StreamSource) -> u64 {
    xxh3_64(format!("{destination} {} {} {}", source.stream, source.filter, source.subject).as_bytes())
}

/// Returns the cluster to which this copy of a stream relays its holds.
fn relay_target(stream: &StreamView) -> Option<&str> {
    if !is_shared(stream) {
        return None;
    }
    stream.lags_behind().filter(|origin| !origin.is_empty())
}

fn is_undeletable(stream: &StreamView) -> bool {
    stream.state == v1::StreamState::Removed && !stream.doomed
}

/// Returns whether declarations change a queue's holds. A queue keeps its initial holds while it is created or restored.
fn receives_declarations(queue: &StreamView) -> bool {
    is_shared(queue) || is_undeletable(queue)
}

/// Returns whether a stream does not have the hold `id` of `cluster`, although it is below its limit of holds.
fn misses_hold(stream: &StreamView, cluster: &str, id: u64) -> bool {
    let holds = || stream.holds.iter().filter(|hold| hold.cluster == cluster);
    holds().all(|hold| hold.id != id) && holds().count() < HOLDS_MAX
}

impl Gateway {
    fn has_holds(&self) -> bool {
        Feature::SourceRetention.is_active(self.local.control.view().feature_level())
    }

    fn own_sources(&self) -> pb::DeclaredSources {
        let mut declared = pb::DeclaredSources::default();
        for stream in self.local.control.view().streams_with_sources() {
            let is_aside = stream
                .copy
                .as_ref()
                .is_some_and(|copy| copy.role() == pb::CopyRole::Aside);
            if is_aside || stream.state == v1::StreamState::Removed || stream.spec.sealed {
                continue;
            }
            for source in crate::source::read_separately(&stream) {
                declared.sources.push(pb::DeclaredSource {
                    id: hold_id(stream.id, source),
                    cluster: self.writer_of(&stream, source),
                    namespace: stream.spec.namespace.clone(),
                    stream: source.stream.clone(),
                    destination: match stream.written_elsewhere() {
                        Some(_) => String::new(),
                        None => stream.spec.name.clone(),
                    },
                });
            }
        }
        declared.sources.extend(self.relayed_sources());
        declared
    }

    /// Returns the sources in other clusters that read this cluster's mirrors, as sources of the mirrors' origins.
    fn relayed_sources(&self) -> Vec<pb::DeclaredSource> {
        let mut relayed = Vec::new();
        for stream in self.local.control.view().streams_with_holds() {
            let Some(origin) = relay_target(&stream) else {
                continue;
            };
            for hold in &stream.holds {
                if hold.is_direct && hold.cluster != self.local.cluster_name {
                    relayed.push(pb::DeclaredSource {
                        id: hold.id,
                        cluster: origin.to_owned(),
                        namespace: stream.spec.namespace.clone(),
                        stream: stream.spec.name.clone(),
                        destination: hold.destination.clone(),
                    });
                }
            }
        }
        relayed
    }

    /// Forwards a source's position to the origin of the mirror that the source reads. Returns the origin's response, or
    /// `None` if this cluster must respond itself.
    pub(super) async fn relay_position(&self, caller: &str, request: &pb::FollowRequest) -> Option<pb::FollowFrame> {
        let id = request.hold?.id;
        let stream = self.local.active_stream(&request.stream_id).await.ok()?;
        let origin = relay_target(&stream)?;
        let is_relayed = stream
            .holds
            .iter()
            .any(|hold| hold.id == id && hold.is_direct && hold.cluster == caller);
        if !is_relayed || request.hold_hops >= HOPS_MAX {
            return None;
        }
        // The origin trusts this cluster, so only the position is passed on.
        let request = pb::FollowRequest {
            stream_id: request.stream_id.clone(),
            shard: request.shard,
            gathers: true,
            probe: true,
            hold: request.hold,
            hold_hops: request.hold_hops + 1,
            ..pb::FollowRequest::default()
        };
        self.links.first_frame(origin, request).await.ok()
    }

    /// Returns the cluster that a source names. If that is this one and it has only a mirror, returns the mirror's origin.
    fn writer_of(&self, stream: &StreamView, source: &v1::StreamSource) -> String {
        let own = &self.local.cluster_name;
        if !source.cluster.is_empty() && source.cluster != *own {
            return source.cluster.clone();
        }
        let local = self.local.control.view().stream(&stream.spec.namespace, &source.stream);
        let origin = local.as_ref().and_then(|local| local.lags_behind());
        origin.filter(|origin| !origin.is_empty()).unwrap_or(own).to_owned()
    }

    /// Returns the removed queues that can be undeleted.
    fn removed_queues(&self) -> Vec<Arc<StreamView>> {
        let mut streams = self.local.control.view().transitional_streams();
        streams.retain(|stream| is_undeletable(stream) && stream.spec.is_queue());
        streams
    }

    /// Returns the local queues that a declared source names: the current one, and those among `removed`.
    fn queues_named_by(&self, source: &pb::DeclaredSource, removed: &[Arc<StreamView>]) -> Vec<Arc<StreamView>> {
        let namesakes = removed
            .iter()
            .filter(|stream| stream.spec.namespace == source.namespace && stream.spec.name == source.stream);
        let mut queues: Vec<Arc<StreamView>> = namesakes.cloned().collect();
        queues.extend(self.local.control.view().stream(&source.namespace, &source.stream));
        let is_copy = |copy: &pb::StreamCopy| {
            !copy.detached && (copy.cluster == source.cluster || copy.first_origin == source.cluster)
        };
        queues.retain(|stream| {
            let is_named = source.cluster == self.local.cluster_name || stream.copy.as_ref().is_some_and(is_copy);
            is_named && stream.spec.is_queue()
        });
        queues
    }

    /// Makes the holds of `cluster` match its declaration. Returns whether they do.
    async fn store_holds(&self, cluster: &str, declared: &pb::DeclaredSources) -> bool {
        if !self.has_holds() {
            return false;
        }
        let held = self.local.control.view().streams_with_holds().into_iter();
        let held = held.filter(|stream| receives_declarations(stream));
        let mut wanted: BTreeMap<_, _> = held.map(|stream| (stream.id, (stream, Wanted::new()))).collect();
        let (mut direct, removed) = (BTreeSet::new(), self.removed_queues());
        for source in &declared.sources {
            for stream in self.queues_named_by(source, &removed) {
                if !receives_declarations(&stream) {
                    continue;
                }
                if source.cluster == self.local.cluster_name {
                    direct.insert(source.id);
                }
                let (_, ids) = wanted.entry(stream.id).or_insert((stream, Wanted::new()));
                // A cluster can both relay a source and mirror its destination. Only one of the two entries has the name.
                let destination = ids.entry(source.id).or_default();
                if destination.is_empty() {
                    destination.clone_from(&source.destination);
                }
            }
        }
        let (mut updates, mut is_exact) = (Vec::new(), true);
        for (stream, ids) in wanted.into_values() {
            let mut holds = after_declaration(&stream.holds, cluster, self.local.clock.now_us(), &ids);
            for hold in &mut holds {
                if hold.cluster == cluster && ids.contains_key(&hold.id) {
                    hold.is_direct = direct.contains(&hold.id);
                }
            }
            is_exact &= holds
                .iter()
                .all(|hold| hold.cluster != cluster || ids.contains_key(&hold.id));
            if holds != stream.holds {
                let update = pb::UpdateStream {
                    holds: Some(pb::SourceHolds { holds }),
                    ..pb::UpdateStream::default()
                };
                updates.push(self.amend_holds(stream, update));
            }
        }
        let results = futures_util::stream::iter(updates).buffer_unordered(CONCURRENT_UPDATES_MAX);
        !results.collect::<Vec<bool>>().await.contains(&false) && is_exact
    }

    async fn amend_holds(&self, stream: Arc<StreamView>, update: pb::UpdateStream) -> bool {
        let streams = self.local.control.streams();
        let result = if is_undeletable(&stream) {
            streams
                .set_removed_holds(&stream, update.holds.unwrap_or_default())
                .await
        } else {
            streams.amend(&stream, update, Origin::default()).await
        };
        if let Err(error) = &result {
            tracing::debug!(stream = %stream.spec.name, %error, "cannot update the holds of sources; retrying");
        }
        result.is_ok()
    }

    /// Stores the declaration of `cluster`, which can be this one, and checks the holds that it needs.
    pub(super) async fn accept_declaration(
        &self,
        cluster: &str,
        declared: &pb::DeclaredSources,
    ) -> pb::CompareCopiesResponse {
        // This node's catalog may not have a source stream that was just created.
        let is_current = declared.sources.is_empty()
            || cluster == self.local.cluster_name
            || matches!(
                timeout(BARRIER_TIMEOUT, self.local.control.catch_up()).await,
                Ok(Ok(()))
            );
        let has_holds = is_current && self.store_holds(cluster, declared).await;
        let is_pending = self.has_holds() && self.is_pending(cluster, declared, is_current).await;
        pb::CompareCopiesResponse {
            has_holds,
            is_pending,
            ..pb::CompareCopiesResponse::default()
        }
    }

    /// Returns whether a needed hold is not in force here, at a synchronous standby, or at an origin with an active link.
    /// `is_current` is false if this node's catalog may be stale.
    async fn is_pending(&self, cluster: &str, declared: &pb::DeclaredSources, is_current: bool) -> bool {
        let view = self.local.control.view();
        let (mut origins, removed) = (BTreeSet::<String>::new(), self.removed_queues());
        let mut mirrored = BTreeMap::<StreamId, Arc<StreamView>>::new();
        for source in &declared.sources {
            if !declared.needed.contains(&source.id) {
                continue;
            }
            let is_direct = source.cluster == self.local.cluster_name;
            if is_direct && !is_current && view.stream(&source.namespace, &source.stream).is_none() {
                return true;
            }
            for stream in self.queues_named_by(source, &removed) {
                let is_missing = misses_hold(&stream, cluster, source.id);
                if is_missing && (receives_declarations(&stream) || stream.state == v1::StreamState::Creating) {
                    return true;
                }
                if !is_shared(&stream) {
                    continue;
                }
                if !view.shards_behind(stream.id).is_empty() {
                    return true;
                }
                if is_direct && declared.hops < HOPS_MAX {
                    origins.extend(relay_target(&stream).map(str::to_owned));
                }
                if stream.awaits_standby() && !stream.is_lowered() && stream.written_elsewhere().is_none() {
                    mirrored.insert(stream.id, stream);
                }
            }
        }
        // A new hold advances the settings revision, which the standby adopts only after it has stored the hold.
        let mut checks = Vec::new();
        for stream in mirrored.values() {
            checks.push(self.standby_has_holds(stream));
        }
        if join_all(checks).await.contains(&false) {
            return true;
        }
        for origin in origins {
            let relayed = pb::DeclaredSources {
                needed: declared.needed.clone(),
                hops: declared.hops + 1,
                ..self.own_sources()
            };
            let is_pending = match self.declare_remotely(&origin, relayed).await {
                Ok(response) => response.is_pending,
                Err(CallError::Status(_)) => false,
                Err(_) => self.active_link(&origin).is_some(),
            };
            if is_pending {
                return true;
            }
        }
        false
    }

    async fn standby_has_holds(&self, queue: &StreamView) -> bool {
        let report = timeout(STANDBY_TIMEOUT, self.check_report(queue, StandbyNeed::Settings)).await;
        matches!(report, Ok(Ok(())))
    }

    async fn declare_remotely(
        &self,
        cluster: &str,
        declared: pb::DeclaredSources,
    ) -> Result<pb::CompareCopiesResponse, CallError> {
        let (link, mut client) = (self.links.require(cluster)?, self.links.client(cluster)?);
        let request = self.local.as_cluster(pb::CompareCopiesRequest {
            sources: Some(declared),
            ..pb::CompareCopiesRequest::default()
        });
        match timeout(DECLARATION_TIMEOUT, link.watch(client.compare_copies(request))).await {
            Ok(response) => match response? {
                Ok(response) => Ok(response.into_inner()),
                // A node that is starting or stopping has not rejected the declaration.
                Err(status) if status.code() == tonic::Code::Unavailable && status.source().is_none() => {
                    Err(CallError::NotResponding(cluster.to_owned()))
                }
                Err(status) => Err(status.into()),
            },
            Err(_) => Err(CallError::NoResponse(DECLARATION_TIMEOUT)),
        }
    }

    /// Declares this cluster's sources in `cluster`, which can be this one.
    async fn declare_in(
        &self,
        cluster: &str,
        declared: pb::DeclaredSources,
    ) -> Result<pb::CompareCopiesResponse, CallError> {
        if cluster != self.local.cluster_name {
            return self.declare_remotely(cluster, declared).await;
        }
        let response = timeout(DECLARATION_TIMEOUT, self.accept_declaration(cluster, &declared)).await;
        response.map_err(|_| CallError::NoResponse(DECLARATION_TIMEOUT))
    }

    /// Returns the link to `cluster`, unless it is paused or inbound only.
    fn active_link(&self, cluster: &str) -> Option<Arc<Link>> {
        self.links.get(cluster).filter(|link| !link.is_idle())
    }

    /// Returns the cluster that must confirm the hold of a source, which can be this one. A local copy of the source shows
    /// whether it needs a hold, and which cluster writes it.
    fn confirming_cluster(&self, stream: &StreamView, source: &v1::StreamSource) -> String {
        let (view, own) = (self.local.control.view(), &self.local.cluster_name);
        let namespace = &stream.spec.namespace;
        if !source.cluster.is_empty() && source.cluster != *own && !view.has_copy_of(namespace, source) {
            return source.cluster.clone();
        }
        let local = view.stream(namespace, &source.stream);
        let queue = local.as_ref().filter(|local| local.spec.is_queue());
        let origin = queue.and_then(|queue| queue.lags_behind());
        origin.filter(|origin| !origin.is_empty()).unwrap_or(own).to_owned()
    }

    /// Declares this cluster's sources in `cluster`, and records the confirmations for the stream `only`, or for all streams.
    async fn declare_and_confirm(
        &self,
        cluster: &str,
        only: Option<&StreamView>,
    ) -> Result<pb::CompareCopiesResponse, CallError> {
        // The streams are read first. If the declaration omits one of their sources, the revision check rejects the update.
        let mut streams = self.local.control.view().streams_with_sources();
        streams
            .retain(|stream| stream.state == v1::StreamState::Active && only.is_none_or(|only| only.id == stream.id));
        // The sources of a stream that is being restored are not declared yet.
        streams.retain(|stream| stream.written_elsewhere().is_none());
        let mut declared = match only {
            Some(stream) => self.sources_needed_by(stream),
            None => self.own_sources(),
        };
        let mut awaited = Vec::new();
        for stream in streams {
            let mut sources = stream.unconfirmed_sources.clone();
            sources.retain(|source| self.confirming_cluster(&stream, source) == cluster);
            if !sources.is_empty() {
                declared
                    .needed
                    .extend(sources.iter().map(|source| hold_id(stream.id, source)));
                awaited.push((stream, sources));
            }
        }
        let response = self.declare_in(cluster, declared).await?;
        if !response.is_pending {
            for (stream, confirmed_sources) in awaited {
                let update = pb::UpdateStream {
                    confirmed_sources,
                    ..pb::UpdateStream::default()
                };
                self.amend_holds(stream, update).await;
            }
        }
        Ok(response)
    }

    /// Places the holds that a new or edited stream needs, without waiting for the catalog leader to do so. Returns false if
    /// a cluster has not confirmed them in time.
    pub(super) async fn declare_sources_of(&self, stream: &StreamView, is_required: bool) -> bool {
        if !self.has_holds() {
            return true;
        }
        // The value is whether the request waits for a lost cluster.
        let mut clusters = BTreeMap::new();
        if stream.written_elsewhere().is_none() {
            for source in &stream.unconfirmed_sources {
                clusters.entry(self.writer_of(stream, source)).or_insert(false);
                clusters.insert(self.confirming_cluster(stream, source), is_required);
            }
        }
        if stream.spec.is_queue() {
            clusters.insert(self.local.cluster_name.clone(), is_required);
        }
        let mut placements = Vec::new();
        for (cluster, is_required) in &clusters {
            placements.push(self.await_holds(stream, cluster, *is_required));
        }
        !join_all(placements).await.contains(&false)
    }

    /// Returns this cluster's sources, and marks the unconfirmed ones of `stream` and those that read it as needed.
    fn sources_needed_by(&self, stream: &StreamView) -> pb::DeclaredSources {
        let (mut declared, spec) = (self.own_sources(), &stream.spec);
        let readers = declared
            .sources
            .iter()
            .filter(|source| source.namespace == spec.namespace && source.stream == spec.name);
        let own = stream
            .unconfirmed_sources
            .iter()
            .map(|source| hold_id(stream.id, source));
        declared.needed = own.chain(readers.map(|source| source.id)).collect();
        declared
    }

    /// Repeats the declaration in `cluster` until the holds that `stream` needs are in force. A link that stays down counts as
    /// a success, unless the confirmation `is_required`.
    async fn await_holds(&self, stream: &StreamView, cluster: &str, is_required: bool) -> bool {
        let link = self.active_link(cluster);
        match &link {
            Some(link) if !is_required && link.is_lost(self.local.clock.now_us()) => return true,
            Some(link) => link.try_again(),
            None if cluster != self.local.cluster_name => return true,
            None => {}
        }
        let attempts = async {
            loop {
                match self.declare_and_confirm(cluster, Some(stream)).await {
                    Ok(response) if !response.is_pending => return,
                    // The cluster does not let this one copy its streams.
                    Err(CallError::Status(_)) => return,
                    Err(CallError::Transport(_)) => {
                        if let Some(link) = &link {
                            link.report_broken();
                        }
                    }
                    Ok(_) | Err(_) => {}
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        let is_placed = timeout(PLACEMENT_TIMEOUT, attempts).await.is_ok();
        is_placed || (!is_required && link.is_some_and(|link| !link.is_up()))
    }

    /// Ends the holds of the clusters that may no longer copy this cluster's streams.
    async fn release_unlinked(&self) {
        let held = self.local.control.view().streams_with_holds();
        let holds = held
            .iter()
            .flat_map(|stream| &stream.holds)
            .filter(|hold| !hold.is_awaited());
        let clusters: BTreeSet<&str> = holds.map(|hold| hold.cluster.as_str()).collect();
        let remotes = self.local.record().remotes;
        for cluster in clusters {
            let may_copy =
                |remote: &v1::Remote| remote.name == cluster && remote.rights.contains(&v1::RemoteRight::Mirror.into());
            if cluster != self.local.cluster_name && !remotes.iter().any(may_copy) {
                self.store_holds(cluster, &pb::DeclaredSources::default()).await;
            }
        }
    }

    /// Declares this cluster's sources to every cluster, while this node leads the catalog.
    pub(super) async fn declare_sources(self: Arc<Self>) {
        // For each cluster, whether the last declaration was empty, and when it must be repeated.
        let due: Mutex<BTreeMap<String, (bool, Instant)>> = Mutex::default();
        let (this, due, mut calls) = (&*self, &due, InFlightCalls::new());
        loop {
            if this.local.control.leads_meta() && this.has_holds() {
                let is_empty = this.own_sources().sources.is_empty();
                for cluster in this.links.names().into_iter().chain([this.local.cluster_name.clone()]) {
                    let last = due.lock().get(&cluster).copied();
                    if last.is_some_and(|(was_empty, at)| was_empty == is_empty && Instant::now() < at) {
                        continue;
                    }
                    calls.start(Some(cluster.clone()), async move {
                        let response = this.declare_and_confirm(&cluster, None).await;
                        let is_settled = response.is_ok_and(|response| response.has_holds) && is_empty;
                        let interval = if is_settled {
                            EMPTY_REPEAT_INTERVAL
                        } else {
                            REPEAT_INTERVAL
                        };
                        due.lock().insert(cluster, (is_empty, Instant::now() + interval));
                    });
                }
                calls.start(None, this.release_unlinked());
            } else {
                due.lock().clear();
            }
            calls.drive_until(sleep(POLL_INTERVAL)).await;
        }
    }
}
