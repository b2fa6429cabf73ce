//! Requests that compare this cluster's users with those of a linked cluster.
//!
//! Restoring users needs an administrator of the rebuilt cluster. Otherwise a link could create local users, whom no link
//! limits.

use std::time::Duration;

use mainstem_protocol::feature::Feature;

use super::AccessHandler;
use crate::access::Failover;
use crate::base::reason;
use crate::control::AdminError;
use crate::machine::meta::{AccessView, LinkScope};
use crate::model::access::{ANONYMOUS, ROLE_ADMIN, SYSTEM_NAMESPACE, split_user_name};
use crate::model::limits::USERS_MAX;
use crate::wire::access::{CLUSTER_ACTIONS, token_match};
use crate::wire::internal::meta_command::Op;
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError};

/// Maximum time to wait for one page. A failover must not wait long for a lost cluster.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of users to accept from a linked cluster, whose list includes the users that it carries.
const LISTED_USERS_MAX: usize = 10 * USERS_MAX;
const LOCKOUTS_MAX: usize = 1_000;

/// Returns the users of an unreachable cluster that this cluster knows, with the names that they have at home.
fn known_users(access: &AccessView, cluster: &str) -> Vec<v1::User> {
    let mut users: Vec<_> = access
        .copies_after(cluster, "")
        .map(|copy| copy.user.record.clone())
        .collect();
    if users.is_empty() {
        let local = access
            .users_after("")
            .filter(|user| split_user_name(user.name()).0 == Some(cluster));
        users.extend(local.map(|user| v1::User {
            // The user has some credential that this cluster does not know.
            credentials: vec![v1::Credential::default()],
            ..access.without_roles(user.record.clone())
        }));
    }
    for user in &mut users {
        user.name = split_user_name(&user.name).1.to_owned();
    }
    users
}

/// Returns an issuer that a user's token match names, but that is not registered.
fn missing_issuer<'a>(access: &AccessView, user: &'a v1::User) -> Option<&'a str> {
    let matches = user.credentials.iter().filter_map(token_match);
    matches
        .map(|token| token.issuer.as_str())
        .find(|name| access.issuer(name).is_none())
}

/// Returns whether the carried user `name` has already become a local user.
fn is_adopted(access: &AccessView, name: &str) -> bool {
    [split_user_name(name).1.to_owned(), name.replace('/', "-")]
        .iter()
        .filter_map(|local| access.user(local))
        .any(|user| user.record.former_names.iter().any(|former| former == name))
}

/// Returns whether a credential is unexpired, or a token match. Without an expired match, its tokens would select a group.
pub(super) fn is_worth_restoring(credential: &v1::Credential, now_us: u64) -> bool {
    token_match(credential).is_some() || credential.expires_us.is_none_or(|at| at > now_us)
}

/// Removes the rights that no linked cluster may give: roles, `operate`, `backup`, and access to the system namespace.
pub(crate) fn restorable(mut user: v1::User, now_us: u64) -> v1::User {
    user.roles.clear();
    user.credentials.retain(|held| is_worth_restoring(held, now_us));
    user.grants.retain_mut(|grant| {
        grant
            .actions
            .retain(|action| !CLUSTER_ACTIONS.map(i32::from).contains(action));
        !grant.actions.is_empty() && grant.namespace != SYSTEM_NAMESPACE
    });
    user
}

impl AccessHandler {
    fn link_to(&self, cluster: &str) -> Result<LinkScope, ServiceError> {
        let record = self.control.view().cluster().unwrap_or_default();
        let remote = record.remotes.iter().find(|remote| remote.name == cluster);
        remote.map(|remote| LinkScope::new(&record, remote)).ok_or_else(|| {
            let message = format!("there is no link to cluster {cluster:?}; `mainstem gateway ls` lists the links");
            ServiceError::new(reason::CLUSTER_NOT_FOUND, message)
        })
    }

    /// Fetches all pages of a list. Also returns whether the linked cluster is closed.
    async fn remote_users(&self, cluster: &str, list: pb::UserList) -> Result<(Vec<v1::User>, bool), ServiceError> {
        let failed = |reason, why: &str| {
            ServiceError::new(reason, format!("cannot list the users of cluster {cluster:?}: {why}"))
        };
        let (mut users, mut request) = (Vec::new(), pb::ShareUsersRequest::default());
        request.set_list(list);
        request.cluster_version = self.control.view().feature_level();
        loop {
            let page = tokio::time::timeout(PAGE_TIMEOUT, self.operations.remote_users(cluster, request.clone())).await;
            let page = page.map_err(|_| failed(reason::CLUSTER_UNREACHABLE, "it is not responding"))?;
            let page = page.map_err(|error| failed(reason::CLUSTER_UNREACHABLE, &error.to_string()))?;
            if !page.shared {
                return Err(failed(reason::REMOTE_DENIED, "its link does not have `--share users`"));
            }
            users.extend(page.users);
            if page.next_page_token <= request.page_token {
                return Ok((users, page.closed));
            }
            if users.len() > LISTED_USERS_MAX {
                return Err(failed(reason::REMOTE_DENIED, "it has too many"));
            }
            request.page_token = page.next_page_token;
        }
    }

