//! Tells a work queue or interest stream how far a source has copied it, so that acks can delete those messages.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::error::SourceError;
use super::store::advance_hold;
use super::{SourceTask, Sources};
use crate::holds::hold_id;
use crate::wire::internal as pb;

/// Minimum interval between two reports, each of which is a log entry of the source shard.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Interval at which a position is reported again while the shard retains copied messages. The hold may have been placed
/// after the last report, or the stream may have another writer.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A source's position in one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Copied {
    /// The destination has stored the messages below this sequence.
    pub next: u64,
    /// The shard's first retained sequence.
    pub floor: u64,
    /// The writer epoch that the source is reading.
    pub epoch_mark: u64,
}

impl Sources {
    /// Reports each new position of `copied` to the writer of the source stream `id`.
    pub(super) async fn report_positions(
        &self,
        task: &SourceTask,
        (id, shard): (&str, u32),
        mut copied: watch::Receiver<Copied>,
    ) -> Infallible {
        loop {
            let Copied {
                next,
                floor,
                epoch_mark,
            } = *copied.borrow_and_update();
            if floor < next {
                let position = pb::HoldPosition {
                    id: hold_id(task.stream.id, &task.source),
                    next,
                    epoch_mark,
                };
                if let Ok(Err(error)) = timeout(REPORT_TIMEOUT, self.report(task, (id, shard), position)).await {
                    tracing::debug!(source = task.source.stream, %error, "cannot report a source's position; retrying");
                }
            }
            sleep(REPORT_INTERVAL_MIN).await;
            let _ = timeout(REPEAT_INTERVAL, copied.wait_for(|now| now.next != next)).await;
        }
    }

    async fn report(
        &self,
        task: &SourceTask,
        (id, shard): (&str, u32),
        position: pb::HoldPosition,
    ) -> Result<(), SourceError> {
        let cluster = if task.is_local {
            let stream = self.local.active_stream(id).await;
            let stream = stream.map_err(|error| SourceError::Lookup(error.message))?;
            let Some(writer) = stream.lags_behind() else {
                let access = self.local.broker.shard(&stream, shard)?;
                return advance_hold(&self.local.broker, &stream, access, position).await;
            };
            writer.to_owned()
        } else {
            task.source.cluster.clone()
        };
        let request = pb::FollowRequest {
            stream_id: id.to_owned(),
            shard,
            gathers: true,
            probe: true,
            hold: Some(position),
            ..pb::FollowRequest::default()
        };
        self.links.probe_writer(&cluster, request).await?;
        Ok(())
    }
}
