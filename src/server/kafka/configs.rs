//! The APIs that describe and alter the configuration of topics and brokers.

use std::sync::Arc;

use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult as Entry, DescribeConfigsResult,
};
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};

use crate::base::reason;
use crate::error::{Result, status};
use crate::frame::invalid;
use crate::metadata::broker_id;
use crate::model::limits::MESSAGE_BYTES_MAX;
use crate::request::{Request, distinct, text};
use crate::service::{Permission, StreamView};
use crate::topic_config::{Context, POLICY, TopicConfig, bad_config};
use crate::wire::options::STREAM;
use crate::wire::v1;

/// Resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
/// The sources of a value.
const FROM_TOPIC: i8 = 1;
const FROM_NODE: i8 = 4;
pub const FROM_DEFAULT: i8 = 5;
/// The types of a value.
const BOOLEAN: i8 = 1;
const STRING: i8 = 2;
const LONG: i8 = 5;
const DOUBLE: i8 = 6;
const LIST: i8 = 7;
/// The operations of an incremental change.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;
/// Number of times that an edit is tried while other edits change the stream.
const EDIT_ATTEMPTS: usize = 16;

/// Returns the new spec of a stream.
pub type Edit<'a> = &'a (dyn Fn(TopicConfig, v1::StreamSpec) -> Result<v1::StreamSpec> + Sync);

fn entry(name: &str, value: &str, source: i8) -> Entry {
    let kind = match value {
        "true" | "false" => BOOLEAN,
        _ if name == POLICY => LIST,
        _ if value.parse::<i64>().is_ok() => LONG,
        _ if value.parse::<f64>().is_ok() => DOUBLE,
        _ => STRING,
    };
    Entry::default()
        .with_config_type(kind)
        .with_name(text(name))
        .with_value(Some(text(value)))
        .with_config_source(source)
}

pub fn describe(config: &TopicConfig) -> Vec<Entry> {
    let describe = |name| {
        let source = if config.is_declared(name) {
            FROM_TOPIC
        } else {
            FROM_DEFAULT
        };
        entry(name, config.get(name), source)
    };
    TopicConfig::names().map(describe).collect()
}

fn apply_change(config: &mut TopicConfig, name: &str, operation: i8, value: Option<&str>) -> Result<()> {
    match (operation, value) {
        (SET, Some(_)) => config.set(name, value),
        (DELETE, _) => config.set(name, None),
        (APPEND | SUBTRACT, Some(value)) if name == POLICY => {
            let is_named = |policy: &str| value.split(',').any(|named| named.trim() == policy);
            let mut policies = Vec::from_iter(config.policies().filter(|policy| !is_named(policy)));
            policies.extend((operation == APPEND).then_some(value));
            let policies = policies.join(",");
            config.set(name, Some(&policies))
        }
        _ => Err(bad_config(format!(
            "operation {operation} needs a value, or does not apply to {name}"
        ))),
    }
}

