//! Reads and writes the audit stream through the broker. The publish handler rejects every write to that stream.

use std::time::Instant;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::event::{CHANGE_SUBJECTS, Event};
use crate::broker::error::{PublishError, ReadError, StreamError};
use crate::broker::publish::ingest::{Item, ReplyTo, work};
use crate::broker::read::get::MessageSelector;
use crate::broker::{Broker, Consistency};
use crate::control::AdminError;
use crate::control::view::StreamView;
use crate::machine::ItemOutcome;
use crate::model::TimeUs;
use crate::model::access::{AUDIT_STREAM, SYSTEM_NAMESPACE};
use crate::model::batch::{BatchBuilder, BuildError, Codec, RecordFields};
use crate::wire::{internal as pb, v1};

/// The reason why events were not written, or may not have been written.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Catalog(#[from] AdminError),
    #[error("cannot encode an event: {0}")]
    Json(#[from] serde_json::Error),
    #[error("cannot encode an event: {0}")]
    Batch(#[from] BuildError),
}

/// The newest event in the stream that came from the catalog's queue.
#[derive(Debug, Default)]
pub(super) struct LastChange {
    /// 0 if the stream retains no such event.
    pub sequence: u64,
    pub message_id: Option<String>,
}

/// Finds the newest change event with a linearizable read.
pub(super) async fn last_change(broker: &Broker) -> Result<LastChange, WriteError> {
    let stream = broker.stream(SYSTEM_NAMESPACE, AUDIT_STREAM)?;
    let access = broker.shard(&stream, 0)?;
    let wanted = MessageSelector::LastBySubject(CHANGE_SUBJECTS.to_owned());
    let found = broker
        .point_reads()
        .get(&stream, &access, wanted, Consistency::Linearizable);
    match found.await {
        Ok(found) => Ok(LastChange {
            sequence: found.sequence.get(),
            message_id: found.record.message_id,
        }),
        Err(ReadError::NoMessage(_)) => Ok(LastChange::default()),
        Err(error) => Err(error.into()),
    }
}

/// Appends events as one batch, each with its message ID. With `after`, the batch is stored only if that is still the
/// newest change event.
pub(super) async fn append(
    broker: &Broker,
    events: &[(String, Event)],
    after: Option<&LastChange>,
) -> Result<(), WriteError> {
    let mut builder = BatchBuilder::new();
    for (message_id, event) in events {
        builder.push(&RecordFields {
            subject: &event.subject(),
            message_id: Some(message_id),
            event_time: Some(TimeUs::new(event.time_us)),
            payload: &serde_json::to_vec(event)?,
            ..RecordFields::default()
        })?;
    }
    let Some(batch) = builder.build(Codec::None) else {
        return Ok(());
    };
    let expect = after.map(|last| v1::Expectation {
        subject: Some(v1::SubjectExpectation {
            subject: CHANGE_SUBJECTS.to_owned(),
            last_sequence: last.sequence,
        }),
        ..v1::Expectation::default()
    });
    let stream = broker.stream(SYSTEM_NAMESPACE, AUDIT_STREAM)?;
    Ok(submit(broker, &stream, batch, expect).await?)
}

async fn submit(
    broker: &Broker,
    stream: &StreamView,
    batch: Bytes,
    expect: Option<v1::Expectation>,
) -> Result<(), PublishError> {
    let access = broker.shard(stream, 0)?;
    let permit = broker.publish_memory().try_acquire(batch.len());
    let permit = permit.ok_or(PublishError::Overloaded {
        what: "memory for publishes",
    })?;
    let (channel, mut outcomes) = mpsc::channel(1);
    let content = pb::PublishItem {
        work: work::of_records(&stream.spec, &batch, None),
        batch,
        expect,
        stream_revision: stream.revision.get(),
        ..pb::PublishItem::default()
    };
    let item = Item::new(content, permit, ReplyTo::new(0, Instant::now(), &channel));
    broker.publishes().submit(&access, item);
    // The channel closes if the reply is lost.
    drop(channel);
    let (_, outcome) = outcomes.recv().await.ok_or(PublishError::Stopping)?;
    match outcome? {
        ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_) => Ok(()),
        ItemOutcome::Rejected(rejection) => Err(PublishError::Refused(rejection)),
    }
}
