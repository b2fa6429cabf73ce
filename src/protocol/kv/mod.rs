//! The names, settings and storage format of key-value buckets. See `docs/reference/buckets.md`.

pub mod format;
mod name;
mod settings;

use bytes::Bytes;

pub use name::{BucketName, InvalidName, StreamFailure};
pub use settings::BucketSettings;

/// One revision of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value, or `None` if the key was deleted or has expired.
    pub value: Option<Bytes>,
    /// The revision number, which increases with each change to the key.
    pub revision: u64,
    /// The write time, in microseconds since the Unix epoch.
    pub time_us: u64,
}
