//! The authenticated caller of a request, and the checks of its permissions.
//!
//! A context stores only the caller's identity. Each check reads the current rules, so there is no cache to invalidate.
//!
//! Every session and long poll waits on [`RequestContext::revoked`]. That future runs beside the session's own, so it also
//! ends a session that is idle, or blocked on a client that does not read. The session releases its slot and its read
//! memory immediately. Frames that are already in the transport are still delivered.
//!
//! | Session | On revocation |
//! |---|---|
//! | Publish | Accepts no more batches. Sends the acks of in-flight batches for 300 ms, and then the error. |
//! | Read | Drops its queued frames, and sends the error. |
//! | Consumer | The same. Unacknowledged messages are redelivered as after a disconnect. |
//! | Events | Sends the error. |

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use super::failures::CredentialError;
use super::permission::Scope;
use super::renewal::{EXPIRY_GRACE, Renewal};
use super::rights::{Rights, key_hash, not_ready, satisfies};
use super::token::{Selection, Token, TokenError};
use super::{Gate, Permission, Subjects, explain};
use crate::base::{ForwardedCaller, ForwardedMode};
use crate::control::Origin;
use crate::control::view::AccessView;
use crate::machine::meta::{Account, Route};
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::micros;
use crate::wire::internal as pb;
use crate::wire::v1::{AccessMode, Action, credential::Kind};
use crate::{ClientConnection, ServiceError};

/// Maximum time between two checks of a credential that expires. The node's clock can jump, so a single timer is not
/// enough.
pub(super) const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The means by which a caller was identified.
#[derive(Clone)]
pub(super) enum Identity {
    /// The node itself.
    System,
    /// A linked cluster itself. The gateway has already checked the link's rights.
    Link,
    Anonymous,
    Key {
        id: String,
        sha256: [u8; 32],
        /// Set if the caller presented a console session that was issued for the key.
        session_expires_us: Option<u64>,
    },
    Certificate {
        id: String,
        name: String,
    },
    /// The public key is the ID of the credential.
    Nkey(String),
    Password {
        id: String,
        hash: bytes::Bytes,
    },
    /// A token, and the caller that it stood for when the request arrived.
    Token(Arc<Token>, Arc<Selection>),
    /// A client of a linked cluster, which that cluster has authenticated.
    Remote {
        is_anonymous: bool,
        mode: ForwardedMode,
        /// The forwarding cluster, unless it is the user's home.
        via: Option<String>,
    },
}

impl Identity {
    pub fn token(&self) -> Option<&Token> {
        if let Self::Token(token, _) = self {
            Some(token)
        } else {
            None
        }
    }

    fn credential_id(&self) -> &str {
        match self {
            Self::Key { id, .. } | Self::Certificate { id, .. } | Self::Nkey(id) | Self::Password { id, .. } => id,
            Self::Token(_, selection) => &selection.credential_id,
            Self::System | Self::Link | Self::Anonymous | Self::Remote { .. } => "",
        }
    }
}

/// A permission that a session needs for as long as it runs.
struct Held {
    scope: Scope,
    /// Empty if any subject is enough.
    filters: Vec<String>,
    /// The permission is missing, and the denial has been counted.
    is_counted: bool,
}

struct Inner {
    /// `None` for the node's own work.
    gate: Option<Arc<Gate>>,
    user: Cow<'static, str>,
    identity: Identity,
    /// Set if a later credential can replace `identity`.
    renewal: OnceLock<Arc<Renewal>>,
    peer: Option<IpAddr>,
    connection: OnceLock<Arc<ClientConnection>>,
    held: Mutex<Vec<Held>>,
    counts_denials: bool,
    /// A linearizable read at a mirror waits until the mirror has caught up with the stream's writer.
    asks_writer: bool,
}

/// The authenticated caller of one request or session. Clones share the held permissions.
///
/// Only [`Service::authenticate`](crate::Service::authenticate) creates a context for a client.
#[derive(Clone)]
pub struct RequestContext(Arc<Inner>);

impl fmt::Debug for RequestContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut context = f.debug_struct("RequestContext");
        context.field("user", &self.user()).finish_non_exhaustive()
    }
}

/// Returns `true` if only the node itself has the permission, in any mode.
fn is_reserved(permission: Permission<'_>) -> bool {
    matches!(
        permission,
        Permission::Stream {
            action: Action::Publish,
            namespace: SYSTEM_NAMESPACE,
            ..
        } | Permission::Core {
            action: Action::Publish,
            namespace: SYSTEM_NAMESPACE,
            ..
        }
    )
}

