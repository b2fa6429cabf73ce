//! Appends the node's own messages to streams.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::base::reason;
use crate::model::StreamId;
use crate::service::events::record_dropped;
use crate::service::{Append, Appender, Receipt, RequestContext, ServiceError, StreamView};
use crate::wire::v1;

const QUEUED_BYTES_MAX: usize = 64 << 20;
/// Approximate memory of a queued message besides its content.
const MESSAGE_OVERHEAD: usize = 512;
const ROUND_MESSAGES_MAX: usize = 1_024;

pub(super) type EventAppender = Arc<Appender<EventReceipt>>;

pub(super) enum EventReceipt {
    /// The message is dropped if it cannot be stored.
    BestEffort { _memory: OwnedSemaphorePermit },
    /// The sender receives an error if it must repeat the message.
    Retried(oneshot::Sender<Result<(), ServiceError>>),
}

/// Returns `true` if repeating a message would only block the messages after it.
fn is_final(error: &ServiceError) -> bool {
    [reason::STREAM_SEALED, reason::MESSAGE_TOO_LARGE, reason::BAD_MESSAGE].contains(&error.reason)
}

impl Receipt for EventReceipt {
    fn complete(self, stream: &StreamView, outcome: Result<&v1::MessageAck, &ServiceError>) {
        let result = match outcome {
            Err(error) if matches!(self, Self::Retried(_)) && !is_final(error) => Err(error.clone()),
            Err(error) => {
                record_dropped(stream, 1, &error.message);
                Ok(())
            }
            Ok(_) => Ok(()),
        };
        if let Self::Retried(sender) = self {
            let _ = sender.send(result);
        }
    }

    fn redirect(self, stream: &StreamView, _: &v1::Message, error: &ServiceError) {
        self.complete(stream, Err(error));
    }
}

pub(super) type Outgoing = (Arc<StreamView>, v1::Message, EventReceipt);

/// Queues messages for their streams, in order.
pub(super) async fn append(appender: &EventAppender, messages: Vec<Outgoing>) {
    let mut by_stream = BTreeMap::<StreamId, (Arc<StreamView>, Vec<_>)>::new();
    for (stream, message, receipt) in messages {
        let (_, appends) = by_stream.entry(stream.id).or_insert((stream, Vec::new()));
        appends.push(Append::new(message, receipt));
    }
    for (stream, appends) in by_stream.into_values() {
        appender.append(&RequestContext::system(), &stream, appends).await;
    }
}

/// A queue that never waits, so that an unavailable stream does not delay core subscribers.
pub(super) struct BestEffort {
    queue: mpsc::Sender<Outgoing>,
    memory: Arc<Semaphore>,
}

impl BestEffort {
    /// Also returns the task that stores the messages.
    pub fn new(appender: EventAppender) -> (Self, impl Future<Output = ()>) {
        let (queue, mut queued) = mpsc::channel(QUEUED_BYTES_MAX / MESSAGE_OVERHEAD);
        let storing = async move {
            let mut messages = Vec::new();
            while queued.recv_many(&mut messages, ROUND_MESSAGES_MAX).await > 0 {
                append(&appender, std::mem::take(&mut messages)).await;
            }
        };
        let memory = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));
        (Self { queue, memory }, storing)
    }

    pub fn push(&self, stream: Arc<StreamView>, message: v1::Message) {
        let headers: usize = message
            .headers
            .iter()
            .map(|header| header.name.len() + header.value.len())
            .sum();
        let bytes = MESSAGE_OVERHEAD + message.subject.len() + headers + message.payload.len();
        match self.memory.clone().try_acquire_many_owned(bytes as u32) {
            // The memory limit is reached before the channel is full.
            Ok(memory) => drop(
                self.queue
                    .try_send((stream, message, EventReceipt::BestEffort { _memory: memory })),
            ),
            Err(_) => record_dropped(&stream, 1, "too many messages are waiting to be stored"),
        }
    }
}
