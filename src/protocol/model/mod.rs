//! Data types shared by the client and the server: IDs, subjects, filters, limits and the batch format. Performs no
//! I/O.

pub mod access;
pub mod ack_token;
pub mod batch;
pub mod counter;
pub mod cursor;
pub mod date;
pub mod duration;
pub mod ids;
pub mod instruction;
pub mod limits;
pub mod node_name;
pub mod partition;
pub mod rollup;
pub mod schedule;
pub mod size;
pub mod stored;
pub mod subject;
pub mod subject_index;
pub mod transform;

pub use batch::{BatchBuilder, BatchError, BatchView, Codec, RecordView};
pub use cursor::Cursor;
pub use ids::{Epoch, GroupId, LogIndex, NodeId, ReplicaId, Revision, Sequence, ShardId, StreamId, Term, TimeUs};
pub use partition::{Partitioning, ShardMap, Slot};
pub use stored::{OF_SCHEDULE, OF_SOURCE, ProducerNumber, StoredBatch};
pub use subject::{Filter, FilterSet, Subject};

/// Converts a duration to microseconds, saturating at `u64::MAX`.
pub fn micros(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
