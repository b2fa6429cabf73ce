//! The keys by which a cluster recognises an interrupted import.
//!
//! A stream's ID contains the digest of its key, so the encodings are a stored format. An import does not resume if its
//! source was recreated or edited.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use mainstem_client::proto::StreamSpec;
use prost::Message as _;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// The settings of a Kafka broker that a resumed import cannot apply to its stream.
const FIXED_SETTINGS: [&str; 6] = [
    "cleanup.policy",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "message.timestamp.type",
    "min.compaction.lag.ms",
    "retention.bytes",
];

/// The properties of a Kafka topic that must not change during its import.
pub struct TopicShape<'a> {
    pub partitions: u32,
    pub replication_factor: u32,
    pub own_settings: &'a BTreeMap<String, String>,
    pub inherited_settings: &'a BTreeMap<String, String>,
}

impl TopicShape<'_> {
    /// For example, `[3, 1] {"retention.ms": "-1"} [Some("delete"), None, None, None, None, None]`. Strings are quoted as
    /// in JSON.
    fn encode(&self) -> String {
        let quoted = |text: &str| Value::from(text).to_string();
        let own = self.own_settings.iter();
        let own = Vec::from_iter(own.map(|(name, value)| format!("{}: {}", quoted(name), quoted(value))));
        let inherited = FIXED_SETTINGS.map(|name| match self.inherited_settings.get(name) {
            Some(value) => format!("Some({})", quoted(value)),
            None => "None".to_owned(),
        });
        format!(
            "[{}, {}] {{{}}} [{}]",
            self.partitions,
            self.replication_factor,
            own.join(", "),
            inherited.join(", ")
        )
    }
}

pub fn of_kafka_topic(identity: &str, shape: &TopicShape<'_>) -> String {
    format!("kafka {identity} {}", digest(shape.encode().as_bytes()))
}

pub fn of_nats_stream(created: &str, spec: &StreamSpec) -> String {
    format!("nats {created} {}", digest(&spec.encode_to_vec()))
}

fn digest(bytes: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings<const N: usize>(pairs: [(&str, &str); N]) -> BTreeMap<String, String> {
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    #[test]
    fn kafka_key_is_that_of_release_0_4() {
        let shape = TopicShape {
            partitions: 12,
            replication_factor: 3,
            own_settings: &settings([("cleanup.policy", "compact,\tdelete"), ("retention.ms", "-1")]),
            inherited_settings: &settings([("retention.bytes", "-1"), ("segment.ms", "1000")]),
        };
        assert_eq!(
            of_kafka_topic("id", &shape),
            "kafka id 4a4010a9534e19185fc03a81966225baf4c457a5b46cc1da4d8dfd819d1d54bc"
        );
    }

    #[test]
    fn nats_key_is_that_of_release_0_4() {
        let spec = StreamSpec {
            name: "orders".to_owned(),
            ..StreamSpec::default()
        };
        assert_eq!(
            of_nats_stream("2027-01-01T00:00:00Z", &spec),
            "nats 2027-01-01T00:00:00Z 4c4fc52eaff79a3c56f005bac76eccfdb295a1f1f699c005c80b14e3d6cc318c"
        );
    }
}
