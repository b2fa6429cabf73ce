//! Maps JetStream's stream configuration to and from a [`v1::StreamSpec`].

mod checks;
mod placement;
mod sources;

use serde::{Deserialize, Serialize};

use self::placement::Placement;
use self::sources::{MIRROR_CODES, SOURCE_CODES};
pub(super) use self::sources::{Source, Transform};
use super::error::{ApiError, ApiResult};
use super::json::{
    Metadata, Unknown, apply_overrides, from_limit, is_default, limit, saturate, save_overrides, to_micros, to_nanos,
    user_metadata,
};
use crate::headers::JSON_TOTALS_KEY;
use crate::model::instruction::EXPIRE_DELETE_MARKERS;
use crate::model::limits::{DUPLICATE_WINDOW_DEFAULT_US, MESSAGE_BYTES_MAX};
use crate::model::subject::Filter;
use crate::wire::jetstream;
use crate::wire::{spec, v1};

/// The native size limit also counts the subject, so it is set this much higher. The frontend checks the exact limit.
const MESSAGE_SIZE_MARGIN: u64 = 1_024;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Retention {
    #[default]
    Limits,
    Interest,
    Workqueue,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Discard {
    #[default]
    Old,
    New,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Storage {
    #[default]
    File,
    Memory,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Compression {
    #[default]
    None,
    S2,
}

/// Has no effect, because every write is synced before it is acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum PersistMode {
    #[default]
    Default,
    Async,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Republish {
    #[serde(skip_serializing_if = "is_default")]
    pub src: String,
    pub dest: String,
    #[serde(skip_serializing_if = "is_default")]
    pub headers_only: bool,
    #[serde(flatten)]
    unknown: Unknown,
}

/// Defaults and upper bounds for the stream's consumers. A value of 0 sets neither.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ConsumerLimits {
    #[serde(skip_serializing_if = "is_default")]
    pub inactive_threshold: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_ack_pending: i64,
    #[serde(flatten)]
    unknown: Unknown,
}

/// Durations are in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StreamConfig {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub description: String,
    #[serde(skip_serializing_if = "is_default")]
    pub subjects: Vec<String>,
    pub retention: Retention,
    pub max_consumers: i64,
    pub max_msgs: i64,
    pub max_bytes: i64,
    pub max_age: u64,
    pub max_msgs_per_subject: i64,
    pub max_msg_size: i64,
    pub discard: Discard,
    #[serde(skip_serializing_if = "is_default")]
    pub discard_new_per_subject: bool,
    pub storage: Storage,
    pub compression: Compression,
    pub num_replicas: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub no_ack: bool,
    pub duplicate_window: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub sources: Vec<Source>,
    #[serde(skip_serializing_if = "is_default")]
    pub subject_transform: Option<Transform>,
    #[serde(skip_serializing_if = "is_default")]
    pub first_seq: u64,
    pub allow_direct: bool,
    pub mirror_direct: bool,
    pub sealed: bool,
    pub deny_delete: bool,
    pub deny_purge: bool,
    pub allow_rollup_hdrs: bool,
    pub allow_msg_ttl: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub subject_delete_marker_ttl: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub allow_atomic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub allow_msg_counter: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub allow_msg_schedules: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub republish: Option<Republish>,
    pub consumer_limits: ConsumerLimits,
    #[serde(skip_serializing_if = "is_default")]
    pub allow_batched: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub mirror: Option<Source>,
    #[serde(skip_serializing_if = "is_default")]
    pub placement: Option<Placement>,
    #[serde(skip_serializing_if = "is_default")]
    pub persist_mode: PersistMode,
    /// Rejects the request instead of adjusting its settings.
    #[serde(skip_serializing)]
    pub pedantic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub metadata: Metadata,
    #[serde(flatten)]
    unknown: Unknown,
}

impl StreamConfig {
    /// Returns the configuration that NATS clients see.
    pub fn of(spec: &v1::StreamSpec) -> Self {
        let mut config = apply_overrides(Self::derive(spec), &spec.metadata);
        if !matches!(jetstream::republish(spec), Ok(Some(_))) {
            config.republish = None;
        }
        // A native edit of the placement cancels the override.
        config
            .placement
            .take_if(|placement| !placement.to_native().is_ok_and(|native| native == spec.placement));
        config
    }

    /// Returns the mirror or the sources.
    pub fn origins(&self) -> impl Iterator<Item = &Source> {
        self.mirror.iter().chain(&self.sources)
    }

    pub fn has_origins(&self) -> bool {
        self.origins().next().is_some()
    }

    /// Returns the lowest API level of a server that supports these settings.
    pub fn required_level(&self) -> u32 {
        if self.allow_batched {
            4
        } else if self.allow_atomic
            || self.allow_msg_counter
            || self.allow_msg_schedules
            || self.persist_mode == PersistMode::Async
        {
            2
        } else {
            self.allow_msg_ttl.into()
        }
    }

    fn derive(spec: &v1::StreamSpec) -> Self {
        let is_mirror = jetstream::is_mirror(spec);
        let limits = spec.limits.unwrap_or_default();
        Self {
            name: spec.name.clone(),
            description: spec.description.clone(),
            subjects: spec.subjects.clone(),
            retention: match spec.retention() {
                v1::RetentionPolicy::Unspecified | v1::RetentionPolicy::Limits => Retention::Limits,
                v1::RetentionPolicy::Interest => Retention::Interest,
                v1::RetentionPolicy::WorkQueue => Retention::Workqueue,
            },
            max_consumers: -1,
            max_msgs: from_limit(limits.max_messages),
            max_bytes: from_limit(limits.max_bytes),
            max_age: to_nanos(limits.max_age_us()),
            max_msgs_per_subject: from_limit(Some(spec.max_per_subject.into())),
            max_msg_size: from_limit(limits.max_message_bytes.map(u64::from)),
            discard: if limits.discard() == v1::DiscardPolicy::New {
                Discard::New
            } else {
                Discard::Old
            },
            discard_new_per_subject: spec.discard_new_per_subject,
            // Clients compare this with their own configuration, in which 1 is the default.
            num_replicas: if spec.target_replicas == 0 { spec.replicas } else { 1 },
            duplicate_window: to_nanos(spec.duplicate_window_us()),
            sources: spec
                .sources
                .iter()
                .filter(|source| !is_mirror && (source.cluster.is_empty() || jetstream::has_rules(spec)))
                .map(|source| Source::derive(spec, std::slice::from_ref(source)))
                .collect(),
            mirror: is_mirror.then(|| Source::derive(spec, &spec.sources)),
            subject_transform: spec
                .transform
                .as_ref()
                .map(|native| Transform::derive(&native.filter, &native.subject)),
            first_seq: spec.first_sequence,
            allow_direct: true,
            sealed: spec.sealed,
            deny_delete: spec.deny_delete,
            deny_purge: spec.deny_purge,
            allow_rollup_hdrs: spec.allow_rollup,
            allow_msg_ttl: spec.allow_ttl,
            allow_msg_counter: spec.counters,
            allow_msg_schedules: spec.allow_schedules,
            subject_delete_marker_ttl: to_nanos(spec.delete_marker_ttl_us()),
            metadata: user_metadata(&spec.metadata),
            ..Self::default()
        }
    }

    /// Rejects unsupported settings, and fills in the defaults of nats-server.
    fn normalise(&mut self) -> ApiResult<()> {
        self.check()?;
        for value in [
            &mut self.max_consumers,
            &mut self.max_msgs,
            &mut self.max_bytes,
            &mut self.max_msgs_per_subject,
            &mut self.max_msg_size,
        ] {
            *value = from_limit(limit(*value));
        }
        if self.subjects.is_empty() && !self.has_origins() {
            self.subjects.push(self.name.clone());
        }
        let window_max = if self.max_age > 0 { self.max_age } else { u64::MAX };
        if self.duplicate_window == 0 && self.mirror.is_none() {
            self.duplicate_window = to_nanos(DUPLICATE_WINDOW_DEFAULT_US).min(window_max);
        }
        self.allow_msg_ttl |= self.subject_delete_marker_ttl > 0;
        self.num_replicas = self.num_replicas.max(1);
        self.metadata = user_metadata(&self.metadata);
        self.normalise_republish()
    }

    /// Sets the sources and the transform of `spec`, whose other settings are complete. `old` is the previous configuration.
    fn set_origins(&self, spec: &mut v1::StreamSpec, old: &Self) -> ApiResult<()> {
        let previous = spec.sources.clone();
        let is_declared = |native: &v1::StreamSource| self.origins().any(|source| source.includes(native));
        // After a failover, a source's start remains under its former name, where NATS clients do not see it.
        let is_of_renamed_source = |start: &v1::SourceStart| {
            let former = v1::StreamSource {
                cluster: start.cluster.clone(),
                stream: start.stream.clone(),
                filter: start.filter.clone(),
                subject: String::new(),
            };
            let mut candidates = previous
                .iter()
                .filter(|native| native.stream == former.stream && native.filter == former.filter);
            !is_declared(&former)
                && candidates.clone().all(|native| native.cluster != former.cluster)
                && candidates.any(is_declared)
        };
        // Keep the sources in other clusters that NATS clients do not see.
        spec.sources
            .retain(|native| !native.cluster.is_empty() && !old.origins().any(|source| source.includes(native)));
        jetstream::edit(spec, |settings| {
            let Some(settings) = settings else { return };
            settings.mirror = false;
            for start in &mut settings.starts {
                if !is_of_renamed_source(start) {
                    (start.sequence, start.time_us) = (0, 0);
                }
            }
        });
        for source in &self.sources {
            source.add_to(spec, &SOURCE_CODES)?;
        }
        if let Some(mirror) = &self.mirror {
            jetstream::edit(spec, |settings| settings.get_or_insert_default().mirror = true);
            mirror.add_to(spec, &MIRROR_CODES)?;
        }
        let transform = self.subject_transform.as_ref();
        spec.transform = transform
            .map(|transform| transform.to_native(spec, (10155, 10156)))
            .transpose()?;
        let results = spec
            .transform
            .as_ref()
            .and_then(|transform| Filter::parse(&transform.subject).ok());
        let leaves_subjects = results.is_some_and(|results| {
            !spec
                .subjects
                .iter()
                .any(|subject| Filter::parse(subject).is_ok_and(|subject| subject.covers(&results)))
        });
        let has_rollup_conflict = spec.allow_rollup && (self.has_origins() || spec.discard_new_per_subject);
        if leaves_subjects || has_rollup_conflict {
            jetstream::enable_rules(spec);
        }
        Ok(())
    }

    /// Returns the native settings. Those that JetStream does not have are taken from `base`.
    pub fn into_spec(mut self, base: &v1::StreamSpec) -> ApiResult<v1::StreamSpec> {
        let replicas = self.num_replicas;
        self.normalise()?;
        let old = Self::of(base);
        if self.allow_msg_schedules && !self.deny_purge {
            self.allow_rollup_hdrs |= base.allow_rollup || !base.allow_schedules;
        }
        // Clients that predate these settings omit them from updates.
        self.allow_msg_counter |= base.counters;
        self.allow_msg_schedules |= base.allow_schedules;
        let mut metadata = base.metadata.clone();
        metadata.retain(|key, _| key.starts_with("mainstem."));
        metadata.extend(self.metadata.clone());
        if self.allow_msg_counter && !base.counters {
            metadata.insert(JSON_TOTALS_KEY.to_owned(), "true".to_owned());
        }
        if self.subject_delete_marker_ttl > 0 {
            // In NATS, this TTL does not apply to the delete markers that clients write.
            metadata
                .entry(EXPIRE_DELETE_MARKERS.to_owned())
                .or_insert("false".to_owned());
        }
        let max_message_bytes = if self.max_msg_size == old.max_msg_size {
            base.limits.unwrap_or_default().max_message_bytes
        } else {
            limit(self.max_msg_size).map(|size| saturate((size + MESSAGE_SIZE_MARGIN).min(MESSAGE_BYTES_MAX as u64)))
        };
        let mut spec = v1::StreamSpec {
            name: self.name.clone(),
            description: self.description.clone(),
            // A native stream needs a subject. NATS clients cannot store messages under this prefix.
            subjects: if self.subjects.is_empty() {
                vec![format!("$JS.SOURCED.{}", self.name)]
            } else {
                self.subjects.clone()
            },
            replicas: self.num_replicas,
            target_replicas: 0,
            limits: Some(v1::Limits {
                max_age_us: to_micros(self.max_age),
                max_bytes: limit(self.max_bytes),
                max_messages: limit(self.max_msgs),
                max_message_bytes,
                discard: match self.discard {
                    Discard::Old => v1::DiscardPolicy::Old.into(),
                    Discard::New => v1::DiscardPolicy::New.into(),
                },
            }),
            duplicate_window_us: to_micros(self.duplicate_window),
            metadata,
            placement: match (&self.placement, &old.placement) {
                (Some(placement), _) => placement.to_native()?,
                (None, Some(_)) => None,
                (None, None) => base.placement.clone(),
            },
            retention: match self.retention {
                Retention::Limits => v1::RetentionPolicy::Limits.into(),
                Retention::Interest => v1::RetentionPolicy::Interest.into(),
                Retention::Workqueue => v1::RetentionPolicy::WorkQueue.into(),
            },
            max_per_subject: limit(self.max_msgs_per_subject).map_or(0, saturate),
            sealed: self.sealed,
            deny_delete: self.deny_delete,
            deny_purge: self.deny_purge,
            discard_new_per_subject: self.discard_new_per_subject,
            first_sequence: self.first_seq,
            allow_ttl: self.allow_msg_ttl,
            delete_marker_ttl_us: to_micros(self.subject_delete_marker_ttl),
            allow_rollup: self.allow_rollup_hdrs,
            counters: self.allow_msg_counter,
            allow_schedules: self.allow_msg_schedules,
            ..base.clone()
        };
        self.set_origins(&mut spec, &old)?;
        let mut spec = spec::normalise(&spec)
            .map_err(|error| ApiError::bad_stream(format!("{}: {}", nats_name(&error.field), error.problem)))?;
        save_overrides(&self, &Self::derive(&spec), &mut spec.metadata);
        crate::service::events::Republish::of(&spec)?;
        // 0 selects the cluster's default, or keeps the number of an existing stream.
        spec.replicas = replicas;
        Ok(spec)
    }
}

/// Returns JetStream's name for a native setting.
fn nats_name(field: &str) -> &str {
    match field {
        "max_per_subject" => "max_msgs_per_subject",
        "counters" => "allow_msg_counter",
        "allow_schedules" => "allow_msg_schedules",
        "replicas" => "num_replicas",
        "transform" => "subject_transform",
        "allow_rollup" => "allow_rollup_hdrs",
        "first_sequence" => "first_seq",
        "limits.max_age_us" => "max_age (in microseconds)",
        "duplicate_window_us" => "duplicate_window (in microseconds)",
        "delete_marker_ttl_us" => "subject_delete_marker_ttl (in microseconds)",
        other => other,
    }
}
