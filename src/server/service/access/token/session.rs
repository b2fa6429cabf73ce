//! The console sessions of people who have logged in at a provider.
//!
//! An ID token often lasts minutes, and can be too large for a cookie. A session therefore holds only the claims that select
//! a caller, in the form `oidc.CLAIMS.SIGNATURE`. Each request turns them into a [`Token`] again, so the session follows
//! later changes to issuers, users and roles like any token.
//!
//! The signature also covers the issuer's URL, client ID and groups claim, and the key that signed the ID token. A session
//! ends when one of them changes or is withdrawn.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::Sha256;

use super::verify::texts;
use super::{Selection, Token};
use crate::ServiceError;
use crate::access::SESSION_LIFETIME;
use crate::base::reason;
use crate::machine::meta::AccessView;
use crate::wire::access::quote;
use crate::wire::token::{CLAIM_EMAIL, CLAIM_GROUPS, CLAIM_SUBJECT};
use crate::wire::v1;

/// No session of an API key starts like this, because a key ID has six characters.
pub(crate) const PREFIX: &str = "oidc.";
/// Browsers drop a cookie of more than 4 KiB, and nginx by default rejects a response with more than 4 KiB of headers.
const CLAIMS_BYTES_MAX: usize = 2_200;

/// A session for a browser's cookie.
pub struct PersonSession {
    pub token: String,
    pub lifetime: Duration,
}

#[derive(Serialize, Deserialize)]
struct Person {
    issuer: String,
    subject: String,
    /// Empty unless the provider has verified the address.
    email: String,
    groups: Vec<String>,
    issued_s: u64,
    expires_s: u64,
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("texts and numbers can be serialized")
}

fn mac(secret: &[u8; 32], claims: &str, issuer: &v1::Issuer, url: &str, key: &v1::SigningKey) -> Hmac<Sha256> {
    let (client_id, groups_claim) = (issuer.client_id.as_str(), issuer.groups_claim_or_default());
    let mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC accepts keys of any length");
    mac.chain_update(b"mainstem console person").chain_update(to_json(&[
        claims,
        url,
        client_id,
        groups_claim,
        key.jwk.as_str(),
    ]))
}

/// Adds the token's groups while they fit, starting with those that select a user or a role.
fn add_groups(
    person: &mut Person,
    access: &AccessView,
    issuer: &v1::Issuer,
    token: &Token,
) -> Result<(), ServiceError> {
    let has_user = |claim: &str, value: &str| access.token_holder(&token.token_match(claim, value)).is_some();
    let has_role = |group: &str| issuer.group_roles.iter().any(|given| given.group == group);
    let groups = BTreeSet::from_iter(texts(&token.claims, issuer.groups_claim_or_default()));
    let (used, unused): (Vec<&str>, Vec<&str>) = groups
        .into_iter()
        .partition(|group| has_role(group) || has_user(CLAIM_GROUPS, group));
    let mut bytes = to_json(&*person).len();
    for group in used.iter().chain(&unused) {
        bytes += to_json(group).len() + 1;
        if bytes > CLAIMS_BYTES_MAX {
            break;
        }
        person.groups.push((*group).to_owned());
    }
    if person.groups.len() >= used.len()
        || has_user(CLAIM_SUBJECT, &token.subject)
        || has_user(CLAIM_EMAIL, &token.email)
    {
        return Ok(());
    }
    let message = format!(
        "{} of your groups select users or roles, but only {} fit in a session; an administrator can give you a user with \
         `mainstem user edit USER --token {}`",
        used.len(),
        person.groups.len(),
        quote(&token.token_match(CLAIM_SUBJECT, &token.subject).to_string())
    );
    Err(ServiceError::new(reason::BAD_CREDENTIAL, message))
}

/// Starts a session for a verified ID token of `issuer`.
pub(super) fn issue(
    secret: &[u8; 32],
    access: &AccessView,
    issuer: &v1::Issuer,
    token: &Token,
    now_us: u64,
) -> Result<PersonSession, ServiceError> {
    // The issuer's limit bounds the time in which a revocation at the provider has no effect.
    let (issued_s, seconds) = (
        now_us / 1_000_000,
        SESSION_LIFETIME.min(issuer.lifetime_max()).as_secs(),
    );
    let mut person = Person {
        issuer: issuer.name.clone(),
        subject: token.subject.clone(),
        email: token.email.clone(),
        groups: Vec::new(),
        issued_s,
        expires_s: issued_s + seconds,
    };
    add_groups(&mut person, access, issuer, token)?;
    let claims = URL_SAFE_NO_PAD.encode(to_json(&person));
    let signature = mac(secret, &claims, issuer, &token.url, &token.key)
        .finalize()
        .into_bytes();
    Ok(PersonSession {
        token: format!("{PREFIX}{claims}.{}", URL_SAFE_NO_PAD.encode(signature)),
        lifetime: Duration::from_secs(seconds),
    })
}

/// Returns the caller of a session under the current rules, or `None` if the session is invalid or has ended.
pub(crate) fn resume(
    secret: &[u8; 32],
    access: &Arc<AccessView>,
    text: &str,
    now_us: u64,
) -> Option<(Arc<Token>, Arc<Selection>)> {
    let (signed, signature) = text.strip_prefix(PREFIX)?.split_once('.')?;
    let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
    let person: Person = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(signed).ok()?).ok()?;
    let issuer = access.issuer(&person.issuer)?;
    let state = issuer.state.as_ref()?;
    let mut keys = state.keys.iter();
    let key = keys.find(|key| {
        mac(secret, signed, issuer, &state.url, key)
            .verify_slice(&signature)
            .is_ok()
    })?;
    let claims = [
        (issuer.groups_claim_or_default(), Value::from(person.groups)),
        (CLAIM_SUBJECT, Value::from(person.subject)),
        (CLAIM_EMAIL, Value::from(person.email)),
        ("email_verified", Value::from(true)),
        ("aud", Value::from(issuer.client_id.as_str())),
        ("iat", Value::from(person.issued_s)),
        ("exp", Value::from(person.expires_s)),
    ];
    let claims: Map<String, Value> = claims
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect();
    let token = Token::new(issuer, &state.url, key, claims, now_us).ok()?;
    let selection = token.select(access).ok()?;
    (token.expires_us > now_us).then(|| (Arc::new(token), selection))
}
