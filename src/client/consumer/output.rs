//! Publishes the results of a consumer's messages once, although a message can be delivered again.

use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::buffer::PrefetchBuffer;
use super::outbox::Outbox;
use super::{Consumer, Delivered};
use crate::error::ClientError;
use crate::idempotency::Idempotency;
use crate::message;
use crate::model::limits::{ACK_WAIT_DEFAULT_US, DUPLICATE_WINDOW_DEFAULT_US};
use crate::model::micros;
use crate::wire::v1;
use crate::{Client, Message, PubAck};

const ID_BYTES: usize = 16;

/// A stream that stores the results of a consumer's messages once. Created by [`Consumer::output`].
#[derive(Debug, Clone)]
pub struct Output {
    client: Client,
    stream: String,
    /// The names of the consumer's stream and of the consumer.
    source: String,
    outbox: Arc<Outbox>,
    buffer: Arc<PrefetchBuffer>,
}

impl Consumer {
    /// Returns an output, which stores the results of each message once in `stream`.
    ///
    /// `within` is the longest time for which a message may fail, or no worker may run. The call fails unless the
    /// stream's duplicate window covers that time and the consumer's redelivery delay.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use mainstem_client::{Client, ClientError, Message};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let mut consumer = client.consumer("orders", "billing").open().await?;
    /// let invoices = consumer.output("invoices", Duration::from_hours(1)).await?;
    /// while let Some(order) = consumer.next().await? {
    ///     let invoice = Message::new("invoices.new", order.payload.clone());
    ///     invoices.publish_and_ack(order, vec![invoice]).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn output(&self, stream: &str, within: Duration) -> Result<Output, ClientError> {
        let client = Client {
            is_traced: self.is_traced,
            ..Client::of(self.connection.clone())
        };
        let consumer = client.get_consumer(&self.stream, &self.name).await?;
        let spec = consumer.spec.unwrap_or_default();
        if spec.ack() != v1::AckPolicy::Explicit {
            let why = format!(
                "the consumer {:?} must acknowledge each message: use `--ack explicit`",
                self.name
            );
            return Err(ClientError::invalid("BAD_CONSUMER", why));
        }
        let ack_wait_us = spec.ack_wait_us.unwrap_or(ACK_WAIT_DEFAULT_US);
        let delay_us = spec.backoff_us.iter().copied().fold(ack_wait_us, u64::max);
        let needed_us = micros(within).saturating_add(delay_us);
        let target = client.get_stream(stream).await?.spec.unwrap_or_default();
        if target.duplicate_window_us.unwrap_or(DUPLICATE_WINDOW_DEFAULT_US) < needed_us {
            let why = format!(
                "the stream {stream:?} would forget the ID of a result before its input is redelivered: \
                 run `mainstem stream edit {stream} --duplicate-window {}s`",
                needed_us.div_ceil(1_000_000)
            );
            return Err(ClientError::invalid("BAD_REQUEST", why));
        }
        Ok(Output {
            client,
            stream: stream.to_owned(),
            source: format!("{}/{}", self.stream, self.name),
            outbox: self.outbox.clone(),
            buffer: self.buffer.clone(),
        })
    }
}

impl Output {
    /// Publishes up to 1,000 results, and then acknowledges `input`. After an error, `input` is redelivered when its ack
    /// wait ends. If the stream is missing, sealed or forbidden, no message can succeed. `input` is then
    /// [released](Delivered::release), and the consumer fails with the same error.
    ///
    /// The ID of each result is replaced with one that is derived from `input` and the result's position. After a
    /// redelivery, pass results with the same subjects and keys in the same order. Those that were stored are skipped.
    pub async fn publish_and_ack(
        &self,
        input: Delivered,
        mut results: Vec<Message>,
    ) -> Result<Vec<PubAck>, ClientError> {
        if !Arc::ptr_eq(&input.outbox, &self.outbox) {
            let why = "the message does not belong to this output's consumer";
            return Err(ClientError::invalid("BAD_REQUEST", why));
        }
        let prefix = self.id_prefix(&input);
        for (number, result) in results.iter_mut().enumerate() {
            result.message_id = Some(format!("{prefix}-{number}"));
        }
        let mut acks = Vec::new();
        if !results.is_empty() {
            let request = message!(v1::PublishRequest {
                namespace: self.client.namespace(),
                stream: self.stream.clone(),
            });
            let publish = self.client.publish_messages(request, results, Idempotency::ById);
            acks = match input.keep_during(publish).await {
                Ok(acks) => acks,
                Err(error) => {
                    if error.is_not_found() || error.is_access_denied() || error.reason == "STREAM_SEALED" {
                        self.buffer.fail(error.clone());
                        input.release();
                    }
                    return Err(error);
                }
            };
        }
        input.ack();
        Ok(acks)
    }

    /// Identifies a message in the same way as the Python client. The append time distinguishes a reused sequence.
    fn id_prefix(&self, input: &Delivered) -> String {
        let (shard, sequence) = input.position();
        let digest = Sha256::digest(format!("{}/{shard}/{sequence}/{}", self.source, input.append_time_us));
        digest[..ID_BYTES].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}
