//! `ListOffsets`.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use kafka_protocol::messages::{ListOffsetsRequest, ListOffsetsResponse};

use crate::error::{Code, Error, Result, code};
use crate::message::{offset_of, timestamp_ms};
use crate::model::TimeUs;
use crate::request::{Request, distinct, each, partition};
use crate::service::StreamView;

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
/// A search by time reads this many pages of this size before it consults the index again.
const PAGES_PER_LOOKUP: usize = 16;
const PAGE_BYTES: usize = 256 << 10;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(25);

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
    async fn offset_at(&self, (stream, shard): (&Arc<StreamView>, u32), time_ms: i64) -> Result<(i64, i64)> {
        let read = &self.service.read;
        match time_ms {
            LATEST => Ok((offset_of(read.end_of_messages(self.context, stream, shard).await?), -1)),
            EARLIEST => Ok((offset_of(read.retained(self.context, stream, shard).await?.start), -1)),
            0.. => match tokio::time::timeout(SEARCH_TIMEOUT, self.search((stream, shard), time_ms)).await {
                Ok(Err(error)) if error.code == Code::OffsetOutOfRange => {
                    // Retention has overtaken the search.
                    Err(Code::NotLeaderOrFollower.into())
                }
                Ok(found) => Ok(found?.unwrap_or((-1, -1))),
                Err(_) => Err(Error::new(Code::RequestTimedOut, "a lookup by time has timed out")),
            },
            _ => Err(Error::new(
                Code::UnsupportedVersion,
                format!("the special timestamp {time_ms} is not supported"),
            )),
        }
    }

    /// Reads the parts of a partition that its index does not exclude, until a record is not older than `time_ms`.
    async fn search(&self, (stream, shard): (&Arc<StreamView>, u32), time_ms: i64) -> Result<Option<(i64, i64)>> {
        let read = &self.service.read;
        let time = TimeUs::new((time_ms as u64).saturating_mul(1_000));
        let mut unread = read.retained(self.context, stream, shard).await?;
        while !unread.is_empty() {
            let start = read.next_by_timestamp(self.context, (stream, shard), unread.start, time);
            let Some(start) = start.await?.filter(|start| *start < unread.end) else {
                break;
            };
            let reader = read
                .clone()
                .open_partition(self.context.clone(), stream.clone(), shard, start);
            let mut reader = reader.await?;
            for _ in 0..PAGES_PER_LOOKUP {
                let mut found = None;
                let page = reader.read(PAGE_BYTES, |sequence, time, message| {
                    let timestamp = timestamp_ms(message, time);
                    found = found.or((timestamp >= time_ms).then_some((offset_of(sequence), timestamp)));
                    message.raw.len()
                });
                page.await?;
                if found.is_some() || reader.next() >= unread.end {
                    return Ok(found);
                }
            }
            unread.start = reader.next();
        }
        Ok(None)
    }
}
