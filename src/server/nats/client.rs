//! The state of a connected client that other tasks use: its output and its subscriptions.

use std::collections::HashMap;
use std::fmt::NumBuffer;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::access::Access;
use super::handshake::ClientOptions;
use super::{Nats, Totals};
use crate::base::metric_names::NATS_SLOW_CONSUMERS_TOTAL;
use crate::bus::{
    Bus, Holder, Interest, Message, Outbox, Publisher, Subscriber, Subscription, Traffic, is_valid_filter,
};
use crate::model::subject::texts_overlap;

const CLIENT_SUBSCRIPTIONS_MAX: usize = 10_000;
const NODE_SUBSCRIPTIONS_MAX: usize = 500_000;

/// Returns `true` if a client that has `count` subscriptions may add one.
pub(super) fn has_subscription_capacity(bus: &Bus, count: usize) -> bool {
    count < CLIENT_SUBSCRIPTIONS_MAX && bus.subscriptions() < NODE_SUBSCRIPTIONS_MAX
}

pub(super) fn error_frame(text: &str) -> Vec<u8> {
    format!("-ERR '{text}'\r\n").into_bytes()
}

/// An operation was rejected, but the connection stays open. The texts are those of nats-server.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("Invalid Subject")]
    InvalidFilter,
    #[error("Invalid Publish Subject")]
    InvalidSubject,
    #[error("maximum subscriptions exceeded")]
    TooManySubscriptions,
    #[error("Permissions Violation for Subscription to \"{0}\"")]
    SubscribeDenied(String),
    #[error("Permissions Violation for Publish to \"{0}\"")]
    PublishDenied(String),
    #[error("Permissions Violation for Publish with Reply of \"{0}\"")]
    ReplyDenied(String),
}

pub(super) struct Client {
    pub id: u64,
    pub peer: SocketAddr,
    pub options: ClientOptions,
    pub access: Access,
    pub outbox: Arc<Outbox>,
    pub started: SystemTime,
    pub last_input: Mutex<SystemTime>,
    pub received: Traffic,
    pub sent: Traffic,
    totals: Arc<Totals>,
    /// By the ID that the client has chosen.
    subscriptions: Mutex<HashMap<String, (Subscription, Arc<Receiver>)>>,
    /// The IDs of subscriptions that have reached their message limit. They cannot be removed during a delivery.
    exhausted: Mutex<Vec<String>>,
    pub has_exhausted: Notify,
}

impl Client {
    pub fn new(nats: &Nats, id: u64, peer: SocketAddr, options: ClientOptions, access: Access) -> Arc<Self> {
        Arc::new(Self {
            id,
            peer,
            options,
            access,
            outbox: nats.bus.new_outbox(),
            started: SystemTime::now(),
            last_input: Mutex::new(SystemTime::now()),
            received: Traffic::default(),
            sent: Traffic::default(),
            totals: nats.totals.clone(),
            subscriptions: Mutex::default(),
            exhausted: Mutex::default(),
            has_exhausted: Notify::new(),
        })
    }

    pub fn send(&self, frame: &[u8]) {
        self.push(&mut Publisher::default(), |out| out.extend_from_slice(frame));
    }

    pub fn send_error(&self, error: impl ToString) {
        self.send(&error_frame(&error.to_string()));
    }

    /// Sends a response to this connection only, regardless of who else subscribes to `subject`.
    pub fn respond_privately(&self, subject: &str, payload: &[u8]) {
        let message = Message {
            subject,
            payload,
            ..Message::default()
        };
        for receiver in self.receivers() {
            if !subject.is_empty() && texts_overlap(&receiver.filter, subject) {
                receiver.deliver(&message, &mut Publisher::default());
            }
        }
    }

    fn push(&self, publisher: &mut Publisher, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let is_queued = self.outbox.push(publisher, write);
        if !is_queued {
            self.close_as_slow();
        }
        is_queued
    }

    pub fn close_as_slow(&self) {
        if self.outbox.abort(b"-ERR 'Slow Consumer'\r\n") {
            self.totals
                .closed
                .lock()
                .entry(self.access.namespace.clone())
                .or_default()
                .slow_consumers += 1;
            metrics::counter!(NATS_SLOW_CONSUMERS_TOTAL).increment(1);
            tracing::warn!(peer = %self.peer, name = self.options.name, "disconnecting a NATS client that reads too slowly");
        }
    }

    pub fn subscribe(self: &Arc<Self>, bus: &Arc<Bus>, filter: &str, queue: &str, sid: &str) -> Result<(), Rejection> {
        if !is_valid_filter(filter) {
            return Err(Rejection::InvalidFilter);
        }
        if !self.access.may_subscribe(filter) {
            return Err(Rejection::SubscribeDenied(filter.to_owned()));
        }
        self.remove_exhausted();
        let mut subscriptions = self.subscriptions.lock();
        if !has_subscription_capacity(bus, subscriptions.len()) {
            return Err(Rejection::TooManySubscriptions);
        }
        subscriptions.entry(sid.to_owned()).or_insert_with(|| {
            let receiver = Arc::new(Receiver {
                client: self.clone(),
                sid: sid.to_owned(),
                filter: filter.into(),
                queue: queue.into(),
                was_denied: AtomicBool::new(false),
                delivered: AtomicU64::new(0),
                max: AtomicU64::new(u64::MAX),
            });
            let interest = Interest {
                namespace: self.access.namespace.clone(),
                filter: filter.to_owned(),
                queue: queue.to_owned(),
            };
            (bus.subscribe(interest, receiver.clone()), receiver)
        });
        Ok(())
    }

