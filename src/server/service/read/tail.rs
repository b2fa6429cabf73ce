//! The `Tail` call: a read session without credit that delivers decoded messages.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt as _};

use super::ReadHandler;
use super::decode::{Decoder, Format};
use crate::wire::v1;
use crate::wire::v1::read_session_response::Frame;
use crate::{Frames, Input, RequestContext, ServiceError};

type Queued = Result<v1::ReadSessionResponse, ServiceError>;

impl ReadHandler {
    /// Reads a stream of this cluster. The last item is an error, unless `stop_at_tail` is set and the tail was reached.
    pub fn tail(
        self: &Arc<Self>,
        context: RequestContext,
        request: v1::TailRequest,
    ) -> Result<BoxStream<'static, Result<v1::TailResponse, ServiceError>>, ServiceError> {
        let stop_at_tail = request.stop_at_tail;
        let open = v1::ReadOpen {
            namespace: request.namespace,
            stream: request.stream,
            shards: request.shards,
            start: request.start,
            filters: request.filters,
            credit: Some(v1::ReadCredit {
                messages: u64::MAX,
                bytes: u64::MAX,
            }),
            stop_at_tail,
            consistency: request.consistency,
            watch: request.watch,
            keep_open: false,
        };
        let frame = Some(v1::read_session_request::Frame::Open(open));
        let input = Input::new(stream::iter([Ok(v1::ReadSessionRequest { frame })]));
        let frames = self.start_session(context, input, Format::Decoded)?;
        let responses = stream::try_unfold((frames, false), move |(mut frames, is_complete)| async move {
            if is_complete {
                return Ok(None);
            }
            let response = next_response(&mut frames).await?;
            let is_complete = stop_at_tail && response.caught_up;
            Ok::<_, ServiceError>(Some((response, (frames, is_complete))))
        });
        Ok(responses.boxed())
    }
}

/// Converts the next frame. Batches that were queued together share a response.
async fn next_response(frames: &mut Frames<Queued>) -> Result<v1::TailResponse, ServiceError> {
    let (mut response, mut decoder) = (v1::TailResponse::default(), Decoder::default());
    loop {
        match frames.next().await.transpose()?.and_then(|queued| queued.frame) {
            Some(Frame::Batch(mut batch)) => {
                response.cursor = std::mem::take(&mut batch.cursor);
                response.messages.reserve(batch.messages as usize);
                decoder.decode(batch, |message| response.messages.push(message))?;
                if frames.continues_with(|next| batch_of(next).is_some_and(|batch| decoder.fits(batch))) {
                    continue;
                }
            }
            Some(Frame::Opened(opened)) => (response.cursor, response.opened) = (opened.cursor.clone(), Some(opened)),
            Some(Frame::Truncated(gap)) => (response.cursor, response.truncated) = (gap.cursor.clone(), Some(gap)),
            Some(Frame::CaughtUp(end)) => (response.cursor, response.caught_up) = (end.cursor, true),
            Some(Frame::Heartbeat(_) | Frame::Nodes(_)) => continue,
            Some(Frame::GoAway(_)) | None => return Err(ServiceError::stopping()),
        }
        return Ok(response);
    }
}

fn batch_of(queued: &Queued) -> Option<&v1::ReadBatch> {
    let Frame::Batch(batch) = queued.as_ref().ok()?.frame.as_ref()? else {
        return None;
    };
    Some(batch)
}
