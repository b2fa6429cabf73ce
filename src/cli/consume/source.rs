//! Fetches and acknowledges the messages of `mainstem consume`, through either unary calls or a streaming session.

use std::time::Duration;

use crate::client::model::micros;
use crate::client::proto::{Ack, AckKind, Delivery};
use crate::client::{Client, Consumer, Delivered, StoredMessage};
use crate::failure::Failure;

/// The outcome of processing a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// The message was not processed. It is released for redelivery, and this delivery does not count towards the
    /// consumer's delivery limit.
    Unused,
    Failed,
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
    page: std::vec::IntoIter<Delivery>,
    acks: Vec<Ack>,
    /// Acks that release unprocessed messages for redelivery. They are sent only on close; otherwise the next call
    /// would fetch the same messages again.
    unused: Vec<Ack>,
}

enum Handle {
    Call,
    Session(Box<Delivered>),
}

pub(super) struct Received {
    pub message: StoredMessage,
    pub attempt: u32,
    handle: Handle,
}

fn ack(message: &StoredMessage, attempt: u32, kind: AckKind, delay: Duration) -> Ack {
    Ack {
        shard: message.shard,
        sequence: message.sequence,
        count: 1,
        attempt,
        kind: kind.into(),
        delay_us: micros(delay),
        ..Ack::default()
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
                    let page = calls.fetch(max).await?;
                    calls.acks.clear();
                    calls.page = page.into_iter();
                }
                Ok(calls.page.next().map(|delivery| Received {
                    message: delivery.message.unwrap_or_default().into(),
                    attempt: delivery.attempt,
                    handle: Handle::Call,
                }))
            }
        }
    }

    /// Extends the ack deadline of a message that is still being processed.
    pub(super) async fn extend(&self, taken: &Received) {
        match (self, &taken.handle) {
            (_, Handle::Session(delivered)) => delivered.in_progress(),
            (Source::Calls(calls), Handle::Call) => {
                let ack = ack(&taken.message, taken.attempt, AckKind::InProgress, Duration::ZERO);
                // Ignore a failure: the next extension may succeed.
                let _ = calls.call(vec![ack], 0).await;
            }
            (Source::Session(_), Handle::Call) => {}
        }
    }

    /// Records the outcome of a message. A failed message is redelivered after `retry_after`.
    pub(super) fn settle(&mut self, taken: Received, fate: Outcome, retry_after: Duration) {
        match (self, taken.handle) {
            (_, Handle::Session(delivered)) => match fate {
                Outcome::Done => delivered.ack(),
                Outcome::Failed => delivered.nak(retry_after),
                // The message is redelivered after the session ends.
                Outcome::Unused => {}
            },
            (Source::Calls(calls), Handle::Call) => {
                let (list, kind) = match fate {
                    Outcome::Done => (&mut calls.acks, AckKind::Done),
                    Outcome::Failed => (&mut calls.acks, AckKind::Return),
                    Outcome::Unused => (&mut calls.unused, AckKind::Unused),
                };
                list.push(ack(&taken.message, taken.attempt, kind, retry_after));
            }
            (Source::Session(_), Handle::Call) => {}
        }
    }

    /// Releases the unprocessed messages for redelivery, and waits until all acks are durable.
    pub(super) async fn close(self) -> Result<(), Failure> {
        match self {
            Source::Session(consumer) => Ok(consumer.close().await?),
            Source::Calls(mut calls) => {
                let mut acks = std::mem::take(&mut calls.acks);
                acks.append(&mut calls.unused);
                let rest = std::mem::take(&mut calls.page).map(|delivery| {
                    let message = delivery.message.unwrap_or_default().into();
                    ack(&message, delivery.attempt, AckKind::Unused, Duration::ZERO)
                });
                acks.extend(rest);
                if acks.is_empty() {
                    Ok(())
                } else {
                    calls.call(acks, 0).await.map(drop)
                }
            }
        }
    }
}

impl Calls<'_> {
    /// Sends the pending acks and fetches a page. The first call follows a redirect from a mirror to the stream's writer.
    async fn fetch(&mut self, max: u32) -> Result<Vec<Delivery>, Failure> {
        let acks = self.acks.clone();
        let page = self.client.consume(self.stream, self.name, acks, max, Duration::ZERO);
        let page = page.await;
        if !std::mem::replace(&mut self.has_fetched, true)
            && let Err(error) = &page
            && error.reason == "STREAM_IS_MIRROR"
            && let Some(writer) = error.cluster()
        {
            self.client = self.client.of_cluster(writer)?;
            return self.call(Vec::new(), max).await;
        }
        Ok(page?)
    }

    async fn call(&self, acks: Vec<Ack>, max: u32) -> Result<Vec<Delivery>, Failure> {
        let wait = Duration::ZERO;
        Ok(self.client.consume(self.stream, self.name, acks, max, wait).await?)
    }
}
