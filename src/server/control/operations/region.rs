//! Changes region policies, and reports which streams of a linked cluster are protected.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use futures_util::future::{join, join_all};

use super::{OperationError, Operations};
use crate::base::boxed;
use crate::machine::meta::{PolicyError, StreamSelector, changed_policy};
use crate::model::StreamId;
use crate::region::{Coverage, MirrorRule, Protection, RemoteFailover, RemoteStreams};
use crate::view::StreamView;
use crate::wire::internal::meta_command::Op;
use crate::wire::internal::update_region_policy::Change;
use crate::wire::v1::RegionStreamState as State;
use crate::wire::{internal as pb, v1};
use crate::{AdminError, Origin};

/// Maximum number of streams in one `RecordFailover` request.
const RECORDED_STREAMS_MAX: usize = 256;

impl From<PolicyError> for OperationError {
    fn from(error: PolicyError) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// The nodes' reports on mirrors and policies.
struct Progress<'a> {
    /// The mirrored shards, by stream ID.
    shards: HashMap<&'a str, Vec<&'a v1::MirrorShard>>,
    /// Why a policy cannot mirror a stream, by cluster, namespace and name.
    failures: HashMap<(&'a str, &'a str, &'a str), &'a str>,
}

impl Operations {
    /// Changes a region policy, and returns the cluster record with the result.
    pub async fn update_region_policy(
        &self,
        change: Change,
        origin: Origin,
    ) -> Result<pb::ClusterRecord, OperationError> {
        self.control.catch_up().await?;
        // Validate first, so that an oversized request never reaches the log.
        changed_policy(&self.view().cluster().unwrap_or_default(), &change)?;
        let update = pb::UpdateRegionPolicy { change: Some(change) };
        let remotes = self.control.remotes();
        remotes.change(origin, Op::UpdateRegionPolicy(update)).await
    }

    /// Returns the current cluster record. Fails if it has no link to `cluster`.
    pub async fn record_with_link(&self, cluster: &str) -> Result<pb::ClusterRecord, OperationError> {
        self.control.catch_up().await?;
        let record = self.view().cluster().unwrap_or_default();
        if !record.remotes.iter().any(|remote| remote.name == cluster) {
            return Err(PolicyError::NoLink(cluster.to_owned()).into());
        }
        Ok(record)
    }

    /// Changes the settings that are stored beside a link.
    pub async fn update_link(&self, mut update: pb::UpdateLink, origin: Origin) -> Result<(), OperationError> {
        self.record_with_link(&update.cluster).await?;
        if let Some(request) = &mut update.record_failover {
            StreamSelector::parse(&request.patterns, &request.exclusions)?;
            if request.streams.len() > RECORDED_STREAMS_MAX {
                let why = format!("a request can name at most {RECORDED_STREAMS_MAX} streams; send several requests");
                return Err(OperationError::Invalid(why));
            }
            for stream in request.streams.iter_mut().filter(|stream| stream.namespace.is_empty()) {
                crate::wire::spec::DEFAULT_NAMESPACE.clone_into(&mut stream.namespace);
            }
            request
                .streams
                .retain(|stream| self.view().stream(&stream.namespace, &stream.name).is_some());
        }
        self.control.remotes().update(update, origin).await
    }

