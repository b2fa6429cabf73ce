//! Authentication and authorization. No other module decides whether a request is allowed.
//!
//! A frontend passes a request's [`Credentials`] to [`Service::authenticate`](super::Service::authenticate) and gets a
//! [`RequestContext`]. Each handler then states the [`Permission`] that it needs. Decisions are never cached: each one
//! uses the node's current copy of the catalog. See `docs/internals/access.md`.

mod authenticate;
mod context;
mod core_subjects;
mod credentials;
mod denials;
mod explain;
mod failures;
mod lockout;
mod passwords;
mod permission;
mod quota;
mod rights;
mod session_token;
mod streams;

use std::sync::{Arc, OnceLock};

use self::authenticate::CatchUp;
use self::quota::UsageTable;
use crate::base::Clock;
use crate::control::Control;

pub use self::context::RequestContext;
pub use self::core_subjects::{NATS_CONFIG_KEY, is_inbox};
pub use self::credentials::Credentials;
pub(super) use self::denials::add_subject;
pub use self::denials::{DenialCounts, Denials};
pub use self::failures::AuthenticationFailure;
pub(super) use self::lockout::Failover;
pub use self::permission::{Permission, Subjects};
pub(super) use self::quota::{Rate, UserSession};
pub use self::session_token::SESSION_LIFETIME;

/// The state of access control that all requests of a node share.
pub(super) struct Gate {
    control: Arc<Control>,
    clock: Clock,
    /// The key that signs console sessions.
    session_secret: [u8; 32],
    pub denials: Arc<Denials>,
    usage: UsageTable,
    catch_up: CatchUp,
    passwords: OnceLock<passwords::PasswordVerifier>,
    is_subscribed: OnceLock<core_subjects::IsSubscribed>,
}

impl Gate {
    pub fn new(control: Arc<Control>, clock: Clock, session_secret: [u8; 32]) -> Arc<Self> {
        Arc::new(Self {
            denials: Arc::new(Denials::new(control.view().clone(), clock.clone())),
            control,
            clock,
            session_secret,
            usage: UsageTable::default(),
            catch_up: CatchUp::default(),
            passwords: OnceLock::new(),
            is_subscribed: OnceLock::new(),
        })
    }
}
