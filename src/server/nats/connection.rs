//! Serves one client after its handshake.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, interval_at, sleep, timeout};

use super::access::Access;
use super::client::{Client, Rejection, error_frame};
use super::handshake::{AUTHORIZATION_VIOLATION, Established, close};
use super::jetstream::{Forwarder, Router, Session, Upstream, is_reserved};
use super::monitor::{SYSTEM_PREFIX, Usage};
use super::protocol::{self, Operation};
use super::trace::Trace;
use super::{Framing, Nats};
use crate::base::metric_names::NATS_OPEN_CONNECTIONS;
use crate::base::net::Connection;
use crate::bus::{Message, Publisher, yield_after};
use crate::service::drained;

pub(super) const PING_INTERVAL: Duration = Duration::from_secs(120);
pub(super) const PINGS_MAX: u32 = 2;
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a draining node keeps serving a client, so that the acks of its in-flight publishes reach it.
const LAME_DUCK_DURATION: Duration = Duration::from_millis(500);
/// The read buffer grows and shrinks between these sizes with the client's traffic.
const READ_BYTES_MIN: usize = 1 << 10;
const READ_BYTES_MAX: usize = 128 << 10;

pub(super) async fn serve(nats: Arc<Nats>, socket: Connection, framing: Framing, peer: SocketAddr, id: u64) {
    let (urls, paused) = (nats.connect_urls(framing), socket.paused());
    let Some(Established {
        mut socket,
        input,
        options,
        context,
    }) = Box::pin(nats.handshake(socket, framing, peer, id)).await
    else {
        return;
    };
    let Ok(_quota) = context.open_connection() else {
        let _ = socket
            .write_all(&error_frame("maximum account active connections exceeded"))
            .await;
        return close(socket).await;
    };
    let connection = crate::service::ClientConnection::new(Some(peer));
    let protocol = if framing == Framing::Tcp { "nats" } else { "websocket" };
    let name = options.name.iter().chain(&options.lang).find(|name| !name.is_empty());
    nats.service.clients.attach(
        &connection,
        &context,
        protocol,
        name.map_or(&[], |name| name.as_bytes()),
    );
    nats.service.audit.count_sign_in(&context, "nats.sign_in");
    let client = Client::new(&nats, id, peer, options, Access::new(context));
    let mut reader = Reader::register(nats.clone(), client.clone());
    let forwarder = reader.router.forwarder.clone();
    let (input_half, output_half) = tokio::io::split(&mut socket);
    // A failed write does not stop the reader, because a client may close its socket immediately after a publish.
    let read = async {
        tokio::select! {
            biased;
            () = paused => {}
            () = reader.run(input_half, input) => {}
            () = watch(&nats, &client, &forwarder, urls) => {}
            // As in nats-server, no error is sent, so that the client reconnects.
            () = std::future::poll_fn(|cx| connection.poll_closed(cx)) => { client.outbox.abort(&[]); }
        }
        connection.close();
        drop(reader);
    };
    tokio::join!(biased; read, write(&client, output_half));
    close(socket).await;
}

async fn write(client: &Client, mut socket: impl AsyncWrite + Unpin) {
    let mut is_broken = false;
    while let Some(chunk) = client.outbox.next().await {
        let send = async {
            socket.write_all(&chunk).await?;
            socket.flush().await
        };
        if !is_broken {
            match timeout(WRITE_TIMEOUT, send).await {
                Ok(result) => is_broken = result.is_err(),
                Err(_) => return client.close_as_slow(),
            }
        }
    }
}

