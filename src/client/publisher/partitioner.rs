//! Assigns messages to shards.

use crate::error::{ClientError, reason};
use crate::model::batch::RecordFields;
use crate::model::partition::{SlotRange, TokenPositions};
use crate::model::transform::Transform;
use crate::model::{Partitioning, ShardMap};
use crate::wire::v1;

/// Maps messages to the shards of a stream.
#[derive(Debug, Clone)]
pub(super) struct Partitioner {
    partitioning: Partitioning,
    /// The stream's subject transform. Messages are partitioned by the transformed subject.
    transform: Option<Transform>,
    map: ShardMap,
}

impl Partitioner {
    pub(super) fn new(spec: Option<&v1::StreamSpec>, map: Option<&v1::ShardMap>) -> Result<Self, ClientError> {
        let partitioning = match spec.and_then(|s| s.partitioning.as_ref()).and_then(|p| p.by.as_ref()) {
            None | Some(v1::partitioning::By::Subject(_)) => Partitioning::Subject,
            Some(v1::partitioning::By::SubjectTokens(t)) => {
                let positions = TokenPositions::new(t.positions.clone())
                    .map_err(|e| ClientError::bad_response(format!("the server sent an invalid partitioning: {e}")))?;
                Partitioning::SubjectTokens(positions)
            }
            Some(v1::partitioning::By::Key(_)) => Partitioning::Key,
            Some(_) => return Err(ClientError::bad_response("the server sent an unknown partitioning")),
        };
        let map = map.ok_or_else(|| ClientError::bad_response("the server did not send the stream's shard map"))?;
        let transform = spec.and_then(|spec| spec.transform.as_ref());
        let transform = transform.map(|transform| Transform::new(&transform.filter, &transform.subject));
        Ok(Partitioner {
            partitioning,
            transform: transform
                .transpose()
                .map_err(|e| ClientError::bad_response(format!("the server sent an invalid subject transform: {e}")))?,
            map: read_map(map)?,
        })
    }

    /// Returns a copy that uses another shard map.
    pub(super) fn with_map(&self, map: &v1::ShardMap) -> Result<Self, ClientError> {
        Ok(Partitioner {
            partitioning: self.partitioning.clone(),
            transform: self.transform.clone(),
            map: read_map(map)?,
        })
    }

    pub(super) fn epoch(&self) -> u64 {
        self.map.epoch()
    }

    pub(super) fn shards(&self) -> usize {
        self.map.shards() as usize
    }

    /// Returns the index of the shard for a message.
    pub(super) fn shard_of(&self, fields: &RecordFields<'_>) -> Result<u32, ClientError> {
        if self.map.shards() == 1 && self.partitioning != Partitioning::Key {
            return Ok(0);
        }
        let invalid = |e: &dyn std::fmt::Display| ClientError::invalid(reason::BAD_MESSAGE, e.to_string());
        let mut new = String::new();
        let subject = match &self.transform {
            Some(transform) if transform.apply(fields.subject, &mut new).map_err(|e| invalid(&e))? => &new,
            Some(_) | None => fields.subject,
        };
        let slot = self.partitioning.slot(subject, fields.key);
        slot.map(|slot| self.map.shard(slot)).map_err(|e| invalid(&e))
    }

    /// Returns whether both maps assign every slot to the same shard.
    pub(super) fn has_same_slots(&self, other: &Partitioner) -> bool {
        self.map.ranges() == other.map.ranges()
    }
}

fn read_map(map: &v1::ShardMap) -> Result<ShardMap, ClientError> {
    let ranges = map
        .ranges
        .iter()
        .map(|r| SlotRange {
            first: r.first,
            last: r.last,
            shard: r.shard,
        })
        .collect();
    ShardMap::from_ranges(map.epoch, ranges)
        .map_err(|e| ClientError::bad_response(format!("the server sent an invalid shard map: {e}")))
}
