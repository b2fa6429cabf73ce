//! Validates stream specs, fills in their defaults, and compares them.

mod added;
mod constraints;
mod details;
mod growth;
mod ids;
mod queues;
mod replicas;

use std::collections::BTreeMap;

use mainstem_protocol::wire::topics::{ENDS_BYTES_MAX, IMPORTED_ENDS};

use super::internal::v1 as pb;
use super::jetstream::CONFIG_KEY;
use super::options::{self, STREAM, SpecOption, Value};
use super::spec_details::out_of_range;
use super::v1::partitioning::By;
use super::v1::{
    Compression, DiscardPolicy, Durability, Limits, Partitioning, Placement, RetentionPolicy, StreamSource, StreamSpec,
};
use crate::model::Filter;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::limits::{
    DESCRIPTION_BYTES_MAX, DUPLICATE_WINDOW_DEFAULT_US, LABEL_BYTES_MAX, METADATA_BYTES_MAX, METADATA_PAIRS_MAX,
    NAME_BYTES_MAX, NAMESPACE_BYTES_MAX, PLACEMENT_TAGS_MAX, PLACEMENT_ZONES_MAX, PRODUCER_IDLE_US, PRODUCERS_MAX,
    SOURCES_MAX, STREAM_SUBJECTS_MAX,
};
use crate::model::partition;
use crate::model::transform::Transform;

pub(super) use added::editable_paths;
pub use added::{check_active, is_echo};
pub use constraints::check_total_length;
pub use constraints::{changes_rules, permanent_setting_error};
pub use details::{create_details, update_details};
pub use growth::{adds_shards, check_shard_change, with_shards};
pub use ids::{as_declared, ids_max, supported_at};
pub use queues::{converted_queue, reject_at_subject_limit, with_queue_default};
pub use replicas::{REPLICAS_DEFAULT, has_former_default, target_of_copy, target_of_edit, target_of_request};

/// The mask of an update that replaces all settings. Options that are added later are not listed, so that such an
/// update keeps them.
pub const UPDATABLE: &[&str] = &[
    "description",
    "subjects",
    "replicas",
    "limits",
    "limits.max_age_us",
    "limits.max_bytes",
    "limits.max_messages",
    "limits.max_message_bytes",
    "limits.discard",
    "duplicate_window_us",
    "duplicate_ids_max",
    "metadata",
    "dedicated",
    "placement",
    "sources",
    "max_per_subject",
    "sealed",
    "deny_delete",
    "deny_purge",
    "discard_new_per_subject",
    "allow_ttl",
    "delete_marker_ttl_us",
    "allow_rollup",
    "allow_schedules",
];

/// The namespace used when a request specifies none.
pub const DEFAULT_NAMESPACE: &str = "default";

/// A validation error for one field of a spec.
///
/// Released command-line clients parse these error messages and the output of [`difference`], to replace field names with
/// flag names. The structure of the text must therefore not change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct SpecError {
    /// Path of the field, as in a field mask.
    pub field: String,
    /// A description of the invalid value and of the allowed values.
    pub problem: String,
}

impl SpecError {
    pub(super) fn new(field: &str, problem: impl ToString) -> Self {
        Self {
            field: field.to_string(),
            problem: problem.to_string(),
        }
    }
}

/// Validates the namespace of a request. Returns [`DEFAULT_NAMESPACE`] if it is empty.
pub fn namespace(text: &str) -> Result<String, SpecError> {
    if text.is_empty() {
        return Ok(DEFAULT_NAMESPACE.to_string());
    }
    if text != SYSTEM_NAMESPACE {
        check_word("namespace", text, NAMESPACE_BYTES_MAX)?;
    }
    Ok(text.to_string())
}

/// Checks a stream's name.
pub fn check_name(name: &str) -> Result<(), SpecError> {
    check_word("name", name, NAME_BYTES_MAX)
}

