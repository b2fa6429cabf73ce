//! The configuration of topics, and the APIs that describe and alter it.

use std::collections::BTreeMap;

use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult as Entry, DescribeConfigsResult,
};
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};

use crate::error::{Code, Error, Result, status};
use crate::frame::invalid;
use crate::metadata::broker_id;
use crate::model::limits::{MAX_AGE_MIN_US, MESSAGE_BYTES_MAX};
use crate::request::{Request, distinct, text};
use crate::service::Permission;
use crate::wire::options::{self, STREAM};
use crate::wire::{spec, v1};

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
const LIST: i8 = 7;
/// The operations of an incremental change.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

const POLICY: &str = "cleanup.policy";
/// The compaction delay if `min.compaction.lag.ms` is 0.
const COMPACT_AFTER_US: u64 = 3_600_000_000;
/// An age limit of 100 years, which distinguishes `compact,delete` without limits from `compact`.
const UNLIMITED_AGE_US: u64 = 36_525 * 86_400_000_000;

const DEFAULTS: &[(&str, &str)] = &[
    (POLICY, "delete"),
    ("compression.type", "producer"),
    ("delete.retention.ms", "86400000"),
    ("local.retention.bytes", "-2"),
    ("local.retention.ms", "-2"),
    ("max.message.bytes", "4194304"),
    ("message.timestamp.type", "CreateTime"),
    ("min.compaction.lag.ms", "0"),
    ("min.insync.replicas", "1"),
    ("retention.bytes", "-1"),
    ("retention.ms", "604800000"),
    ("unclean.leader.election.enable", "false"),
];

/// Bounds that any stream meets, because it syncs every write, and deletes messages individually and continuously.
const ALWAYS_MET: &[&str] = &[
    "flush.messages",
    "flush.ms",
    "min.cleanable.dirty.ratio",
    "segment.bytes",
    "segment.ms",
];

fn bad_config(why: String) -> Error {
    Error::new(Code::InvalidConfig, why)
}

fn entry(name: &str, value: &str, source: i8) -> Entry {
    let kind = match value {
        "true" | "false" => BOOLEAN,
        _ if name == POLICY => LIST,
        _ if value.parse::<i64>().is_ok() => LONG,
        _ => STRING,
    };
    Entry::default()
        .with_config_type(kind)
        .with_name(text(name))
        .with_value(Some(text(value)))
        .with_config_source(source)
}

