//! Stages the messages of a connection's atomic batches. A commit turns them into one native atomic publish.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use super::convert::{LAST_ID, Publish};
use super::{BATCH_ID_BYTES_MAX, BATCH_IDLE_TIMEOUT, BatchReceipt, OPEN_BATCHES_MAX, PublishReceipt, Target};
use crate::Nats;
use crate::headers::{set, value};
use crate::jetstream::error::{ApiError, ApiResult};
use crate::model::StreamId;
use crate::model::limits::BATCH_BYTES_MAX;
use crate::service::Append;
use crate::wire::v1;

pub(super) const ID: &str = "Nats-Batch-Id";
const SEQUENCE: &str = "Nats-Batch-Sequence";
const COMMIT: &str = "Nats-Batch-Commit";

const MESSAGES_MAX: u64 = 1_000;
/// Maximum size of the staged messages of a connection. The appender limits those of the node.
const CONNECTION_BYTES_MAX: usize = 32 << 20;
/// Maximum time from the first message of a batch to its commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn duplicate() -> ApiError {
    ApiError::new(400, 10201, "a message ID in the atomic batch is a duplicate")
}

fn incomplete() -> ApiError {
    ApiError::new(
        400,
        10176,
        "the atomic batch is incomplete or has timed out; nothing was stored",
    )
}

fn too_large() -> ApiError {
    let why = format!("an atomic batch can have at most {MESSAGES_MAX} messages and {BATCH_BYTES_MAX} bytes");
    ApiError::new(400, 10199, why)
}

fn overloaded() -> ApiError {
    ApiError::new(429, 10210, "too many atomic batches are in progress")
}

#[derive(Default)]
struct Content {
    messages: Vec<v1::Message>,
    expect: v1::Expectation,
    bytes: usize,
    memory: Vec<OwnedSemaphorePermit>,
}

impl Content {
    /// `capacity` is the size that the connection's other batches leave for this one.
    fn with(mut self, nats: &Nats, publish: Publish, size: usize, capacity: usize) -> ApiResult<Self> {
        if let Some(conditions) = publish.conditions {
            if conditions.last_id.is_some() {
                return Err(ApiError::new(
                    400,
                    10177,
                    format!("{LAST_ID} is not supported in an atomic batch"),
                ));
            }
            // The shard checks all conditions before it stores the first message.
            let expect = conditions.expect;
            let changes_result = |earlier: &v1::Message| {
                expect.last_sequence.is_some()
                    || expect
                        .subject
                        .as_ref()
                        .is_some_and(|one| one.subject == earlier.subject)
            };
            if self.messages.iter().any(changes_result) {
                return Err(ApiError::new(
                    400,
                    10164,
                    "wrong last sequence: an earlier message of the batch changes it",
                ));
            }
            self.expect.last_sequence = self.expect.last_sequence.or(expect.last_sequence);
            self.expect.subjects.extend(expect.subject);
        }
        self.bytes += size + publish.message.subject.len();
        if self.bytes > BATCH_BYTES_MAX {
            return Err(too_large());
        }
        if self.bytes > capacity {
            return Err(overloaded());
        }
        self.memory
            .push(nats.appender.reserve(&publish.message).ok_or_else(overloaded)?);
        self.messages.push(publish.message);
        Ok(self)
    }
}

struct Batch {
    /// An error is kept for the commit, because the other messages usually request no response.
    content: ApiResult<Content>,
    sequence: u64,
    started: Instant,
    extended: Instant,
}

#[derive(Default)]
struct Staged {
    batches: BTreeMap<(StreamId, String), Batch>,
    has_expiry_task: bool,
}

async fn expire(staged: Weak<Mutex<Staged>>) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        let Some(staged) = staged.upgrade() else { return };
        let mut staged = staged.lock();
        staged.batches.retain(|_, batch| {
            batch.extended.elapsed() < BATCH_IDLE_TIMEOUT && batch.started.elapsed() < COMMIT_TIMEOUT
        });
        if staged.batches.is_empty() {
            *staged = Staged::default();
            return;
        }
    }
}

#[derive(Default)]
pub(super) struct AtomicBatches(Option<Arc<Mutex<Staged>>>);

impl AtomicBatches {
    pub fn add(&mut self, target: &mut Target, message: v1::Message, size: usize, mut receipt: PublishReceipt) {
        let id = value(&message, ID).unwrap_or_default().to_owned();
        match self.stage(&receipt.caller.nats, target, &id, message, size) {
            Ok(Some(Content {
                mut messages, expect, ..
            })) => {
                receipt.batch = Some(Box::new(BatchReceipt::Atomic {
                    id,
                    count: messages.len(),
                }));
                let append = Append::new(messages.remove(0), receipt);
                target
                    .appends
                    .push(append.followed_by(messages, true).expecting(expect, None));
            }
            Ok(None) => receipt.respond(""),
            Err(error) => receipt.reject(&target.stream, &error),
        }
    }

    /// Returns the batch, which is not empty, if the message commits it. An error abandons the batch.
    fn stage(
        &mut self,
        nats: &Nats,
        target: &Target,
        id: &str,
        message: v1::Message,
        size: usize,
    ) -> ApiResult<Option<Content>> {
        let (shared, key) = (&*self.0.get_or_insert_default(), (target.stream.id, id.to_owned()));
        let mut staged = shared.lock();
        let open = staged.batches.remove(&key);
        if !target.config.allow_atomic {
            return Err(ApiError::new(
                400,
                10174,
                format!("{ID} requires a stream with allow_atomic"),
            ));
        }
        if id.is_empty() || id.len() > BATCH_ID_BYTES_MAX {
            return Err(ApiError::new(
                400,
                10179,
                format!("{ID} must have 1 to {BATCH_ID_BYTES_MAX} bytes"),
            ));
        }
        let Some(Ok(sequence)) = value(&message, SEQUENCE).map(str::parse::<u64>) else {
            return Err(ApiError::new(
                400,
                10175,
                format!("the header {SEQUENCE} is missing or invalid"),
            ));
        };
        let (commits, is_stored) = match value(&message, COMMIT) {
            None => (false, true),
            Some("1") => (true, true),
            Some("eob") => (true, false),
            Some(_) => return Err(ApiError::new(400, 10200, format!("{COMMIT} must be `1` or `eob`"))),
        };
        if sequence > MESSAGES_MAX + u64::from(!is_stored) {
            return Err(too_large());
        }
        let now = Instant::now();
        let (mut content, started) = match open {
            Some(batch) if sequence == batch.sequence + 1 => (batch.content, batch.started),
            None if sequence == 1 && staged.batches.len() >= OPEN_BATCHES_MAX => return Err(overloaded()),
            None if sequence == 1 => (Ok(Content::default()), now),
            Some(_) | None => return Err(incomplete()),
        };
        if is_stored {
            let others = staged.batches.values().flat_map(|batch| &batch.content);
            let capacity = CONNECTION_BYTES_MAX.saturating_sub(others.map(|other| other.bytes).sum());
            content = content.and_then(|content| content.with(nats, target.convert(message, size)?, size, capacity));
        }
        if commits {
            let mut content = content?;
            set(
                content.messages.last_mut().ok_or_else(incomplete)?,
                COMMIT,
                "1".to_owned(),
            );
            return Ok(Some(content));
        }
        staged.batches.insert(
            key,
            Batch {
                content,
                sequence,
                started,
                extended: now,
            },
        );
        if !std::mem::replace(&mut staged.has_expiry_task, true) {
            nats.tasks
                .spawn_cancellable("atomic batch expiry", expire(Arc::downgrade(shared)));
        }
        Ok(None)
    }
}
