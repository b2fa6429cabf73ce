//! At-most-once delivery of messages that are not stored, within a node, a cluster and between clusters.
//!
//! A message goes to the local subscribers, and once over each link whose other end has a matching subscription.
//!
//! - A *route* connects two nodes. It has its own connection, so that core traffic never queues ahead of Raft's.
//!   Subscriptions travel in order with messages, so a reply subject is known before its request arrives.
//! - Between clusters, each node sends to one remote node, which announces the subscriptions of its whole cluster and
//!   forwards messages within that cluster.
//! - The publisher's node picks the node for each queue group, weighted by its members.
//!
//! gRPC publishes bypass the bus, because each message would have to be matched against the subscriptions.

mod envelope;
mod frame;
mod link;
mod outbox;
mod reassign;
mod routes;
mod table;

use mainstem_control as control;
use mainstem_core::{base, wire};
use mainstem_protocol::model;
use mainstem_raft as raft;

use std::cell::Cell;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::{Notify, watch};

pub use self::envelope::{Envelope, EnvelopeKind};
pub use self::link::{Link, LinkKind, LinkReceiver, Traffic, yield_after};
pub use self::outbox::{Outbox, PendingBytes};
use self::table::{Group, Table};
use crate::wire::internal as pb;

/// The prefix of a reply subject that has crossed a gateway. It is followed by the requester's cluster and node, so
/// that the reply can be routed before the requester's subscription is known in the other cluster.
const GATEWAY_REPLY_PREFIX: &str = "_GR_.";
/// The namespace of messages between the nodes themselves. It is not a valid name for a client's namespace.
pub const NODE_NAMESPACE: &str = "$node";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Message<'a> {
    pub namespace: &'a str,
    /// The subject that selects the subscribers.
    pub subject: &'a str,
    /// Empty if no reply is expected.
    pub reply: &'a str,
    /// For a message that a consumer delivers, its stream and its subject in that stream. Otherwise both are empty,
    /// except in a [private response](Self::response_for).
    pub stream: &'a str,
    pub stored_subject: &'a str,
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

impl<'a> Message<'a> {
    /// Starts a response that is private to a user. The name travels in `stored_subject`, which a message without a
    /// stream does not use otherwise.
    pub fn response_for(user: &'a str) -> Self {
        Self {
            stored_subject: user,
            ..Self::default()
        }
    }

    /// Returns the user to whom a response is private.
    pub fn requester(&self) -> Option<&'a str> {
        (self.stream.is_empty() && !self.stored_subject.is_empty()).then_some(self.stored_subject)
    }
}

/// Receives the messages of one subscription.
pub trait Subscriber: Send + Sync {
    /// Returns `false` if the message was declined. Must not block or call the bus.
    fn deliver(&self, message: &Message<'_>, publisher: &mut Publisher) -> bool;

    /// Returns `true` if this is a worker on a consumer's deliver subject that may receive a stored message.
    fn may_consume(&self, _deliver_subject: &str, _stream: &str, _consumer: &str, _stored_subject: &str) -> bool {
        false
    }

    /// Returns `None` unless a client holds the subscription.
    fn holder(&self) -> Option<Holder<'_>> {
        None
    }
}

/// Describes a client's subscription.
pub struct Holder<'a> {
    pub client: u64,
    pub name: Option<&'a str>,
    pub filter: &'a str,
    pub queue: &'a str,
}

/// The sender of a series of messages.
#[derive(Default)]
pub struct Publisher {
    /// The client whose own subscriptions must not receive the messages.
    pub no_echo: Option<u64>,
    /// The client whose grants for the messages have been checked by another cluster.
    pub authorized: Option<u64>,
    congested: Option<Arc<Outbox>>,
    /// The number of deliveries since the last pause.
    deliveries: usize,
}

impl Publisher {
    /// Returns `true` if a receiver of the earlier messages has fallen behind.
    pub fn is_congested(&self) -> bool {
        self.congested.as_ref().is_some_and(|outbox| outbox.is_congested())
    }

