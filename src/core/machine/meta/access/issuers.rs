//! Stores the issuers of tokens with their public keys.
//!
//! A node fetches and parses the keys before it proposes them, so the catalog treats a key as opaque text.

use std::sync::Arc;

use prost::Message;

use super::AccessRules;
use super::users::remember;
use super::view::{AccessView, UserView};
use crate::machine::meta::commit::{Applied, Commit};
use crate::machine::port::{MetaKind, ShardSink};
use crate::machine::{LoadError, MetaRejection};
use crate::model::access::{check_role_name, contains_key};
use crate::model::limits::{ISSUER_BYTES_MAX, ISSUERS_MAX};
use crate::wire::access::{token_match, token_match_id};
use crate::wire::internal::v1 as pb;
use crate::wire::v1;

const REFRESH_INTERVAL_US_MIN: u64 = 1_000_000;
const WITHDRAWAL_PREFIX: &str = "issuer:";

type Checked = Result<(), MetaRejection>;

fn bad_issuer(why: impl Into<String>) -> MetaRejection {
    MetaRejection::BadIssuer { why: why.into() }
}

/// Returns the entry of a removed issuer in the list of withdrawn credentials.
fn withdrawal(name: &str) -> String {
    format!("{WITHDRAWAL_PREFIX}{name}")
}

pub(super) fn check_name(name: &str) -> Checked {
    check_role_name(name).map_err(|error| bad_issuer(format!("invalid issuer name: {error}")))
}

fn check_size(what: &str, bytes: usize) -> Checked {
    if bytes > ISSUER_BYTES_MAX {
        return Err(bad_issuer(format!(
            "the {what} of the issuer have {bytes} bytes; at most {ISSUER_BYTES_MAX} are allowed"
        )));
    }
    Ok(())
}

fn check_text(what: &str, text: &str) -> Checked {
    if text.chars().any(char::is_control) || contains_key(text) {
        return Err(bad_issuer(format!("{what} contains a control character or an API key")));
    }
    Ok(())
}

fn check_item(what: &str, text: &str) -> Checked {
    if text.is_empty() {
        return Err(bad_issuer(format!("{what} is empty")));
    }
    check_text(what, text)
}

pub(super) fn check_state(state: Option<&v1::IssuerState>) -> Checked {
    match state {
        Some(state) if !state.keys.is_empty() => {
            check_size("keys", state.encoded_len())?;
            check_item("the issuer's URL", &state.url)
        }
        Some(_) | None => Err(bad_issuer("the issuer has no keys")),
    }
}

fn check_provider(issuer: &v1::Issuer) -> Checked {
    let has_jwks = !issuer.jwks.is_empty();
    let sources = [has_jwks, issuer.kubernetes, !issuer.discovery_url.is_empty()];
    if sources.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(bad_issuer(
            "the keys come from only one of a key set, a discovery URL and Kubernetes",
        ));
    }
    if !issuer.ca_pem.is_empty() && (has_jwks || issuer.kubernetes) {
        return Err(bad_issuer("a CA applies only to keys that are discovered at a URL"));
    }
    if issuer.ca_pem.contains("PRIVATE KEY") {
        return Err(bad_issuer("the CA contains a private key; pass only its certificate"));
    }
    if issuer.url.is_empty() && !issuer.kubernetes {
        return Err(bad_issuer(
            "an issuer needs the URL that its tokens have in the claim `iss`",
        ));
    }
    if (1..REFRESH_INTERVAL_US_MIN).contains(&issuer.refresh_interval_us) {
        return Err(bad_issuer("the refresh interval must be at least 1 second"));
    }
    check_text("the URL", &issuer.url)?;
    check_text("the discovery URL", &issuer.discovery_url)
}

pub(super) fn check_issuer(issuer: Option<&v1::Issuer>) -> Checked {
    let issuer = issuer.ok_or_else(|| bad_issuer("the request has no `issuer`"))?;
    check_name(&issuer.name)?;
    check_size("settings", issuer.settings().encoded_len())?;
    check_provider(issuer)?;
    if issuer.audiences.is_empty() {
        return Err(bad_issuer(
            "an issuer needs an audience, so that tokens for other services are rejected",
        ));
    }
    for (what, items) in [
        ("an audience", &issuer.audiences),
        ("a cluster name", &issuer.carried_from),
        ("a scope", &issuer.scopes),
    ] {
        items.iter().try_for_each(|item| check_item(what, item))?;
    }
    for given in &issuer.group_roles {
        check_item("a group", &given.group)?;
        check_role_name(&given.role).map_err(|error| bad_issuer(format!("invalid role name: {error}")))?;
    }
    check_text("the groups claim", &issuer.groups_claim)?;
    check_text("the client ID", &issuer.client_id)?;
    issuer.state.as_ref().map_or(Ok(()), |state| check_state(Some(state)))
}

