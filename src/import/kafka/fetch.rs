//! Fetches records, and tells the causes of an empty response apart: a quota, a slow read, or a partition that ends with a gap.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;

use super::batches::Committed;
use super::source::{READ_COMMITTED, Topic, missing, topic_name};
use super::{Error, Source, check};

const FETCH_BYTES: RangeInclusive<i32> = 1 << 10..=2 << 20;
/// The time for which a broker may wait for records. A read from its remote storage must end within that time.
const WAIT: Duration = Duration::from_millis(500);
const SLOW_READ_WAIT: Duration = Duration::from_secs(10);
/// From this version of `Fetch` on, a broker responds immediately, and then ignores the connection for the time of the throttling.
const CLIENT_THROTTLING_FROM: i16 = 8;
/// Time after which a fetch fails if a quota has rejected every attempt.
const THROTTLE_TIMEOUT: Duration = Duration::from_mins(10);

/// The size of the next fetch. A broker returns nothing if the response would exceed the quota, so the size adapts to it.
pub struct FetchSize(AtomicI32);

impl Default for FetchSize {
    fn default() -> Self {
        Self(AtomicI32::new(*FETCH_BYTES.end()))
    }
}

impl FetchSize {
    fn get(&self) -> i32 {
        self.0.load(Ordering::Relaxed)
    }

    fn set(&self, bytes: i32) {
        self.0
            .store(bytes.clamp(*FETCH_BYTES.start(), *FETCH_BYTES.end()), Ordering::Relaxed);
    }
}

fn has_records(data: &PartitionData) -> bool {
    data.records.as_ref().is_some_and(|records| !records.is_empty())
}

/// A partition, and an offset up to which it is stable.
#[derive(Clone, Copy)]
pub struct Log<'a> {
    pub topic: &'a Topic,
    pub partition: u32,
    pub stable: u64,
    /// Whether the topic is compacted and has no remote storage, so that an empty response cannot be a slow read.
    pub may_end_with_gap: bool,
}

impl Source {
    /// Returns a range that starts at a stable offset, or `None` if the offset is no longer in the partition.
    pub(super) async fn fetch(&self, log: Log<'_>, offset: u64) -> Result<Option<Committed>, Error> {
        self.at_leader(log.topic, log.partition, async |leader| {
            let Some(mut data) = self.fetch_within_quota(leader, log, offset, WAIT).await? else {
                return Ok(None);
            };
            if !has_records(&data) {
                if self.ends_with_gap(leader, log, &data).await? {
                    return Ok(Some(Committed::gap(offset, log.stable)));
                }
                let again = self.fetch_within_quota(leader, log, offset, SLOW_READ_WAIT).await?;
                let omitted = || missing(&format!("records at offset {offset} of partition {}", log.partition));
                data = again.filter(has_records).ok_or_else(omitted)?;
            }
            Committed::select(data, offset).map(Some)
        })
        .await
    }

    /// Returns whether an `empty` response means that compaction has removed all further batches. Older Kafka releases and Redpanda
    /// return no batch for the last offset then.
    async fn ends_with_gap(&self, leader: &str, log: Log<'_>, empty: &PartitionData) -> Result<bool, Error> {
        // A new leader reports a lower offset until its followers have caught up.
        let is_current = |data: &PartitionData| data.last_stable_offset >= log.stable as i64;
        if !log.may_end_with_gap || !is_current(empty) {
            return Ok(false);
        }
        let last = self.fetch_within_quota(leader, log, log.stable - 1, WAIT).await?;
        Ok(last.is_some_and(|last| is_current(&last) && !has_records(&last)))
    }

    /// Repeats a fetch for as long as a quota leaves its response empty.
    async fn fetch_within_quota(
        &self,
        leader: &str,
        log: Log<'_>,
        offset: u64,
        wait: Duration,
    ) -> Result<Option<PartitionData>, Error> {
        let (started, partition) = (Instant::now(), log.partition);
        while started.elapsed() < THROTTLE_TIMEOUT {
            let bytes = self.fetch_size.get();
            let wanted = FetchPartition::default()
                .with_partition(partition as i32)
                .with_fetch_offset(offset as i64)
                .with_partition_max_bytes(bytes);
            let wanted = FetchTopic::default()
                .with_topic(topic_name(&log.topic.name))
                .with_partitions(vec![wanted]);
            let request = FetchRequest::default()
                .with_max_wait_ms(wait.as_millis() as i32)
                .with_min_bytes(1)
                .with_max_bytes(bytes)
                .with_isolation_level(READ_COMMITTED)
                .with_topics(vec![wanted]);
            let response = self.with_connection(leader, async |connection| {
                let version = connection.version::<FetchRequest>(4..=12)?;
                let response = connection.send(&request, version).await?;
                if version >= CLIENT_THROTTLING_FROM && response.throttle_time_ms > 0 {
                    tokio::time::sleep(THROTTLE_TIMEOUT.min(Duration::from_millis(response.throttle_time_ms as u64)))
                        .await;
                }
                Ok(response)
            });
            let mut response = response.await?;
            check(response.error_code, "Fetch")?;
            let data = response.responses.pop().and_then(|mut topic| topic.partitions.pop());
            if response.throttle_time_ms > 0 && !data.as_ref().is_some_and(has_records) {
                self.fetch_size.set(bytes / 2);
                continue;
            }
            let data = data.ok_or_else(|| missing("partition"))?;
            if data.error_code == ResponseError::OffsetOutOfRange.code() {
                return Ok(None);
            }
            check(data.error_code, &format!("offset {offset} of partition {partition}"))?;
            self.fetch_size.set(bytes + bytes / 8);
            return Ok(Some(data));
        }
        Err(Error::Source(format!(
            "the quota does not admit the batch at offset {offset} of partition {partition}; raise consumer_byte_rate"
        )))
    }
}
