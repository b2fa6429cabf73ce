//! Key-value buckets for clients without a library.
//!
//! The handler calls the publish and read handlers with the caller's context, so their grants and quotas apply. The
//! storage format is that of `mainstem_protocol::kv`.

mod bucket;
mod generation;
mod leases;
mod lock;
mod lock_queue;
mod requirements;
mod watch;
mod write;

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::kv::{BucketSettings, Entry};

use self::bucket::{Bucket, Key};
pub use self::generation::BucketGeneration;
use self::leases::ObservedLeases;
use self::lock_queue::LockQueues;
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::model::instruction::MARKER_BYTES;
use crate::read::consistency_of;
use crate::wire::v1::{self, get_result};
use crate::{PublishHandler, ReadHandler, RequestContext, ServiceError, StreamHandler};

/// Handles buckets, keys, watches and locks.
pub struct KeyValueHandler {
    publish: Arc<PublishHandler>,
    read: Arc<ReadHandler>,
    streams: Arc<StreamHandler>,
    leases: ObservedLeases,
    lock_queues: Arc<LockQueues>,
}

/// The last revision of a key, which may be a delete marker.
struct LastEntry {
    entry: Entry,
    memory: BytePermit,
}

fn to_proto(entry: Entry) -> v1::KeyEntry {
    v1::KeyEntry {
        key: entry.key,
        deleted: entry.value.is_none(),
        value: entry.value.unwrap_or_default(),
        revision: entry.revision,
        time_us: entry.time_us,
    }
}

impl KeyValueHandler {
    pub(super) fn new(publish: Arc<PublishHandler>, read: Arc<ReadHandler>, streams: Arc<StreamHandler>) -> Arc<Self> {
        let tasks = publish.admission.tasks.clone();
        Arc::new(Self {
            lock_queues: LockQueues::new(publish.broker.clone(), publish.control.clone(), tasks),
            publish,
            read,
            streams,
            leases: ObservedLeases::default(),
        })
    }

    pub async fn create_bucket(
        &self,
        context: &RequestContext,
        request: v1::CreateBucketRequest,
    ) -> Result<v1::CreateBucketResponse, ServiceError> {
        let bucket = Bucket::new(request.namespace, request.bucket)?;
        if request.max_value_bytes.is_some_and(|max| max < MARKER_BYTES) {
            let message =
                format!("max_value_bytes must be at least {MARKER_BYTES}, because it also limits delete markers");
            return Err(ServiceError::new(reason::BAD_REQUEST, message));
        }
        let settings = BucketSettings {
            history: request.history,
            replicas: request.replicas,
            shards: request.shards,
            max_age: request.max_age_us.map(Duration::from_micros),
            marker_ttl: request.marker_ttl_us.map(Duration::from_micros),
            max_value_bytes: request.max_value_bytes,
            durability: v1::Durability::default(),
        };
        let declaration = v1::CreateStreamRequest {
            spec: Some(v1::StreamSpec {
                namespace: bucket.namespace.clone(),
                durability: request.durability,
                ..settings.stream_spec(&bucket.name)
            }),
            request_id: String::new(),
        };
        let created = if request.ensure {
            self.streams.ensure_stream(context, declaration).await
        } else {
            self.streams.create_stream(context, declaration).await
        };
        Ok(v1::CreateBucketResponse {
            existed: created.map_err(|error| bucket.explain(error))?.existed,
        })
    }

    /// Returns the value of a key. Hold the returned permit until the response has been sent.
    pub async fn get(
        &self,
        context: &RequestContext,
        request: v1::GetKeyRequest,
    ) -> Result<(v1::GetKeyResponse, BucketGeneration, BytePermit), ServiceError> {
        let key = Key::new(request.namespace, request.bucket, request.key)?;
        let consistency = consistency_of(request.consistency)?;
        let is_stale = || {
            let stream = self.publish.broker.stream(&key.bucket.namespace, &key.bucket.stream);
            stream.is_ok_and(|stream| self.read.is_stale(context, &stream, consistency))
        };
        let was_stale = is_stale();
        let (last, generation) = self.last_and_generation(context, &key, request.consistency).await?;
        let stale = was_stale || is_stale();
        let Some(last) = last.filter(|last| last.entry.value.is_some()) else {
            return Err(ServiceError::new(reason::KEY_NOT_FOUND, format!("{key} has no value")).with_stale(stale));
        };
        let response = v1::GetKeyResponse {
            entry: Some(to_proto(last.entry)),
            stale,
        };
        Ok((response, generation, last.memory))
    }

