//! Error details for rejected stream and consumer specs. The keys are listed in `docs/reference/errors.md`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::spec::{SpecError, shortened};

/// Key-value pairs that are sent with an error.
pub type Details = BTreeMap<String, String>;

/// A numeric field, its value if it is set, and the allowed values.
pub(super) type Bounded = (&'static str, Option<u64>, RangeInclusive<u64>);

/// A field whose value is not allowed.
pub(super) struct OutOfRange {
    pub field: &'static str,
    pub value: u64,
    pub min: u64,
    pub max: u64,
}

impl From<OutOfRange> for SpecError {
    fn from(OutOfRange { field, value, min, max }: OutOfRange) -> Self {
        SpecError::new(field, format!("it is {value}; {min} to {max} is allowed"))
    }
}

pub(super) fn out_of_range(fields: Vec<Bounded>) -> impl Iterator<Item = OutOfRange> {
    fields.into_iter().filter_map(|(field, value, allowed)| {
        let value = value.filter(|value| !allowed.contains(value))?;
        let (min, max) = allowed.into_inner();
        Some(OutOfRange { field, value, min, max })
    })
}

/// Describes an invalid field. `requested` holds the numeric fields of the request.
pub(super) fn invalid(error: SpecError, requested: Vec<Bounded>) -> Details {
    let mut details = Details::new();
    if let Some(range) = out_of_range(requested).find(|range| range.field == error.field) {
        details.insert("value".into(), range.value.to_string());
        details.insert("min".into(), range.min.to_string());
        if range.max < u64::MAX {
            details.insert("max".into(), range.max.to_string());
        }
    }
    details.insert("field".into(), error.field);
    details.insert("problem".into(), error.problem);
    details
}

/// Describes the differences between the formatted fields of two specs.
pub(super) fn differences(
    current: impl IntoIterator<Item = (&'static str, String)>,
    requested: impl IntoIterator<Item = (&'static str, String)>,
    among: impl Fn(&str) -> bool,
    is_immutable: impl Fn(&str) -> bool,
) -> Details {
    let (mut details, mut fields) = (Details::new(), Vec::new());
    for ((field, current), (_, requested)) in current.into_iter().zip(requested) {
        if among(field) && current != requested {
            details.insert(format!("current_{}", fields.len()), shortened(&current));
            details.insert(format!("requested_{}", fields.len()), shortened(&requested));
            fields.push(field);
        }
    }
    let immutable: Vec<_> = fields.iter().copied().filter(|field| is_immutable(field)).collect();
    for (key, list) in [("fields", fields), ("immutable", immutable)] {
        if !list.is_empty() {
            details.insert(key.into(), list.join(","));
        }
    }
    details
}
