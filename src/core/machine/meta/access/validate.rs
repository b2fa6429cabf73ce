//! The checks of access commands that do not depend on the catalog's state.
//!
//! The proposing node also runs them, so that an oversized request, or an API key that was given in place of a name,
//! never enters the Raft log.

use prost::Message;

use crate::machine::MetaRejection;
use crate::model::access::password::{BCRYPT_COSTS, is_bcrypt_hash, is_password_id};
use crate::model::access::{
    ANONYMOUS, ROLE_ADMIN, SYSTEM_NAMESPACE, check_role_name, check_user_name, contains_key, is_key_id, split_user_name,
};
use crate::model::limits::{CREDENTIAL_TEXT_BYTES_MAX, CREDENTIALS_MAX, GRANTS_BYTES_MAX, USER_ROLES_MAX};
use crate::wire::access::{Grant, GrantError, GrantSet, credential_id, is_built_in_role};
use crate::wire::internal::v1 as pb;
use crate::wire::spec;
use crate::wire::token::CLAIMS;
use crate::wire::v1::{self, AccessMode, credential::Kind};

type Checked = Result<(), MetaRejection>;

/// Maximum size of a list of grants in a request. It exceeds the stored limit, because merging shrinks the list.
const REQUEST_GRANTS_BYTES_MAX: usize = 2 * GRANTS_BYTES_MAX;
/// Maximum number of users that one `CarryUsers` command stores or deletes.
pub const CARRY_USERS_MAX: usize = 100;
const FORMER_NAMES_MAX: usize = 16;
const SHA256_BYTES: usize = 32;
/// Maximum length of the ID of a credential that is being removed.
const CREDENTIAL_ID_BYTES_MAX: usize = 32;
const NKEY_BYTES: usize = 56;

pub(super) fn bad_user(why: impl Into<String>) -> MetaRejection {
    MetaRejection::BadUser { why: why.into() }
}

pub(super) fn bad_grant(error: impl ToString) -> MetaRejection {
    MetaRejection::BadGrant { why: error.to_string() }
}

pub(super) fn user_name(name: &str) -> Checked {
    check_user_name(name).map_err(|error| bad_user(format!("invalid user name: {error}")))
}

fn role_name(name: &str) -> Checked {
    check_role_name(name).map_err(|error| bad_user(format!("invalid role name: {error}")))
}

/// Checks the name of a role that is being created, changed or deleted.
pub(super) fn custom_role_name(name: &str) -> Checked {
    role_name(name)?;
    if is_built_in_role(name) {
        return Err(bad_user(format!("role {name:?} is built in and cannot be changed")));
    }
    Ok(())
}

pub(super) fn too_many_roles() -> MetaRejection {
    bad_user(format!("a user can have at most {USER_ROLES_MAX} roles"))
}

pub(super) fn too_many_credentials() -> MetaRejection {
    bad_user(format!(
        "a user can have at most {CREDENTIALS_MAX} credentials, including expired ones; remove one with `mainstem key \
         revoke`"
    ))
}

fn roles(names: &[String]) -> Checked {
    if names.len() > USER_ROLES_MAX {
        return Err(too_many_roles());
    }
    names.iter().try_for_each(|name| role_name(name))
}

pub(super) fn grants(grants: &[v1::Grant]) -> Checked {
    if grants.iter().map(Message::encoded_len).sum::<usize>() > REQUEST_GRANTS_BYTES_MAX {
        return Err(bad_grant(GrantError::TooLarge));
    }
    GrantSet::parse(grants).map(drop).map_err(bad_grant)
}

fn credential_text(what: &str, text: &str) -> Checked {
    if text.len() > CREDENTIAL_TEXT_BYTES_MAX {
        let bytes = text.len();
        return Err(bad_user(format!(
            "{what} has {bytes} bytes; at most {CREDENTIAL_TEXT_BYTES_MAX} are allowed"
        )));
    }
    if text.chars().any(char::is_control) {
        return Err(bad_user(format!("{what} contains a control character")));
    }
    if contains_key(text) {
        return Err(bad_user(format!("{what} contains an API key")));
    }
    Ok(())
}

