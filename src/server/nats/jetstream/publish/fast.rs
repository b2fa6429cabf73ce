//! Fast batches: ordinary messages with one ack for every N of them.
//!
//! Each batch has a task with one append in flight, so nothing is stored after a failure that ends the batch.
//!
//! A fast batch works only in the region that writes the stream, and ends with its connection. The connection's other
//! publishes can overtake its unacknowledged messages.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::timeout;

use super::convert::Publish;
use super::{
    BATCH_ID_BYTES_MAX, BATCH_IDLE_TIMEOUT, BatchReceipt, OPEN_BATCHES_MAX, PublishReceipt, Target, record_rejection,
    store_error,
};
use crate::base::{RetryClass, reason};
use crate::jetstream::error::{ApiError, ApiResult};
use crate::model::StreamId;
use crate::service::{ServiceError, StreamView};

const SUFFIX: &str = ".$FI";
/// Maximum number of reads that wait for a batch's task. At the limit, the connection stops reading.
const QUEUED_READS_MAX: usize = 16;
const APPEND_MESSAGES_MAX: usize = 1_000;
const APPEND_BYTES: usize = 1 << 20;
const DEFAULT_ACK_INTERVAL: u64 = 10;

pub fn is_fast_batch(reply: &str) -> bool {
    reply.ends_with(SUFFIX)
}

fn overloaded() -> ApiError {
    ApiError::new(429, 10211, "too many fast batches are in progress")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Store,
    StoreAndEnd,
    End,
    Ping,
}

/// A reply subject of the form `INBOX.ID.ACK_INTERVAL.GAP_MODE.SEQUENCE.ACTION.$FI`.
struct Address<'a> {
    id: &'a str,
    ack_interval: u64,
    allows_gaps: bool,
    sequence: u64,
    action: Action,
}

impl<'a> Address<'a> {
    fn parse(reply: &'a str) -> Option<Self> {
        let mut tokens = reply.rsplit('.').skip(1);
        let (action, sequence) = (tokens.next()?, tokens.next()?.parse::<i64>().ok()?);
        let action = match (action, sequence) {
            ("0", 1) | ("1", 2..) => Action::Store,
            ("2", 1..) => Action::StoreAndEnd,
            ("3", 2..) => Action::End,
            ("4", 1..) => Action::Ping,
            _ => return None,
        };
        let allows_gaps = tokens.next().filter(|mode| matches!(*mode, "ok" | "fail"))? == "ok";
        let ack_interval = match tokens.next()?.parse::<u64>().ok()? {
            0 => DEFAULT_ACK_INTERVAL,
            interval => interval.min(u16::MAX.into()),
        };
        Some(Self {
            id: tokens.next()?,
            ack_interval,
            allows_gaps,
            sequence: sequence.unsigned_abs(),
            action,
        })
    }
}

struct Step {
    sequence: u64,
    action: Action,
    publish: ApiResult<(Publish, OwnedSemaphorePermit)>,
    receipt: PublishReceipt,
    stream: Arc<StreamView>,
}

impl Step {
    fn send(&self, response: Value) {
        self.receipt.respond(&response.to_string());
    }
}

/// The steps of the current read, and the queue of their task.
struct Queue {
    steps: Vec<Step>,
    task: mpsc::Sender<Vec<Step>>,
}

#[derive(Default)]
pub(super) struct FastBatches(BTreeMap<(StreamId, String), Queue>);

impl FastBatches {
    pub fn add(&mut self, target: &Target, reply: &str, publish: ApiResult<Publish>, receipt: PublishReceipt) {
        let (nats, stream) = (&receipt.caller.nats, target.stream.clone());
        let reject = |code, why: &str| receipt.reject(&stream, &ApiError::new(400, code, why));
        if !target.config.allow_batched {
            return reject(10205, "a fast batch requires a stream with allow_batched");
        }
        let Some(address) = Address::parse(reply) else {
            return reject(10206, "the reply subject of the fast batch is invalid");
        };
        if address.id.len() > BATCH_ID_BYTES_MAX {
            return reject(10207, "the ID of the fast batch is too long");
        }
        let key = (stream.id, address.id.to_owned());
        if address.sequence == 1 {
            self.0.retain(|_, queue| !queue.task.is_closed());
        }
        if address.sequence == 1 && address.action != Action::Ping && !self.0.contains_key(&key) {
            if self.0.len() >= OPEN_BATCHES_MAX {
                return receipt.reject(&stream, &overloaded());
            }
            let (task, reads) = mpsc::channel(QUEUED_READS_MAX);
            let batch = Batch {
                id: key.1.clone(),
                ack_interval: address.ack_interval,
                allows_gaps: address.allows_gaps,
                ..Batch::default()
            };
            nats.tasks.spawn_cancellable("fast batch", batch.run(reads));
            self.0.insert(
                key.clone(),
                Queue {
                    steps: Vec::new(),
                    task,
                },
            );
        }
        let Some(queue) = self.0.get_mut(&key).filter(|queue| !queue.task.is_closed()) else {
            return reject(10208, "the fast batch is unknown, or has ended");
        };
        let publish = publish.and_then(|publish| {
            let memory = nats.appender.reserve(&publish.message).ok_or_else(overloaded)?;
            Ok((publish, memory))
        });
        queue.steps.push(Step {
            sequence: address.sequence,
            action: address.action,
            publish,
            receipt,
            stream,
        });
    }

    pub async fn flush(&mut self) {
        for queue in self.0.values_mut() {
            if !queue.steps.is_empty() {
                // If the batch has just ended, its final ack or the response to the next ping informs the client.
                let _ = queue.task.send(std::mem::take(&mut queue.steps)).await;
            }
        }
    }
}

