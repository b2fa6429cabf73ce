//! Maps the credentials of a request to a user.
//!
//! | Credential, in order of precedence | Check |
//! |---|---|
//! | API key | The catalog has its ID and its SHA-256. A key has 256 random bits, so a slow hash would add nothing. |
//! | Token | A registered issuer has signed it, and it selects a user or roles. |
//! | Console session | Its HMAC key is derived from the cluster token, so it works on every node without a catalog write. |
//! | Client certificate | Exactly one user lists one of its names. A certificate that no user lists is anonymous. |
//!
//! An invalid key is rejected in every mode, so that a typo is noticed before the cluster is closed. Any other
//! `authorization` header that names no registered issuer may be meant for a proxy, and counts as no credential. However,
//! a cluster that has or had an issuer rejects such a token if it is the only credential. A request from a linked
//! cluster carries a user name instead of a credential.
//!
//! A node that has not loaded the catalog does not know the mode. It responds to `GetServerInfo`, and rejects other
//! requests with `NOT_READY`.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};

use super::context::Identity;
use super::credentials::Authorization;
use super::failures::CredentialError;
use super::passwords::PasswordVerifier;
use super::rights::{key_hash, not_ready};
use super::session_token::{SESSION_LIFETIME, SessionToken};
use super::token::{Bearer, session};
use super::{Credentials, Denials, Gate, Permission, RequestContext};
use crate::base::{ForwardedCaller, Principal, boxed, reason};
use crate::control::Control;
use crate::control::view::AccessView;
use crate::model::access::password::PASSWORD_BYTES_MAX;
use crate::model::access::{ANONYMOUS, ApiKey, split_user_name};
use crate::model::micros;
use crate::wire::token::is_token;
use crate::wire::v1::AccessMode;
use crate::wire::v1::credential::Kind;
use crate::{Service, ServiceError};

/// Minimum interval between two catalog read barriers that unknown keys cause.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(200);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of requests that wait for a read barrier. Further unknown keys are rejected immediately.
const CATCH_UP_WAITERS_MAX: usize = 256;

