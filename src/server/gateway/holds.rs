//! Maintains the *holds* of work queues and interest streams: the sources for which they keep acknowledged messages.
//!
//! Each cluster declares all sources of its streams to itself and to its linked clusters. The receiver stores the holds of
//! that cluster in the catalog records of the source streams. A declaration is complete, so a source that was removed during
//! an outage needs no state. Mirrors take part on both sides, so that the holds are in place before a promotion.
//!
//! A source can read a mirror, whose writer may be unknown to the source's cluster. The mirror's cluster therefore *relays*
//! such a hold: it declares the hold to its origin as its own, and forwards the source's positions.
//!
//! A consumer cannot serve as a hold. The consumers of a work queue must not overlap, and a remote consumer would
//! outlive a source that was removed during an outage.

use std::collections::{BTreeMap, BTreeSet};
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
use crate::control::view::StreamView;
use crate::in_flight::InFlightCalls;
use crate::local::is_shared;
use crate::model::StreamId;
use crate::wire::holds::{Wanted, after_declaration};
use crate::wire::{internal as pb, v1};

/// Interval at which the catalog leader compares the sources with its last declarations.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a declaration is repeated, because the other cluster may have created a source stream since.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The same for an empty declaration, which a delayed earlier one may have overtaken.
const EMPTY_REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const DECLARATION_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_UPDATES_MAX: usize = 16;
/// Maximum number of mirrors that relay one request. Mirrors can form a cycle during a promotion.
const HOPS_MAX: u32 = 8;

/// Returns the ID of the hold for a source of the stream `destination`. It omits the source's cluster, which each copy of
/// the destination names differently.
pub(super) fn hold_id(destination: StreamId, source: &v1::StreamSource) -> u64 {
    xxh3_64(format!("{destination} {} {} {}", source.stream, source.filter, source.subject).as_bytes())
}

/// Returns whether the acks of consumers delete a stream's messages.
pub(super) fn deletes_on_ack(spec: &v1::StreamSpec) -> bool {
    match spec.retention() {
        v1::RetentionPolicy::Interest | v1::RetentionPolicy::WorkQueue => true,
        v1::RetentionPolicy::Unspecified | v1::RetentionPolicy::Limits => false,
    }
}

/// Returns the cluster to which this copy of a stream relays its holds.
fn relay_target(stream: &StreamView) -> Option<&str> {
    if !is_shared(stream) {
        return None;
    }
    stream.lags_behind().filter(|origin| !origin.is_empty())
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

    /// Returns the local copy of a declared source, if its acks delete messages.
    fn stream_to_hold(&self, source: &pb::DeclaredSource) -> Option<Arc<StreamView>> {
        let stream = self.local.control.view().stream(&source.namespace, &source.stream)?;
        let is_copy = |copy: &pb::StreamCopy| {
            !copy.detached && (copy.cluster == source.cluster || copy.first_origin == source.cluster)
        };
        let is_named = source.cluster == self.local.cluster_name || stream.copy.as_ref().is_some_and(is_copy);
        (is_named && is_shared(&stream) && deletes_on_ack(&stream.spec)).then_some(stream)
    }

    /// Makes the holds of `cluster` match its declaration. Returns whether they do.
    pub(super) async fn store_holds(&self, cluster: &str, declared: &pb::DeclaredSources) -> bool {
        if !self.has_holds() {
            return false;
        }
        let held = self.local.control.view().streams_with_holds().into_iter();
        let held = held.filter(|stream| stream.state == v1::StreamState::Active);
        let mut wanted: BTreeMap<_, _> = held.map(|stream| (stream.id, (stream, Wanted::new()))).collect();
        let mut direct = BTreeSet::new();
        for source in &declared.sources {
            if let Some(stream) = self.stream_to_hold(source) {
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
                updates.push(self.replace_holds(stream, holds));
            }
        }
        let results = futures_util::stream::iter(updates).buffer_unordered(CONCURRENT_UPDATES_MAX);
        !results.collect::<Vec<bool>>().await.contains(&false) && is_exact
    }

    async fn replace_holds(&self, stream: Arc<StreamView>, holds: Vec<pb::SourceHold>) -> bool {
        let update = pb::UpdateStream {
            holds: Some(pb::SourceHolds { holds }),
            ..pb::UpdateStream::default()
        };
        let result = self
            .local
            .control
            .streams()
            .amend(&stream, update, Origin::default())
            .await;
        if let Err(error) = &result {
            tracing::debug!(stream = %stream.spec.name, %error, "cannot update the holds of sources; retrying");
        }
        result.is_ok()
    }

    /// Declares this cluster's sources in `cluster`, which can be this one. Returns whether the holds are in force.
    async fn declare_in(&self, cluster: &str, declared: pb::DeclaredSources) -> bool {
        let declare = async {
            if cluster == self.local.cluster_name {
                return self.store_holds(cluster, &declared).await;
            }
            let Ok(mut client) = self.links.client(cluster) else {
                return false;
            };
            let request = self.local.as_cluster(pb::CompareCopiesRequest {
                sources: Some(declared),
                ..pb::CompareCopiesRequest::default()
            });
            let response = client.compare_copies(request).await;
            response.is_ok_and(|response| response.get_ref().has_holds)
        };
        timeout(DECLARATION_TIMEOUT, declare).await.unwrap_or(false)
    }

    /// Places the holds that a new or edited stream needs, without waiting for the catalog leader to do so.
    pub(super) async fn declare_sources_of(&self, stream: &StreamView) {
        let own = self.local.cluster_name.as_str();
        let writers = Vec::from_iter(stream.spec.sources.iter().map(|source| self.writer_of(stream, source)));
        let mut clusters = BTreeSet::from_iter(writers.iter().map(String::as_str));
        if deletes_on_ack(&stream.spec) {
            clusters.insert(own);
        }
        if !self.has_holds() || clusters.is_empty() {
            return;
        }
        let declare = |cluster| async move {
            // The catalog leader may be making the same change, so that one attempt fails.
            self.declare_in(cluster, self.own_sources()).await || self.declare_in(cluster, self.own_sources()).await
        };
        join_all(Vec::from_iter(clusters.into_iter().map(declare))).await;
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
                let declared = this.own_sources();
                let is_empty = declared.sources.is_empty();
                for cluster in this.links.names().into_iter().chain([this.local.cluster_name.clone()]) {
                    let last = due.lock().get(&cluster).copied();
                    if last.is_some_and(|(was_empty, at)| was_empty == is_empty && Instant::now() < at) {
                        continue;
                    }
                    let declared = declared.clone();
                    calls.start(Some(cluster.clone()), async move {
                        let is_settled = this.declare_in(&cluster, declared).await && is_empty;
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