    pub fn unsubscribe(&self, sid: &str, max: u64) {
        let mut subscriptions = self.subscriptions.lock();
        let Some((_, receiver)) = subscriptions.get(sid) else {
            return;
        };
        receiver.max.store(max, Relaxed);
        if receiver.is_exhausted() {
            subscriptions.remove(sid);
        }
    }

    pub fn remove_exhausted(&self) {
        let exhausted = std::mem::take(&mut *self.exhausted.lock());
        let mut subscriptions = self.subscriptions.lock();
        for sid in exhausted {
            if subscriptions
                .get(&sid)
                .is_some_and(|(_, receiver)| receiver.is_exhausted())
            {
                subscriptions.remove(&sid);
            }
        }
    }

    /// Ends the subscriptions that the client's grants no longer allow.
    pub fn remove_denied(&self) {
        self.access.refresh();
        let mut subscriptions = self.subscriptions.lock();
        for (_, (denied, _)) in
            subscriptions.extract_if(|_, (held, _)| !self.access.may_subscribe(&held.interest.filter))
        {
            self.send_error(Rejection::SubscribeDenied(denied.interest.filter.clone()));
        }
    }

    pub fn unsubscribe_all(&self) {
        self.subscriptions.lock().clear();
    }

    pub fn subscription_count(&self) -> usize {
        self.subscriptions.lock().len()
    }

    pub fn receivers(&self) -> Vec<Arc<Receiver>> {
        self.subscriptions
            .lock()
            .values()
            .map(|(_, receiver)| receiver.clone())
            .collect()
    }

    pub fn filters(&self) -> Vec<String> {
        self.subscriptions
            .lock()
            .values()
            .map(|(held, _)| held.interest.filter.clone())
            .collect()
    }
}

/// Writes the messages of one subscription to its client.
pub(super) struct Receiver {
    pub client: Arc<Client>,
    pub sid: String,
    pub filter: Box<str>,
    pub queue: Box<str>,
    /// The client has been notified that it may not receive a consumer's messages.
    was_denied: AtomicBool,
    pub delivered: AtomicU64,
    max: AtomicU64,
}

impl Receiver {
    /// The subscription stays. Otherwise any user who may publish to its subject could end it with a delivery.
    pub fn notify_denied(&self) {
        if !self.was_denied.swap(true, Relaxed) {
            self.client
                .send_error(Rejection::SubscribeDenied(self.filter.to_string()));
        }
    }

    pub fn is_subscribed(self: &Arc<Self>) -> bool {
        let subscriptions = self.client.subscriptions.lock();
        subscriptions
            .get(&self.sid)
            .is_some_and(|(_, current)| Arc::ptr_eq(current, self))
    }

    fn is_exhausted(&self) -> bool {
        self.delivered.load(Relaxed) >= self.max.load(Relaxed)
    }

    fn encode(&self, message: &Message<'_>, out: &mut Vec<u8>) {
        let headers = if self.client.options.headers == Some(true) {
            message.headers
        } else {
            &[]
        };
        let subject = if message.stream.is_empty() {
            message.subject
        } else {
            message.stored_subject
        };
        let mut header_size = NumBuffer::new();
        let (verb, header_size) = if headers.is_empty() {
            ("MSG", "")
        } else {
            ("HMSG", headers.len().format_into(&mut header_size))
        };
        for word in [verb, subject, &self.sid, message.reply, header_size] {
            if !word.is_empty() {
                out.extend_from_slice(word.as_bytes());
                out.push(b' ');
            }
        }
        let mut size = NumBuffer::new();
        let size = (headers.len() + message.payload.len()).format_into(&mut size);
        out.reserve(size.len() + headers.len() + message.payload.len() + 4);
        for part in [size.as_bytes(), b"\r\n", headers, message.payload, b"\r\n"] {
            out.extend_from_slice(part);
        }
    }
}

impl Subscriber for Receiver {
    fn holder(&self) -> Option<Holder<'_>> {
        Some(Holder {
            client: self.client.id,
            name: self.client.options.name.as_deref(),
            filter: &self.filter,
            queue: &self.queue,
        })
    }

    fn may_consume(&self, deliver_subject: &str, stream: &str, consumer: &str, stored_subject: &str) -> bool {
        if *self.filter != *deliver_subject {
            return false;
        }
        let is_allowed = self.client.access.may_receive(stream, consumer, stored_subject);
        if !is_allowed {
            self.notify_denied();
        }
        is_allowed
    }

    fn deliver(&self, message: &Message<'_>, publisher: &mut Publisher) -> bool {
        let client = &self.client;
        if publisher.no_echo == Some(client.id) {
            return false;
        }
        if publisher.authorized != Some(client.id) && !client.access.accept(message) {
            if *self.filter == *message.subject {
                self.notify_denied();
            }
            return false;
        }
        let (delivered, max) = (self.delivered.fetch_add(1, Relaxed) + 1, self.max.load(Relaxed));
        if delivered > max {
            return false;
        }
        if delivered == max {
            client.exhausted.lock().push(self.sid.clone());
            client.has_exhausted.notify_one();
        }
        client.sent.record(message);
        client.push(publisher, |out| self.encode(message, out))
    }
}
