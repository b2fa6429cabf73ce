//! Handlers that keep their messages for as long as they run.

use std::fmt::Display;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::{Consumer, Delivered};
use crate::error::ClientError;
use crate::message::StoredMessage;
use crate::telemetry::Span;

/// The redelivery delay after a handler's error, if the consumer has no backoff.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Delivered {
    /// Runs `work`, and restarts the message's ack wait until `work` completes.
    pub async fn keep_during<T>(&self, work: impl Future<Output = T>) -> T {
        let Some(deadline) = self.ack_deadline else {
            return work.await;
        };
        let (mut work, mut left) = (std::pin::pin!(work), deadline.saturating_duration_since(Instant::now()));
        loop {
            if let Ok(output) = tokio::time::timeout(left / 3, &mut work).await {
                return output;
            }
            self.in_progress();
            left = self.outbox.ack_wait();
        }
    }
}

impl Consumer {
    /// Calls `handler` for each message, up to `concurrency` at a time, until the consumer fails.
    ///
    /// A running handler keeps its message beyond the ack wait, provided that it does not block its thread. If it
    /// succeeds, the message is acknowledged. Otherwise the message is redelivered after the consumer's backoff, or after
    /// a second without one, and a dead letter has the last error. A keyed consumer runs one handler per key, and an
    /// exclusive consumer one per shard.
    ///
    /// ```no_run
    /// # async fn example(client: mainstem_client::Client) -> Result<(), mainstem_client::ClientError> {
    /// let mut consumer = client.consumer("orders", "billing").open().await?;
    /// consumer.run(8, async |order| std::str::from_utf8(&order.payload).map(|text| println!("{text}"))).await
    /// # }
    /// ```
    pub async fn run<E: Display>(
        &mut self,
        concurrency: usize,
        handler: impl AsyncFn(&Delivered) -> Result<(), E>,
    ) -> Result<(), ClientError> {
        self.buffer.set_one_per_key(true);
        let (handler, mut running) = (&handler, FuturesUnordered::new());
        let end = loop {
            let next = tokio::select! {
                next = self.next(), if running.len() < concurrency.max(1) => next,
                Some(()) = running.next() => continue,
            };
            let Ok(Some(message)) = next else { break next.map(drop) };
            let span = self.process_span(&message);
            running.push(async move {
                let delay = if message.backoff.is_zero() {
                    RETRY_DELAY
                } else {
                    message.backoff
                };
                let outcome = match &span {
                    Some(span) => message.keep_during(span.scope(handler(&message))).await,
                    None => message.keep_during(handler(&message)).await,
                };
                match outcome {
                    Ok(()) => message.ack(),
                    Err(error) => {
                        let reason = error.to_string();
                        if let Some(span) = &span {
                            span.fail(std::any::type_name::<E>(), &reason);
                        }
                        message.nak_with(delay, &reason);
                    }
                }
            });
        };
        while running.next().await.is_some() {}
        end
    }

    /// Starts a `process` span if the client is traced.
    pub(crate) fn process_span(&self, message: &StoredMessage) -> Option<Span> {
        self.is_traced.then(|| Span::process(&self.stream, &self.name, message))
    }
}
