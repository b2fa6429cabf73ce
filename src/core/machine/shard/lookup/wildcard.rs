//! Finds the subjects of a shard that match a wildcard filter, with a bound on the work.

use crate::machine::port::{ShardView, ViewError};
use crate::model::subject::Filter;
use crate::model::{Sequence, ShardId};

/// Maximum number of subjects that a wildcard lookup may examine, per read or per conditional publish. A lookup
/// examines every retained subject that starts with the filter's tokens before the first wildcard.
pub const WILDCARD_SUBJECTS_MAX: usize = 1_000;

/// Parses `subject` as a filter if it is valid and contains a wildcard.
pub fn wildcard_filter(subject: &str) -> Option<Filter> {
    if !subject.contains(['*', '>']) {
        return None;
    }
    Filter::parse(subject).ok()
}

/// Returns the subjects that match `filter` and may still have a retained message. `floor` is the shard's first
/// retained sequence. Each examined subject is deducted from `budget`, and the result is `None` if the budget runs out.
pub fn matching_subjects(
    view: &dyn ShardView,
    (shard, floor): (ShardId, Sequence),
    filter: &Filter,
    budget: &mut usize,
) -> Result<Option<Vec<String>>, ViewError> {
    let prefix = match filter.literal_prefix() {
        "" => String::new(),
        tokens => format!("{tokens}."),
    };
    let (mut matching, mut after) = (Vec::new(), String::new());
    while let Some(subject) = view.subject_after(shard, &prefix, &after)? {
        let posting = view.last_posting(shard, &subject)?;
        let last = posting.and_then(|(base, offsets)| Some(base.plus(u64::from(*offsets.last()?))));
        // Count only subjects that have messages at or above `floor`. Replicas drop older index entries at different
        // times, so counting the other subjects would not be deterministic.
        if last.is_some_and(|last| last >= floor) {
            let Some(left) = budget.checked_sub(1) else {
                return Ok(None);
            };
            *budget = left;
            if filter.matches(&subject) {
                matching.push(subject.clone());
            }
        }
        after = subject;
    }
    Ok(Some(matching))
}
