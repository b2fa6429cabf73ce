//! The standby's side of mirrored durability: streams the committed tail of a mirror to the writer.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, try_unfold};
use tonic::Status;

use crate::Gateway;
use crate::base::reason;
use crate::broker::Consistency;
use crate::broker::read::reader::ShardReader;
use crate::control::view::ShardPlace;
use crate::feed::HEARTBEAT_INTERVAL;
use crate::model::Sequence;
use crate::service::{ServiceError, drained};
use crate::wire::{internal as pb, v1};

struct Reporter {
    gateway: Arc<Gateway>,
    writer: String,
    place: ShardPlace,
    reader: ShardReader,
    reported: Option<Sequence>,
}

pub(crate) async fn follow(
    gateway: Arc<Gateway>,
    writer: String,
    request: pb::FollowRequest,
) -> Result<BoxStream<'static, Result<pb::FollowFrame, Status>>, ServiceError> {
    let (stream, replicas) = (
        gateway.local.active_stream(&request.stream_id).await?,
        gateway.local.broker.replicas(),
    );
    let access = replicas
        .ready(&replicas.shard(&stream, request.shard)?, Consistency::Linearizable)
        .await?;
    let reporter = Reporter {
        reader: replicas.reader(&access, Sequence::FIRST, None),
        place: access.place,
        reported: None,
        gateway,
        writer,
    };
    Ok(try_unfold(reporter, |mut reporter| async {
        Ok(Some((reporter.next().await?, reporter)))
    })
    .boxed())
}

impl Reporter {
    async fn next(&mut self) -> Result<pb::FollowFrame, ServiceError> {
        let (local, mut draining) = (&self.gateway.local, self.gateway.draining.clone());
        let heartbeat_at = local.pacer.tick_start() + HEARTBEAT_INTERVAL;
        while self.reported == Some(self.reader.positions().standby.complete_tail) {
            tokio::select! {
                () = self.reader.changed() => {}
                () = tokio::time::sleep_until(heartbeat_at) => break,
                () = drained(&mut draining) => return Err(ServiceError::stopping()),
            }
        }
        self.reader.find_replica().await?;
        let access = self.reader.access(self.place)?;
        if local.broker.replicas().may_be_stale(&access) {
            return Err(ServiceError::new(
                reason::NOT_READY,
                "its mirror has no reachable leader",
            ));
        }
        let stream = local
            .broker
            .view()
            .stream_of(self.place.shard)
            .filter(|stream| stream.state == v1::StreamState::Active);
        let copy = stream.as_ref().and_then(|stream| stream.copy.as_ref());
        if !copy.is_some_and(|copy| copy.role() == pb::CopyRole::Mirror && copy.cluster == self.writer) {
            let message = format!("its copy of the stream is not a mirror of {}", self.writer);
            return Err(ServiceError::new(reason::MIRROR_FAILED, message));
        }
        // Read the tail first, so that the epochs cover it.
        let tail = *self.reported.insert(access.positions().standby.complete_tail);
        Ok(pb::FollowFrame {
            complete_tail: tail.get(),
            epochs: local.broker.mirroring().epochs_of(&access).await?.stored().to_vec(),
            ..pb::FollowFrame::default()
        })
    }
}