/// Handles the events that do not come from the client. Returns when the connection must end. `urls` are the addresses
/// that the client knows.
async fn watch(nats: &Nats, client: &Client, forwarder: &Arc<Forwarder>, mut urls: Vec<String>) {
    let (mut links, mut access, mut draining) = (
        nats.bus.watch_links(),
        nats.service.watch_access(),
        nats.draining.clone(),
    );
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    pings.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut revoked, mut unanswered, mut last_input) = (pin!(client.access.context.revoked()), 0, client.started);
    let mut expired = pin!(client.access.context.token_expired());
    let send_info = || {
        if client.options.protocol > Some(0) {
            client.send(&nats.info_frame(client.options.framing, client.id, client.peer, None));
        }
    };
    let mut deliver_subjects = nats.regions.deliver_subjects_changed.subscribe();
    deliver_subjects.mark_changed();
    links.mark_changed();
    access.mark_changed();
    loop {
        tokio::select! {
            () = client.outbox.closed() => return,
            _ = &mut revoked => {
                client.outbox.abort(&error_frame(AUTHORIZATION_VIOLATION));
                return;
            }
            // The protocol cannot renew a token. No error is sent, because some clients would not reconnect after one.
            () = &mut expired => return,
            () = client.has_exhausted.notified() => client.remove_exhausted(),
            Ok(()) = access.changed() => client.remove_denied(),
            Ok(()) = deliver_subjects.changed() => {
                client.filters().iter().for_each(|filter| forwarder.subscribed(filter));
            }
            Ok(()) = links.changed() => {
                if std::mem::replace(&mut urls, nats.connect_urls(client.options.framing)) != urls {
                    send_info();
                }
            }
            _ = pings.tick() => {
                let is_silent = std::mem::replace(&mut last_input, *client.last_input.lock()) == last_input;
                unanswered = if is_silent { unanswered + 1 } else { 0 };
                if unanswered >= PINGS_MAX {
                    nats.totals.stale_connections.fetch_add(1, Relaxed);
                    return client.send_error("Stale Connection");
                }
                client.send(b"PING\r\n");
            }
            () = drained(&mut draining) => {
                send_info();
                return sleep(LAME_DUCK_DURATION).await;
            }
        }
    }
}

/// Handles a client's operations in order. Dropping it unregisters the client.
struct Reader {
    nats: Arc<Nats>,
    client: Arc<Client>,
    publisher: Publisher,
    jetstream: Session,
    router: Router,
}

impl Reader {
    fn register(nats: Arc<Nats>, client: Arc<Client>) -> Self {
        nats.clients.lock().insert(client.id, client.clone());
        metrics::gauge!(NATS_OPEN_CONNECTIONS).increment(1);
        let mut publisher = Publisher::default();
        publisher.no_echo = (client.options.echo == Some(false)).then_some(client.id);
        let forwarder = Forwarder::new(nats.clone(), client.clone());
        Self {
            jetstream: Session::new(nats.clone(), client.clone(), Upstream::Client(forwarder.clone())),
            router: Router::new(forwarder),
            nats,
            client,
            publisher,
        }
    }

    async fn run(&mut self, mut socket: impl AsyncRead + Unpin, mut input: Vec<u8>) {
        let mut read_size = READ_BYTES_MIN;
        loop {
            let mut parsed = 0;
            let result = loop {
                match protocol::parse(&input[parsed..], self.nats.options.payload_max) {
                    Ok(Some((operation, length))) => {
                        parsed += length;
                        self.handle(operation);
                    }
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(error),
                }
                if self.jetstream.has_request() {
                    self.jetstream.flush().await;
                }
                if self.publisher.needs_pause() {
                    self.publisher.pace().await;
                }
            };
            self.jetstream.flush().await;
            self.router.flush().await;
            if let Err(error) = result {
                return self.client.send_error(error);
            }
            self.publisher.pace().await;
            input.drain(..parsed);
            input.shrink_to(2 * (input.len() + read_size));
            input.reserve(read_size);
            let Ok(read @ 1..) = socket.read_buf(&mut input).await else {
                return;
            };
            read_size = (2 * read).max(read_size / 2).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            *self.client.last_input.lock() = SystemTime::now();
            yield_after(read).await;
        }
    }