fn check_word(field: &str, text: &str, bytes_max: usize) -> Result<(), SpecError> {
    if text.is_empty() || text.len() > bytes_max {
        return Err(SpecError::new(
            field,
            format!("it has {} characters; 1-{bytes_max} are allowed", text.len()),
        ));
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    if let Some(bad) = text.chars().find(|c| !allowed(*c)) {
        return Err(SpecError::new(
            field,
            format!("{text:?} has {bad:?}; only letters, digits, '_' and '-' are allowed"),
        ));
    }
    Ok(())
}

/// Validates a spec, sorts its unordered lists, and fills in the defaults documented in `types.proto`. The default of
/// `duplicate_ids_max` is not filled in. This function is idempotent.
pub fn normalise(spec: &StreamSpec) -> Result<StreamSpec, SpecError> {
    let namespace = namespace(&spec.namespace)?;
    check_name(&spec.name)?;
    if spec.description.len() > DESCRIPTION_BYTES_MAX {
        return Err(SpecError::new(
            "description",
            format!(
                "it has {} bytes; at most {DESCRIPTION_BYTES_MAX} are allowed",
                spec.description.len()
            ),
        ));
    }
    let partitioning = normalise_partitioning(spec.partitioning.as_ref())?;
    let window = spec.duplicate_window_us.unwrap_or(DUPLICATE_WINDOW_DEFAULT_US);
    if let Some(range) = out_of_range(details::bounded(spec)).next() {
        return Err(range.into());
    }
    check_pairs("metadata", &spec.metadata)?;
    let mut kafka_config = spec.kafka_config.clone();
    if kafka_config
        .get(IMPORTED_ENDS)
        .is_some_and(|ends| ends.len() <= ENDS_BYTES_MAX)
    {
        kafka_config.remove(IMPORTED_ENDS);
    }
    check_pairs("kafka_config", &kafka_config)?;
    let durability = match Durability::try_from(spec.durability) {
        Ok(level) => Durability::of(level == Durability::Mirrored),
        Err(_) => {
            return Err(SpecError::new(
                "durability",
                format!("unknown value {}", spec.durability),
            ));
        }
    };
    let by_key = matches!(partitioning.by, Some(By::Key(_)));
    if spec.max_per_subject > 0 && by_key {
        let why =
            "not supported on a stream partitioned by key, which spreads a subject's messages over several shards";
        return Err(SpecError::new("max_per_subject", why));
    }
    if !spec.key_prefix.is_empty() {
        crate::model::subject::validate_subject(&spec.key_prefix)
            .map_err(|error| SpecError::new("key_prefix", error))?;
    }
    growth::check_hashed(spec)?;
    timed::check(spec, by_key)?;
    rollup::check(spec, by_key)?;
    let spec = StreamSpec {
        namespace,
        subjects: normalise_subjects(&spec.name, &spec.subjects)?,
        partitioning: Some(partitioning),
        shards: spec.shards.max(1),
        replicas: spec.replicas.max(1),
        limits: Some(normalise_limits(&spec.limits.unwrap_or_default())?),
        duplicate_window_us: Some(window),
        durability: durability as i32,
        standby: if spec.is_mirrored() {
            spec.standby.clone()
        } else {
            String::new()
        },
        placement: normalise_placement(spec.placement.as_ref())?,
        sources: normalise_sources(&spec.name, &spec.sources)?,
        retention: match RetentionPolicy::try_from(spec.retention) {
            Ok(RetentionPolicy::Unspecified | RetentionPolicy::Limits) => RetentionPolicy::Unspecified,
            Ok(other) => other,
            Err(_) => return Err(SpecError::new("retention", format!("unknown value {}", spec.retention))),
        }
        .into(),
        compression: match Compression::try_from(spec.compression) {
            Ok(Compression::None) => Compression::Unspecified.into(),
            Ok(codec) => codec.into(),
            Err(_) => {
                return Err(SpecError::new(
                    "compression",
                    format!("unknown value {}", spec.compression),
                ));
            }
        },
        first_sequence: match spec.first_sequence {
            1 => 0,
            first => first,
        },
        transform: constraints::normalise_transform(spec.transform.as_ref())?,
        // These are stored in the metadata.
        jetstream: None,
        republish: None,
        ..spec.clone()
    };
    constraints::check_combinations(&spec)?;
    Ok(spec)
}

/// Validates a placement. A placement that allows every node becomes `None`.
fn normalise_placement(placement: Option<&Placement>) -> Result<Option<Placement>, SpecError> {
    let Some(Placement { zones, tags }) = placement.filter(|p| !p.zones.is_empty() || !p.tags.is_empty()) else {
        return Ok(None);
    };
    if zones.len() > PLACEMENT_ZONES_MAX || tags.len() > PLACEMENT_TAGS_MAX {
        return Err(SpecError::new(
            "placement",
            format!(
                "it names {} zones and {} tags; at most {PLACEMENT_ZONES_MAX} and {PLACEMENT_TAGS_MAX} are allowed",
                zones.len(),
                tags.len()
            ),
        ));
    }
    for zone in zones {
        check_label("placement", zone)?;
    }
    for (key, value) in tags {
        check_label("placement", key)?;
        check_label("placement", value)?;
    }
    let mut zones = zones.clone();
    zones.sort_unstable();
    zones.dedup();
    let tags = tags.clone();
    Ok(Some(Placement { zones, tags }))
}

/// Checks a zone, or the key or value of a node's tag: 1-64 letters, digits, '_', '-', '.'.
pub fn check_label(field: &str, text: &str) -> Result<(), SpecError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    if text.is_empty() || text.len() > LABEL_BYTES_MAX || !text.chars().all(allowed) {
        return Err(SpecError::new(
            field,
            format!("{text:?} is not a valid label; 1-{LABEL_BYTES_MAX} letters, digits, '_', '-' and '.' are allowed"),
        ));
    }
    Ok(())
}

