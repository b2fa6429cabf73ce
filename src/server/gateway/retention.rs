//! Checks that a planned promotion deletes no message that a consumer in the origin cluster still needs.
//!
//! With interest or work-queue retention, the writer's consumers decide when a message is deleted, and every mirror
//! applies the same deletions. Each consumer in the origin cluster therefore needs a counterpart in the promoted
//! cluster that retains the same messages. A standby consumer is such a counterpart. Consumers are compared only if
//! they are not mirrored, because of a name conflict or because the origin has not confirmed that.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::try_join_all;

use super::error::{CallError, PromotionError};
use super::link::LinkSet;
use super::local::LocalCluster;
use crate::base::abbreviate_list;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::wire::counterpart::{Mismatch, may_start_late, spec_mismatch};
use crate::wire::v1::RetentionPolicy;
use crate::wire::v1::consumer_service_client::ConsumerServiceClient;
use crate::wire::{internal as pb, v1};
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as Response;

/// Timeout for fetching one page of the origin cluster's consumer list.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE_SIZE: u32 = crate::wire::consumer_spec::RECORDS_PER_QUERY;
/// Maximum number of consumers that an error message lists.
const LISTED_MAX: usize = 5;

/// Compares a stream's consumers in this cluster with those in its origin.
pub(super) struct RetentionCheck<'a> {
    pub local: &'a LocalCluster,
    pub links: &'a LinkSet,
}

