//! Mirror administration: create, list, promote, rejoin and detach.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstem_protocol::feature::Feature;

use super::replication::SharedStatus;
use super::stream_access::{is_visible, redact, require_subjects};
use super::streams::StreamHandler;
use super::streams::check_request_id;
use crate::admission::Admission;
use crate::base::boxed;
use crate::base::reason;
use crate::broker::publish::buckets::is_bucket;
use crate::broker::{Broker, Consistency, namespace_or_default};
use crate::consume::directory::ConsumerDirectory;
use crate::control::Control;
use crate::control::failover;
use crate::control::mirrors::localize_sources;
use crate::control::operations::Operations;
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::resolver::StreamResolver;
use crate::wire::internal::CopyRole;
use crate::wire::{internal as pb, spec, v1};
use crate::{Permission, RequestContext, ServiceError};

/// Time to wait for a promotion to take effect. It is below the default timeout of a client's call, so that the client
/// receives the explanation.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Time within which the writer must respond before a planned promotion starts.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a planned promotion waits for a lagging mirror.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(4);
/// Replaces `CATCH_UP_TIMEOUT` while the mirror is being copied, checked or rebuilt.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(14);
/// Amount by which a forced promotion raises the stream's writer epoch if the cluster was rescued from a lost quorum.
/// The rescue may have lost the latest epochs, and skipping ahead avoids reusing them.
const EPOCHS_SKIPPED: u64 = 1_000;
/// Maximum lag of a mirror for a planned promotion. The lag is limited because the stream accepts no publishes until
/// the mirror has caught up.
const LAG_US_MAX: u64 = 5_000_000;

fn failed(why: impl Into<String>) -> ServiceError {
    ServiceError::new(reason::MIRROR_FAILED, why)
}

fn role_of(copy: &pb::StreamCopy) -> v1::MirrorRole {
    match copy.role() {
        CopyRole::Writer => v1::MirrorRole::Writer,
        CopyRole::Mirror => v1::MirrorRole::Mirror,
        CopyRole::Fenced => v1::MirrorRole::Fenced,
        CopyRole::HandingOver => v1::MirrorRole::HandingOver,
        CopyRole::Aside => v1::MirrorRole::Aside,
    }
}

/// Handles requests that manage mirrors.
pub struct MirrorHandler {
    pub(crate) broker: Arc<Broker>,
    pub(crate) control: Arc<Control>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) resolver: Arc<StreamResolver>,
    pub(crate) streams: Arc<StreamHandler>,
    pub(crate) directory: Arc<ConsumerDirectory>,
    pub(crate) replication: SharedStatus,
}

impl MirrorHandler {
    /// Admits a change to a mirror. Such a change uses the authority of a link, so it also needs `operate`.
    fn admit(&self, context: &RequestContext, namespace: &str, name: &str) -> Result<(), ServiceError> {
        let permission = Permission::stream(v1::Action::Manage, namespace, name);
        self.admission.ensure_accepting_changes(context, permission)?;
        context.require(Permission::OPERATE)
    }

