//! Which messages of a source are copied, and under which subjects.

use crate::control::view::StreamView;
use crate::model::batch::RecordView;
use crate::model::subject::SubjectError;
use crate::model::transform::{Transform, TransformError};
use crate::wire::jetstream;
use crate::wire::kafka::{key_prefix, keyed_subject};
use crate::wire::v1;

pub struct Selection<'a> {
    source: &'a v1::StreamSource,
    /// The first matching transform applies. Only a mirror has several, because it must copy in the source's order.
    transforms: Vec<Transform>,
    pub start_sequence: u64,
    pub start_time_us: u64,
    pub is_mirror: bool,
    /// The source follows JetStream's rules, and is not a mirror.
    pub is_jetstream_source: bool,
    /// For an unfinished successor, the shard that is being read and the mark of its writer epoch.
    pub predecessor: Option<(u32, u64)>,
}

impl<'a> Selection<'a> {
    pub fn new(
        spec: &v1::StreamSpec,
        source: &'a v1::StreamSource,
        (start_sequence, start_time_us): (u64, u64),
        predecessor: Option<(u32, u64)>,
    ) -> Result<Self, TransformError> {
        let is_mirror = jetstream::is_mirror(spec);
        let sources = if is_mirror {
            &spec.sources[..]
        } else {
            std::slice::from_ref(source)
        };
        let transforms = sources
            .iter()
            .map(|source| jetstream::transform(spec, &source.filter, &source.subject));
        Ok(Self {
            source,
            transforms: transforms.collect::<Result<_, _>>()?,
            start_sequence,
            start_time_us,
            is_mirror,
            is_jetstream_source: jetstream::has_rules(spec) && !is_mirror,
            predecessor,
        })
    }

    /// Returns the subject of a message's copy in `stream`, or `None` if no filter matches.
    pub(super) fn subject(&self, stream: &StreamView, original: &str) -> Result<Option<String>, SubjectError> {
        let (mut subject, mut stored) = (String::new(), String::new());
        for transform in &self.transforms {
            if !transform.apply(original, &mut subject)? {
                continue;
            }
            if self.is_jetstream_source
                && let Some(own) = &stream.transform
                && own.apply(&subject, &mut stored)?
            {
                return Ok(Some(stored));
            }
            return Ok(Some(subject));
        }
        Ok(None)
    }

    /// Returns the subject for a copy in a compacted stream, if the original has a key but only the default subject.
    /// Otherwise all such messages would replace each other.
    pub(super) fn subject_of_key(&self, spec: &v1::StreamSpec, record: &RecordView<'_>) -> Option<String> {
        let needs_key = spec.compact_after_us.is_some() && record.subject == self.source.stream;
        let key = record.key.filter(|_| needs_key)?;
        // Once the source is compacted, the key has this subject there. Both must select the same shard.
        let prefix = if spec.compact_by_key {
            &self.source.stream
        } else {
            key_prefix(spec)
        };
        Some(keyed_subject(prefix, key))
    }

    /// Returns the value of the header `Nats-Stream-Source`.
    pub(super) fn provenance(&self, sequence: u64, original: &str) -> String {
        let v1::StreamSource {
            cluster,
            stream,
            filter,
            subject,
        } = self.source;
        let [filter, subject] = [filter, subject].map(|text| if text.is_empty() { ">" } else { text.as_str() });
        let separator = if cluster.is_empty() { "" } else { ":" };
        format!("{stream}{separator}{cluster} {sequence} {filter} {subject} {original}")
    }
}
