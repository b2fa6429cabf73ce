//! Opening a publisher's session.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::session::Producer;
use crate::config::GRPC_MESSAGE_BYTES_MAX;
use crate::connection::{Connection, Inbox, OpenRetries, retry_backoff};
use crate::error::{ClientError, RetryClass, reason};
use crate::message;
use crate::wire::v1::publish_service_client::PublishServiceClient;
use crate::wire::v1::{self, publish_session_request as request, publish_session_response as response};

/// Capacity of the outgoing request queue. It is small because each request holds a whole batch, and the server's flow
/// control window already limits the number of batches.
const REQUEST_QUEUE_LEN: usize = 4;
/// How long to wait for the server to close a session that has no outstanding batches.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// The gRPC stream of a publish session.
pub(super) struct Transport {
    pub(super) outbox: mpsc::Sender<v1::PublishSessionRequest>,
    pub(super) inbox: Inbox<v1::PublishSessionResponse>,
    /// Index of the server's address.
    pub(super) address: usize,
}

impl Transport {
    /// Ends the session cleanly, so that the server sees a finished producer and not a broken connection.
    pub(super) async fn end(self) {
        let Transport { outbox, mut inbox, .. } = self;
        let done = message!(v1::PublishSessionRequest {
            frame: Some(request::Frame::Done(v1::PublishDone::default())),
        });
        // Do not wait if the outbox is full, because the connection is then stalled. The only effect of a missing
        // `Done` is that the server expires the producer later.
        let _ = outbox.try_send(done);
        drop(outbox);
        let ended = async { while let Ok(Some(_)) = inbox.message(None).await {} };
        let _ = tokio::time::timeout(END_TIMEOUT, ended).await;
    }
}

/// Makes one attempt to open a session. If `some_shards` is set, it succeeds even if some shards cannot report their
/// last producer sequence.
pub(super) async fn open(
    connection: &Connection,
    stream: &str,
    producer: Option<Producer>,
    some_shards: bool,
) -> Result<(Transport, v1::PublishOpened), ClientError> {
    let (address, channel) = connection.session_channel(stream)?;
    let (probe_channel, used) = (channel.clone(), channel.clone());
    let opening = async {
        let (outbox, requests) = mpsc::channel(REQUEST_QUEUE_LEN);
        let open = message!(v1::PublishOpen {
            namespace: connection.config.namespace.clone(),
            stream: stream.to_owned(),
            producer_id: producer.map(|p| p.id),
            producer_epoch: producer.map(|p| p.epoch),
            some_shards,
        });
        let first = message!(v1::PublishSessionRequest {
            frame: Some(request::Frame::Open(open)),
        });
        outbox.try_send(first).expect("the channel is empty");
        let mut client = PublishServiceClient::new(channel)
            .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let frames = client.publish_session(ReceiverStream::new(requests)).await?;
        let mut inbox = Inbox::new(frames.into_inner(), used);
        match inbox.message(None).await?.and_then(|r| r.frame) {
            Some(response::Frame::Opened(opened)) => Ok((Transport { outbox, inbox, address }, opened)),
            Some(response::Frame::GoAway(away)) => Err(go_away_error(&away)),
            Some(_) => Err(ClientError::bad_response(
                "the first frame of the session was not `opened`",
            )),
            None => Err(connection_lost("the server closed the session before opening it")),
        }
    };
    let opening = connection.unless_unresponsive(probe_channel.clone(), opening);
    let opened = match tokio::time::timeout(connection.config.call_timeout, opening).await {
        Ok(opened) => opened,
        Err(_) => Err(ClientError::local(
            Code::Unavailable,
            reason::TIMED_OUT,
            "timed out while opening the session",
        )),
    };
    match connection.verify_session(address, &probe_channel, opened).await {
        Ok(opened) => {
            connection.mark_reachable(address);
            connection.discover_nodes(address, probe_channel).await;
            Ok(opened)
        }
        Err(e) => {
            connection.discover_and_fail_over(address, probe_channel, &e).await;
            Err(connection.explain(e))
        }
    }
}

/// Opens a session, retrying after retryable errors. Adds the number of failed attempts to `tried`.
pub(super) async fn open_retrying(
    connection: &Connection,
    stream: &str,
    producer: Option<Producer>,
    retry_for: Duration,
    tried: &mut usize,
) -> Result<(Transport, v1::PublishOpened), ClientError> {
    let started = Instant::now();
    let mut backoff = retry_backoff();
    let before = *tried;
    let mut earlier = None;
    let mut retries = OpenRetries::new(false);
    loop {
        let error = match open(connection, stream, producer, false).await {
            Ok(opened) => return Ok(opened),
            Err(e) => e,
        };
        *tried += 1;
        if !retries.should_retry(&error) {
            return Err(error);
        }
        let error = error.merge_earlier(earlier.take());
        earlier = Some(error.clone());
        if *tried - before < connection.address_count() {
            continue;
        }
        let pause = backoff.next_delay();
        if started.elapsed() + pause >= retry_for {
            return Err(error);
        }
        tokio::time::sleep(pause).await;
    }
}

pub(super) fn go_away_error(away: &v1::PublishGoAway) -> ClientError {
    ClientError {
        leader: away.addresses.first().cloned(),
        ..ClientError::local(
            Code::Unavailable,
            reason::GO_AWAY,
            format!("the server asked the client to reconnect: {}", away.reason),
        )
    }
}

pub(super) fn connection_lost(what: &str) -> ClientError {
    ClientError::local(Code::Unavailable, reason::CONNECTION_LOST, what).with_retry(RetryClass::MayHaveHappened)
}
