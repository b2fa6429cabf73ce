//! Unary calls: stream administration, publishing without a session, and paged reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tonic::Request;

use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::{Channel, Idempotency};
use super::error::{ClientError, RetryClass};
use super::message::{Expect, Message};
use super::publisher::{Moment, PubAck};
use super::reader::{Fetched, Start};
use crate::Client;
use crate::message;
use crate::model::limits::MESSAGE_BYTES_MAX;
use crate::telemetry::Span;
use crate::wire::options::STREAM;
use crate::wire::v1::publish_service_client::PublishServiceClient;
use crate::wire::v1::read_service_client::ReadServiceClient;
use crate::wire::v1::server_service_client::ServerServiceClient;
use crate::wire::v1::stream_service_client::StreamServiceClient;
use crate::wire::{requirement, v1};

/// Selects the messages that a purge deletes.
///
/// ```
/// use mainstem_client::Purge;
///
/// let purge = Purge { keep: Some(10), filter: "orders.eu.>".into(), ..Purge::default() };
/// assert!(purge.shards.is_empty(), "all shards");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Purge {
    /// The shards to purge. Empty means all shards.
    pub shards: Vec<u32>,
    /// Deletes all messages below this sequence. Cannot be combined with `keep`.
    pub before_sequence: Option<u64>,
    /// Keeps the last N matching messages of each shard.
    pub keep: Option<u64>,
    /// Restricts the purge to messages whose subject matches. An empty filter matches everything, so use
    /// [`Purge::matching`] if the filter comes from user input.
    pub filter: String,
}

impl Purge {
    /// A purge of the messages whose subject matches `filter`. Fails if the filter is empty, which would otherwise
    /// select every message.
    pub fn matching(filter: impl Into<String>) -> Result<Self, ClientError> {
        let filter = filter.into();
        if filter.is_empty() {
            let message = "the purge filter is empty; to remove every message, use `Purge::default()`";
            return Err(ClientError::invalid("INVALID_ARGUMENT", message));
        }
        Ok(Purge {
            filter,
            ..Purge::default()
        })
    }
}

/// Generates a request ID, which the server uses to deduplicate retries.
pub(super) fn request_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

