//! The table of stream options.

use super::Section::{self, ConsoleLimits, ConsolePublishing, ConsoleRemoval, InfoFeatures, InfoLimits};
use super::Unit::{self, Bytes, Messages, Micros, Plain};
use super::{Line, StreamOption, Value};
use crate::model::limits::DUPLICATE_IDS_DEFAULT;
use crate::wire::v1::{Limits, StreamSpec};

/// Starts a row from a field and a function that reads it. A boolean field needs no function. By default, the option is
/// fixed at creation, has no flag and is not displayed.
macro_rules! option {
    ($field:ident) => {
        option!($field, |spec| Value::Switch(spec.$field))
    };
    ($field:ident, $value:expr) => {
        StreamOption::new(stringify!($field), $value, |from, to| {
            to.$field.clone_from(&from.$field)
        })
    };
    (limits.$field:ident, $value:expr) => {
        StreamOption::new(concat!("limits.", stringify!($field)), $value, |from, to| {
            to.limits.get_or_insert_default().$field = limits(from).$field;
        })
    };
}

/// All options, in the order of `types.proto`. Lines that combine several options, such as "4, by key", or that list
/// several values are written by the command line and the console.
#[rustfmt::skip]
pub const OPTIONS: &[StreamOption] = &[
    option!(namespace, |s| Value::Text(&s.namespace)),
    option!(name, |s| Value::Text(&s.name)),
    option!(description, |s| Value::Text(&s.description)).editable().flag("description"),
    option!(subjects, |s| Value::Subjects(&s.subjects)).editable().flag("subject"),
    option!(partitioning, |s| Value::Partitioning(s.partitioning.as_ref())).flag("partition-by"),
    option!(shards, |s| number(s.shards, s.shards > 1)).flag("shards"),
    option!(replicas, |s| number(s.replicas, s.replicas > 1)).editable().flag("replicas"),
    option!(limits.max_age_us, |s| optional(limits(s).max_age_us, Micros)).editable().flag("max-age").lines(&[
        line(InfoLimits, 1, "max age", "{}").or("no limit"),
        line(ConsoleLimits, 1, "Maximum age", "{}").or("unlimited"),
    ]),
    option!(limits.max_bytes, |s| optional(limits(s).max_bytes, Bytes)).editable().flag("max-bytes").lines(&[
        line(InfoLimits, 2, "max bytes", "{} per shard").or("no limit"),
        line(ConsoleLimits, 2, "Size per shard", "{}").or("unlimited"),
    ]),
    option!(limits.max_messages, |s| optional(limits(s).max_messages, Messages))
        .editable().flag("max-messages").lines(&[
            line(InfoLimits, 3, "max messages", "{} per shard").or("no limit"),
            line(ConsoleLimits, 3, "Messages per shard", "{}").or("unlimited"),
        ]),
    option!(limits.max_message_bytes, |s| optional(limits(s).max_message_bytes, Bytes))
        .editable().flag("max-message-size").lines(&[
            line(InfoLimits, 4, "max message size", "{}").or("the server's limit"),
            line(ConsolePublishing, 1, "Maximum message size", "{}").or("the server's limit"),
        ]),
    option!(limits.discard, |s| Value::Discard(limits(s).discard())).editable().flag("discard"),
    option!(duplicate_window_us, |s| optional(s.duplicate_window_us, Micros))
        .editable().flag("duplicate-window").lines(&[line(ConsolePublishing, 2, "Deduplication window", "{}")]),
    option!(duplicate_ids_max, |s| {
        number(s.duplicate_ids_max.unwrap_or(DUPLICATE_IDS_DEFAULT), s.duplicate_ids_max.is_some())
    }).editable().flag("duplicate-ids"),
    option!(metadata, |s| Value::Pairs(&s.metadata)).editable().flag("metadata"),
    option!(durability, |s| Value::Durability(s.durability())),
    option!(dedicated).editable().flag("dedicated"),
    option!(placement, |s| Value::Placement(s.placement.as_ref())).editable().flag("placement"),
    option!(sources, |s| Value::Sources(&s.sources)).since(2).editable().flag("source"),
    option!(retention, |s| Value::Retention(s.retention())).since(2).flag("retention"),
    option!(max_per_subject, |s| number(s.max_per_subject, s.max_per_subject > 0))
        .since(2).editable().flag("max-per-subject").lines(&[line(InfoFeatures, 1, "max per subject", "{} messages")]),
    // Set by `mainstem stream seal`.
    option!(sealed).since(2).editable().lines(&[
        line(InfoFeatures, 5, "sealed", "no message is added or removed; the limits have no effect"),
    ]),
    option!(deny_delete).since(2).editable().flag("deny-delete").lines(&[
        line(InfoFeatures, 7, "not allowed", "deleting single messages"),
        line(ConsoleRemoval, 2, "Deleting messages", "not allowed").or("allowed"),
    ]),
    option!(deny_purge).since(2).editable().flag("deny-purge").lines(&[
        line(InfoFeatures, 6, "not allowed", "purges"),
        line(ConsoleRemoval, 1, "Purging", "not allowed").or("allowed"),
    ]),
    // Set by `--discard new-per-subject`.
    option!(discard_new_per_subject).since(2).editable(),
    option!(first_sequence, |s| number(s.first_sequence.max(1), s.first_sequence > 1))
        .since(2).flag("first-sequence").lines(&[line(ConsolePublishing, 8, "First sequence", "{}")]),
    option!(counters).since(2).flag("counters").lines(&[
        line(InfoFeatures, 3, "counters", "each message adds to the total of its subject"),
        line(ConsolePublishing, 7, "Counters", "each subject is a counter"),
    ]),
    option!(transform, |s| Value::Transform(s.transform.as_ref()))
        .since(2).flag("subject-transform").lines(&[line(InfoFeatures, 2, "subject transform", "{}")]),
    option!(allow_ttl).since(2).editable().flag("allow-ttl").lines(&[
        line(InfoFeatures, 8, "per-message TTL", "allowed"),
        line(ConsolePublishing, 3, "Message TTLs", "allowed").or("not allowed"),
    ]),
    // Requires `allow_ttl`, so it needs no version check of its own.
    option!(delete_marker_ttl_us, |s| optional(s.delete_marker_ttl_us, Micros))
        .editable().flag("delete-marker-ttl").lines(&[
            line(InfoFeatures, 9, "delete markers", "kept for {}"),
            line(ConsolePublishing, 4, "Delete marker TTL", "{}"),
        ]),
    option!(allow_rollup).since(2).editable().flag("allow-rollup").lines(&[
        line(InfoFeatures, 4, "roll-ups", "messages may replace earlier ones"),
        line(ConsolePublishing, 5, "Rollups", "allowed").or("not allowed"),
    ]),
    option!(allow_schedules).since(2).editable().flag("allow-schedules").lines(&[
        line(InfoFeatures, 10, "schedules", "allowed"),
        line(ConsolePublishing, 6, "Schedules", "allowed").or("not allowed"),
    ]),
];

