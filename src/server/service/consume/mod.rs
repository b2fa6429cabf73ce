//! Consumer administration, and the server side of consumer sessions.
//!
//! The first shard of a stream is authoritative for its consumers. A change to a consumer is applied to the first
//! shard, and then to the other shards. See `docs/internals/design.md`.

mod admin;
mod changes;
mod claimer;
mod cumulative_acks;
mod dead_letters;
pub(super) mod directory;
mod edits;
mod ensure;
mod flow;
mod headers_only;
pub(super) mod offsets;
mod pending;
pub(super) mod pull;
mod reconcile;
mod recovered;
mod session;
mod sets;
mod start;
mod tokens;
mod unary;
mod version6;
mod work;

use std::sync::Arc;

use self::directory::ConsumerDirectory;
use super::admission::Admission;
use super::resolver::StreamResolver;
use super::topology::Topology;
use super::{AuditLog, ConsumerTarget, Permission, ServiceError};
use crate::base::reason;
use crate::broker::error::ReadError;
use crate::broker::{Broker, ShardAccess};
use crate::control::view::StreamView;
use crate::wire::{internal as pb, v1};

pub use self::admin::ConsumerHandler;
pub use self::dead_letters::DeadLetterHandler;
pub use self::reconcile::ConsumerReconciler;

/// Delivers messages to the clients of consumers, through sessions or unary requests.
pub struct DeliveryHandler {
    pub(super) broker: Arc<Broker>,
    pub(super) admission: Arc<Admission>,
    pub(super) resolver: Arc<StreamResolver>,
    pub(super) topology: Arc<Topology>,
    pub(super) directory: Arc<ConsumerDirectory>,
    pub(super) audit: Arc<AuditLog>,
}

/// A consumer together with its stream and the stream's shards.
pub(super) struct ResolvedConsumer {
    stream: Arc<StreamView>,
    shards: Vec<ShardAccess>,
    record: pb::ConsumerRecord,
    /// Whether the consumer was on standby in the first shard when it was looked up.
    pub(crate) is_standby: bool,
}

impl ResolvedConsumer {
    pub(crate) fn spec(&self) -> v1::ConsumerSpec {
        self.record.spec.clone().unwrap_or_default()
    }

    pub(crate) fn filters(&self) -> &[String] {
        self.record.spec.as_ref().map_or(&[], |spec| &spec.filters)
    }

    pub(crate) fn target(&self) -> ConsumerTarget<'_> {
        target_of(&self.record)
    }

    /// Returns the permission to receive the consumer's messages.
    fn consume_permission(&self) -> Permission<'_> {
        let stream = &self.stream.spec;
        self.target().consume_permission(&stream.namespace, &stream.name)
    }

    /// Returns the consumer's name in audit events.
    fn audit_target(&self) -> String {
        let stream = &self.stream.spec;
        format!("{}/{}/{}", stream.namespace, stream.name, self.spec().name)
    }
}

fn target_of(record: &pb::ConsumerRecord) -> ConsumerTarget<'_> {
    let unnamed = ConsumerTarget { name: "", filters: &[] };
    record.spec.as_ref().map_or(unnamed, ConsumerTarget::of)
}

/// Builds a query for the consumer with this name.
fn query_by_name(name: &str) -> pb::RelayConsumerLook {
    pb::RelayConsumerLook {
        name: name.to_owned(),
        max: 1,
        ..pb::RelayConsumerLook::default()
    }
}

fn not_found(stream: &StreamView, name: &str) -> ServiceError {
    let message = format!("stream {:?} has no consumer {name:?}", stream.spec.name);
    ServiceError::new(reason::CONSUMER_NOT_FOUND, message)
}

fn unexpected() -> ServiceError {
    ReadError::Unreachable("another node sent an unexpected response".into()).into()
}

fn shard_report(access: &ShardAccess, figures: Option<pb::ConsumerFigures>) -> v1::ConsumerShard {
    let shard = figures.and_then(|figures| figures.shard);
    v1::ConsumerShard {
        index: access.place.index,
        silent: shard.is_none(),
        ..shard.unwrap_or_default()
    }
}
