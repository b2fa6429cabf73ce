//! A connection to the bus of another node, independent of its transport.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use prost::Message as _;

use super::frame::Frame;
use super::{Bus, Interest, Message, NODE_NAMESPACE, Outbox, Publisher, Reach, is_valid_filter};
use crate::base::metric_names::NATS_DROPPED_MESSAGES_TOTAL;
use crate::wire::internal as pb;

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of distinct subscriptions behind one link.
const INTERESTS_MAX: usize = 4_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkKind {
    /// Exchanges messages and subscriptions with a node of this cluster.
    Route,
    /// Sends messages to another cluster, and receives the subscriptions of that whole cluster.
    GatewayOut,
    /// The other end of [`LinkKind::GatewayOut`].
    GatewayIn,
}

/// Counts the messages and payload bytes in one direction.
#[derive(Default)]
pub struct Traffic {
    pub messages: AtomicU64,
    pub bytes: AtomicU64,
}

impl Traffic {
    pub fn record(&self, message: &Message<'_>) {
        self.messages.fetch_add(1, Relaxed);
        self.bytes
            .fetch_add((message.headers.len() + message.payload.len()) as u64, Relaxed);
    }
}

pub struct Link {
    pub kind: LinkKind,
    pub peer: pb::BusHello,
    pub started: SystemTime,
    pub outbox: Arc<Outbox>,
    pub sent: Traffic,
    pub received: Traffic,
    /// The number of distinct subscriptions behind the link.
    pub interests: AtomicU64,
}

impl Link {
    pub(super) fn send(&self, message: &Message<'_>, queues: &str, publisher: &mut Publisher) {
        if self
            .outbox
            .push(publisher, |out| Frame::Message(*message, queues).encode(out))
        {
            self.sent.record(message);
        } else {
            metrics::counter!(NATS_DROPPED_MESSAGES_TOTAL).increment(1);
        }
    }

    pub(super) fn announce(&self, interest: [&str; 3], members: u32) {
        self.outbox
            .push_control(|out| Frame::Interest(interest, members).encode(out));
    }
}

/// The receiving half of a link. Dropping it closes the link and removes the subscriptions behind it.
pub struct LinkReceiver {
    bus: Arc<Bus>,
    kind: LinkKind,
    outbox: Arc<Outbox>,
    link: Option<Arc<Link>>,
    interests: HashSet<Interest>,
}

impl Bus {
    /// Creates a link. The transport must send the returned chunks, and pass the peer's chunks to the receiver.
    pub fn open_link(self: &Arc<Self>, kind: LinkKind) -> (BoxStream<'static, Bytes>, LinkReceiver) {
        let outbox = self.new_outbox();
        let chunks = stream::iter([Bytes::from(self.hello.encode_to_vec())]).chain(outbox.chunks());
        let receiver = LinkReceiver {
            bus: self.clone(),
            kind,
            outbox,
            link: None,
            interests: HashSet::new(),
        };
        (chunks.fuse().boxed(), receiver)
    }
}

impl LinkReceiver {
    /// Handles the peer's chunks until the link ends. `cluster` is the peer's authenticated cluster.
    pub async fn run(mut self, cluster: &str, chunks: BoxStream<'static, Bytes>) {
        let outbox = self.outbox.clone();
        let mut chunks = std::pin::pin!(chunks.take_until(outbox.closed()));
        let first = tokio::time::timeout(HELLO_TIMEOUT, chunks.next()).await.ok().flatten();
        let Some(hello) = first.and_then(|chunk| pb::BusHello::decode(chunk).ok()) else {
            return;
        };
        let link = self.register(pb::BusHello {
            cluster: cluster.to_owned(),
            ..hello
        });
        let mut publisher = Publisher::default();
        while let Some(chunk) = chunks.next().await {
            if self.receive(&link, &chunk, &mut publisher).await.is_none() {
                return tracing::warn!(
                    cluster,
                    node = link.peer.name,
                    "closing a NATS link after an invalid frame"
                );
            }
            publisher.pace().await;
            yield_after(chunk.len()).await;
        }
    }

    fn register(&mut self, peer: pb::BusHello) -> Arc<Link> {
        let mut table = self.bus.table.write();
        // The peer can reconnect before its previous connection has timed out.
        for old in &table.links {
            if (old.kind, old.peer.node_id, &old.peer.cluster) == (self.kind, peer.node_id, &peer.cluster) {
                old.outbox.abort(&[]);
            }
        }
        let link = Arc::new(Link {
            kind: self.kind,
            peer,
            started: SystemTime::now(),
            outbox: self.outbox.clone(),
            sent: Traffic::default(),
            received: Traffic::default(),
            interests: AtomicU64::new(0),
        });
        table.add_link(link.clone());
        self.bus.links_changed.send_replace(());
        self.link.insert(link).clone()
    }

    /// Returns `None` if a frame is malformed, or is not allowed on this kind of link.
    async fn receive(&mut self, link: &Arc<Link>, mut chunk: &[u8], publisher: &mut Publisher) -> Option<()> {
        while !chunk.is_empty() {
            match Frame::decode(&mut chunk)? {
                Frame::Message(message, queues) => {
                    let reach = match self.kind {
                        LinkKind::Route => Reach::Node,
                        LinkKind::GatewayIn if is_client_message(&message) => Reach::Cluster,
                        LinkKind::GatewayIn | LinkKind::GatewayOut => return None,
                    };
                    link.received.record(&message);
                    self.bus.route(&message, reach, Some(queues), publisher);
                    if publisher.needs_pause() {
                        publisher.pace().await;
                    }
                }
                Frame::Interest(fields, members) => {
                    let [namespace, filter, queue] = fields.map(str::to_owned);
                    if self.kind == LinkKind::GatewayIn
                        || !is_valid_filter(&filter)
                        || self.interests.len() > INTERESTS_MAX
                    {
                        return None;
                    }
                    let interest = Interest {
                        namespace,
                        filter,
                        queue,
                    };
                    self.set_members(link, &interest, members);
                    if members == 0 {
                        self.interests.remove(&interest);
                    } else {
                        self.interests.insert(interest);
                    }
                    link.interests.store(self.interests.len() as u64, Relaxed);
                }
            }
        }
        Some(())
    }

    fn set_members(&self, link: &Arc<Link>, interest: &Interest, members: u32) {
        self.bus.change_interest(interest, |group| {
            group.links.retain(|(other, _)| !Arc::ptr_eq(other, link));
            if members > 0 {
                group.links.push((link.clone(), members.into()));
            }
        });
    }
}

impl Drop for LinkReceiver {
    fn drop(&mut self) {
        self.outbox.abort(&[]);
        let Some(link) = &self.link else { return };
        self.bus.table.write().links.retain(|other| !Arc::ptr_eq(other, link));
        self.interests
            .iter()
            .for_each(|interest| self.set_members(link, interest, 0));
        self.bus.links_changed.send_replace(());
    }
}

/// Returns `true` if a client could have published the message. Another cluster may send nothing else.
fn is_client_message(message: &Message<'_>) -> bool {
    let has_whitespace = |text: &str| text.bytes().any(|byte| byte.is_ascii_whitespace());
    message.namespace != NODE_NAMESPACE
        && message.stream.is_empty()
        && !has_whitespace(message.subject)
        && !has_whitespace(message.reply)
}

/// Lets other tasks run after a large input. Tokio's own budget counts reads, not bytes, so a flood of messages could
/// otherwise delay Raft.
pub async fn yield_after(bytes: usize) {
    if bytes >= 16 << 10 {
        tokio::task::yield_now().await;
    }
}