fn normalise_partitioning(wire: Option<&Partitioning>) -> Result<Partitioning, SpecError> {
    let model = match wire {
        None => partition::Partitioning::Subject,
        Some(wire) => partition::Partitioning::try_from(wire).map_err(|error| SpecError::new("partitioning", error))?,
    };
    Ok(Partitioning::from(&model))
}

fn normalise_subjects(name: &str, subjects: &[String]) -> Result<Vec<String>, SpecError> {
    if subjects.is_empty() {
        // `NAME.>` is omitted if it exceeds 255 bytes, so that the default is the same in every cluster version.
        let below = format!("{name}.>");
        let mut subjects = vec![name.to_string()];
        subjects.extend((below.len() <= crate::model::limits::SHORT_SUBJECT_BYTES_MAX).then_some(below));
        return Ok(subjects);
    }
    if subjects.len() > STREAM_SUBJECTS_MAX {
        return Err(SpecError::new(
            "subjects",
            format!(
                "there are {}; at most {STREAM_SUBJECTS_MAX} are allowed",
                subjects.len()
            ),
        ));
    }
    for subject in subjects {
        Filter::parse(subject).map_err(|error| SpecError::new("subjects", format!("{subject:?}: {error}")))?;
    }
    let mut subjects = subjects.to_vec();
    subjects.sort_unstable();
    subjects.dedup();
    Ok(subjects)
}

fn normalise_limits(limits: &Limits) -> Result<Limits, SpecError> {
    let discard = match DiscardPolicy::try_from(limits.discard) {
        Ok(DiscardPolicy::Unspecified | DiscardPolicy::Old) => DiscardPolicy::Old,
        Ok(DiscardPolicy::New) => DiscardPolicy::New,
        Err(_) => {
            return Err(SpecError::new(
                "limits.discard",
                format!("unknown value {}", limits.discard),
            ));
        }
    };
    Ok(Limits {
        discard: discard as i32,
        ..*limits
    })
}

pub(super) fn check_pairs(field: &str, pairs: &BTreeMap<String, String>) -> Result<(), SpecError> {
    if pairs.len() > METADATA_PAIRS_MAX {
        return Err(SpecError::new(
            field,
            format!(
                "there are {} pairs; at most {METADATA_PAIRS_MAX} are allowed",
                pairs.len()
            ),
        ));
    }
    let bytes: usize = pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes > METADATA_BYTES_MAX {
        return Err(SpecError::new(
            field,
            format!("it has {bytes} bytes; at most {METADATA_BYTES_MAX} are allowed"),
        ));
    }
    if pairs.contains_key("") {
        return Err(SpecError::new(field, "a key is empty"));
    }
    Ok(())
}

/// Returns each user-visible field of a normalised spec as text.
fn fields(spec: &StreamSpec) -> Vec<(&'static str, String)> {
    options::texts(STREAM, spec)
}

/// Returns whether `path` names an option that is immutable after a stream is created.
pub(crate) fn is_fixed(path: &str) -> bool {
    options::find(STREAM, path).is_some_and(|option| !option.is_editable)
}