    /// Reports how a linked cluster protects the streams that this cluster writes.
    pub async fn protection(&self, cluster: &str) -> Result<v1::GetProtectionResponse, OperationError> {
        let record = self.record_with_link(cluster).await?;
        let links = self.links().map_err(|error| AdminError::NotReady(error.to_string()))?;
        let protection = links.protection(cluster, true).await;
        let policy = match &protection.report.summary {
            Some(summary) => summary.policy.as_ref(),
            None => record.remote_policy(cluster),
        };
        let selector = policy.map(StreamSelector::of).unwrap_or_default();
        let mut response = v1::GetProtectionResponse {
            policy: policy.map(|policy| v1::RegionPolicy {
                cluster: record.cluster_name.clone(),
                ..policy.clone()
            }),
            problem: protection.unknown_because().unwrap_or_default(),
            ..Default::default()
        };
        let mut streams = self.view().all_streams();
        streams.retain(|local| local.state == v1::StreamState::Active && local.written_elsewhere().is_none());
        streams.sort_by_cached_key(|local| local.key());
        for local in streams {
            let mut stream = v1::ProtectedStream::default();
            (stream.namespace, stream.name) = local.key();
            stream.mirrored = protection.has_mirror(&local);
            stream.in_failover = record
                .link(cluster)
                .is_some_and(|link| link.holds(local.failover_id, local.copy.as_ref()));
            if stream.mirrored || stream.in_failover || selector.matches(&stream.namespace, &stream.name) {
                response.streams.push(stream);
            }
        }
        Ok(response)
    }

    /// Describes each link from this node's copy of the catalog.
    pub fn link_policies(&self) -> Vec<v1::LinkPolicy> {
        let record = self.view().cluster().unwrap_or_default();
        let describe = |remote: &v1::Remote| {
            let mut link = v1::LinkPolicy::default();
            link.cluster.clone_from(&remote.name);
            let (stored, sharing) = (record.sharing(&remote.name), link.sharing.get_or_insert_default());
            (sharing.names, sharing.users) = (stored.names, stored.users);
            link
        };
        record.remotes.iter().map(describe).collect()
    }

    /// Compares the streams of linked clusters with their local copies.
    #[boxed]
    pub async fn region_status(
        &self,
        request: &v1::GetRegionStatusRequest,
    ) -> Result<v1::GetRegionStatusResponse, OperationError> {
        let everything = ["*/*".to_owned()];
        let patterns = if request.patterns.is_empty() {
            &everything[..]
        } else {
            &request.patterns[..]
        };
        let selector = StreamSelector::parse(patterns, &request.exclusions)?;
        // A stale catalog could list a stream as written here after it has moved.
        self.control.catch_up().await?;
        let record = self.view().cluster().unwrap_or_default();
        let clusters = record.remotes.iter().map(|remote| remote.name.as_str());
        let clusters: Vec<&str> = clusters
            .filter(|name| request.cluster.is_empty() || *name == request.cluster)
            .collect();
        if clusters.is_empty() && !request.cluster.is_empty() {
            return Err(PolicyError::NoLink(request.cluster.clone()).into());
        }
        let links = self.links().map_err(|error| AdminError::NotReady(error.to_string()))?;
        let lists: Vec<_> = clusters
            .iter()
            .map(|cluster| {
                join(
                    links.remote_streams(cluster, !request.offline),
                    links.protection(cluster, !request.offline),
                )
            })
            .collect();
        let (lists, replication) = join(join_all(lists), self.replication_status()).await;
        let mut progress = Progress {
            shards: HashMap::new(),
            failures: HashMap::new(),
        };
        for mirrored in &replication.mirrored {
            let shards = progress.shards.entry(mirrored.stream_id.as_str()).or_default();
            shards.extend(mirrored.shard.as_ref());
        }
        for failure in &replication.policy_failures {
            let key = (&*failure.cluster, &*failure.namespace, &*failure.name);
            progress.failures.insert(key, failure.reason.as_str());
        }
        let regions = clusters.iter().zip(lists).map(|(cluster, (remote, protection))| {
            let failover = RemoteFailover::new(self.view(), protection);
            let policy = record.region_policy(cluster).and_then(|record| record.policy.as_ref());
            let mut streams = self.region_streams(cluster, &record, (&remote, &failover), &selector, &progress);
            if !request.offline {
                correct_by_writer(&mut streams, &remote, &failover.protection);
            }
            v1::RegionStatus {
                cluster: (*cluster).to_owned(),
                policy: policy.cloned(),
                enforces_durability: policy.and_then(|policy| failover.protection.enforces(policy)),
                streams,
                outdated_clusters: Vec::new(),
                listed_us: remote.listed_us,
                problem: remote.problem.or(failover.protection.problem).unwrap_or_default(),
            }
        });
        Ok(v1::GetRegionStatusResponse {
            regions: regions.collect(),
            silent_nodes: replication.silent.clone(),
        })
    }

