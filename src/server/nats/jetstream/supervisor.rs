//! Runs the push consumers of the shards that this node leads, and applies changes that other nodes announce.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;

use super::delivery::{Handle, Key, Owner};
use super::json::OVERRIDES_KEY;
use crate::Nats;
use crate::bus::{Interest, Message, NODE_NAMESPACE, Publisher, Subscriber, Subscription};
use crate::headers::HeaderBlock;
use crate::wire::v1::ConsumerSpec;

const SYNC_SUBJECT: &str = "sync";
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between scans, which detect leader changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const QUEUED_MAX: usize = 1_024;

/// A message between the nodes themselves.
pub(crate) struct NodeMessage {
    pub reply: String,
    pub payload: Vec<u8>,
}

struct NodeQueue(mpsc::Sender<NodeMessage>);

impl Subscriber for NodeQueue {
    fn deliver(&self, message: &Message<'_>, _: &mut Publisher) -> bool {
        let (reply, payload) = (message.reply.to_owned(), message.payload.to_vec());
        self.0.try_send(NodeMessage { reply, payload }).is_ok()
    }
}

impl Nats {
    pub(crate) fn subscribe_node(&self, subject: &str) -> (Subscription, mpsc::Receiver<NodeMessage>) {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        let interest = Interest {
            namespace: NODE_NAMESPACE.to_owned(),
            filter: subject.to_owned(),
            queue: String::new(),
        };
        (self.bus.subscribe(interest, Arc::new(NodeQueue(sender))), receiver)
    }

    /// Waits briefly until all reachable nodes know the current streams and push consumers. A node that does not know a
    /// stream would treat a publish to it as a core message.
    pub(super) async fn sync_nodes(&self) {
        let reply = &format!("synced.{:x}", rand::random::<u64>());
        let (_subscription, mut responses) = self.subscribe_node(reply);
        let request = Message {
            namespace: NODE_NAMESPACE,
            subject: SYNC_SUBJECT,
            reply,
            ..Message::default()
        };
        let nodes = self.bus.publish_in_cluster(&request, &mut Publisher::default());
        let all_responses = async {
            for _ in 0..nodes {
                responses.recv().await;
            }
        };
        let _ = timeout(SYNC_TIMEOUT, all_responses).await;
    }
}

/// The running push consumers, with the ID and revision at which each was started.
type Running = BTreeMap<Key, ((u64, u64), Arc<Handle>)>;

pub(crate) async fn supervise(nats: Arc<Nats>) {
    let (_subscription, mut requests) = nats.subscribe_node(SYNC_SUBJECT);
    let (mut running, mut replies) = (Running::new(), Vec::new());
    loop {
        if timeout(SCAN_INTERVAL, requests.recv_many(&mut replies, QUEUED_MAX))
            .await
            .is_ok()
        {
            let _ = timeout(SYNC_TIMEOUT, nats.service.catch_up()).await;
        }
        if nats.bus.reaches_listener() {
            running = scan(&nats, running);
        }
        for NodeMessage { reply, .. } in replies.drain(..) {
            nats.respond(NODE_NAMESPACE, &reply, HeaderBlock::default(), &[]);
        }
    }
}

fn is_push(spec: &ConsumerSpec) -> bool {
    let overrides = spec.metadata.get(OVERRIDES_KEY);
    overrides.is_some_and(|overrides| overrides.contains("\"deliver_subject\""))
}

fn scan(nats: &Arc<Nats>, mut previous: Running) -> Running {
    let mut running = Running::new();
    for record in nats
        .service
        .delivery
        .led_consumers(|record| record.spec.as_ref().is_some_and(is_push))
    {
        let (version, spec) = ((record.id, record.revision), record.spec.unwrap_or_default());
        let key = Key {
            namespace: spec.namespace,
            stream: spec.stream,
            name: spec.name,
            owner: Owner::Push,
        };
        if let Some((_, outdated)) = previous.remove(&key).filter(|(started, _)| *started != version) {
            outdated.stop.cancel();
        }
        let handle = nats.start_push(&key);
        running.insert(key, (version, handle));
    }
    previous.values().for_each(|(_, handle)| handle.stop.cancel());
    running
}
