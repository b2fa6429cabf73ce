//! Serves the requests of one connection in order. Only produce requests overlap.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kafka_protocol::messages::ApiKey;
use mainstem_protocol::feature::Feature;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, BufReader};
use tokio::sync::mpsc::{self, Sender};
use tokio::sync::{OnceCell, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::base::Principal;
use crate::base::io::PeerStream;
use crate::base::net::Connection;
use crate::error::{Code, Error, Result};
use crate::fetch::{self, Cursors};
use crate::frame::{Frame, Header, Response};
use crate::handshake::Handshake;
use crate::produce::Pipelines;
use crate::request::Request;
use crate::service::{ClientConnection, RequestContext, drained};
use crate::{Kafka, api};

/// Kafka's default, which clients stay below.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const TLS_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum age of a connection that is closed because it writes to a mirror.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of produce requests that wait for their acks.
const IN_FLIGHT_MAX: usize = 16;
/// The number of requests that an idempotent producer has in flight, and the time to wait for them.
const CLIENT_WINDOW: usize = 5;
const WINDOW_TIMEOUT: Duration = Duration::from_millis(5);

type Responses = Sender<BoxFuture<'static, Result<Response>>>;

pub async fn serve(kafka: Arc<Kafka>, socket: Connection, peer: SocketAddr) {
    if let Err(error) = run(&kafka, socket, peer).await
        && !error.message.is_empty()
    {
        Error::new(
            error.code,
            format!("closed the connection from {peer}: {}", error.message),
        )
        .report();
    }
}

async fn run(kafka: &Arc<Kafka>, socket: Connection, peer: SocketAddr) -> Result<()> {
    if !kafka.service.supports(Feature::Kafka) {
        return Err(Error::new(
            Code::BrokerNotAvailable,
            "Kafka clients need cluster version 5; see `mainstem cluster upgrade`",
        ));
    }
    let (mut socket, principal) = match &kafka.options.tls {
        Some(upgrade) => timeout(TLS_TIMEOUT, upgrade(socket, peer))
            .await?
            .ok_or(Code::NetworkException)?,
        None => (Box::new(socket) as Box<dyn PeerStream>, Principal::Anonymous),
    };
    let (handshake, mut draining) = (Handshake { kafka, principal, peer }, kafka.draining.clone());
    let (context, header, frame) = tokio::select! {
        established = handshake.run(&mut socket) => established?,
        () = drained(&mut draining) => return Ok(()),
    };
    let (_session, listed) = (context.open_connection()?, ClientConnection::new(Some(peer)));
    kafka
        .service
        .clients
        .attach(&listed, &context, "kafka", header.client_id.as_bytes());
    let (input, mut output) = tokio::io::split(socket);
    let (responses, mut queued) = mpsc::channel(IN_FLIGHT_MAX);
    let read = async {
        // The writer continues, because dropping a response would abandon its records.
        Ok(tokio::select! {
            result = read_requests(kafka, &context, BufReader::new(input), frame.map(|frame| (header, frame)), responses) => result,
            () = drained(&mut draining) => Ok(()),
        })
    };
    let write = async {
        while let Some(response) = queued.recv().await {
            response.await?.write(&mut output).await?;
        }
        Ok::<_, Error>(())
    };
    tokio::select! {
        biased;
        error = context.revoked() => Err(error.into()),
        () = poll_fn(|cx| listed.poll_closed(cx)) => Ok(()),
        result = futures_util::future::try_join(read, write) => result?.0,
    }
}

async fn read_requests(
    kafka: &Arc<Kafka>,
    context: &RequestContext,
    mut input: impl AsyncBufRead + Unpin,
    first: Option<(Header, Frame)>,
    responses: Responses,
) -> Result<()> {
    let (namespace, mut pipelines, mut cursors) = (context.nats_namespace(), Pipelines::default(), Cursors::default());
    let connected = Instant::now();
    let (mut received, mut is_saturated) = (VecDeque::from_iter(first.map(Ok)), false);
    loop {
        let (header, frame) = match received.pop_front() {
            Some(request) => request?,
            None => {
                let since = Instant::now();
                while timeout(fetch::UNUSED_TIMEOUT, input.fill_buf()).await.is_err() {
                    cursors.prune();
                    if since.elapsed() >= IDLE_TIMEOUT {
                        return Ok(());
                    }
                }
                received.push_back(read_request(kafka, &mut input).await);
                // The channel counts neither this request nor the one whose ack the writer awaits.
                is_saturated |= IN_FLIGHT_MAX - responses.capacity() + 2 >= CLIENT_WINDOW;
                if is_saturated {
                    is_saturated = read_window(kafka, &mut input, &mut received).await;
                }
                continue;
            }
        };
        let request = Request {
            kafka,
            service: &kafka.service,
            context,
            namespace: &namespace,
            header,
            caught_up: OnceCell::new(),
            needs_writer: false.into(),
        };
        let response = if request.header.key == ApiKey::Produce {
            request.produce(frame, &mut pipelines).await?
        } else {
            flush(&responses).await;
            let may_wait = matches!(
                request.header.key,
                ApiKey::Fetch | ApiKey::JoinGroup | ApiKey::SyncGroup
            );
            tokio::select! {
                biased;
                response = api::serve(&request, frame, &mut cursors) => std::future::ready(Ok(response?)).boxed(),
                () = closed(&mut input), if may_wait => return Ok(()),
            }
        };
        responses.send(response).await.map_err(|_| Code::NetworkException)?;
        // Clients resolve a broker's name only when they connect, so they would never follow it to the new writer.
        if request.needs_writer.into_inner() && connected.elapsed() >= RECONNECT_INTERVAL {
            return Ok(());
        }
        cursors.prune();
    }
}

async fn read_request(kafka: &Kafka, input: &mut (impl AsyncBufRead + Unpin)) -> Result<(Header, Frame)> {
    let mut frame = timeout(IDLE_TIMEOUT, Frame::read(input, Some(&kafka.request_memory))).await??;
    Ok((frame.header()?, frame))
}

/// Waits for the other requests of a producer that has a backlog, so that they share one round of replication. Returns
/// whether they arrived in time.
async fn read_window(
    kafka: &Kafka,
    input: &mut (impl AsyncBufRead + Unpin),
    received: &mut VecDeque<Result<(Header, Frame)>>,
) -> bool {
    let deadline = Instant::now() + WINDOW_TIMEOUT;
    while let Some(Ok((header, frame))) = received.back()
        && header.key == ApiKey::Produce
        && frame.is_small()
    {
        if received.len() == CLIENT_WINDOW {
            return true;
        }
        if timeout_at(deadline, input.fill_buf()).await.is_err() {
            break;
        }
        received.push_back(read_request(kafka, input).await);
    }
    false
}

/// Waits until the earlier responses have been written, so that the next request observes their effects.
async fn flush(responses: &Responses) {
    let (written, wait) = oneshot::channel::<()>();
    let marker = async move {
        drop(written);
        Ok(Response::default())
    };
    if responses.send(marker.boxed()).await.is_ok() {
        let _ = wait.await;
    }
}

/// Completes if the client disconnects without another request.
async fn closed(input: &mut (impl AsyncBufRead + Unpin)) {
    if input.fill_buf().await.is_ok_and(|buffered| !buffered.is_empty()) {
        pending().await
    }
}
