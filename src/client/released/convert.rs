//! Conversions between released and current types, and the macros that forward released methods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::*;

pub(super) type Result<T> = std::result::Result<T, ClientError>;

/// Converts a value to its counterpart in the other API. Unlike `From`, this applies inside containers.
pub(super) trait Convert<T> {
    fn convert(self) -> T;
}

macro_rules! conversion {
    ($from:ty => $to:ty, |$value:ident| $body:expr) => {
        impl Convert<$to> for $from {
            #[inline]
            fn convert(self) -> $to {
                let $value = self;
                $body
            }
        }
    };
}

/// Declares types that both APIs share.
macro_rules! shared {
    ($($type:ty),*) => {$(conversion!($type => $type, |value| value);)*};
}

shared!(
    (),
    bool,
    u32,
    u64,
    i64,
    usize,
    String,
    Arc<str>,
    Bytes,
    Duration,
    tonic::Code
);
shared!(Entry, EntryDetails, MessageBatch, RetryClass, StoredMessage, WatchEvent);

/// Declares references that both APIs share.
macro_rules! shared_references {
    ($($type:ty),*) => {$(
        impl<'a> Convert<&'a $type> for &'a $type {
            fn convert(self) -> Self {
                self
            }
        }
    )*};
}

shared_references!(str, Bytes, BTreeMap<u32, u64>);

impl<A: Convert<B>, B> Convert<Option<B>> for Option<A> {
    fn convert(self) -> Option<B> {
        self.map(A::convert)
    }
}

impl<A: Convert<B>, B> Convert<Vec<B>> for Vec<A> {
    fn convert(self) -> Vec<B> {
        self.into_iter().map(A::convert).collect()
    }
}

impl<A: Convert<B>, B, C: Convert<D>, D> Convert<(B, D)> for (A, C) {
    fn convert(self) -> (B, D) {
        (self.0.convert(), self.1.convert())
    }
}

impl<A: Convert<B>, B> Convert<Result<B>> for std::result::Result<A, current::ClientError> {
    fn convert(self) -> Result<B> {
        self.map(A::convert).map_err(ClientError::from)
    }
}

/// Declares types that wrap the current type of the same name.
macro_rules! handles {
    ($($(#[$attribute:meta])* $name:ident),*) => {$(
        #[doc = concat!("The API of [`current::", stringify!($name), "`] in release 0.2.0.")]
        $(#[$attribute])*
        pub struct $name(current::$name);

        impl From<current::$name> for $name {
            fn from(handle: current::$name) -> Self {
                Self(handle)
            }
        }

        impl From<$name> for current::$name {
            fn from(handle: $name) -> Self {
                handle.0
            }
        }

        conversion!(current::$name => $name, |handle| handle.into());
        conversion!($name => current::$name, |handle| handle.into());

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}

/// Declares a struct with the released fields of the current struct of the same name.
macro_rules! record {
    ($(#[$($attribute:tt)*])* $name:ident { $($field:ident: $type:ty,)* }) => {
        #[doc = concat!("The fields of [`current::", stringify!($name), "`] in release 0.2.0.")]
        $(#[$($attribute)*])*
        pub struct $name {$(
            #[doc = concat!("See [the current field](field@current::", stringify!($name), "::", stringify!($field), ").")]
            pub $field: $type,
        )*}

        conversion!(current::$name => $name, |value| $name { $($field: value.$field.convert()),* });
    };
}

/// Implements methods of a handle by calling those of the current handle and converting their results. An argument
/// is passed unchanged, unless `=> EXPRESSION` follows its type.
macro_rules! forward {
    ($type:ident { $($(#[$attribute:meta])* $($word:ident)+ ($($parameters:tt)*) $(-> $result:ty)?;)* }) => {
        impl $type {
            $(forward!(@method $type [$(#[$attribute])*] [$($word)+] ($($parameters)*) [$(-> $result)?]);)*
        }
    };
    (@method $type:ident $attributes:tt [async fn $name:ident] $parameters:tt $result:tt) => {
        forward!(@receiver $parameters $type $attributes $name [async] [await] $result);
    };
    (@method $type:ident $attributes:tt [fn $name:ident] $parameters:tt $result:tt) => {
        forward!(@receiver $parameters $type $attributes $name [] [] $result);
    };
    (@receiver (&mut $this:ident $($arguments:tt)*) $($rest:tt)*) => {
        forward!(@define [&mut] $this ($($arguments)*) $($rest)*);
    };
    (@receiver (&$this:ident $($arguments:tt)*) $($rest:tt)*) => {
        forward!(@define [&] $this ($($arguments)*) $($rest)*);
    };
    (@receiver ($this:ident $($arguments:tt)*) $($rest:tt)*) => {
        forward!(@define [] $this ($($arguments)*) $($rest)*);
    };
    (
        @define [$($borrow:tt)*] $this:ident ($(, $argument:ident: $argument_type:ty $(=> $converted:expr)?)*)
        $type:ident [$($attribute:tt)*] $name:ident [$($async:tt)?] [$($await:tt)?] [$($result:tt)*]
    ) => {
        #[doc = concat!("See [`current::", stringify!($type), "::", stringify!($name), "()`].")]
        $($attribute)*
        pub $($async)? fn $name($($borrow)* $this $(, $argument: $argument_type)*) $($result)* {
            $this.0.$name($(forward!(@argument $argument $($converted)?)),*)$(.$await)?.convert()
        }
    };
    (@argument $argument:ident) => { $argument };
    (@argument $argument:ident $converted:expr) => { $converted };
}
