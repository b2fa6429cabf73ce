//! Lets a session outlive the key or token that opened it.
//!
//! Reconnecting would be simpler, but it can pass an exclusive consumer to another client and redeliver its messages. A
//! client therefore opens a session with a random renewal ID, and calls `RenewSessions` when it has a new credential. The
//! ID is needed because several clients can share a credential or a proxy's connection, and one must not prolong the
//! sessions of another. A Kafka client reauthenticates on its connection instead.
//!
//! New requests with a token fail from its expiry. Running ones continue for [`EXPIRY_GRACE`], in which a consumer session
//! sends `go_away`, so that a client that does not renew can return its prefetched messages.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::RequestContext;
use super::context::{EXPIRY_CHECK_INTERVAL, Identity};
use super::failures::CredentialError;
use super::token::TokenError;
use crate::ServiceError;
use crate::base::reason;
use crate::wire::RENEWAL_ID_HEADER;

pub(super) const EXPIRY_GRACE: Duration = Duration::from_secs(5);
/// The minimum keeps the ID from being guessed.
const ID_BYTES: RangeInclusive<usize> = 16..=64;

/// A renewal ID, and a random number that distinguishes the sessions with that ID.
type Slot = (Vec<u8>, u64);

/// The renewable requests of a node. Each entry ends with its request.
#[derive(Default)]
pub(super) struct Renewals(Mutex<BTreeMap<Slot, Weak<Renewal>>>);

/// The replaceable credential of one request or connection.
pub(super) struct Renewal {
    user: String,
    token_subject: String,
    /// `None` until the first renewal.
    pub identity: watch::Sender<Option<Arc<Identity>>>,
    listing: Option<(Arc<Renewals>, Slot)>,
}

impl Drop for Renewal {
    fn drop(&mut self) {
        if let Some((renewals, slot)) = &self.listing {
            renewals.0.lock().remove(slot);
        }
    }
}

impl Renewal {
    /// Returns `false` if `newer` is another caller.
    fn renew(&self, newer: &RequestContext) -> bool {
        let is_same = !newer.is_remote() && newer.user() == self.user && newer.token_subject() == self.token_subject;
        if is_same {
            self.identity.send_replace(Some(Arc::new(newer.identity().clone())));
        }
        is_same
    }
}

fn check_id(id: &[u8]) -> Result<(), ServiceError> {
    if ID_BYTES.contains(&id.len()) {
        return Ok(());
    }
    let (min, max) = ID_BYTES.into_inner();
    let message = format!("a renewal ID must be a random text of {min}-{max} characters");
    Err(ServiceError::new(reason::BAD_REQUEST, message))
}

impl RequestContext {
    fn new_renewal(&self, listing: Option<(Arc<Renewals>, Slot)>) -> Arc<Renewal> {
        Arc::new(Renewal {
            user: self.user().to_owned(),
            token_subject: self.token_subject().to_owned(),
            identity: watch::Sender::new(None),
            listing,
        })
    }

    /// Lets `RenewSessions` find this request, if its headers have a renewal ID.
    pub fn offer_renewal(&self, headers: &HeaderMap) -> Result<(), ServiceError> {
        let (Some(id), Some(gate), false) = (headers.get(RENEWAL_ID_HEADER), self.gate(), self.is_remote()) else {
            return Ok(());
        };
        check_id(id.as_bytes())?;
        self.renewal().get_or_init(|| {
            let slot: Slot = (id.as_bytes().to_vec(), rand::random());
            let renewal = self.new_renewal(Some((gate.renewals.clone(), slot.clone())));
            gate.renewals.0.lock().insert(slot, Arc::downgrade(&renewal));
            renewal
        });
        Ok(())
    }

    /// Moves the requests with a renewal ID to this caller's credential. Returns their number.
    pub(crate) fn renew_sessions(&self, id: &str) -> Result<u32, ServiceError> {
        check_id(id.as_bytes())?;
        let Some(gate) = self.gate() else {
            return Ok(0);
        };
        let slots: RangeInclusive<Slot> = (id.into(), 0)..=(id.into(), u64::MAX);
        // Dropping a renewal takes the lock, so upgrade the references without it.
        let listed = Vec::from_iter(gate.renewals.0.lock().range(slots).map(|(_, renewal)| renewal.clone()));
        let renewals = listed.iter().filter_map(Weak::upgrade);
        Ok(renewals.filter(|renewal| renewal.renew(self)).count() as u32)
    }

    /// Enables [`renew`](Self::renew). Call it before the context is used.
    pub fn allow_renewal(&self) {
        self.renewal().get_or_init(|| self.new_renewal(None));
    }

    /// Continues with the credential of `newer`, which must have the same user and the same token subject.
    pub fn renew(&self, newer: &Self) -> Result<(), ServiceError> {
        if self.renewal().get().is_some_and(|renewal| renewal.renew(newer)) {
            return Ok(());
        }
        let message = "the new credential belongs to another user or token subject than the connection";
        Err(ServiceError::new(reason::BAD_CREDENTIAL, message))
    }

    /// Returns the identity of the latest renewal, if there was one.
    pub(super) fn renewed_identity(&self) -> Option<Arc<Identity>> {
        self.renewal().get()?.identity.borrow().clone()
    }

    fn token_expires_us(&self) -> Option<u64> {
        let renewed = self.renewed_identity();
        let identity = renewed.as_deref().unwrap_or(self.identity());
        identity.token().map(|token| token.expires_us)
    }

    /// Returns the time until the caller's token expires, or `None` if it has no token.
    pub fn token_lifetime(&self) -> Option<Duration> {
        let left_us = self.token_expires_us()?.saturating_sub(self.gate()?.clock.now_us());
        Some(Duration::from_micros(left_us))
    }

    /// Fails if the caller's token has expired, even if its running requests may still finish.
    pub(crate) fn require_unexpired(&self) -> Result<(), ServiceError> {
        if self.token_lifetime() == Some(Duration::ZERO) {
            let error = TokenError::Expired(self.token_expires_us().unwrap_or(0));
            return Err(CredentialError::from(error).into());
        }
        Ok(())
    }

    /// Completes when the caller's token has expired without a renewal, and never for another credential. Cancel safe.
    pub async fn token_expired(&self) {
        let mut renewals = self.renewal().get().map(|renewal| renewal.identity.subscribe());
        loop {
            let left = match self.token_lifetime() {
                None => return std::future::pending().await,
                Some(left) if left.is_zero() => return,
                Some(left) => left.min(EXPIRY_CHECK_INTERVAL),
            };
            // A renewal can also shorten the lifetime.
            match &mut renewals {
                None => tokio::time::sleep(left).await,
                Some(renewals) => drop(tokio::time::timeout(left, renewals.changed()).await),
            }
        }
    }
}
