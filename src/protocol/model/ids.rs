//! Newtypes for IDs and positions. There are no conversions between them, so a log index cannot be used as a sequence,
//! or a node ID as a replica ID.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(u64);

        impl $name {
            /// Wraps a raw number read from the wire or the disk.
            pub const fn new(raw: u64) -> Self {
                Self(raw)
            }

            /// Returns the raw number.
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id!(
    /// A message's position in its shard. Sequences start at 1, have no gaps and are never reused.
    Sequence,
    ""
);
id!(
    /// The ID of a shard. Unique within the cluster and never reused.
    ShardId,
    "s"
);
id!(
    /// The ID of a Raft group.
    GroupId,
    "g"
);
id!(
    /// The ID of a replica, which identifies it as a member of its Raft group. It is never reused, even after the
    /// replica is removed.
    ReplicaId,
    "r"
);
id!(
    /// The ID of a node. It is displayed with `#` to distinguish it from node names such as `n1`.
    NodeId,
    "#"
);
id!(
    /// A position in a group's Raft log.
    LogIndex,
    "#"
);
id!(
    /// A Raft term.
    Term,
    "t"
);
id!(
    /// A stream's epoch, currently always 1. It is unrelated to the writer epoch of a mirrored stream.
    Epoch,
    "e"
);
id!(
    /// A version number of a stream's settings or of the catalog. It increases with each change.
    Revision,
    "v"
);
id!(
    /// Microseconds since the Unix epoch.
    TimeUs,
    ""
);

impl Sequence {
    /// The first sequence of every shard.
    pub const FIRST: Sequence = Sequence(1);

    /// Returns the sequence `n` positions later.
    pub const fn plus(self, n: u64) -> Self {
        Self(self.0 + n)
    }

    /// Returns the distance from `earlier`, saturating at 0.
    pub const fn since(self, earlier: Sequence) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl LogIndex {
    /// Returns the next index.
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl TimeUs {
    /// Adds `us` microseconds, saturating on overflow.
    pub const fn plus_us(self, us: u64) -> Self {
        Self(self.0.saturating_add(us))
    }
}

impl GroupId {
    /// The catalog: the Raft group that stores the cluster's metadata.
    pub const META: GroupId = GroupId(1);
}

/// A stream's immutable identity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u128);

impl StreamId {
    /// Wraps the 128-bit ID generated when the stream's creation was proposed.
    pub const fn new(raw: u128) -> Self {
        Self(raw)
    }

    /// Returns the raw number.
    pub const fn get(self) -> u128 {
        self.0
    }

    /// Parses 32 hex digits.
    pub fn parse(hex: &str) -> Option<Self> {
        if hex.len() != 32 || !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
            return None;
        }
        u128::from_str_radix(hex, 16).ok().map(Self)
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StreamId({self})")
    }
}
