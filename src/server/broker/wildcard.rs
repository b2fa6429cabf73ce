//! Wildcard filters in `last_by_subject` reads and in publish conditions. Sequences are per shard, so a filter has a
//! last message only if all matching subjects are in one shard.

use super::error::PublishError;
use super::publish::validate;
use crate::control::view::StreamView;
use crate::machine::shard::wildcard_filter;
use crate::model::limits::PUBLISH_MESSAGES_MAX;
use crate::model::partition::PartitionError;
use crate::model::subject::Filter;
use crate::wire::v1;

/// Maximum number of wildcard filters in the conditions of one publish. Each filter is compared with every subject in
/// the same log entry.
const EXPECTED_FILTERS_MAX: usize = 16;

/// The reason that a wildcard filter does not map to a single shard.
#[derive(Debug, thiserror::Error)]
pub(super) enum WildcardError {
    #[error("stream {stream:?} is partitioned by key, so {filter:?} has no single last message")]
    PartitionedByKey { stream: String, filter: String },
    #[error(
        "the subjects that match {filter:?} can be in several shards of stream {stream:?}, so they have no single last \
         message; use a stream with one shard, or partition it by subject tokens that are not wildcards in the filter"
    )]
    SeveralShards { stream: String, filter: String },
    #[error(transparent)]
    Partition(#[from] PartitionError),
}

/// Returns the index of the shard that stores every subject matched by the filter.
pub(super) fn shard_of_filter(stream: &StreamView, filter: &Filter) -> Result<u32, WildcardError> {
    let (name, text) = (&stream.spec.name, filter.as_str());
    let partitioning = &stream.partitioning;
    if !stream.keeps_subject_together() {
        return Err(WildcardError::PartitionedByKey {
            stream: name.clone(),
            filter: text.to_owned(),
        });
    }
    if stream.shards.len() > 1 && !partitioning.keeps_matches_together(filter) {
        return Err(WildcardError::SeveralShards {
            stream: name.clone(),
            filter: text.to_owned(),
        });
    }
    Ok(stream.map.shard(partitioning.slot(text, None)?))
}

/// Checks that this shard has the data to evaluate the conditions of a conditional publish. The subjects in the
/// conditions may contain wildcards.
pub fn check_expectation(stream: &StreamView, shard: u32, expect: &v1::Expectation) -> Result<(), PublishError> {
    let expected = || expect.subject.iter().chain(&expect.subjects);
    let filters: Vec<Filter> = expected().filter_map(|one| wildcard_filter(&one.subject)).collect();
    if filters.is_empty() || expect.subjects.len() > PUBLISH_MESSAGES_MAX {
        return validate::check_expectation(stream, shard, expect);
    }
    if filters.len() > EXPECTED_FILTERS_MAX {
        return Err(PublishError::BadExpectation(format!(
            "{} expected subjects have wildcards; at most {EXPECTED_FILTERS_MAX} are allowed",
            filters.len()
        )));
    }
    for filter in &filters {
        let (name, text) = (&stream.spec.name, filter.as_str());
        if !stream.subjects.filters().iter().any(|own| own.overlaps(filter)) {
            let why = format!("{text:?} matches no subject of stream {name:?}");
            return Err(PublishError::BadExpectation(why));
        }
        let home = shard_of_filter(stream, filter);
        let home = home.map_err(|error| PublishError::BadExpectation(error.to_string()))?;
        if home != shard {
            let why =
                format!("the subjects that match {text:?} are in shard {home}, but the batch is for shard {shard}");
            return Err(PublishError::BadExpectation(why));
        }
    }
    let is_literal = |one: &v1::SubjectExpectation| wildcard_filter(&one.subject).is_none();
    let mut literals = expect.clone();
    literals.subject = literals.subject.filter(is_literal);
    literals.subjects.retain(is_literal);
    validate::check_expectation(stream, shard, &literals)
}
