//! Converts between the settings of a topic and the spec of its stream.
//!
//! The conversion rounds some values and ignores others, so the spec also stores the settings as they were declared. A
//! declared value is reported for as long as the stream's own options agree with it.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstem_protocol::wire::topics::IMPORTED_ENDS;

use crate::error::{Code, Error, Result};
use crate::model::limits::{MAX_AGE_MIN_US, MESSAGE_BYTES_MAX};
use crate::wire::{spec, v1};

pub const POLICY: &str = "cleanup.policy";
const RETENTION: &str = "retention.ms";
const MIN_LAG: &str = "min.compaction.lag.ms";
const MAX_LAG: &str = "max.compaction.lag.ms";
const MIN_REPLICAS: &str = "min.insync.replicas";
const TIMESTAMP_TYPE: &str = "message.timestamp.type";
const TIMESTAMP_LIMITS: [&str; 2] = ["message.timestamp.after.max.ms", "message.timestamp.before.max.ms"];
const APPEND_TIME: &str = "LogAppendTime";
const UNLIMITED: &str = "9223372036854775807";

/// The compaction delay if `min.compaction.lag.ms` is 0.
const COMPACT_AFTER_US: u64 = 3_600_000_000;
const COMPACT_AFTER_MIN_US: u64 = 1_000_000;
/// 100 years. As an age limit, it distinguishes `compact,delete` without limits from `compact`.
const UNLIMITED_AGE_US: u64 = 36_525 * 86_400_000_000;

/// The settings that the conversion reads, with their defaults. An empty default depends on the node or the stream.
const CONVERTED: &[(&str, &str)] = &[
    (POLICY, "delete"),
    ("compression.type", "producer"),
    ("delete.retention.ms", "86400000"),
    ("local.retention.bytes", "-2"),
    ("local.retention.ms", "-2"),
    (MAX_LAG, UNLIMITED),
    ("max.message.bytes", "4194304"),
    (TIMESTAMP_LIMITS[0], UNLIMITED),
    (TIMESTAMP_LIMITS[1], UNLIMITED),
    (TIMESTAMP_TYPE, "CreateTime"),
    (MIN_LAG, "0"),
    (MIN_REPLICAS, ""),
    ("remote.storage.enable", "false"),
    ("retention.bytes", "-1"),
    (RETENTION, ""),
    ("unclean.leader.election.enable", "false"),
];

/// Settings that tune Kafka's files and reassignments. A stream syncs every write, and deletes messages individually and continuously.
const WITHOUT_EFFECT: &[(&str, &str)] = &[
    ("compression.gzip.level", "-1"),
    ("compression.lz4.level", "9"),
    ("compression.zstd.level", "3"),
    ("file.delete.delay.ms", "60000"),
    ("flush.messages", UNLIMITED),
    ("flush.ms", UNLIMITED),
    ("follower.replication.throttled.replicas", ""),
    ("index.interval.bytes", "4096"),
    ("leader.replication.throttled.replicas", ""),
    ("min.cleanable.dirty.ratio", "0.5"),
    ("preallocate", "false"),
    ("segment.bytes", "1073741824"),
    ("segment.index.bytes", "10485760"),
    ("segment.jitter.ms", "0"),
    ("segment.ms", "604800000"),
];

pub fn bad_config(why: String) -> Error {
    Error::new(Code::InvalidConfig, why)
}

fn known(name: &str) -> Option<(&'static str, &'static str)> {
    CONVERTED
        .iter()
        .chain(WITHOUT_EFFECT)
        .copied()
        .find(|(known, _)| *known == name)
}

fn is_boolean(value: &str) -> bool {
    value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false")
}

fn quorum(spec: &v1::StreamSpec) -> u64 {
    u64::from(spec.replicas / 2 + 1)
}

/// Returns whether records have their append time in place of the producer's timestamp.
pub fn uses_append_time(spec: &v1::StreamSpec) -> bool {
    let declared = spec.kafka_config.get(TIMESTAMP_TYPE);
    declared.is_some_and(|kind| kind.eq_ignore_ascii_case(APPEND_TIME))
}

/// Returns the settings that the options of a stream express, in a canonical form.
fn derive(spec: &v1::StreamSpec) -> BTreeMap<&'static str, String> {
    let limits = spec.limits.unwrap_or_default();
    let ms = |us: Option<u64>| us.map(|us| us.div_ceil(1_000));
    let text =
        |number: Option<u64>, absent: &str| number.map_or_else(|| absent.to_owned(), |number| number.to_string());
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
    let without_ttl = if spec.compact_after_us.is_some() {
        UNLIMITED
    } else {
        "86400000"
    };
    let max_age_us = limits.max_age_us.filter(|us| *us != UNLIMITED_AGE_US);
    BTreeMap::from([
        (POLICY, policy.to_owned()),
        ("compression.type", compression.to_owned()),
        ("delete.retention.ms", text(ms(spec.tombstone_ttl_us), without_ttl)),
        ("local.retention.bytes", text(spec.local_bytes, "-2")),
        ("local.retention.ms", text(ms(spec.local_age_us), "-2")),
        (
            "max.message.bytes",
            text(limits.max_message_bytes.map(u64::from), "4194304"),
        ),
        (MIN_LAG, text(ms(spec.compact_after_us), "0")),
        ("retention.bytes", text(limits.max_bytes, "-1")),
        (RETENTION, text(ms(max_age_us), "-1")),
    ])
}