fn limits(spec: &StreamSpec) -> Limits {
    spec.limits.unwrap_or_default()
}

fn number(value: impl Into<u64>, is_set: bool) -> Value<'static> {
    let (value, unit) = (Some(value.into()), Plain);
    Value::Number { value, unit, is_set }
}

fn optional(value: Option<impl Into<u64>>, unit: Unit) -> Value<'static> {
    let (is_set, value) = (value.is_some(), value.map(Into::into));
    Value::Number { value, unit, is_set }
}

impl StreamOption {
    const fn new(
        path: &'static str,
        value: fn(&StreamSpec) -> Value<'_>,
        copy: fn(&StreamSpec, &mut StreamSpec),
    ) -> Self {
        Self {
            path,
            flag: None,
            is_editable: false,
            since: 1,
            value,
            copy,
            lines: &[],
        }
    }

    const fn editable(mut self) -> Self {
        self.is_editable = true;
        self
    }

    const fn flag(mut self, flag: &'static str) -> Self {
        self.flag = Some(flag);
        self
    }

    const fn since(self, since: u32) -> Self {
        Self { since, ..self }
    }

    const fn lines(self, lines: &'static [Line]) -> Self {
        Self { lines, ..self }
    }
}

const fn line(section: Section, position: u8, label: &'static str, set: &'static str) -> Line {
    Line {
        section,
        position,
        label,
        set,
        unset: None,
    }
}

impl Line {
    const fn or(mut self, unset: &'static str) -> Self {
        self.unset = Some(unset);
        self
    }
}