#[derive(Default)]
struct Batch {
    id: String,
    ack_interval: u64,
    allows_gaps: bool,
    /// The last batch sequence that has been processed, and the last one in an ack.
    processed: u64,
    acknowledged: Option<u64>,
    stream_sequence: u64,
}

impl Batch {
    async fn run(mut self, mut queue: mpsc::Receiver<Vec<Step>>) {
        let mut reads = Vec::new();
        while let Ok(1..) = timeout(BATCH_IDLE_TIMEOUT, queue.recv_many(&mut reads, QUEUED_READS_MAX)).await {
            let mut steps: VecDeque<Step> = reads.drain(..).flatten().collect();
            let mut limit = APPEND_MESSAGES_MAX;
            while !steps.is_empty() {
                let count = run_length(&steps, limit);
                let run = &steps.make_contiguous()[..count];
                match self.process(run).await {
                    ControlFlow::Continue(true) => {
                        steps.drain(..count);
                        limit = (2 * limit).min(APPEND_MESSAGES_MAX);
                    }
                    ControlFlow::Continue(false) => limit = count / 2,
                    ControlFlow::Break(()) => return,
                }
            }
        }
    }

    /// Continues with `false` if the run was rejected and must be split to find the cause.
    async fn process(&mut self, run: &[Step]) -> ControlFlow<(), bool> {
        let (first, last) = (&run[0], &run[run.len() - 1]);
        // A ping repeats the sequence of the previous message.
        let is_ping = first.action == Action::Ping;
        let next = first.sequence + u64::from(is_ping);
        if next > self.processed + 1 {
            first.send(json!({ "type": "gap", "last_seq": self.processed + 1, "seq": next }));
            if !self.allows_gaps {
                return self.end(first);
            }
            self.processed = next - 1;
        }
        if is_ping {
            self.acknowledged = None;
        } else if first.action == Action::End || next <= self.processed {
            return self.end(first);
        } else {
            if next == 1 && first.action == Action::Store {
                self.acknowledge(first);
            }
            let outcome = match &first.publish {
                Ok((publish, _)) => match append(publish.clone(), run).await {
                    Err(error) if run.len() > 1 && may_concern_one_message(&error) => {
                        return ControlFlow::Continue(false);
                    }
                    outcome => outcome.map_err(|error| store_error(&first.stream, &error)),
                },
                Err(error) => Err(error.clone()),
            };
            match outcome {
                Ok(sequence) => self.stream_sequence = self.stream_sequence.max(sequence),
                Err(error) => self.fail(run, &error)?,
            }
            self.processed = last.sequence;
            if last.action == Action::StoreAndEnd {
                return self.end(last);
            }
        }
        self.acknowledge(last);
        ControlFlow::Continue(true)
    }

    fn fail(&self, run: &[Step], error: &ApiError) -> ControlFlow<()> {
        for step in run {
            if step.sequence == 1 && !self.allows_gaps {
                step.receipt.reject(&step.stream, error);
                return ControlFlow::Break(());
            }
            record_rejection(
                &step.stream.spec.namespace,
                &step.stream.spec.name,
                &step.receipt.reply,
                error,
            );
            step.send(json!({ "type": "err", "seq": step.sequence, "error": error }));
            if !self.allows_gaps || step.action == Action::StoreAndEnd {
                return self.end(step);
            }
        }
        ControlFlow::Continue(())
    }

    fn acknowledge(&mut self, step: &Step) {
        let sequence = self.processed - self.processed % self.ack_interval;
        if self.acknowledged.replace(sequence) != Some(sequence) {
            step.send(json!({ "type": "ack", "seq": sequence, "msgs": self.ack_interval }));
        }
    }

    fn end<T>(&self, step: &Step) -> ControlFlow<(), T> {
        let stream = &step.stream.spec.name;
        step.send(json!({ "stream": stream, "seq": self.stream_sequence, "batch": self.id, "count": self.processed }));
        ControlFlow::Break(())
    }
}

fn may_concern_one_message(error: &ServiceError) -> bool {
    error.retry == RetryClass::CannotWork || [reason::STREAM_FULL, reason::SUBJECT_FULL].contains(&error.reason)
}

/// Returns the number of leading steps that can share an append, which is at least 1.
fn run_length(steps: &VecDeque<Step>, limit: usize) -> usize {
    let mut bytes = 0;
    let shared = steps
        .iter()
        .zip(steps[0].sequence..)
        .take(limit)
        .take_while(|(step, sequence)| {
            let Ok((publish, memory)) = &step.publish else {
                return false;
            };
            bytes += memory.num_permits();
            step.action == Action::Store
                && step.sequence == *sequence
                && publish.conditions.is_none()
                && bytes <= APPEND_BYTES
        });
    shared.count().max(1)
}

/// Stores the messages of a run, and returns the last sequence.
async fn append(first: Publish, run: &[Step]) -> Result<u64, ServiceError> {
    let (caller, (sender, outcome)) = (&run[0].receipt.caller, oneshot::channel());
    let receipt = PublishReceipt {
        caller: caller.clone(),
        reply: Box::default(),
        id: 0,
        batch: Some(Box::new(BatchReceipt::Fast(sender))),
    };
    let following = run[1..]
        .iter()
        .flat_map(|step| &step.publish)
        .map(|(publish, _)| publish.message.clone())
        .collect();
    let appends = vec![first.into_append(receipt).followed_by(following, false)];
    caller
        .nats
        .appender
        .append(&caller.client.access.context, &run[0].stream, appends)
        .await;
    outcome
        .await
        .map_err(|_| ServiceError::new(reason::OUTCOME_UNKNOWN, "the node is stopping"))?
}