    pub async fn list_lockouts(
        &self,
        context: &RequestContext,
        request: v1::ListLockoutsRequest,
    ) -> Result<v1::ListLockoutsResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OPERATE)?;
        let (link, mut response) = (self.link_to(&request.cluster)?, v1::ListLockoutsResponse::default());
        let listed = self.remote_users(&request.cluster, pb::UserList::Effective).await;
        let mut groups = Vec::new();
        if listed.is_ok() {
            match self.remote_users(&request.cluster, pb::UserList::Groups).await {
                Ok((found, _)) => groups = found,
                // A cluster below version 7 has no issuers, and can reject the list.
                Err(error) if error.reason == reason::REMOTE_DENIED => {}
                Err(error) => response.problem = error.message,
            }
        }
        let access = self.control.view().access();
        let is_closed = access.mode() == v1::AccessMode::Closed;
        let (mut users, is_writer_closed) = listed.unwrap_or_else(|error| {
            if access.copies_after(&request.cluster, "").next().is_none() {
                let why = error.message;
                response.problem =
                    format!("{why}; its keys work here only if they are also registered in this cluster");
            }
            (known_users(&access, &request.cluster), true)
        });
        if is_closed && !is_writer_closed {
            // The writer allows every request without a credential.
            users.retain(|user| user.name != ANONYMOUS);
            users.push(access.without_roles(v1::User {
                name: ANONYMOUS.to_owned(),
                roles: vec![ROLE_ADMIN.to_owned()],
                ..v1::User::default()
            }));
        }
        let own_cluster = self.control.view().cluster().unwrap_or_default().cluster_name;
        let mut streams = std::collections::BTreeSet::new();
        for stream in &request.streams {
            let (namespace, name) = stream.split_once('/').ok_or_else(|| {
                ServiceError::new(reason::BAD_REQUEST, "each stream must have the form `NAMESPACE/NAME`")
            })?;
            streams.insert((name, namespace));
        }
        let failover = Failover {
            access: &access,
            own_cluster: &own_cluster,
            link,
            is_writer_closed,
            is_forced: request.forced,
            streams,
            now_us: self.admission.now_us(),
        };
        for (index, user) in users.iter().chain(&groups).enumerate() {
            let lockout = if index < users.len() {
                failover.lockout(user)
            } else {
                failover.group_lockout(user)
            };
            match lockout {
                Some(lockout) if response.lockouts.len() < LOCKOUTS_MAX => response.lockouts.push(lockout),
                Some(_) => response.unlisted += 1,
                None => {}
            }
            // A user with a wildcard grant is checked against every stream.
            tokio::task::yield_now().await;
        }
        Ok(response)
    }

    pub async fn restore_users(
        &self,
        context: &RequestContext,
        request: v1::RestoreUsersRequest,
    ) -> Result<v1::RestoreUsersResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        self.link_to(&request.cluster)?;
        let (mut users, _) = self.remote_users(&request.cluster, pb::UserList::Orphaned).await?;
        users.retain(|user| self.control.view().access().user(&user.name).is_none());
        let mut response = v1::RestoreUsersResponse::default();
        let access = self.control.view().access();
        for user in users {
            // Without the issuer, this cluster would stop sharing the match, and lock its clients out of the linked cluster.
            if let Some(issuer) = missing_issuer(&access, &user) {
                let why = format!("it needs the issuer {issuer:?}; run `mainstem issuer add`, and repeat this command");
                response.failures.insert(user.name.clone(), why);
                continue;
            }
            self.create_local_user(context, user, &mut response).await?;
        }
        Ok(response)
    }

    pub async fn adopt_users(
        &self,
        context: &RequestContext,
        request: v1::RestoreUsersRequest,
    ) -> Result<v1::RestoreUsersResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        self.control.catch_up().await?;
        self.link_to(&request.cluster)?;
        let (view, mut response) = (self.control.view(), v1::RestoreUsersResponse::default());
        let names = Vec::from_iter(
            view.access()
                .copies_after(&request.cluster, "")
                .map(|copy| copy.user.name().to_owned()),
        );
        for name in names {
            // Read each user just before its creation, so that a key that was revoked in the meantime is not adopted.
            let access = view.access();
            let user = access.effective_user(&name).unwrap_or_default();
            let had_credentials = !user.credentials.is_empty();
            let mut user = restorable(access.without_roles(user), self.admission.now_us());
            // A user whose keys have all expired may still own sources and schedules.
            let is_possible_owner = had_credentials
                && user.credentials.is_empty()
                && Feature::Owners.is_active(view.feature_level())
                && !is_adopted(&access, &name);
            // The carried user keeps the keys that this cluster gave to it.
            user.credentials.retain(|held| access.credential(&held.id).is_none());
            split_user_name(&name).1.clone_into(&mut user.name);
            if access.user(&user.name).is_some() {
                user.name = name.replace('/', "-");
            }
            user.former_names.push(name);
            if is_possible_owner || !user.credentials.is_empty() {
                self.create_local_user(context, user, &mut response).await?;
            }
        }
        Ok(response)
    }

    /// Creates a user from another cluster's record, and adds the outcome to `response`.
    async fn create_local_user(
        &self,
        context: &RequestContext,
        mut user: v1::User,
        response: &mut v1::RestoreUsersResponse,
    ) -> Result<(), ServiceError> {
        self.prepare_restore(&mut user).await?;
        let name = user.name.clone();
        let op = Op::CreateUser(restorable(user, self.admission.now_us()));
        let created = self.control.access().commit(context.origin(String::new()), op).await;
        if let Err(AdminError::Refused(why)) = &created {
            response.failures.insert(name, why.to_string());
        } else {
            created?;
            response.restored.push(name);
        }
        Ok(())
    }
}