impl RequestContext {
    pub(super) fn new(gate: Arc<Gate>, user: Cow<'static, str>, identity: Identity, peer: Option<IpAddr>) -> Self {
        Self(Arc::new(Inner {
            gate: Some(gate),
            user,
            identity,
            renewal: OnceLock::new(),
            peer,
            connection: OnceLock::new(),
            held: Mutex::default(),
            counts_denials: true,
            asks_writer: true,
        }))
    }

    /// Returns a context for the node's own work, which has every permission.
    pub fn system() -> Self {
        Self(Arc::new(Inner {
            gate: None,
            user: "system".into(),
            identity: Identity::System,
            renewal: OnceLock::new(),
            peer: None,
            connection: OnceLock::new(),
            held: Mutex::default(),
            counts_denials: true,
            asks_writer: true,
        }))
    }

    /// Returns a context with the same rights, whose denials are not counted. Use it for optional lookups that a closed
    /// cluster skips, so that the access report does not suggest grants for them.
    pub fn uncounted(&self) -> Self {
        Self(Arc::new(Inner {
            counts_denials: false,
            ..self.detached()
        }))
    }

    /// Returns a context with the same rights, whose reads at a mirror do not ask the writer. JetStream defines reads at
    /// a mirror that way.
    pub fn on_local_copy(&self) -> Self {
        Self(Arc::new(Inner {
            asks_writer: false,
            ..self.detached()
        }))
    }

    /// Returns a context for the same caller that holds no permissions.
    pub fn without_held(&self) -> Self {
        Self(Arc::new(self.detached()))
    }

    pub(crate) fn asks_writer(&self) -> bool {
        self.0.asks_writer
    }

    /// Copies the caller's identity, without its connection and its held permissions.
    fn detached(&self) -> Inner {
        Inner {
            gate: self.0.gate.clone(),
            user: self.0.user.clone(),
            identity: self.0.identity.clone(),
            renewal: self.0.renewal.clone(),
            peer: self.0.peer,
            connection: OnceLock::new(),
            held: Mutex::default(),
            counts_denials: self.0.counts_denials,
            asks_writer: self.0.asks_writer,
        }
    }

    /// Returns the user's name, such as `anonymous`, `billing` or `eu/billing`. A linked cluster itself is `eu/`.
    pub fn user(&self) -> &str {
        &self.0.user
    }

    /// Returns the ID of the caller's credential, or an empty string if it has none.
    pub fn credential_id(&self) -> &str {
        self.0.identity.credential_id()
    }

    /// Returns a text that callers share only if their credentials have the same rights and end together.
    pub fn credential_key(&self) -> String {
        match self.0.identity.token() {
            Some(token) => format!("token {}", token.serial),
            None => self.credential_id().to_owned(),
        }
    }

    /// Returns `ISSUER:SUBJECT` if the caller presented a token, and otherwise an empty string.
    pub fn token_subject(&self) -> &str {
        self.0.identity.token().map_or("", |token| &token.label)
    }

    /// Returns `true` if the caller's token has selected roles instead of a user.
    pub fn has_only_roles(&self) -> bool {
        matches!(&self.0.identity, Identity::Token(_, selection) if selection.roles.is_some())
    }

    /// Returns the namespace of the caller's NATS connections.
    pub fn nats_namespace(&self) -> String {
        let user = self.rights().ok().and_then(|rights| rights.user);
        crate::broker::namespace_or_default(user.as_ref().map_or("", Account::nats_namespace)).to_owned()
    }

    /// Counts a NATS connection towards the user's session quota, until the result is dropped.
    pub fn open_connection(&self) -> Result<impl Send + use<>, ServiceError> {
        self.open_session()
    }

    /// Returns the caller's connection, if it is a client of this node.
    pub fn connection(&self) -> Option<&Arc<ClientConnection>> {
        self.0.connection.get()
    }

    pub(crate) fn set_connection(&self, connection: Arc<ClientConnection>) {
        self.0.connection.get_or_init(|| connection);
    }

    pub fn peer(&self) -> Option<IpAddr> {
        self.0.peer
    }

    /// Returns when the caller's credential or console session expires.
    pub fn expires_us(&self) -> Option<u64> {
        self.rights().ok()?.expires_us
    }

