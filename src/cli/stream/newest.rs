//! The newest messages of a stream, across all its shards.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::messages::{PAGE_BYTES_MAX, Page};
use crate::client::{Client, ClientError, Start, StoredMessage};

/// Number of messages per read.
const PAGE: u32 = 1_000;
/// Maximum number of messages searched at the end of each shard when a filter is set.
const SEARCH_WINDOW_MAX: u64 = 100_000;
/// Factor by which the searched range grows after each attempt that finds too few matching messages.
const WINDOW_GROWTH: u64 = 10;

/// A message ordered by age: the oldest is the greatest.
#[derive(Debug)]
struct ByAge(StoredMessage);

impl ByAge {
    fn age(&self) -> Reverse<(u64, u32, u64)> {
        Reverse((self.0.append_time_us, self.0.shard, self.0.sequence))
    }
}

impl PartialEq for ByAge {
    fn eq(&self, other: &Self) -> bool {
        self.age() == other.age()
    }
}

impl Eq for ByAge {}

impl PartialOrd for ByAge {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ByAge {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.age().cmp(&other.age())
    }
}

/// Keeps the newest of the added messages, up to a count and a total size.
#[derive(Debug, Default)]
struct Newest {
    kept: BinaryHeap<ByAge>,
    bytes: usize,
}

impl Newest {
    fn add(&mut self, message: StoredMessage, count: usize) {
        self.bytes += message.payload.len();
        self.kept.push(ByAge(message));
        while self.kept.len() > count || (self.bytes > PAGE_BYTES_MAX && self.kept.len() > 1) {
            if let Some(ByAge(oldest)) = self.kept.pop() {
                self.bytes -= oldest.payload.len();
            }
        }
    }

    /// Returns the messages, oldest first.
    fn into_messages(self) -> Vec<StoredMessage> {
        let newest_first = self.kept.into_sorted_vec();
        newest_first.into_iter().rev().map(|ByAge(message)| message).collect()
    }
}

impl Page {
    /// Returns the newest `count` matching messages, merged by time from the ends of all shards. If the search stopped
    /// before it found enough, also returns how many messages of each shard it searched.
    pub(super) async fn newest(
        client: &Client,
        name: &str,
        filters: &[String],
        count: u32,
    ) -> Result<(Self, Option<u64>), ClientError> {
        let mut window = u64::from(count);
        loop {
            let mut newest = Newest::default();
            let mut start = Start::Last(window);
            let page = loop {
                let mut page = Page::read(client, name, start, filters, PAGE).await?;
                for message in std::mem::take(&mut page.messages) {
                    newest.add(message, count as usize);
                }
                match page.next.take() {
                    Some(next) => start = next,
                    None => break page,
                }
            };
            let has_enough = filters.is_empty() || newest.kept.len() >= count as usize;
            let is_all = has_enough || {
                let shards = client.get_stream(name).await?.shards;
                shards.iter().all(|shard| shard.tail - shard.floor <= window)
            };
            if is_all || window >= SEARCH_WINDOW_MAX {
                let messages = newest.into_messages();
                return Ok((Page { messages, ..page }, (!is_all).then_some(window)));
            }
            window = (window * WINDOW_GROWTH).min(SEARCH_WINDOW_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_messages_are_kept_in_order() {
        let mut newest = Newest::default();
        for (shard, time) in [(0, 5), (0, 9), (1, 1), (1, 7), (1, 8)] {
            let message = StoredMessage {
                shard,
                append_time_us: time,
                ..StoredMessage::default()
            };
            newest.add(message, 3);
        }
        let times: Vec<_> = newest.into_messages().iter().map(|m| m.append_time_us).collect();
        assert_eq!(times, [7, 8, 9]);
    }
}
