//! Variants of a benchmark that change how its data is published and where it is read.

/// [`Server`](crate::mainstem::Server) applies the variant, so a benchmark needs little or no code for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Variant {
    /// Every message is published as its own batch.
    pub single: bool,
    /// The cluster has one more node, which holds no replica. All reads go through that node.
    pub remote: bool,
    /// Fsyncs and the network between nodes have the [delays](crate::cloud) of a cloud.
    pub cloud: bool,
}

impl Variant {
    pub const PLAIN: Self = Self::new(false, false);
    pub const SINGLE: Self = Self::new(true, false);
    pub const REMOTE: Self = Self::new(false, true);
    pub const CLOUD: Self = Self {
        cloud: true,
        ..Self::PLAIN
    };
    /// The variants of reading, each with the suffix that it adds to a benchmark's name.
    pub const OF_READS: [(&str, Self); 3] = [
        ("@single", Self::SINGLE),
        ("@remote", Self::REMOTE),
        ("@single-remote", Self::new(true, true)),
    ];

    const fn new(single: bool, remote: bool) -> Self {
        Self {
            single,
            remote,
            cloud: false,
        }
    }

    /// Returns the number of messages to load instead of `batched`. Single messages take much longer to load.
    pub fn messages(self, batched: u64) -> u64 {
        if self.single {
            (batched / 10).min(200_000)
        } else {
            batched
        }
    }
}
