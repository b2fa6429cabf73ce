//! Unary calls about consumers.

use std::time::Duration;

use super::ConsumerBuilder;
use crate::Client;
use crate::admin::required;
use crate::config::GRPC_MESSAGE_BYTES_MAX;
use crate::connection::{Channel, Repeat};
use crate::error::ClientError;
use crate::reader::Start;
use crate::wire::v1;
use crate::wire::v1::consumer_service_client::ConsumerServiceClient;

fn consumers(channel: Channel) -> ConsumerServiceClient<Channel> {
    ConsumerServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

impl Client {
    /// Settings of a client of this consumer; `open` makes it.
    pub fn consumer(&self, stream: impl Into<String>, name: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::new(self.connection.clone(), stream.into(), name.into())
    }

    /// Creates a consumer. Also returns whether the identical one existed before.
    pub async fn create_consumer(
        &self,
        stream: &str,
        spec: v1::ConsumerSpec,
    ) -> Result<(v1::Consumer, bool), ClientError> {
        let request = v1::CreateConsumerRequest {
            spec: Some(v1::ConsumerSpec {
                namespace: self.namespace(),
                stream: stream.to_owned(),
                ..spec
            }),
        };
        let call = async |c| consumers(c).create_consumer(self.request(request.clone())).await;
        let answer = self.connection.call(Repeat::Safe, call).await?;
        Ok((required(answer.consumer)?, answer.existed))
    }

    /// A consumer, and how far it is in each shard.
    pub async fn get_consumer(&self, stream: &str, name: &str) -> Result<v1::Consumer, ClientError> {
        let request = v1::GetConsumerRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
        };
        let call = async |c| consumers(c).get_consumer(self.request(request.clone())).await;
        required(self.connection.call(Repeat::Safe, call).await?.consumer)
    }

    /// All consumers of a stream, page by page.
    pub async fn list_consumers(&self, stream: &str) -> Result<Vec<v1::Consumer>, ClientError> {
        let mut all = Vec::new();
        let mut after = String::new();
        loop {
            let request = v1::ListConsumersRequest {
                namespace: self.namespace(),
                stream: stream.to_owned(),
                after,
                page_size: 0,
            };
            let call = async |c| consumers(c).list_consumers(self.request(request.clone())).await;
            let mut page = self.connection.call(Repeat::Safe, call).await?;
            all.append(&mut page.consumers);
            if page.next.is_empty() {
                return Ok(all);
            }
            after = page.next;
        }
    }

    /// Changes the settings that `paths` names, with their values in `spec`.
    pub async fn update_consumer(
        &self,
        stream: &str,
        spec: v1::ConsumerSpec,
        paths: Vec<String>,
    ) -> Result<v1::Consumer, ClientError> {
        let request = v1::UpdateConsumerRequest {
            spec: Some(v1::ConsumerSpec {
                namespace: self.namespace(),
                stream: stream.to_owned(),
                ..spec
            }),
            paths,
            expected_revision: None,
        };
        let call = async |c| consumers(c).update_consumer(self.request(request.clone())).await;
        required(self.connection.call(Repeat::Safe, call).await?.consumer)
    }

    /// Removes a consumer, with all that it remembers.
    pub async fn delete_consumer(&self, stream: &str, name: &str) -> Result<(), ClientError> {
        // A call that is repeated must not remove one that was created since.
        let id = self.get_consumer(stream, name).await?.id;
        let request = v1::DeleteConsumerRequest {
            id,
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
        };
        let call = async |c| consumers(c).delete_consumer(self.request(request.clone())).await;
        self.connection.call(Repeat::Safe, call).await.map(drop)
    }

    /// Lets a consumer begin again: at this position, or where it began when it was created.
    pub async fn reset_consumer(
        &self,
        stream: &str,
        name: &str,
        start: Option<Start>,
    ) -> Result<v1::Consumer, ClientError> {
        // A call that is repeated must not skip what was published since.
        let revision = self.get_consumer(stream, name).await?.revision;
        let request = v1::ResetConsumerRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
            start: start.map(v1::StartPosition::from),
            revision: Some(revision),
        };
        let call = async |c| consumers(c).reset_consumer(self.request(request.clone())).await;
        required(self.connection.call(Repeat::Safe, call).await?.consumer)
    }

    /// Takes an exclusive consumer from the client that has it, and gives it to the one that has waited longest. Returns who had it.
    pub async fn release_consumer(&self, stream: &str, name: &str) -> Result<Option<String>, ClientError> {
        let request = v1::ReleaseConsumerRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
        };
        let call = async |c| consumers(c).release_consumer(self.request(request.clone())).await;
        // Repeated, it would take the consumer from the next client.
        let holder = self.connection.call(Repeat::Unsafe, call).await?.holder;
        Ok(Some(holder).filter(|holder| !holder.is_empty()))
    }

    /// The first dead letters of a consumer, after this one.
    pub async fn dead_letters(
        &self,
        stream: &str,
        name: &str,
        after: Option<v1::MessagePosition>,
    ) -> Result<v1::ListDeadLettersResponse, ClientError> {
        let request = v1::ListDeadLettersRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
            after,
            max_messages: 0,
        };
        let call = async |c| consumers(c).list_dead_letters(self.request(request.clone())).await;
        self.connection.call(Repeat::Safe, call).await
    }

    /// Delivers dead letters again, or drops them. Without any named, all. Returns how many there were.
    pub async fn settle_dead_letters(
        &self,
        stream: &str,
        name: &str,
        letters: Vec<v1::MessagePosition>,
        drop: bool,
    ) -> Result<u64, ClientError> {
        let request = v1::SettleDeadLettersRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
            letters,
            drop,
        };
        let call = async |c| consumers(c).settle_dead_letters(self.request(request.clone())).await;
        Ok(self.connection.call(Repeat::Unsafe, call).await?.settled)
    }

    /// Takes acks, and returns the next messages: at most so many, after at most this wait for the first one. For programs that
    /// look for work now and then; a [`Consumer`](crate::Consumer) is faster. If the answer is lost, its messages come again
    /// after the ack wait.
    pub async fn consume(
        &self,
        stream: &str,
        name: &str,
        acks: Vec<v1::Ack>,
        max_messages: u32,
        wait: Duration,
    ) -> Result<Vec<v1::Delivery>, ClientError> {
        let request = v1::ConsumeRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            consumer: name.to_owned(),
            acks,
            max_messages,
            max_bytes: 0,
            wait_us: u64::try_from(wait.as_micros()).unwrap_or(u64::MAX),
        };
        let call = async |c| {
            let mut call = tonic::Request::new(request.clone());
            call.set_timeout(self.connection.config.call_timeout + wait);
            consumers(c).consume(call).await
        };
        Ok(self.connection.call(Repeat::Safe, call).await?.deliveries)
    }
}
