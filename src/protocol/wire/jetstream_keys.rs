//! Encodes [`JetStreamSettings`] as keys of a stream's metadata.
//!
//! The catalog and backups have the settings only in this form, so it must not change.

use std::collections::BTreeMap;

use super::v1::{JetStreamSettings, SourceStart, StreamSource};

type Metadata = BTreeMap<String, String>;

/// The key with the configuration that a NATS client has declared.
pub const CONFIG_KEY: &str = "nats.config";
/// Present if the stream has the settings. All other keys start with this one.
const RULES: &str = "mainstem.jetstream";
const MIRROR: &str = "mainstem.jetstream.mirror";
const TRUE: &str = "true";
const BOUND_LIMIT: u64 = 1 << 62;

type Bound = fn(&mut SourceStart) -> &mut u64;

/// The key of a bound is its prefix, followed by `CLUSTER:STREAM:FILTER`.
const BOUNDS: [(&str, Bound); 3] = [
    ("mainstem.jetstream.seq.", |start| &mut start.sequence),
    ("mainstem.jetstream.time.", |start| &mut start.time_us),
    ("mainstem.jetstream.resume.", |start| &mut start.resume_sequence),
];

fn keys(metadata: &Metadata) -> impl Iterator<Item = (&String, &String)> {
    metadata.iter().filter(|(key, _)| key.starts_with(RULES))
}

fn parse_bound(key: &str) -> Option<(StreamSource, Bound)> {
    let (rest, bound) = BOUNDS
        .iter()
        .find_map(|(prefix, bound)| Some((key.strip_prefix(prefix)?, *bound)))?;
    let mut parts = rest.splitn(3, ':').map(str::to_owned);
    let source = StreamSource {
        cluster: parts.next()?,
        stream: parts.next()?,
        filter: parts.next()?,
        ..StreamSource::default()
    };
    Some((source, bound))
}

/// Returns the settings that `metadata` encodes. Invalid values are ignored; [`check`] reports them.
pub fn decode(metadata: &Metadata) -> Option<JetStreamSettings> {
    metadata.get(RULES)?;
    let mut settings = JetStreamSettings {
        mirror: metadata.contains_key(MIRROR),
        starts: Vec::new(),
    };
    for (key, value) in keys(metadata) {
        if let (Some((source, bound)), Ok(value)) = (parse_bound(key), value.parse()) {
            *bound(settings.start_mut(&source)) = value;
        }
    }
    Some(settings)
}

/// Replaces the settings that `metadata` encodes.
pub fn encode(settings: Option<JetStreamSettings>, metadata: &mut Metadata) {
    metadata.retain(|key, _| key != RULES && key != MIRROR && parse_bound(key).is_none());
    let Some(settings) = settings else { return };
    metadata.insert(RULES.to_owned(), TRUE.to_owned());
    if settings.mirror {
        metadata.insert(MIRROR.to_owned(), TRUE.to_owned());
    }
    for mut start in settings.starts {
        for (prefix, bound) in BOUNDS {
            let value = *bound(&mut start);
            if value > 0 {
                let key = format!("{prefix}{}:{}:{}", start.cluster, start.stream, start.filter);
                metadata.insert(key, value.to_string());
            }
        }
    }
}

/// Copies the keys that `metadata` does not have from `current`.
pub fn inherit(metadata: &mut Metadata, current: &Metadata) {
    for (key, value) in keys(current) {
        metadata.entry(key.clone()).or_insert_with(|| value.clone());
    }
}

/// A key with an invalid value, or without the key that enables the settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0} has an invalid value, or {RULES} is not set")]
pub struct InvalidKey(String);

pub fn check(metadata: &Metadata) -> Result<(), InvalidKey> {
    for (key, value) in keys(metadata) {
        let is_valid = if key == RULES || key == MIRROR {
            value == TRUE
        } else {
            value.parse::<u64>().is_ok_and(|bound| bound < BOUND_LIMIT)
        };
        if !is_valid || !metadata.contains_key(RULES) {
            return Err(InvalidKey(key.clone()));
        }
    }
    Ok(())
}

impl SourceStart {
    fn is_of(&self, source: &StreamSource) -> bool {
        self.cluster == source.cluster && self.stream == source.stream && self.filter == source.filter
    }
}

impl JetStreamSettings {
    /// Returns the bounds of a source, if it has any.
    pub fn start(&self, source: &StreamSource) -> Option<&SourceStart> {
        self.starts.iter().find(|start| start.is_of(source))
    }

    /// Returns the bounds of a source, and adds them if it has none.
    pub fn start_mut(&mut self, source: &StreamSource) -> &mut SourceStart {
        let index = self.starts.iter().position(|start| start.is_of(source));
        let index = index.unwrap_or_else(|| {
            self.starts.push(SourceStart {
                cluster: source.cluster.clone(),
                stream: source.stream.clone(),
                filter: source.filter.clone(),
                ..SourceStart::default()
            });
            self.starts.len() - 1
        });
        &mut self.starts[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_keys_round_trip() {
        let pairs = [
            ("mainstem.jetstream", "true"),
            ("mainstem.jetstream.mirror", "true"),
            ("mainstem.jetstream.resume.eu:a:x:y.>", "9"),
            ("mainstem.jetstream.seq.eu:a:x:y.>", "7"),
            ("mainstem.jetstream.time.:b:", "8"),
            ("owner", "billing"),
        ];
        let stored: Metadata = pairs.map(|(key, value)| (key.into(), value.into())).into();
        let settings = decode(&stored).expect("the stream has the settings");
        let starts = settings.starts.iter();
        let starts: Vec<_> = starts
            .map(|s| {
                (
                    &*s.cluster,
                    &*s.stream,
                    &*s.filter,
                    s.sequence,
                    s.time_us,
                    s.resume_sequence,
                )
            })
            .collect();
        assert!(settings.mirror);
        assert_eq!(starts, [("eu", "a", "x:y.>", 7, 0, 9), ("", "b", "", 0, 8, 0)]);

        let mut metadata = stored.clone();
        encode(None, &mut metadata);
        assert_eq!((decode(&metadata), metadata.len()), (None, 1));
        encode(Some(settings), &mut metadata);
        assert_eq!(metadata, stored);
    }
}
