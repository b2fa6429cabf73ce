//! Creates the streams of the system namespace, and protects them from other commands.
//!
//! The protection applies to every caller. An update of the audit stream may change only its description, metadata,
//! replicas and placement, or raise its maximum age. The stream can be removed after it has permanently lost its
//! quorum, because the queue of events could otherwise never drain.

use crate::machine::meta::cluster::ClusterState;
use crate::machine::meta::commit::{Applied, Commit};
use crate::machine::meta::group_table::GroupTable;
use crate::machine::meta::node_table::NodeTable;
use crate::machine::meta::spec_of;
use crate::machine::meta::stream_table::StreamTable;
use crate::machine::migrate::FrozenRule;
use crate::machine::placement::NodeShape;
use crate::machine::port::ShardSink;
use crate::machine::{MetaMachine, MetaOutcome, MetaRejection};
use crate::model::GroupId;
use crate::model::access::{AUDIT_STREAM, SYSTEM_NAMESPACE};
use crate::wire::internal::v1::{self as pb, NodeState, meta_command::Op};
use crate::wire::kafka::GROUPS_STREAM;
use crate::wire::spec;
use crate::wire::v1::{DiscardPolicy, Limits, StreamSpec};

/// The deduplication window of the audit stream (1 day).
const DUPLICATE_WINDOW_US: u64 = 86_400_000_000;

/// The audit stream's replica count in a cluster with enough nodes.
const REPLICAS: u32 = 3;
/// The initial retention of the audit stream: 365 days.
const MAX_AGE_US: u64 = 365 * 24 * 3_600 * 1_000_000;

/// Returns the replica count to create the audit stream with, or to change its `current` spec to. Returns `None` if
/// nothing needs to change.
///
/// The count grows to three as nodes join. It shrinks if there are too few nodes, so that the stream never blocks a
/// drain. A higher count that an operator has set is otherwise kept. Nodes in `unreachable` receive no new replicas.
pub fn audit_replicas_due<'a>(
    current: Option<&StreamSpec>,
    nodes: impl Iterator<Item = &'a pb::NodeRecord>,
    unreachable: &[u64],
) -> Option<u32> {
    let placement = current.and_then(|spec| spec.placement.as_ref());
    let (mut hosting, mut accepting) = (0, 0);
    for node in nodes.filter(|node| NodeShape::of(node).allowed_by(placement).is_ok()) {
        let is_active = node.state() == NodeState::Active;
        hosting += u32::from(is_active || (node.state() == NodeState::Draining && node.leaders_only));
        accepting += u32::from(is_active && !unreachable.contains(&node.node_id));
    }
    let replicas = current.map_or(0, |spec| spec.replicas);
    let wanted = replicas.max(accepting.min(REPLICAS)).min(hosting).max(1);
    (wanted != replicas).then_some(wanted)
}

fn groups_spec(time_us: u64) -> StreamSpec {
    StreamSpec {
        name: GROUPS_STREAM.to_owned(),
        description: "The members of Kafka consumer groups".to_owned(),
        limits: Some(Limits {
            max_bytes: Some(256 << 20),
            discard: DiscardPolicy::New.into(),
            ..Limits::default()
        }),
        max_per_subject: 1,
        allow_ttl: true,
        // The sequences fence offset commits, so they must keep increasing if a lost stream is replaced.
        first_sequence: time_us.min(crate::model::limits::FIRST_SEQUENCE_MAX),
        ..StreamSpec::default()
    }
}

fn audit_spec() -> StreamSpec {
    StreamSpec {
        name: AUDIT_STREAM.to_owned(),
        description: "The audit log of the cluster".to_owned(),
        subjects: vec![format!("{AUDIT_STREAM}.>")],
        limits: Some(Limits {
            max_age_us: Some(MAX_AGE_US),
            ..Limits::default()
        }),
        duplicate_window_us: Some(DUPLICATE_WINDOW_US),
        ..StreamSpec::default()
    }
}

fn initial_spec(base: StreamSpec, replicas: u32) -> Result<StreamSpec, MetaRejection> {
    let spec = spec::normalise(&StreamSpec {
        namespace: SYSTEM_NAMESPACE.to_owned(),
        replicas,
        // A dedicated group changes its replica count without a shard move, and shares no apply loop with busy streams.
        dedicated: true,
        deny_delete: true,
        deny_purge: true,
        ..base
    });
    spec.map_err(|error| MetaRejection::BadSpec { why: error.to_string() })
}

fn protected(why: &str) -> MetaRejection {
    MetaRejection::Protected { why: why.to_owned() }
}

/// Returns the rejection of an attempt to create a stream in the system namespace.
pub fn protected_namespace() -> MetaRejection {
    protected("streams cannot be created in it")
}