impl Request<'_> {
    pub fn topic_config(&self, spec: &v1::StreamSpec) -> TopicConfig {
        TopicConfig::of(spec, self.config_context())
    }

    pub fn config_context(&self) -> Context {
        Context {
            default_retention: self.kafka.options.retention,
        }
    }

    pub async fn describe_configs(&self, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
        let mut response = DescribeConfigsResponse::default();
        for resource in distinct(request.resources, |resource| {
            (resource.resource_type, resource.resource_name.clone())
        }) {
            let entries = self.entries(resource.resource_type, &resource.resource_name).await;
            let mut result = DescribeConfigsResult::default()
                .with_resource_type(resource.resource_type)
                .with_resource_name(resource.resource_name);
            (result.error_code, result.error_message) = status(&entries);
            let keys = resource.configuration_keys.unwrap_or_default();
            result.configs.extend(
                entries
                    .into_iter()
                    .flatten()
                    .filter(|entry| keys.is_empty() || keys.contains(&entry.name)),
            );
            response.results.push(result);
        }
        response
    }

    async fn entries(&self, kind: i8, name: &str) -> Result<Vec<Entry>> {
        let options = &self.kafka.options;
        match kind {
            TOPIC => {
                self.catch_up().await?;
                Ok(describe(&self.topic_config(&self.topic(name).await?.spec)))
            }
            // The empty name stands for the dynamic defaults of all brokers.
            BROKER if name.is_empty() => Ok(Vec::new()),
            BROKER if name == broker_id(options.node_id).to_string() => {
                let address = (options.brokers)().remove(&options.node_id).unwrap_or_default();
                let security = if options.tls.is_some() { "SSL" } else { "PLAINTEXT" };
                let settings = [
                    ("advertised.listeners", format!("{security}://{address}")),
                    ("auto.create.topics.enable", options.auto_create.to_string()),
                    ("broker.id", name.to_owned()),
                    ("default.replication.factor", self.default_replicas().to_string()),
                    ("delete.topic.enable", true.to_string()),
                    ("log.retention.ms", options.retention.as_millis().to_string()),
                    ("message.max.bytes", MESSAGE_BYTES_MAX.to_string()),
                    ("num.partitions", options.partitions.to_string()),
                ];
                Ok(settings
                    .iter()
                    .map(|(name, value)| entry(name, value, FROM_NODE).with_read_only(true))
                    .collect())
            }
            _ => Err(invalid("only topics and this broker have a configuration")),
        }
    }

    pub async fn alter_configs(&self, request: AlterConfigsRequest) -> AlterConfigsResponse {
        let mut response = AlterConfigsResponse::default();
        for resource in request.resources {
            let replace = |config: &mut TopicConfig| {
                config.clear();
                resource
                    .configs
                    .iter()
                    .try_for_each(|setting| config.set(&setting.name, setting.value.as_deref()))
            };
            let mut result = alter_configs_response::AlterConfigsResourceResponse::default();
            (result.error_code, result.error_message) = status(
                &self
                    .alter(
                        resource.resource_type,
                        &resource.resource_name,
                        request.validate_only,
                        &replace,
                    )
                    .await,
            );
            response.responses.push(
                result
                    .with_resource_type(resource.resource_type)
                    .with_resource_name(resource.resource_name),
            );
        }
        response
    }

    pub async fn incremental_alter_configs(
        &self,
        request: IncrementalAlterConfigsRequest,
    ) -> IncrementalAlterConfigsResponse {
        let mut response = IncrementalAlterConfigsResponse::default();
        for resource in request.resources {
            let edit = |config: &mut TopicConfig| {
                resource.configs.iter().try_for_each(|change| {
                    apply_change(config, &change.name, change.config_operation, change.value.as_deref())
                })
            };
            let mut result = incremental_alter_configs_response::AlterConfigsResourceResponse::default();
            (result.error_code, result.error_message) = status(
                &self
                    .alter(
                        resource.resource_type,
                        &resource.resource_name,
                        request.validate_only,
                        &edit,
                    )
                    .await,
            );
            response.responses.push(
                result
                    .with_resource_type(resource.resource_type)
                    .with_resource_name(resource.resource_name),
            );
        }
        response
    }

    async fn alter(
        &self,
        kind: i8,
        name: &str,
        validate_only: bool,
        edit: &(dyn Fn(&mut TopicConfig) -> Result<()> + Sync),
    ) -> Result<()> {
        if kind != TOPIC {
            return Err(invalid("only the configuration of a topic can be altered"));
        }
        let edit = |mut config: TopicConfig, spec| {
            edit(&mut config)?;
            config.apply(spec)
        };
        self.edit_topic(name, validate_only, &edit).await
    }

    /// Applies `edit` to the latest settings of a topic.
    pub async fn edit_topic(&self, name: &str, validate_only: bool, edit: Edit<'_>) -> Result<()> {
        self.catch_up().await?;
        let mut retries = 1..EDIT_ATTEMPTS;
        loop {
            let stream = self.topic(name).await?;
            let request = self.update_request(&stream, edit)?;
            let manage = Permission::stream(v1::Action::Manage, self.namespace, &stream.spec.name);
            self.context.require(manage)?;
            let Some(request) = request else { return Ok(()) };
            if validate_only {
                let (spec, mask) = (
                    request.spec.unwrap_or_default(),
                    request.update_mask.unwrap_or_default(),
                );
                return Ok(self.service.streams.check_growth(&spec, &mask.paths).await?);
            }
            match self.service.streams.update_stream(self.context, request).await {
                Err(error) if error.reason == reason::REVISION_MISMATCH && retries.next().is_some() => {
                    self.service.catch_up().await?;
                }
                result => return Ok(result.map(drop)?),
            }
        }
    }

    /// Returns `None` if there is nothing to change or to wait for.
    fn update_request(&self, stream: &Arc<StreamView>, edit: Edit<'_>) -> Result<Option<v1::UpdateStreamRequest>> {
        let config = self.topic_config(&stream.spec);
        // Comparing two converted specs leaves alone the settings that the conversion rounds.
        let before = config.apply(stream.spec.clone())?;
        let mut after = edit(config, stream.spec.clone())?;
        if before.compact_after_us.is_none() && after.compact_after_us.is_some() {
            after.compact_by_key = true;
        }
        let (mut spec, mut paths) = (stream.spec.clone(), Vec::new());
        for option in STREAM {
            if option.value(&before).to_string() != option.value(&after).to_string() {
                option.copy(&after, &mut spec);
                paths.push(option.path.to_owned());
            }
        }
        // A request without an effect may repeat one that the standby has not received, so it must wait too.
        if stream.awaits_standby() {
            paths.push("limits".to_owned());
        }
        Ok((!paths.is_empty()).then(|| v1::UpdateStreamRequest {
            spec: Some(spec),
            update_mask: Some(prost_types::FieldMask { paths }),
            expected_revision: Some(stream.revision.get()),
            stream_id: stream.id.to_string(),
            ..Default::default()
        }))
    }
}
