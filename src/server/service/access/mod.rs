//! Authentication and authorization. No other module decides whether a request is allowed.
//!
//! A frontend passes a request's [`Credentials`] to [`Service::authenticate`](super::Service::authenticate) and gets a
//! [`RequestContext`]. Each handler then states the [`Permission`] that it needs. Decisions are never cached: each one
//! uses the node's current copy of the catalog, so it needs no quorum.
//!
//! Only the node that the client is connected to decides. Requests that it relays to a leader or a replica are not checked
//! again. Handlers check the requested name before they look up the stream, so a missing stream and a forbidden stream
//! give the same error.
//!
//! Lists and their page tokens contain only streams on which the user has a grant. A publish that names no stream gets the
//! same error whether its subject belongs to a hidden stream or to none, and an error about overlapping subjects does not
//! name a hidden stream. Some things are not hidden or isolated:
//!
//! - A user who may create streams can learn that a subject is taken, and `manage` on `>` can claim free subjects.
//! - A user whose grants name consumers, or only some subjects, can learn that another consumer exists.
//! - A publisher can fence a producer whose ID it knows. Scoping producer and message IDs by user would break
//!   deduplication for a program that gets a key while it runs.
//! - The ack of a counter increment contains the new total, so `publish` on a counter reveals its value.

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
mod renewal;
mod rights;
mod session_token;
mod streams;
mod token;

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
pub use self::streams::ConsumerTarget;
pub use self::token::session::PersonSession;
pub(super) use self::token::{discover, login_issuers};

/// The state of access control that all requests of a node share.
pub(super) struct Gate {
    control: Arc<Control>,
    clock: Clock,
    /// The key that signs console sessions.
    session_secret: [u8; 32],
    pub denials: Arc<Denials>,
    usage: UsageTable,
    catch_up: CatchUp,
    tokens: token::Tokens,
    renewals: Arc<renewal::Renewals>,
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
            tokens: token::Tokens::default(),
            renewals: Arc::default(),
            passwords: OnceLock::new(),
            is_subscribed: OnceLock::new(),
        })
    }
}
