//! The streams for which a queue keeps its acknowledged messages.
//!
//! Both lists are sorted, and name a stream once for each of its sources. Streams of different clusters can share a name.

use std::collections::BTreeSet;

use super::StreamView;

impl StreamView {
    /// Returns the streams that have this one as a source.
    pub fn copied_by(&self) -> Vec<String> {
        self.destinations(false)
    }

    /// Returns the streams that are expected to add this one as a source.
    pub fn awaited_copies(&self) -> Vec<String> {
        self.destinations(true)
    }

    fn destinations(&self, is_awaited: bool) -> Vec<String> {
        let holds = self.holds.iter().filter(|hold| hold.is_awaited() == is_awaited);
        // The mirrors of a destination declare the same ID.
        let sources = BTreeSet::from_iter(holds.map(|hold| (&hold.destination, hold.id)));
        sources.into_iter().map(|(name, _)| name.clone()).collect()
    }
}
