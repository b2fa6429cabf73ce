//! Opens a publish session.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::PublishHandler;
use super::{In, Session, WINDOW_BATCHES, WINDOW_BYTES};
use crate::base::reason;
use crate::broker::UsedSequences;
use crate::copy_id::copy_id;
use crate::model::limits::BATCH_BYTES_MAX;
use crate::publish::producer_usage::ProducerUsage;
use crate::publish::rights::PublishRights;
use crate::wire::v1;
use crate::{Input, OPEN_TIMEOUT, Permission, RequestContext, ServiceError};

/// Time that a new session waits to catch up with the catalog before it uses this node's current view.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) async fn open(
    handler: &Arc<PublishHandler>,
    context: RequestContext,
    input: &mut Input<v1::PublishSessionRequest>,
) -> Result<Option<(Session, v1::PublishOpened)>, ServiceError> {
    let late = |_| {
        ServiceError::new(
            reason::NO_OPEN,
            "timed out waiting for the session's first frame, `open`",
        )
    };
    let first = tokio::time::timeout(OPEN_TIMEOUT, input.message()).await;
    let Some(first) = first.map_err(late)?? else {
        return Ok(None);
    };
    let Some(In::Open(open)) = first.frame else {
        return Err(ServiceError::new(
            reason::NO_OPEN,
            "a session's first frame must be `open`",
        ));
    };
    context.hold(Permission::stream(v1::Action::Publish, &open.namespace, &open.stream))?;
    if open.producer_id == Some(0) {
        return Err(ServiceError::new(
            reason::BAD_PRODUCER,
            "a producer id must be 1 or more; omit it to have one assigned",
        ));
    }
    let is_reserved =
        |epoch| crate::wire::kafka::counts_records(epoch) || crate::wire::jetstream::is_producer_epoch(epoch);
    if open.producer_epoch.is_some_and(is_reserved) {
        return Err(ServiceError::new(
            reason::BAD_PRODUCER,
            "this producer epoch is reserved for Kafka and NATS clients",
        ));
    }
    // IDs are random, so that different nodes do not assign the same one.
    let producer = open
        .producer_id
        .unwrap_or_else(|| rand::random_range(1..=u64::MAX >> 1));
    let epoch = open.producer_epoch.unwrap_or(1).max(1);
    if open.producer_id.is_none() {
        // Catch up with the catalog, because the stream may have just been removed and created again. A resuming
        // producer detects that when it queries the shards.
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, handler.control.catch_up()).await;
    }
    let mut retries = 0;
    let (stream, claim, last) = loop {
        let stream = handler
            .resolver
            .await_failover(&handler.resolver.stream(&open.namespace, &open.stream).await?)
            .await;
        if let Err(error) = handler.resolver.check_writes(&stream) {
            handler.resolver.refresh_view_or_fail(error, &mut retries).await?;
            continue;
        }
        // Take over the producer before querying its last producer sequences, so that every batch of an earlier session
        // is queued ahead of the query.
        let claim = handler.claims.take_over((stream.id, producer, epoch));
        if !open.some_shards {
            // Make the takeover permanent, so that earlier sessions can never publish again. The client may be a new
            // process, which relies on the reported producer sequences even if it continues on another node.
            drop(claim.hold());
        }
        if open.producer_id.is_none() {
            break (stream, claim, UsedSequences::default());
        }
        let used = handler
            .broker
            .publishes()
            .producer_sequences(&stream, producer, epoch, open.some_shards);
        match used.await {
            Ok(last) => break (stream, claim, last),
            Err(error) => {
                handler
                    .resolver
                    .refresh_view_or_fail(error.into(), &mut retries)
                    .await?
            }
        }
    };
    let leaders: Vec<_> = stream
        .shards
        .iter()
        .filter_map(|place| handler.topology.leader_of(place))
        .collect();
    let opened = v1::PublishOpened {
        node_id: handler.topology.node_info.node_id,
        stream_id: stream.id.to_string(),
        copy_id: copy_id(&handler.broker, &stream),
        epoch: stream.epoch.get(),
        spec: Some(stream.spec.clone()),
        map: Some(v1::ShardMap::from(&stream.map)),
        producer_id: producer,
        producer_epoch: epoch,
        window: Some(v1::PublishWindow {
            batches: u32::try_from(WINDOW_BATCHES).unwrap_or(u32::MAX),
            bytes: WINDOW_BYTES,
        }),
        batch_bytes_max: u32::try_from(BATCH_BYTES_MAX).unwrap_or(u32::MAX),
        last_producer_sequence: last.used,
        unanswered_shards: last.unanswered,
        leaders: leaders.clone(),
    };
    let session = Session {
        handler: handler.clone(),
        rights: PublishRights::compile(&context, &stream)?,
        context,
        stream,
        producer,
        epoch,
        claim: Arc::new(claim),
        shards: HashMap::new(),
        next_tag: 0,
        in_flight: BTreeMap::new(),
        bytes_in_flight: 0,
        placeholder_errors: HashMap::new(),
        invalid_records: Vec::new(),
        used: BTreeMap::new(),
        usage: ProducerUsage::new(open.producer_id.is_none()),
        leaders: leaders.iter().map(|l| (l.shard, (0, l.node_id))).collect(),
        new_leader: None,
        is_view_stale: false,
        received: super::Instant::now(),
        is_removed: false,
    };
    Ok(Some((session, opened)))
}
