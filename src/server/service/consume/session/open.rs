//! Opens a consumer session.

use super::DeliveryHandler;
use super::{End, In, ResolvedConsumer};
use crate::base::reason;
use crate::broker::namespace_or_default;
use crate::wire::v1;
use crate::{Input, OPEN_TIMEOUT, RequestContext, ServiceError};

/// Maximum length of the name that a client reports for itself.
const CLIENT_NAME_BYTES_MAX: usize = 128;

pub(super) async fn open(
    handler: &DeliveryHandler,
    context: &RequestContext,
    input: &mut Input<v1::ConsumeSessionRequest>,
) -> Result<(ResolvedConsumer, v1::ConsumeOpen), End> {
    let no_open = |why: &str| End::Rejected(ServiceError::new(reason::NO_OPEN, why));
    let first = tokio::time::timeout(OPEN_TIMEOUT, input.message()).await;
    let first = first.map_err(|_| no_open("timed out waiting for the session's first frame, `open`"))??;
    let Some(In::Open(open)) = first.ok_or(End::Disconnected)?.frame else {
        return Err(no_open("a session's first frame must be `open`"));
    };
    context.require(context.consumer_lookup(&open.namespace, &open.stream, &open.consumer))?;
    if open.client.len() > CLIENT_NAME_BYTES_MAX {
        let what = format!(
            "`client` has {} bytes; at most {CLIENT_NAME_BYTES_MAX} are allowed",
            open.client.len()
        );
        return Err(End::Rejected(ServiceError::new(reason::BAD_REQUEST, what)));
    }
    let resolved = super::resume::resolve(handler, &open).await;
    let resolved = resolved.map_err(|error| redirect_if_shared(handler, &open, error))?;
    context.require(resolved.consume_permission())?;
    context.keep(resolved.consume_permission());
    handler.resolver.check_current(&resolved.stream)?;
    handler.directory.check_delivers(&resolved)?;
    Ok((resolved, open))
}

/// Redirects the client to the writer of a shared stream if this cluster has no copy of the stream or of the consumer.
/// Workers follow only `STREAM_IS_MIRROR`, because on other links a stream of the same name may be unrelated.
fn redirect_if_shared(handler: &DeliveryHandler, open: &v1::ConsumeOpen, error: ServiceError) -> ServiceError {
    let view = handler.broker.view();
    let writer = if error.reason == reason::STREAM_NOT_FOUND {
        error.cluster.clone()
    } else if error.reason == reason::CONSUMER_NOT_FOUND {
        let stream = view.stream(namespace_or_default(&open.namespace), &open.stream);
        stream.and_then(|stream| handler.resolver.check_writes(&stream).err()?.cluster)
    } else {
        None
    };
    let Some(writer) = writer.filter(|cluster| view.directory().is_shared_with(cluster)) else {
        return error;
    };
    let message = format!("cluster {writer:?} serves the consumers of stream {:?}", open.stream);
    ServiceError {
        cluster: Some(writer),
        ..ServiceError::new(reason::STREAM_IS_MIRROR, message)
    }
}
