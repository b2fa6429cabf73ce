//! Binds a source's start sequence to the stream that first had the source's name. A recreated stream reuses the
//! sequences, so applying the start to it would skip new messages.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::SourceTask;
use super::distributor::SourceBatch;
use super::error::SourceError;
use super::store::{Unstorable, positions, store};
use crate::broker::{Broker, ShardAccess};
use crate::wire::internal::SourceFamily;
use crate::wire::jetstream;
use crate::wire::v1::SourceStart;

/// Returns the lower bounds of a task's source. `own` is the name of this cluster.
pub(super) fn bounds(task: &SourceTask, own: &str) -> SourceStart {
    if task.stream.moved_from().is_some() {
        jetstream::start_after_failover(&task.stream.spec, &task.source, own)
    } else {
        jetstream::start(&task.stream.spec, &task.source)
    }
}

/// Returns the start sequence that applies to the source stream `id`, or 0.
///
/// Each binding is stored as a source position whose value is a hash of the ID, so that it is replicated, mirrored and
/// backed up with the other positions. Its key has the source's name from `bounds`, which a failover does not change.
pub(super) async fn start_sequence(
    broker: &Broker,
    task: &SourceTask,
    accesses: &[ShardAccess],
    id: &str,
    bounds: &SourceStart,
) -> Result<u64, SourceError> {
    let stream = &*task.stream;
    let identity = (xxh3_64(id.as_bytes()) >> 2).max(1);
    let mut applicable = 0;
    for start in [bounds.sequence, bounds.resume_sequence] {
        if start == 0 {
            continue;
        }
        let key = xxh3_64(format!("start {}:{} {start}", bounds.cluster, bounds.stream).as_bytes());
        let family = SourceFamily {
            id: key.max(1),
            sources: vec![key],
        };
        let mut bound_to = positions(broker, stream, accesses, key, &family).await?;
        if bound_to.first() == Some(&0) {
            let binding = SourceBatch {
                shard: 0,
                batch: Bytes::new(),
                sequences: Vec::new(),
                from: 0,
                upto: identity,
                time_us: None,
            };
            store(
                broker,
                stream,
                accesses,
                key,
                vec![binding],
                &mut bound_to,
                Unstorable::Stop,
            )
            .await?;
        }
        if bound_to.first() == Some(&identity) {
            applicable = start.max(applicable);
        }
    }
    Ok(applicable)
}
