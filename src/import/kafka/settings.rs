//! The settings of a topic in the source.

use std::collections::BTreeMap;

use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use mainstem_client::proto::ConvertKafkaTopicRequest;

use super::source::Topic;
use crate::Options;
use crate::restore_key::{self, TopicShape};

const POLICY: &str = "cleanup.policy";
/// The `config_source` of a setting that is set on the topic.
const SET_ON_TOPIC: i8 = 1;
/// Settings that select Kafka's record format, which does not apply to a stream. Kafka 4.0 has removed them.
const FORMAT_SETTINGS: [&str; 2] = ["message.downconversion.enable", "message.format.version"];
/// The settings with which Kafka, Confluent Platform and Redpanda read from remote storage.
const REMOTE_SETTINGS: [&str; 3] = ["remote.storage.enable", "confluent.tier.enable", "redpanda.remote.read"];

pub struct Settings(Vec<DescribeConfigsResourceResult>);

impl Settings {
    pub fn new(described: Vec<DescribeConfigsResourceResult>) -> Self {
        Self(described)
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|setting| setting.name.as_str() == name)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|setting| setting.name.as_str() == name)?
            .value
            .as_deref()
    }

    pub fn is_compacted_and_local(&self) -> bool {
        let is_remote = REMOTE_SETTINGS.iter().any(|name| self.get(name) == Some("true"));
        !is_remote && self.get(POLICY).is_some_and(|policy| policy.contains("compact"))
    }

    /// Returns the request that converts the topic, without its groups.
    pub fn request(&self, topic: &Topic, options: &Options) -> ConvertKafkaTopicRequest {
        let is_dropped = |name: &str| options.drop_settings.iter().any(|dropped| dropped == name);
        let mut request = ConvertKafkaTopicRequest {
            topic: topic.name.clone(),
            partitions: topic.partitions().end,
            replication_factor: options.replicas.unwrap_or(topic.replication_factor),
            ..ConvertKafkaTopicRequest::default()
        };
        let mut own = BTreeMap::new();
        for setting in &self.0 {
            let name = setting.name.as_str();
            let is_kept = !is_dropped(name) && !FORMAT_SETTINGS.contains(&name);
            let Some(value) = setting.value.as_ref().filter(|_| is_kept) else {
                continue;
            };
            if setting.config_source == SET_ON_TOPIC {
                own.insert(name.to_owned(), value.to_string());
            } else {
                request.inherited_settings.insert(name.to_owned(), value.to_string());
            }
        }
        if is_dropped(POLICY) && self.get(POLICY).is_some_and(|policy| !policy.contains("delete")) {
            // Kafka ignores these limits unless the policy has `delete`, so they must not take effect without the policy.
            own.extend(["retention.ms", "retention.bytes"].map(|name| (name.to_owned(), "-1".to_owned())));
        }
        let shape = TopicShape {
            partitions: request.partitions,
            replication_factor: request.replication_factor,
            own_settings: &own,
            inherited_settings: &request.inherited_settings,
        };
        request.restore_key = restore_key::of_kafka_topic(&topic.identity, &shape);
        request.settings = own.into_iter().collect();
        request
    }
}
