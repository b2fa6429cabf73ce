//! Serves the requests of one connection in order. Only produce requests overlap.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kafka_protocol::messages::{ApiKey, SaslAuthenticateRequest, SaslHandshakeRequest};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWrite, BufReader, BufWriter};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use crate::base::Principal;
use crate::base::io::PeerStream;
use crate::base::net::Connection;
use crate::error::{Code, Error, Result};
use crate::fetch::{self, Cursors};
use crate::frame::{Frame, Header, Response, flush_output};
use crate::handshake::{Handshake, Mechanism, login_response};
use crate::produce::Pipelines;
use crate::request::Request;
use crate::service::{ClientConnection, RequestContext, drained};
use crate::{Kafka, api};

/// Kafka's default, which clients stay below.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const TLS_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum age of a connection that is closed because it writes to a mirror.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size and number of the requests that wait for their responses. librdkafka sends a request for each partition.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
const IN_FLIGHT_MAX: usize = 512;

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
    let paused = socket.paused();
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
    context.allow_renewal();
    let (_session, listed) = (context.open_connection()?, ClientConnection::new(Some(peer)));
    kafka
        .service
        .clients
        .attach(&listed, &context, "kafka", header.client_id.as_bytes());
    kafka.service.audit.count_sign_in(&context, "kafka.sign_in");
    let (input, output) = tokio::io::split(socket);
    let (responses, queued) = mpsc::channel(IN_FLIGHT_MAX);
    let read = async {
        // The writer continues, because dropping a response would abandon its records.
        Ok(tokio::select! {
            result = read_requests(kafka, &handshake, &context, BufReader::new(input), frame.map(|frame| (header, frame)), responses) => result,
            () = drained(&mut draining) => Ok(()),
        })
    };
    let write = async {
        let mut output = BufWriter::new(output);
        let written = write_responses(queued, &mut output).await;
        // The responses before a failure are still valid.
        written.and(flush_output(&mut output).await)
    };
    tokio::select! {
        biased;
        error = context.revoked() => Err(error.into()),
        () = paused => Ok(()),
        () = poll_fn(|cx| listed.poll_closed(cx)) => Ok(()),
        result = futures_util::future::try_join(read, write) => result?.0,
    }
}

/// Responses that are ready together share a write.
async fn write_responses(
    mut queued: Receiver<BoxFuture<'static, Result<Response>>>,
    output: &mut (impl AsyncWrite + Unpin),
) -> Result<()> {
    while let Some(response) = flush_unless_ready(output, queued.recv()).await? {
        flush_unless_ready(output, response).await??.write(output).await?;
    }
    Ok(())
}

async fn flush_unless_ready<T>(output: &mut (impl AsyncWrite + Unpin), next: impl Future<Output = T>) -> Result<T> {
    let mut next = std::pin::pin!(next);
    if let Poll::Ready(ready) = futures_util::poll!(&mut next) {
        return Ok(ready);
    }
    flush_output(output).await?;
    Ok(next.await)
}

async fn read_requests(
    kafka: &Arc<Kafka>,
    handshake: &Handshake<'_>,
    context: &RequestContext,
    mut input: impl AsyncBufRead + Unpin,
    mut first: Option<(Header, Frame)>,
    responses: Responses,
) -> Result<()> {
    let (namespace, mut pipelines, mut cursors) = (context.nats_namespace(), Pipelines::default(), Cursors::default());
    let (connected, window) = (Instant::now(), Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX)));
    loop {
        let (header, frame) = match first.take() {
            Some(request) => request,
            None => {
                let since = Instant::now();
                while timeout(fetch::UNUSED_TIMEOUT, input.fill_buf()).await.is_err() {
                    cursors.prune();
                    if since.elapsed() >= IDLE_TIMEOUT {
                        return Ok(());
                    }
                }
                read_request(kafka, &mut input).await?
            }
        };
        if header.key == ApiKey::SaslHandshake {
            reauthenticate(handshake, context, (header, frame), &mut input, &responses).await?;
            continue;
        }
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
            let bytes = frame.bytes.len().min(IN_FLIGHT_BYTES_MAX) as u32;
            let permit = window.clone().acquire_many_owned(bytes).await;
            let acks = request.produce(frame, &mut pipelines).await?;
            acks.inspect(|_| drop(permit)).boxed()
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

/// Repeats the SASL exchange that `frame` starts, and moves the connection to the new credential.
async fn reauthenticate(
    handshake: &Handshake<'_>,
    context: &RequestContext,
    (header, mut frame): (Header, Frame),
    input: &mut (impl AsyncBufRead + Unpin),
    responses: &Responses,
) -> Result<()> {
    let (mechanism, response) = Mechanism::negotiate(&frame.decode::<SaslHandshakeRequest>(header.version)?);
    drop(frame);
    send(responses, header.respond(&response)?).await?;
    let mechanism = mechanism.map_err(|error| error.code)?;
    let (header, mut frame) = read_request(handshake.kafka, input).await?;
    if header.key != ApiKey::SaslAuthenticate {
        let why = "SaslAuthenticate must follow SaslHandshake";
        return Err(Error::new(Code::IllegalSaslState, why));
    }
    let request: SaslAuthenticateRequest = frame.decode(header.version)?;
    let newer = handshake.log_in(mechanism, &request.auth_bytes).await;
    let renewed = newer.and_then(|newer| match context.renew(&newer) {
        Ok(()) => Ok(newer),
        Err(error) => Err(Error::new(Code::SaslAuthenticationFailed, error.message)),
    });
    if let Some(response) = login_response(&renewed) {
        send(responses, header.respond(&response)?).await?;
    }
    renewed.map(drop)
}

async fn send(responses: &Responses, response: Response) -> Result<()> {
    let sent = responses.send(std::future::ready(Ok(response)).boxed()).await;
    sent.map_err(|_| Code::NetworkException.into())
}

async fn read_request(kafka: &Kafka, input: &mut (impl AsyncBufRead + Unpin)) -> Result<(Header, Frame)> {
    let mut frame = timeout(IDLE_TIMEOUT, Frame::read(input, Some(&kafka.request_memory))).await??;
    Ok((frame.header()?, frame))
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