    #[boxed]
    pub async fn create_mirror(
        &self,
        context: &RequestContext,
        request: v1::CreateMirrorRequest,
    ) -> Result<v1::CreateMirrorResponse, ServiceError> {
        self.admit(context, &request.namespace, &request.name)?;
        let request_id = check_request_id(request.request_id)?;
        let namespace = namespace_or_default(&request.namespace);
        let origin = self.operations.describe_in(&request.cluster, namespace, &request.name);
        let origin = origin.await.map_err(|why| {
            failed(format!(
                "stream {:?} of cluster {:?} cannot be mirrored: {why}",
                request.name, request.cluster
            ))
        })?;
        let Some(wanted) = origin.spec.clone() else {
            return Err(failed(format!(
                "cluster {:?} did not return the stream's settings",
                request.cluster
            )));
        };
        let own = self.broker.view().cluster().unwrap_or_default().cluster_name;
        let mut wanted = v1::StreamSpec {
            placement: request.placement,
            sources: localize_sources(&wanted, (&request.cluster, &own)),
            ..wanted
        };
        self.control
            .streams()
            .choose_mirror_replicas(&mut wanted, request.replicas);
        let wanted = spec::normalise(&wanted).map_err(|e| ServiceError::new(reason::BAD_SPEC, e.to_string()))?;
        require_subjects(context, &wanted)?;
        let allowed = self.operations.may_mirror(&request.cluster, &origin.stream_id).await;
        allowed.map_err(|why| failed(format!("stream {:?} cannot be mirrored: {why}", request.name)))?;
        let copy = pb::StreamCopy {
            role: CopyRole::Mirror.into(),
            cluster: request.cluster.clone(),
            ..pb::StreamCopy::default()
        };
        let created = self
            .control
            .streams()
            .create_mirror(wanted, &origin, copy, context.origin(request_id));
        let (mut stream, existed) = created.await.map_err(|error| redact(context, namespace, error))?;
        if existed {
            let follow = |own: &pb::StreamCopy| failover::follow(own, &request.cluster);
            let changed = self
                .control
                .streams()
                .change_copy_as(context.actor(), stream.id, follow)
                .await
                .map_err(ServiceError::from)?;
            let cannot = |why| {
                failed(format!(
                    "mirror {:?} cannot follow another cluster: {why}",
                    request.name
                ))
            };
            stream = changed.map_err(cannot)?.unwrap_or(stream);
        }
        Ok(v1::CreateMirrorResponse {
            mirror: Some(self.mirror(&stream).await),
        })
    }

    #[boxed]
    pub async fn list_mirrors(
        &self,
        context: &RequestContext,
        request: v1::ListMirrorsRequest,
    ) -> Result<v1::ListMirrorsResponse, ServiceError> {
        let permission = if request.name.is_empty() {
            Permission::Connect
        } else {
            Permission::visible(&request.namespace, &request.name)
        };
        self.admission.ensure_member(context, permission)?;
        let namespace = namespace_or_default(&request.namespace);
        let copied = self.replication.get(&self.operations).await;
        let is_requested = |source: &v1::GatheredSource| {
            source.namespace == namespace
                && (request.name.is_empty() || source.name == request.name)
                && context.allows(Permission::visible(namespace, &source.name))
        };
        let streams = if request.name.is_empty() {
            let copies = self.broker.view().copies().into_iter();
            let mut copies: Vec<_> = copies.filter(|stream| stream.spec.namespace == namespace).collect();
            copies.retain(|stream| stream.state != v1::StreamState::Removed && is_visible(context, stream));
            copies.sort_by_key(|stream| stream.spec.name.clone());
            copies
        } else {
            vec![self.resolver.stream(namespace, &request.name).await?]
        };
        let mut mirrors = self.mirrors(&streams, &copied.mirrored).await;
        if let ([stream], [mirror]) = (streams.as_slice(), mirrors.as_mut_slice())
            && !request.name.is_empty()
            && mirror.role() == v1::MirrorRole::Aside
        {
            for shard in &mut mirror.shards {
                shard.diverged_at = self.diverged_at(stream, shard.index).await;
            }
        }
        Ok(v1::ListMirrorsResponse {
            mirrors,
            silent_nodes: copied.silent.clone(),
            sources: copied
                .gathered
                .iter()
                .filter(|source| is_requested(source))
                .cloned()
                .collect(),
        })
    }

    /// Returns the first sequence of a shard of `aside` that the stream which replaced it does not share.
    async fn diverged_at(&self, aside: &StreamView, index: u32) -> Option<u64> {
        let id = aside.id.to_string();
        let mut copies = self.broker.view().copies();
        copies.retain(|stream| stream.copy.as_ref().is_some_and(|copy| copy.aside_id == id));
        let current = copies.pop()?;
        let mut states = Vec::new();
        for stream in [aside, &*current] {
            let shard = self.broker.shard(stream, index).ok()?;
            let shard = self
                .broker
                .replicas()
                .ready(&shard, Consistency::Linearizable)
                .await
                .ok()?;
            let tail = shard.positions().tail;
            states.push((self.broker.mirroring().epochs_of(&shard).await.ok()?, tail));
        }
        let ((theirs, their_tail), (ours, tail)) = (states.pop()?, states.pop()?);
        let common = ours.common(tail, &theirs, their_tail)?;
        // A mirror that is still catching up may receive more common messages.
        let is_final = common < their_tail || current.written_elsewhere().is_none();
        (is_final && common < tail).then_some(common.get())
    }

