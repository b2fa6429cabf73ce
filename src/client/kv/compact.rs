//! Compaction: removes the delete markers and history of deleted keys.
//!
//! Each delete marker is replaced by a new one that removes the key's history (a rollup) and expires after a second.
//! The replacement is conditional on the old marker's revision, so a value that is written concurrently is never
//! removed.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::format::is_delete_marker;
use super::{Bucket, next_retained};
use crate::atomic::Expectations;
use crate::error::{ClientError, reason};
use crate::idempotency::Idempotency;
use crate::message;
use crate::message::{Message, StoredMessage};
use crate::model::instruction::KV_OPERATION;
use crate::model::limits::PUBLISH_MESSAGES_MAX;
use crate::model::rollup::Rollup;
use crate::wire::v1::{self, get_request::By};

const PURGED: &str = "PURGE";
/// TTL of the delete markers that compaction writes. It is long enough for connected watchers to read them.
const MARKER_TTL: Duration = Duration::from_secs(1);
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long compaction waits for the server to expire the delete markers that it wrote.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The subject and sequence of a delete marker.
type Marker = (String, u64);

pub(super) fn is_compaction_marker(message: &StoredMessage) -> bool {
    let mut headers = message.headers.iter();
    headers.any(|(name, value)| name == KV_OPERATION && value == PURGED)
}

impl Bucket {
    /// Removes the delete markers and the history of all deleted keys, and returns the number of those keys. Keys that
    /// have a value, or get one during the call, are not affected. Takes at least a second if there is anything to
    /// remove.
    pub async fn compact(&self) -> Result<u64, ClientError> {
        let mut compacted = 0;
        let mut last_batches = Vec::new();
        for (shard, markers) in self.markers().await.map_err(|error| self.explain(error))? {
            let mut pending: Vec<Vec<Marker>> = markers.chunks(PUBLISH_MESSAGES_MAX).rev().map(Vec::from).collect();
            let mut last_batch = Vec::new();
            while let Some(mut batch) = pending.pop() {
                let has_begun = compacted > 0;
                let failed = |error| Idempotency::ById.final_error(self.explain(error), has_begun);
                match self.replace_markers(&batch).await {
                    Ok(sequences) => {
                        compacted += batch.len() as u64;
                        last_batch = sequences;
                    }
                    Err(error) if batch.len() > 1 && is_divisible(&error) => {
                        if error.is_expectation_failed() {
                            batch = self.unchanged(batch).await.map_err(failed)?;
                        }
                        // Split the batch in half, because smaller batches make progress even if keys keep changing.
                        let second = batch.split_off(batch.len() / 2);
                        pending.extend([second, batch].into_iter().filter(|half| !half.is_empty()));
                    }
                    Err(error) if error.is_expectation_failed() => {}
                    Err(error) => return Err(failed(error)),
                }
            }
            last_batches.extend(last_batch.into_iter().map(|sequence| (shard, sequence)));
        }
        let expired = self.wait_until_expired(last_batches).await;
        expired.map_err(|error| Idempotency::ById.final_error(self.explain(error), true))?;
        Ok(compacted)
    }

    /// Returns the delete markers that are the last message of their key, grouped by shard and oldest first.
    async fn markers(&self) -> Result<BTreeMap<u32, Vec<Marker>>, ClientError> {
        let mut reader = self.client.reader(&self.stream).stop_at_tail().open().await?;
        let mut last = HashMap::new();
        while let Some(message) = next_retained(&mut reader).await? {
            if is_delete_marker(&message) {
                last.insert(message.subject, (message.shard, message.sequence));
            } else {
                last.remove(&message.subject);
            }
        }
        let mut shards: BTreeMap<u32, Vec<Marker>> = BTreeMap::new();
        for (subject, (shard, sequence)) in last {
            shards.entry(shard).or_default().push((subject, sequence));
        }
        for markers in shards.values_mut() {
            markers.sort_unstable_by_key(|(_, sequence)| *sequence);
        }
        Ok(shards)
    }

    /// Filters `markers` to the delete markers that are still the last message of their key.
    async fn unchanged(&self, markers: Vec<Marker>) -> Result<Vec<Marker>, ClientError> {
        let subjects = markers.iter().map(|(subject, _)| subject.clone());
        let wanted = subjects.map(|subject| By::LastBySubject(message!(v1::GetLastBySubject { subject })));
        let found = self.client.get_many(&self.stream, wanted.collect()).await?;
        let mut unchanged = Vec::new();
        for (marker, last) in markers.into_iter().zip(found) {
            match last {
                Ok(last) if last.sequence == marker.1 => unchanged.push(marker),
                Err(error) if error.reason != "NO_MESSAGE" => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(unchanged)
    }

    /// Atomically replaces these delete markers with short-lived ones that also purge the keys' history. Returns the
    /// sequences of the new markers.
    async fn replace_markers(&self, markers: &[Marker]) -> Result<Vec<u64>, ClientError> {
        let (mut messages, mut unchanged) = (Vec::new(), Expectations::new());
        for (subject, sequence) in markers {
            let marker = Message::new(subject.as_str(), Bytes::new()).with_header(KV_OPERATION, PURGED);
            messages.push(marker.with_rollup(Rollup::Subject).with_ttl(MARKER_TTL).into());
            unchanged = unchanged.subject(subject.as_str(), *sequence);
        }
        let request = message!(v1::PublishRequest {
            namespace: self.client.namespace(),
            stream: self.stream.clone(),
            messages,
            expect: unchanged.into(),
            first_sent_us_ago: None,
            atomic: true,
        });
        // The publish preconditions make a retry harmless, so the delete markers need no message IDs.
        let acks = self.client.publish_request(request, Idempotency::Safe).await?;
        Ok(acks.iter().filter_map(|ack| ack.sequence).collect())
    }

    /// Waits until the delete markers at these (shard, sequence) positions have expired. Earlier markers in the same
    /// shard expire before them.
    async fn wait_until_expired(&self, mut markers: Vec<(u32, u64)>) -> Result<(), ClientError> {
        if markers.is_empty() {
            return Ok(());
        }
        sleep(MARKER_TTL).await;
        let deadline = Instant::now() + EXPIRY_TIMEOUT;
        while let Some(&(shard, sequence)) = markers.last() {
            match self.client.get_by_sequence(&self.stream, shard, sequence).await {
                // This delete marker has expired, and so have the others of its shard, which had the same deadline.
                Err(error) if matches!(error.reason.as_str(), "NOT_RETAINED" | "DELETED") => {
                    markers.retain(|(other, _)| *other != shard);
                }
                Err(error) => return Err(error),
                Ok(_) if Instant::now() < deadline => sleep(EXPIRY_POLL_INTERVAL).await,
                Ok(_) => {
                    let message =
                        "the history was removed and the markers were set to expire, but they have not expired yet";
                    return Err(ClientError::local(Code::DeadlineExceeded, reason::TIMED_OUT, message));
                }
            }
        }
        Ok(())
    }
}

/// Returns whether part of a batch may succeed after the whole batch failed with this error.
fn is_divisible(error: &ClientError) -> bool {
    error.is_expectation_failed() || error.reason == "ROLLUP_TOO_LARGE"
}
