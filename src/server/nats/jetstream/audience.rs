//! Checks that a push consumer's subscribers may receive its messages, before they count as delivered.
//!
//! Only a subscriber's node knows its user, so the shard's leader asks the other nodes about each page of messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use super::consumer_config::ConsumerConfig;
use super::delivery::Key;
use crate::Nats;
use crate::bus::{LinkKind, Message, NODE_NAMESPACE, Publisher};
use crate::headers::HeaderBlock;

const QUERY_SUBJECT: &str = "audience";
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Query {
    namespace: String,
    stream: String,
    /// Empty in the query of an older node, in whose cluster no grant can name a consumer.
    #[serde(default)]
    consumer: String,
    deliver_subject: String,
    deliver_group: String,
    /// The subjects of the stored messages.
    subjects: BTreeSet<String>,
}

impl Nats {
    fn has_local_audience(&self, query: &Query) -> bool {
        let subscribers = self
            .bus
            .local_subscribers(&query.namespace, &query.deliver_subject, &query.deliver_group);
        subscribers.iter().any(|subscriber| {
            query
                .subjects
                .iter()
                .all(|subject| subscriber.may_consume(&query.deliver_subject, &query.stream, &query.consumer, subject))
        })
    }

    /// Returns `true` if a subscriber may receive all of the stored subjects.
    pub(super) async fn has_audience(&self, key: &Key, config: &ConsumerConfig, subjects: BTreeSet<String>) -> bool {
        let query = Query {
            namespace: key.namespace.clone(),
            stream: key.stream.clone(),
            consumer: key.name.clone(),
            deliver_subject: config.deliver_subject.clone(),
            deliver_group: config.deliver_group.clone(),
            subjects,
        };
        if query.subjects.is_empty() || self.has_local_audience(&query) {
            return true;
        }
        let reply = &format!("{QUERY_SUBJECT}.{:x}", rand::random::<u64>());
        let (_subscription, mut responses) = self.subscribe_node(reply);
        let payload = json!(query).to_string();
        let request = Message {
            namespace: NODE_NAMESPACE,
            subject: QUERY_SUBJECT,
            reply,
            payload: payload.as_bytes(),
            ..Message::default()
        };
        let routes = self
            .bus
            .links()
            .iter()
            .filter(|link| link.kind == LinkKind::Route)
            .count();
        // The count includes this node. The clients of a node that has not subscribed cannot be checked.
        let nodes = self.bus.publish_in_cluster(&request, &mut Publisher::default());
        if nodes <= routes {
            return true;
        }
        let any_accepts = async {
            for _ in 0..nodes {
                if responses.recv().await.is_some_and(|response| response.payload == [1]) {
                    return true;
                }
            }
            false
        };
        timeout(QUERY_TIMEOUT, any_accepts).await.unwrap_or(false)
    }
}

pub(crate) async fn serve_audience_queries(nats: Arc<Nats>) {
    let (_subscription, mut requests) = nats.subscribe_node(QUERY_SUBJECT);
    while let Some(request) = requests.recv().await {
        if let Ok(query) = serde_json::from_slice(&request.payload) {
            nats.respond(
                NODE_NAMESPACE,
                &request.reply,
                HeaderBlock::default(),
                &[nats.has_local_audience(&query).into()],
            );
        }
    }
}
