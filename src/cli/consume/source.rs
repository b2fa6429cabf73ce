//! Fetches and acknowledges the messages of `mainstem consume`, through either unary calls or a streaming session.

use std::time::Duration;

use tokio::time::Instant;

use crate::client::proto::{AckKind, TokenAck};
use crate::client::{Client, Consumer, Delivered, Pulled, StoredMessage};
use crate::failure::{Exit, Failure};

/// The outcome of processing a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// The message was not processed. It is released for redelivery, and this delivery does not count towards the
    /// consumer's delivery limit.
    Unused,
    /// The worker is exiting without having processed the message. Unlike `Unused`, a session releases it immediately.
    Aborted,
    Failed(std::process::ExitStatus),
}

pub(super) enum Source<'a> {
    Calls(Calls<'a>),
    Session(Box<Consumer>),
}

/// Fetches pages with unary calls until a call returns no messages.
pub(super) struct Calls<'a> {
    client: Client,
    /// Whether a call has succeeded. Later calls stay in that cluster, because their acks refer to its messages.
    has_fetched: bool,
    stream: &'a str,
    name: &'a str,
    /// Maximum number of messages per call.
    page_max: u32,
    page: std::vec::IntoIter<Pulled>,
    /// When the ack wait of the page last started.
    extended_at: Instant,
    acks: Vec<TokenAck>,
    /// Acks that release unprocessed messages for redelivery. They are sent only on close; otherwise the next call
    /// would fetch the same messages again.
    unused: Vec<TokenAck>,
}

enum Handle {
    /// The ack token.
    Call(String),
    Session(Box<Delivered>),
}

pub(super) struct Received {
    pub message: StoredMessage,
    pub attempt: u32,
    handle: Handle,
}

impl Received {
    /// See [`Delivered::resets`]. Always 0 for unary calls, whose stale acks fail instead.
    pub(super) fn resets(&self) -> u64 {
        match &self.handle {
            Handle::Call(_) => 0,
            Handle::Session(delivered) => delivered.resets(),
        }
    }
}

impl<'a> Source<'a> {
    pub(super) fn calls(client: &'a Client, (stream, name): (&'a str, &'a str), page_max: u32) -> Self {
        Source::Calls(Calls {
            client: client.clone(),
            has_fetched: false,
            stream,
            name,
            page_max,
            page: Vec::new().into_iter(),
            extended_at: Instant::now(),
            acks: Vec::new(),
            unused: Vec::new(),
        })
    }

    /// Returns the next message. Fetches at most `left` messages ahead.
    pub(super) async fn next(&mut self, left: u64) -> Result<Option<Received>, Failure> {
        match self {
            Source::Session(consumer) => Ok(consumer.next().await?.map(|delivered| Received {
                message: StoredMessage::clone(&delivered),
                attempt: delivered.attempt(),
                handle: Handle::Session(Box::new(delivered)),
            })),
            Source::Calls(calls) => {
                if calls.page.len() == 0 {
                    let max = u32::try_from(left).unwrap_or(u32::MAX).min(calls.page_max);
                    calls.send_acks().await?;
                    calls.page = calls.fetch(max).await?.into_iter();
                    calls.extended_at = Instant::now();
                }
                Ok(calls.page.next().map(|delivery| Received {
                    message: delivery.message,
                    attempt: delivery.attempt,
                    handle: Handle::Call(delivery.ack_token),
                }))
            }
        }
    }

    /// Prevents the redelivery of `taken` and the rest of its page while `work` runs. Their ack wait is restarted
    /// every `interval`.
    pub(super) async fn keep_during<T>(
        &mut self,
        taken: &Received,
        interval: Duration,
        work: impl Future<Output = T>,
    ) -> T {
        match (self, &taken.handle) {
            (_, Handle::Session(delivered)) => delivered.keep_during(work).await,
            (Source::Calls(calls), Handle::Call(token)) => {
                let mut work = std::pin::pin!(work);
                loop {
                    let left = interval.saturating_sub(calls.extended_at.elapsed());
                    if let Ok(output) = tokio::time::timeout(left, &mut work).await {
                        return output;
                    }
                    calls.extend(token).await;
                }
            }
            (Source::Session(_), Handle::Call(_)) => work.await,
        }
    }

