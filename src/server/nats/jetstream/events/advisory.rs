//! The subjects and bodies of JetStream's advisories.
//!
//! Consumer edits, ordered consumers and the consumers of a deleted stream produce no advisory. `consumer_seq` in
//! `MSG_TERMINATED` is 0. Streams with several shards add `shard`, and stored advisories have a `Nats-Msg-Id`.
//!
//! The expiry of a message's last ack wait is announced at the consumer's next pull or ack. With `max_deliver` 1, no
//! pull is needed, unless the consumer has a filter or its leader has changed.

use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_128;

use crate::Nats;
use crate::bus::{Message, Publisher};
use crate::jetstream::json::{format_time, now_us};
use crate::model::ShardId;
use crate::service::StreamView;
use crate::service::events::{Change, EVENT_PREFIX};
use crate::wire::{internal as pb, v1};

pub(super) struct Advisory {
    pub id: u128,
    pub subject: String,
    body: String,
}

pub(super) fn delivery_subject(stream: &StreamView, record: &pb::DeliveryAdvisory) -> String {
    let kind = if record.termination_reason.is_some() {
        "MSG_TERMINATED"
    } else {
        "MAX_DELIVERIES"
    };
    format!(
        "{EVENT_PREFIX}ADVISORY.CONSUMER.{kind}.{}.{}",
        stream.spec.name, record.consumer
    )
}

impl Advisory {
    fn new(id: u128, subject: String, schema: &str, time_us: u64, mut body: Value) -> Self {
        body["type"] = json!(format!("io.nats.jetstream.{schema}"));
        body["id"] = json!(format!("{id:032x}"));
        body["timestamp"] = json!(format_time(time_us));
        let body = body.to_string();
        Self { id, subject, body }
    }

    pub fn of_ack(subject: String, body: Value) -> Self {
        Self::new(rand::random(), subject, "metric.v1.consumer_ack", now_us(), body)
    }

    pub fn of_change(stream: &StreamView, consumer: Option<&str>, change: Change) -> Self {
        let (kind, action) = match change {
            Change::Created => ("CREATED", "create"),
            Change::Updated => ("UPDATED", "modify"),
            Change::Deleted => ("DELETED", "delete"),
        };
        let name = &stream.spec.name;
        let mut body = json!({ "stream": name, "action": action });
        let (subject, schema) = match consumer {
            Some(consumer) => {
                body["consumer"] = json!(consumer);
                (
                    format!("{EVENT_PREFIX}ADVISORY.CONSUMER.{kind}.{name}.{consumer}"),
                    "advisory.v1.consumer_action",
                )
            }
            None => (
                format!("{EVENT_PREFIX}ADVISORY.STREAM.{kind}.{name}"),
                "advisory.v1.stream_action",
            ),
        };
        Self::new(rand::random(), subject, schema, now_us(), body)
    }

    /// Returns one advisory for each message of a record. Every node derives the same IDs.
    pub fn of_deliveries(
        stream: &StreamView,
        shard: ShardId,
        record: &pb::DeliveryAdvisory,
    ) -> impl Iterator<Item = Self> {
        let mut body =
            json!({ "stream": stream.spec.name, "consumer": record.consumer, "deliveries": record.deliveries });
        if stream.shards.len() > 1 {
            body["shard"] = json!(stream.shards.iter().position(|place| place.shard == shard));
        }
        let mut schema = "advisory.v1.max_deliver";
        if let Some(reason) = &record.termination_reason {
            schema = "advisory.v1.terminated";
            // The schema requires this field, but a shard does not number its deliveries.
            body["consumer_seq"] = json!(0);
            if !reason.is_empty() {
                body["reason"] = json!(reason);
            }
        }
        (record.first..record.first + record.count).map(move |sequence| {
            // The time keeps the ID unique if a rescue has rolled the numbers back.
            let key = format!(
                "{} {} {} {} {sequence}",
                stream.id,
                shard.get(),
                record.number,
                record.time_us
            );
            body["stream_seq"] = json!(sequence);
            Self::new(
                xxh3_128(key.as_bytes()),
                delivery_subject(stream, record),
                schema,
                record.time_us,
                body.clone(),
            )
        })
    }

    /// Sends the advisory to the cluster's subscribers. Returns `false` if there are none.
    pub fn broadcast(&self, nats: &Nats, stream: &StreamView, publisher: &mut Publisher) -> bool {
        let message = Message {
            namespace: &stream.spec.namespace,
            subject: &self.subject,
            // With these two fields, each subscriber's grant must also cover the stream.
            stream: &stream.spec.name,
            stored_subject: &self.subject,
            payload: self.body.as_bytes(),
            ..Message::default()
        };
        nats.bus.publish_in_cluster(&message, publisher) > 0
    }

    pub fn into_message(self) -> v1::Message {
        v1::Message {
            subject: self.subject,
            payload: self.body.into(),
            message_id: Some(format!("{:032x}", self.id)),
            ..v1::Message::default()
        }
    }
}
