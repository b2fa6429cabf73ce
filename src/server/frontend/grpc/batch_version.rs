//! The batch format versions and codecs that a client can decode.

use futures_util::{Stream, StreamExt as _};
use tonic::Request;

use crate::base::reason;
use crate::model::batch::has_long_subjects;
use crate::service::{Codecs, ServiceError};
use crate::wire::{BATCH_VERSION_HEADER, CODECS_HEADER, v1};

/// Returns the codecs that the client can decompress.
pub(super) fn codecs_of<T>(request: &Request<T>) -> Codecs {
    let list = request
        .metadata()
        .get(CODECS_HEADER)
        .and_then(|value| value.to_str().ok());
    list.map(Codecs::parse).unwrap_or_default()
}

/// A response of a session that delivers batches.
pub(super) trait BatchFrame {
    fn batch(&self) -> Option<&v1::ReadBatch>;
}

impl BatchFrame for v1::ReadSessionResponse {
    fn batch(&self) -> Option<&v1::ReadBatch> {
        let Some(v1::read_session_response::Frame::Batch(batch)) = &self.frame else {
            return None;
        };
        Some(batch)
    }
}

impl BatchFrame for v1::ConsumeSessionResponse {
    fn batch(&self) -> Option<&v1::ReadBatch> {
        let Some(v1::consume_session_response::Frame::Batch(delivery)) = &self.frame else {
            return None;
        };
        delivery.batch.as_ref()
    }
}

/// The newest batch format version that a client can decode.
#[derive(Clone, Copy)]
pub(super) struct BatchVersion(u32);

impl BatchVersion {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        let header = request.metadata().get(BATCH_VERSION_HEADER);
        Self(header.and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(1))
    }

    /// Replaces each batch of a newer version with an error, which ends the call.
    pub(super) fn enforce<T: BatchFrame>(
        self,
        session: impl Stream<Item = Result<T, ServiceError>>,
    ) -> impl Stream<Item = Result<T, ServiceError>> {
        session.map(move |frame| {
            let frame = frame?;
            if self.0 < 2
                && let Some(batch) = frame.batch()
                && has_long_subjects(&batch.batch)
            {
                let message = format!(
                    "the batch at sequence {} of shard {} has a subject of more than 255 bytes, which this client \
                     cannot decode: upgrade the client, or use a filter that excludes the subject",
                    batch.base_sequence, batch.shard
                );
                return Err(ServiceError::new(reason::CLIENT_TOO_OLD, message));
            }
            Ok(frame)
        })
    }
}
