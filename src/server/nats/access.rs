//! The permissions of core NATS subjects. They belong to no stream, so they need a grant on the stream pattern `*`.
//!
//! A push consumer sends from the shard's leader, but only a subscriber's node knows the subscriber's user. In a closed
//! cluster, the leader sends a page only after some node has confirmed that a subscriber may receive all of its subjects.
//! That costs one round trip unless the subscriber is local. A node whose members of a queue group decline a message passes
//! it to another node. If the last worker is revoked while a page is in flight, the effect is that of a disconnect.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use crate::bus::{Message, ReplyAddress};
use crate::service::{Permission, RequestContext, Subjects, is_inbox};
use crate::wire::v1::{AccessMode, Action};

/// A client can answer at least this many of its most recent requests without a grant.
const REPLIES_MAX: usize = 8_192;

/// Returns the stored consumer that has sent a message, or an empty string for an advisory or an ordered consumer.
///
/// The server writes the reply subject of a delivery, which has five numbers after the consumer's name. In the short form,
/// the time has a stored consumer's tag as its nanoseconds, which are zero only for an ordered consumer.
pub(super) fn consumer_of<'a>(delivery: &Message<'a>) -> &'a str {
    let reply = match delivery.reply.strip_suffix("._") {
        Some(long_form) => long_form,
        None if delivery
            .reply
            .rsplit('.')
            .nth(1)
            .is_some_and(|time| time.ends_with("000")) =>
        {
            return "";
        }
        None => delivery.reply,
    };
    reply.rsplit('.').nth(5).unwrap_or_default()
}

pub(super) struct Access {
    pub context: RequestContext,
    pub namespace: String,
    /// The linked cluster to which the client is connected. `None` for a client of this cluster.
    pub link: Option<String>,
    is_open: AtomicBool,
    /// Hashes of the reply subjects that the client may publish to once, in two generations.
    replies: Mutex<[HashSet<u128>; 2]>,
}

impl Access {
    pub fn new(context: RequestContext) -> Self {
        Self {
            namespace: context.nats_namespace(),
            link: None,
            is_open: AtomicBool::new(context.mode() == AccessMode::Open),
            replies: Mutex::default(),
            context,
        }
    }

    /// Applies a change of the access mode.
    pub fn refresh(&self) {
        self.is_open.store(self.context.mode() == AccessMode::Open, Relaxed);
    }

    pub fn is_open(&self) -> bool {
        self.is_open.load(Relaxed)
    }

    /// See [`RequestContext::uncounted`].
    pub fn uncounted(&self) -> Self {
        Self {
            namespace: self.namespace.clone(),
            link: self.link.clone(),
            ..Self::new(self.context.uncounted())
        }
    }

    pub fn may_receive(&self, stream: &str, consumer: &str, subject: &str) -> bool {
        self.context
            .require_delivery(&self.namespace, stream, consumer, subject)
            .is_ok()
    }

    pub fn may_subscribe(&self, filter: &str) -> bool {
        self.is_open()
            || is_inbox(filter)
            || self
                .context
                .require(Permission::core(Action::Read, &self.namespace, filter))
                .is_ok()
    }

    fn take_reply(&self, subject: &str) -> bool {
        let hash = xxh3_128(subject.as_bytes());
        self.replies.lock().iter_mut().any(|replies| replies.remove(&hash))
    }

    /// Returns `true` if subscribers may receive a publish that another cluster stores. That cluster checks its own
    /// grants, so a denial is not counted here.
    pub fn may_broadcast(&self, subject: &str, stream: &str) -> bool {
        self.is_open()
            || self.take_reply(subject)
            || self.context.allows(Permission::on(
                Action::Publish,
                &self.namespace,
                stream,
                Subjects::One(subject),
            ))
    }

    /// `stream` is the stream that stores the subject, if there is one.
    pub fn may_publish(&self, subject: &str, stream: Option<&str>) -> bool {
        if self.is_open() || self.take_reply(subject) {
            return true;
        }
        let subject = ReplyAddress::parse(subject).map_or(subject, |address| address.subject);
        let permission = match stream {
            Some(stream) => Permission::on(Action::Publish, &self.namespace, stream, Subjects::One(subject)),
            None => Permission::core(Action::Publish, &self.namespace, subject),
        };
        self.context.require(permission).is_ok()
    }

    /// Returns `true` if the client may have replies or deliveries sent to a subject.
    pub fn may_direct_to(&self, subject: &str) -> bool {
        subject.is_empty() || is_inbox(subject) || self.may_publish(subject, None)
    }

    /// Checks a message that matches one of the client's subscriptions, and allows one reply to it.
    pub fn accept(&self, message: &Message<'_>) -> bool {
        if self.is_open() {
            return true;
        }
        // Anyone who can see a push consumer knows its inbox, so the subscription alone proves nothing.
        if !message.stream.is_empty() {
            return self.may_receive(message.stream, consumer_of(message), message.stored_subject);
        }
        // A wildcard grant can cover other users' inboxes, but must not reveal the streams that they read.
        if let Some(requester) = message.requester() {
            return requester == self.context.user() || self.may_subscribe(">");
        }
        if !message.reply.is_empty() {
            let [young, old] = &mut *self.replies.lock();
            if young.len() >= REPLIES_MAX {
                *old = std::mem::take(young);
            }
            young.insert(xxh3_128(message.reply.as_bytes()));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_an_ack_subject_name_only_a_stored_consumer() {
        for (reply, consumer) in [
            ("$JS.ACK.payments.fraud.01.002.3.4.5", "fraud"),
            ("$JS.ACK._.ab12-1.payments.fraud.1.2.3.4000.5._", "fraud"),
            ("$JS.ACK.payments.ordered.1.2.3.4000.5", ""),
            ("", ""),
        ] {
            let delivery = Message {
                reply,
                ..Message::default()
            };
            assert_eq!(consumer_of(&delivery), consumer);
        }
    }
}
