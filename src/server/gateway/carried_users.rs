//! Copies users between clusters that share them. The catalog leader long-polls each such cluster for changes.
//!
//! After a change, it reads all users in pages, and commits the differences.
//!
//! - The home node runs a read barrier before each page, so a stale node cannot bring back a revoked key.
//! - Each entry is conditional on the link's previous entry, so a former leader's delayed proposal cannot either.
//! - A page deletes only copies that came from the same cluster ID. A rebuilt home therefore deletes nothing.
//! - The response has the IDs of the latest 1,024 revoked keys. Each cluster that repeats a revocation passes it on. It keeps
//!   its last administrator's key, and fails `cluster health` until it has another.
//! - A home omits the token matches of an issuer that it has removed, because the caller's issuer still verifies the tokens.
//! - A home that stops sharing sends an empty list. A home that rejects the call counts as unreachable, and its copies stay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::feature::Feature;
use prost::Message;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Gateway;
use super::error::CallError;
use super::in_flight::InFlightCalls;
use crate::control::{AdminError, Origin};
use crate::machine::meta::{AccessView, CARRY_USERS_MAX, check_carried_user};
use crate::model::access::split_user_name;
use crate::service::{ServiceError, drained};
use crate::wire::access::{is_narrow, redacted, token_match};
use crate::wire::internal::meta_command::Op;
use crate::wire::{internal as pb, v1};

/// Interval at which a node checks whether it must start copying users.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Minimum time between two passes, which batches a series of changes.
const PASS_INTERVAL: Duration = Duration::from_millis(20);
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A page ends once its users have this size, which also bounds a catalog entry.
const PAGE_BYTES: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Catalog(#[from] AdminError),
}

/// The version of a linked cluster's list, and the local revision that has the same users.
#[derive(Default)]
struct Copied {
    version: String,
    revision: u64,
    revoked_keys: Vec<String>,
    /// The last key that this cluster had revoked before the pass.
    last_revoked_here: Option<String>,
    cluster_version: u32,
}

pub(crate) fn on_behalf_of(cluster: &str) -> Origin {
    Origin {
        request_id: String::new(),
        actor: Some(pb::Actor {
            user: format!("{cluster}/"),
            ..pb::Actor::default()
        }),
    }
}

fn fill_page(response: &mut pb::ShareUsersResponse, users: impl Iterator<Item = v1::User>) {
    let mut bytes = 0;
    for user in users {
        bytes += user.encoded_len();
        let name = user.name.clone();
        response.users.push(user);
        if bytes >= PAGE_BYTES {
            response.next_page_token = name;
            break;
        }
    }
}

/// Returns each group that has roles as a user with their grants, sorted by name.
fn groups_after(access: &AccessView, after: &str) -> impl Iterator<Item = v1::User> {
    let mut groups = BTreeMap::<String, Vec<String>>::new();
    for issuer in access.issuers() {
        for given in &issuer.group_roles {
            let name = format!("{}:groups={}", issuer.name, given.group);
            if name.as_str() > after {
                groups.entry(name).or_default().push(given.role.clone());
            }
        }
    }
    groups.into_iter().map(move |(name, roles)| {
        access.without_roles(v1::User {
            name,
            roles,
            ..v1::User::default()
        })
    })
}

/// Removes the credentials and grants that the caller's cluster version does not allow. It would reject the whole user.
fn omit_unsupported(user: &mut v1::User, request: &pb::ShareUsersRequest) {
    if !Feature::Tokens.is_active(request.cluster_version) {
        user.credentials.retain(|held| token_match(held).is_none());
    }
    if !Feature::Owners.is_active(request.cluster_version) {
        user.former_names.clear();
    }
    // The effective list is not stored. Its caller predicts lockouts, so it needs every grant.
    if !Feature::NarrowGrants.is_active(request.cluster_version) && request.list() != pb::UserList::Effective {
        user.grants.retain_mut(|grant| {
            grant.actions.retain(|action| *action != i32::from(v1::Action::Backup));
            !grant.actions.is_empty() && !is_narrow(grant)
        });
    }
}

