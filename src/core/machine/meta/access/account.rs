//! Combines a user's local record with the copy that a region policy carries, within the limits of the links.
//!
//! | Request of `eu/shop` | Runs as | Limited by |
//! |---|---|---|
//! | Sent to `us` with a credential | `eu/shop` | The rights of `eu`, and for carried grants the policy |
//! | Forwarded by `eu` to `us` | `eu/shop` | The same. For local grants, only the gateway checks the rights. |
//! | Forwarded by `us` to `eu` | `shop`, never as an administrator | The rights of `us`, with which `eu` must share users |
//! | Forwarded by `us` to `ap` | `eu/shop`, if `ap` carries it | The rights of both `eu` and `us`, and the policy |

use std::sync::Arc;

use super::link_scope::{LinkScope, Resource};
use super::view::{AccessView, UserView};
use crate::wire::access::{CLUSTER_ACTIONS, Consumers, Grant};
use crate::wire::v1::{self, Action};

/// The way in which a user's request has reached this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route<'a> {
    /// This cluster has authenticated the user.
    Direct,
    /// The user's home cluster has forwarded the request.
    FromHome,
    /// This linked cluster carries the user, and has forwarded the request.
    Via(&'a str),
}

/// The sources of a caller's rights, and their limits.
#[derive(Debug, Clone)]
pub struct Account {
    /// The local record, or the carried one if there is none.
    first: Arc<UserView>,
    has_local: bool,
    carried: Option<(Arc<UserView>, Arc<LinkScope>)>,
    /// The gateway has already checked the rights of the link to the user's home cluster.
    is_from_home: bool,
    via: Option<Arc<LinkScope>>,
}

impl Account {
    /// Returns the account of a caller that has roles, but no user.
    pub fn with_roles(name: String, roles: Vec<String>) -> Self {
        let record = v1::User {
            name,
            roles,
            ..v1::User::default()
        };
        Self {
            first: Arc::new(UserView {
                record,
                grants: Vec::new(),
            }),
            has_local: true,
            carried: None,
            is_from_home: false,
            via: None,
        }
    }

    fn records(&self) -> impl Iterator<Item = &v1::User> {
        let carried = self.carried.iter().map(|(user, _)| &user.record);
        [&self.first.record].into_iter().chain(carried)
    }

    pub fn is_disabled(&self) -> bool {
        self.records().any(|user| user.disabled)
    }

    pub fn quota(&self) -> Option<v1::UserQuota> {
        self.records().find_map(|user| user.quota)
    }

    pub fn nats_namespace(&self) -> &str {
        let mut namespaces = self.records().map(|user| user.nats_namespace.as_str());
        namespaces.find(|namespace| !namespace.is_empty()).unwrap_or_default()
    }

    /// Returns the link to the home cluster of a carried user.
    pub fn home(&self) -> Option<&LinkScope> {
        self.carried.as_ref().map(|(_, scope)| &**scope)
    }

    /// Returns the links whose rights limit all grants of the account, including the local ones.
    pub fn limits(&self) -> impl Iterator<Item = &LinkScope> {
        let home = if self.is_from_home { None } else { self.home() };
        home.into_iter().chain(self.via.as_deref())
    }

    pub fn is_admin(&self) -> bool {
        self.first.is_admin() && self.limits().next().is_none()
    }

    /// Returns whether any grant of the account names consumers.
    pub fn names_consumers(&self, access: &AccessView) -> bool {
        let carried = self.carried.iter().flat_map(|(user, _)| &user.grants);
        let mut grants = access.grants_of(&self.first).chain(carried);
        grants.any(|grant| grant.stream.consumers.is_some())
    }