    /// Returns `true` if the caller presented no credential, here or in the cluster that forwarded the request.
    pub fn is_anonymous(&self) -> bool {
        matches!(
            self.0.identity,
            Identity::Anonymous | Identity::Remote { is_anonymous: true, .. }
        )
    }

    /// Returns `true` if the caller has the role `admin`, regardless of the mode.
    pub fn is_admin(&self) -> bool {
        self.is_granted(Permission::Admin)
    }

    pub fn is_system(&self) -> bool {
        self.0.gate.is_none()
    }

    /// Returns `true` if the request came from a linked cluster.
    pub fn is_remote(&self) -> bool {
        matches!(self.0.identity, Identity::Link | Identity::Remote { .. })
    }

    /// Returns the mode that applies to the caller. For a forwarded request, that is the stricter of both clusters'
    /// modes.
    pub fn mode(&self) -> AccessMode {
        match self.gate().map(|gate| gate.control.current_access()) {
            None => AccessMode::Open,
            Some(None) => AccessMode::Closed,
            Some(Some(access)) => self.mode_in(&access),
        }
    }

    /// Returns the identity with which the caller's requests are forwarded to a linked cluster.
    pub fn forwarded(&self) -> ForwardedCaller {
        let mode = match self.mode() {
            AccessMode::Open => ForwardedMode::Open,
            AccessMode::Watched => ForwardedMode::Watched,
            AccessMode::Closed | AccessMode::Unspecified => ForwardedMode::Closed,
        };
        let name = self.user().to_owned();
        ForwardedCaller::User { name, mode }
    }

    /// Looks up the caller's account, without checking its credential.
    pub(crate) fn account(&self, access: &AccessView) -> Option<Account> {
        let route = match &self.0.identity {
            Identity::System | Identity::Link => return None,
            Identity::Token(..) if self.has_only_roles() => return self.rights().ok()?.user,
            Identity::Remote { via, .. } => via.as_deref().map_or(Route::FromHome, Route::Via),
            Identity::Anonymous
            | Identity::Key { .. }
            | Identity::Certificate { .. }
            | Identity::Nkey(_)
            | Identity::Password { .. }
            | Identity::Token(..) => Route::Direct,
        };
        access.account(self.user(), route)
    }

    /// Returns the origin of a catalog change that the caller requests.
    pub fn origin(&self, request_id: String) -> Origin {
        let actor = self.actor();
        Origin { request_id, actor }
    }

    /// Describes the caller for audit events. Returns `None` for the node's own work.
    pub fn actor(&self) -> Option<pb::Actor> {
        (!self.is_system()).then(|| pb::Actor {
            user: self.user().to_owned(),
            credential_id: self.credential_id().to_owned(),
            address: self.peer().map(|peer| peer.to_string()).unwrap_or_default(),
            token_subject: self.token_subject().to_owned(),
            email: self
                .0
                .identity
                .token()
                .map(|token| token.email.clone())
                .unwrap_or_default(),
            ..pb::Actor::default()
        })
    }

    /// Checks a permission. Unless the cluster is open, a missing permission is counted. It is an error only if the
    /// cluster is closed.
    pub fn require(&self, permission: Permission<'_>) -> Result<(), ServiceError> {
        let Some(gate) = self.gate() else {
            return Ok(());
        };
        if is_reserved(permission) {
            return Err(ServiceError::protected());
        }
        match gate.control.current_access() {
            Some(access) => self.decide(gate, &self.rights_in(access)?, permission),
            // A node that is waiting to join a cluster still tells callers who it is.
            None if permission == Permission::Connect => Ok(()),
            None => Err(not_ready()),
        }
    }

    /// Returns `true` if [`require`](Self::require) would succeed. Counts nothing, so use it to filter lists.
    pub fn allows(&self, permission: Permission<'_>) -> bool {
        let allows = |rights: Rights| rights.mode != AccessMode::Closed || self.has(&rights, permission);
        self.is_system() || (!is_reserved(permission) && self.rights().is_ok_and(allows))
    }

    /// Returns `true` if a closed cluster would allow the permission.
    pub fn is_granted(&self, permission: Permission<'_>) -> bool {
        let has = |rights: Rights| self.has(&rights, permission);
        self.is_system() || (!is_reserved(permission) && self.rights().is_ok_and(has))
    }

    /// Like [`require`](Self::require), but also makes [`revoked`](Self::revoked) watch the permission.
    pub fn hold(&self, permission: Permission<'_>) -> Result<(), ServiceError> {
        // Add the permission first, so that a running `revoked` cannot miss a change between the two steps.
        self.keep(permission);
        self.require(permission)
    }

