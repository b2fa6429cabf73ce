//! Verifies a token with the keys in the catalog, and selects its user or its roles.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Header, Validation};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::crypto;
use super::error::{TokenError, shortened};
use super::keys::PublicKey;
use crate::machine::meta::{AccessView, Account};
use crate::model::limits::{CREDENTIAL_TEXT_BYTES_MAX, TOKEN_BYTES_MAX};
use crate::model::micros;
use crate::wire::access::quote;
use crate::wire::token::{CLAIM_EMAIL, CLAIM_GROUPS, CLAIM_SUBJECT};
use crate::wire::v1;

/// The time by which the provider's clock may be ahead of the node's.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

type Claims = Map<String, Value>;

/// A token with a valid signature.
pub(crate) struct Token {
    /// Distinguishes the token from the others that this node has verified.
    pub serial: u64,
    /// `ISSUER:SUBJECT`.
    pub label: String,
    /// Empty unless the provider has verified the address.
    pub email: String,
    pub expires_us: u64,
    pub(super) issuer: String,
    pub(super) url: String,
    pub(super) key: v1::SigningKey,
    pub(super) subject: String,
    lifetime: Duration,
    pub(super) claims: Claims,
    /// The latest selection, and the rules that it follows from. The weak reference keeps their address from being reused.
    selected: Mutex<Option<(Weak<AccessView>, Arc<Selection>)>>,
}

/// The caller that a token stands for.
#[derive(Debug)]
pub(crate) struct Selection {
    pub user: String,
    /// The ID and the expiry of the user's token match. Empty if the token selects roles.
    pub credential_id: String,
    pub expires_us: Option<u64>,
    /// Set if the token selects roles instead of a user.
    pub roles: Option<Account>,
}

/// Returns the unverified claim `iss`, or `None` if the text is not a token that names an issuer.
pub(super) fn claimed_url(text: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Unverified {
        iss: String,
    }
    let payload = URL_SAFE_NO_PAD.decode(text.split('.').nth(1)?.trim_end_matches('='));
    Some(serde_json::from_slice::<Unverified>(&payload.ok()?).ok()?.iss)
}

fn keys_at<'a>(issuer: &'a v1::Issuer, url: &str) -> &'a [v1::SigningKey] {
    match &issuer.state {
        Some(state) if state.url == url => &state.keys,
        Some(_) | None => &[],
    }
}

/// Returns the issuers whose tokens have `url` as their claim `iss`.
pub(super) fn issuers_at<'a>(access: &'a AccessView, url: &'a str) -> impl Iterator<Item = &'a Arc<v1::Issuer>> {
    access.issuers().filter(move |issuer| !keys_at(issuer, url).is_empty())
}

/// Returns the texts of a claim that is a text or a list of texts.
pub(super) fn texts<'a>(claims: &'a Claims, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = match claims.get(name) {
        Some(Value::Array(values)) => values.as_slice(),
        Some(value) => std::slice::from_ref(value),
        None => &[],
    };
    values.iter().filter_map(Value::as_str)
}

/// Returns a time in microseconds, or `None` if the claim is absent.
fn time(claims: &Claims, name: &'static str) -> Result<Option<u64>, TokenError> {
    let Some(value) = claims.get(name) else {
        return Ok(None);
    };
    let seconds = value.as_f64().ok_or(TokenError::Claim(name))?;
    Ok(Some((seconds * 1e6) as u64))
}

fn printable_text<'a>(claims: &'a Claims, name: &str) -> Option<&'a str> {
    let is_printable =
        |text: &&str| (1..=CREDENTIAL_TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    claims.get(name)?.as_str().filter(is_printable)
}

/// Returns the claims of a token, and the key of `issuer` that has signed them. Keys and URLs in the header are ignored.
fn check_signature<'a>(
    issuer: &'a v1::Issuer,
    url: &str,
    header: &Header,
    text: &str,
) -> Result<(Claims, &'a v1::SigningKey), TokenError> {
    // The claims are checked later, with the node's clock and against the current settings.
    let mut validation = Validation::new(header.alg);
    validation.required_spec_claims.clear();
    (validation.validate_exp, validation.validate_aud) = (false, false);
    let (keys, id) = (keys_at(issuer, url), header.kid.as_deref().unwrap_or_default());
    for stored in keys
        .iter()
        .filter(|key| id.is_empty() || key.id.is_empty() || key.id == id)
    {
        let Some(key) = PublicKey::load(stored, header.alg) else {
            continue;
        };
        match jsonwebtoken::decode::<Claims>(text, &key, &validation) {
            Ok(decoded) => return Ok((decoded.claims, stored)),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
            Err(_) => return Err(TokenError::Malformed),
        }
    }
    let issuer = issuer.name.clone();
    if !id.is_empty() && keys.iter().any(|key| key.id == id) {
        return Err(TokenError::Signature(issuer));
    }
    let id = shortened(id);
    Err(TokenError::UnknownKey { issuer, id })
}

