//! Puts and deletes, with their conditions.

use std::time::Duration;

use mainstem_protocol::kv::format;
use mainstem_protocol::message::{Expect, Message};

use super::{BucketGeneration, Key, KeyValueHandler};
use crate::base::boxed;
use crate::base::reason;
use crate::wire::v1;
use crate::{RequestContext, ServiceError, StreamView};

/// Maximum number of compare-and-set attempts in one request.
pub(super) const ATTEMPTS_MAX: u32 = 32;

#[derive(Clone, Copy)]
enum Condition {
    Always,
    Revision(u64),
    HasValue(bool),
}

impl Condition {
    fn new(if_revision: Option<u64>, if_exists: bool) -> Result<Self, ServiceError> {
        match (if_revision, if_exists) {
            (None, false) => Ok(Self::Always),
            (None, true) | (Some(0), false) => Ok(Self::HasValue(if_exists)),
            (Some(revision), false) => Ok(Self::Revision(revision)),
            (Some(_), true) => Err(ServiceError::new(
                reason::BAD_REQUEST,
                "set either if_revision or if_exists, not both",
            )),
        }
    }
}

pub(super) struct Written {
    pub revision: u64,
    pub epoch: u64,
    durability: i32,
    pub generation: BucketGeneration,
}

pub(super) fn contended(key: &Key) -> ServiceError {
    let message = format!("{key} changed {ATTEMPTS_MAX} times during the request; nothing was stored, try again");
    ServiceError::new(reason::KEY_CONTENDED, message)
}

/// A shard deduplicates across subjects, so the message ID includes the key and the operation.
fn message_id(key: &Key, operation: &str, request_id: &str) -> Option<String> {
    (!request_id.is_empty()).then(|| format!("{operation}-{:032x}", key.hash_with(request_id)))
}

fn explain_deletion(key: &Key, mut error: ServiceError) -> ServiceError {
    if error.reason == reason::MESSAGE_TOO_LARGE {
        error.message = format!(
            "the delete marker of {key} exceeds the bucket's size limit; raise the limit with `mainstem kv edit {} \
             --max-value-size SIZE`",
            key.bucket.name
        );
    }
    error
}

impl KeyValueHandler {
    /// Stores a value. Fails if `generation` is given and differs from the bucket's.
    pub async fn put(
        &self,
        context: &RequestContext,
        request: v1::PutKeyRequest,
        generation: Option<BucketGeneration>,
    ) -> Result<(v1::PutKeyResponse, BucketGeneration), ServiceError> {
        self.put_with_headers(context, request, generation, Vec::new()).await
    }

    #[boxed]
    pub async fn put_with_headers(
        &self,
        context: &RequestContext,
        request: v1::PutKeyRequest,
        generation: Option<BucketGeneration>,
        headers: Vec<v1::Header>,
    ) -> Result<(v1::PutKeyResponse, BucketGeneration), ServiceError> {
        let mut key = Key::new(request.namespace, request.bucket, request.key)?;
        key.requirements.generation = generation;
        if request.ttl_us == Some(0) {
            let message = "the TTL must be greater than 0; omit it for a value that does not expire";
            return Err(ServiceError::new(reason::BAD_REQUEST, message));
        }
        key.requirements.expiry_markers = request.ttl_us.is_some();
        let condition = Condition::new(request.if_revision, request.if_exists)?;
        let mut message =
            format::value_message(key.subject(), request.value, request.ttl_us.map(Duration::from_micros));
        message
            .headers
            .extend(headers.into_iter().map(|header| (header.name, header.value)));
        message.message_id = message_id(&key, "put", &request.request_id);
        let written = self.write_if(context, &key, message, condition).await?;
        let response = v1::PutKeyResponse {
            revision: written.revision,
            durability: written.durability,
        };
        Ok((response, written.generation))
    }

    /// Deletes a key. Fails if `generation` is given and differs from the bucket's.
    #[boxed]
    pub async fn delete(
        &self,
        context: &RequestContext,
        request: v1::DeleteKeyRequest,
        generation: Option<BucketGeneration>,
    ) -> Result<v1::DeleteKeyResponse, ServiceError> {
        let mut key = Key::new(request.namespace, request.bucket, request.key)?;
        key.requirements.generation = generation;
        let condition = Condition::new(request.if_revision, request.if_exists)?;
        let mut message = format::delete_marker(key.subject());
        message.message_id = message_id(&key, "delete", &request.request_id);
        let written = self.write_if(context, &key, message, condition).await;
        Ok(v1::DeleteKeyResponse {
            revision: written.map_err(|error| explain_deletion(&key, error))?.revision,
        })
    }

    async fn write_if(
        &self,
        context: &RequestContext,
        key: &Key,
        message: Message,
        condition: Condition,
    ) -> Result<Written, ServiceError> {
        let needs_value = match condition {
            Condition::Always => return self.write(context, key, message, None).await,
            Condition::Revision(revision) => return self.write(context, key, message, Some(revision)).await,
            Condition::HasValue(needs_value) => needs_value,
        };
        // Write before reading, even on an impossible revision. The shard then recognizes a retry, whose first attempt
        // may have made the condition false.
        let mut revision = if needs_value { u64::MAX } else { 0 };
        for _ in 0..ATTEMPTS_MAX {
            if let Some(written) = self.compare_and_set(context, key, message.clone(), revision).await? {
                return Ok(written);
            }
            let last = self.last(context, key).await?.map(|last| last.entry);
            revision = last.as_ref().map_or(0, |entry| entry.revision);
            let has_value = last.is_some_and(|entry| entry.value.is_some());
            if has_value != needs_value {
                return Err(key.explain(ServiceError {
                    actual: Some(if has_value { revision } else { 0 }),
                    ..ServiceError::new(reason::EXPECTATION_FAILED, "the condition is not met")
                }));
            }
        }
        Err(contended(key))
    }

    /// Returns `None` if the key's last message, which may be a delete marker, does not have this revision.
    pub(super) async fn compare_and_set(
        &self,
        context: &RequestContext,
        key: &Key,
        message: Message,
        revision: u64,
    ) -> Result<Option<Written>, ServiceError> {
        match self.write(context, key, message, Some(revision)).await {
            Err(error) if error.reason == reason::EXPECTATION_FAILED => Ok(None),
            written => written.map(Some),
        }
    }

    async fn write(
        &self,
        context: &RequestContext,
        key: &Key,
        message: Message,
        revision: Option<u64>,
    ) -> Result<Written, ServiceError> {
        let request = v1::PublishRequest {
            namespace: key.bucket.namespace.clone(),
            stream: key.bucket.stream.clone(),
            messages: vec![message.into()],
            expect: revision.map(|revision| Expect::subject_last_sequence(key.subject(), revision).into()),
            ..Default::default()
        };
        let requirements = key.requirements;
        let check = move |stream: &StreamView| requirements.check(stream);
        let mut response = self.publish.publish_if(context, &request, &check).await;
        if let Err(error) = &response
            && error.reason == reason::EXPECTATION_FAILED
            && error.actual.is_none()
        {
            // The generation differs, but this node's view of the catalog may be older than the caller's.
            self.publish.control.catch_up().await?;
            response = self.publish.publish_if(context, &request, &check).await;
        }
        let response = response.map_err(|error| key.explain(error))?;
        let ack = response.acks.first().filter(|ack| ack.sequence > 0);
        Ok(Written {
            revision: ack.map_or(format::OUTDATED_REVISION, |ack| ack.sequence),
            epoch: response.epoch,
            durability: response.durability,
            generation: BucketGeneration::new(&response.stream_id, response.epoch),
        })
    }
}
