//! Records an operation on stored messages, with the position of every message.

use super::AuditLog;
use crate::model::limits::AUDIT_EVENT_BYTES_MAX;
use crate::{RequestContext, ServiceError};

/// A detail ends once it has this size. The margin holds one more range and the event's other details.
const DETAIL_BYTES_MAX: usize = AUDIT_EVENT_BYTES_MAX - 256;

/// Lists pairs of a first sequence and a count as `SHARD:FIRST-LAST`, in as many details as they need.
fn describe(shard: u32, ranges: &[u64]) -> Vec<String> {
    let bounds = |[first, count]: &[u64; 2]| (*first, first.saturating_add(count.saturating_sub(1)));
    let mut sorted = Vec::from_iter(ranges.as_chunks::<2>().0.iter().map(bounds));
    sorted.sort_unstable();
    let mut merged: Vec<(u64, u64)> = Vec::new();
    for (first, last) in sorted {
        match merged.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            Some(_) | None => merged.push((first, last)),
        }
    }
    let mut details: Vec<String> = Vec::new();
    for (first, last) in merged {
        let range = if first == last {
            format!("{shard}:{first}")
        } else {
            format!("{shard}:{first}-{last}")
        };
        match details.last_mut() {
            Some(detail) if detail.len() < DETAIL_BYTES_MAX => detail.extend([", ", range.as_str()]),
            Some(_) | None => details.push(format!("messages: {range}")),
        }
    }
    details
}

impl AuditLog {
    /// Like [`record`](Self::record), for messages of one shard. `ranges` has pairs of a first sequence and a count. A long
    /// list takes several events, so that no message is omitted.
    pub(crate) async fn record_messages(
        &self,
        context: &RequestContext,
        action: &'static str,
        target: String,
        shard: u32,
        ranges: &[u64],
    ) -> Result<(), ServiceError> {
        for detail in describe(shard, ranges) {
            self.record(context, action, target.clone(), detail).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::changes::requested;
    use crate::machine::meta::bounded_event;

    #[test]
    fn adjacent_and_repeated_ranges_are_merged() {
        assert_eq!(describe(2, &[9, 1, 3, 2, 5, 1, 4, 1]), ["messages: 2:3-5, 2:9"]);
        assert!(describe(0, &[]).is_empty());
    }

    #[test]
    fn long_list_is_split_instead_of_truncated() {
        let ranges = Vec::from_iter((0..1_000).flat_map(|n| [u64::MAX - 10 - 3 * n, 2]));
        let mut listed = 0;
        for detail in describe(1_023, &ranges) {
            listed += detail.matches("1023:").count();
            let event = requested("dead_letters.replay", "default/orders/billing", detail);
            assert_eq!(bounded_event(&event), event);
        }
        assert_eq!(listed, 1_000);
    }
}
