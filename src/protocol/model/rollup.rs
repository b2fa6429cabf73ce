//! Rollups: messages that replace earlier messages.

/// The header that marks a message as a rollup.
pub const ROLLUP: &str = "Mainstem-Rollup";

/// The earlier messages that a rollup deletes, atomically with being stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rollup {
    /// All earlier messages on the same subject.
    Subject,
    /// All earlier messages in the stream, which must have a single shard.
    All,
}

impl Rollup {
    /// Returns the header value.
    pub fn text(self) -> &'static str {
        match self {
            Rollup::Subject => "subject",
            Rollup::All => "all",
        }
    }

    /// Parses the header value.
    pub fn parse(text: &str) -> Option<Self> {
        [Rollup::Subject, Rollup::All]
            .into_iter()
            .find(|rollup| rollup.text() == text)
    }
}
