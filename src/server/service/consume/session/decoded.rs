//! A consumer session that delivers decoded messages.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};

use super::{DeliveryHandler, In, Out, SessionResponse};
use crate::base::reason;
use crate::read::decode::{Decoder, Format};
use crate::wire::v1;
use crate::{Frames, Input, RequestContext, ServiceError};

impl DeliveryHandler {
    /// Opens a consumer session that delivers decoded messages.
    pub fn decoded_session(
        self: &Arc<Self>,
        context: RequestContext,
        input: impl Stream<Item = Result<v1::ConsumeSessionRequest, ServiceError>> + Send + 'static,
    ) -> Result<BoxStream<'static, Result<v1::DecodedConsumeResponse, ServiceError>>, ServiceError> {
        let frames = self.start_session(context, Input::new(input.map_ok(adapt_open)), Format::Decoded)?;
        let responses = stream::try_unfold((frames, false), |(mut frames, is_open)| async move {
            match next_response(&mut frames).await {
                Ok(response) => Ok(response.map(|response| (response, (frames, true)))),
                // The client can retry, because its next session is routed to the new writer.
                Err(error) if is_open && error.reason == reason::STREAM_IS_MIRROR => {
                    Err(ServiceError::new(reason::HANDING_OVER, error.message))
                }
                Err(error) => Err(error),
            }
        });
        Ok(responses.boxed())
    }
}

/// Lifts the byte credit, because the client does not know the size of the stored batches.
fn adapt_open(mut request: v1::ConsumeSessionRequest) -> v1::ConsumeSessionRequest {
    if let Some(In::Open(open)) = &mut request.frame {
        open.prefer_leader = false;
        open.credit = Some(v1::ReadCredit {
            messages: open.credit.map_or(1, |credit| credit.messages),
            bytes: u64::MAX,
        });
    }
    request
}

/// Converts the next frame. Batches that were queued together share a response.
async fn next_response(
    frames: &mut Frames<SessionResponse>,
) -> Result<Option<v1::DecodedConsumeResponse>, ServiceError> {
    let (mut response, mut decoder) = (v1::DecodedConsumeResponse::default(), Decoder::default());
    while let Some(frame) = frames.try_next().await?.and_then(|queued| queued.frame) {
        match frame {
            Out::Batch(batch) => {
                let (attempt, retry_delay_us) = (batch.attempt, batch.retry_delay_us);
                response.age_us = batch.age_us;
                response.keys.extend(batch.keys);
                decoder.decode(batch.batch.unwrap_or_default(), |message| {
                    response.deliveries.push(v1::Delivery {
                        message: Some(message),
                        attempt,
                        reason: String::new(),
                        retry_delay_us,
                    });
                })?;
                if frames.continues_with(|next| batch_of(next).is_some_and(|batch| decoder.fits(batch))) {
                    continue;
                }
            }
            Out::Opened(opened) => response.opened = Some(opened),
            Out::Acked(acked) => response.acked = Some(acked),
            Out::GoAway(away) => response.go_away = Some(away),
            Out::Heartbeat(_) => {}
            Out::Nodes(_) => continue,
        }
        return Ok(Some(response));
    }
    Ok(None)
}

fn batch_of(queued: &SessionResponse) -> Option<&v1::ReadBatch> {
    let Out::Batch(delivery) = queued.as_ref().ok()?.frame.as_ref()? else {
        return None;
    };
    delivery.batch.as_ref()
}