    async fn mirrors(&self, streams: &[Arc<StreamView>], followed: &[pb::MirroredShard]) -> Vec<v1::Mirror> {
        let mut shards: HashMap<&str, Vec<&v1::MirrorShard>> = HashMap::new();
        for shard in followed {
            shards.entry(&shard.stream_id).or_default().extend(&shard.shard);
        }
        let described = self
            .streams
            .describe_all(&streams.iter().map(|s| &**s).collect::<Vec<_>>())
            .await;
        let mirrors = streams.iter().zip(described).map(|(stream, described)| {
            let copy = stream.copy.clone().unwrap_or_default();
            let followed = shards.remove(described.stream_id.as_str()).unwrap_or_default();
            let is_followed = copy.role() == CopyRole::Mirror;
            let shard_of = |shard: &v1::Shard| {
                let known = followed
                    .iter()
                    .copied()
                    .find(|followed| followed.index == shard.index)
                    .cloned();
                known.unwrap_or_else(|| v1::MirrorShard {
                    index: shard.index,
                    tail: shard.tail,
                    problem: if is_followed {
                        "replication has not started: the shard's leader is unknown".into()
                    } else {
                        String::new()
                    },
                    ..v1::MirrorShard::default()
                })
            };
            v1::Mirror {
                namespace: stream.spec.namespace.clone(),
                name: stream.spec.name.clone(),
                stream_id: described.stream_id.clone(),
                role: role_of(&copy).into(),
                epoch: failover::epoch_of(copy.epoch).number,
                promoting: copy.hand_over != 0 && is_followed,
                cluster: copy.cluster,
                shards: described.shards.iter().map(shard_of).collect(),
            }
        });
        mirrors.collect()
    }

    async fn mirror(&self, stream: &Arc<StreamView>) -> v1::Mirror {
        let status = if stream.written_elsewhere().is_some() {
            self.replication.get(&self.operations).await
        } else {
            Arc::default()
        };
        let mirrors = self.mirrors(std::slice::from_ref(stream), &status.mirrored).await;
        mirrors.into_iter().next().unwrap_or_default()
    }

    #[boxed]
    pub async fn promote_mirror(
        &self,
        context: &RequestContext,
        request: v1::PromoteMirrorRequest,
    ) -> Result<v1::PromoteMirrorResponse, ServiceError> {
        self.admit(context, &request.namespace, &request.name)?;
        let stream = self.resolver.stream(&request.namespace, &request.name).await?;
        context.require_manage(&stream, &[])?;
        let token = rand::random_range(1..=u64::MAX);
        let cannot = |why: &dyn Display| failed(format!("stream {:?} cannot be promoted: {why}", request.name));
        if let Some(why) = stream.unapplied_promotion() {
            return Err(cannot(&why));
        }
        let standby = &stream.spec.standby;
        if request.force
            && !request.ignore_standby
            && self
                .broker
                .view()
                .cluster()
                .is_some_and(|own| stream.names_other_standby(&own.cluster_name))
        {
            return Err(cannot(&format!(
                "only its standby {standby:?} has every acknowledged message, so fail over there. If that cluster is lost \
                 too, add --ignore-standby"
            )));
        }
        let mut consumers_follow = false;
        if !request.force
            && stream.written_elsewhere().is_some()
            && let Some(copy) = &stream.copy
        {
            failover::request_promotion(copy, token).map_err(|error| cannot(&error))?;
            let origin = &copy.cluster;
            let (shards, ()) = tokio::try_join!(self.wait_up_to_date(&stream), self.check_responds(&stream, origin))?;
            // The mirror may have been rebuilt in the meantime.
            let stream = self.resolver.stream(&request.namespace, &request.name).await?;
            consumers_follow = shards.iter().all(|shard| shard.consumers.is_some());
            let conflict = if consumers_follow && !self.has_name_conflicts(&stream).await? {
                Ok(None)
            } else {
                self.operations.retention_conflict(&stream, origin).await
            };
            let conflict = conflict.map_err(|why| {
                cannot(&format!(
                    "its consumers cannot be compared with those in cluster {origin:?}: {why}. Try again, or use --force if \
                     that cluster is lost"
                ))
            })?;
            if let Some(conflict) = conflict {
                return Err(cannot(&conflict));
            }
        }
        if stream.spec.retention() == v1::RetentionPolicy::Interest
            && !consumers_follow
            && !self.directory.has_consumers(&stream).await?
        {
            return Err(cannot(
                &"it has interest retention and no consumers in this cluster, so every message would be deleted; create them first",
            ));
        }
        // Other clusters may know writer epochs that this cluster lost in the rescue.
        let skipped = if stream.rescued_revision == 0 {
            0
        } else {
            EPOCHS_SKIPPED
        };
        let leaves_gap = Feature::PromotionGap.is_active(self.broker.view().feature_level());
        let fenced_from_us = self.tokens_after_takeover(&stream);
        let decide = |own: &pb::StreamCopy| {
            if request.force {
                failover::force_promotion(own, token).map(|mut copy| {
                    copy.epoch = failover::with_tokens_from(copy.epoch, fenced_from_us);
                    if let Some(epoch) = &mut copy.epoch {
                        epoch.number += skipped;
                        epoch.last_forced = epoch.number;
                        epoch.gap_count = epoch.gap_count.saturating_add(u32::from(leaves_gap));
                    }
                    if leaves_gap {
                        copy.gap_mark = token;
                    }
                    Some(copy)
                })
            } else {
                failover::request_promotion(own, token).map(Some)
            }
        };
        let decided = self
            .control
            .streams()
            .change_copy_as(context.actor(), stream.id, decide)
            .await
            .map_err(ServiceError::from)?;
        decided.map_err(|error| cannot(&error))?;
        let stream = self.wait_promoted(&stream).await?;
        tracing::warn!(stream = %stream.spec.name, forced = request.force, "the stream is now written in this cluster");
        Ok(v1::PromoteMirrorResponse {
            mirror: Some(self.mirror(&stream).await),
        })
    }

