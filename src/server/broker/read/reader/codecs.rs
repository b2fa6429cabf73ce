//! The codecs that the recipient of a batch can decompress.

use crate::model::batch::Codec;

/// A set of codecs. It always includes [`Codec::None`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Codecs {
    lz4: bool,
    zstd: bool,
}

impl Codecs {
    /// Every codec of the batch format.
    pub const ALL: Self = Self { lz4: true, zstd: true };

    /// Parses a comma-separated list. Ignores unknown names, which a newer client may send.
    pub fn parse(list: &str) -> Self {
        let has = |codec: Codec| list.split(',').any(|name| name.trim() == codec.as_str());
        Self {
            lz4: has(Codec::Lz4),
            zstd: has(Codec::Zstd),
        }
    }

    pub(super) fn contains(self, codec: Codec) -> bool {
        match codec {
            Codec::None => true,
            Codec::Lz4 => self.lz4,
            Codec::Zstd => self.zstd,
        }
    }
}