    /// Makes later calls of [`revoked`](Self::revoked) watch a permission that has already been required.
    pub(crate) fn keep(&self, permission: Permission<'_>) {
        let (scope, subjects) = permission.split();
        let filters: Vec<_> = subjects.filters().map(str::to_owned).collect();
        let is_counted = self.mode() != AccessMode::Open && !self.is_granted(permission);
        let mut held = self.0.held.lock();
        if !held.iter().any(|held| held.scope == scope && held.filters == filters) {
            held.push(Held {
                scope,
                filters,
                is_counted,
            });
        }
    }

    /// Waits until the caller's credential is no longer valid, or the caller is denied [`Permission::Connect`] or a
    /// permission that it [holds](Self::hold). Cancel safe.
    pub async fn revoked(&self) -> ServiceError {
        let Some(gate) = self.gate() else {
            return std::future::pending().await;
        };
        let mut changes = gate.control.view().watch_access();
        let mut renewals = self.0.renewal.get().map(|renewal| renewal.identity.subscribe());
        loop {
            changes.mark_unchanged();
            let ends_us = match self.check_held(gate) {
                Ok(ends_us) => ends_us,
                Err(error) => return error,
            };
            // This context keeps both senders alive, so the channels are never closed.
            let changed = async {
                match &mut renewals {
                    None => drop(changes.changed().await),
                    Some(renewals) => tokio::select! {
                        _ = changes.changed() => {}
                        _ = renewals.changed() => {}
                    },
                }
            };
            match ends_us {
                None => changed.await,
                Some(at) => {
                    let left = Duration::from_micros(at.saturating_sub(gate.clock.now_us()));
                    let _ = tokio::time::timeout(left.min(EXPIRY_CHECK_INTERVAL), changed).await;
                }
            }
        }
    }

    /// Checks the credential and the held permissions again, and returns when the request must end.
    fn check_held(&self, gate: &Gate) -> Result<Option<u64>, ServiceError> {
        let rights = self.rights()?;
        for held in self.0.held.lock().iter_mut() {
            let subjects = match held.filters.as_slice() {
                [] => Subjects::Any,
                filters => Subjects::Filters(filters),
            };
            let permission = held.scope.permission(subjects);
            let is_missing = rights.mode != AccessMode::Open && !self.has(&rights, permission);
            // A session that was opened before the cluster was watched must appear in the report too, but only once.
            if is_missing && (!held.is_counted || rights.mode == AccessMode::Closed) {
                self.decide(gate, &rights, permission)?;
            }
            held.is_counted = is_missing;
        }
        self.decide(gate, &rights, Permission::Connect)?;
        Ok(rights.ends_us)
    }

    fn decide(&self, gate: &Gate, rights: &Rights, permission: Permission<'_>) -> Result<(), ServiceError> {
        if rights.mode == AccessMode::Open || self.has(rights, permission) {
            return Ok(());
        }
        let is_enforced = rights.mode == AccessMode::Closed;
        if permission == Permission::Connect {
            // In a watched cluster, the request is counted when its handler requires a more specific permission.
            if !is_enforced {
                return Ok(());
            }
            let error = explain::missing_credential(self, gate);
            gate.denials.record_failure(self.peer(), &error);
            return Err(error.into());
        }
        // Core NATS allows subjects that no grant can name. Only a grant for all subjects covers them.
        let permission = if matches!(permission, Permission::Core { .. }) && !explain::is_well_formed(permission) {
            permission.with_subjects(Subjects::All)
        } else {
            permission
        };
        if self.0.counts_denials {
            gate.denials.record(self.user(), permission, is_enforced);
        }
        if is_enforced {
            return Err(explain::denial(self, gate, rights, permission));
        }
        Ok(())
    }

    /// Returns `true` if a closed cluster allows the permission.
    pub(super) fn has(&self, rights: &Rights, permission: Permission<'_>) -> bool {
        if matches!(self.0.identity, Identity::Link) {
            let is_audit_log = matches!(permission.stream_name(), Some((SYSTEM_NAMESPACE, _)));
            return permission != Permission::Admin && permission != Permission::BACKUP && !is_audit_log;
        }
        match &rights.user {
            Some(user) => satisfies(&rights.access, user, permission),
            None => permission == Permission::Connect && !self.is_anonymous(),
        }
    }

