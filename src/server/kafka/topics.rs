//! `CreateTopics`, `CreatePartitions`, `DeleteTopics` and `DeleteRecords`.

use std::sync::Arc;

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use kafka_protocol::messages::delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult};
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse, DeleteRecordsRequest,
    DeleteRecordsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
};
use uuid::Uuid;

use crate::base::reason;
use crate::configs::describe;
use crate::error::{Code, Error, Result, code, status};
use crate::message::{offset_of, sequence_of};
use crate::model::limits::SHARDS_MAX;
use crate::replication::{factor_of, set_factor};
use crate::request::{Request, distinct, each, partition, text};
use crate::service::{Permission, StreamView};
use crate::topic_config::TopicConfig;
use crate::wire::kafka::{stream_name, topic_name};
use crate::wire::{spec, v1};

/// Returns the spec of a new topic, without its replicas and settings.
pub fn topic_spec(namespace: &str, topic: &str, shards: u32) -> v1::StreamSpec {
    let name = stream_name(topic);
    v1::StreamSpec {
        namespace: namespace.to_owned(),
        kafka_topic: if name == topic { String::new() } else { topic.to_owned() },
        name,
        shards,
        explicit_shards: true,
        ..Default::default()
    }
}

impl Request<'_> {
    pub async fn create_topics(&self, request: CreateTopicsRequest) -> CreateTopicsResponse {
        let topics = each(
            distinct(request.topics, |topic| topic.name.clone()),
            |topic| async move {
                let created = self.create_topic(&topic, request.validate_only).await;
                let (code, message) = status(&created);
                created
                    .unwrap_or_default()
                    .with_name(topic.name)
                    .with_error_code(code)
                    .with_error_message(message)
            },
        );
        CreateTopicsResponse::default().with_topics(topics.await)
    }

    /// Returns the replication factor of a new topic that specifies none.
    pub fn default_replicas(&self) -> u32 {
        let mut spec = v1::StreamSpec::default();
        self.service.streams.set_default_replicas(&mut spec);
        spec.replicas
    }

    pub async fn create_topic(&self, topic: &CreatableTopic, validate_only: bool) -> Result<CreatableTopicResult> {
        let (wanted, name) = (topic.name.as_str(), stream_name(&topic.name));
        let exists = || Error::new(Code::TopicAlreadyExists, format!("topic {wanted:?} already exists"));
        self.catch_up().await?;
        match self.topic(wanted).await {
            Err(error) if error.code == Code::UnknownTopicOrPartition => {}
            Err(error) if error.code != Code::NotLeaderOrFollower => return Err(error),
            _ => return Err(exists()),
        }
        if let Some(other) = self
            .service
            .stream_for_name(self.namespace, &name)
            .filter(|other| topic_name(&other.spec) != wanted)
        {
            let why = format!(
                "topic {wanted:?} collides with {:?}, because '.' is stored as '_'",
                topic_name(&other.spec)
            );
            return Err(Error::new(Code::InvalidTopicException, why));
        }
        if !topic.assignments.is_empty() {
            return Err(Error::new(
                Code::InvalidReplicaAssignment,
                "manual replica assignments are not supported",
            ));
        }
        let shards = match topic.num_partitions {
            -1 => self.kafka.options.partitions,
            count if (1..=SHARDS_MAX as i32).contains(&count) => count as u32,
            count => {
                let why = format!("the number of partitions must be between 1 and {SHARDS_MAX}, not {count}");
                return Err(Error::new(Code::InvalidPartitions, why));
            }
        };
        let mut spec = topic_spec(self.namespace, wanted, shards);
        self.service.streams.set_default_replicas(&mut spec);
        if topic.replication_factor != -1 {
            set_factor(self.service, &mut spec, topic.replication_factor.into())?;
        }
        let mut config = TopicConfig::new(&spec, self.config_context());
        for setting in &topic.configs {
            config.set(&setting.name, setting.value.as_deref())?;
        }
        let mut spec = config.apply(spec)?;
        spec.compact_by_key = spec.compact_after_us.is_some();
        let configs = describe(&self.topic_config(&spec)).into_iter().map(|entry| {
            CreatableTopicConfigs::default()
                .with_name(entry.name)
                .with_value(entry.value)
                .with_config_source(entry.config_source)
        });
        let result = CreatableTopicResult::default()
            .with_num_partitions(spec.shards as i32)
            .with_replication_factor(factor_of(&spec) as i16)
            .with_configs(Some(configs.collect()));
        if validate_only {
            self.context
                .require(Permission::stream(v1::Action::Manage, self.namespace, &spec.name))?;
            return Ok(result);
        }
        let request = v1::CreateStreamRequest {
            spec: Some(spec),
            request_id: Uuid::new_v4().to_string(),
        };
        let created = self.service.streams.create_stream(self.context, request).await?;
        if created.existed {
            return Err(exists());
        }
        Ok(result.with_topic_id(
            created
                .stream
                .and_then(|stream| stream.stream_id.parse().ok())
                .unwrap_or_default(),
        ))
    }

    pub async fn create_partitions(&self, request: CreatePartitionsRequest) -> CreatePartitionsResponse {
        let topics = distinct(request.topics, |topic| topic.name.clone());
        let results = each(topics, |topic| async move {
            let (code, message) = status(&self.add_partitions(&topic, request.validate_only).await);
            CreatePartitionsTopicResult::default()
                .with_name(topic.name)
                .with_error_code(code)
                .with_error_message(message)
        });
        CreatePartitionsResponse::default().with_results(results.await)
    }

    async fn add_partitions(&self, topic: &CreatePartitionsTopic, validate_only: bool) -> Result<()> {
        self.catch_up().await?;
        let stream = self.topic(&topic.name).await?;
        let manage = Permission::stream(v1::Action::Manage, self.namespace, &stream.spec.name);
        self.context.require(manage)?;
        let invalid = |why: String| Error::new(Code::InvalidPartitions, why);
        let (shards, current) = (u32::try_from(topic.count).unwrap_or(0), stream.spec.shards);
        if shards <= current {
            return Err(invalid(format!("the topic already has {current} partitions")));
        }
        if topic.assignments.as_ref().is_some_and(|all| !all.is_empty()) {
            let why = "manual replica assignments are not supported";
            return Err(Error::new(Code::InvalidReplicaAssignment, why));
        }
        let wanted = v1::StreamSpec {
            shards,
            ..stream.spec.clone()
        };
        let paths = vec!["shards".to_owned()];
        spec::apply_mask(&stream.spec, &wanted, &paths).map_err(|error| invalid(error.to_string()))?;
        let outcome = if validate_only {
            self.service.streams.check_growth(&wanted, &paths).await
        } else {
            let request = v1::UpdateStreamRequest {
                spec: Some(wanted),
                update_mask: Some(prost_types::FieldMask { paths }),
                stream_id: stream.id.to_string(),
                ..Default::default()
            };
            self.service
                .streams
                .update_stream(self.context, request)
                .await
                .map(drop)
        };
        outcome.map_err(|error| match error.reason {
            reason::BAD_SPEC => invalid(error.message),
            _ => error.into(),
        })
    }

    pub async fn delete_topics(&self, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
        let by_name = request.topic_names.into_iter().map(|name| (Some(name), Uuid::nil()));
        let topics =
            Vec::from_iter(by_name.chain(request.topics.into_iter().map(|topic| (topic.name, topic.topic_id))));
        let results = each(distinct(topics, Clone::clone), |(name, id)| async move {
            let deleted = async {
                self.catch_up().await?;
                let stream = match &name {
                    Some(name) if id.is_nil() => self.topic(name).await?,
                    Some(_) | None => self.topic_by_id(id).await?,
                };
                let ((namespace, name), request_id) = (stream.key(), Uuid::new_v4().to_string());
                let request = v1::DeleteStreamRequest {
                    namespace,
                    name,
                    request_id,
                    stream_id: stream.id.to_string(),
                    ..Default::default()
                };
                self.service.streams.delete_stream(self.context, request).await?;
                Ok(text(topic_name(&stream.spec)))
            }
            .await;
            let (code, message) = status(&deleted);
            DeletableTopicResult::default()
                .with_name(deleted.ok().or(name))
                .with_topic_id(id)
                .with_error_code(code)
                .with_error_message(message)
        });
        DeleteTopicsResponse::default().with_responses(results.await)
    }

    pub async fn delete_records(&self, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
        let mut response = DeleteRecordsResponse::default();
        for wanted in request.topics {
            let topic = &self.topic(&wanted.name).await;
            let partitions = each(wanted.partitions, |wanted| async move {
                let first = async {
                    self.delete_before(partition(topic, wanted.partition_index)?, wanted.offset)
                        .await
                }
                .await;
                let result = DeleteRecordsPartitionResult::default().with_partition_index(wanted.partition_index);
                result
                    .with_error_code(code(&first))
                    .with_low_watermark(first.unwrap_or(-1))
            });
            response.topics.push(
                DeleteRecordsTopicResult::default()
                    .with_name(wanted.name)
                    .with_partitions(partitions.await),
            );
        }
        response
    }

    /// Returns the new first offset. The `offset` -1 means the end of the partition.
    async fn delete_before(&self, (stream, shard): (&Arc<StreamView>, u32), offset: i64) -> Result<i64> {
        if self.topic_config(&stream.spec).is_only_compacted() {
            return Err(Error::new(
                Code::PolicyViolation,
                "records cannot be deleted if cleanup.policy is only compact",
            ));
        }
        let retained = self.service.read.retained(self.context, stream, shard).await?;
        let end = if offset == -1 {
            retained.end
        } else {
            sequence_of(offset)
        };
        if offset < -1 || end > retained.end {
            return Err(Code::OffsetOutOfRange.into());
        }
        let ((namespace, name), upto) = (
            stream.key(),
            Some(v1::purge_stream_request::Upto::BeforeSequence(end.get())),
        );
        let request = v1::PurgeStreamRequest {
            namespace,
            name,
            upto,
            shards: vec![shard],
            stream_id: stream.id.to_string(),
            ..Default::default()
        };
        self.service.streams.purge_stream(self.context, request).await?;
        Ok(offset_of(end.max(retained.start)))
    }
}
