//! Moves subjects between an unfinished successor and its predecessor in one command, so that they always have an owner.
//!
//! The move need not wait for the former owner's shards, as [other reuses](super::reuse) do. An unfinished successor
//! accepts no publishes, so at most one of the two streams stores messages on these subjects.
//!
//! A successor is *unfinished* while it has the metadata key `mainstem.successor-of`. It then also republishes nothing,
//! and cannot be read as a source. An update removes the key once the predecessor's shards have applied the exchange
//! and their messages are copied.

use super::reuse::lose_subjects;
use super::{MetaMachine, MetaRejection, id_of, spec_of};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::StreamSpec;

impl MetaMachine {
    /// Checks an exchange in which `successor` gets the settings `new`. Returns the predecessor's next record.
    pub(super) fn exchange_subjects(
        &self,
        successor: &pb::StreamRecord,
        new: &StreamSpec,
        update: &pb::PredecessorUpdate,
    ) -> Result<pb::StreamRecord, MetaRejection> {
        let predecessor = self.streams.at_revision(&update.stream_id, update.base_revision)?;
        let spec = StreamSpec {
            subjects: update.subjects.clone(),
            key_prefix: update.key_prefix.clone(),
            ..spec_of(&predecessor).clone()
        };
        self.streams.check_overlap(new, Some(id_of(&predecessor)))?;
        self.streams.check_overlap(&spec, Some(id_of(successor)))?;
        let (publish_revision, former_subjects) = lose_subjects(&self.cluster, &predecessor, &spec);
        Ok(pb::StreamRecord {
            revision: predecessor.next_revision(),
            publish_revision,
            former_subjects,
            settings_revision: predecessor.settings_revision.wrapping_add(spec.is_mirrored().into()),
            spec: Some(spec),
            ..pb::StreamRecord::clone(&predecessor)
        })
    }
}