impl AccessView {
    pub fn issuer(&self, name: &str) -> Option<&Arc<v1::Issuer>> {
        self.issuers.get(name)
    }

    /// Returns all issuers, sorted by name.
    pub fn issuers(&self) -> impl Iterator<Item = &Arc<v1::Issuer>> {
        self.issuers.iter().map(|(_, issuer)| issuer)
    }

    /// Returns whether the cluster has an issuer, or remembers that it has removed one.
    pub fn expects_tokens(&self) -> bool {
        let is_issuer = |entry: &String| entry.starts_with(WITHDRAWAL_PREFIX);
        self.issuers().next().is_some() || self.record.withdrawn_credentials.iter().any(is_issuer)
    }

    /// Looks up the local or carried user who has a token match. The credential may have expired, and its user may be
    /// disabled.
    pub fn token_holder(&self, token: &v1::TokenMatch) -> Option<(&Arc<UserView>, &v1::Credential)> {
        self.any_credential(&token_match_id(token))
            .filter(|(_, held)| token_match(held) == Some(token))
    }
}

impl AccessRules {
    pub fn load_issuer(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let issuer = v1::Issuer::decode(bytes).map_err(|error| LoadError::new("an issuer", error))?;
        Arc::make_mut(&mut self.view)
            .issuers
            .insert(issuer.name.as_str().into(), Arc::new(issuer));
        Ok(())
    }

    pub fn set_issuer(&mut self, sink: &mut dyn ShardSink, request: &v1::SetIssuerRequest) -> Applied {
        let mut issuer = request.issuer.clone().unwrap_or_default();
        let name = issuer.name.clone();
        let current = self.view.issuer(&name).cloned();
        match &current {
            Some(current) if current.settings() == issuer.settings() => {
                return Ok(Commit::Done(self.outcome(pb::AccessChange {
                    existed: true,
                    ..pb::AccessChange::default()
                })));
            }
            Some(_) if !request.replace => {
                let why = format!("issuer {name:?} exists with different settings");
                return Err(MetaRejection::IssuerDiffers { why });
            }
            None if request.restored && self.view.record.withdrawn_credentials.contains(&withdrawal(&name)) => {
                let why = format!("issuer {name:?} was removed from this cluster, so it is not restored");
                return Err(MetaRejection::IssuerDiffers { why });
            }
            None if self.view.issuers.len() >= ISSUERS_MAX => {
                return Err(MetaRejection::TooMany {
                    what: "issuers",
                    max: ISSUERS_MAX as u64,
                });
            }
            Some(_) | None => {}
        }
        let is_unknown = |given: &&v1::GroupRole| self.view.role(&given.role).is_none();
        if let Some(given) = issuer.group_roles.iter().find(is_unknown) {
            let name = given.role.clone();
            return Err(MetaRejection::RoleNotFound { name });
        }
        if issuer.state.is_none() {
            let Some(current) = current.filter(|current| current.has_same_provider(&issuer)) else {
                let why = format!("issuer {name:?} was changed concurrently; repeat the request");
                return Err(MetaRejection::IssuerDiffers { why });
            };
            issuer.state.clone_from(&current.state);
        }
        Ok(self.put_issuer(sink, issuer))
    }

    pub fn refresh_issuer(&mut self, sink: &mut dyn ShardSink, refresh: &pb::RefreshIssuer) -> Applied {
        let current = self.find_issuer(&refresh.name)?;
        if current.state.as_ref().map(|state| state.fetched_us) != Some(refresh.previous_fetched_us) {
            return Ok(Commit::Done(self.outcome(pb::AccessChange::default())));
        }
        let issuer = v1::Issuer {
            state: refresh.state.clone(),
            ..current.settings()
        };
        Ok(self.put_issuer(sink, issuer))
    }

    pub fn delete_issuer(&mut self, sink: &mut dyn ShardSink, name: &str) -> Applied {
        self.find_issuer(name)?;
        sink.drop_meta(MetaKind::Issuer, name.as_bytes());
        let view = Arc::make_mut(&mut self.view);
        view.issuers.remove(name);
        remember(&mut view.record.withdrawn_credentials, vec![withdrawal(name)]);
        Ok(Commit::Access(pb::AccessChange::default()))
    }

    fn find_issuer(&self, name: &str) -> Result<Arc<v1::Issuer>, MetaRejection> {
        let issuer = self.view.issuer(name).cloned();
        issuer.ok_or_else(|| MetaRejection::IssuerNotFound { name: name.to_owned() })
    }

    fn put_issuer(&mut self, sink: &mut dyn ShardSink, issuer: v1::Issuer) -> Commit {
        sink.put_meta(MetaKind::Issuer, issuer.name.as_bytes(), &issuer.encode_to_vec());
        Arc::make_mut(&mut self.view)
            .issuers
            .insert(issuer.name.as_str().into(), Arc::new(issuer));
        Commit::Access(pb::AccessChange::default())
    }
}