/// Compares a page with the copies in the same range of names. Returns the users to store and the names to delete.
fn changes(
    access: &AccessView,
    cluster: &str,
    after: &str,
    page: &pb::ShareUsersResponse,
) -> (Vec<v1::User>, Vec<String>) {
    let mut listed = BTreeMap::new();
    for user in &page.users {
        let name = format!("{cluster}/{}", user.name);
        let mut user = v1::User { name, ..user.clone() };
        // A rebuilt cluster can have a revoked key as that of its last administrator, and would forward its requests.
        let has_local_key = access
            .user(&user.name)
            .is_some_and(|local| !local.record.credentials.is_empty());
        user.disabled |= !user.credentials.is_empty()
            && !has_local_key
            && user
                .credentials
                .iter()
                .all(|held| access.revoked_keys().contains(&held.id));
        // One invalid user must not hold back the revocations of others.
        match check_carried_user(&user) {
            Ok(()) => drop(listed.insert(user.name.clone(), user)),
            Err(error) => tracing::warn!(cluster, %error, "cannot carry a user of a linked cluster"),
        }
    }
    let (last, mut deleted) = (page.next_page_token.as_str(), Vec::new());
    let copies = access.copies_after(cluster, after);
    let copies = copies.take_while(|copy| last.is_empty() || split_user_name(copy.user.name()).1 <= last);
    // A rebuilt cluster has another ID, and its list says nothing about the users that it had before.
    for copy in copies.filter(|copy| *copy.cluster_id == *page.cluster_id) {
        let name = copy.user.name();
        match listed.get(name) {
            None => deleted.push(name.to_owned()),
            Some(user) if *user == copy.user.record => drop(listed.remove(name)),
            Some(_) => {}
        }
    }
    (listed.into_values().collect(), deleted)
}

impl Gateway {
    /// Responds to a linked cluster with one page of users.
    pub(super) async fn share_users(
        &self,
        caller: &str,
        request: pb::ShareUsersRequest,
    ) -> Result<pb::ShareUsersResponse, ServiceError> {
        let (view, cluster_id) = (self.local.control.view(), self.local.record().cluster_id);
        let version = |revision: u64| format!("{cluster_id}/{revision}");
        let (mut revisions, mut draining) = (view.watch_access(), self.draining.clone());
        let changed = async { revisions.wait_for(|now| version(*now) != request.version).await.is_ok() };
        let has_changed = tokio::select! {
            biased;
            () = drained(&mut draining) => return Err(ServiceError::stopping()),
            changed = timeout(LONG_POLL_TIMEOUT, changed) => changed.is_ok(),
        };
        let mut response = pb::ShareUsersResponse::default();
        if !has_changed {
            response.version = request.version;
            return Ok(response);
        }
        // A stale copy of the catalog could bring back a revoked key.
        self.local.control.catch_up().await?;
        let (access, after) = (view.access(), request.page_token.as_str());
        let link = access.sharing_link(caller);
        response.version = version(access.revision());
        response.cluster_id = cluster_id;
        response.closed = access.mode() == v1::AccessMode::Closed;
        response.shared = true;
        let may_inspect = link.is_some() || self.access.allows(caller, v1::RemoteRight::TakeOver);
        match (request.list(), link) {
            (pb::UserList::Own, Some(_)) => {
                response.revoked_keys = access.revoked_keys().to_vec();
                let own = access.users_after(after).filter(|user| !user.name().contains('/'));
                fill_page(&mut response, own.map(|user| access.without_roles(user.record.clone())));
            }
            (pb::UserList::Orphaned, Some(link)) => {
                let copies = access.copies_after(caller, after);
                let orphans = copies.filter(|copy| *copy.cluster_id != *link.cluster_id).map(|copy| {
                    let mut user = copy.user.record.clone();
                    user.disabled |= access.user(&user.name).is_some_and(|local| local.record.disabled);
                    user.credentials.retain(|held| !access.is_blocked(held));
                    user.name = split_user_name(copy.user.name()).1.to_owned();
                    user
                });
                fill_page(&mut response, orphans);
            }
            (pb::UserList::Effective, _) if may_inspect => {
                let users = access.effective_users_after(after);
                fill_page(&mut response, users.map(|user| access.without_roles(redacted(&user))));
            }
            (pb::UserList::Groups, _) if may_inspect => fill_page(&mut response, groups_after(&access, after)),
            (pb::UserList::Own | pb::UserList::Orphaned | pb::UserList::Effective | pb::UserList::Groups, _) => {
                response.shared = false
            }
        }
        for user in &mut response.users {
            omit_unsupported(user, &request);
            if request.list() != pb::UserList::Orphaned {
                user.credentials
                    .retain(|held| token_match(held).is_none_or(|token| access.issuer(&token.issuer).is_some()));
            }
        }
        Ok(response)
    }

