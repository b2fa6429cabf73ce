//! A small, frequently overwritten record that alternates between two slots, so that a torn write leaves one slot
//! intact. Used by the witness and the clock file.
//!
//! The slots start at offsets 0 and [`STRIDE`]. Slot layout, little endian: magic (8), version (1), zero (3), CRC of
//! the other bytes (4), then the record.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

/// File offset of the second copy of the record. The copies are in different pages, so a torn write affects only one.
pub const STRIDE: u64 = 4096;
const VERSION: u8 = 1;

fn crc_of(slot: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&slot[..12]);
    hasher.update(&slot[16..]);
    hasher.finalize()
}

/// Encodes one copy of the record. `fill` writes the contents, starting after the 16-byte header.
pub fn encode<const N: usize>(magic: &[u8; 8], fill: impl FnOnce(&mut [u8; N])) -> [u8; N] {
    let mut slot = [0; N];
    fill(&mut slot);
    slot[..8].copy_from_slice(magic);
    slot[8] = VERSION;
    let crc = crc_of(&slot);
    slot[12..16].copy_from_slice(&crc.to_le_bytes());
    slot
}

/// Reads the little-endian `u64` at offset `at` of a slot.
pub fn number<const N: usize>(slot: &[u8; N], at: usize) -> u64 {
    u64::from_le_bytes(slot[at..at + 8].try_into().expect("eight bytes"))
}

fn is_valid<const N: usize>(slot: &[u8; N], magic: &[u8; 8]) -> bool {
    let crc = u32::from_le_bytes(slot[12..16].try_into().expect("four bytes"));
    &slot[..8] == magic && slot[8] == VERSION && crc == crc_of(slot)
}

/// Reads both copies of the record. A missing, incomplete or corrupt copy yields `None`.
pub fn read<const N: usize>(file: &File, magic: &[u8; 8]) -> std::io::Result<[Option<[u8; N]>; 2]> {
    let read = |at: u64| {
        let mut slot = [0; N];
        match file.read_exact_at(&mut slot, at) {
            Ok(()) => Ok(is_valid(&slot, magic).then_some(slot)),
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => Ok(None),
            Err(e) => Err(e),
        }
    };
    Ok([read(0)?, read(STRIDE)?])
}