    fn handle(&mut self, operation: Operation<'_>) {
        let result = match operation {
            Operation::Publish {
                subject,
                reply,
                headers,
                payload,
            } => {
                let message = Message {
                    subject,
                    reply,
                    headers,
                    payload,
                    ..Message::default()
                };
                match Trace::parse(headers) {
                    None => self.publish(message),
                    Some(trace) => self.publish_traced(message, &trace),
                }
            }
            Operation::Subscribe { filter, queue, sid } => self
                .client
                .subscribe(&self.nats.bus, filter, queue, sid)
                .map(|()| self.router.forwarder.subscribed(filter)),
            Operation::Unsubscribe { sid, max } => {
                self.client.unsubscribe(sid, max);
                self.router.forwarder.unsubscribed();
                Ok(())
            }
            // The handshake has applied the first `CONNECT`. A connection cannot change its user.
            Operation::Connect(_) => Ok(()),
            Operation::Ping => return self.client.send(b"PONG\r\n"),
            Operation::Pong => return,
        };
        match result {
            Ok(()) if self.client.options.verbose != Some(false) => self.client.send(b"+OK\r\n"),
            Ok(()) => {}
            Err(rejection) => self.client.send_error(rejection),
        }
    }

    #[cold]
    fn publish_traced(&mut self, message: Message<'_>, trace: &Trace<'_>) -> Result<(), Rejection> {
        let (access, subject) = (&self.client.access, message.subject);
        if !access.may_direct_to(trace.destination) {
            return Err(Rejection::PublishDenied(trace.destination.to_owned()));
        }
        let stream = if is_reserved(subject) {
            None
        } else {
            self.nats.service.stream_for_subject(&access.namespace, subject)
        };
        let stream = stream.as_ref().map(|stream| &*stream.spec.name);
        let result = if !trace.is_probe {
            self.publish(message)
        } else if access.may_publish(subject, stream) {
            Ok(())
        } else {
            Err(Rejection::PublishDenied(subject.to_owned()))
        };
        trace.report(&self.nats, &self.client, &message, stream, result.as_ref().err());
        result
    }

    fn publish(&mut self, message: Message<'_>) -> Result<(), Rejection> {
        let (access, subject) = (&self.client.access, message.subject);
        let message = Message {
            namespace: &access.namespace,
            ..message
        };
        self.client.received.record(&message);
        if !access.may_direct_to(message.reply) {
            return Err(Rejection::ReplyDenied(message.reply.to_owned()));
        }
        if self.router.intercept(&mut self.jetstream, &message) {
            return Ok(());
        }
        if self.client.options.pedantic == Some(true) && subject.split('.').any(|token| matches!(token, "" | "*" | ">"))
        {
            return Err(Rejection::InvalidSubject);
        }
        let mut stream = None;
        if !is_reserved(subject) {
            stream = self.nats.service.stream_for_subject(&access.namespace, subject);
            if let Some(destination) = self.router.destination(stream.as_deref(), &message) {
                let is_allowed = access.may_broadcast(subject, destination.stream());
                if is_allowed {
                    self.nats.bus.publish(&message, &mut self.publisher);
                }
                self.router.store(destination, &message, !is_allowed);
                return Ok(());
            }
        } else if let Some(call) = subject.strip_prefix(SYSTEM_PREFIX) {
            let result = self.nats.system_request(&self.client, call, &message);
            return result.inspect_err(|_| self.jetstream.caller().no_responders(message.reply, subject));
        }
        if !access.may_publish(subject, stream.as_ref().map(|stream| &*stream.spec.name)) {
            return Err(Rejection::PublishDenied(subject.to_owned()));
        }
        let receivers = self.nats.bus.publish(&message, &mut self.publisher);
        match stream {
            Some(stream) => self.jetstream.store(stream, &message),
            None if receivers == 0 && !message.reply.is_empty() => {
                self.jetstream.caller().no_responders(message.reply, subject)
            }
            None => {}
        }
        Ok(())
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let (client, totals) = (&self.client, &self.nats.totals);
        client.unsubscribe_all();
        client.outbox.close();
        self.router.forwarder.unsubscribed();
        let mut clients = self.nats.clients.lock();
        clients.remove(&client.id);
        let usage = Usage::of(&client.received, &client.sent);
        totals
            .closed
            .lock()
            .entry(client.access.namespace.clone())
            .or_default()
            .merge(&usage);
        metrics::gauge!(NATS_OPEN_CONNECTIONS).decrement(1);
    }
}
