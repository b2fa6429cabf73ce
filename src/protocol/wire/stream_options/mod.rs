//! Describes the options of a stream for the server, the command line and the console.
//!
//! [`OPTIONS`] drives field masks, the comparison of specs, JSON output, `mainstem stream info`, the flags that
//! recreate a stream, and the console's settings page.

mod table;
mod value;

use super::v1::StreamSpec;

pub use table::OPTIONS;
pub use value::{Unit, Value};

/// A field of [`StreamSpec`] or of its limits.
#[derive(Debug)]
#[non_exhaustive]
pub struct StreamOption {
    /// The path of the field in a field mask and in JSON output.
    pub path: &'static str,
    /// The flag of `mainstem stream create`, without the leading hyphens.
    pub flag: Option<&'static str>,
    /// Whether an update may change the option.
    pub is_editable: bool,
    /// The cluster version that is required to set the option.
    pub since: u32,
    value: fn(&StreamSpec) -> Value<'_>,
    copy: fn(&StreamSpec, &mut StreamSpec),
    lines: &'static [Line],
}

impl StreamOption {
    /// Returns the option's value in `spec`.
    pub fn value<'a>(&self, spec: &'a StreamSpec) -> Value<'a> {
        (self.value)(spec)
    }

    /// Copies the option from one spec to another.
    pub fn copy(&self, from: &StreamSpec, to: &mut StreamSpec) {
        (self.copy)(from, to);
    }
}

/// Returns the option with this field path.
pub fn find(path: &str) -> Option<&'static StreamOption> {
    OPTIONS.iter().find(|option| option.path == path)
}

/// The field paths that an update may change: the editable options, and `limits` for all limits together.
pub const UPDATABLE: &[&str] = {
    const PADDED: ([&str; OPTIONS.len() + 1], usize) = {
        let (mut paths, mut count, mut index) = ([""; OPTIONS.len() + 1], 0, 0);
        while index < OPTIONS.len() {
            let option = &OPTIONS[index];
            if matches!(option.path.as_bytes(), b"limits.max_age_us") {
                paths[count] = "limits";
                count += 1;
            }
            if option.is_editable {
                paths[count] = option.path;
                count += 1;
            }
            index += 1;
        }
        (paths, count)
    };
    PADDED.0.split_at(PADDED.1).0
};

/// A block of consecutive lines in `mainstem stream info` or on the console's settings page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Section {
    InfoLimits,
    InfoFeatures,
    ConsoleLimits,
    ConsoleRemoval,
    ConsolePublishing,
}

/// How a section displays an option.
#[derive(Debug)]
struct Line {
    section: Section,
    position: u8,
    label: &'static str,
    /// The text if the option is set. `{}` stands for the value.
    set: &'static str,
    /// The text if the option is not set. `None` omits the line.
    unset: Option<&'static str>,
}

/// Returns the labels and texts of a section, with numbers formatted by `number`.
pub fn lines(spec: &StreamSpec, section: Section, number: fn(u64, Unit) -> String) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    for option in OPTIONS {
        let value = option.value(spec);
        for line in option.lines.iter().filter(|line| line.section == section) {
            let text = if value.is_set() {
                Some(line.set.replace("{}", &value.describe(number)))
            } else {
                line.unset.map(str::to_owned)
            };
            lines.extend(text.map(|text| (line, text)));
        }
    }
    lines.sort_by_key(|(line, _)| line.position);
    lines.into_iter().map(|(line, text)| (line.label, text)).collect()
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::wire::DESCRIPTOR_SET;

    fn fields_of(message: &str) -> Vec<String> {
        let set = prost_types::FileDescriptorSet::decode(DESCRIPTOR_SET).expect("a valid descriptor");
        let mut messages = set.file.iter().flat_map(|file| &file.message_type);
        let message = messages.find(|m| m.name() == message).expect("the message exists");
        message.field.iter().map(|field| field.name().to_owned()).collect()
    }

    #[test]
    fn table_lists_every_field_of_the_protocol() {
        let mut fields = Vec::new();
        for field in fields_of("StreamSpec") {
            if field == "limits" {
                fields.extend(fields_of("Limits").iter().map(|limit| format!("limits.{limit}")));
            } else if field != "jetstream" && field != "republish" {
                // Those two are stored, compared and shown as metadata.
                fields.push(field);
            }
        }
        let paths: Vec<_> = OPTIONS.iter().map(|option| option.path).collect();
        assert_eq!(paths, fields, "stream_options/table.rs must match types.proto");
    }

    /// The catalog rejects a log entry that changes one of these options, so all versions must agree on them.
    #[test]
    fn released_options_keep_their_mutability() {
        let fixed = "namespace name partitioning shards durability retention first_sequence counters transform";
        for path in fixed.split(' ') {
            assert!(find(path).is_some() && !UPDATABLE.contains(&path), "{path}");
        }
        let editable = "description subjects limits limits.max_age_us limits.max_bytes limits.max_messages \
                        limits.max_message_bytes limits.discard duplicate_window_us duplicate_ids_max metadata \
                        replicas placement sources sealed deny_delete deny_purge discard_new_per_subject allow_ttl \
                        delete_marker_ttl_us allow_rollup allow_schedules";
        for path in editable.split(' ') {
            assert!(UPDATABLE.contains(&path), "{path}");
        }
    }

    #[test]
    fn lines_are_ordered_by_position_and_omit_unset_options() {
        let spec = StreamSpec {
            deny_delete: true,
            deny_purge: true,
            delete_marker_ttl_us: Some(5),
            ..StreamSpec::default()
        };
        let lines = lines(&spec, Section::InfoFeatures, |number, unit| {
            format!("{number} {unit:?}")
        });
        let texts: Vec<_> = lines.into_iter().map(|(_, text)| text).collect();
        assert_eq!(texts, ["purges", "deleting single messages", "kept for 5 Micros"]);
    }
}