/// A user name, and the credential that identifies the user.
type Identified = (Cow<'static, str>, Identity);

/// Runs the read barriers with which a node learns of keys that were just created on another node. Requests share a
/// barrier, so that wrong keys cause at most a few per second.
pub(super) struct CatchUp {
    waiters: Semaphore,
    /// The start of the last barrier, and whether it succeeded. The result is `None` if the barrier was cancelled.
    last: Mutex<Option<(Instant, Option<bool>)>>,
}

impl Default for CatchUp {
    fn default() -> Self {
        Self {
            waiters: Semaphore::new(CATCH_UP_WAITERS_MAX),
            last: Mutex::new(None),
        }
    }
}

impl CatchUp {
    /// Waits for a read barrier that starts after this call. Returns `false` if the catalog is unreachable.
    pub(super) async fn run(&self, control: &Control) -> bool {
        let arrived = Instant::now();
        let Ok(_waiting) = self.waiters.try_acquire() else {
            return true;
        };
        let mut last = self.last.lock().await;
        match *last {
            Some((started, Some(succeeded))) if started >= arrived => return succeeded,
            Some((started, _)) => sleep_until(started + CATCH_UP_INTERVAL).await,
            None => {}
        }
        let started = Instant::now();
        *last = Some((started, None));
        let succeeded = matches!(timeout(CATCH_UP_TIMEOUT, control.catch_up()).await, Ok(Ok(())));
        *last = Some((started, Some(succeeded)));
        succeeded
    }
}

impl Service {
    /// Identifies the caller of a request. A request without a credential runs as `anonymous`, but an invalid
    /// credential is rejected in every mode.
    #[boxed]
    pub async fn authenticate(&self, credentials: Credentials<'_>) -> Result<RequestContext, ServiceError> {
        let gate = &self.gate;
        let reject = |error: CredentialError| {
            gate.denials.record_failure(credentials.peer, &error);
            ServiceError::from(error)
        };
        let access = || gate.control.current_access().ok_or_else(not_ready);
        let authorization = credentials.authorization.map(Authorization::parse);
        // The error for a header that is not meant for this cluster, in case the request has no other credential.
        let mut foreign = (authorization == Some(Authorization::Foreign)).then_some(CredentialError::NotAKey);
        if let Some(Authorization::Token(text)) = authorization
            && !matches!(credentials.principal, Principal::Cluster { .. })
        {
            match gate.identify_token(text, credentials.peer).await? {
                Bearer::Valid(token, selection) => {
                    let (user, identity) = (selection.user.clone(), Identity::Token(token, selection));
                    let context = RequestContext::new(gate.clone(), user.into(), identity, credentials.peer);
                    context.rights_in(access()?).map_err(reject)?;
                    return Ok(context);
                }
                Bearer::Foreign(error) => foreign = Some(error),
            }
        }
        let is_token = matches!(authorization, Some(Authorization::Token(_)));
        let identified = match (credentials.principal, authorization, credentials.session) {
            (Principal::Cluster { name, caller }, ..) => Ok(identify_forwarded(gate, name, caller)),
            (_, Some(Authorization::Key(key)), _) => {
                let is_known = || access().map(|access| access.any_credential(key.id()).is_some());
                if !is_known()? && !gate.catch_up.run(&gate.control).await && !is_known()? {
                    reject(CredentialError::UnknownKey(key.id().to_owned()));
                    return Err(unverifiable(&key));
                }
                identify_key(&*access()?, &key)
            }
            (_, Some(Authorization::Malformed(error)), _) => Err(CredentialError::Malformed(error)),
            (_, _, Some(token)) if token.starts_with(session::PREFIX) => identify_person(&access()?, gate, token),
            (_, _, Some(token)) => identify_session(&*access()?, &gate.session_secret, token),
            (Principal::Certificate { subject, names }, ..) => match access() {
                Ok(access) => identify_certificate(&access, std::iter::once(subject).chain(names), gate),
                // Without a catalog, an anonymous caller is allowed nothing but `Permission::Connect`.
                Err(_) => Ok((ANONYMOUS.into(), Identity::Anonymous)),
            },
            (Principal::Anonymous, ..) => Ok((ANONYMOUS.into(), Identity::Anonymous)),
        };
        let (user, identity) = identified.map_err(reject)?;
        let context = RequestContext::new(gate.clone(), user, identity, credentials.peer);
        if !context.is_anonymous() {
            context.rights_in(access()?).map_err(reject)?;
        } else if let Some(error) = foreign
            && !context.is_remote()
        {
            let access = access()?;
            // The token's issuer may have been removed.
            let is_unknown_token = is_token && access.expects_tokens();
            // If the request would be denied anyway, this error names the likely mistake.
            if is_unknown_token || (access.mode() == AccessMode::Closed && !context.allows(Permission::Connect)) {
                return Err(reject(error));
            }
        }
        Ok(context)
    }

    /// Identifies a NATS client that has signed the connection's nonce with an nkey.
    pub async fn authenticate_nkey(
        &self,
        nkey: &str,
        nonce: &[u8],
        signature: &[u8],
        peer: std::net::IpAddr,
    ) -> Result<RequestContext, ServiceError> {
        let gate = &self.gate;
        let reject = |error: CredentialError| {
            gate.denials.record_failure(Some(peer), &error);
            ServiceError::from(error)
        };
        let access = || gate.control.current_access().ok_or_else(not_ready);
        if access()?.any_credential(nkey).is_none() && !gate.catch_up.run(&gate.control).await {
            return Err(not_ready());
        }
        let access = access()?;
        let is_signed = || {
            nkeys::KeyPair::from_public_key(nkey)
                .and_then(|key| key.verify(nonce, signature))
                .is_ok()
        };
        let user = match access.any_credential(nkey) {
            Some((user, credential)) if matches!(credential.kind, Some(Kind::Nkey(_))) && is_signed() => {
                user.name().to_owned()
            }
            Some(_) | None => return Err(reject(CredentialError::UnknownNkey)),
        };
        let context = RequestContext::new(gate.clone(), user.into(), Identity::Nkey(nkey.to_owned()), Some(peer));
        context.rights_in(access).map_err(reject)?;
        Ok(context)
    }

    /// Identifies a NATS client by its password. Returns `None` if the password is an API key or a token, or if no user
    /// of that name has a password.
    #[boxed]
    pub async fn authenticate_password(
        &self,
        name: &str,
        password: &str,
        peer: std::net::IpAddr,
    ) -> Result<Option<RequestContext>, ServiceError> {
        if ApiKey::parse(password).is_ok() || (password.len() > PASSWORD_BYTES_MAX && is_token(password)) {
            return Ok(None);
        }
        let gate = &self.gate;
        let reject = |error: CredentialError| {
            gate.denials.record_failure(Some(peer), &error);
            ServiceError::from(error)
        };
        let access = || gate.control.current_access().ok_or_else(not_ready);
        let mut known = access()?;
        if known.mode() == AccessMode::Closed && known.passwords(name).is_empty() {
            gate.catch_up.run(&gate.control).await;
            known = access()?;
        }
        let candidates = known.passwords(name);
        if candidates.is_empty() {
            return Ok(None);
        }
        let verifier = gate.passwords.get_or_init(PasswordVerifier::new);
        for (user, credential) in candidates {
            let Some(Kind::KeySha256(hash)) = &credential.kind else {
                continue;
            };
            let Some(is_correct) = verifier.verify(password, hash, peer).await else {
                return Err(reject(CredentialError::Throttled));
            };
            if is_correct {
                let identity = Identity::Password {
                    id: credential.id.clone(),
                    hash: hash.clone(),
                };
                let context = RequestContext::new(gate.clone(), user.name().to_owned().into(), identity, Some(peer));
                context.rights_in(access()?).map_err(reject)?;
                return Ok(Some(context));
            }
        }
        Err(reject(CredentialError::WrongPassword(name.to_owned())))
    }

    /// Returns a token with which a browser can act as the caller for [`SESSION_LIFETIME`], on any node. Returns `None`
    /// unless the caller presented an API key, so a session cannot extend itself.
    pub fn issue_session(&self, context: &RequestContext) -> Option<String> {
        let Identity::Key {
            id,
            sha256,
            session_expires_us: None,
        } = context.identity()
        else {
            return None;
        };
        let expires_us = self.gate.clock.now_us() + micros(SESSION_LIFETIME);
        Some(SessionToken::issue(&self.gate.session_secret, id, sha256, expires_us))
    }

    /// Returns the node's counts of denied requests and failed authentications.
    pub fn denials(&self) -> &Arc<Denials> {
        &self.gate.denials
    }
}

fn unverifiable(key: &ApiKey) -> ServiceError {
    let message = format!(
        "this node does not know the API key with ID {}, and cannot reach the catalog to check whether the key is \
         new; check the key, or try another node",
        key.id()
    );
    ServiceError::new(reason::NOT_READY, message)
}

fn identify_forwarded(gate: &Gate, cluster: &str, caller: &ForwardedCaller) -> Identified {
    match caller {
        ForwardedCaller::Link => (format!("{cluster}/").into(), Identity::Link),
        ForwardedCaller::User { name, mode } => {
            let (user, via) = match split_user_name(name) {
                (None, _) => (format!("{cluster}/{name}"), None),
                (Some(home), user) if home == super::explain::cluster_name(gate) => (user.to_owned(), Some(cluster)),
                (Some(_), _) => (name.clone(), Some(cluster)),
            };
            let identity = Identity::Remote {
                is_anonymous: name == ANONYMOUS,
                mode: *mode,
                via: via.map(str::to_owned),
            };
            (user.into(), identity)
        }
    }
}

fn identify_key(access: &AccessView, key: &ApiKey) -> Result<Identified, CredentialError> {
    let (id, sha256) = (key.id().to_owned(), key.sha256());
    // The comparison need not take constant time, because a hash does not reveal its 256-bit secret.
    match access.any_credential(&id) {
        Some((user, credential)) if key_hash(credential) == Some(&sha256) => {
            let identity = Identity::Key {
                id,
                sha256,
                session_expires_us: None,
            };
            Ok((user.name().to_owned().into(), identity))
        }
        Some(_) | None => Err(CredentialError::UnknownKey(id)),
    }
}

fn identify_session(access: &AccessView, secret: &[u8; 32], token: &str) -> Result<Identified, CredentialError> {
    let verify = || {
        let token = SessionToken::parse(token)?;
        let (user, credential) = access.any_credential(token.key_id)?;
        let sha256 = key_hash(credential).filter(|sha256| token.is_signed(secret, sha256))?;
        let identity = Identity::Key {
            id: credential.id.clone(),
            sha256: *sha256,
            session_expires_us: Some(token.expires_us),
        };
        Some((user.name().to_owned().into(), identity))
    };
    verify().ok_or(CredentialError::InvalidSession)
}

fn identify_person(access: &Arc<AccessView>, gate: &Gate, text: &str) -> Result<Identified, CredentialError> {
    let resumed = session::resume(&gate.session_secret, access, text, gate.clock.now_us());
    let (token, selection) = resumed.ok_or(CredentialError::InvalidSession)?;
    Ok((selection.user.clone().into(), Identity::Token(token, selection)))
}

fn identify_certificate<'a>(
    access: &AccessView,
    names: impl Iterator<Item = &'a String>,
    gate: &Gate,
) -> Result<Identified, CredentialError> {
    let mut registered: Vec<_> = names
        .filter_map(|name| Some((name, access.any_certificate(name)?)))
        .collect();
    // A linked cluster must not be able to make the certificate of a local user ambiguous.
    if registered.iter().any(|(name, _)| access.certificate(name).is_some()) {
        registered.retain(|(name, _)| access.certificate(name).is_some());
    }
    let Some(first @ (first_name, (user, _))) = registered.first() else {
        return Ok((ANONYMOUS.into(), Identity::Anonymous));
    };
    if let Some((other_name, _)) = registered.iter().find(|(_, (other, _))| other.name() != user.name()) {
        return Err(CredentialError::Ambiguous((*first_name).clone(), (*other_name).clone()));
    }
    let now_us = gate.clock.now_us();
    let mut unexpired = registered.iter();
    let unexpired = unexpired.find(|(_, (_, credential))| credential.expires_us.is_none_or(|at| at > now_us));
    let (name, (_, credential)) = unexpired.unwrap_or(first);
    let identity = Identity::Certificate {
        id: credential.id.clone(),
        name: (*name).clone(),
    };
    Ok((user.name().to_owned().into(), identity))
}