    /// Records the outcome of a message. A failed message is redelivered after `retry_after`.
    pub(super) fn settle(&mut self, taken: Received, fate: Outcome, retry_after: Duration) {
        let reason = match fate {
            Outcome::Failed(status) => format!("the command failed with {status}"),
            Outcome::Done | Outcome::Unused | Outcome::Aborted => String::new(),
        };
        match (self, taken.handle) {
            (_, Handle::Session(delivered)) => match fate {
                Outcome::Done => delivered.ack(),
                Outcome::Failed(_) => delivered.nak_with(retry_after, &reason),
                // The message is redelivered after the session ends.
                Outcome::Unused => {}
                Outcome::Aborted => delivered.release(),
            },
            (Source::Calls(calls), Handle::Call(token)) => {
                let (list, kind) = match fate {
                    Outcome::Done => (&mut calls.acks, AckKind::Done),
                    Outcome::Failed(_) => (&mut calls.acks, AckKind::Return),
                    Outcome::Unused | Outcome::Aborted => (&mut calls.unused, AckKind::Unused),
                };
                list.push(TokenAck {
                    reason,
                    ..TokenAck::new(token, kind).with_delay(retry_after)
                });
            }
            (Source::Session(_), Handle::Call(_)) => {}
        }
    }

    /// Releases the unprocessed messages for redelivery, and waits until all acks are durable.
    pub(super) async fn close(self) -> Result<(), Failure> {
        match self {
            Source::Session(consumer) => Ok(consumer.close().await?),
            Source::Calls(mut calls) => {
                calls.acks.append(&mut calls.unused);
                let rest = std::mem::take(&mut calls.page);
                calls
                    .acks
                    .extend(rest.map(|pulled| TokenAck::new(pulled.ack_token, AckKind::Unused)));
                calls.send_acks().await
            }
        }
    }
}

impl Calls<'_> {
    /// Fetches a page. The first call follows a redirect from a mirror to the stream's writer.
    async fn fetch(&mut self, max: u32) -> Result<Vec<Pulled>, Failure> {
        let mut page = self.client.pull(self.stream, self.name, max, Duration::ZERO).await;
        if !std::mem::replace(&mut self.has_fetched, true)
            && let Err(error) = &page
            && error.reason == "STREAM_IS_MIRROR"
            && let Some(writer) = error.cluster()
        {
            self.client = self.client.of_cluster(writer)?;
            page = self.client.pull(self.stream, self.name, max, Duration::ZERO).await;
        }
        Ok(page?)
    }

    /// Restarts the ack wait of the current message and of the rest of its page, and sends the acks of the earlier ones.
    async fn extend(&mut self, current: &str) {
        self.extended_at = Instant::now();
        let rest = self.page.as_slice().iter().map(|pulled| pulled.ack_token.as_str());
        let progress = rest
            .chain([current])
            .map(|token| TokenAck::new(token, AckKind::InProgress));
        let acks = Vec::from_iter(self.acks.iter().cloned().chain(progress));
        // Ignore a failure: the next extension may succeed, and `send_acks` repeats the acks.
        let _ = self.client.settle(&acks).await;
    }

    /// Sends the pending acks, and fails if that of a processed message is stale. Cancel safe.
    async fn send_acks(&mut self) -> Result<(), Failure> {
        let mut stale = self.client.settle(&self.acks).await?;
        let acks = std::mem::take(&mut self.acks);
        stale.retain(|index| acks.get(*index).is_some_and(|ack| ack.kind() != AckKind::Unused));
        if stale.is_empty() {
            return Ok(());
        }
        let what = format!(
            "{} of the acks had no effect, because consumer {} or stream {} was reset or replaced after the delivery",
            stale.len(),
            self.name,
            self.stream
        );
        Err(Failure::new(Exit::Failed, what).hint("run the command again to continue with the current messages"))
    }
}