fn is_nkey(text: &str) -> bool {
    text.len() == NKEY_BYTES && text.starts_with('U') && nkeys::from_public_key(text).is_ok()
}

fn token_match(token: &v1::TokenMatch) -> Checked {
    check_role_name(&token.issuer).map_err(|error| bad_user(format!("invalid issuer name: {error}")))?;
    if !CLAIMS.contains(&token.claim.as_str()) {
        return Err(bad_user(
            "a token is matched by one of the claims sub, email and groups",
        ));
    }
    if token.value.is_empty() {
        return Err(bad_user("the value of the claim is empty"));
    }
    credential_text("the value of the claim", &token.value)
}

fn credential(credential: &v1::Credential) -> Checked {
    credential_text("the description of a credential", &credential.description)?;
    credential_text("the ID of a credential", &credential.id)?;
    match &credential.kind {
        None => Err(bad_user("a credential needs the hash of a key, or a certificate name")),
        Some(Kind::KeySha256(hash)) if is_password_id(&credential.id) && is_bcrypt_hash(hash) => Ok(()),
        Some(Kind::KeySha256(_)) if is_password_id(&credential.id) => Err(bad_user(format!(
            "a password needs a bcrypt hash with a cost of at most {}",
            BCRYPT_COSTS.end()
        ))),
        Some(Kind::KeySha256(_)) if !is_key_id(&credential.id) => Err(bad_user(
            "the ID of an API key must be the 6 lower-case letters and digits after `mst_`",
        )),
        Some(Kind::KeySha256(hash)) if hash.len() != SHA256_BYTES => Err(bad_user(format!(
            "the hash of key {} has {} bytes; a SHA-256 has {SHA256_BYTES}",
            credential.id,
            hash.len()
        ))),
        Some(Kind::KeySha256(_)) => Ok(()),
        Some(Kind::Nkey(nkey)) if is_nkey(nkey) => Ok(()),
        Some(Kind::Nkey(_)) => Err(bad_user(
            "an nkey must be a public user key, which has 56 characters and starts with `U`",
        )),
        Some(Kind::CertificateName(name)) if name.is_empty() => Err(bad_user("the certificate name is empty")),
        Some(Kind::CertificateName(name)) => credential_text("the certificate name", name),
        Some(Kind::Token(token)) => token_match(token),
    }
}

/// Checks the key of a new or recovered administrator.
pub(super) fn admin_key(key: &v1::Credential) -> Checked {
    if !matches!(key.kind, Some(Kind::KeySha256(_))) || is_password_id(&key.id) || key.expires_us.is_some() {
        return Err(bad_user("the administrator needs an API key that does not expire"));
    }
    credential(key)
}

/// Checks the roles, grants and credentials that a request gives to a user.
fn additions(name: &str, added_roles: &[String], added_grants: &[v1::Grant], added: &[v1::Credential]) -> Checked {
    user_name(name)?;
    roles(added_roles)?;
    grants(added_grants)?;
    if added.len() > CREDENTIALS_MAX {
        return Err(too_many_credentials());
    }
    added.iter().try_for_each(credential)?;
    if split_user_name(name).1 == ANONYMOUS && (!added.is_empty() || added_roles.iter().any(|role| role == ROLE_ADMIN))
    {
        return Err(bad_user(format!(
            "user {name:?} stands for requests without a credential, and cannot have credentials or the role \
             {ROLE_ADMIN:?}"
        )));
    }
    Ok(())
}

/// Rejects credentials for a user of another cluster.
pub(super) fn home_credentials(name: &str, added: &[v1::Credential]) -> Checked {
    match split_user_name(name).0 {
        Some(cluster) if !added.is_empty() => Err(bad_user(format!(
            "user {name:?} authenticates in cluster {cluster:?} and cannot have credentials here"
        ))),
        Some(_) | None => Ok(()),
    }
}

