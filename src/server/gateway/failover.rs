//! Runs the region failover protocol: executes planned promotions, and exchanges *failover states* (`CopyState`) with
//! other clusters. A failover state is a cluster's role for a stream, such as writer or mirror, together with the
//! latest writer epoch that it knows. The state transitions are in `control::failover`.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::{join_all, try_join_all};
use tokio_util::sync::CancellationToken;

use super::Gateway;
use super::error::{CallError, PromotionError};
use super::feed::mirrors_consumers;
use super::in_flight::InFlightCalls;
use crate::base::reason;
use crate::control::AdminError;
use crate::control::failover;
use crate::control::failover::PromotionDecision;
use crate::control::view::StreamView;
use crate::machine::MetaRejection;
use crate::model::{Sequence, StreamId};
use crate::service::ServiceError;
use crate::wire::v1::RemoteRight;
use crate::wire::{internal as pb, v1};
use pb::hand_over_response::Result as HandOverResult;

/// Interval at which clusters tell each other their role and writer epoch for each mirrored stream.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between the steps of a planned promotion.
const STEP_DELAY: Duration = Duration::from_millis(50);
/// Interval at which a planned promotion checks whether the standby consumers have caught up.
const CONSUMER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a response from another cluster.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that one step of a planned promotion waits for a precondition, such as shards catching up, before the
/// step is retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a writer aborts an incomplete planned failover and resumes writing.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time spent processing the stream roles that another cluster has announced, before responding to that
/// cluster.
const APPLY_STATE_TIMEOUT: Duration = Duration::from_secs(3);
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
        pb::CopyState {
            mirrors_consumers: mirrors_consumers(&self.local.broker),
            ..failover::copy_state(&stream.id.to_string(), stream.copy.as_ref())
        }
    }

    /// Periodically exchanges the role and writer epoch of each mirrored stream with all linked clusters, until
    /// cancelled.
    pub(super) async fn run_state_exchange(self: Arc<Self>, token: CancellationToken) {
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
                calls.drive_until(tokio::time::sleep(EXCHANGE_INTERVAL)).await;
            }
        };
        token.run_until_cancelled(work).await.unwrap_or(())
    }

    /// Drives planned promotions until cancelled. An unresponsive cluster delays only the promotions that involve it.
    pub(super) async fn run_promotions(self: Arc<Self>, token: CancellationToken) {
        let mut changes = self.local.control.view().watch();
        let mut sealed: HashMap<(StreamId, u64), Instant> = HashMap::new();
        let (this, mut calls) = (&*self, InFlightCalls::new());
        let is_asking = |copy: &pb::StreamCopy| copy.role() == pb::CopyRole::Mirror && copy.hand_over != 0;
        let work = async {
            let mut has_led = false;
            loop {
                changes.borrow_and_update();
                let leads = this.local.control.leads_meta();
                let copies = this.own_copies();
                let mut pause = EXCHANGE_INTERVAL;
                for stream in copies
                    .iter()
                    .filter(|s| s.copy.as_ref().is_some_and(is_asking))
                    .cloned()
                {
                    if !has_led && let Some(copy) = &stream.copy {
                        // The previous catalog leader may already have asked the writer to grant this promotion, so
                        // treat it as possibly granted.
                        this.granting.lock().insert(stream.id, copy.hand_over);
                    }
                    calls.start(stream.id, async move { this.advance_promotion(&stream).await });
                    pause = STEP_DELAY;
                }
                has_led = leads;
                let until_next = async {
                    this.abort_expired_failovers(&copies, &mut sealed).await;
                    if tokio::time::timeout(pause, changes.changed()).await.is_ok() {
                        tokio::time::sleep(STEP_DELAY).await;
                    }
                };
                calls.drive_until(until_next).await;
            }
        };
        token.run_until_cancelled(work).await.unwrap_or(())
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
            let request = self
                .local
                .as_cluster(pb::CompareCopiesRequest { copies: some.to_vec() });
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

    /// Processes the role and writer epoch that another cluster has announced for one stream. This may stop a local
    /// writer, redirect a mirror, or update a mirror's settings.
    pub(super) async fn apply_remote_state(&self, cluster: &str, theirs: &pb::CopyState) {
        let stream = StreamId::parse(&theirs.stream_id).and_then(|id| self.local.control.view().stream_by_id(id));
        let Some(stream) = stream.filter(|stream| stream.state != v1::StreamState::Removed) else {
            return;
        };
        let own = stream.copy.clone().unwrap_or_default();
        let theirs = &pb::CopyState {
            mirrors_consumers: theirs.mirrors_consumers && mirrors_consumers(&self.local.broker),
            ..theirs.clone()
        };
        let is_mirror = own.role() == pb::CopyRole::Mirror;
        let allowed = |writer: &str| self.access.allows(writer, RemoteRight::TakeOver);
        let next = failover::on_remote_state(&own, cluster, theirs, allowed);
        // Switch a mirror to another cluster only if that cluster allows mirroring.
        let moves = next.as_ref().filter(|next| is_mirror && next.cluster != own.cluster);
        let can_move = match moves {
            Some(next) => {
                let asked = self.links.may_follow(&next.cluster, &theirs.stream_id);
                matches!(tokio::time::timeout(STEP_TIMEOUT, asked).await, Ok(Ok(_)))
            }
            None => true,
        };
        let may_follow = |writer: &str| can_move && allowed(writer);
        if let Some(next) = failover::on_remote_state(&own, cluster, theirs, may_follow) {
            let stops = !is_mirror;
            // The announcing cluster needs the right to take over streams. That holds even if it names a third cluster
            // as the writer, because it may have granted the stream to that cluster.
            if stops && !allowed(cluster) {
                tracing::warn!(
                    cluster,
                    stream = %stream.spec.name,
                    "ignoring a failover by a cluster that does not have the take-over right; see `mainstem gateway \
                     add --allow`"
                );
                return;
            }
            let hear =
                |own: &pb::StreamCopy| Ok::<_, Infallible>(failover::on_remote_state(own, cluster, theirs, may_follow));
            match self.local.control.streams().change_copy(stream.id, hear).await {
                Ok(_) if stops => {
                    tracing::warn!(stream = %stream.spec.name, cluster = next.cluster, "the stream has failed over to another cluster");
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::info!(stream = %stream.spec.name, %error, "cannot update the failover state; retrying")
                }
            }
            return;
        }
        // During a promotion, the mirror takes its settings from the response to its promotion request instead.
        let follows =
            own.role() == pb::CopyRole::Mirror && own.hand_over == 0 && own.cluster == cluster && theirs.exists;
        if !follows {
            return;
        }
        let Some(spec) = &theirs.spec else {
            return;
        };
        let clusters = (cluster, self.local.cluster_name.as_str());
        let mut followed = self
            .local
            .control
            .streams()
            .sync_mirror_spec(&stream, spec, clusters)
            .await;
        if matches!(followed, Err(AdminError::Refused(_))) {
            // Another local stream may own one of the new subjects. Apply the other settings anyway, because the mirror
            // would otherwise enforce outdated limits after a forced promotion.
            let subjects = stream.spec.subjects.clone();
            let spec = v1::StreamSpec {
                subjects,
                ..spec.clone()
            };
            followed = self
                .local
                .control
                .streams()
                .sync_mirror_spec(&stream, &spec, clusters)
                .await;
        }
        if let Err(error) = followed {
            tracing::debug!(stream = %stream.spec.name, %error, "cannot apply the origin's settings to the mirror");
        }
    }

    /// Handles `CompareCopies`: processes the caller's role and writer epoch for each stream, and returns this
    /// cluster's.
    pub(super) async fn compare_copies(
        &self,
        caller: &str,
        request: pb::CompareCopiesRequest,
    ) -> pb::CompareCopiesResponse {
        let mut copies = Vec::new();
        let announced = &request.copies[..request.copies.len().min(COPIES_MAX)];
        // Send stream settings only after a read barrier on the catalog. Otherwise a partitioned node could overwrite
        // the mirror's settings with older ones, which the mirror would enforce after a promotion.
        let is_current = async {
            let current = || tokio::time::timeout(STEP_TIMEOUT, self.local.control.catch_up());
            !announced.is_empty() && matches!(current().await, Ok(Ok(())))
        };
        let (is_current, ()) = tokio::join!(is_current, self.apply_remote_states(caller, announced));
        for theirs in announced {
            let stream = StreamId::parse(&theirs.stream_id).and_then(|id| self.local.control.view().stream_by_id(id));
            let stream = stream.filter(|stream| stream.state == v1::StreamState::Active);
            copies.push(match stream {
                Some(stream) => pb::CopyState {
                    // Send no settings that a rescue may have rolled back, because the mirror's settings may be newer.
                    spec: (is_current && stream.rescued_revision == 0).then(|| stream.spec.clone()),
                    ..self.announced_state(&stream)
                },
                None => pb::CopyState {
                    stream_id: theirs.stream_id.clone(),
                    ..pb::CopyState::default()
                },
            });
        }
        copies.extend(self.unlisted_copies(&request.copies));
        pb::CompareCopiesResponse { copies }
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

    /// Runs one step of a planned promotion against the current writer.
    async fn advance_promotion(&self, stream: &StreamView) {
        let copy = stream.copy.clone().unwrap_or_default();
        let mut asked = self.send_promotion_request(stream, &copy, None).await;
        if let Ok(Some(HandOverResult::Sealed(sealed))) = &asked {
            let spec = sealed.spec.clone().unwrap_or_default();
            let clusters = (copy.cluster.as_str(), self.local.cluster_name.as_str());
            let settings = self
                .local
                .control
                .streams()
                .sync_mirror_spec(stream, &spec, clusters)
                .await;
            asked = match settings {
                // The mirror has copied every message and ack that the writer stored before it sealed the stream.
                Ok(())
                    if self.wait_for_tails(stream, &sealed.ends).await
                        && self.wait_for_consumers(stream, &sealed.consumer_digests).await =>
                {
                    self.request_grant(stream, &copy, sealed).await
                }
                // The mirror is still catching up, or its settings have just changed. Retry in the next step.
                Ok(()) | Err(AdminError::Refused(MetaRejection::RevisionMismatch { .. })) => return,
                Err(AdminError::Refused(refusal)) => Ok(Some(HandOverResult::Refused(format!(
                    "this cluster cannot apply the settings that the stream has in {}: {refusal}",
                    copy.cluster
                )))),
                Err(error) => Err(error.into()),
            };
        }
        let result = match asked {
            Ok(result) => result,
            Err(error) => {
                tracing::debug!(stream = %stream.spec.name, error = error.to_string(), "a promotion step failed; retrying");
                return;
            }
        };
        let decided = match result {
            Some(HandOverResult::Granted(epoch)) => {
                let accept = |own: &pb::StreamCopy| Ok::<_, Infallible>(failover::accept_grant(own, epoch));
                self.local.control.streams().change_copy(stream.id, accept).await
            }
            Some(HandOverResult::Refused(why)) => {
                let stop = |own: &pb::StreamCopy| {
                    let is_same = own.hand_over == copy.hand_over;
                    Ok::<_, Infallible>(is_same.then(|| failover::cancel_promotion(own, why.clone())))
                };
                self.local.control.streams().change_copy(stream.id, stop).await
            }
            Some(HandOverResult::Sealed(_) | HandOverResult::Preparing(_)) | None => return,
        };
        if let Err(error) = decided {
            tracing::info!(stream = %stream.spec.name, %error, "cannot commit the result of the promotion; retrying");
        }
    }

    /// Asks the current writer to grant a promotion, which completes it.
    ///
    /// First checks again that this cluster's consumers retain the same messages as the writer's, because consumers may
    /// have changed since the promotion started. That check is skipped once an earlier request may have been granted,
    /// because the promotion can then no longer be cancelled.
    async fn request_grant(
        &self,
        stream: &StreamView,
        copy: &pb::StreamCopy,
        sealed: &pb::SealedEnds,
    ) -> Result<Option<HandOverResult>, PromotionError> {
        let may_be_granted = self.granting.lock().get(&stream.id) == Some(&copy.hand_over);
        let (check, are_followed) = (self.retention_check(), !sealed.consumer_digests.is_empty());
        if !may_be_granted && let Some(conflict) = check.compare(stream, &copy.cluster, are_followed).await? {
            return Ok(Some(HandOverResult::Refused(conflict)));
        }
        self.send_promotion_request(stream, copy, Some(sealed)).await
    }

    /// Asks the current writer to make this cluster the stream's writer. The request reports how far each local shard
    /// has been copied and, if `reached` is given, the settings and consumer state that this cluster has adopted.
    async fn send_promotion_request(
        &self,
        stream: &StreamView,
        copy: &pb::StreamCopy,
        reached: Option<&pb::SealedEnds>,
    ) -> Result<Option<HandOverResult>, PromotionError> {
        if reached.is_some() {
            // Only a request that includes the settings can be granted.
            self.granting.lock().insert(stream.id, copy.hand_over);
        }
        let request = pb::HandOverRequest {
            spec: reached.map(|sealed| sealed.spec.clone().unwrap_or_default()),
            mirrors_consumers: mirrors_consumers(&self.local.broker),
            consumer_digests: reached
                .map(|sealed| sealed.consumer_digests.clone())
                .unwrap_or_default(),
            stream_id: stream.id.to_string(),
            mark: copy.hand_over,
            epoch: copy.epoch,
            ends: self.own_ends(stream).await?,
        };
        let mut client = self.links.client(&copy.cluster)?;
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, client.hand_over(self.local.as_cluster(request))).await;
        let may_be_granted = || self.granting.lock().get(&stream.id) == Some(&copy.hand_over);
        match answer.map_err(|_| CallError::TimedOut)? {
            Ok(answer) => Ok(answer.into_inner().result),
            // If this cluster is not authorised to take over the stream, the rejection is final, unless an earlier
            // request may have been granted.
            Err(status) if status.code() == tonic::Code::PermissionDenied && !may_be_granted() => {
                Ok(Some(HandOverResult::Refused(status.message().to_owned())))
            }
            Err(status) => Err(CallError::from(status).into()),
        }
    }

    /// Waits up to `STEP_TIMEOUT` until each local shard has copied all messages up to its position in `ends`. Returns
    /// false on timeout.
    async fn wait_for_tails(&self, stream: &StreamView, ends: &[pb::ShardEnd]) -> bool {
        let Ok(shards) = self.local.broker.shards_of(stream, &[]) else {
            return false;
        };
        let arrive = shards.iter().zip(ends).map(|(access, end)| {
            self.local
                .broker
                .mirroring()
                .wait_for_tail(access, Sequence::new(end.tail))
        });
        tokio::time::timeout(STEP_TIMEOUT, join_all(arrive)).await.is_ok()
    }

    /// Waits up to `STEP_TIMEOUT` until each local shard's standby consumers have the state that its digest in
    /// `digests` describes. Returns false on timeout. `digests` is empty if consumers do not follow the stream.
    async fn wait_for_consumers(&self, stream: &StreamView, digests: &[u64]) -> bool {
        let arrive = async {
            while !self.consumer_digests(stream).await.is_ok_and(|own| own == digests) {
                tokio::time::sleep(CONSUMER_POLL_INTERVAL).await;
            }
        };
        digests.is_empty() || tokio::time::timeout(STEP_TIMEOUT, arrive).await.is_ok()
    }

    /// Returns the digest of the followed consumers in each shard. Fails if a shard still accepts acks.
    async fn consumer_digests(&self, stream: &StreamView) -> Result<Vec<u64>, PromotionError> {
        let shards = self.local.broker.shards_of(stream, &[])?;
        let consumers = self.local.broker.consumers();
        let summaries = try_join_all(shards.iter().map(|access| consumers.consumer_summary(access, true))).await?;
        if summaries.iter().any(|summary| !summary.follows) {
            return Err(PromotionError::NotSealed);
        }
        Ok(summaries.iter().map(|summary| summary.digest).collect())
    }

    /// Waits up to `STEP_TIMEOUT` until every shard enforces this cluster's current role for the stream, such as writer
    /// or mirror. Returns false on timeout.
    async fn wait_for_role_applied(&self, stream: StreamId) -> bool {
        let view = self.local.control.view();
        let stream = view
            .stream_when(stream, STEP_TIMEOUT, StreamView::is_copy_settled)
            .await;
        stream.is_some_and(|stream| stream.is_copy_settled())
    }

    /// Returns each local shard's committed range of sequences, message count and latest writer epoch, for comparison
    /// with another cluster's copy.
    async fn own_ends(&self, stream: &StreamView) -> Result<Vec<pb::ShardEnd>, PromotionError> {
        let shards = self.local.broker.shards_of(stream, &[])?;
        let ends = join_all(shards.iter().map(|access| self.local.committed_state(access))).await;
        ends.into_iter()
            .map(|end| {
                let (epochs, at) = end?;
                Ok(pb::ShardEnd {
                    tail: at.tail.get(),
                    mark: epochs.below(at.tail).newest(),
                    floor: at.floor.get(),
                    messages: at.messages,
                })
            })
            .collect()
    }

    /// Handles `HandOver`, another cluster's request to become a stream's writer.
    pub(super) async fn handle_promotion_request(
        &self,
        caller: &str,
        request: pb::HandOverRequest,
    ) -> Result<pb::HandOverResponse, ServiceError> {
        let answer = |result| Ok(pb::HandOverResponse { result: Some(result) });
        let refused = |why: String| answer(HandOverResult::Refused(why));
        self.local.control.catch_up().await?;
        let mut stream = self.local.active_stream(&request.stream_id).await?;
        let asked = |stream: &StreamView| {
            let own = stream.copy.clone().unwrap_or_default();
            failover::on_promotion_request(&own, caller, request.mark, request.epoch)
        };
        if let PromotionDecision::Seal(_) = asked(&stream) {
            if stream.rescued_revision != 0 {
                return refused(format!(
                    "the rescue of cluster {} may have rolled back the stream's settings: check its limits there and \
                     confirm them with `mainstem stream edit`",
                    self.local.cluster_name
                ));
            }
            // After the failover, this cluster becomes a mirror of the caller, so check that the caller allows that.
            if let Err(why) = self.links.may_follow_after_reconnect(caller, &request.stream_id).await {
                return refused(format!(
                    "cluster {} would be unable to mirror the stream after the failover: {why}",
                    self.local.cluster_name
                ));
            }
            let consumers_follow = request.mirrors_consumers && mirrors_consumers(&self.local.broker);
            let seal =
                |own: &pb::StreamCopy| match failover::on_promotion_request(own, caller, request.mark, request.epoch) {
                    PromotionDecision::Seal(copy) => Ok(Some(pb::StreamCopy {
                        consumers_follow,
                        ..*copy
                    })),
                    PromotionDecision::Sealed | PromotionDecision::EpochMismatch | PromotionDecision::Granted(_) => {
                        Ok(None)
                    }
                    PromotionDecision::Rejected(why) => Err(why),
                };
            if let Err(why) = self.local.control.streams().change_copy(stream.id, seal).await? {
                return refused(why);
            }
            stream = self.local.active_stream(&request.stream_id).await?;
        }
        match asked(&stream) {
            PromotionDecision::Granted(epoch) => answer(HandOverResult::Granted(epoch)),
            PromotionDecision::Rejected(why) => refused(why),
            PromotionDecision::Seal(_) | PromotionDecision::EpochMismatch => {
                answer(HandOverResult::Preparing(pb::Preparing {}))
            }
            PromotionDecision::Sealed if !self.wait_for_role_applied(stream.id).await => {
                answer(HandOverResult::Preparing(pb::Preparing {}))
            }
            PromotionDecision::Sealed => {
                let unread = |error: PromotionError| ServiceError::new(reason::NOT_READY, error.to_string());
                let ends = self.own_ends(&stream).await.map_err(unread)?;
                let consumer_digests = if stream.copy.as_ref().is_some_and(|copy| copy.consumers_follow) {
                    self.consumer_digests(&stream).await.map_err(unread)?
                } else {
                    Vec::new()
                };
                let has_consumers = request.consumer_digests == consumer_digests;
                if request.ends != ends || !has_consumers || request.spec.as_ref() != Some(&stream.spec) {
                    let spec = Some(stream.spec.clone());
                    return answer(HandOverResult::Sealed(pb::SealedEnds {
                        ends,
                        spec,
                        consumer_digests,
                    }));
                }
                let grant = |own: &pb::StreamCopy| match failover::on_promotion_request(
                    own,
                    caller,
                    request.mark,
                    request.epoch,
                ) {
                    // No message was written since the shards' next sequences were read, because resuming writes would
                    // have changed the failover state.
                    PromotionDecision::Sealed => Ok(Some(failover::grant(own).0)),
                    PromotionDecision::EpochMismatch | PromotionDecision::Granted(_) => Ok(None),
                    PromotionDecision::Seal(_) => Err("the previous writer has resumed writing".to_owned()),
                    PromotionDecision::Rejected(why) => Err(why),
                };
                if let Err(why) = self.local.control.streams().change_copy(stream.id, grant).await? {
                    return refused(why);
                }
                let now = self.local.active_stream(&request.stream_id).await?;
                let granted = now.copy.as_ref().and_then(|copy| copy.granted);
                match granted.filter(|epoch| epoch.mark == request.mark) {
                    Some(epoch) => answer(HandOverResult::Granted(epoch)),
                    None => answer(HandOverResult::Preparing(pb::Preparing {})),
                }
            }
        }
    }

    /// Aborts planned failovers that have not completed within `FAILOVER_TIMEOUT`, and resumes writing.
    async fn abort_expired_failovers(
        &self,
        copies: &[Arc<StreamView>],
        sealed: &mut HashMap<(StreamId, u64), Instant>,
    ) {
        let mut handing = HashMap::new();
        for stream in copies {
            let copy = stream
                .copy
                .as_ref()
                .filter(|copy| copy.role() == pb::CopyRole::HandingOver);
            let Some(copy) = copy else { continue };
            let key = (stream.id, copy.hand_over);
            let since = sealed.get(&key).copied().unwrap_or_else(Instant::now);
            handing.insert(key, since);
            if since.elapsed() < FAILOVER_TIMEOUT {
                continue;
            }
            let mark = copy.hand_over;
            let reopen = |own: &pb::StreamCopy| {
                Ok::<_, Infallible>(if own.hand_over == mark {
                    failover::abort_failover(own)
                } else {
                    None
                })
            };
            match self.local.control.streams().change_copy(stream.id, reopen).await {
                Ok(_) => {
                    tracing::warn!(stream = %stream.spec.name, "the failover timed out; this cluster has resumed writing the stream")
                }
                Err(error) => tracing::info!(stream = %stream.spec.name, %error, "cannot abort the failover; retrying"),
            }
        }
        *sealed = handing;
    }
}
