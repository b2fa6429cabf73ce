//! Stream settings that JetStream needs and that [`StreamSpec`] has no fields for. They are stored in its metadata, and
//! need cluster version 4.

use super::spec::SpecError;
use super::v1::{StreamSource, StreamSpec};
use crate::model::transform::{Transform, TransformError};

/// If this key is present, the stream follows JetStream's rules for sources and transforms:
///
/// - Sourced messages get the header `Nats-Stream-Source`, pass through the stream's transform, and can be rollups.
/// - Transforms can use [functions](Transform::with_functions), and their results need not be subjects of the stream.
///
/// The other keys start with this one, and require it.
pub const RULES_KEY: &str = "mainstem.jetstream";
/// If this key is present, sourced messages keep their sequences and timestamps. All sources must name the same stream.
pub const MIRROR_KEY: &str = "mainstem.jetstream.mirror";
/// The metadata key under which a stream or consumer stores the settings that only the NATS frontend knows.
pub const CONFIG_KEY: &str = "nats.config";
/// The first cluster version that supports these settings.
pub const SINCE_VERSION: u32 = 4;

/// A lower bound on the messages that are copied from a source.
#[derive(Debug, Clone, Copy)]
pub enum Start {
    Sequence,
    /// An append time in microseconds.
    Time,
    /// The first sequence that an imported stream has not copied yet. It is not part of the NATS configuration.
    Resume,
}

impl Start {
    /// Returns the start of this bound's keys.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Sequence => "mainstem.jetstream.seq.",
            Self::Time => "mainstem.jetstream.time.",
            Self::Resume => "mainstem.jetstream.resume.",
        }
    }

    fn key(self, source: &StreamSource) -> String {
        format!(
            "{}{}:{}:{}",
            self.prefix(),
            source.cluster,
            source.stream,
            source.filter
        )
    }

    /// Returns 0 if the source has no such bound.
    pub fn get(self, spec: &StreamSpec, source: &StreamSource) -> u64 {
        let value = spec.metadata.get(&self.key(source));
        value.and_then(|value| value.parse().ok()).unwrap_or(0)
    }

    /// Has no effect if `value` is 0.
    pub fn set(self, spec: &mut StreamSpec, source: &StreamSource, value: u64) {
        if value > 0 {
            spec.metadata.insert(self.key(source), value.to_string());
            enable_rules(spec);
        }
    }
}

/// Returns `true` if the stream has [`RULES_KEY`].
pub fn has_rules(spec: &StreamSpec) -> bool {
    spec.metadata.contains_key(RULES_KEY)
}

/// Sets [`RULES_KEY`].
pub fn enable_rules(spec: &mut StreamSpec) {
    spec.metadata.insert(RULES_KEY.to_owned(), "true".to_owned());
}

/// Returns `true` if the stream has a source and [`MIRROR_KEY`].
pub fn is_mirror(spec: &StreamSpec) -> bool {
    !spec.sources.is_empty() && spec.metadata.contains_key(MIRROR_KEY)
}

/// Returns the JSON under [`CONFIG_KEY`] if it has the field `republish`. No other spelling of that field has an effect.
pub fn republish_config(spec: &StreamSpec) -> Option<&str> {
    let config = spec.metadata.get(CONFIG_KEY)?;
    config.contains("\"republish\":").then_some(config.as_str())
}

/// Parses a transform of the stream or of one of its sources.
pub fn transform(spec: &StreamSpec, filter: &str, subject: &str) -> Result<Transform, TransformError> {
    if has_rules(spec) {
        Transform::with_functions(filter, subject)
    } else {
        Transform::new(filter, subject)
    }
}

/// Copies the settings that `spec` does not have from `current`.
pub fn inherit(spec: &mut StreamSpec, current: &StreamSpec) {
    for (key, value) in current.metadata.iter().filter(|(key, _)| key.starts_with(RULES_KEY)) {
        spec.metadata.entry(key.clone()).or_insert_with(|| value.clone());
    }
}

/// Rejects these settings in a cluster whose nodes might ignore them.
pub fn check_version(spec: &StreamSpec, version: u32) -> Result<(), SpecError> {
    if version < SINCE_VERSION && has_rules(spec) {
        let why = "this mirror, source or transform needs cluster version 4; see `mainstem cluster upgrade`";
        return Err(SpecError::new("metadata", why));
    }
    Ok(())
}

pub(super) fn check(spec: &StreamSpec) -> Result<(), SpecError> {
    for (key, value) in spec.metadata.iter().filter(|(key, _)| key.starts_with(RULES_KEY)) {
        let is_valid = if key == RULES_KEY || key == MIRROR_KEY {
            value == "true"
        } else {
            value.parse::<u64>().is_ok_and(|bound| bound < 1 << 62)
        };
        if !is_valid || !has_rules(spec) {
            let why = format!("{key} has an invalid value, or {RULES_KEY} is not set");
            return Err(SpecError::new("metadata", why));
        }
    }
    if !has_rules(spec) {
        return Ok(());
    }
    // Clients select a shard without these rules.
    if spec.shards > 1 {
        return Err(SpecError::new(
            "shards",
            "this mirror, source or transform needs a stream with one shard",
        ));
    }
    if let Some(own) = &spec.transform {
        transform(spec, &own.filter, &own.subject).map_err(|error| SpecError::new("transform", error))?;
    }
    for source in &spec.sources {
        transform(spec, &source.filter, &source.subject).map_err(|error| SpecError::new("sources", error))?;
        let first = &spec.sources[0];
        if is_mirror(spec) && (source.cluster != first.cluster || source.stream != first.stream) {
            return Err(SpecError::new("sources", "a mirror has only one source stream"));
        }
    }
    if is_mirror(spec) && (spec.delete_marker_ttl_us.is_some() || spec.allow_schedules) {
        let why = "a mirror cannot have delete markers or schedules, which would use the sequences of its source";
        return Err(SpecError::new("sources", why));
    }
    Ok(())
}