    /// Returns `true` if [`pace`](Self::pace) must be called before the next message. With many subscribers, even a
    /// small input is a lot of work.
    pub fn needs_pause(&self) -> bool {
        self.deliveries >= 4_096
    }

    /// Lets other tasks run, and applies backpressure: waits briefly for a receiver that has fallen behind.
    pub async fn pace(&mut self) {
        if self.needs_pause() {
            self.deliveries = 0;
            tokio::task::yield_now().await;
        }
        if let Some(outbox) = self.congested.take() {
            outbox.stall().await;
        }
    }

    /// Waits until that receiver has caught up or is closed. Cancel safe.
    pub async fn drained(&self) {
        if let Some(outbox) = &self.congested {
            outbox.drained().await;
        }
    }
}

/// A subject filter with its queue group, which is empty for a plain subscription.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Interest {
    pub namespace: String,
    pub filter: String,
    pub queue: String,
}

/// Unsubscribes when it is dropped.
pub struct Subscription {
    bus: Arc<Bus>,
    pub interest: Interest,
    subscriber: Arc<dyn Subscriber>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let remove = |group: &mut Group| group.local.retain(|other| !Arc::ptr_eq(other, &self.subscriber));
        self.bus.change_interest(&self.interest, remove);
    }
}

/// How far a message may still travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    Node,
    Cluster,
    Supercluster,
}

/// One node's part of the bus.
pub struct Bus {
    hello: pb::BusHello,
    table: RwLock<Table>,
    pending: Arc<PendingBytes>,
    interest_changed: Notify,
    links_changed: watch::Sender<()>,
}

impl Bus {
    /// Creates the bus of the node that `hello` describes. All of its outboxes together hold about `pending_max` bytes
    /// at most, and each about `outbox_max`.
    pub fn new(hello: pb::BusHello, pending_max: usize, outbox_max: usize) -> Arc<Self> {
        Arc::new(Self {
            hello,
            table: RwLock::default(),
            pending: Arc::new(PendingBytes::new(pending_max, outbox_max)),
            interest_changed: Notify::new(),
            links_changed: watch::Sender::new(()),
        })
    }

    pub fn hello(&self) -> &pb::BusHello {
        &self.hello
    }

    pub fn new_outbox(&self) -> Arc<Outbox> {
        Arc::new(Outbox::new(self.pending.clone()))
    }

    /// Adds a subscription. The caller must have validated its filter.
    pub fn subscribe(self: &Arc<Self>, interest: Interest, subscriber: Arc<dyn Subscriber>) -> Subscription {
        self.change_interest(&interest, |group| group.local.push(subscriber.clone()));
        Subscription {
            bus: self.clone(),
            interest,
            subscriber,
        }
    }

    fn change_interest(&self, interest: &Interest, change: impl FnOnce(&mut Group)) {
        self.table.write().change(interest, change);
        self.interest_changed.notify_waiters();
    }

    /// Returns the number of subscriptions on this node.
    pub fn subscriptions(&self) -> usize {
        self.table.read().subscriptions
    }

    /// Returns `true` if this cluster has a subscription whose filter equals `subject`. Unless `queue` is empty, the
    /// subscription must be in that queue group.
    pub fn has_literal_interest(&self, namespace: &str, subject: &str, queue: &str) -> bool {
        let is_wanted = |group: &Group| (queue.is_empty() || group.queue == queue) && group.members(Reach::Cluster) > 0;
        self.table.read().literal(namespace, subject).iter().any(is_wanted)
    }

    /// Waits until [`has_literal_interest`](Self::has_literal_interest) is true.
    pub async fn wait_for_literal_interest(&self, namespace: &str, subject: &str, queue: &str) {
        /// Bounds the cost of many waiters while unrelated subscriptions change.
        const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(50);
        let mut next_check = tokio::time::Instant::now();
        loop {
            let changed = self.interest_changed.notified();
            if self.has_literal_interest(namespace, subject, queue) {
                return;
            }
            changed.await;
            tokio::time::sleep_until(next_check).await;
            next_check = tokio::time::Instant::now() + CHECK_INTERVAL;
        }
    }

