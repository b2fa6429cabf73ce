//! Admits a batch. Unary publishes, publish sessions and appenders all use these checks, in this order.

use std::borrow::Cow;

use bytes::Bytes;

use super::PublishHandler;
use super::rights::PublishRights;
use crate::base::budget::BytePermit;
use crate::broker::error::PublishError;
use crate::broker::publish::counters::increments;
use crate::broker::publish::ingest::work;
use crate::broker::publish::schedule_owners::{has_repetitions, set_owners, with_owner_header};
use crate::broker::publish::transform::{transform_batch, transform_expectation};
use crate::broker::publish::validate::{BatchFault, Unvalidated, is_larger_than_stream};
use crate::control::AdminError;
use crate::control::view::StreamView;
use crate::resolver::check_live;
use crate::wire::{internal as pb, v1};
use crate::{RequestContext, ServiceError};

/// A batch as its publisher sent it.
pub(super) struct Candidate<'a> {
    pub batch: Unvalidated<'a>,
    pub shard: u32,
    /// The epoch of the shard map that selected `shard`.
    pub map_epoch: u64,
    pub expect: Option<&'a v1::Expectation>,
}

/// The reason that a batch was not admitted.
pub(super) enum Rejection {
    /// The batch is malformed, or some of its messages are invalid or denied.
    Records(BatchFault),
    /// The stream's transform failed, for example because it made the batch too large.
    Transform(PublishError),
    Other(ServiceError),
}

impl From<Rejection> for ServiceError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Records(BatchFault { error, .. }) | Rejection::Transform(error) => error.into(),
            Rejection::Other(error) => error,
        }
    }
}

fn other(error: impl Into<ServiceError>) -> Rejection {
    Rejection::Other(error.into())
}

/// A batch that may be submitted to its shard, in the form in which it is stored.
#[derive(Clone)]
pub(super) struct ValidatedBatch {
    pub content: pb::PublishItem,
    pub is_transformed: bool,
}

impl ValidatedBatch {
    /// Checks the caller's rights, the messages, the expectation and the quota, and applies the stream's transform.
    pub fn new(
        handler: &PublishHandler,
        (context, rights): (&RequestContext, &PublishRights),
        stream: &StreamView,
        candidate: Candidate<'_>,
    ) -> Result<Self, Rejection> {
        let Candidate {
            batch,
            shard,
            map_epoch,
            expect,
        } = candidate;
        let (Unvalidated::Built(sent) | Unvalidated::Received(sent)) = batch;
        let broker = &handler.broker;
        check_live(stream).map_err(other)?;
        rights.check_expectation(context, stream, expect).map_err(other)?;
        let valid = rights.validate(context, stream, (shard, map_epoch), batch, broker.clock());
        let mut instructions = valid.map_err(Rejection::Records)?;
        let expect = expect.map(|expect| transform_expectation(stream, sent, expect));
        let expect = expect.transpose().map_err(other)?;
        if let Some(expect) = &expect {
            broker.check_expectation(stream, shard, expect).map_err(other)?;
        }
        handler.namespace_quota.check(stream, sent).map_err(other)?;
        let mut owned = None;
        if let Some(instructions) = &mut instructions
            && has_repetitions(instructions)
            && !context.is_system()
            && let Some(user) = broker.view().owner_for(context.user())
        {
            if context.has_only_roles() {
                return Err(other(AdminError::no_owner(context.token_subject())));
            }
            set_owners(instructions, sent, |_| Some(user.to_owned()));
            let batch = with_owner_header(sent, instructions, &broker.view().schedule_owner(user));
            owned = Some(batch.map_err(Rejection::Transform)?);
        }
        let transformed = transform_batch(stream, owned.as_ref().unwrap_or(sent));
        let transformed = transformed.map_err(Rejection::Transform)?.or(owned);
        let is_transformed = transformed.is_some();
        let mut valid = Self::of(stream, transformed.unwrap_or_else(|| sent.clone()), instructions);
        (valid.is_transformed, valid.content.expect) = (is_transformed, expect.map(Cow::into_owned));
        Ok(valid)
    }

    /// Returns an empty batch, which stores nothing but uses up the producer sequence of a rejected one.
    pub fn placeholder(stream: &StreamView) -> Self {
        Self::of(stream, Bytes::new(), None)
    }

    fn of(stream: &StreamView, batch: Bytes, instructions: Option<pb::Instructions>) -> Self {
        Self {
            content: pb::PublishItem {
                increments: increments(stream, &batch),
                work: work::of_records(&stream.spec, &batch, instructions.as_ref()),
                instructions,
                batch,
                stream_revision: stream.revision.get(),
                ..pb::PublishItem::default()
            },
            is_transformed: false,
        }
    }

    /// Returns the size of the encoded messages.
    pub fn bytes(&self) -> usize {
        self.content.batch.len()
    }

    /// Returns `true` if the batch is larger than its stream, or too much work for one log entry. A part of it may fit.
    pub fn needs_split(&self, stream: &StreamView) -> bool {
        let (batch, instructions) = (&self.content.batch, self.content.instructions.as_ref());
        is_larger_than_stream(stream, batch) || work::is_excessive(&stream.spec, batch, instructions)
    }

    /// Reserves the memory that the batch occupies until its outcome is known.
    pub fn reserve(&self, handler: &PublishHandler) -> Result<BytePermit, PublishError> {
        let bytes = self.bytes() + self.content.expect.as_ref().map_or(0, prost::Message::encoded_len);
        let permit = handler.broker.publish_memory().try_acquire(bytes);
        permit.ok_or(PublishError::Overloaded {
            what: "memory for publishes",
        })
    }
}
