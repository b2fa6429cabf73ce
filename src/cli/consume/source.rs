//! Where the messages of `mainstem consume` come from, and where its acks go.

use std::time::Duration;

use crate::cli::failure::Failure;
use crate::client::proto::{Ack, AckKind, Delivery};
use crate::client::{Client, Consumer, Delivered, StoredMessage};

/// What becomes of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Done,
    /// Was only looked at.
    Unused,
    Failed,
}

pub(super) enum Source<'a> {
    Calls(Calls<'a>),
    Session(Box<Consumer>),
}

/// One call after the other, until one brings nothing.
pub(super) struct Calls<'a> {
    client: &'a Client,
    stream: &'a str,
    name: &'a str,
    /// Messages that one call brings.
    page_max: u32,
    page: std::vec::IntoIter<Delivery>,
    acks: Vec<Ack>,
    /// Messages that were only looked at. They are returned in the end, or they would come again and again.
    unused: Vec<Ack>,
}

enum Handle {
    Call,
    Session(Box<Delivered>),
}

pub(super) struct Taken {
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
        delay_us: u64::try_from(delay.as_micros()).unwrap_or(u64::MAX),
        ..Ack::default()
    }
}

impl<'a> Source<'a> {
    pub(super) fn calls(client: &'a Client, (stream, name): (&'a str, &'a str), page_max: u32) -> Self {
        Source::Calls(Calls {
            client,
            stream,
            name,
            page_max,
            page: Vec::new().into_iter(),
            acks: Vec::new(),
            unused: Vec::new(),
        })
    }

    /// The next message. At most `left` are wanted.
    pub(super) async fn next(&mut self, left: u64) -> Result<Option<Taken>, Failure> {
        match self {
            Source::Session(consumer) => Ok(consumer.next().await?.map(|delivered| Taken {
                message: StoredMessage::clone(&delivered),
                attempt: delivered.attempt(),
                handle: Handle::Session(Box::new(delivered)),
            })),
            Source::Calls(calls) => {
                if calls.page.len() == 0 {
                    let max = u32::try_from(left).unwrap_or(u32::MAX).min(calls.page_max);
                    let page = calls.call(calls.acks.clone(), max).await?;
                    calls.acks.clear();
                    calls.page = page.into_iter();
                }
                Ok(calls.page.next().map(|delivery| Taken {
                    message: delivery.message.unwrap_or_default().into(),
                    attempt: delivery.attempt,
                    handle: Handle::Call,
                }))
            }
        }
    }

    /// The message is still worked on.
    pub(super) async fn extend(&self, taken: &Taken) {
        match (self, &taken.handle) {
            (_, Handle::Session(delivered)) => delivered.in_progress(),
            (Source::Calls(calls), Handle::Call) => {
                let ack = ack(&taken.message, taken.attempt, AckKind::InProgress, Duration::ZERO);
                // If this fails, the next one may not.
                let _ = calls.call(vec![ack], 0).await;
            }
            (Source::Session(_), Handle::Call) => {}
        }
    }

    /// Says what has become of a message. One that failed comes again after `retry_after`.
    pub(super) fn settle(&mut self, taken: Taken, fate: Fate, retry_after: Duration) {
        match (self, taken.handle) {
            (_, Handle::Session(delivered)) => match fate {
                Fate::Done => delivered.ack(),
                Fate::Failed => delivered.nak(retry_after),
                // It comes again when the session ends.
                Fate::Unused => {}
            },
            (Source::Calls(calls), Handle::Call) => {
                let (list, kind) = match fate {
                    Fate::Done => (&mut calls.acks, AckKind::Done),
                    Fate::Failed => (&mut calls.acks, AckKind::Return),
                    Fate::Unused => (&mut calls.unused, AckKind::Unused),
                };
                list.push(ack(&taken.message, taken.attempt, kind, retry_after));
            }
            (Source::Session(_), Handle::Call) => {}
        }
    }

    /// Returns what was not worked on, and waits until all acks are durable.
    pub(super) async fn end(self) -> Result<(), Failure> {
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
                match acks.is_empty() {
                    true => Ok(()),
                    false => calls.call(acks, 0).await.map(drop),
                }
            }
        }
    }
}

impl Calls<'_> {
    async fn call(&self, acks: Vec<Ack>, max: u32) -> Result<Vec<Delivery>, Failure> {
        let wait = Duration::ZERO;
        Ok(self.client.consume(self.stream, self.name, acks, max, wait).await?)
    }
}
