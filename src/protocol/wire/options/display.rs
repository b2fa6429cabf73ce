//! The lines that show options in the `info` commands and in the console.

use super::{SpecOption, Unit};

/// A block of consecutive lines in the output of an `info` command, or among the console's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Section {
    InfoLimits,
    InfoFeatures,
    ConsoleLimits,
    ConsoleRemoval,
    ConsolePublishing,
    ConsoleDelivery,
}

/// How a section displays an option. In its texts, `{}` stands for the value.
#[derive(Debug)]
pub(super) struct Line {
    section: Section,
    position: u8,
    label: &'static str,
    /// The text if the option is set.
    set: &'static str,
    /// The text if the option is not set. `None` omits the line.
    unset: Option<&'static str>,
}

pub(super) const fn line(section: Section, position: u8, label: &'static str, set: &'static str) -> Line {
    Line {
        section,
        position,
        label,
        set,
        unset: None,
    }
}

impl Line {
    pub(super) const fn or(mut self, unset: &'static str) -> Self {
        self.unset = Some(unset);
        self
    }
}

/// Returns the labels and texts of a section, with numbers formatted by `number`.
pub fn lines<S>(
    table: &[SpecOption<S>],
    spec: &S,
    section: Section,
    number: fn(u64, Unit) -> String,
) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    for option in table {
        let value = option.effective_value(spec);
        for line in option.lines.iter().filter(|line| line.section == section) {
            let text = if value.is_set() { Some(line.set) } else { line.unset };
            lines.extend(text.map(|text| (line, text.replace("{}", &value.describe(number)))));
        }
    }
    lines.sort_by_key(|(line, _)| line.position);
    lines.into_iter().map(|(line, text)| (line.label, text)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::options::{CONSUMER, STREAM};
    use crate::wire::v1::{ConsumerSpec, StreamSpec};

    fn texts<S>(table: &[SpecOption<S>], spec: &S, section: Section) -> Vec<String> {
        let lines = lines(table, spec, section, |number, unit| format!("{number} {unit:?}"));
        lines.into_iter().map(|(_, text)| text).collect()
    }

    #[test]
    fn lines_are_ordered_by_position_and_omit_unset_options() {
        let spec = StreamSpec {
            deny_delete: true,
            deny_purge: true,
            delete_marker_ttl_us: Some(5),
            ..StreamSpec::default()
        };
        assert_eq!(
            texts(STREAM, &spec, Section::InfoFeatures),
            ["purges", "deleting single messages", "kept for 5 Micros"]
        );
    }

    #[test]
    fn unset_options_show_their_defaults() {
        let spec = ConsumerSpec {
            backoff_us: vec![1, 2],
            ..ConsumerSpec::default()
        };
        assert_eq!(
            texts(CONSUMER, &spec, Section::ConsoleDelivery)[..5].join("; "),
            "explicit; 30000000 Micros; 1 Micros, 2 Micros; unlimited; 10000 Messages"
        );
    }
}
