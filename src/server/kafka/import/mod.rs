//! The server's part of `mainstem import kafka`: converts settings, records and committed offsets for a restore.

mod batches;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use self::batches::Fingerprint;
pub use self::batches::convert;
use crate::base::blocking::run_blocking;
use crate::base::{boxed, reason};
use crate::groups::check_id;
use crate::model::partition::ShardMap;
use crate::model::{RecordView, Sequence, StreamId};
use crate::replication::set_factor;
use crate::service::import::{ImportTarget, replace_consumers};
use crate::service::{Imported, Permission, RequestContext, Service, ServiceError, StreamView};
use crate::topic_config::{Context, KAFKA_RETENTION, TopicConfig};
use crate::topics::topic_spec;
use crate::wire::internal::shard_piece::Content as Piece;
use crate::wire::kafka::consumer_name;
use crate::wire::v1::import_kafka_request::Content;
use crate::wire::{consumer_spec, internal as pb, spec, v1};

fn invalid(why: impl ToString) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, why.to_string())
}

fn admit(context: &RequestContext, namespace: &str, name: &str) -> Result<(), ServiceError> {
    context.require(Permission::stream(v1::Action::Manage, namespace, name))
}

/// Returns the spec for a topic, and every obstacle to its import.
#[boxed]
pub async fn convert_topic(
    service: &Service,
    context: &RequestContext,
    request: v1::ConvertKafkaTopicRequest,
) -> Result<v1::ConvertKafkaTopicResponse, ServiceError> {
    let mut base = topic_spec(&request.namespace, &request.topic, request.partitions);
    admit(context, &request.namespace, &base.name)?;
    let mut problems = Vec::new();
    let factor = set_factor(service, &mut base, request.replication_factor.into());
    problems.extend(factor.err().map(|error| error.message));
    let base = spec::normalise(&base).map_err(invalid)?;
    let defaults = Context {
        default_retention: KAFKA_RETENTION,
    };
    let mut config = TopicConfig::new(&base, defaults);
    let own = request.settings.iter().map(|setting| (setting, true));
    let mut settings = Vec::from_iter(own.chain(request.inherited_settings.iter().map(|setting| (setting, false))));
    settings.sort();
    // Each setting is applied on its own, so that one obstacle hides no other.
    for ((name, value), is_own) in settings {
        let mut changed = config.clone();
        let set = if is_own {
            changed.set(name, Some(value))
        } else {
            changed.inherit(name, value)
        };
        match set.and_then(|()| changed.apply(base.clone())) {
            Ok(_) => config = changed,
            Err(error) => problems.push(error.message),
        }
    }
    let mut spec = config.apply(base).map_err(|error| invalid(error.message))?;
    spec.compact_by_key = spec.compact_after_us.is_some();
    let groups = request.groups.iter().map(|group| group_spec(&spec, group));
    problems.extend(groups.filter_map(Result::err).map(|error| error.message));
    let nothing = Imported::Consumers(Vec::new());
    let checked = service
        .backups
        .check_import(context, &spec, &request.restore_key, &nothing);
    match checked.await {
        Err(error)
            if [reason::NAME_TAKEN, reason::SUBJECTS_OVERLAP, reason::NOT_ENOUGH_NODES].contains(&error.reason) =>
        {
            problems.push(error.message);
        }
        checked => checked?,
    }
    Ok(v1::ConvertKafkaTopicResponse {
        spec: Some(spec),
        problems,
    })
}

