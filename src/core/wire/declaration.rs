//! Remembers the settings that a program has requested, so that an `ensure` call can tell a changed request from an
//! operator's edit.

use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::internal::Declaration;
use super::options::{CONSUMER, STREAM, SpecOption};
use super::v1::{ConsumerSpec, StreamSpec};
use mainstem_protocol::kv::{BucketName, BucketSettings};

/// Encodes one option. Unlike its text, the encoding is the same in every release.
fn encode<S: Message + Default>(option: &SpecOption<S>, spec: &S) -> Vec<u8> {
    let mut alone = S::default();
    option.copy(spec, &mut alone);
    alone.encode_to_vec()
}

impl Declaration {
    /// Lists the options in which a `request` differs from one that sets nothing, with their `normalised` values.
    fn of<S: Message + Default>(table: &[SpecOption<S>], (request, normalised): (&S, &S), empty: &S) -> Self {
        let set = table
            .iter()
            .filter(|option| encode(option, request) != encode(option, empty));
        Self {
            options: set
                .map(|option| (option.path.to_owned(), xxh3_64(&encode(option, normalised))))
                .collect(),
            ..Self::default()
        }
    }

    pub fn of_stream(request: &StreamSpec, normalised: &StreamSpec) -> Self {
        let empty = match BucketName::of_stream(&request.name) {
            Some(bucket) => BucketSettings::new().stream_spec(bucket.as_str()),
            None => StreamSpec::default(),
        };
        let mut declaration = Self::of(STREAM, (request, normalised), &empty);
        // The name identifies the stream, and the cluster maintains the others.
        let is_maintained = |path: &str| ["namespace", "name", "standby", "target_replicas"].contains(&path);
        declaration.options.retain(|path, _| !is_maintained(path));
        declaration
    }

    pub fn of_consumer(request: &ConsumerSpec, normalised: &ConsumerSpec) -> Self {
        Self::of(CONSUMER, (request, normalised), &ConsumerSpec::default())
    }

    /// Returns the paths of the options that this declaration sets, and that `last` omits or gives another value.
    pub fn changes_since<'a>(&'a self, last: &'a Self) -> impl Iterator<Item = &'a str> {
        let changed = self
            .options
            .iter()
            .filter(|(path, value)| last.options.get(*path) != Some(value));
        changed.map(|(path, _)| path.as_str())
    }

    /// Returns the paths of the options that an earlier `ensure` call has set, and that this declaration omits.
    pub fn withdrawals_since<'a>(&'a self, last: &'a Self) -> impl Iterator<Item = &'a str> {
        let omitted = last
            .options
            .keys()
            .filter(|path| last.is_complete && !self.options.contains_key(*path));
        omitted.map(String::as_str)
    }
}
