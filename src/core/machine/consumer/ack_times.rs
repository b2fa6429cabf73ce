//! A histogram of ack latencies.

/// Number of histogram buckets. Their bounds are powers of two, and the last bucket ends at about 37 hours.
const BUCKETS: usize = 28;

/// A histogram of the time from each message's last delivery to its ack. The bucket bounds are 1 ms, 2 ms, 4 ms, and so
/// on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AckTimes(Vec<u64>);

impl AckTimes {
    pub fn add(&mut self, time_us: u64, messages: u64) {
        let bits = (time_us / 1_000).checked_ilog2().map_or(0, |bits| bits as usize + 1);
        self.add_to(bits.min(BUCKETS - 1), messages);
    }

    fn add_to(&mut self, bucket: usize, messages: u64) {
        if self.0.len() <= bucket && messages > 0 {
            self.0.resize(bucket + 1, 0);
        }
        if let Some(count) = self.0.get_mut(bucket) {
            *count += messages;
        }
    }

    pub fn merge(&mut self, other: &Self) {
        for (bucket, messages) in other.0.iter().enumerate() {
            self.add_to(bucket, *messages);
        }
    }

    /// Returns the number of messages in each histogram bucket. Trailing empty buckets are omitted.
    pub fn counts(&self) -> &[u64] {
        &self.0
    }

    /// Returns a pair for each non-empty histogram bucket: the ack latency at the bucket's midpoint, in seconds, and
    /// the number of messages in the bucket.
    pub fn seconds(&self) -> impl Iterator<Item = (f64, usize)> {
        let middle = |bucket: usize| (1_u64 << bucket) as f64 * 0.75 / 1_000.0;
        let counts = self.0.iter().enumerate().filter(|(_, count)| **count > 0);
        counts.map(move |(bucket, count)| (middle(bucket), usize::try_from(*count).unwrap_or(usize::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_by_powers_of_two() {
        let mut times = AckTimes::default();
        assert!(times.counts().is_empty());
        for (time_us, messages) in [(0, 1), (999, 1), (1_000, 3), (1_999, 1), (2_000, 5), (7_999, 7)] {
            times.add(time_us, messages);
        }
        assert_eq!(times.counts(), [2, 4, 5, 7]);
        times.add(u64::MAX, 1);
        times.merge(&times.clone());
        assert_eq!(
            (times.counts().len(), times.counts()[3], times.counts()[27]),
            (28, 14, 2)
        );
        assert_eq!(times.seconds().next(), Some((0.000_75, 4)));
    }
}