fn normalise_sources(name: &str, sources: &[StreamSource]) -> Result<Vec<StreamSource>, SpecError> {
    let wrong = |source: &StreamSource, why: String| SpecError::new("sources", format!("{source}: {why}"));
    if sources.len() > SOURCES_MAX {
        let why = format!("there are {}; at most {SOURCES_MAX} are allowed", sources.len());
        return Err(SpecError::new("sources", why));
    }
    let mut seen = Vec::new();
    for source in sources {
        if source.cluster.len() > usize::from(u8::MAX) {
            return Err(SpecError::new("sources", "the name of a cluster is too long"));
        }
        check_name(&source.stream).map_err(|error| wrong(source, error.problem))?;
        Transform::new(&source.filter, &source.subject).map_err(|error| wrong(source, error.to_string()))?;
        if source.cluster.is_empty() && source.stream == name {
            return Err(wrong(source, "a stream cannot be its own source".into()));
        }
        let key = (&source.cluster, &source.stream, &source.filter);
        if seen.contains(&key) {
            return Err(wrong(source, "the source is listed twice".into()));
        }
        seen.push(key);
    }
    Ok(sources.to_vec())
}

/// Formats a placement in command-line notation, such as "zone=a,b tag:disk=ssd", or "any".
pub fn placement_text(placement: Option<&Placement>) -> String {
    Value::Placement(placement).to_string()
}

/// Truncates a value for an error message.
pub(super) fn shortened(text: &str) -> String {
    const CHARACTERS: usize = 200;
    match text.char_indices().nth(CHARACTERS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_string(),
    }
}

pub(crate) fn differing(a: &StreamSpec, b: &StreamSpec, among: impl Fn(&str) -> bool) -> Option<String> {
    let differences: Vec<String> = fields(a)
        .into_iter()
        .zip(fields(b))
        .filter(|((name, left), (_, right))| among(name) && left != right)
        .map(|((name, left), (_, right))| format!("{name} ({} there, {} asked)", shortened(&left), shortened(&right)))
        .collect();
    (!differences.is_empty()).then(|| differences.join("; "))
}

/// Describes the fields in which two normalised specs differ, for example "shards (1 there, 4 asked)". Returns
/// `None` if they are equivalent.
pub fn difference(current: &StreamSpec, requested: &StreamSpec) -> Option<String> {
    if current == requested {
        return None;
    }
    differing(current, requested, |_| true)
}

/// Returns whether two specs differ in a setting for which mirrored acks wait.
pub fn changes_confirmed(old: &StreamSpec, new: &StreamSpec) -> bool {
    let confirmed = |spec| StreamSpec::default().with_options_of(spec, |option| option.is_confirmed());
    // The standby confirms these by the revision alone. It may be unable to adopt a subject, and other metadata need not wait.
    let has_other_nats_settings = old.metadata.get(CONFIG_KEY) != new.metadata.get(CONFIG_KEY);
    old.subjects != new.subjects || has_other_nats_settings || difference(&confirmed(old), &confirmed(new)).is_some()
}

/// Lists the changes from one normalised spec to another, such as "replicas: 1 -> 3".
pub fn changes(old: &StreamSpec, new: &StreamSpec) -> Vec<String> {
    let pairs = fields(old).into_iter().zip(fields(new));
    pairs
        .filter(|((_, old), (_, new))| old != new)
        .map(|((name, old), (_, new))| format!("{name}: {} -> {}", shortened(&old), shortened(&new)))
        .collect()
}

/// Returns whether the `new` value of `max_per_subject` keeps fewer messages than the `old` one. 0 means no limit.
pub fn is_history_lowered(old: u32, new: u32) -> bool {
    new != 0 && (old == 0 || new < old)
}

/// Returns the normalised spec `current` with the fields in `paths` taken from `wanted`. The result is validated and
/// normalised.
pub fn apply_mask<S: AsRef<str>>(
    current: &StreamSpec,
    wanted: &StreamSpec,
    paths: impl IntoIterator<Item = S>,
) -> Result<StreamSpec, SpecError> {
    apply_mask_with(STREAM, current, wanted, &Vec::from_iter(paths))
}

