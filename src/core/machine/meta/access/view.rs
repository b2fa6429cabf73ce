//! An immutable snapshot of the access rules, indexed for authentication.

use std::fmt;
use std::sync::Arc;

use super::carried::Copies;
use crate::machine::meta::shared_map::SharedMap;
use crate::model::access::password::is_password_id;
use crate::model::access::{ROLE_ADMIN, split_user_name};
use crate::wire::access::{Grant, GrantError, built_in_roles, redacted};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{self, AccessMode, credential::Kind};

/// A user with its grants parsed.
#[derive(PartialEq)]
pub struct UserView {
    /// The stored user, including the hashes of its keys.
    pub record: v1::User,
    /// The user's own grants, without those of its roles.
    pub grants: Vec<Grant>,
}

impl fmt::Debug for UserView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&redacted(&self.record), f)
    }
}

impl UserView {
    pub fn name(&self) -> &str {
        &self.record.name
    }

    /// Returns whether the user has the role `admin`, even if the user is disabled.
    pub fn is_admin(&self) -> bool {
        has_admin_role(&self.record)
    }

    pub fn credential(&self, id: &str) -> Option<&v1::Credential> {
        self.record.credentials.iter().find(|credential| credential.id == id)
    }
}

/// A role with its grants parsed.
#[derive(Debug, PartialEq)]
pub struct RoleView {
    pub record: v1::Role,
    pub grants: Vec<Grant>,
}

pub(super) fn has_admin_role(user: &v1::User) -> bool {
    user.roles.iter().any(|role| role == ROLE_ADMIN)
}

pub(super) fn is_valid(credential: &v1::Credential, now_us: u64) -> bool {
    credential.expires_us.is_none_or(|expires_us| expires_us > now_us)
}

/// Returns whether a user can authenticate with this cluster and manage its access rules.
pub(super) fn can_administer(user: &v1::User, now_us: u64) -> bool {
    let is_local = split_user_name(&user.name).0.is_none();
    // Nkeys and passwords work only for NATS clients, which cannot manage access. Tokens depend on a provider.
    let is_usable = |credential: &v1::Credential| {
        is_valid(credential, now_us)
            && !matches!(credential.kind, Some(Kind::Nkey(_) | Kind::Token(_)))
            && !is_password_id(&credential.id)
    };
    let has_credential = user.credentials.iter().any(is_usable);
    is_local && !user.disabled && has_admin_role(user) && has_credential
}

pub(super) fn certificate_name(credential: &v1::Credential) -> Option<&str> {
    match &credential.kind {
        Some(Kind::CertificateName(name)) => Some(name),
        Some(Kind::KeySha256(_) | Kind::Nkey(_) | Kind::Token(_)) | None => None,
    }
}

pub(super) fn parse_grants(grants: &[v1::Grant]) -> Result<Vec<Grant>, GrantError> {
    grants.iter().map(Grant::parse).collect()
}

/// The access mode, users, roles, issuers and namespace quotas at one revision of the catalog.
///
/// Successive snapshots share their unchanged entries. Roles are resolved on each lookup, so changing a role does not
/// touch its users.
#[derive(Clone, PartialEq)]
pub struct AccessView {
    pub(super) record: pb::AccessRecord,
    users: SharedMap<Arc<str>, Arc<UserView>>,
    /// Includes the built-in roles.
    roles: SharedMap<Arc<str>, Arc<RoleView>>,
    /// The owner of each credential ID.
    credentials: SharedMap<Arc<str>, Arc<UserView>>,
    /// The owner of each certificate name.
    certificates: SharedMap<Arc<str>, Arc<UserView>>,
    /// The users of each role, by role name and user name.
    members: SharedMap<(Arc<str>, Arc<str>), Arc<UserView>>,
    pub(super) quotas: SharedMap<Arc<str>, Arc<v1::NamespaceQuota>>,
    pub(super) issuers: SharedMap<Arc<str>, Arc<v1::Issuer>>,
    pub(super) copies: Copies,
}

impl fmt::Debug for AccessView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessView")
            .field("mode", &self.mode())
            .field("revision", &self.revision())
            .field("users", &self.users.len())
            .field("roles", &self.roles.len())
            .finish_non_exhaustive()
    }
}

impl Default for AccessView {
    /// Returns the rules of an open cluster without users.
    fn default() -> Self {
        let mut view = Self {
            record: pb::AccessRecord::default(),
            users: SharedMap::default(),
            roles: SharedMap::default(),
            credentials: SharedMap::default(),
            certificates: SharedMap::default(),
            members: SharedMap::default(),
            quotas: SharedMap::default(),
            issuers: SharedMap::default(),
            copies: Copies::default(),
        };
        for role in built_in_roles() {
            view.insert_role(role).expect("the built-in roles are valid");
        }
        view
    }
}

impl AccessView {
    /// Returns the access mode, which is never `Unspecified`.
    pub fn mode(&self) -> AccessMode {
        match AccessMode::try_from(self.record.mode) {
            Ok(AccessMode::Unspecified) => AccessMode::Open,
            Ok(mode) => mode,
            Err(_) => AccessMode::Closed,
        }
    }

