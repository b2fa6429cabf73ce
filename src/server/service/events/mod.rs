//! The sources of NATS advisories and republished messages.
//!
//! Both are derived from log entries, so they do not depend on the protocol of the request.

mod access;
mod feed;
mod pending;
mod republish;
mod unconfirmed;

pub(crate) use self::access::{advisory_filters, forged_advisory};
pub use self::feed::{Change, Event, EventFeed, record_dropped};
pub use self::pending::PendingAdvisories;
pub use self::republish::{Republish, Republished};
pub use self::unconfirmed::Revealed;

/// The prefix of the subjects of advisories.
pub const EVENT_PREFIX: &str = "$JS.EVENT.";