fn nats_namespace(name: &str) -> Checked {
    crate::wire::spec::namespace(name)
        .map(drop)
        .map_err(|error| bad_user(error.to_string()))
}

fn former_names(names: &[String]) -> Checked {
    if names.len() > FORMER_NAMES_MAX {
        return Err(bad_user(format!(
            "a user can have at most {FORMER_NAMES_MAX} former names"
        )));
    }
    names.iter().try_for_each(|name| user_name(name))
}

pub(super) fn new_user(user: &v1::User) -> Checked {
    former_names(&user.former_names)?;
    nats_namespace(&user.nats_namespace)?;
    additions(&user.name, &user.roles, &user.grants, &user.credentials)?;
    home_credentials(&user.name, &user.credentials)
}

/// Checks a user that a linked cluster has sent, under its name in this cluster.
pub fn check_carried_user(user: &v1::User) -> Result<(), MetaRejection> {
    user_name(&user.name)?;
    former_names(&user.former_names)?;
    nats_namespace(&user.nats_namespace)?;
    additions(split_user_name(&user.name).1, &[], &[], &user.credentials)?;
    if !user.roles.is_empty() || user.credentials.iter().any(|held| held.id != credential_id(held)) {
        return Err(bad_user(
            "a carried user cannot have roles, or a credential with a wrong ID",
        ));
    }
    if user.encoded_len() > (USER_ROLES_MAX + 1) * REQUEST_GRANTS_BYTES_MAX {
        return Err(bad_grant(GrantError::TooLarge));
    }
    user.grants
        .iter()
        .try_for_each(|grant| Grant::parse(grant).map(drop).map_err(bad_grant))
}

pub(super) fn carried_users(carry: &pb::CarryUsers) -> Checked {
    let mut names = carry.stored.iter().map(|user| &user.name).chain(&carry.deleted);
    if carry.stored.len() + carry.deleted.len() > CARRY_USERS_MAX
        || names.any(|name| split_user_name(name).0 != Some(carry.cluster.as_str()))
    {
        return Err(bad_user(format!(
            "a command can change at most {CARRY_USERS_MAX} users, of one linked cluster"
        )));
    }
    carry.stored.iter().try_for_each(check_carried_user)
}

pub(super) fn user_update(update: &v1::UpdateUserRequest) -> Checked {
    nats_namespace(update.nats_namespace())?;
    additions(
        &update.name,
        &update.add_roles,
        &update.add_grants,
        &update.add_credentials,
    )?;
    roles(&update.remove_roles)?;
    grants(&update.remove_grants)?;
    if update.remove_credentials.len() > CREDENTIALS_MAX {
        return Err(bad_user(format!("a user has at most {CREDENTIALS_MAX} credentials")));
    }
    let is_malformed = |id: &String| id.is_empty() || (id.len() > CREDENTIAL_ID_BYTES_MAX && !is_nkey(id));
    if update.remove_credentials.iter().any(is_malformed) {
        return Err(bad_user(
            "invalid credential ID; the ID of an API key is the 6 characters after `mst_`",
        ));
    }
    Ok(())
}

pub(super) fn mode(number: i32) -> Result<AccessMode, MetaRejection> {
    match AccessMode::try_from(number) {
        Ok(AccessMode::Unspecified) | Err(_) => Err(MetaRejection::BadSettings {
            why: format!("unknown access mode {number}; the modes are open, watched and closed"),
        }),
        Ok(mode) => Ok(mode),
    }
}

/// Validates the namespace of a quota, and fills in the default.
pub(super) fn quota_namespace(quota: &v1::NamespaceQuota) -> Result<String, MetaRejection> {
    let bad = |why: String| MetaRejection::BadSettings { why };
    if contains_key(&quota.namespace) {
        return Err(bad("an API key was given in place of a namespace".into()));
    }
    if quota.namespace == SYSTEM_NAMESPACE {
        return Err(bad(format!("namespace {SYSTEM_NAMESPACE:?} cannot have a quota")));
    }
    spec::namespace(&quota.namespace).map_err(|error| bad(error.to_string()))
}