    /// Returns `true` if this node or a connected node has a NATS listener. Only nodes with a listener open links.
    pub fn reaches_listener(&self) -> bool {
        self.hello.has_listener || !self.table.read().links.is_empty()
    }

    pub fn links(&self) -> Vec<Arc<Link>> {
        self.table.read().links.clone()
    }

    /// Returns the links whose other end has a subscription that matches a subject.
    pub fn interested_links(&self, namespace: &str, subject: &str) -> Vec<Arc<Link>> {
        let table = self.table.read();
        let mut hops = Hops::default();
        table.matching(namespace, subject, &mut |group| {
            group.links.iter().for_each(|(link, _)| hops.add(link, ""));
        });
        hops.0.into_iter().map(|(link, _)| link.clone()).collect()
    }

    /// Returns a receiver that is notified when a link is added or removed.
    pub fn watch_links(&self) -> watch::Receiver<()> {
        self.links_changed.subscribe()
    }

    /// Publishes a client's message. Returns the number of local subscribers and links that accepted it.
    pub fn publish(&self, message: &Message<'_>, publisher: &mut Publisher) -> usize {
        self.route(message, Reach::Supercluster, None, publisher)
    }

    /// Like [`publish`](Self::publish), but the message does not leave the cluster.
    pub fn publish_in_cluster(&self, message: &Message<'_>, publisher: &mut Publisher) -> usize {
        self.route(message, Reach::Cluster, None, publisher)
    }

    /// Delivers a message. `queues` lists the queue groups that another node has assigned to this node, separated by
    /// spaces. It is `None` on the publisher's node, which assigns all groups.
    fn route(&self, message: &Message<'_>, reach: Reach, queues: Option<&str>, publisher: &mut Publisher) -> usize {
        if let Some(address) = ReplyAddress::parse(message.subject) {
            return self.route_reply(message, &address, reach, publisher);
        }
        let table = self.table.read();
        let (mut accepted, mut hops, mut groups) = (0, Hops::default(), Vec::new());
        table.matching(message.namespace, message.subject, &mut |group| {
            if group.queue.is_empty() {
                // Plain subscribers received a reassigned message when it was first sent.
                if queues.is_some_and(|queues| queues.contains(reassign::DECLINED)) {
                    return;
                }
                accepted += group
                    .local
                    .iter()
                    .filter(|local| local.deliver(message, publisher))
                    .count();
                group.links_within(reach).for_each(|(link, _)| hops.add(link, ""));
            } else if queues.is_none_or(|queues| queues.split(' ').any(|queue| queue == group.queue)) {
                groups.push(group);
            }
        });
        // Subscriptions with the same queue name form one group, even if their filters differ.
        groups.sort_unstable_by_key(|group| &group.queue);
        for groups in groups.chunk_by(|one, other| one.queue == other.queue) {
            if deliver_to_queue(groups, message, reach, &mut hops, publisher) {
                accepted += 1;
            } else if reach == Reach::Node && !message.stream.is_empty() {
                self.reassign(groups, queues.unwrap_or_default(), &mut hops);
            }
        }
        for (link, queues) in &hops.0 {
            self.forward(link, message, queues, publisher);
        }
        publisher.deliveries += accepted;
        accepted + hops.0.len()
    }

    fn forward(&self, link: &Link, message: &Message<'_>, queues: &str, publisher: &mut Publisher) {
        if link.kind == LinkKind::Route || message.reply.is_empty() || ReplyAddress::parse(message.reply).is_some() {
            return link.send(message, queues, publisher);
        }
        let (cluster, node) = (cluster_hash(&self.hello.cluster), self.hello.node_id);
        let reply = &format!("{GATEWAY_REPLY_PREFIX}{cluster:x}.{node}.{}", message.reply);
        link.send(&Message { reply, ..*message }, queues, publisher);
    }

