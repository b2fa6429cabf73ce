//! Settles a pending message on behalf of an operator, who has no ack token for it.

use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status};

use super::transport::request;
use crate::Client;
use crate::connection::{Channel, Idempotency};
use crate::error::{ClientError, reason};
use crate::message;
use crate::wire::v1::decoded_service_client::DecodedServiceClient;
use crate::wire::v1::{self, consume_session_request::Frame};

impl Client {
    /// Applies an ack to a message that `consumer` reports as pending, whichever client holds the message. Fails if the
    /// consumer has been reset or replaced since that report.
    #[doc(hidden)]
    pub async fn settle_pending(&self, consumer: &v1::Consumer, mut ack: v1::Ack) -> Result<(), ClientError> {
        // With a count, a session accepts the ack of a message that it has not delivered.
        ack.count = ack.count.max(1);
        let timeout = self.connection.config.call_timeout;
        let call = async |channel| {
            let sent = tokio::time::timeout(timeout, send_in_session(channel, consumer, ack.clone())).await;
            let is_applied =
                sent.map_err(|_| Status::deadline_exceeded(format!("no response within {timeout:?}")))??;
            Ok(Response::new(is_applied))
        };
        if self.connection.call(Idempotency::Safe, call).await? {
            return Ok(());
        }
        let why = "the consumer was reset or replaced in the meantime";
        Err(ClientError::local(Code::NotFound, reason::CONSUMER_NOT_FOUND, why))
    }
}

/// Sends the ack in a session without credit. Returns `false` if the consumer is no longer the same.
async fn send_in_session(channel: Channel, consumer: &v1::Consumer, ack: v1::Ack) -> Result<bool, Status> {
    let spec = consumer.spec.clone().unwrap_or_default();
    let open = Frame::Open(message!(v1::ConsumeOpen {
        namespace: spec.namespace,
        stream: spec.stream,
        consumer: spec.name,
        credit: Some(v1::ReadCredit::default()),
    }));
    let (frames, receiver) = mpsc::channel(1);
    let requests = stream::iter([open]).chain(ReceiverStream::new(receiver)).map(request);
    let responses = DecodedServiceClient::new(channel).consume_session(requests).await?;
    let mut responses = responses.into_inner();
    let mut acks = Some(message!(v1::ConsumeAcks {
        acks: vec![ack],
        number: 1,
        stop: true,
    }));
    while let Some(response) = responses.message().await?.filter(|response| response.go_away.is_none()) {
        if response.acked.is_some() {
            return Ok(true);
        }
        if let Some(now) = response.opened.and_then(|opened| opened.consumer)
            && let Some(acks) = acks.take()
        {
            if (now.id, now.reset_revision) != (consumer.id, consumer.reset_revision) {
                return Ok(false);
            }
            // If the session has ended, its responses have the reason.
            let _ = frames.send(Frame::Acks(acks)).await;
        }
    }
    Err(Status::unavailable("the session ended before the ack was confirmed"))
}