impl Token {
    /// Verifies a token whose unverified claim `iss` is `url`. The first issuer that accepts it applies.
    pub(super) fn verify(access: &AccessView, url: &str, text: &str, now_us: u64) -> Result<Self, TokenError> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::TooLong);
        }
        let header = jsonwebtoken::decode_header(text).map_err(|_| TokenError::Malformed)?;
        if !crypto::is_supported(header.alg) {
            return Err(TokenError::Symmetric);
        }
        crypto::install();
        let mut errors = Vec::new();
        for issuer in issuers_at(access, url) {
            let signed = check_signature(issuer, url, &header, text);
            match signed.and_then(|(claims, key)| Self::new(issuer, url, key, claims, now_us)) {
                Ok(token) => return Ok(token),
                Err(error) => errors.push(error),
            }
        }
        // The issuer that has signed the token has the most relevant error. Next is one that may have a new key.
        let error = errors.into_iter().min_by_key(|error| {
            let is_unknown = matches!(error, TokenError::UnknownKey { .. });
            (matches!(error, TokenError::Signature(_)), is_unknown)
        });
        Err(error.unwrap_or_else(|| TokenError::UnknownIssuer(shortened(url))))
    }

    pub(super) fn new(
        issuer: &v1::Issuer,
        url: &str,
        key: &v1::SigningKey,
        claims: Claims,
        now_us: u64,
    ) -> Result<Self, TokenError> {
        let expires_us = time(&claims, "exp")?.ok_or(TokenError::Claim("exp"))?;
        let issued_us = time(&claims, "iat")?;
        let starts_us = issued_us.max(time(&claims, "nbf")?).unwrap_or(0);
        if starts_us > now_us + micros(CLOCK_SKEW_MAX) {
            return Err(TokenError::NotYetValid(starts_us));
        }
        let subject = printable_text(&claims, CLAIM_SUBJECT).ok_or(TokenError::Claim(CLAIM_SUBJECT))?;
        let subject = subject.to_owned();
        // Entra ID sends `xms_edov` instead. Some providers send the flag as a text.
        let verified = claims.get("email_verified").or_else(|| claims.get("xms_edov"));
        let is_verified = verified.is_some_and(|flag| flag.as_bool() == Some(true) || flag.as_str() == Some("true"));
        let email = printable_text(&claims, CLAIM_EMAIL).filter(|_| is_verified);
        let email = email.unwrap_or_default().to_owned();
        let token = Self {
            serial: rand::random(),
            label: format!("{}:{subject}", issuer.name),
            email,
            expires_us,
            issuer: issuer.name.clone(),
            url: url.to_owned(),
            key: key.clone(),
            subject,
            lifetime: Duration::from_micros(expires_us.saturating_sub(issued_us.unwrap_or(now_us))),
            claims,
            selected: Mutex::default(),
        };
        token.check_settings(issuer)?;
        Ok(token)
    }

    fn check_settings(&self, issuer: &v1::Issuer) -> Result<(), TokenError> {
        let name = || issuer.name.clone();
        if !keys_at(issuer, &self.url).contains(&self.key) {
            let id = shortened(&self.key.id);
            return Err(TokenError::UnknownKey { issuer: name(), id });
        }
        let audiences = Vec::from_iter(texts(&self.claims, "aud"));
        if audiences.is_empty() {
            return Err(TokenError::Claim("aud"));
        }
        // The audience of an ID token is the client that has requested it.
        let is_for_client = !issuer.client_id.is_empty() && audiences.contains(&issuer.client_id.as_str());
        if !is_for_client && !issuer.audiences.iter().any(|own| audiences.contains(&own.as_str())) {
            return Err(TokenError::Audience {
                issuer: name(),
                found: shortened(&audiences.join(", ")),
                accepted: issuer.audiences.clone(),
            });
        }
        if self.lifetime > issuer.lifetime_max() {
            return Err(TokenError::Lifetime {
                issuer: name(),
                seconds: self.lifetime.as_secs(),
                max: issuer.lifetime_max().as_secs(),
            });
        }
        Ok(())
    }

    /// Returns the caller that the token stands for under the rules `access`. It does not check the expiry.
    pub fn select(&self, access: &Arc<AccessView>) -> Result<Arc<Selection>, TokenError> {
        if let Some((rules, selection)) = &*self.selected.lock()
            && std::ptr::eq(rules.as_ptr(), Arc::as_ptr(access))
        {
            return Ok(selection.clone());
        }
        let issuer = access.issuer(&self.issuer);
        let issuer = issuer.ok_or_else(|| TokenError::UnknownIssuer(shortened(&self.url)))?;
        self.check_settings(issuer)?;
        let groups = BTreeSet::from_iter(texts(&self.claims, issuer.groups_claim_or_default()));
        let selection = match self.find_user(access, issuer, &groups)? {
            Some(selection) => selection,
            None => self.find_roles(issuer, &groups)?,
        };
        let selection = Arc::new(selection);
        *self.selected.lock() = Some((Arc::downgrade(access), selection.clone()));
        Ok(selection)
    }

    pub(super) fn token_match(&self, claim: &str, value: &str) -> v1::TokenMatch {
        v1::TokenMatch {
            issuer: self.issuer.clone(),
            claim: claim.to_owned(),
            value: value.to_owned(),
        }
    }

    /// The first claim with a match decides, even if its user is disabled. Disabling a person's user therefore also
    /// withdraws the rights of the person's groups.
    fn find_user(
        &self,
        access: &AccessView,
        issuer: &v1::Issuer,
        groups: &BTreeSet<&str>,
    ) -> Result<Option<Selection>, TokenError> {
        let holder = |claim: &str, value: &str| access.token_holder(&self.token_match(claim, value));
        let personal = holder(CLAIM_SUBJECT, &self.subject).or_else(|| holder(CLAIM_EMAIL, &self.email));
        let mut matches = Vec::from_iter(personal);
        if matches.is_empty() {
            matches.extend(groups.iter().filter_map(|group| holder(CLAIM_GROUPS, group)));
            // A group's user in a linked cluster must not lock out this cluster's operators.
            if issuer
                .group_roles
                .iter()
                .any(|given| groups.contains(given.group.as_str()))
            {
                matches.retain(|(user, _)| !access.is_carried_without_grant(user.name()));
            }
        }
        // A linked cluster must not be able to make the token of a local user ambiguous.
        if matches.iter().any(|(user, _)| !user.name().contains('/')) {
            matches.retain(|(user, _)| !user.name().contains('/'));
        }
        let longest_valid = matches
            .iter()
            .max_by_key(|(_, held)| held.expires_us.unwrap_or(u64::MAX));
        let Some((user, credential)) = longest_valid else {
            return Ok(None);
        };
        if let Some((other, _)) = matches.iter().find(|(other, _)| other.name() != user.name()) {
            return Err(TokenError::Ambiguous(other.name().to_owned(), user.name().to_owned()));
        }
        Ok(Some(Selection {
            user: user.name().to_owned(),
            credential_id: credential.id.clone(),
            expires_us: credential.expires_us,
            roles: None,
        }))
    }

    fn find_roles(&self, issuer: &v1::Issuer, groups: &BTreeSet<&str>) -> Result<Selection, TokenError> {
        let given = issuer
            .group_roles
            .iter()
            .filter(|given| groups.contains(given.group.as_str()));
        let roles = BTreeSet::from_iter(given.map(|given| given.role.clone()));
        if roles.is_empty() {
            let wanted = self.token_match(CLAIM_SUBJECT, &self.subject).to_string();
            let (wanted, mut causes) = (quote(&wanted).into_owned(), String::new());
            if self.email.is_empty() && printable_text(&self.claims, CLAIM_EMAIL).is_some() {
                causes.push_str("; its email address is not verified (`email_verified` or `xms_edov`)");
            }
            let omitted = self.claims.get("_claim_names");
            if omitted.is_some_and(|names| names.get(issuer.groups_claim_or_default()).is_some()) {
                causes.push_str("; the provider has omitted its groups (`_claim_names`)");
            }
            return Err(TokenError::NoUser { wanted, causes });
        }
        // No user's name has a colon. The encoding removes slashes, which would mean a linked cluster.
        let subject = String::from_iter(form_urlencoded::byte_serialize(self.subject.as_bytes()));
        let user = format!("{}:{subject}", self.issuer);
        Ok(Selection {
            roles: Some(Account::with_roles(user.clone(), Vec::from_iter(roles))),
            user,
            credential_id: String::new(),
            expires_us: None,
        })
    }
}