/// Stores data of one partition, or only checks its records.
#[boxed]
pub async fn store(
    service: &Service,
    context: &RequestContext,
    request: v1::ImportKafkaRequest,
) -> Result<v1::ImportKafkaResponse, ServiceError> {
    admit(context, &request.namespace, &request.name)?;
    let content = request.content.ok_or_else(|| invalid("the request has no content"))?;
    if let Some(spec) = request.dry_run {
        let Content::Records(records) = content else {
            return Err(invalid("a dry run checks only records"));
        };
        let stream = view_of(&spec)?;
        let checked = run_blocking(move || batches::check(&stream, &records)).await;
        return checked.map_err(|_| ServiceError::stopping());
    }
    let restore = v1::RestoreShardRequest {
        namespace: request.namespace,
        name: request.name,
        stream_id: request.stream_id,
        shard: request.partition,
        ..Default::default()
    };
    let target = service.backups.import_target(context, &restore).await?;
    let mut leader_epoch = None;
    if matches!(&content, Content::Records(records) if records.end_offset < target.tail) {
        let term = service.backups.last_term(&target).await?;
        leader_epoch = term.checked_sub(1).and_then(|epoch| epoch.try_into().ok());
    }
    let pieces = match content {
        Content::Records(records) => convert_records(service, &target, records).await?,
        Content::StartOffset(offset) => vec![target.trim(offset.saturating_add(1))],
        Content::Groups(all) => {
            let groups = all.groups.into_iter();
            let checkpoints = groups.map(|group| checkpoint(&target, request.partition, group));
            vec![replace_consumers(&checkpoints.collect::<Result<Vec<_>, _>>()?)]
        }
        Content::ExpectedGroups(all) => {
            return Ok(v1::ImportKafkaResponse {
                end_offset: target.tail - 1,
                problems: missing_commits(service, context, &target, request.partition, all).await?,
                ..Default::default()
            });
        }
    };
    let stored = service
        .backups
        .import_contents(context, restore, &target.stream, pieces);
    let stored = stored.await?;
    Ok(v1::ImportKafkaResponse {
        end_offset: stored.tail - 1,
        leader: stored.leader,
        leader_epoch,
        ..Default::default()
    })
}

/// Describes the `expected` offsets that their groups have not reached.
async fn missing_commits(
    service: &Service,
    context: &RequestContext,
    target: &ImportTarget,
    partition: u32,
    expected: v1::KafkaGroups,
) -> Result<Vec<String>, ServiceError> {
    let mut problems = Vec::new();
    for v1::KafkaGroupOffset { group, offset, .. } in expected.groups {
        let Some(offset) = offset else { continue };
        let found = service.consumers.group_offsets(context, &target.stream, &group, false);
        let committed = match found.await? {
            Some(offsets) => offsets.get(partition).await?,
            None => None,
        };
        let own = match committed.map(|committed| committed.next.saturating_sub(1)) {
            Some(own) if own >= offset => continue,
            Some(own) => own.to_string(),
            None => "none".to_owned(),
        };
        problems.push(format!(
            "group {group:?} has offset {offset} of partition {partition} in Kafka, but {own} here"
        ));
    }
    Ok(problems)
}

/// Returns a stream that does not exist, to convert records for it.
fn view_of(spec: &v1::StreamSpec) -> Result<StreamView, ServiceError> {
    let record = pb::StreamRecord {
        stream_id: StreamId::new(1).to_string(),
        spec: Some(spec::normalise(spec).map_err(invalid)?),
        map: Some((&ShardMap::even(1).map_err(invalid)?).into()),
        ..Default::default()
    };
    StreamView::compile(&record).map_err(invalid)
}

async fn convert_records(
    service: &Service,
    target: &ImportTarget,
    records: v1::KafkaRecords,
) -> Result<Vec<Piece>, ServiceError> {
    let range = records.first_offset.saturating_add(1)..records.end_offset.saturating_add(1);
    if range.start > target.tail {
        return Err(invalid(format!(
            "the records must start at or before offset {}",
            target.tail - 1
        )));
    }
    // Producers choose timestamps freely, so an age that counted from them could delete unread records immediately.
    let (stream, tail, now_us) = (Arc::clone(&target.stream), target.tail, target.now_us);
    // An empty shard passes a gap by raising its floor, at a cost that does not depend on the gap's size.
    let start = if target.floor() == tail {
        batches::first_sequence(&records).max(tail)
    } else {
        tail
    };
    let converted = run_blocking(move || convert(&stream, &records, start, now_us)).await;
    let converted = converted.map_err(|_| ServiceError::stopping())?;
    let converted = converted.map_err(|error| invalid(error.message))?;
    let mut pieces = Vec::from_iter((start > tail).then(|| target.trim(start)));
    pieces.push(Piece::Messages(pb::PieceMessages {
        batches: converted.batches,
        ..Default::default()
    }));
    if range.start < tail {
        let range = range.start..range.end.min(tail);
        compare_copied(service, target, range.clone(), &converted.earlier).await?;
        if target.stream.spec.compact_after_us.is_some() {
            let retained = Vec::from_iter(converted.earlier.into_keys());
            pieces.push(service.backups.deletions(target, range, &retained).await?);
        }
    }
    Ok(pieces)
}

