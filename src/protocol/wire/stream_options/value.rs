//! The value of a stream option.

use std::collections::BTreeMap;
use std::fmt;

use crate::wire::v1::partitioning::By;
use crate::wire::v1::{
    DiscardPolicy, Durability, Partitioning, Placement, RetentionPolicy, StreamSource, SubjectTransform,
};

/// The unit of a numeric option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Plain,
    Messages,
    Bytes,
    Micros,
}

/// The value of an option. The enum is exhaustive so that the compiler finds each format that needs a new variant.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Value<'a> {
    Switch(bool),
    Number {
        /// The effective value, which may be a default.
        value: Option<u64>,
        unit: Unit,
        is_set: bool,
    },
    Text(&'a str),
    Subjects(&'a [String]),
    Pairs(&'a BTreeMap<String, String>),
    Discard(DiscardPolicy),
    Durability(Durability),
    Retention(RetentionPolicy),
    Partitioning(Option<&'a Partitioning>),
    Placement(Option<&'a Placement>),
    Sources(&'a [StreamSource]),
    Transform(Option<&'a SubjectTransform>),
}

impl Value<'_> {
    /// Returns `false` if the spec leaves the option at its default.
    pub fn is_set(self) -> bool {
        match self {
            Self::Switch(is_set) | Self::Number { is_set, .. } => is_set,
            Self::Text(text) => !text.is_empty(),
            Self::Subjects(subjects) => !subjects.is_empty(),
            Self::Pairs(pairs) => !pairs.is_empty(),
            Self::Discard(policy) => policy == DiscardPolicy::New,
            Self::Durability(Durability::Unspecified | Durability::QuorumSynced) => false,
            Self::Retention(policy) => !matches!(policy, RetentionPolicy::Unspecified | RetentionPolicy::Limits),
            Self::Partitioning(by) => by.is_some_and(|p| !matches!(p.by, None | Some(By::Subject(_)))),
            Self::Placement(placement) => placement.is_some(),
            Self::Sources(sources) => !sources.is_empty(),
            Self::Transform(transform) => transform.is_some(),
        }
    }

    /// Formats the value for a line of a section.
    pub(super) fn describe(self, number: fn(u64, Unit) -> String) -> String {
        if let Self::Number { value, unit, .. } = self {
            value.map(|value| number(value, unit)).unwrap_or_default()
        } else if let Self::Transform(Some(SubjectTransform { filter, subject })) = self {
            format!("{filter} is stored as {subject}")
        } else {
            self.to_string()
        }
    }
}

/// Formats the value for errors and audit records. The catalog compares specs by this text when it applies a log entry,
/// so the text of a released option must not change.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Switch(is_on) => write!(f, "{is_on}"),
            Self::Number { value: None, .. } | Self::Transform(None) => f.write_str("none"),
            Self::Number { value: Some(value), .. } => write!(f, "{value}"),
            Self::Text(text) => write!(f, "{text:?}"),
            Self::Subjects(subjects) => f.write_str(&subjects.join(",")),
            Self::Pairs(pairs) => write!(f, "{pairs:?}"),
            Self::Discard(policy) => f.write_str(policy.as_str_name()),
            Self::Durability(level) => f.write_str(level.as_str_name()),
            Self::Retention(policy) => f.write_str(policy.as_str_name()),
            Self::Partitioning(partitioning) => match partitioning.and_then(|p| p.by.as_ref()) {
                None | Some(By::Subject(_)) => f.write_str("by subject"),
                Some(By::SubjectTokens(tokens)) => write!(f, "by subject tokens {:?}", tokens.positions),
                Some(By::Key(_)) => f.write_str("by key"),
            },
            Self::Placement(None) => f.write_str("any"),
            Self::Placement(Some(Placement { zones, tags })) => {
                let zones = (!zones.is_empty()).then(|| format!("zone={}", zones.join(",")));
                let tags = tags.iter().map(|(key, value)| format!("tag:{key}={value}"));
                f.write_str(&zones.into_iter().chain(tags).collect::<Vec<_>>().join(" "))
            }
            Self::Sources(sources) => {
                f.write_str(&sources.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
            }
            Self::Transform(Some(SubjectTransform { filter, subject })) => {
                write!(f, "{}={subject}", if filter.is_empty() { ">" } else { filter })
            }
        }
    }
}
