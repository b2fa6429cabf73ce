//! Typed builders for the settings of streams and consumers.

/// Defines builder methods. Each method updates the spec and records its field path, so that an update changes only the
/// fields that were set.
macro_rules! setters {
    ($($(#[$doc:meta])* $path:literal: fn $name:ident($spec:ident $(, $arg:ident: $type:ty)*) $body:block)*) => {$(
        $(#[$doc])*
        #[must_use]
        pub fn $name(mut self $(, $arg: $type)*) -> Self {
            let $spec = &mut self.spec;
            $body
            self.paths.insert($path);
            self
        }
    )*};
}

mod consumer;
mod stream;

pub use consumer::{AckMode, ConsumerConfig, Replay, Sharing};
pub use stream::{Discard, PartitionBy, Retention, Source, StreamConfig};

fn strings(items: impl IntoIterator<Item = impl Into<String>>) -> Vec<String> {
    items.into_iter().map(Into::into).collect()
}
