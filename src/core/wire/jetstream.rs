//! The stream settings that JetStream needs: [`StreamSpec::jetstream`] and [`StreamSpec::republish`].
//!
//! The catalog stores them in the spec's metadata, because stored catalogs, logs and backups have only that
//! form. A stored spec therefore never has the typed fields. Read the settings with
//! [`settings`] and [`republish`], and change them with [`edit`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::jetstream_keys;
use super::spec::SpecError;
use super::v1::{JetStreamSettings, Republish, SourceStart, StreamSource, StreamSpec};
use crate::model::transform::{Transform, TransformError};

/// The metadata key under which a stream or consumer stores the settings that only the NATS listener knows. Its value is
/// a JSON object, in which each setting is a pair of its value and a fingerprint.
pub const CONFIG_KEY: &str = mainstem_protocol::wire::jetstream_keys::CONFIG_KEY;

/// The first of 2³² producer epochs that are reserved for the messages of NATS clients. It is part of the disk format.
pub const FIRST_PRODUCER_EPOCH: u64 = 0xFF4E_4154_0000_0000;

/// Returns whether a batch with this producer epoch came from NATS clients. A copy takes the scope of message IDs from it.
pub fn is_producer_epoch(epoch: u64) -> bool {
    epoch >> 32 == FIRST_PRODUCER_EPOCH >> 32
}

/// Returns the stream's settings, or `None` if it has the native rules for sources and transforms.
pub fn settings(spec: &StreamSpec) -> Option<JetStreamSettings> {
    jetstream_keys::decode(&spec.metadata)
}

/// Changes the stream's settings.
pub fn edit(spec: &mut StreamSpec, change: impl FnOnce(&mut Option<JetStreamSettings>)) {
    let mut edited = settings(spec);
    let unchanged = edited.clone();
    change(&mut edited);
    if edited != unchanged {
        jetstream_keys::encode(edited, &mut spec.metadata);
    }
}

/// Returns `true` if the stream follows JetStream's rules for sources and transforms.
pub fn has_rules(spec: &StreamSpec) -> bool {
    settings(spec).is_some()
}

pub fn enable_rules(spec: &mut StreamSpec) {
    edit(spec, |settings| _ = settings.get_or_insert_default());
}

/// Returns `true` if the stream has a source whose sequences and timestamps it keeps.
pub fn is_mirror(spec: &StreamSpec) -> bool {
    !spec.sources.is_empty() && settings(spec).is_some_and(|settings| settings.mirror)
}

/// Returns the lower bounds on the messages that are copied from a source.
pub fn start(spec: &StreamSpec, source: &StreamSource) -> SourceStart {
    let start = settings(spec).and_then(|settings| settings.start(source).cloned());
    start.unwrap_or_default()
}

/// Returns the bounds of a source in a stream that has failed over to the cluster `own`.
///
/// A failover adds the former cluster to the name of a local source, and removes `own` from the name of a remote one. The
/// bounds remain under the name with which the source was declared, and the result has that name.
pub fn start_after_failover(spec: &StreamSpec, source: &StreamSource, own: &str) -> SourceStart {
    let Some(settings) = settings(spec) else {
        return SourceStart::default();
    };
    let cluster = if source.cluster.is_empty() { own } else { "" };
    let former = StreamSource {
        cluster: cluster.to_owned(),
        ..source.clone()
    };
    let has_former_name = |other: &StreamSource| {
        other.cluster == former.cluster && other.stream == former.stream && other.filter == former.filter
    };
    match settings.start(source) {
        Some(start) => start.clone(),
        None if spec.sources.iter().any(has_former_name) => SourceStart::default(),
        None => settings.start(&former).cloned().unwrap_or_default(),
    }
}

/// Sets one of a source's bounds, and enables JetStream's rules. Has no effect if `value` is 0.
pub fn set_start(spec: &mut StreamSpec, source: &StreamSource, bound: fn(&mut SourceStart) -> &mut u64, value: u64) {
    if value > 0 {
        edit(spec, |settings| {
            *bound(settings.get_or_insert_default().start_mut(source)) = value
        });
    }
}

/// The JSON form of [`Republish`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RepublishJson {
    src: String,
    dest: String,
    headers_only: bool,
}

/// Returns the stored JSON if it may have the setting `republish`.
///
/// The activation of cluster version 4 removed the settings that were stored without a check of their author's rights.
/// It recognised them by this text, so no other spelling of the field may have an effect.
pub(crate) fn config_with_republish(spec: &StreamSpec) -> Option<&str> {
    let config = spec.metadata.get(CONFIG_KEY)?;
    config.contains("\"republish\":").then_some(config.as_str())
}

/// Returns the stream's `republish` setting.
pub fn republish(spec: &StreamSpec) -> Result<Option<Republish>, SpecError> {
    #[derive(Deserialize)]
    struct Config {
        republish: Option<(RepublishJson, u32)>,
    }
    let Some(text) = config_with_republish(spec) else {
        return Ok(None);
    };
    let config: Config = serde_json::from_str(text).map_err(|error| SpecError::new("republish", error))?;
    Ok(config.republish.map(|(json, _)| Republish {
        source: json.src,
        destination: json.dest,
        headers_only: json.headers_only,
    }))
}

fn store_republish(spec: &mut StreamSpec, republish: Republish) -> serde_json::Result<()> {
    let stored = spec.metadata.get(CONFIG_KEY).map_or("{}", String::as_str);
    let mut config: BTreeMap<String, serde_json::Value> = serde_json::from_str(stored)?;
    let json = RepublishJson {
        src: republish.source,
        dest: republish.destination,
        headers_only: republish.headers_only,
    };
    // The fingerprint is 0 because the setting overrides no native one.
    config.insert("republish".to_owned(), serde_json::json!([json, 0]));
    spec.metadata
        .insert(CONFIG_KEY.to_owned(), serde_json::to_string(&config)?);
    Ok(())
}

/// Fills in the typed fields of a stored spec, for a response to a client.
pub fn expose(spec: &mut StreamSpec) {
    spec.jetstream = settings(spec);
    spec.republish = republish(spec).ok().flatten();
}

/// Moves the typed fields of a client's spec to their stored form. A spec that was copied from a response has both
/// forms, which must agree.
pub fn adopt(spec: &mut StreamSpec) -> Result<(), SpecError> {
    let conflict = |field| {
        SpecError::new(
            field,
            "it differs from the same setting in the metadata; remove one of them",
        )
    };
    if let Some(typed) = spec.jetstream.take() {
        match settings(spec) {
            None => jetstream_keys::encode(Some(typed), &mut spec.metadata),
            Some(stored) if stored == typed => {}
            Some(_) => return Err(conflict("jetstream")),
        }
    }
    if let Some(typed) = spec.republish.take() {
        match republish(spec)? {
            None => store_republish(spec, typed).map_err(|error| SpecError::new("metadata", error))?,
            Some(stored) if stored == typed => {}
            Some(_) => return Err(conflict("republish")),
        }
    }
    Ok(())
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
    jetstream_keys::inherit(&mut spec.metadata, &current.metadata);
}

pub(super) fn check(spec: &StreamSpec) -> Result<(), SpecError> {
    jetstream_keys::check(&spec.metadata).map_err(|error| SpecError::new("metadata", error))?;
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