    /// Returns when the mode last changed, or 0 if it never has.
    pub fn mode_since_us(&self) -> u64 {
        self.record.mode_since_us
    }

    /// Returns the catalog revision of the last change to the access rules, or 0 if there was none.
    pub fn revision(&self) -> u64 {
        self.record.revision
    }

    /// Returns whether changes are audited, which they are from the first time that the mode leaves open.
    pub fn is_audited(&self) -> bool {
        self.record.audited
    }

    pub fn user(&self, name: &str) -> Option<&Arc<UserView>> {
        self.users.get(name)
    }

    pub fn user_count(&self) -> usize {
        self.users.len()
    }

    /// Returns the number of stored users of linked clusters.
    pub fn copy_count(&self) -> usize {
        self.copies.users.len()
    }

    /// Returns the local users whose names sort after `name`, in order.
    pub fn users_after<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<UserView>> + use<'a> {
        self.users.after(name).map(|(_, user)| user)
    }

    /// Looks up a credential by its ID. It may have expired, and its user may be disabled.
    pub fn credential(&self, id: &str) -> Option<(&Arc<UserView>, &v1::Credential)> {
        let user = self.credentials.get(id)?;
        Some((user, user.credential(id)?))
    }

    /// Looks up a certificate by its name. The credential may have expired, and its user may be disabled.
    pub fn certificate(&self, name: &str) -> Option<(&Arc<UserView>, &v1::Credential)> {
        let user = self.certificates.get(name)?;
        let mut credentials = user.record.credentials.iter();
        Some((user, credentials.find(|held| certificate_name(held) == Some(name))?))
    }

    /// Returns a user's own grants, followed by those of its roles.
    pub fn grants_of<'a>(&'a self, user: &'a UserView) -> impl Iterator<Item = &'a Grant> + use<'a> {
        let roles = user.record.roles.iter().filter_map(|name| self.role(name));
        user.grants.iter().chain(roles.flat_map(|role| &role.grants))
    }

    /// Looks up a role, which may be built in.
    pub fn role(&self, name: &str) -> Option<&Arc<RoleView>> {
        self.roles.get(name)
    }

    /// Returns the number of roles, including the built-in ones.
    pub fn role_count(&self) -> usize {
        self.roles.len()
    }

    /// Returns the roles whose names sort after `name`, in order, including the built-in ones.
    pub fn roles_after<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<RoleView>> + use<'a> {
        self.roles.after(name).map(|(_, role)| role)
    }

    /// Returns the users that have a role, sorted by name.
    pub fn members<'a>(&'a self, role: &'a str) -> impl Iterator<Item = &'a Arc<UserView>> + use<'a> {
        let start: (Arc<str>, Arc<str>) = (role.into(), "".into());
        let entries = self.members.after(&start);
        entries
            .take_while(move |((other, _), _)| &**other == role)
            .map(|(_, user)| user)
    }

    /// Returns the enabled administrators that have a valid credential, sorted by name.
    pub fn administrators(&self, now_us: u64) -> impl Iterator<Item = &Arc<UserView>> {
        let members = self.members(ROLE_ADMIN);
        members.filter(move |user| can_administer(&user.record, now_us))
    }

    pub fn quota(&self, namespace: &str) -> Option<&v1::NamespaceQuota> {
        self.quotas.get(namespace).map(|quota| &**quota)
    }

    /// Returns all namespace quotas, sorted by namespace.
    pub fn quotas(&self) -> impl Iterator<Item = &v1::NamespaceQuota> {
        self.quotas.iter().map(|(_, quota)| &**quota)
    }

    /// Adds or replaces a user.
    pub(super) fn insert_user(&mut self, record: v1::User) -> Result<(), GrantError> {
        let grants = parse_grants(&record.grants)?;
        self.remove_user(&record.name);
        let user = Arc::new(UserView { record, grants });
        let name: Arc<str> = user.name().into();
        for credential in &user.record.credentials {
            self.credentials.insert(credential.id.as_str().into(), user.clone());
            if let Some(certificate) = certificate_name(credential) {
                self.certificates.insert(certificate.into(), user.clone());
            }
        }
        for role in &user.record.roles {
            self.members.insert((role.as_str().into(), name.clone()), user.clone());
        }
        self.users.insert(name, user);
        Ok(())
    }

    pub(super) fn remove_user(&mut self, name: &str) {
        let Some(user) = self.users.remove(name) else {
            return;
        };
        for credential in &user.record.credentials {
            self.credentials.remove(credential.id.as_str());
            if let Some(certificate) = certificate_name(credential) {
                self.certificates.remove(certificate);
            }
        }
        for role in &user.record.roles {
            let key: (Arc<str>, Arc<str>) = (role.as_str().into(), name.into());
            self.members.remove(&key);
        }
    }

    /// Adds or replaces a role.
    pub(super) fn insert_role(&mut self, record: v1::Role) -> Result<(), GrantError> {
        let grants = parse_grants(&record.grants)?;
        let name = record.name.as_str().into();
        self.roles.insert(name, Arc::new(RoleView { record, grants }));
        Ok(())
    }

    pub(super) fn remove_role(&mut self, name: &str) {
        self.roles.remove(name);
    }
}