/// Kafka's default retention. It applies to imported topics in place of the node's default.
pub const KAFKA_RETENTION: Duration = Duration::from_hours(7 * 24);

/// The properties of the node and the cluster on which the conversion depends.
#[derive(Clone, Copy)]
pub struct Context {
    pub default_retention: Duration,
}

/// The settings of a topic.
#[derive(Clone)]
pub struct TopicConfig {
    /// The other settings have their defaults.
    declared: BTreeMap<&'static str, String>,
    default_retention_ms: String,
    default_min_replicas: String,
}

impl TopicConfig {
    /// Returns the defaults for a stream with the replicas of `spec`.
    pub fn new(spec: &v1::StreamSpec, context: Context) -> Self {
        // An import declares an inherited retention only if it differs from Kafka's default.
        let default_retention = if spec.kafka_config.contains_key(IMPORTED_ENDS) {
            KAFKA_RETENTION
        } else {
            context.default_retention
        };
        Self {
            declared: BTreeMap::new(),
            default_retention_ms: default_retention.as_millis().to_string(),
            default_min_replicas: quorum(spec).to_string(),
        }
    }

    /// Returns the settings that are in force.
    pub fn of(spec: &v1::StreamSpec, context: Context) -> Self {
        let mut config = Self::new(spec, context);
        for (name, value) in &spec.kafka_config {
            // Any client can store invalid settings in a spec.
            let _ = config.set(name, Some(value));
        }
        config.forget_unmet(spec);
        if config.convert(spec.clone()).is_err() {
            config.clear();
        }
        let actual = derive(spec);
        if !config.is_declared(POLICY) && actual[POLICY] == "compact" {
            // Adding `delete` to such a stream must not apply a default that was never reported to a client.
            config.declared.insert(RETENTION, actual[RETENTION].clone());
        }
        // Adopting one option can change the meaning of others. For example, only some policies apply the retention.
        for name in [POLICY].into_iter().chain(actual.keys().copied()) {
            let converted = config.convert(spec.clone());
            if !converted.is_ok_and(|converted| derive(&converted)[name] == actual[name]) {
                config.declared.insert(name, actual[name].clone());
            }
        }
        config
    }

    /// Removes the declared conditions that another client's edit has broken.
    fn forget_unmet(&mut self, spec: &v1::StreamSpec) {
        if self.check_min_replicas(spec).is_err() {
            self.declared.remove(MIN_REPLICAS);
        }
        let max_lag_us = self.limit(MAX_LAG, 1_000).ok().flatten();
        if max_lag_us.is_some_and(|max| spec.compact_after_us > Some(max.max(COMPACT_AFTER_MIN_US))) {
            self.declared.remove(MAX_LAG);
        }
    }