    pub(super) fn gate(&self) -> Option<&Arc<Gate>> {
        self.0.gate.as_ref()
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.0.identity
    }

    pub(super) fn renewal(&self) -> &OnceLock<Arc<Renewal>> {
        &self.0.renewal
    }

    /// Returns the caller's current rights. Fails if its credential is no longer valid.
    pub(super) fn rights(&self) -> Result<Rights, ServiceError> {
        let access = self.gate().and_then(|gate| gate.control.current_access());
        Ok(self.rights_in(access.ok_or_else(not_ready)?)?)
    }

    pub(super) fn rights_in(&self, access: Arc<AccessView>) -> Result<Rights, CredentialError> {
        let (name, renewed) = (self.user(), self.renewed_identity());
        let identity = renewed.as_deref().unwrap_or(&self.0.identity);
        let mut roles = None;
        let (expires_us, session_expires_us) = match identity {
            Identity::Remote { via: Some(via), .. } if access.sharing_link(via).is_none() => {
                let (user, via) = (name.to_owned(), via.clone());
                return Err(CredentialError::NotShared { user, via });
            }
            Identity::System | Identity::Link | Identity::Anonymous | Identity::Remote { .. } => (None, None),
            Identity::Key {
                id,
                sha256,
                session_expires_us,
            } => match access.any_credential(id) {
                Some((user, key)) if user.name() == name && key_hash(key) == Some(sha256) => {
                    (key.expires_us, *session_expires_us)
                }
                Some(_) | None => return Err(CredentialError::UnknownKey(id.clone())),
            },
            Identity::Nkey(id) => match access.any_credential(id) {
                Some((user, nkey)) if user.name() == name => (nkey.expires_us, None),
                Some(_) | None => return Err(CredentialError::UnknownNkey),
            },
            Identity::Password { id, hash } => match access.any_credential(id) {
                Some((user, held))
                    if user.name() == name && matches!(&held.kind, Some(Kind::KeySha256(own)) if own == hash) =>
                {
                    (held.expires_us, None)
                }
                Some(_) | None => return Err(CredentialError::WrongPassword(name.to_owned())),
            },
            Identity::Certificate { name: certified, .. } => match access.any_certificate(certified) {
                Some((user, certificate)) if user.name() == name => (certificate.expires_us, None),
                Some(_) | None => return Err(CredentialError::UnknownCertificate(certified.clone())),
            },
            Identity::Token(token, _) => {
                let selection = token.select(&access)?;
                if selection.user != name {
                    return Err(TokenError::OtherUser(name.to_owned()).into());
                }
                roles.clone_from(&selection.roles);
                (selection.expires_us, None)
            }
        };
        let has_passed = |at: u64| self.gate().is_some_and(|gate| gate.clock.now_us() >= at);
        if expires_us.is_some_and(has_passed) {
            let (user, id) = (name.to_owned(), identity.credential_id().to_owned());
            return Err(CredentialError::Expired { user, id });
        }
        if session_expires_us.is_some_and(has_passed) {
            return Err(CredentialError::InvalidSession);
        }
        let token_expires_us = identity.token().map(|token| token.expires_us);
        let token_ends_us = token_expires_us.map(|at| at.saturating_add(micros(EXPIRY_GRACE)));
        if token_ends_us.is_some_and(has_passed) {
            return Err(TokenError::Expired(token_expires_us.unwrap_or(0)).into());
        }
        let expires_us = expires_us.into_iter().chain(session_expires_us).min();
        let user = match roles.or_else(|| self.account(&access)) {
            Some(user) if !user.is_disabled() => Some(user),
            Some(_) if !self.is_anonymous() => return Err(CredentialError::Disabled(name.to_owned())),
            // Disabling `anonymous` has the same effect as deleting it.
            Some(_) | None => None,
        };
        Ok(Rights {
            user,
            mode: self.mode_in(&access),
            expires_us: expires_us.into_iter().chain(token_expires_us).min(),
            ends_us: expires_us.into_iter().chain(token_ends_us).min(),
            access,
        })
    }

    fn mode_in(&self, access: &AccessView) -> AccessMode {
        let Identity::Remote { mode, .. } = &self.0.identity else {
            return access.mode();
        };
        match (mode, access.mode()) {
            (ForwardedMode::Closed, _) => AccessMode::Closed,
            (ForwardedMode::Watched, AccessMode::Open) => AccessMode::Watched,
            (ForwardedMode::Open | ForwardedMode::Watched, own) => own,
        }
    }
}