    /// Returns the grants that allow an action on at least some subjects of a resource as a whole.
    pub fn grants<'a>(
        &'a self,
        access: &'a AccessView,
        action: Action,
        resource: Resource<'a>,
    ) -> impl Iterator<Item = &'a Grant> {
        self.grants_for(access, action, resource, Consumers::All)
    }

    /// Returns the grants that allow an action on at least some subjects of these consumers of a resource.
    pub fn grants_for<'a>(
        &'a self,
        access: &'a AccessView,
        action: Action,
        resource: Resource<'a>,
        consumers: Consumers<&'a str>,
    ) -> impl Iterator<Item = &'a Grant> {
        let (mut local, mut carried) = (None, None);
        if self.has_local && self.limits().all(|link| link.allows(action, resource)) {
            local = Some(access.grants_of(&self.first));
        }
        if let Some((user, home)) = &self.carried
            && home.protects(resource)
            && self.via.iter().chain([home]).all(|link| link.allows(action, resource))
        {
            carried = Some(&user.grants);
        }
        let grants = local.into_iter().flatten().chain(carried.into_iter().flatten());
        grants.filter(move |grant| {
            // Operators and backups must see the streams that they move or copy.
            let is_implied =
                action == Action::Observe && CLUSTER_ACTIONS.iter().any(|wide| grant.actions.contains(*wide));
            (grant.actions.contains(action) || is_implied) && resource.is_in(grant) && grant.covers_consumers(consumers)
        })
    }

    /// Describes the account as one user, including the hashes of its keys.
    pub fn to_user(&self, access: &AccessView) -> v1::User {
        let mut user = self.first.record.clone();
        if let Some((carried, home)) = &self.carried {
            if !self.has_local {
                user.grants.clear();
                user.credentials.clear();
            }
            user.grants
                .extend(carried.grants.iter().flat_map(|grant| home.narrow(grant)));
            let is_usable = |held: &&v1::Credential| {
                access.accepts_carried(carried.name(), held) && access.credential(&held.id).is_none()
            };
            user.credentials
                .extend(carried.record.credentials.iter().filter(is_usable).cloned());
            user.disabled = self.is_disabled();
            user.quota = self.quota();
            user.nats_namespace = self.nats_namespace().to_owned();
        }
        user
    }
}

impl AccessView {
    /// Looks up a local or carried user, who may be disabled.
    pub fn account(&self, name: &str, route: Route<'_>) -> Option<Account> {
        let (local, carried) = (self.user(name), self.carried(name));
        let via = match route {
            Route::Direct | Route::FromHome => None,
            // A cluster may speak for a third cluster's user only if that third cluster shares the user with this one.
            Route::Via(_) if name.contains('/') && carried.is_none() => return None,
            Route::Via(cluster) => Some(self.sharing_link(cluster)?.clone()),
        };
        Some(Account {
            first: local.or(carried.map(|(user, _)| user))?.clone(),
            has_local: local.is_some(),
            carried: carried.map(|(user, home)| (user.clone(), home.clone())),
            is_from_home: route == Route::FromHome,
            via,
        })
    }

    /// Describes a local or carried user, including the hashes of its keys.
    pub fn effective_user(&self, name: &str) -> Option<v1::User> {
        Some(self.account(name, Route::FromHome)?.to_user(self))
    }

    /// Describes the local and carried users whose names sort after `name`, in order.
    pub fn effective_users_after<'a>(&'a self, name: &str) -> impl Iterator<Item = v1::User> + use<'a> {
        let local = self.users_after(name).map(|user| user.name());
        let carried = self.copies.users.after(name).map(|(name, _)| &**name);
        let names: std::collections::BTreeSet<&str> = local.chain(carried).collect();
        names.into_iter().filter_map(move |name| self.effective_user(name))
    }

    /// Replaces a user's roles by their grants.
    pub fn without_roles(&self, mut user: v1::User) -> v1::User {
        for role in std::mem::take(&mut user.roles)
            .iter()
            .filter_map(|name| self.role(name))
        {
            user.grants.extend_from_slice(&role.record.grants);
        }
        user
    }
}