    pub fn names() -> impl Iterator<Item = &'static str> {
        CONVERTED.iter().chain(WITHOUT_EFFECT).map(|(name, _)| *name)
    }

    /// `None` restores the default, which every setting has, even an unknown one.
    pub fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        let Some(value) = value.map(str::trim) else {
            self.declared.remove(name);
            return Ok(());
        };
        let (name, default) = known(name).ok_or_else(|| bad_config(format!("the setting {name} is not supported")))?;
        if is_boolean(default) && !is_boolean(value) {
            return Err(bad_config(format!("{name} must be true or false")));
        }
        if default.parse::<f64>().is_ok() && value.parse::<f64>().is_err() {
            return Err(bad_config(format!("{name} must be a number")));
        }
        self.declared.insert(name, value.to_owned());
        Ok(())
    }

    /// Declares a setting that a topic inherits from its broker, if it governs the topic's contents and is not the default
    /// here.
    pub fn inherit(&mut self, name: &str, value: &str) -> Result<()> {
        let adopted = [
            POLICY,
            RETENTION,
            "retention.bytes",
            "delete.retention.ms",
            MIN_LAG,
            MAX_LAG,
            TIMESTAMP_TYPE,
        ];
        if !adopted.contains(&name) || self.is_declared(name) || self.is(name, value) {
            return Ok(());
        }
        self.set(name, Some(value))
    }

    pub fn clear(&mut self) {
        self.declared.clear();
    }

    pub fn is_declared(&self, name: &str) -> bool {
        self.declared.contains_key(name)
    }

    pub fn get(&self, name: &str) -> &str {
        match (self.declared.get(name), name) {
            (Some(value), _) => value,
            (None, RETENTION) => &self.default_retention_ms,
            (None, MIN_REPLICAS) => &self.default_min_replicas,
            (None, _) => known(name).map_or("", |(_, default)| default),
        }
    }

    fn is(&self, name: &str, value: &str) -> bool {
        self.get(name).eq_ignore_ascii_case(value)
    }

    fn unsupported(&self, name: &str, expected: &str) -> Error {
        bad_config(format!(
            "{name}={} is not supported; expected {expected}",
            self.get(name)
        ))
    }

    /// Returns a number times `unit`, or `None` if it is negative or too large to be a limit.
    fn limit(&self, name: &str, unit: u64) -> Result<Option<u64>> {
        match self.get(name).parse::<i64>() {
            Ok(value @ -2..) => Ok(value.checked_mul(unit as i64).and_then(|value| value.try_into().ok())),
            _ => Err(self.unsupported(name, "a whole number")),
        }
    }

    pub fn policies(&self) -> impl Iterator<Item = &str> {
        self.get(POLICY).split(',').map(str::trim)
    }

    pub fn is_only_compacted(&self) -> bool {
        self.policies().all(|policy| policy == "compact")
    }

    /// Returns `spec` with these settings.
    pub fn apply(&self, spec: v1::StreamSpec) -> Result<v1::StreamSpec> {
        let mut spec = self.convert(spec)?;
        spec.kafka_config.retain(|name, _| known(name).is_none());
        let declared = self.declared.iter();
        spec.kafka_config
            .extend(declared.map(|(name, value)| ((*name).to_owned(), value.clone())));
        spec::normalise(&spec).map_err(|error| bad_config(error.to_string()))
    }

    fn check_min_replicas(&self, spec: &v1::StreamSpec) -> Result<()> {
        if self.is_declared(MIN_REPLICAS) && self.limit(MIN_REPLICAS, 1)? > Some(quorum(spec)) {
            let expected = format!("at most {}, because an ack waits for a majority", quorum(spec));
            return Err(self.unsupported(MIN_REPLICAS, &expected));
        }
        Ok(())
    }

    /// Returns the age of a record at which it replaces the earlier ones of its key.
    fn compaction_delay_us(&self) -> Result<u64> {
        let max = self.limit(MAX_LAG, 1_000)?.unwrap_or(u64::MAX);
        let delay = match self.get(MIN_LAG).parse::<i64>() {
            Ok(-2..=0) => COMPACT_AFTER_US.min(max),
            Ok(ms @ 1..) => (ms as u64).saturating_mul(1_000),
            _ => return Err(self.unsupported(MIN_LAG, "a whole number")),
        };
        if delay > max {
            return Err(self.unsupported(MAX_LAG, &format!("at least {MIN_LAG}")));
        }
        Ok(delay.clamp(COMPACT_AFTER_MIN_US, UNLIMITED_AGE_US))
    }

    /// Sets the options of `spec` that these settings map to.
    fn convert(&self, mut spec: v1::StreamSpec) -> Result<v1::StreamSpec> {
        if !self.is(TIMESTAMP_TYPE, "CreateTime") && !self.is(TIMESTAMP_TYPE, APPEND_TIME) {
            return Err(self.unsupported(TIMESTAMP_TYPE, "CreateTime or LogAppendTime"));
        }
        if let Some(name) = TIMESTAMP_LIMITS.into_iter().find(|name| !self.is(name, UNLIMITED)) {
            return Err(self.unsupported(name, "no limit"));
        }
        if self.is("unclean.leader.election.enable", "true") {
            return Err(self.unsupported("unclean.leader.election.enable", "false"));
        }
        self.check_min_replicas(&spec)?;
        if self.policies().any(|policy| policy != "compact" && policy != "delete") {
            return Err(self.unsupported(POLICY, "delete, compact or both"));
        }
        spec.set_compression(match self.get("compression.type") {
            "producer" | "uncompressed" => v1::Compression::Unspecified,
            "lz4" | "snappy" => v1::Compression::Lz4,
            "zstd" | "gzip" => v1::Compression::Zstd,
            _ => return Err(self.unsupported("compression.type", "producer, uncompressed, gzip, snappy, lz4 or zstd")),
        });
        spec.local_age_us = self.limit("local.retention.ms", 1_000)?;
        spec.local_bytes = self.limit("local.retention.bytes", 1)?;
        let compaction = (
            Some(self.compaction_delay_us()?),
            self.limit("delete.retention.ms", 1_000)?,
        );
        (spec.compact_after_us, spec.tombstone_ttl_us) = if self.policies().any(|policy| policy == "compact") {
            compaction
        } else {
            (None, None)
        };
        let retention = (
            self.limit(RETENTION, 1_000)?.map(|us| us.max(MAX_AGE_MIN_US)),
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
        let bytes = self.limit("max.message.bytes", 1)?;
        let bytes = bytes.ok_or_else(|| self.unsupported("max.message.bytes", "a size"))?;
        // The server's own limit applies to larger records.
        limits.max_message_bytes = (bytes < MESSAGE_BYTES_MAX as u64).then_some(bytes as u32);
        Ok(spec)
    }
}
