//! Changes this cluster's role, such as writer or mirror, for a stream that is replicated across clusters.
//!
//! Each command names the revision of the stream record on which it is based, and is rejected if that record has
//! changed.

use std::sync::Arc;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::moves::moving_shard;
use super::place::Unavailable;
use super::stream_table::StreamTable;
use super::{MetaMachine, MetaOutcome, MetaRejection, id_of, is_live, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::{Revision, StreamId};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{Limits, StreamSpec, StreamState};

/// Returns whether this cluster is the stream's writer. `copy` is `None` for a stream that is not replicated across
/// clusters.
pub fn accepts_publishes(copy: Option<&pb::StreamCopy>) -> bool {
    copy.is_none_or(|copy| copy.role() == pb::CopyRole::Writer)
}

/// Returns the unique ID of this cluster's writer epoch, the period in which it is the stream's writer. Returns 0 if
/// the stream has never failed over, or if this cluster is not the writer.
pub fn epoch_mark(copy: Option<&pb::StreamCopy>) -> u64 {
    let epoch = copy
        .filter(|copy| copy.role() == pb::CopyRole::Writer)
        .and_then(|copy| copy.epoch);
    epoch.map_or(0, |epoch| epoch.mark)
}

/// Returns whether this cluster is the stream's writer, and the ID of its writer epoch. The shards must be notified
/// when either value changes.
fn shard_role(copy: Option<&pb::StreamCopy>) -> (bool, u64) {
    (accepts_publishes(copy), epoch_mark(copy))
}

/// Returns the spec of a quarantined stream: a diverged copy that is kept under another name. It has no subjects, and
/// its messages never expire.
fn quarantine_spec(spec: &StreamSpec, name: &str) -> StreamSpec {
    StreamSpec {
        name: name.to_owned(),
        subjects: Vec::new(),
        limits: Some(Limits::default()),
        discard_new_per_subject: false,
        allow_ttl: false,
        delete_marker_ttl_us: None,
        allow_schedules: false,
        durability: if spec.is_mirrored() {
            crate::wire::v1::Durability::QuorumSynced.into()
        } else {
            spec.durability
        },
        standby: String::new(),
        ..spec.clone()
    }
}

impl StreamTable {
    pub(super) fn at_revision(
        &self,
        stream_id: &str,
        base_revision: u64,
    ) -> Result<Arc<pb::StreamRecord>, MetaRejection> {
        let stream = self.by_id(stream_id)?;
        if stream.revision == base_revision && is_live(&stream) {
            Ok(stream)
        } else {
            Err(MetaRejection::RevisionMismatch {
                name: spec_of(&stream).name.clone(),
                actual: Revision::new(stream.revision),
            })
        }
    }

    pub fn set_copy(&mut self, sink: &mut dyn ShardSink, cluster: &ClusterState, set: &pb::SetCopy) -> Applied {
        let stream = self.at_revision(&set.stream_id, set.base_revision)?;
        if stream.copy == set.copy {
            return Ok(Commit::Done(MetaOutcome::StreamUpdated(stream)));
        }
        let revision = stream.next_revision();
        let is_same = shard_role(stream.copy.as_ref()) == shard_role(set.copy.as_ref());
        let mut changed = pb::StreamRecord {
            revision,
            copy_revision: if is_same { stream.copy_revision } else { revision },
            ..pb::StreamRecord::clone(&stream)
        };
        if !is_same && cluster.has(FrozenRule::Recovery) {
            changed.role_revision = revision;
        }
        cluster.replace_copy(&mut changed, set.copy.clone());
        super::durability::follow_role(&mut changed, stream.copy.as_ref());
        let stream = self.put(sink, changed);
        Ok(Commit::Revision(MetaOutcome::StreamUpdated(stream)))
    }
}

impl MetaMachine {
    pub(super) fn set_aside(&mut self, sink: &mut dyn ShardSink, time_us: u64, set: &pb::SetAside) -> Applied {
        let stream = self.streams.at_revision(&set.stream_id, set.base_revision)?;
        let bad = |why: &str| MetaRejection::BadSpec { why: why.to_string() };
        let aside_id = StreamId::parse(&set.aside_id).ok_or_else(|| bad("its id is not 32 hex digits"))?;
        if self.streams.get(aside_id).is_some() {
            return Err(bad("its id is already in use"));
        }
        if let Some(shard) = moving_shard(&stream) {
            return Err(MetaRejection::InFlight {
                what: format!("shard {shard} is being moved to another group"),
            });
        }
        let spec = spec_of(&stream).clone();
        if self.streams.named(&spec.namespace, &set.aside_name).is_some() {
            return Err(MetaRejection::NameTaken {
                name: set.aside_name.clone(),
            });
        }
        let mirror_spec = if (spec.original_shards()..spec.shards).contains(&set.shards) {
            crate::wire::spec::with_shards(&spec, set.shards)
        } else {
            spec.clone()
        };
        let mut cluster = self.cluster.edit()?;
        self.nodes
            .check_creatable(&self.cluster, &mirror_spec, &set.unreachable_nodes)?;
        let shards = self.placer().place_shards(
            sink,
            &mut cluster,
            (&mirror_spec, 0),
            Unavailable {
                nodes: &set.unreachable_nodes,
                replicas: &set.ended_replicas,
            },
        )?;
        let revision = stream.next_revision();
        // Write the quarantined stream first, so that observers never see the old shards without an owner.
        self.streams.put(
            sink,
            pb::StreamRecord {
                stream_id: aside_id.to_string(),
                revision,
                spec: Some(quarantine_spec(&spec, &set.aside_name)),
                copy: Some(pb::StreamCopy {
                    role: pb::CopyRole::Aside.into(),
                    ..pb::StreamCopy::default()
                }),
                copy_revision: revision,
                failover_id: 0,
                holds: Vec::new(),
                ..pb::StreamRecord::clone(&stream)
            },
        );
        let stream = self.streams.put(
            sink,
            pb::StreamRecord {
                stream_id: id_of(&stream).to_string(),
                epoch: stream.epoch,
                revision,
                created_us: time_us,
                failover_id: stream.failover_id,
                inherited: stream.inherited.clone(),
                owners: stream.owners.clone(),
                holds: stream.holds.clone(),
                state: StreamState::Creating as i32,
                spec: Some(mirror_spec),
                map: stream.map.clone(),
                shards,
                copy: set.copy.as_ref().map(|copy| pb::StreamCopy {
                    aside_id: aside_id.to_string(),
                    ..copy.clone()
                }),
                ..pb::StreamRecord::default()
            },
        );
        Ok(Commit::Record(cluster, MetaOutcome::StreamCreated(stream)))
    }
}