    /// Fails if the origin does not respond. A mirror's status shows that only after several missed heartbeats.
    async fn check_responds(&self, stream: &StreamView, origin: &str) -> Result<(), ServiceError> {
        let id = stream.id.to_string();
        // An error is not reported here, because the mirror's status or the promotion request explains it better.
        let probe = tokio::time::timeout(PROBE_TIMEOUT, self.operations.may_mirror(origin, &id)).await;
        probe.map(drop).map_err(|_| {
            failed(format!(
                "stream {:?} cannot be promoted: cluster {origin:?} has not responded within {} s, and nothing was \
                 changed. `mainstem mirror ls` shows the lag at the last contact. If that cluster is lost, use --force",
                stream.spec.name,
                PROBE_TIMEOUT.as_secs()
            ))
        })
    }

    /// Returns true if a local consumer has the name of one of the origin's consumers.
    async fn has_name_conflicts(&self, stream: &StreamView) -> Result<bool, ServiceError> {
        let first = self.broker.shard(stream, 0)?;
        let summary = self.broker.consumers().consumer_summary(&first, false).await?;
        Ok(!summary.conflicts.is_empty())
    }

    /// Waits briefly until a mirror is complete, and its messages and consumers lag by at most `LAG_US_MAX`. Returns its
    /// shards' status.
    async fn wait_up_to_date(&self, stream: &Arc<StreamView>) -> Result<Vec<v1::MirrorShard>, ServiceError> {
        let started = Instant::now();
        let exceeds_limit = |behind_us: Option<u64>| behind_us.is_none_or(|behind| behind > LAG_US_MAX);
        let is_late = |shard: &&v1::MirrorShard| {
            !shard.problem.is_empty()
                || shard.completeness().defect().is_some()
                || exceeds_limit(shard.behind_us)
                || shard
                    .consumers
                    .as_ref()
                    .is_some_and(|consumers| exceeds_limit(consumers.behind_us))
        };
        let mut timeout = CATCH_UP_TIMEOUT;
        loop {
            let mirror = self.mirror(stream).await;
            let Some(late) = mirror.shards.iter().find(is_late).cloned() else {
                return Ok(mirror.shards);
            };
            let defect = late.completeness().defect();
            if defect.is_some() {
                timeout = COMPLETION_TIMEOUT;
            }
            if started.elapsed() < timeout {
                tokio::time::sleep(CATCH_UP_TIMEOUT / 20).await;
                continue;
            }
            let why = match late.behind_us {
                _ if !late.problem.is_empty() => late.problem,
                None => defect.unwrap_or("its origin has not responded").to_owned(),
                Some(behind) if behind > LAG_US_MAX => format!("it is {} s behind", behind / 1_000_000),
                Some(_) => defect.unwrap_or("its consumers are still being copied").to_owned(),
            };
            return Err(failed(format!(
                "shard {} of stream {:?} is not up to date: {why}. Wait for it to catch up, or use force, which \
                 leaves the unreplicated messages in the other cluster",
                late.index, stream.spec.name
            )));
        }
    }