fn apply_mask_with(
    table: &[SpecOption<StreamSpec>],
    current: &StreamSpec,
    wanted: &StreamSpec,
    paths: &[impl AsRef<str>],
) -> Result<StreamSpec, SpecError> {
    let rejection = |field: &str, why: &str| {
        SpecError::new(
            field,
            format!("{why}; {} may be changed", editable_paths(UPDATABLE, table)),
        )
    };
    if paths.is_empty() {
        return Err(rejection("update_mask", "no field is named"));
    }
    let is_named = |name: &str| paths.iter().any(|path| path.as_ref() == name);
    let mut spec = current.clone();
    let wanted = &queues::with_current_discard(wanted, current);
    let wanted_limits = wanted.limits.unwrap_or_default();
    // Older clients do not know `discard_new_per_subject`. Changing the discard policy therefore clears that field,
    // unless the update names it too.
    let mut keeps_discard = false;
    for path in paths {
        match (path.as_ref(), options::find(table, path.as_ref())) {
            ("limits", _) => {
                spec.limits = Some(wanted_limits);
                spec.discard_new_per_subject &= keeps_discard || wanted_limits.discard() == DiscardPolicy::New;
            }
            ("shards", _) if current.explicit_shards => {
                check_shard_change(current, wanted.shards)?;
                spec = with_shards(&spec, wanted.shards);
            }
            (path, Some(option)) if option.is_editable => {
                option.copy(wanted, &mut spec);
                keeps_discard |= path == "discard_new_per_subject";
                if path == "limits.discard" {
                    spec.discard_new_per_subject &= keeps_discard;
                }
            }
            (other, _) => {
                let why = if is_fixed(other.split('.').next().unwrap_or(other)) {
                    "it is immutable after the stream is created"
                } else {
                    "there is no such field"
                };
                return Err(rejection(other, why));
            }
        }
    }
    // The paths `limits`, `placement` and `sources` replace whole messages, with fields that the client may not know.
    options::inherit(table, &mut spec, current, |option| is_named(option.path));
    // NATS clients always name this field.
    if !is_named("discard_new_per_subject") {
        if is_named("limits.discard") {
            reject_at_subject_limit(&mut spec);
        } else {
            queues::follow_subject_limit(&mut spec, current);
        }
    }
    if !is_named("sources") {
        // Replacing the metadata must not change how the sources are copied.
        super::jetstream::inherit(&mut spec, current);
    }
    normalise(&spec)
}

/// Returns the subset of a normalised stream spec that a shard needs.
pub fn shard_config(spec: &StreamSpec, stream_id: &str, epoch: u64, shard_index: u32) -> pb::ShardConfig {
    let partitioning = spec.partitioning.as_ref().map(partition::Partitioning::try_from);
    pb::ShardConfig {
        stream_id: stream_id.to_string(),
        epoch,
        shard_index,
        limits: spec.limits,
        duplicate_window_us: spec.duplicate_window_us.unwrap_or(DUPLICATE_WINDOW_DEFAULT_US),
        duplicate_ids_max: ids_max(spec),
        producers_max: PRODUCERS_MAX,
        producer_idle_us: PRODUCER_IDLE_US,
        subject_in_one_shard: match partitioning {
            Some(Ok(partitioning)) => partitioning.keeps_subject_together() && !spec.overrides_partitioning(),
            Some(Err(_)) => false,
            None => true,
        },
        retention: spec.retention,
        max_per_subject: spec.max_per_subject,
        sealed: spec.sealed,
        deny_delete: spec.deny_delete,
        deny_purge: spec.deny_purge,
        discard_new_per_subject: spec.discard_new_per_subject,
        first_sequence: spec.first_sequence,
        counters: spec.counters,
        renames: spec.transform.is_some(),
        allow_ttl: spec.allow_ttl,
        delete_marker_ttl_us: spec.delete_marker_ttl_us.unwrap_or(0),
        allow_rollup: spec.allow_rollup,
        allow_schedules: spec.allow_schedules,
        compact_after_us: spec.compact_after_us,
        tombstone_ttl_us: spec.tombstone_ttl_us,
        key_prefix: spec.compact_by_key.then(|| super::kafka::key_prefix(spec).to_owned()),
        ..pb::ShardConfig::default()
    }
}

mod rollup;
mod timed;

#[cfg(test)]
mod tests;