impl Client {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.connection.config.call_timeout);
        request
    }

    pub(super) fn namespace(&self) -> String {
        self.connection.config.namespace.clone()
    }

    /// Creates a stream. The returned flag is `true` if an identical stream already existed.
    ///
    /// If a stream with the same name but different settings exists, the call fails and the error describes the
    /// difference.
    pub async fn create_stream(&self, spec: v1::StreamSpec) -> Result<(v1::Stream, bool), ClientError> {
        self.declare_stream(spec, false).await
    }

    /// Like [`create_stream`](Self::create_stream), but applies the settings that have changed since the last call,
    /// and keeps an operator's other edits. Fails if that needs a setting that cannot be edited, or deletes messages, or if
    /// an operator has removed the subjects.
    ///
    /// An edit needs the grant `manage`. New subjects and metadata are added to the existing ones, and a stream that has
    /// gained shards still matches. The call fails at a mirror if it needs a change, and while it declares a setting
    /// that a restore has disabled. A stream from before cluster version 7 keeps its settings at the first call.
    pub async fn ensure_stream(&self, spec: v1::StreamSpec) -> Result<(v1::Stream, bool), ClientError> {
        self.declare_stream(spec, true).await
    }

    /// Validates settings without changing anything, and returns them as they would be stored.
    pub async fn check_specs(&self, specs: v1::Specs) -> Result<v1::Specs, ClientError> {
        let call = async |c| streams(c).check_specs(self.request(specs.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    async fn declare_stream(
        &self,
        mut spec: v1::StreamSpec,
        keeps_edits: bool,
    ) -> Result<(v1::Stream, bool), ClientError> {
        if spec.namespace.is_empty() {
            spec.namespace = self.namespace();
        }
        let newer = requirement(STREAM, &spec, None);
        let request = message!(v1::CreateStreamRequest {
            spec: Some(spec),
            request_id: request_id(),
        });
        let response = self
            .connection
            .call(Idempotency::Safe, async |c| {
                self.connection.require_settings(&c, newer.as_ref()).await?;
                if keeps_edits {
                    return streams(c).ensure_stream(self.request(request.clone())).await;
                }
                streams(c).create_stream(self.request(request.clone())).await
            })
            .await?;
        Ok((required(response.stream)?, response.existed))
    }

    /// Returns a stream and the state of its shards.
    pub async fn get_stream(&self, name: &str) -> Result<v1::Stream, ClientError> {
        let request = message!(v1::GetStreamRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
        });
        let response = self
            .connection
            .call(Idempotency::Safe, async |c| {
                streams(c).get_stream(self.request(request.clone())).await
            })
            .await?;
        required(response.stream)
    }

    /// Lists all streams whose name starts with `prefix`, fetching every page.
    pub async fn list_streams(&self, prefix: &str) -> Result<Vec<v1::Stream>, ClientError> {
        self.list_streams_with(prefix, false).await
    }

    /// Like [`list_streams`](Self::list_streams). If `include_removed` is set, also lists deleted streams that can
    /// still be restored.
    pub async fn list_streams_with(&self, prefix: &str, include_removed: bool) -> Result<Vec<v1::Stream>, ClientError> {
        self.list_all_streams(prefix, "", include_removed).await
    }

    /// Lists the streams that have a subject which `subject` matches. `subject` can be a filter.
    pub async fn streams_with_subject(&self, subject: &str) -> Result<Vec<v1::Stream>, ClientError> {
        let mut streams = self.list_all_streams("", subject, false).await?;
        // During a rolling upgrade, a node may ignore the field.
        let overlaps = |filter: &String| crate::model::subject::texts_overlap(filter, subject);
        streams.retain(|stream| stream.spec.iter().flat_map(|spec| &spec.subjects).any(overlaps));
        Ok(streams)
    }

    async fn list_all_streams(
        &self,
        prefix: &str,
        subject: &str,
        include_removed: bool,
    ) -> Result<Vec<v1::Stream>, ClientError> {
        let mut all = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = message!(v1::ListStreamsRequest {
                subject: subject.to_owned(),
                namespace: self.namespace(),
                page_size: 1_000,
                page_token,
                name_prefix: prefix.to_owned(),
                include_removed,
            });
            let mut response = self
                .connection
                .call(Idempotency::Safe, async |c| {
                    streams(c).list_streams(self.request(request.clone())).await
                })
                .await?;
            all.append(&mut response.streams);
            if response.next_page_token.is_empty() {
                return Ok(all);
            }
            page_token = response.next_page_token;
        }
    }

    /// Returns the stream ID set by [`Client::meaning`], or else looks up the ID of the stream that currently has this
    /// name.
    ///
    /// Requests carry the ID so that a retried or delayed request cannot affect a newer stream with the same name.
    async fn resolve_stream_id(&self, name: &str) -> Result<String, ClientError> {
        match &self.pinned_stream_id {
            Some(id) => Ok(id.to_string()),
            None => Ok(self.get_stream(name).await?.stream_id),
        }
    }

    /// Sets the fields listed in `paths` (such as `limits.max_age_us`) to their values in `spec`.
    ///
    /// If `expected_revision` is given, the update fails unless the stream has that revision.
    pub async fn update_stream(
        &self,
        mut spec: v1::StreamSpec,
        paths: Vec<String>,
        expected_revision: Option<u64>,
    ) -> Result<v1::Stream, ClientError> {
        if spec.namespace.is_empty() {
            spec.namespace = self.namespace();
        }
        let newer = requirement(STREAM, &spec, Some(&paths));
        let request = message!(v1::UpdateStreamRequest {
            spec: Some(spec),
            update_mask: Some(prost_types::FieldMask { paths }),
            expected_revision,
            request_id: request_id(),
            stream_id: self.pinned_stream_id.as_deref().unwrap_or_default().to_owned(),
        });
        let response = self
            .connection
            .call(Idempotency::Safe, async |c| {
                self.connection.require_settings(&c, newer.as_ref()).await?;
                streams(c).update_stream(self.request(request.clone())).await
            })
            .await?;
        required(response.stream)
    }

    /// Deletes a stream.
    ///
    /// The data is kept for `grace_us` microseconds, during which [`Client::undelete_stream`] can restore it. `None`
    /// means one hour, and 0 deletes the data immediately.
    pub async fn delete_stream(&self, name: &str, grace_us: Option<u64>) -> Result<v1::Stream, ClientError> {
        let request = message!(v1::DeleteStreamRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
            grace_us,
            expected_revision: None,
            request_id: request_id(),
            stream_id: self.resolve_stream_id(name).await?,
        });
        let response = self
            .connection
            .call(Idempotency::Safe, async |c| {
                streams(c).delete_stream(self.request(request.clone())).await
            })
            .await?;
        required(response.stream)
    }

    /// Restores the deleted stream with the given ID, or by default the most recently deleted stream with this name.
    pub async fn undelete_stream(&self, name: &str, stream_id: Option<String>) -> Result<v1::Stream, ClientError> {
        let request = message!(v1::UndeleteStreamRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
            stream_id,
            request_id: request_id(),
        });
        let response = self
            .connection
            .call(Idempotency::Safe, async |c| {
                streams(c).undelete_stream(self.request(request.clone())).await
            })
            .await?;
        required(response.stream)
    }

    /// Deletes the selected messages and returns their number.
    pub async fn purge_stream(&self, name: &str, purge: Purge) -> Result<u64, ClientError> {
        use v1::purge_stream_request::Upto;
        let upto = match (purge.before_sequence, purge.keep) {
            (Some(_), Some(_)) => {
                return Err(ClientError::invalid(
                    "INVALID_ARGUMENT",
                    "`before_sequence` and `keep` cannot be combined in a purge",
                ));
            }
            (Some(before), None) => Some(Upto::BeforeSequence(before)),
            (None, Some(keep)) => Some(Upto::Keep(keep)),
            (None, None) => None,
        };
        // Only a purge that is bounded by a sequence is idempotent. Retrying any other purge could delete newly
        // published messages.
        let repeat = match upto {
            Some(Upto::BeforeSequence(_) | Upto::OnlySequence(_)) => Idempotency::Safe,
            _ => Idempotency::Unsafe,
        };
        let request = message!(v1::PurgeStreamRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
            shards: purge.shards,
            upto,
            filter: purge.filter,
            request_id: request_id(),
            stream_id: self.resolve_stream_id(name).await?,
        });
        let response = self
            .connection
            .call(repeat, async |c| {
                streams(c).purge_stream(self.request(request.clone())).await
            })
            .await?;
        Ok(response.purged_messages)
    }

    /// Deletes a single message. Returns `false` if no message has this sequence.
    pub async fn delete_message(&self, stream: &str, shard: u32, sequence: u64) -> Result<bool, ClientError> {
        let request = message!(v1::PurgeStreamRequest {
            namespace: self.namespace(),
            name: stream.to_owned(),
            shards: vec![shard],
            upto: Some(v1::purge_stream_request::Upto::OnlySequence(sequence)),
            stream_id: self.resolve_stream_id(stream).await?,
        });
        let call = async |c| streams(c).purge_stream(self.request(request.clone())).await;
        Ok(self.connection.call(Idempotency::Safe, call).await?.purged_messages > 0)
    }

    /// Lists up to 1,000 subjects that match any of the filters, with their message counts.
    ///
    /// To get the next page, pass the `next` field of the response as `after`.
    pub async fn list_subjects(
        &self,
        stream: &str,
        filters: &[String],
        after: &str,
    ) -> Result<v1::ListSubjectsResponse, ClientError> {
        let request = message!(v1::ListSubjectsRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            filters: filters.to_vec(),
            after: after.to_owned(),
            page_size: 0,
            consistency: self.consistency.into(),
        });
        let call = async |c| reads(c).list_subjects(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Returns why the node from which the client has last learned the other nodes had no quorum of the catalog. It sends no
    /// request.
    pub fn catalog_problem(&self) -> Option<String> {
        self.connection.catalog_problem()
    }

    /// Returns the server's version, identity and limits.
    pub async fn server_info(&self) -> Result<v1::GetServerInfoResponse, ClientError> {
        let info = self
            .connection
            .call(Idempotency::Safe, async |c| {
                ServerServiceClient::new(c)
                    .get_server_info(self.request(v1::GetServerInfoRequest::default()))
                    .await
            })
            .await?;
        self.connection.apply_server_info(&info);
        Ok(info)
    }

    /// Publishes 1 to 1,000 messages and returns one ack per message.
    ///
    /// If `stream` is empty, the subject of the first message selects the stream. Messages for the same shard are
    /// stored atomically.
    ///
    /// An attempt with an unknown outcome is retried only if every message has an ID and the first attempt is still
    /// within the stream's deduplication window.
    pub async fn publish(
        &self,
        stream: &str,
        messages: Vec<Message>,
        expect: Option<Expect>,
    ) -> Result<Vec<PubAck>, ClientError> {
        let repeat = if messages.iter().all(|m| m.message_id.is_some()) {
            Idempotency::ById
        } else {
            Idempotency::Unsafe
        };
        let request = message!(v1::PublishRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            expect: expect.map(Into::into),
        });
        self.publish_messages(request, messages, repeat).await
    }

    /// Adds an application's messages to `request` and publishes them. With tracing, each message gets a `send` span.
    pub(super) async fn publish_messages(
        &self,
        mut request: v1::PublishRequest,
        mut messages: Vec<Message>,
        repeat: Idempotency,
    ) -> Result<Vec<PubAck>, ClientError> {
        let mut spans = Vec::new();
        if self.is_traced {
            for message in &mut messages {
                spans.push(Span::send(&request.stream, message, MESSAGE_BYTES_MAX));
            }
        }
        request.messages = messages.into_iter().map(Into::into).collect();
        let acks = self.publish_request(request, repeat).await;
        acks.inspect_err(|error| spans.iter().for_each(|span| span.fail(&error.reason, &error.message)))
    }

    /// Retries a single message from a batch that was first sent at `first_sent` and may have been stored.
    pub(super) async fn republish(
        &self,
        stream: &str,
        message: Message,
        first_sent: Moment,
    ) -> Result<Vec<PubAck>, ClientError> {
        let request = message!(v1::PublishRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            messages: vec![message.into()],
            first_sent_us_ago: Some(first_sent.ago_us()),
        });
        self.publish_request(request, Idempotency::ById).await
    }

    pub(super) async fn publish_request(
        &self,
        request: v1::PublishRequest,
        repeat: Idempotency,
    ) -> Result<Vec<PubAck>, ClientError> {
        let response = self.publish_response(request, repeat).await?;
        let durability = response.durability();
        let stream_id: Arc<str> = response.stream_id.as_str().into();
        Ok(response
            .acks
            .into_iter()
            .map(|ack| PubAck {
                stream_id: Arc::clone(&stream_id),
                epoch: response.epoch,
                shard: ack.shard,
                sequence: Some(ack.sequence).filter(|&s| s > 0),
                duplicate: ack.duplicate,
                tail: ack.tail,
                term: ack.term,
                append_time_us: ack.append_time_us,
                durability,
            })
            .collect())
    }

    pub(super) async fn publish_response(
        &self,
        request: v1::PublishRequest,
        repeat: Idempotency,
    ) -> Result<v1::PublishResponse, ClientError> {
        let stream = request.stream.as_str();
        // Reject an oversized request here, because the server would close the connection if it received one.
        let size = prost::Message::encoded_len(&request);
        if size > GRPC_MESSAGE_BYTES_MAX {
            let message = format!(
                "the request is {size} bytes, which exceeds the limit of {GRPC_MESSAGE_BYTES_MAX}: send fewer \
                 messages at a time"
            );
            return Err(ClientError::invalid("REQUEST_TOO_LARGE", message));
        }
        let started = Moment::now();
        // Set while an earlier attempt was cancelled or ended with an unknown outcome.
        let may_be_stored = AtomicBool::new(false);
        let response = self
            .connection
            .call_for_stream(Some(stream), repeat, async |c| {
                let before = may_be_stored.swap(true, Ordering::Relaxed);
                let ago = started.ago_us();
                let request = message!(v1::PublishRequest {
                    first_sent_us_ago: match request.first_sent_us_ago {
                        Some(earlier) => Some(earlier.saturating_add(ago)),
                        None => before.then_some(ago),
                    },
                    ..request.clone()
                });
                let response = PublishServiceClient::new(c)
                    .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX)
                    .publish(self.request(request))
                    .await;
                let error = response.as_ref().err().cloned().map(ClientError::from);
                if error.is_some_and(|error| error.retry != RetryClass::MayHaveHappened) {
                    may_be_stored.store(before, Ordering::Relaxed);
                }
                response
            })
            .await?;
        if let Some(leader) = &response.leader {
            self.connection.follow(stream, leader);
        }
        Ok(response)
    }

    /// Returns one page of messages. To continue, start at the cursor of the previous page.
    ///
    /// Messages that are no longer retained are skipped. Use [`fetch_page`](Self::fetch_page) to detect such gaps.
    pub async fn fetch(
        &self,
        stream: &str,
        start: Start,
        filters: Vec<String>,
        max_messages: u32,
    ) -> Result<Fetched, ClientError> {
        let (page, _) = self.fetch_page(stream, start, filters, max_messages).await?;
        Ok(page)
    }

    /// Like [`fetch`](Self::fetch), but also returns the requested sequence ranges that are no longer retained.
    pub async fn fetch_page(
        &self,
        stream: &str,
        start: Start,
        filters: Vec<String>,
        max_messages: u32,
    ) -> Result<(Fetched, Vec<v1::Truncated>), ClientError> {
        let request = message!(v1::FetchRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            shards: Vec::new(),
            start: Some(start.into()),
            filters,
            max_messages,
            max_bytes: 0,
            wait_us: 0,
            consistency: self.consistency.into(),
        });
        let response = self
            .connection
            .call(Idempotency::Safe, async |c| {
                reads(c).fetch(self.request(request.clone())).await
            })
            .await?;
        let page = Fetched {
            messages: response.messages.into_iter().map(Into::into).collect(),
            cursor: response.cursor,
            caught_up: response.caught_up,
            freshness: response.freshness,
        };
        Ok((page, response.truncated))
    }
}

fn streams(channel: Channel) -> StreamServiceClient<Channel> {
    StreamServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

pub(super) fn reads(channel: Channel) -> ReadServiceClient<Channel> {
    ReadServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

pub(crate) fn required<T>(part: Option<T>) -> Result<T, ClientError> {
    part.ok_or_else(|| ClientError::bad_response("the server's response is missing a required field"))
}
