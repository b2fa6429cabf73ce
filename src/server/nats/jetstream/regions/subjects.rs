//! Polls linked clusters for the deliver subjects of their push consumers, so that a subscriber needs only its `SUB` to
//! follow a consumer, and for whether their streams store this cluster's core messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::RwLock;
use serde_json::json;
use tokio::time::sleep;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::Nats;
use crate::bus::{Interest, Message, NODE_NAMESPACE, Publisher, Subscriber, Subscription};
use crate::service::LinkOperation;
use crate::wire::internal as pb;
use crate::wire::v1::RemoteRight;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The first token of the subscriptions that announce push consumers.
const PUSH_TOKEN: &str = "push";

struct Announcement;

impl Subscriber for Announcement {
    fn deliver(&self, _: &Message<'_>, _: &mut Publisher) -> bool {
        false
    }
}

impl Nats {
    /// Announces a running push consumer until the result is dropped. It is a subscription, with the description as its
    /// queue group, because the bus copies subscriptions to all nodes and removes those of a failed node.
    pub(in crate::jetstream) fn announce_push(&self, namespace: &str, stream: &str, subject: &str) -> Subscription {
        let queue = json!([namespace, stream, subject]).to_string();
        let filter = format!("{PUSH_TOKEN}.{:x}", xxh3_64(queue.as_bytes()));
        self.bus.subscribe(
            Interest {
                namespace: NODE_NAMESPACE.to_owned(),
                filter,
                queue,
            },
            Arc::new(Announcement),
        )
    }

    pub(super) fn own_subjects(&self, cluster: &str, known: u64) -> pb::NatsSubjects {
        let allows = |right| self.service.check_link(cluster, LinkOperation::Needs(right)).is_ok();
        let stores_messages = allows(RemoteRight::Messages) && allows(RemoteRight::Publish);
        let (consumers, seed) = (
            self.bus.queues_below(NODE_NAMESPACE, PUSH_TOKEN),
            u64::from(stores_messages),
        );
        let digest = consumers
            .iter()
            .fold(seed, |seed, consumer| xxh3_64_with_seed(consumer.as_bytes(), seed));
        let mut subjects = pb::NatsSubjects {
            digest,
            stores_messages,
            ..Default::default()
        };
        if digest == known {
            return subjects;
        }
        for consumer in consumers {
            if let Ok([namespace, stream, subject]) = serde_json::from_str::<[String; 3]>(&consumer) {
                subjects.push_consumers.push(pb::NatsPushConsumer {
                    namespace,
                    stream,
                    subject,
                });
            }
        }
        subjects
    }
}

/// The last known subjects of the linked clusters. They are kept while a cluster is unreachable.
#[derive(Default)]
pub(super) struct RemoteSubjects {
    storing: RwLock<BTreeSet<Arc<str>>>,
    deliver_subjects: RwLock<BTreeMap<Arc<str>, DeliverSubjects>>,
}

/// By namespace.
type DeliverSubjects = BTreeMap<String, BTreeSet<String>>;

impl RemoteSubjects {
    pub fn stores_messages(&self, cluster: &str) -> bool {
        self.storing.read().contains(cluster)
    }

    pub fn deliverers(&self, namespace: &str, subject: &str) -> Vec<Arc<str>> {
        let all = self.deliver_subjects.read();
        all.iter()
            .filter(|(_, subjects)| {
                subjects
                    .get(namespace)
                    .is_some_and(|subjects| subjects.contains(subject))
            })
            .map(|(cluster, _)| cluster.clone())
            .collect()
    }
}

/// Polls each linked cluster independently of the others.
pub(crate) async fn poll_subjects(nats: Arc<Nats>) {
    let (mut polled, mut polls) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        for cluster in nats.regions.links.clusters() {
            if polled.insert(cluster.clone()) {
                polls.push(poll_cluster(nats.clone(), cluster));
            }
        }
        tokio::select! {
            Some(cluster) = polls.next() => { polled.remove(&cluster); }
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Returns the cluster's name when its link has been removed.
async fn poll_cluster(nats: Arc<Nats>, name: String) -> String {
    let (regions, cluster) = (&nats.regions, Arc::<str>::from(name.as_str()));
    let (mut known, mut applied) = (pb::NatsSubjects::default(), None);
    while regions.links.clusters().contains(&name) {
        let polled = regions.links.subjects(&name, known.digest).await;
        if let Some(changed) = polled.filter(|polled| polled.digest != known.digest) {
            known = changed;
        }
        let version = Some((known.digest, nats.service.catalog_change_count()));
        if std::mem::replace(&mut applied, version) != version {
            apply(&nats, &cluster, &known);
        }
        sleep(POLL_INTERVAL).await;
    }
    regions.subjects.storing.write().remove(&cluster);
    regions.subjects.deliver_subjects.write().remove(&cluster);
    name
}

fn apply(nats: &Nats, cluster: &Arc<str>, known: &pb::NatsSubjects) {
    let subjects = &nats.regions.subjects;
    // Core messages leave a cluster only with its own consent. A paused link is unreachable, and keeps its subjects.
    let consent = nats
        .service
        .check_link(cluster, LinkOperation::Needs(RemoteRight::Messages));
    if known.stores_messages && consent.is_ok() {
        subjects.storing.write().insert(cluster.clone());
    } else if !consent.is_err_and(|error| error.reason == crate::base::reason::CLUSTER_UNREACHABLE) {
        subjects.storing.write().remove(cluster);
    }
    let mut current = DeliverSubjects::new();
    for consumer in &known.push_consumers {
        // An unrelated stream's consumer may have the same deliver subject as a local one.
        if nats.remote_writer(&consumer.namespace, &consumer.stream).as_ref() == Some(cluster) {
            current
                .entry(consumer.namespace.clone())
                .or_default()
                .insert(consumer.subject.clone());
        }
    }
    let previous = subjects
        .deliver_subjects
        .write()
        .insert(cluster.clone(), current.clone());
    if previous.unwrap_or_default() != current {
        nats.regions.deliver_subjects_changed.send_replace(());
    }
}