    /// Moves a reply one hop towards the node that sent the request through a gateway.
    fn route_reply(
        &self,
        message: &Message<'_>,
        to: &ReplyAddress<'_>,
        reach: Reach,
        publisher: &mut Publisher,
    ) -> usize {
        let is_own_cluster = to.cluster == cluster_hash(&self.hello.cluster);
        if is_own_cluster && to.node == self.hello.node_id {
            return self.route(
                &Message {
                    subject: to.subject,
                    ..*message
                },
                Reach::Cluster,
                None,
                publisher,
            );
        }
        let is_next_hop = |link: &&Arc<Link>| match link.kind {
            LinkKind::Route => reach >= Reach::Cluster && is_own_cluster && link.peer.node_id == to.node,
            LinkKind::GatewayOut => reach == Reach::Supercluster && cluster_hash(&link.peer.cluster) == to.cluster,
            LinkKind::GatewayIn => false,
        };
        let table = self.table.read();
        let Some(link) = table.links.iter().find(is_next_hop) else {
            return 0;
        };
        self.forward(link, message, "", publisher);
        1
    }
}

/// The links that a message takes, each with the queue groups that its other end must serve.
#[derive(Default)]
struct Hops<'a>(Vec<(&'a Arc<Link>, String)>);

impl<'a> Hops<'a> {
    fn add(&mut self, link: &'a Arc<Link>, queue: &str) {
        match self.0.iter_mut().find(|(known, _)| Arc::ptr_eq(known, link)) {
            Some((_, queues)) if !queue.is_empty() => queues.extend([" ", queue]),
            Some(_) => {}
            None => self.0.push((link, queue.to_owned())),
        }
    }
}

/// Picks one member of a queue group at random. Another cluster is picked only if no member of this cluster accepts the
/// message. Returns `true` if the member is local.
fn deliver_to_queue<'a>(
    groups: &[&'a Group],
    message: &Message<'_>,
    reach: Reach,
    hops: &mut Hops<'a>,
    publisher: &mut Publisher,
) -> bool {
    for reach in [reach.min(Reach::Cluster), reach] {
        let members: u64 = groups.iter().map(|group| group.members(reach)).sum();
        let skip = Cell::new(rand::random_range(0..members.max(1)));
        let is_reached = |weight: u64| skip.replace(skip.get().saturating_sub(weight)) < weight;
        // The second pass tries the members before the picked one, in case all later ones decline.
        for group in groups.iter().chain(groups) {
            if group
                .local
                .iter()
                .any(|local| is_reached(1) && local.deliver(message, publisher))
            {
                return true;
            }
            if let Some((link, _)) = group.links_within(reach).find(|(_, weight)| is_reached(*weight)) {
                hops.add(link, &group.queue);
                return false;
            }
        }
    }
    false
}

/// A cluster's name may contain dots, so reply subjects use its hash.
fn cluster_hash(name: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name.as_bytes())
}

/// The parts of a reply subject that has crossed a gateway.
pub struct ReplyAddress<'a> {
    cluster: u64,
    node: u64,
    /// The subject that the requester subscribes to.
    pub subject: &'a str,
}

impl<'a> ReplyAddress<'a> {
    pub fn parse(subject: &'a str) -> Option<Self> {
        let mut tokens = subject.strip_prefix(GATEWAY_REPLY_PREFIX)?.splitn(3, '.');
        Some(Self {
            cluster: u64::from_str_radix(tokens.next()?, 16).ok()?,
            node: tokens.next()?.parse().ok()?,
            subject: tokens
                .next()
                .filter(|subject| !subject.starts_with(GATEWAY_REPLY_PREFIX))?,
        })
    }
}

/// Maximum number of tokens in a subscription's filter. It bounds the depth of the subscription table.
const FILTER_TOKENS_MAX: usize = 64;

/// Returns `true` if `filter` has no empty token, and `>` only as its last token.
pub fn is_valid_filter(filter: &str) -> bool {
    let is_valid =
        |(index, token): (usize, &str)| index < FILTER_TOKENS_MAX && !token.is_empty() && (token != ">" || index == 0);
    filter.rsplit('.').enumerate().all(is_valid)
}
