//! Receives and acknowledges messages without a session, using ack tokens.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::Client;
use crate::config::GRPC_MESSAGE_BYTES_MAX;
use crate::connection::{Channel, Idempotency};
use crate::error::ClientError;
use crate::message;
use crate::message::StoredMessage;
use crate::model::ack_token::{AckToken, SETTLE_ACKS_MAX};
use crate::model::micros;
use crate::wire::v1::delivery_service_client::DeliveryServiceClient;
use crate::wire::v1::{self, AckKind, TokenAck};

/// A message returned by [`Client::pull`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Pulled {
    /// The message and its position.
    pub message: StoredMessage,
    /// The number of deliveries, including this one.
    pub attempt: u32,
    /// The consumer's backoff for this attempt, or zero if it has none.
    pub retry_delay: Duration,
    /// Identifies this delivery. Another process can use it to acknowledge the message.
    pub ack_token: String,
}

impl Pulled {
    fn new(delivery: v1::Delivery, ack_token: String) -> Self {
        Self {
            message: delivery.message.unwrap_or_default().into(),
            attempt: delivery.attempt,
            retry_delay: Duration::from_micros(delivery.retry_delay_us.unwrap_or(0)),
            ack_token,
        }
    }

    /// Returns the ack to pass to [`Client::settle`] once the message is processed.
    pub fn to_ack(&self) -> TokenAck {
        TokenAck::new(&self.ack_token, AckKind::Done)
    }
}

fn deliveries(channel: Channel) -> DeliveryServiceClient<Channel> {
    DeliveryServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

impl Client {
    /// Fetches between 1 and `max_messages` messages of a consumer, or none if no shard has any within `wait`. The limits
    /// are 1,000 messages and 30 seconds. Acknowledge the messages with [`settle`](Self::settle).
    ///
    /// This suits programs that poll occasionally. A [`Consumer`](crate::Consumer) has higher throughput. If a response
    /// is lost, the call is retried and receives the same messages. A mirror forwards the call to the writer.
    pub async fn pull(
        &self,
        stream: &str,
        name: &str,
        max_messages: u32,
        wait: Duration,
    ) -> Result<Vec<Pulled>, ClientError> {
        if max_messages == 0 {
            return Ok(Vec::new());
        }
        let request = message!(v1::PullRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            consumer: name.to_owned(),
            max_messages,
            wait_us: micros(wait),
            request_id: rand::random(),
        });
        let retries = AtomicU32::new(0);
        let call = async |c| {
            let mut call = tonic::Request::new(request.clone());
            call.get_mut().retry = retries.fetch_add(1, Ordering::Relaxed);
            call.set_timeout(self.connection.config.call_timeout + wait);
            deliveries(c).pull(call).await
        };
        let response = self.connection.call(Idempotency::Safe, call).await?;
        let pulled = |one: v1::PulledMessage| Pulled::new(one.delivery.unwrap_or_default(), one.ack_token);
        Ok(response.messages.into_iter().map(pulled).collect())
    }

    /// Sends acks for messages from [`pull`](Self::pull), and waits until they are durable. After an error, some of
    /// them may have been applied, and all can be sent again.
    ///
    /// Returns the indexes of the stale acks, which changed nothing. An ack is stale if the consumer or the stream was
    /// reset or replaced after the delivery, or if a forced promotion lost the delivery.
    pub async fn settle(&self, acks: &[TokenAck]) -> Result<Vec<usize>, ClientError> {
        let tokens: Option<Vec<_>> = acks.iter().map(|ack| AckToken::parse(&ack.token)).collect();
        let tokens = tokens.ok_or_else(|| ClientError::invalid("BAD_REQUEST", "an ack token is invalid"))?;
        let (mut stale, mut start) = (Vec::new(), 0);
        while let Some(first) = tokens.get(start) {
            let count = tokens[start..]
                .iter()
                .take(SETTLE_ACKS_MAX)
                .take_while(|token| token.names() == first.names())
                .count();
            let end = start + count;
            let found = self.send_settle(&acks[start..end]).await?;
            stale.extend(found.into_iter().map(|index| start + index));
            start = end;
        }
        Ok(stale)
    }

    async fn send_settle(&self, acks: &[TokenAck]) -> Result<Vec<usize>, ClientError> {
        let request = message!(v1::SettleRequest { acks: acks.to_vec() });
        let call = async |c| deliveries(c).settle(self.request(request.clone())).await;
        let response = self.connection.call(Idempotency::Safe, call).await?;
        Ok(response.stale.into_iter().map(|index| index as usize).collect())
    }
}
