//! Progress reports for commands that wait while replicas are copied between nodes.

use std::time::{Duration, Instant};

use super::output;
use super::units::show_size;
use crate::client::proto::GroupReport;

/// Minimum interval between progress lines that differ only in their numbers.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Formats the bytes that the new replicas of these groups have yet to receive, and the transfer rate. Returns an empty
/// string if nothing remains or the amount is unknown.
pub(super) fn remaining_bytes_text<'a>(groups: impl Iterator<Item = &'a GroupReport>) -> String {
    let (mut left, mut rate) = (0, 0);
    for change in groups.filter_map(|group| group.change.as_ref()) {
        left += change.bytes_left.unwrap_or(0);
        rate += change.bytes_per_second.unwrap_or(0);
    }
    match (left, rate) {
        (0, _) => String::new(),
        (left, 0) => format!("; {} left to copy", show_size(left)),
        (left, rate) => format!("; {} left to copy, {}/s", show_size(left), show_size(rate)),
    }
}

/// Prints each status change immediately, and changes in the numbers at most once per [`PROGRESS_INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct ProgressPrinter {
    last: Option<(String, String, Instant)>,
}

impl ProgressPrinter {
    pub(super) fn update(&mut self, text: &str, figures: &str) {
        if self.is_due(text, figures, Instant::now()) {
            output::status(format!("{text}{figures}"));
        }
    }

    fn is_due(&mut self, text: &str, figures: &str, now: Instant) -> bool {
        let is_due = match &self.last {
            Some((last_text, _, _)) if last_text != text => true,
            Some((_, last_figures, at)) => {
                last_figures != figures && now.saturating_duration_since(*at) >= PROGRESS_INTERVAL
            }
            None => true,
        };
        if is_due {
            self.last = Some((text.to_owned(), figures.to_owned(), now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::proto::ReplicaChangeReport;

    #[test]
    fn remaining_bytes_are_summed_over_groups() {
        let group = |bytes_left, bytes_per_second| GroupReport {
            change: Some(ReplicaChangeReport {
                bytes_left,
                bytes_per_second,
                ..ReplicaChangeReport::default()
            }),
            ..GroupReport::default()
        };
        let groups = [
            group(Some(3 << 20), Some(1 << 20)),
            group(Some(1 << 20), None),
            group(None, None),
        ];
        assert_eq!(remaining_bytes_text(groups.iter()), "; 4.0 MiB left to copy, 1.0 MiB/s");
        assert_eq!(remaining_bytes_text(groups[1..].iter()), "; 1.0 MiB left to copy");
        assert_eq!(remaining_bytes_text(groups[2..].iter()), "");
    }

    #[test]
    fn status_is_printed_immediately_and_numbers_periodically() {
        let mut printer = ProgressPrinter::default();
        let begun = Instant::now();
        let mut is_due = |text, figures, after| printer.is_due(text, figures, begun + Duration::from_secs(after));
        assert!(is_due("a", "3", 0));
        assert!(!is_due("a", "2", 1), "too early");
        assert!(is_due("a", "1", 2), "the numbers changed");
        assert!(!is_due("a", "1", 9), "the numbers did not change");
        assert!(is_due("b", "1", 9), "the status changed");
    }
}