/// Fails if the stored messages in `range` are not the source's `records`.
async fn compare_copied(
    service: &Service,
    target: &ImportTarget,
    range: Range<u64>,
    records: &BTreeMap<u64, Fingerprint>,
) -> Result<(), ServiceError> {
    let mut stored = BTreeMap::new();
    let add = |_, sequence: Sequence, message: &RecordView<'_>| {
        let time_ms = message.event_time.map(|time| time.get() / 1_000);
        stored.insert(sequence.get(), Fingerprint::new(message.payload, time_ms));
    };
    service.backups.visit_stored(target, range.clone(), add).await?;
    // Each of Kafka's replicas compacts its own log, so either side can have further records. A copy without one of the
    // source's tombstones may hold the deleted value. A record below the floor shows that the source's start has moved back.
    let is_compacted = target.stream.spec.compact_after_us.is_some();
    let differs = |sequence: &u64| match (stored.get(sequence), records.get(sequence)) {
        (Some(own), Some(theirs)) => !own.matches(*theirs),
        (None, Some(theirs)) => !is_compacted || theirs.is_empty() || *sequence < target.floor(),
        (_, None) => !is_compacted,
    };
    let listed = records.keys().filter(|sequence| range.contains(sequence));
    match listed.chain(stored.keys()).copied().filter(differs).min() {
        Some(sequence) => Err(invalid(format!(
            "offset {} differs from the record that was copied, as it does after an unclean leader election; remove the stream, \
             and import it again",
            sequence - 1
        ))),
        None => Ok(()),
    }
}

fn group_spec(stream: &v1::StreamSpec, group: &str) -> Result<v1::ConsumerSpec, ServiceError> {
    let reject = |why: String| invalid(format!("group {group:?}: {why}"));
    check_id(group).map_err(|error| reject(error.message))?;
    let spec = v1::ConsumerSpec {
        namespace: stream.namespace.clone(),
        stream: stream.name.clone(),
        name: consumer_name(group),
        kafka_group: group.to_owned(),
        start: Some(v1::StartPosition {
            at: Some(v1::start_position::At::New(v1::New {})),
        }),
        ..Default::default()
    };
    consumer_spec::normalise(&spec).map_err(|error| reject(error.to_string()))
}

fn checkpoint(
    target: &ImportTarget,
    partition: u32,
    group: v1::KafkaGroupOffset,
) -> Result<pb::ConsumerCheckpoint, ServiceError> {
    let stream = &target.stream;
    let committed = group.offset.map(|offset| pb::CommittedOffset {
        next: offset.saturating_add(1),
        metadata: group.metadata,
    });
    Ok(pb::ConsumerCheckpoint {
        consumer: Some(pb::ConsumerRecord {
            // All shards and all runs must choose the same ID.
            id: xxhash_rust::xxh3::xxh3_64_with_seed(group.group.as_bytes(), stream.created.get()).max(1),
            revision: 1,
            starts: vec![1; if partition == 0 { stream.shards.len() } else { 0 }],
            spec: Some(group_spec(&stream.spec, &group.group)?),
            created_us: stream.created.get(),
            ..Default::default()
        }),
        next: committed
            .as_ref()
            .map_or(target.tail, |offset| offset.next.min(target.tail)),
        committed,
        ..Default::default()
    })
}
