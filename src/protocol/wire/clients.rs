//! Describes connected clients for operators.

use std::fmt;

use super::v1::ClientConsumer;

/// Formats the consumer with its held messages, such as `orders/billing (0:4-6, 1:9)`.
impl fmt::Display for ClientConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace != "default" {
            write!(f, "{}/", self.namespace)?;
        }
        write!(f, "{}/{}", self.stream, self.name)?;
        let mut ranges = Vec::from_iter(self.ranges.iter().map(|range| match range.count {
            0 | 1 => format!("{}:{}", range.shard, range.sequence),
            count => format!("{}:{}-{}", range.shard, range.sequence, range.sequence + count - 1),
        }));
        if self.ranges.iter().map(|range| range.count).sum::<u64>() < self.held {
            ranges.push("...".to_owned());
        }
        if ranges.is_empty() {
            Ok(())
        } else {
            write!(f, " ({})", ranges.join(", "))
        }
    }
}