    pub(super) async fn request_users(
        &self,
        cluster: &str,
        request: pb::ShareUsersRequest,
    ) -> Result<pb::ShareUsersResponse, CallError> {
        let mut client = self.links.client(cluster)?;
        let response = timeout(RESPONSE_TIMEOUT, client.share_users(self.local.as_cluster(request))).await;
        Ok(response
            .map_err(|_| CallError::NoResponse(RESPONSE_TIMEOUT))??
            .into_inner())
    }

    /// Keeps the copies of other clusters' users current while this node leads the catalog, until cancelled.
    pub(super) async fn run_user_copies(self: Arc<Self>, token: CancellationToken) {
        let (this, mut calls) = (&*self, InFlightCalls::new());
        while token
            .run_until_cancelled(calls.drive_until(sleep(SCAN_INTERVAL)))
            .await
            .is_some()
        {
            for cluster in this.clusters_to_copy() {
                calls.start(cluster.clone(), async move { this.follow_users(&cluster).await });
            }
        }
    }

    fn clusters_to_copy(&self) -> BTreeSet<String> {
        if !self.local.control.leads_meta() {
            return BTreeSet::new();
        }
        self.local.control.view().access().copied_clusters().cloned().collect()
    }

    async fn follow_users(&self, cluster: &str) {
        let (mut copied, mut is_failing) = (Copied::default(), false);
        while self.clusters_to_copy().contains(cluster) {
            self.repeat_revocations(cluster, &copied.revoked_keys).await;
            let mut link_up = self.links.watch_up();
            let Err(error) = self.copy_users(cluster, &mut copied).await else {
                is_failing = false;
                sleep(PASS_INTERVAL).await;
                continue;
            };
            // The link logs its own failures.
            if !matches!(error, CopyError::Call(CallError::LinkDown(_))) && !std::mem::replace(&mut is_failing, true) {
                tracing::warn!(cluster, %error, "cannot copy the users of a linked cluster; retrying");
            }
            // Revocations may be waiting, so skip the backoff of a link that is down.
            let mut links = self.links.status().into_iter();
            if links.any(|(name, link)| name == cluster && link.state() == v1::LinkState::Down)
                && let Some(link) = self.links.get(cluster)
            {
                link.try_again();
            }
            let _ = timeout(RETRY_DELAY, link_up.changed()).await;
        }
        self.unrevoked.lock().remove(cluster);
    }

    /// Revokes the keys that a linked cluster has revoked, if that cluster may take over. The catalog rejects the removal of
    /// the last administrator's key, which health then reports.
    async fn repeat_revocations(&self, cluster: &str, ids: &[String]) {
        let (view, mut failures) = (self.local.control.view(), Vec::new());
        let is_trusted = view
            .access()
            .sharing_link(cluster)
            .is_some_and(|link| link.has(v1::RemoteRight::TakeOver));
        for id in if is_trusted { ids } else { &[] } {
            let Some(name) = view.access().key_holder(id).map(str::to_owned) else {
                continue;
            };
            let update = v1::UpdateUserRequest {
                name,
                remove_credentials: vec![id.clone()],
                ..Default::default()
            };
            if let Err(error) = self
                .local
                .control
                .access()
                .commit(on_behalf_of(cluster), Op::UpdateUser(update))
                .await
            {
                failures.push(pb::PolicyFailure {
                    cluster: cluster.to_owned(),
                    name: id.clone(),
                    reason: error.to_string(),
                    cause: pb::PolicyFailureCause::RevokedKey.into(),
                    ..Default::default()
                });
            }
        }
        self.unrevoked.lock().insert(cluster.to_owned(), failures);
    }

