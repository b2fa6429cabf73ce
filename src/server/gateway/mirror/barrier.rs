//! The read barrier of a mirror. Like Raft's ReadIndex, it asks the writer for its position, and waits until the local copy
//! has reached it. The messages therefore cross the link only once, and the link needs no further right.
//!
//! Forwarding the read would send every message over the link once per reader, and would need the user's grants in the
//! writer's cluster. A session runs this barrier once. After that, its heartbeats check that the link is up, and that the origin
//! is still the writer. The link to an origin that is itself a mirror says nothing about the writer, so such a session repeats
//! the barrier.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::Mirrors;
use crate::broker::Consistency;
use crate::broker::error::ReadError;
use crate::control::operations::BarrierError;
use crate::control::view::StreamView;
use crate::error::CallError;
use crate::machine::Epochs;
use crate::model::StreamId;
use crate::raft::Positions;
use crate::source::BEYOND_TAIL;
use crate::wire::internal as pb;

/// Time that a read waits for the writer's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a read then waits for the mirror.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a heartbeat waits for the origin's role. The heartbeat must still arrive within the clients' read timeouts.
const ROLE_TIMEOUT: Duration = Duration::from_millis(750);
/// Time for which the sessions of a stream share one probe of the origin's role.
const ROLE_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a stream's origin is a mirror. Empty until the probe completes.
type RoleProbe = Arc<OnceCell<bool>>;

/// The end of the current interval, and its probe for each stream.
#[derive(Default)]
pub(super) struct RoleProbes(Mutex<(Option<Instant>, BTreeMap<StreamId, RoleProbe>)>);

impl RoleProbes {
    fn current(&self, stream: StreamId) -> RoleProbe {
        let now = Instant::now();
        let (end, probes) = &mut *self.0.lock();
        if end.is_none_or(|end| now >= end) {
            *end = Some(now + ROLE_PROBE_INTERVAL);
            probes.clear();
        }
        Arc::clone(probes.entry(stream).or_default())
    }
}

fn probe_request(stream: &StreamView, shard: u32) -> pb::FollowRequest {
    pb::FollowRequest {
        stream_id: stream.id.to_string(),
        shard,
        from: BEYOND_TAIL,
        probe: true,
        deleted_from: Some(BEYOND_TAIL),
        ..pb::FollowRequest::default()
    }
}

/// Returns whether a mirror has the messages and the deletions of the writer's state `frame`.
fn has_reached(at: &Positions, frame: &pb::FollowFrame) -> bool {
    let deleted = |tail: u64, messages: u64| tail.saturating_sub(messages);
    // A node of release 0.4.0 does not report its messages.
    let has_deletions =
        frame.copy.is_none() || deleted(at.tail.get(), at.messages) >= deleted(frame.tail, frame.messages);
    // A mirror that awaits replacements can have an old value of a key whose later value it has passed.
    let tail = if at.standby.complete_at > at.tail {
        at.standby.complete_tail
    } else {
        at.tail
    };
    tail.get() >= frame.tail && has_deletions
}

impl Mirrors {
    /// Waits until these shards have every change that the stream's writer had acknowledged before this call.
    /// Returns whether the origin is itself a mirror.
    pub(crate) async fn barrier(&self, stream: &StreamView, shards: Vec<u32>) -> Result<bool, BarrierError> {
        let barriers = shards.into_iter().map(|shard| self.shard_barrier(stream, shard));
        Ok(try_join_all(Vec::from_iter(barriers)).await?.contains(&true))
    }

    /// Returns whether the origin reports that a third cluster writes the stream.
    pub(crate) async fn is_chained(&self, stream: &StreamView) -> bool {
        let probe = self.role_probes.current(stream.id);
        *probe.get_or_init(|| self.probe_role(stream)).await
    }

    async fn probe_role(&self, stream: &StreamView) -> bool {
        let origin = stream.lags_behind().unwrap_or_default();
        let probe = self.links.first_frame(origin, probe_request(stream, 0));
        let Ok(Ok(frame)) = timeout(ROLE_TIMEOUT, probe).await else {
            return false;
        };
        frame
            .copy
            .is_some_and(|copy| !copy.writer.is_empty() && copy.writer != self.local.cluster_name)
    }

    async fn shard_barrier(&self, stream: &StreamView, shard: u32) -> Result<bool, BarrierError> {
        let origin = stream.lags_behind().unwrap_or_default();
        let request = probe_request(stream, shard);
        let frame = timeout(RESPONSE_TIMEOUT, self.links.probe_writer(origin, request)).await;
        let frame = frame.unwrap_or(Err(CallError::NoResponse(RESPONSE_TIMEOUT)));
        if let Err(CallError::Status(cause)) = frame {
            let cluster = origin.to_owned();
            return Err(BarrierError::Rejected { cluster, cause });
        }
        let (writer, frame) = frame.map_err(|error| BarrierError::unreachable(origin, error))?;
        match timeout(CATCH_UP_TIMEOUT, self.catch_up(stream, shard, frame)).await {
            Ok(Ok(true)) => Ok(writer != origin),
            Ok(Ok(false) | Err(_)) | Err(_) => Err(BarrierError::Behind {
                cluster: origin.to_owned(),
            }),
        }
    }

    /// Waits until a shard has reached the writer's state `frame`. Returns false if the mirror has other shards or messages.
    async fn catch_up(&self, stream: &StreamView, shard: u32, frame: pb::FollowFrame) -> Result<bool, ReadError> {
        let broker = &self.local.broker;
        let Ok(access) = broker.shard(stream, shard) else {
            return Ok(false);
        };
        let access = broker.replicas().ready(&access, Consistency::Linearizable).await?;
        let mut reader = broker.replicas().reader(&access, access.positions().tail, None);
        while !has_reached(&reader.positions(), &frame) {
            reader.changed().await;
        }
        let Some(copy) = frame.copy else {
            return Ok(true);
        };
        let (tail, epochs) = (reader.positions().tail, broker.mirroring().epochs_of(&access).await?);
        Ok(copy.shards as usize <= stream.shards.len() && epochs.is_part_of(tail, &Epochs::of(frame.epochs)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sessions_of_a_stream_share_one_probe_per_interval() {
        let [one, other] = [1, 2].map(|id| StreamId::parse(&format!("{id:032x}")).expect("a valid ID"));
        let probes = RoleProbes::default();
        let first = probes.current(one);
        assert!(Arc::ptr_eq(&first, &probes.current(one)));
        assert!(!Arc::ptr_eq(&first, &probes.current(other)));
        tokio::time::sleep(ROLE_PROBE_INTERVAL).await;
        assert!(!Arc::ptr_eq(&first, &probes.current(one)));
    }
}
