//! `ListOffsets`.

use std::sync::Arc;

use kafka_protocol::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};

use crate::error::{Code, Error, Result, code};
use crate::message::{offset_of, timestamp_ms};
use crate::model::TimeUs;
use crate::request::{Request, distinct, each, partition};
use crate::service::StreamView;

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
/// A lookup by time examines at most this many pages of this size.
const SCAN_PAGES_MAX: usize = 64;
const PAGE_BYTES: usize = 256 << 10;

impl Request<'_> {
    pub async fn list_offsets(&self, request: ListOffsetsRequest) -> ListOffsetsResponse {
        let topics = each(request.topics, |wanted| async move {
            let topic = &self.topic(&wanted.name).await;
            let partitions = each(
                distinct(wanted.partitions, |wanted| wanted.partition_index),
                |wanted| async move {
                    let found = async {
                        self.offset_at(partition(topic, wanted.partition_index)?, wanted.timestamp)
                            .await
                    }
                    .await;
                    let found = found.map_err(|error| error.if_temporary(Code::NotLeaderOrFollower));
                    let response = ListOffsetsPartitionResponse::default()
                        .with_partition_index(wanted.partition_index)
                        .with_error_code(code(&found));
                    let (offset, timestamp) = found.unwrap_or((-1, -1));
                    response.with_offset(offset).with_timestamp(timestamp)
                },
            );
            ListOffsetsTopicResponse::default()
                .with_name(wanted.name)
                .with_partitions(partitions.await)
        });
        ListOffsetsResponse::default().with_topics(topics.await)
    }

    /// Returns the offset and the timestamp of the first record that is not older than `time_ms`.
    ///
    /// Shards index append times, so the search starts there and skips older timestamps. If it reaches its limit, the
    /// result is too early, which loses no record.
    async fn offset_at(&self, (stream, shard): (&Arc<StreamView>, u32), time_ms: i64) -> Result<(i64, i64)> {
        if time_ms == LATEST {
            let tail = self.service.read.visible_tail(self.context, stream, shard).await?;
            return Ok((offset_of(tail), -1));
        }
        let since = u64::try_from(time_ms)
            .ok()
            .map(|ms| TimeUs::new(ms.saturating_mul(1_000)));
        let retained = self.service.read.retained(self.context, stream, shard, since).await?;
        match time_ms {
            EARLIEST => return Ok((offset_of(retained.start), -1)),
            0.. => {}
            _ => {
                return Err(Error::new(
                    Code::UnsupportedVersion,
                    format!("the special timestamp {time_ms} is not supported"),
                ));
            }
        }
        let scan = async {
            let mut reader = self
                .service
                .read
                .clone()
                .open_partition(self.context.clone(), stream.clone(), shard, retained.start)
                .await?;
            for _ in 0..SCAN_PAGES_MAX {
                let mut found = None;
                reader
                    .read(PAGE_BYTES, |sequence, time, message| {
                        found = found
                            .or(Some((offset_of(sequence), timestamp_ms(message, time)))
                                .filter(|(_, ms)| *ms >= time_ms));
                        message.raw.len()
                    })
                    .await?;
                if found.is_some() || reader.next() >= retained.end {
                    return Ok(found.unwrap_or((-1, -1)));
                }
            }
            Ok::<_, Error>((offset_of(reader.next()), time_ms))
        };
        match scan.await {
            // Retention has overtaken the scan.
            Err(error) if error.code == Code::OffsetOutOfRange => Err(Code::NotLeaderOrFollower.into()),
            found => found,
        }
    }
}
