//! Resolves the unknown outcome of a message with an ID, for senders that do not retry.

use std::time::Duration;

use super::{Instant, PublishHandler, StreamCheck};
use crate::base::RetryClass;
use crate::base::reason::Code;
use crate::model::limits::DUPLICATE_WINDOW_DEFAULT_US;
use crate::wire::v1;
use crate::{RequestContext, ServiceError};

/// Time from the request's arrival to the end of its retries. Even with a frozen node, a call ends within 6 seconds.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(50);

fn is_unknown(error: &ServiceError) -> bool {
    error.retry == RetryClass::MayHaveHappened && matches!(error.reason.code, Code::Unknown | Code::Unavailable)
}

impl PublishHandler {
    pub(super) async fn publish_with_retries(
        &self,
        context: &RequestContext,
        request: &v1::PublishRequest,
        check: &StreamCheck,
        received: Instant,
    ) -> Result<v1::PublishResponse, ServiceError> {
        let unknown = match self.publish_messages(context, request, check, received).await {
            Err(error) if is_unknown(&error) && self.is_deduplicated(request) => error,
            result => return result,
        };
        let retries = Box::pin(async {
            loop {
                tokio::time::sleep(RETRY_DELAY).await;
                match self.publish_messages(context, request, check, received).await {
                    Err(error) if is_unknown(&error) => {}
                    result => return result.ok(),
                }
            }
        });
        let retried = tokio::time::timeout(RETRY_TIMEOUT.saturating_sub(received.elapsed()), retries).await;
        // A rejected retry says nothing about the first attempt.
        retried.ok().flatten().ok_or(unknown)
    }

    /// Returns whether the request is one message whose ID its stream remembers for much longer than the retries take.
    fn is_deduplicated(&self, request: &v1::PublishRequest) -> bool {
        let [message] = &request.messages[..] else { return false };
        let stream = match request.stream.as_str() {
            "" => self.broker.stream_by_subject(&request.namespace, &message.subject),
            name => self.broker.stream(&request.namespace, name),
        };
        let window_us = stream.map_or(0, |stream| {
            stream.spec.duplicate_window_us.unwrap_or(DUPLICATE_WINDOW_DEFAULT_US)
        });
        !message.message_id().is_empty() && Duration::from_micros(window_us) >= 4 * RETRY_TIMEOUT
    }
}