    pub async fn keys(
        &self,
        context: &RequestContext,
        request: v1::ListKeysRequest,
    ) -> Result<v1::ListKeysResponse, ServiceError> {
        let bucket = Bucket::new(request.namespace, request.bucket)?;
        let list = v1::ListSubjectsRequest {
            namespace: bucket.namespace.clone(),
            stream: bucket.stream.clone(),
            filters: vec![bucket.filter(&request.filter)?],
            after: if request.after.is_empty() {
                String::new()
            } else {
                bucket.subject(&request.after)
            },
            page_size: request.page_size,
            consistency: request.consistency,
        };
        let page = self
            .read
            .list_subjects(context, list)
            .await
            .map_err(|error| bucket.explain(error))?;
        let mut response = v1::ListKeysResponse {
            next: bucket.key_of(&page.next),
            ..Default::default()
        };
        if page.subjects.is_empty() {
            return Ok(response);
        }
        // Only the last message shows whether a subject is a deleted key.
        let lookups = page
            .subjects
            .iter()
            .map(|found| last_by_subject(found.subject.clone()).into());
        let get = v1::GetManyRequest {
            namespace: bucket.namespace.clone(),
            stream: bucket.stream.clone(),
            messages: lookups.collect(),
            consistency: request.consistency,
        };
        let (found, _memory) = self
            .read
            .inspect_many(context, get)
            .await
            .map_err(|error| bucket.explain(error))?;
        // Large values shorten the page.
        if let Some(([.., last], [_, ..])) = page.subjects.split_at_checked(found.results.len()) {
            response.next = bucket.key_of(&last.subject);
        }
        for result in found.results.into_iter().filter_map(|result| result.result) {
            match result {
                get_result::Result::Message(message) => {
                    let entry = bucket.entry(message);
                    response.keys.extend(entry.value.map(|_| entry.key));
                }
                get_result::Result::Missing(missing) if missing.reason == reason::NO_MESSAGE.word => {}
                get_result::Result::Missing(missing) => {
                    let known = reason::ALL.iter().find(|known| known.word == missing.reason);
                    return Err(ServiceError::new(
                        *known.unwrap_or(&reason::BAD_REQUEST),
                        missing.message,
                    ));
                }
            }
        }
        Ok(response)
    }

    /// Retries if the generation changes during the read, because the entry could then belong to either generation.
    async fn last_and_generation(
        &self,
        context: &RequestContext,
        key: &Key,
        consistency: i32,
    ) -> Result<(Option<LastEntry>, BucketGeneration), ServiceError> {
        let current = || {
            let stream = self.publish.broker.stream(&key.bucket.namespace, &key.bucket.stream);
            stream.ok().map(|stream| BucketGeneration::of(&stream))
        };
        for _ in 0..write::ATTEMPTS_MAX {
            let before = current();
            let last = self.last_with(context, key, consistency).await?;
            if let Some(generation) = before
                && before == current()
            {
                return Ok((last, generation));
            }
        }
        Err(write::contended(key))
    }

    async fn last(&self, context: &RequestContext, key: &Key) -> Result<Option<LastEntry>, ServiceError> {
        self.last_with(context, key, v1::Consistency::Linearizable.into()).await
    }

    async fn last_with(
        &self,
        context: &RequestContext,
        key: &Key,
        consistency: i32,
    ) -> Result<Option<LastEntry>, ServiceError> {
        let request = v1::GetRequest {
            namespace: key.bucket.namespace.clone(),
            stream: key.bucket.stream.clone(),
            by: Some(last_by_subject(key.subject())),
            consistency,
        };
        match self.read.get(context, request).await {
            Ok((response, memory)) => Ok(response.message.map(|message| LastEntry {
                entry: key.bucket.entry(message),
                memory,
            })),
            Err(error) if error.reason == reason::NO_MESSAGE => Ok(None),
            Err(error) => Err(key.explain(error)),
        }
    }
}

fn last_by_subject(subject: String) -> v1::get_request::By {
    v1::get_request::By::LastBySubject(v1::GetLastBySubject { subject })
}
