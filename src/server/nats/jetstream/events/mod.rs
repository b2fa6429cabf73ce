//! Sends advisories and republished messages to subscribers and streams.

mod advisory;
mod queues;
mod republish;
mod store;

use std::sync::Arc;

use self::advisory::Advisory;
use self::store::BestEffort;
use super::delivery::serve_samples;
use crate::Nats;
use crate::bus::Publisher;
use crate::service::events::{Event, EventFeed};
use crate::service::{Appender, StreamView};

/// Starts to collect the node's events, and returns the task that sends them.
pub(crate) fn serve_events(nats: Arc<Nats>) -> impl Future<Output = ()> {
    let feed = nats.service.event_feed();
    async move {
        let appender = Appender::new(nats.service.publish.clone());
        let (store, storing) = BestEffort::new(appender.clone());
        let samples = serve_samples(&nats, |stream, subject, body| {
            announce(&nats, &store, stream, Advisory::of_ack(subject, body));
        });
        tokio::join!(
            send_events(&nats, feed, &store),
            samples,
            storing,
            queues::drain(&nats, &appender)
        );
    }
}

/// Sends an advisory about `stream` to its subscribers and its advisory stream, at most once.
fn announce(nats: &Nats, store: &BestEffort, stream: &StreamView, advisory: Advisory) {
    advisory.broadcast(nats, stream, &mut Publisher::default());
    if let Some(target) = nats.service.advisory_stream(&stream.spec.namespace, &advisory.subject) {
        store.push(target, advisory.into_message());
    }
}

async fn send_events(nats: &Nats, mut feed: EventFeed, store: &BestEffort) {
    let mut publisher = Publisher::default();
    while let Some(event) = feed.next().await {
        match event {
            Event::Changed {
                stream,
                consumer,
                change,
            } => {
                let advisory = Advisory::of_change(&stream, consumer.as_deref(), change);
                announce(nats, store, &stream, advisory);
            }
            // Streams receive these advisories from the shard's replicated queue.
            Event::Advised {
                stream,
                shard,
                advisories,
            } => {
                for record in &advisories {
                    for advisory in Advisory::of_deliveries(&stream, shard, record) {
                        let has_receivers = advisory.broadcast(nats, &stream, &mut publisher);
                        publisher.pace().await;
                        tokio::task::consume_budget().await;
                        if !has_receivers {
                            break;
                        }
                    }
                }
            }
            Event::Stored {
                stream,
                headers_only,
                messages,
                ..
            } => {
                for message in messages {
                    republish::send(nats, store, &stream, &message, headers_only, &mut publisher);
                    publisher.pace().await;
                    tokio::task::consume_budget().await;
                }
            }
        }
    }
}