impl RetentionCheck<'_> {
    /// Returns a reason to reject a promotion if this cluster would delete messages that one of the stream's consumers
    /// in the cluster `origin` still needs. Fails if the consumers of either cluster cannot be listed.
    pub(super) async fn conflict(&self, stream: &StreamView, origin: &str) -> Result<Option<String>, PromotionError> {
        self.compare(stream, origin, false).await
    }

    /// Like [`conflict`](Self::conflict). `are_followed` is true if the origin's consumers are known to be mirrored.
    pub(super) async fn compare(
        &self,
        stream: &StreamView,
        origin: &str,
        are_followed: bool,
    ) -> Result<Option<String>, PromotionError> {
        match stream.spec.retention() {
            RetentionPolicy::Interest | RetentionPolicy::WorkQueue => {}
            RetentionPolicy::Limits | RetentionPolicy::Unspecified => return Ok(None),
        }
        let shards = self.local.broker.shards_of(stream, &[])?;
        let first = shards.first().ok_or(PromotionError::NoShards)?;
        let summary = self.local.broker.consumers().consumer_summary(first, false).await?;
        let name_conflicts: HashSet<_> = summary.conflicts.into_iter().collect();
        if are_followed && name_conflicts.is_empty() {
            return Ok(None);
        }
        let mut remote = self.remote_consumers(stream, origin).await?;
        if !name_conflicts.is_empty() {
            // Only an import detects a name conflict, so the origin's other consumers are mirrored.
            remote.retain(|theirs| {
                theirs
                    .spec
                    .as_ref()
                    .is_some_and(|spec| name_conflicts.contains(&spec.name))
            });
        }
        let local = self.local_consumers(first).await?;
        let ends = try_join_all(shards.iter().map(|access| self.local.committed_state(access))).await?;
        let floors: Vec<u64> = ends.iter().map(|(_, positions)| positions.floor.get()).collect();
        let mut conflicts = Vec::new();
        for theirs in &remote {
            let Some(their_spec) = &theirs.spec else { continue };
            let mismatch = match local.get(&their_spec.name) {
                Some(ours) => self.mismatch(first, ours, theirs, &floors).await?,
                None => Some(Mismatch::Missing),
            };
            conflicts.extend(mismatch.map(|mismatch| format!("{:?} {mismatch}", their_spec.name)));
        }
        let advice = if name_conflicts.is_empty() {
            "create them first with the same name and settings"
        } else {
            "remove the local consumers with those names, so that the originals are mirrored"
        };
        Ok((!conflicts.is_empty()).then(|| {
            format!(
                "this cluster would not retain the messages of some consumers of {origin:?} ({}); {advice}, \
                 or remove them in {origin:?}",
                abbreviate_list(conflicts.iter(), LISTED_MAX)
            )
        }))
    }

    async fn mismatch(
        &self,
        first_shard: &ShardAccess,
        ours: &pb::ConsumerRecord,
        theirs: &v1::Consumer,
        floors: &[u64],
    ) -> Result<Option<Mismatch>, PromotionError> {
        let (Some(our_spec), Some(their_spec)) = (&ours.spec, &theirs.spec) else {
            return Ok(Some(Mismatch::Missing));
        };
        if let Some(mismatch) = spec_mismatch(our_spec, their_spec) {
            return Ok(Some(mismatch));
        }
        if !may_start_late(ours) {
            return Ok(None);
        }
        // Look the consumer up by name, because a consumer listing omits the start sequences.
        let lookup = pb::RelayConsumerLook {
            name: our_spec.name.clone(),
            max: 1,
            ..pb::RelayConsumerLook::default()
        };
        let Some(ours) = self.consumer_records(first_shard, lookup).await?.pop() else {
            return Ok(Some(Mismatch::Missing));
        };
        let skips_messages = ours.starts.iter().zip(floors).zip(0..).any(|((start, floor), index)| {
            let shard = theirs.shards.iter().find(|shard| shard.index == index);
            // Ignore the ack floor of a shard with dead letters, because they can lie below it and must be retained
            // too.
            let shard = shard.filter(|shard| shard.dead_letters == 0);
            *start > shard.map_or(0, |shard| shard.ack_floor).max(*floor)
        });
        Ok(skips_messages.then_some(Mismatch::LateStart))
    }

    async fn remote_consumers(&self, stream: &StreamView, cluster: &str) -> Result<Vec<v1::Consumer>, CallError> {
        let client = ConsumerServiceClient::new(self.links.channel(cluster)?);
        let mut client = client.max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let (mut consumers, mut after) = (Vec::new(), String::new());
        loop {
            let request = self.local.as_cluster(v1::ListConsumersRequest {
                namespace: stream.spec.namespace.clone(),
                stream: stream.spec.name.clone(),
                after,
                page_size: PAGE_SIZE,
            });
            let page = tokio::time::timeout(PAGE_TIMEOUT, client.list_consumers(request))
                .await
                .map_err(|_| CallError::NoResponse(PAGE_TIMEOUT))??
                .into_inner();
            consumers.extend(page.consumers);
            if page.next.is_empty() {
                return Ok(consumers);
            }
            after = page.next;
        }
    }

    /// Returns this cluster's consumers of a stream, by name.
    pub(super) async fn local_consumers(
        &self,
        shard: &ShardAccess,
    ) -> Result<HashMap<String, pb::ConsumerRecord>, PromotionError> {
        let (mut consumers, mut after) = (HashMap::new(), String::new());
        loop {
            let lookup = pb::RelayConsumerLook {
                after: after.clone(),
                max: PAGE_SIZE,
                ..pb::RelayConsumerLook::default()
            };
            let page = self.consumer_records(shard, lookup).await?;
            let is_last = page.len() < PAGE_SIZE as usize;
            for record in page {
                after = record.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default();
                consumers.insert(after.clone(), record);
            }
            if is_last {
                return Ok(consumers);
            }
        }
    }

    pub(super) async fn consumer_records(
        &self,
        shard: &ShardAccess,
        lookup: pb::RelayConsumerLook,
    ) -> Result<Vec<pb::ConsumerRecord>, PromotionError> {
        let response = self
            .local
            .broker
            .consumers()
            .consumer_request(shard, What::Look(lookup))
            .await;
        let Response::Consumers(found) = response? else {
            return Err(PromotionError::StreamRemoved);
        };
        Ok(found.consumers.into_iter().filter_map(|found| found.consumer).collect())
    }
}