    /// Lists the streams that `cluster` writes, and the local copies of streams that are shared with it.
    fn region_streams(
        &self,
        cluster: &str,
        record: &pb::ClusterRecord,
        (remote, failover): (&RemoteStreams, &RemoteFailover),
        selector: &StreamSelector,
        progress: &Progress<'_>,
    ) -> Vec<v1::RegionStream> {
        let view = self.view();
        let mut streams: BTreeMap<(String, String), Option<Arc<StreamView>>> = BTreeMap::new();
        for key in remote.streams.keys() {
            streams.insert(key.clone(), view.stream(&key.0, &key.1));
        }
        for held in &failover.protection.report.held {
            streams.insert(
                (held.namespace.clone(), held.name.clone()),
                view.stream(&held.namespace, &held.name),
            );
        }
        // The stored scopes let a forced failover select the mirrors of a failover when no report is available.
        let stored = record.link(cluster).and_then(|link| link.protection.as_ref());
        let scopes = stored.into_iter().flat_map(|summary| &summary.failover_scopes);
        let scopes: Vec<_> = scopes.map(StreamSelector::of).collect();
        for stream in view.copies() {
            // Without a report, the scopes also identify the streams that have moved on to a third cluster.
            let (namespace, name) = stream.key();
            let may_be_held = failover.protection.report.summary.is_none()
                && stream.written_elsewhere().is_some()
                && stream.copy.as_ref().is_some_and(|copy| copy.first_origin.is_empty())
                && scopes.iter().any(|scope| scope.matches(&namespace, &name));
            if stream.state != v1::StreamState::Removed && (may_be_held || is_shared_with(&stream, cluster)) {
                streams.insert(stream.key(), Some(stream));
            }
        }
        streams.retain(|(namespace, name), _| selector.matches(namespace, name));
        let rule = MirrorRule::new(record, cluster, failover);
        let describe = |(key, local): ((String, String), Option<Arc<StreamView>>)| {
            let (id, held) = (remote.streams.get(&key), failover.protection.held(&key.0, &key.1));
            let coverage = match held.or(id.map(String::as_str)) {
                Some(id) => rule.coverage(local.as_deref(), &key, id),
                None => Coverage::Copied,
            };
            let (namespace, name) = key;
            let failure = progress.failures.get(&(cluster, &*namespace, &*name)).copied();
            let mut stream = v1::RegionStream {
                in_policy: rule.selects(&namespace, &name)
                    || (coverage == Coverage::Copied && scopes.iter().any(|scope| scope.matches(&namespace, &name))),
                created_here: held.is_some(),
                written_there: id.is_some(),
                ..v1::RegionStream::default()
            };
            let (state, reason) = match (coverage.obstacle(), &local) {
                (Some(obstacle), _) => (State::Unprotected, obstacle.to_owned()),
                (None, Some(local)) => describe_copy(local, cluster, progress, &mut stream),
                (None, None) if !stream.in_policy => (State::Unprotected, "no policy matches it".to_owned()),
                (None, None) => match failure {
                    Some(reason) => (State::Unprotected, reason.to_owned()),
                    None => (State::Pending, String::new()),
                },
            };
            if stream.completeness() != v1::CopyCompleteness::Complete {
                let aside = local.and_then(|local| view.stream_by_id(StreamId::parse(&local.copy.as_ref()?.aside_id)?));
                let aside = aside.filter(|aside| aside.state == v1::StreamState::Active);
                stream.former_copy = aside.map(|aside| aside.spec.name.clone()).unwrap_or_default();
            }
            v1::RegionStream {
                namespace,
                name,
                state: state.into(),
                reason,
                ..stream
            }
        };
        streams.into_iter().map(describe).collect()
    }
}

/// Clears `has_acknowledged` where the writer's current report contradicts the last frame of a feed, which can be old.
fn correct_by_writer(streams: &mut [v1::RegionStream], remote: &RemoteStreams, writer: &Protection) {
    let (None, Some(protected)) = (&writer.problem, &writer.report.standby_of) else {
        return;
    };
    for stream in streams.iter_mut().filter(|stream| stream.has_acknowledged) {
        let id = remote.streams.get(&(stream.namespace.clone(), stream.name.clone()));
        stream.has_acknowledged = id.is_some_and(|id| protected.ids.binary_search(id).is_ok());
    }
}

/// Returns true if a local copy follows `cluster`, or if it has failed over to this cluster and may have come from there.
fn is_shared_with(stream: &StreamView, cluster: &str) -> bool {
    stream.copy.as_ref().is_some_and(|copy| {
        let is_writer = copy.role() == pb::CopyRole::Writer && !copy.detached;
        copy.cluster == cluster || (is_writer && (copy.first_origin.is_empty() || copy.first_origin == cluster))
    })
}

/// Returns the state of a local copy with its reason, and fills in the copy's lag.
fn describe_copy(
    local: &StreamView,
    cluster: &str,
    progress: &Progress<'_>,
    stream: &mut v1::RegionStream,
) -> (State, String) {
    let copy = local.copy.clone().unwrap_or_default();
    let role = copy.role();
    stream.awaits_tier = local.awaits_tier();
    stream.mirrored_durability = local.spec.is_mirrored();
    // A mirror from before cluster version 3 has no first origin. If it has never failed over, it was created elsewhere.
    let has_failed_over = copy.epoch.is_some_and(|epoch| epoch.mark != 0);
    stream.created_here |= copy.first_origin.is_empty() && (has_failed_over || role != pb::CopyRole::Mirror);
    let state = if local.state == v1::StreamState::Creating {
        State::Pending
    } else if role == pb::CopyRole::Writer && local.is_copy_settled() {
        State::WrittenHere
    } else if let Some(reason) = local.unapplied_promotion() {
        return (State::Switching, reason);
    } else if role == pb::CopyRole::HandingOver {
        State::Switching
    } else if copy.cluster != cluster {
        let reason = if copy.cluster.is_empty() {
            "the local copy does not follow any cluster".to_owned()
        } else {
            format!("the local copy follows cluster {}", copy.cluster)
        };
        return (State::Unprotected, reason);
    } else if role == pb::CopyRole::Fenced {
        State::TakenOver
    } else {
        let shards = progress.shards.get(local.id.to_string().as_str());
        return describe_mirror(
            local,
            shards.map_or(&[][..], Vec::as_slice),
            copy.hand_over != 0,
            stream,
        );
    };
    (state, String::new())
}

fn describe_mirror(
    local: &StreamView,
    reported: &[&v1::MirrorShard],
    is_promoting: bool,
    stream: &mut v1::RegionStream,
) -> (State, String) {
    // Two nodes can report the same shard during a leader change.
    let shards: BTreeMap<u32, &v1::MirrorShard> = reported.iter().map(|shard| (shard.index, *shard)).collect();
    stream.completeness = shards.values().map(|shard| shard.completeness).max().unwrap_or(0);
    if shards.len() >= local.shards.len() {
        let behind = |shard: &&v1::MirrorShard| shard.behind();
        stream.behind_messages = shards.values().map(behind).sum();
        stream.has_acknowledged = shards.values().all(|shard| shard.has_acknowledged);
        stream.behind_us = shards
            .values()
            .try_fold(0, |max, shard| Some(shard.behind_us?.max(max)));
        stream.last_contact_us = shards.values().map(|shard| shard.heard_us).min().flatten();
    }
    let problem = shards.values().find(|shard| !shard.problem.is_empty());
    let problem = problem.map(|shard| shard.problem.clone());
    match problem {
        _ if is_promoting => (State::Switching, problem.unwrap_or_default()),
        Some(problem) => (State::Stalled, problem),
        None if shards.len() < local.shards.len() => (State::Mirrored, "replication has not started".to_owned()),
        None => (State::Mirrored, String::new()),
    }
}