fn check_update(old: &StreamSpec, new: &StreamSpec) -> Result<(), MetaRejection> {
    let max_age_us = |spec: &StreamSpec| spec.limits.unwrap_or_default().max_age_us;
    if max_age_us(new).unwrap_or(u64::MAX) < max_age_us(old).unwrap_or(u64::MAX) {
        return Err(protected("the retention of the audit stream cannot be shortened"));
    }
    if new.replicas < old.replicas.min(REPLICAS) {
        return Err(protected(
            "the audit stream keeps three replicas, or one per node in a smaller cluster",
        ));
    }
    let allowed = StreamSpec {
        description: new.description.clone(),
        metadata: new.metadata.clone(),
        replicas: new.replicas,
        target_replicas: new.target_replicas,
        placement: new.placement.clone(),
        limits: Some(Limits {
            max_age_us: max_age_us(new),
            ..old.limits.unwrap_or_default()
        }),
        ..old.clone()
    };
    if allowed != *new {
        return Err(protected(
            "only the description, metadata, replicas, placement and maximum age of the audit stream can be changed",
        ));
    }
    Ok(())
}

impl MetaMachine {
    pub(in crate::machine::meta) fn ensure_audit_stream(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        ensure: &pb::EnsureAuditStream,
    ) -> Applied {
        if !ensure.kafka_groups && !self.access.view().is_audited() {
            return Err(protected(
                "the audit stream is created when the access mode leaves open",
            ));
        }
        let base = if ensure.kafka_groups {
            groups_spec(time_us)
        } else {
            audit_spec()
        };
        let current = self.streams.named(SYSTEM_NAMESPACE, &base.name).cloned();
        let nodes = self.nodes.iter().map(|node| &**node);
        let due = audit_replicas_due(current.as_deref().map(spec_of), nodes, &ensure.unreachable_nodes);
        match (current, due) {
            (Some(stream), None) => Ok(Commit::Done(MetaOutcome::StreamExisted(stream))),
            (Some(stream), Some(replicas)) => {
                let update = pb::UpdateStream {
                    namespace: SYSTEM_NAMESPACE.to_owned(),
                    name: base.name,
                    spec: Some(StreamSpec {
                        replicas,
                        ..spec_of(&stream).clone()
                    }),
                    base_revision: stream.revision,
                    unreachable_nodes: ensure.unreachable_nodes.clone(),
                    stream_id: stream.stream_id.clone(),
                    ..pb::UpdateStream::default()
                };
                self.update_stream(sink, &update)
            }
            (None, replicas) => {
                let create = pb::CreateStream {
                    inherited: None,
                    declaration: None,
                    stream_id: ensure.stream_id.clone(),
                    spec: Some(initial_spec(base, replicas.unwrap_or(1))?),
                    unreachable_nodes: ensure.unreachable_nodes.clone(),
                    ended_replicas: ensure.ended_replicas.clone(),
                    copy: None,
                    owners: None,
                    holds: Vec::new(),
                };
                self.create_stream(sink, time_us, &create)
            }
        }
    }
}

/// Rejects a command that would create a stream in the system namespace, or cause the audit stream to lose events.
pub(in crate::machine::meta) fn check_protection(
    cluster: &ClusterState,
    nodes: &NodeTable,
    groups: &GroupTable,
    streams: &StreamTable,
    op: &Op,
) -> Result<(), MetaRejection> {
    if !cluster.has(FrozenRule::AuditLog) {
        return Ok(());
    }
    let by_name = |namespace: &str, name: &str| {
        let stream = streams.named(namespace, name);
        stream.filter(|_| namespace == SYSTEM_NAMESPACE)
    };
    if let Op::CreateStream(pb::CreateStream { spec: Some(spec), .. }) = op
        && spec.namespace == SYSTEM_NAMESPACE
    {
        return Err(protected_namespace());
    }
    if let Op::UpdateStream(update) = op
        && let (Some(stream), Some(new)) = (by_name(&update.namespace, &update.name), &update.spec)
        && stream.revision == update.base_revision
    {
        return check_update(spec_of(stream), new);
    }
    // A stream whose nodes were all removed must be replaced, because the queue could otherwise never drain.
    if let Op::RemoveStream(remove) = op
        && let Some(stream) = by_name(&remove.namespace, &remove.name)
        && stream
            .shards
            .iter()
            .any(|place| groups.can_apply(nodes, GroupId::new(place.group_id)))
    {
        return Err(protected("the audit stream cannot be removed"));
    }
    if let Op::SetCopy(pb::SetCopy { stream_id, .. }) | Op::SetAside(pb::SetAside { stream_id, .. }) = op
        && let Ok(stream) = streams.by_id(stream_id)
        && spec_of(&stream).namespace == SYSTEM_NAMESPACE
    {
        return Err(protected("the audit stream cannot fail over or become a mirror"));
    }
    Ok(())
}
