//! Unary calls for managing consumers.

use super::ConsumerBuilder;
use crate::Client;
use crate::admin::required;
use crate::config::GRPC_MESSAGE_BYTES_MAX;
use crate::connection::{Channel, Idempotency};
use crate::error::ClientError;
use crate::message;
use crate::reader::Start;
use crate::wire::options::CONSUMER;
use crate::wire::v1::consumer_service_client::ConsumerServiceClient;
use crate::wire::{requirement, v1};

fn consumers(channel: Channel) -> ConsumerServiceClient<Channel> {
    ConsumerServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

impl Client {
    /// Returns a builder for a client of the named consumer.
    pub fn consumer(&self, stream: impl Into<String>, name: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::new(self.connection.clone(), stream.into(), name.into(), self.is_traced)
    }

    /// Creates a consumer. The returned flag is `true` if an identical consumer already existed.
    pub async fn create_consumer(
        &self,
        stream: &str,
        spec: v1::ConsumerSpec,
    ) -> Result<(v1::Consumer, bool), ClientError> {
        self.declare_consumer(stream, spec, false).await
    }

    async fn declare_consumer(
        &self,
        stream: &str,
        spec: v1::ConsumerSpec,
        ensure: bool,
    ) -> Result<(v1::Consumer, bool), ClientError> {
        let newer = requirement(CONSUMER, &spec, None);
        let request = message!(v1::CreateConsumerRequest {
            ensure,
            spec: Some(message!(v1::ConsumerSpec {
                namespace: self.namespace(),
                stream: stream.to_owned(),
                ..spec
            })),
        });
        let call = async |c| {
            self.connection.require_settings(&c, newer.as_ref()).await?;
            consumers(c).create_consumer(self.request(request.clone())).await
        };
        let response = self.connection.call(Idempotency::Safe, call).await?;
        Ok((required(response.consumer)?, response.existed))
    }

    /// Like [`create_consumer`](Self::create_consumer), but applies the settings that have changed since the last
    /// call, and keeps an operator's other edits. Fails if that needs a setting that cannot be edited, or deletes messages.
    pub async fn ensure_consumer(
        &self,
        stream: &str,
        spec: v1::ConsumerSpec,
    ) -> Result<(v1::Consumer, bool), ClientError> {
        self.declare_consumer(stream, spec, true).await
    }

    /// Returns a consumer and its progress in each shard.
    pub async fn get_consumer(&self, stream: &str, name: &str) -> Result<v1::Consumer, ClientError> {
        let request = message!(v1::GetConsumerRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
        });
        let call = async |c| consumers(c).get_consumer(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.consumer)
    }

    /// Lists all consumers of a stream, fetching every page.
    pub async fn list_consumers(&self, stream: &str) -> Result<Vec<v1::Consumer>, ClientError> {
        let mut all = Vec::new();
        let mut after = String::new();
        loop {
            let request = message!(v1::ListConsumersRequest {
                namespace: self.namespace(),
                stream: stream.to_owned(),
                after,
                page_size: 0,
            });
            let call = async |c| consumers(c).list_consumers(self.request(request.clone())).await;
            let mut page = self.connection.call(Idempotency::Safe, call).await?;
            all.append(&mut page.consumers);
            if page.next.is_empty() {
                return Ok(all);
            }
            after = page.next;
        }
    }

    /// Sets the fields listed in `paths` to their values in `spec`.
    pub async fn update_consumer(
        &self,
        stream: &str,
        spec: v1::ConsumerSpec,
        paths: Vec<String>,
    ) -> Result<v1::Consumer, ClientError> {
        let newer = requirement(CONSUMER, &spec, Some(&paths));
        let request = message!(v1::UpdateConsumerRequest {
            spec: Some(message!(v1::ConsumerSpec {
                namespace: self.namespace(),
                stream: stream.to_owned(),
                ..spec
            })),
            paths,
            expected_revision: None,
        });
        let call = async |c| {
            self.connection.require_settings(&c, newer.as_ref()).await?;
            consumers(c).update_consumer(self.request(request.clone())).await
        };
        required(self.connection.call(Idempotency::Safe, call).await?.consumer)
    }

    /// Deletes a consumer and all of its state.
    pub async fn delete_consumer(&self, stream: &str, name: &str) -> Result<(), ClientError> {
        // Pin the ID, so that a retry cannot delete a newer consumer with the same name.
        let id = self.get_consumer(stream, name).await?.id;
        let request = message!(v1::DeleteConsumerRequest {
            id,
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
        });
        let call = async |c| consumers(c).delete_consumer(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }

    /// Resets a consumer to `start`, or by default to the position at which it was created.
    pub async fn reset_consumer(
        &self,
        stream: &str,
        name: &str,
        start: Option<Start>,
    ) -> Result<v1::Consumer, ClientError> {
        // Pin the revision, so that a retry cannot skip messages published after the first attempt.
        let revision = self.get_consumer(stream, name).await?.revision;
        let request = message!(v1::ResetConsumerRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
            start: start.map(v1::StartPosition::from),
            revision: Some(revision),
        });
        let call = async |c| consumers(c).reset_consumer(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.consumer)
    }

    /// Revokes an exclusive consumer from its active client and assigns it to the client that has waited longest.
    /// Returns the name of the previous holder, if any.
    pub async fn release_consumer(&self, stream: &str, name: &str) -> Result<Option<String>, ClientError> {
        let request = message!(v1::ReleaseConsumerRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
        });
        let call = async |c| consumers(c).release_consumer(self.request(request.clone())).await;
        // A retry would revoke the consumer from the next client as well.
        let holder = self.connection.call(Idempotency::Unsafe, call).await?.holder;
        Ok(Some(holder).filter(|holder| !holder.is_empty()))
    }

    /// Lists one page of a consumer's dead letters, starting after the given position.
    pub async fn dead_letters(
        &self,
        stream: &str,
        name: &str,
        after: Option<v1::MessagePosition>,
    ) -> Result<v1::ListDeadLettersResponse, ClientError> {
        let request = message!(v1::ListDeadLettersRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
            after,
            max_messages: 1_000,
        });
        let call = async |c| consumers(c).list_dead_letters(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Redelivers the listed dead letters, or discards them if `drop` is set. Returns the number affected.
    ///
    /// An empty list redelivers all dead letters, but discards none. See [`drop_all_dead_letters`](Self::drop_all_dead_letters).
    pub async fn settle_dead_letters(
        &self,
        stream: &str,
        name: &str,
        letters: Vec<v1::MessagePosition>,
        drop: bool,
    ) -> Result<u64, ClientError> {
        if drop && letters.is_empty() {
            return Ok(0);
        }
        let request = message!(v1::SettleDeadLettersRequest {
            letters,
            drop,
            ..self.dead_letter_request(stream, name)
        });
        self.send_dead_letter_request(request).await
    }

    /// Discards all dead letters of a consumer, and returns their number.
    pub async fn drop_all_dead_letters(&self, stream: &str, name: &str) -> Result<u64, ClientError> {
        let request = message!(v1::SettleDeadLettersRequest {
            drop: true,
            all: true,
            ..self.dead_letter_request(stream, name)
        });
        self.send_dead_letter_request(request).await
    }

    /// Retries or skips one of a shard's oldest pending messages, whichever client holds it. The client sets the namespace.
    #[doc(hidden)]
    pub async fn settle_pending(&self, mut request: v1::SettlePendingRequest) -> Result<(), ClientError> {
        request.namespace = self.namespace();
        let call = async |c| consumers(c).settle_pending(self.request(request.clone())).await;
        self.connection.call(Idempotency::Unsafe, call).await.map(drop)
    }

    fn dead_letter_request(&self, stream: &str, name: &str) -> v1::SettleDeadLettersRequest {
        message!(v1::SettleDeadLettersRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
        })
    }

    async fn send_dead_letter_request(&self, request: v1::SettleDeadLettersRequest) -> Result<u64, ClientError> {
        let call = async |c| consumers(c).settle_dead_letters(self.request(request.clone())).await;
        Ok(self.connection.call(Idempotency::Unsafe, call).await?.settled)
    }
}