/// The settings of a topic. Missing ones have their defaults.
#[derive(Default)]
pub struct TopicConfig(BTreeMap<&'static str, String>);

impl TopicConfig {
    pub fn of(spec: &v1::StreamSpec) -> Self {
        let limits = spec.limits.unwrap_or_default();
        let ms = |us: Option<u64>| us.map(|us| us.div_ceil(1_000));
        let numbers = [
            (
                "delete.retention.ms",
                spec.compact_after_us
                    .map(|_| ms(spec.tombstone_ttl_us).unwrap_or(i64::MAX as u64)),
            ),
            ("local.retention.bytes", spec.local_bytes),
            ("local.retention.ms", ms(spec.local_age_us)),
            ("max.message.bytes", limits.max_message_bytes.map(u64::from)),
            ("min.compaction.lag.ms", ms(spec.compact_after_us)),
            ("min.insync.replicas", Some(u64::from(spec.replicas / 2 + 1))),
            ("retention.bytes", limits.max_bytes),
            (
                "retention.ms",
                ms(limits.max_age_us.filter(|us| *us != UNLIMITED_AGE_US)),
            ),
        ];
        let policy = match (spec.compact_after_us, limits.max_age_us.or(limits.max_bytes)) {
            (None, _) => "delete",
            (Some(_), None) => "compact",
            (Some(_), Some(_)) => "compact,delete",
        };
        let compression = match spec.compression() {
            v1::Compression::Unspecified | v1::Compression::None => "producer",
            v1::Compression::Lz4 => "lz4",
            v1::Compression::Zstd => "zstd",
        };
        let mut settings = BTreeMap::from([
            (POLICY, policy.to_owned()),
            ("compression.type", compression.into()),
            ("retention.ms", "-1".into()),
        ]);
        settings.extend(
            numbers
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?.to_string()))),
        );
        Self(settings)
    }

    /// `None` restores the default.
    pub fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        match DEFAULTS.iter().find(|(known, _)| *known == name) {
            Some((name, default)) => drop(self.0.insert(name, value.unwrap_or(default).trim().to_owned())),
            None if !ALWAYS_MET.contains(&name) => {
                return Err(bad_config(format!("the setting {name} is not supported")));
            }
            None if value.is_some_and(|value| value.trim().parse::<f64>().is_err()) => {
                return Err(bad_config(format!("{name} must be a number")));
            }
            None => {}
        }
        Ok(())
    }

    fn get(&self, name: &str) -> &str {
        let default = DEFAULTS
            .iter()
            .find(|(known, _)| *known == name)
            .map_or("", |(_, default)| default);
        self.0.get(name).map_or(default, String::as_str)
    }

    fn unsupported(&self, name: &str, expected: &str) -> Error {
        bad_config(format!(
            "{name}={} is not supported; expected {expected}",
            self.get(name)
        ))
    }

    /// Returns a number times `unit`, or `None` if it means that there is no limit.
    fn limit(&self, name: &str, unit: u64) -> Result<Option<u64>> {
        match self.get(name).parse::<i64>() {
            Ok(value @ -2..) => Ok(value.checked_mul(unit as i64).and_then(|value| value.try_into().ok())),
            _ => Err(self.unsupported(name, "a whole number")),
        }
    }

    fn policies(&self) -> impl Iterator<Item = &str> {
        self.get(POLICY).split(',').map(str::trim)
    }

    pub fn is_only_compacted(&self) -> bool {
        self.policies().all(|policy| policy == "compact")
    }

    /// Returns `spec` with these settings.
    pub fn apply(&self, mut spec: v1::StreamSpec) -> Result<v1::StreamSpec> {
        for (name, only) in [
            ("message.timestamp.type", "CreateTime"),
            ("unclean.leader.election.enable", "false"),
        ] {
            if !self.get(name).eq_ignore_ascii_case(only) {
                return Err(self.unsupported(name, only));
            }
        }
        let quorum = spec.replicas / 2 + 1;
        if self.limit("min.insync.replicas", 1)? > Some(quorum.into()) {
            return Err(self.unsupported(
                "min.insync.replicas",
                &format!("at most {quorum}, because an ack waits for a majority"),
            ));
        }
        if self.policies().any(|policy| policy != "compact" && policy != "delete") {
            return Err(self.unsupported(POLICY, "delete, compact or both"));
        }
        spec.set_compression(match self.get("compression.type") {
            "producer" => v1::Compression::Unspecified,
            "lz4" => v1::Compression::Lz4,
            "zstd" => v1::Compression::Zstd,
            _ => return Err(self.unsupported("compression.type", "producer, lz4 or zstd")),
        });
        (spec.local_age_us, spec.local_bytes) = (
            self.limit("local.retention.ms", 1_000)?,
            self.limit("local.retention.bytes", 1)?,
        );
        let delay = self
            .limit("min.compaction.lag.ms", 1_000)?
            .filter(|us| *us > 0)
            .map_or(COMPACT_AFTER_US, |us| us.max(1_000_000));
        let compaction = (Some(delay), self.limit("delete.retention.ms", 1_000)?);
        (spec.compact_after_us, spec.tombstone_ttl_us) = if self.policies().any(|policy| policy == "compact") {
            compaction
        } else {
            (None, None)
        };
        let retention = (
            self.limit("retention.ms", 1_000)?.map(|us| us.max(MAX_AGE_MIN_US)),
            self.limit("retention.bytes", 1)?,
        );
        let limits = spec.limits.get_or_insert_default();
        (limits.max_age_us, limits.max_bytes) = if self.is_only_compacted() {
            (None, None)
        } else if spec.compact_after_us.is_some() && retention == (None, None) {
            (Some(UNLIMITED_AGE_US), None)
        } else {
            retention
        };
        limits.max_message_bytes = match self.limit("max.message.bytes", 1)?.map(|bytes| bytes as usize) {
            Some(MESSAGE_BYTES_MAX) => None,
            Some(bytes @ ..MESSAGE_BYTES_MAX) => Some(bytes as u32),
            _ => return Err(self.unsupported("max.message.bytes", &format!("at most {MESSAGE_BYTES_MAX}"))),
        };
        spec::normalise(&spec).map_err(|error| bad_config(error.to_string()))
    }

    pub fn describe(&self) -> Vec<Entry> {
        let describe = |&(name, default): &(&str, &str)| {
            let is_default = self.get(name) == default || name == "min.insync.replicas";
            entry(name, self.get(name), if is_default { FROM_DEFAULT } else { FROM_TOPIC })
        };
        DEFAULTS.iter().map(describe).collect()
    }

    fn change(&mut self, name: &str, operation: i8, value: Option<&str>) -> Result<()> {
        match (operation, value) {
            (SET, Some(_)) => self.set(name, value),
            (DELETE, _) => self.set(name, None),
            (APPEND, Some(value)) if name == POLICY => {
                self.0.entry(POLICY).or_default().extend([",", value]);
                Ok(())
            }
            (SUBTRACT, Some(value)) if name == POLICY => {
                let kept = ["compact", "delete"]
                    .into_iter()
                    .filter(|policy| self.get(POLICY).contains(policy) && !value.contains(policy));
                self.set(name, Some(&Vec::from_iter(kept).join(",")))
            }
            _ => Err(bad_config(format!(
                "operation {operation} needs a value, or does not apply to {name}"
            ))),
        }
    }
}

impl Request<'_> {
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
                Ok(TopicConfig::of(&self.topic(name).await?.spec).describe())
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
                config.0.clear();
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
                    config.change(&change.name, change.config_operation, change.value.as_deref())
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
        self.catch_up().await?;
        let stream = self.topic(name).await?;
        let mut config = TopicConfig::of(&stream.spec);
        // Comparing two converted specs leaves alone the settings that the conversion rounds.
        let before = config.apply(stream.spec.clone())?;
        edit(&mut config)?;
        let after = config.apply(stream.spec.clone())?;
        if before.compact_after_us.is_none() && after.compact_after_us.is_some() {
            return Err(bad_config(
                "cleanup.policy: compaction can be enabled only when a topic is created".into(),
            ));
        }
        let pairs = options::texts(STREAM, &before)
            .into_iter()
            .zip(options::texts(STREAM, &after));
        let paths = Vec::from_iter(
            pairs
                .filter(|(old, new)| old != new)
                .map(|((path, _), _)| path.to_owned()),
        );
        if validate_only || paths.is_empty() {
            return Ok(self.context.require(Permission::stream(
                v1::Action::Manage,
                self.namespace,
                &stream.spec.name,
            ))?);
        }
        let request = v1::UpdateStreamRequest {
            spec: Some(after),
            update_mask: Some(prost_types::FieldMask { paths }),
            stream_id: stream.id.to_string(),
            ..Default::default()
        };
        self.service.streams.update_stream(self.context, request).await?;
        Ok(())
    }
}
