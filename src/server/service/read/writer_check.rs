//! Makes reads at a mirror linearizable, through a read barrier on the stream's writer.

use super::ReadHandler;
use crate::base::reason;
use crate::broker::{Consistency, ShardAccess};
use crate::control::operations::BarrierError;
use crate::control::view::StreamView;
use crate::wire::internal::CopyRole;
use crate::{RequestContext, ServiceError};

/// Returns the cluster that a read must consult, if the stream is a mirror.
fn origin_to_ask<'a>(context: &RequestContext, stream: &'a StreamView, consistency: Consistency) -> Option<&'a str> {
    let copy = stream.copy.as_ref()?;
    let must_ask = copy.role() == CopyRole::Mirror && consistency == Consistency::Linearizable && context.asks_writer();
    must_ask.then_some(&copy.cluster)
}

fn error_of(stream: &StreamView, error: &BarrierError) -> ServiceError {
    let (reason, cluster) = match error {
        BarrierError::Unreachable { .. } => (reason::CLUSTER_UNREACHABLE, None),
        // The client libraries repeat the read in that cluster.
        BarrierError::Rejected { cluster, .. } | BarrierError::Behind { cluster } => {
            (reason::NOT_READY, Some(cluster.as_str().into()))
        }
    };
    let name = &stream.spec.name;
    let message = format!(
        "the mirror of stream {name:?} may be out of date: {error}. A read with the consistency `local` accepts that"
    );
    ServiceError {
        cluster,
        ..ServiceError::new(reason, message)
    }
}

impl ReadHandler {
    /// Waits until these shards of a mirror have every change that the writer had acknowledged before this call.
    /// Returns whether the stream is the mirror of a mirror.
    pub(super) async fn await_writer(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        shards: &[ShardAccess],
        consistency: Consistency,
    ) -> Result<bool, ServiceError> {
        if origin_to_ask(context, stream, consistency).is_none() {
            return Ok(false);
        }
        let shards = shards.iter().map(|shard| shard.place.index).collect();
        let result = self.resolver.operations.mirror_barrier(stream, shards).await;
        result.map_err(|error| error_of(stream, &error))
    }

    /// Returns whether a read must consult the writer, and the stream's origin is itself a mirror.
    pub(super) async fn is_chained(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        consistency: Consistency,
    ) -> bool {
        origin_to_ask(context, stream, consistency).is_some() && self.resolver.operations.is_chained(stream).await
    }

    /// Fails if an idle session at a mirror has lost its link, and so cannot tell an idle writer from an unreachable one.
    pub(super) fn check_link(
        &self,
        context: &RequestContext,
        stream: &StreamView,
        consistency: Consistency,
    ) -> Result<(), ServiceError> {
        let Some(stream) = self.broker.view().stream_by_id(stream.id) else {
            return Ok(());
        };
        match origin_to_ask(context, &stream, consistency) {
            Some(origin) if !self.resolver.operations.is_linked(origin) => Err(error_of(
                &stream,
                &BarrierError::unreachable(origin, "the link is down"),
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns whether the result of a get must be marked as stale.
    pub(crate) fn is_stale(&self, context: &RequestContext, stream: &StreamView, consistency: Consistency) -> bool {
        origin_to_ask(context, stream, consistency).is_none() && self.may_be_stale(stream)
    }
}
