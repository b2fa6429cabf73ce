//! Records when a replica applied its messages, on the monotonic clock. The leases of locks are measured with it.

use std::time::{Duration, Instant};

use crate::model::Sequence;

/// The shortest interval between two samples, except for the newest.
const RESOLUTION: Duration = Duration::from_millis(100);
/// Older samples may be this fraction of their age apart, so a year of writes needs fewer than 200.
const AGE_FRACTION: u32 = 4;

/// Samples of the shard's tail, oldest first. Dropping a sample only makes messages appear younger.
#[derive(Debug, Default)]
pub(super) struct TailHistory(Vec<(Instant, Sequence)>);

impl TailHistory {
    pub fn record(&mut self, tail: Sequence, now: Instant) {
        match &mut self.0[..] {
            [.., (_, last)] if *last == tail => return,
            // The sequences will be reused.
            [.., (_, last)] if *last > tail => self.0.clear(),
            [.., (before, _), last] if now - *before < RESOLUTION => return *last = (now, tail),
            _ => {}
        }
        self.0.push((now, tail));
        let is_dense =
            |&[(first, _), _, (last, _)]: &[(Instant, Sequence); 3]| (last - first) * AGE_FRACTION < now - last;
        if let Some(at) = self.0.array_windows().rposition(is_dense) {
            self.0.remove(at + 1);
        }
    }

    /// Returns a time by which the message had been applied.
    pub fn applied_by(&self, sequence: Sequence) -> Option<Instant> {
        self.0.iter().find(|(_, tail)| *tail > sequence).map(|(time, _)| *time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_close_lower_bounds_in_bounded_memory() {
        let (mut history, start, end) = (TailHistory::default(), Instant::now(), 100_000);
        let time = |sequence: u64| start + Duration::from_millis(30 * sequence);
        (1..=end).for_each(|sequence| history.record(Sequence::new(sequence + 1), time(sequence)));
        assert!(history.0.len() < 100, "{}", history.0.len());
        for sequence in (1..=end).step_by(7) {
            let found = history
                .applied_by(Sequence::new(sequence))
                .expect("the message was applied");
            let error_max = RESOLUTION.max((time(end) - found) / AGE_FRACTION);
            assert!(
                (time(sequence)..=time(sequence) + error_max).contains(&found),
                "{sequence}"
            );
        }
        assert_eq!(history.applied_by(Sequence::new(end + 1)), None);
        history.record(Sequence::new(5), time(end));
        assert_eq!(history.applied_by(Sequence::new(4)), Some(time(end)));
    }
}
