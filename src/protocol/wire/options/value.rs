//! The value of an option.

use std::collections::BTreeMap;
use std::fmt;

use crate::wire::v1::partitioning::By;
use crate::wire::v1::start_position::At;
use crate::wire::v1::{
    DiscardPolicy, Durability, Partitioning, Placement, RetentionPolicy, StartPosition, StreamSource, SubjectTransform,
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
        value: Option<u64>,
        unit: Unit,
        is_set: bool,
    },
    /// A value of a protocol enum.
    Choice {
        /// The name in the protocol, such as `ACK_POLICY_ALL`.
        name: &'static str,
        /// The name in messages, such as `all`.
        word: &'static str,
        is_set: bool,
    },
    Text(&'a str),
    Subjects(&'a [String]),
    /// An empty list matches every subject.
    Filters(&'a [String]),
    Durations(&'a [u64]),
    Start(Option<&'a StartPosition>),
    Pairs(&'a BTreeMap<String, String>),
    Discard(DiscardPolicy),
    Durability(Durability),
    Retention(RetentionPolicy),
    Partitioning(Option<&'a Partitioning>),
    Placement(Option<&'a Placement>),
    Sources(&'a [StreamSource]),
    Transform(Option<&'a SubjectTransform>),
}

pub(super) fn number(value: impl Into<u64>, is_set: bool) -> Value<'static> {
    let (value, unit) = (Some(value.into()), Unit::Plain);
    Value::Number { value, unit, is_set }
}

/// A number that is unset if it is 0.
pub(super) fn nonzero(value: impl Into<u64>, unit: Unit) -> Value<'static> {
    let value = Some(value.into());
    let is_set = value != Some(0);
    Value::Number { value, unit, is_set }
}

pub(super) fn optional(value: Option<impl Into<u64>>, unit: Unit) -> Value<'static> {
    let (is_set, value) = (value.is_some(), value.map(Into::into));
    Value::Number { value, unit, is_set }
}

/// A protocol enum, with the words for its values from 1. The value 0 means the same as 1.
pub(super) fn choice(number: i32, name: &'static str, words: &[&'static str]) -> Value<'static> {
    let word = words.get(number.max(1) as usize - 1).copied().unwrap_or(name);
    let is_set = number > 1;
    Value::Choice { name, word, is_set }
}

/// A field that can be set from text. An empty form field stands for `None`, or for a count of 0.
#[derive(Debug)]
pub enum Slot<'a> {
    Name(&'a mut String),
    Text(&'a mut String),
    List(&'a mut Vec<String>),
    Count(&'a mut u32),
    Limit(&'a mut Option<u64>),
    Size(&'a mut Option<u64>),
    SmallSize(&'a mut Option<u32>),
    Duration(&'a mut Option<u64>),
    Durations(&'a mut Vec<u64>),
    Time(&'a mut Option<u64>),
    /// Only for new requests: an existing position is not displayed.
    Start(&'a mut Option<StartPosition>),
    Switch(&'a mut bool),
    /// A protocol enum, with the names of its values from 1. The value 0 means the same as 1.
    Choice(&'a mut i32, &'static [&'static str]),
}

impl Slot<'static> {
    /// The hint of a form field for [`Slot::Start`].
    pub const START_HINT: &'static str =
        "beginning, end, a sequence, a UTC time such as 2026-12-24 18:00, or an age such as 15m";
}

impl Value<'_> {
    /// Returns `false` if the spec leaves the option at its default.
    pub fn is_set(self) -> bool {
        match self {
            Self::Switch(is_set) | Self::Number { is_set, .. } | Self::Choice { is_set, .. } => is_set,
            Self::Text(text) => !text.is_empty(),
            Self::Subjects(subjects) | Self::Filters(subjects) => !subjects.is_empty(),
            Self::Durations(steps) => !steps.is_empty(),
            Self::Start(start) => start.is_some(),
            Self::Pairs(pairs) => !pairs.is_empty(),
            Self::Discard(policy) => policy == DiscardPolicy::New,
            Self::Durability(level) => level == Durability::Mirrored,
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
        } else if let Self::Durations(steps) = self {
            Vec::from_iter(steps.iter().map(|step| number(*step, Unit::Micros))).join(", ")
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
            Self::Choice { word, .. } => f.write_str(word),
            Self::Filters([]) => f.write_str("all"),
            Self::Subjects(subjects) | Self::Filters(subjects) => f.write_str(&subjects.join(",")),
            Self::Durations(steps) => write!(f, "{steps:?}"),
            Self::Start(start) => match start.and_then(|start| start.at.as_ref()) {
                None | Some(At::Beginning(_)) => f.write_str("beginning"),
                Some(At::New(_)) => f.write_str("new"),
                Some(At::Sequence(sequence)) => write!(f, "sequence {sequence}"),
                Some(At::TimeUs(time)) => write!(f, "time_us {time}"),
                Some(At::Last(count)) => write!(f, "last {count}"),
                Some(At::Cursor(cursor)) => write!(f, "cursor {:02x?}", &cursor[..]),
            },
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