    /// Waits until the stream is writable in this cluster.
    async fn wait_promoted(&self, stream: &StreamView) -> Result<Arc<StreamView>, ServiceError> {
        let view = self.broker.view();
        let mut changes = view.watch();
        let wait = async {
            loop {
                changes.borrow_and_update();
                let now = view
                    .stream_by_id(stream.id)
                    .ok_or_else(|| failed("the stream was removed"))?;
                let copy = now.copy.clone().unwrap_or_default();
                match copy.role() {
                    CopyRole::Writer if now.is_copy_settled() => return Ok(now),
                    CopyRole::Mirror if copy.hand_over == 0 => {
                        return Err(failed(format!(
                            "the other cluster rejected the failover: {}",
                            copy.refused
                        )));
                    }
                    CopyRole::Writer
                    | CopyRole::Mirror
                    | CopyRole::Fenced
                    | CopyRole::HandingOver
                    | CopyRole::Aside => {}
                }
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let timeout = tokio::time::timeout(PROMOTION_TIMEOUT, wait).await;
        timeout.unwrap_or_else(|_| {
            let unapplied = view.stream_by_id(stream.id).and_then(|now| now.unapplied_promotion());
            let advice = unapplied.as_deref().unwrap_or(
                "it continues in the background, and `mainstem mirror status` shows its progress. If the other cluster is \
                 lost, use --force",
            );
            let message = format!(
                "the promotion did not take effect within {} s; {advice}",
                PROMOTION_TIMEOUT.as_secs()
            );
            Err(ServiceError::new(reason::NOT_SETTLED, message))
        })
    }

    #[boxed]
    pub async fn rejoin_mirror(
        &self,
        context: &RequestContext,
        request: v1::RejoinMirrorRequest,
    ) -> Result<v1::RejoinMirrorResponse, ServiceError> {
        self.admit(context, &request.namespace, &request.name)?;
        let cannot = |why: &dyn Display| failed(format!("stream {:?} cannot rejoin: {why}", request.name));
        self.control.catch_up().await.map_err(ServiceError::from)?;
        let stream = self.resolver.stream(&request.namespace, &request.name).await?;
        context.require_manage(&stream, &[])?;
        let stream = self.resolver.with_copy_settled(stream).await;
        let own = stream.copy.clone().unwrap_or_default();
        let mut next = failover::rejoin(&own).map_err(|error| cannot(&error))?;
        if !stream.is_copy_settled() {
            return Err(cannot(
                &"some of its shards do not know yet that another cluster writes it: try again",
            ));
        }
        let shards = self.operations.shards_in(&stream, &own.cluster).await;
        let shards = shards.map_err(|error| cannot(&error))?;
        let compared = self.operations.compare_copies(&stream, &own.cluster);
        let compared = compared.await.map_err(|error| cannot(&error))?;
        let own_messages = self.count_diverged(&stream, &compared).await?;
        let aside_from = (0..).zip(&compared).filter(|(_, (tail, common))| tail > common);
        let aside_from = aside_from.map(|(shard, (_, common))| (shard, common.get())).collect();
        let has_diverged = compared.iter().any(|(tail, common)| tail > common) || shards < stream.spec.shards;
        let discards =
            has_diverged && (own_messages == 0 || self.is_acknowledged_only_below(&stream, &compared).await?);
        if has_diverged {
            next.discard_aside_at = compared
                .iter()
                .take(shards as usize)
                .filter(|_| discards)
                .map(|(_, common)| common.get())
                .collect();
        }
        let (stream, aside) = match has_diverged {
            false => {
                // The comparison with the other cluster is valid only if the stream's mirror state has not changed in
                // the meantime.
                let changed = self
                    .control
                    .streams()
                    .change_copy_as(context.actor(), stream.id, |now| {
                        if *now == own {
                            Ok(Some(next.clone()))
                        } else {
                            Err("it was changed concurrently: try again")
                        }
                    });
                let changed = changed
                    .await
                    .map_err(ServiceError::from)?
                    .map_err(|error| cannot(&error))?;
                (changed.unwrap_or(stream), String::new())
            }
            true => {
                let aside = self.control.streams().free_aside_name(&stream);
                let set = self
                    .control
                    .streams()
                    .quarantine_stream(&stream, aside.clone(), (next, shards), context.actor())
                    .await;
                (set.map_err(ServiceError::from)?, aside)
            }
        };
        tracing::warn!(stream = %stream.spec.name, cluster = own.cluster, aside, "the stream now mirrors another cluster");
        let mut response = v1::RejoinMirrorResponse {
            mirror: Some(self.mirror(&stream).await),
            ..Default::default()
        };
        if discards {
            response.discarded_messages = own_messages;
        } else {
            (response.aside, response.aside_messages, response.aside_from) = (aside, own_messages, aside_from);
        }
        Ok(response)
    }

    /// Returns the number of messages that only this copy has. `compared` has each shard's tail and the end of the common
    /// messages.
    async fn count_diverged(
        &self,
        stream: &StreamView,
        compared: &[(Sequence, Sequence)],
    ) -> Result<u64, ServiceError> {
        let mut count = 0;
        for (shard, (tail, common)) in self.broker.shards_of(stream, &[])?.iter().zip(compared) {
            let shard = self.broker.replicas().ready(shard, Consistency::Linearizable).await?;
            let epochs = self.broker.mirroring().epochs_of(&shard).await?;
            count += tail.since(*common) - epochs.unused_in(common.get()..tail.get());
        }
        Ok(count)
    }

    /// Returns true if no shard has acknowledged or delivered a message that the other cluster is missing. `compared` has each
    /// shard's tail and the end of the common messages.
    async fn is_acknowledged_only_below(
        &self,
        stream: &StreamView,
        compared: &[(Sequence, Sequence)],
    ) -> Result<bool, ServiceError> {
        let mut shards = self.broker.shards_of(stream, &[])?;
        self.broker
            .replicas()
            .all_ready(&mut shards, Consistency::Linearizable)
            .await?;
        Ok(shards
            .iter()
            .zip(compared)
            .all(|(shard, (_, common))| shard.positions().visible_tail() <= *common))
    }

    /// Returns the time from which a bucket's fencing tokens continue after a takeover without the writer's consent, or 0. The
    /// mirror may have missed a recreation or a recovery, whose tokens derive from the time too.
    fn tokens_after_takeover(&self, stream: &StreamView) -> u64 {
        let is_active = Feature::RisingTokens.is_active(self.broker.view().feature_level());
        if is_active && is_bucket(&stream.spec) {
            self.broker.clock().now_us()
        } else {
            0
        }
    }

    #[boxed]
    pub async fn detach_mirror(
        &self,
        context: &RequestContext,
        request: v1::DetachMirrorRequest,
    ) -> Result<v1::DetachMirrorResponse, ServiceError> {
        self.admit(context, &request.namespace, &request.name)?;
        let stream = self.resolver.stream(&request.namespace, &request.name).await?;
        context.require_manage(&stream, &[])?;
        let token = rand::random_range(1..=u64::MAX);
        let fenced_from_us = self.tokens_after_takeover(&stream);
        let detach = |own: &pb::StreamCopy| {
            failover::detach(own, token).map(|mut copy| {
                copy.epoch = failover::with_tokens_from(copy.epoch, fenced_from_us);
                Some(copy)
            })
        };
        let detached = self
            .control
            .streams()
            .change_copy_as(context.actor(), stream.id, detach)
            .await
            .map_err(ServiceError::from)?;
        detached.map_err(|why| failed(format!("stream {:?} cannot be detached: {why}", request.name)))?;
        let stream = self.wait_promoted(&stream).await?;
        tracing::warn!(stream = %stream.spec.name, "the mirror is now an independent stream");
        Ok(v1::DetachMirrorResponse {
            mirror: Some(self.mirror(&stream).await),
        })
    }
}