    /// Waits briefly for a change to a linked cluster's users, and commits the differences page by page.
    async fn copy_users(&self, cluster: &str, copied: &mut Copied) -> Result<(), CopyError> {
        let access = self.local.control.view().access();
        let mut command = pb::CarryUsers {
            cluster: cluster.to_owned(),
            base_revision: access.carried_revision(cluster),
            ..pb::CarryUsers::default()
        };
        if access.sharing_link(cluster).is_none() {
            let copies = access.copies_after(cluster, "").take(CARRY_USERS_MAX);
            command.deleted = copies.map(|copy| copy.user.name().to_owned()).collect();
            return self.commit_copies(&mut command).await;
        }
        let cluster_version = self.local.control.view().feature_level();
        let mut request = pb::ShareUsersRequest {
            cluster_version,
            ..pb::ShareUsersRequest::default()
        };
        let last_revoked_here = access.revoked_keys().last().cloned();
        if copied.revision == command.base_revision
            && copied.last_revoked_here == last_revoked_here
            && copied.cluster_version == cluster_version
        {
            request.version.clone_from(&copied.version);
        }
        let mut page = self.request_users(cluster, request.clone()).await?;
        // Keep the version of the first page, so that a change during this pass causes another one.
        let version = page.version.clone();
        if version == std::mem::take(&mut request.version) {
            return Ok(());
        }
        // This cluster can record a revocation only while it has the key. It needs that record if the linked cluster is
        // recovered from a node that has missed the revocation.
        self.repeat_revocations(cluster, &page.revoked_keys).await;
        loop {
            let (stored, deleted) = changes(&access, cluster, &request.page_token, &page);
            command.cluster_id = page.cluster_id;
            for names in deleted.chunks(CARRY_USERS_MAX) {
                command.deleted = names.to_vec();
                self.commit_copies(&mut command).await?;
            }
            for users in stored.chunks(CARRY_USERS_MAX) {
                command.stored = users.to_vec();
                self.commit_copies(&mut command).await?;
            }
            if page.next_page_token <= request.page_token {
                let revision = command.base_revision;
                *copied = Copied {
                    version,
                    revision,
                    revoked_keys: page.revoked_keys,
                    last_revoked_here,
                    cluster_version,
                };
                return Ok(());
            }
            request.page_token = page.next_page_token;
            page = self.request_users(cluster, request.clone()).await?;
        }
    }

    /// Commits a command, and turns it into an empty command that can follow it.
    async fn commit_copies(&self, command: &mut pb::CarryUsers) -> Result<(), CopyError> {
        let origin = on_behalf_of(&command.cluster);
        let change = self
            .local
            .control
            .access()
            .commit(origin, Op::CarryUsers(command.clone()))
            .await?;
        command.base_revision = change.revision;
        command.stored.clear();
        command.deleted.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::v1::Action;

    fn grant(actions: &[Action], stream: &str) -> v1::Grant {
        v1::Grant {
            actions: actions.iter().map(|action| i32::from(*action)).collect(),
            namespace: "*".into(),
            stream: stream.into(),
            subjects: vec![">".into()],
        }
    }

    #[test]
    fn older_cluster_receives_only_the_grants_that_it_knows() {
        let grants = vec![
            grant(&[Action::Consume], "payments/fraud"),
            grant(&[Action::Backup], "*"),
            grant(&[Action::Read, Action::Backup], "*"),
        ];
        let sent = |cluster_version| {
            let mut user = v1::User {
                grants: grants.clone(),
                ..v1::User::default()
            };
            let request = pb::ShareUsersRequest {
                cluster_version,
                ..pb::ShareUsersRequest::default()
            };
            omit_unsupported(&mut user, &request);
            user.grants
        };
        assert_eq!(sent(0), [grant(&[Action::Read], "*")]);
        assert_eq!(sent(Feature::NarrowGrants.version()), grants);
    }
}
