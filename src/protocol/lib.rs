//! Mainstem's gRPC protocol, and the rules that its client and server share.
//!
//! [`v1`] has the generated messages and stubs. They are `#[non_exhaustive]`, because a later release can add fields and
//! variants. Create a message with [`message!`] or with `Default`.
//!
//! Items hidden from this documentation may change in any version.

#[doc(hidden)]
pub mod backoff;
#[doc(hidden)]
pub mod feature;
#[doc(hidden)]
pub mod kv;
#[doc(hidden)]
pub mod message;
#[doc(hidden)]
pub mod model;
#[cfg(feature = "unstable-payloads")]
#[doc(hidden)]
pub mod payloads;
#[cfg(feature = "unstable-kafka")]
#[doc(hidden)]
pub mod records;
#[doc(hidden)]
pub mod retry;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod wire;

#[doc(inline)]
pub use wire::v1;

/// Creates a message with the syntax of a struct literal. Fields that are not listed have their default values,
/// unless `..base` supplies them. The base is evaluated first.
///
/// ```
/// use mainstem_protocol::{message, v1};
///
/// let name = "orders".to_owned();
/// let spec = message!(v1::StreamSpec { name, shards: 4 });
/// assert_eq!((spec.shards, spec.replicas), (4, 0));
/// ```
#[macro_export]
macro_rules! message {
    ($($type:ident)::+ { $($field:ident $(: $value:expr)?,)+ ..$base:expr }) => {{
        let mut message: $($type)::+ = $base;
        $(message.$field = $crate::message!(@value $field $($value)?);)+
        message
    }};
    ($($type:ident)::+ { $($field:ident $(: $value:expr)?),+ $(,)? }) => {
        $crate::message!($($type)::+ { $($field $(: $value)?,)+ ..Default::default() })
    };
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}
