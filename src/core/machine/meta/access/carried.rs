//! Copies of the users of linked clusters.
//!
//! A copy has all the grants that the user has at home. The link and its policy are applied on each lookup, so changing
//! them rewrites no user and needs no contact with the home cluster. It raises the access revision, so sessions are
//! checked again. A copy without a grant on a protected stream is neither listed nor accepted, unless it has a token match.
//! Ignoring that match would let its tokens fall through to a later rule, and gain the rights of a group.
//!
//! Among linked clusters whose users have the same credential, the first by name wins.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;

use super::AccessRules;
use super::link_scope::LinkScope;
use super::validate::{bad_grant, bad_user};
use super::view::{AccessView, UserView, certificate_name, parse_grants};
use crate::machine::meta::cluster::ClusterState;
use crate::machine::meta::commit::{Applied, Commit};
use crate::machine::meta::shared_map::SharedMap;
use crate::machine::port::{MetaKind, ShardSink};
use crate::machine::{LoadError, MetaRejection};
use crate::model::access::password::is_password_id;
use crate::model::access::split_user_name;
use crate::model::limits::USERS_MAX;
use crate::wire::access::{GrantError, credential_id, credential_name, token_match};
use crate::wire::internal::v1 as pb;
use crate::wire::v1;

/// Maximum number of copies per link. It leaves space for the users that a rebuilt cluster had before.
const COPIES_MAX: usize = 2 * USERS_MAX;
/// Above this number of blocked credentials, those that no copy has any more are forgotten.
const BLOCKED_PRUNE_LIMIT: usize = 256;

type Login<'a> = (&'a Arc<UserView>, &'a v1::Credential);

/// The stored copy of a user of a linked cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct UserCopy {
    pub user: Arc<UserView>,
    /// The ID that the home cluster had when it sent the user.
    pub cluster_id: Arc<str>,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct Copies {
    pub users: SharedMap<Arc<str>, UserCopy>,
    /// The holders of each credential ID and certificate name. Several clusters can have the same credential.
    holders: SharedMap<Arc<str>, Vec<Arc<UserView>>>,
    /// The links on which this cluster shares users, derived from the cluster record.
    links: BTreeMap<String, Arc<LinkScope>>,
}

fn index_keys(user: &UserView) -> impl Iterator<Item = &str> {
    let credentials = user.record.credentials.iter();
    credentials.flat_map(|held| [held.id.as_str()].into_iter().chain(certificate_name(held)))
}

fn has_protected_grant(user: &UserView, home: &LinkScope) -> bool {
    user.grants
        .iter()
        .any(|grant| home.protected_parts(grant).next().is_some())
}

impl Copies {
    fn holders<'a>(&'a self, key: &str) -> &'a [Arc<UserView>] {
        self.holders.get(key).map_or(&[][..], Vec::as_slice)
    }

    fn insert(&mut self, stored: pb::CarriedUser) -> Result<(), GrantError> {
        let record = stored.user.unwrap_or_default();
        let grants = parse_grants(&record.grants)?;
        self.remove(&record.name);
        let user = Arc::new(UserView { record, grants });
        for key in index_keys(&user) {
            let mut holders = self.holders(key).to_vec();
            holders.push(user.clone());
            holders.sort_by(|one, other| one.name().cmp(other.name()));
            self.holders.insert(key.into(), holders);
        }
        let (name, cluster_id) = (user.name().into(), stored.cluster_id.into());
        self.users.insert(name, UserCopy { user, cluster_id });
        Ok(())
    }

    fn remove(&mut self, name: &str) {
        let Some(copy) = self.users.remove(name) else {
            return;
        };
        for key in index_keys(&copy.user) {
            let mut holders = self.holders.remove(key).unwrap_or_default();
            holders.retain(|holder| holder.name() != name);
            if !holders.is_empty() {
                self.holders.insert(key.into(), holders);
            }
        }
    }
}

impl AccessView {
    /// Returns the link to `cluster` if this cluster shares users on it.
    pub fn sharing_link(&self, cluster: &str) -> Option<&Arc<LinkScope>> {
        self.copies.links.get(cluster)
    }

    /// Returns the clusters whose users must be copied, or whose copies must be deleted. A name can appear twice.
    pub fn copied_clusters(&self) -> impl Iterator<Item = &String> {
        self.copies.links.keys().chain(self.record.carried_revisions.keys())
    }

    /// Returns the revision of the last change to the copies of a cluster's users.
    pub fn carried_revision(&self, cluster: &str) -> u64 {
        self.record.carried_revisions.get(cluster).copied().unwrap_or(0)
    }

    /// Returns the copies of a cluster's users whose names in that cluster sort after `after`, in order.
    pub fn copies_after<'a>(&'a self, cluster: &str, after: &str) -> impl Iterator<Item = &'a UserCopy> + use<'a> {
        let prefix = format!("{cluster}/");
        let entries = self.copies.users.after(format!("{prefix}{after}").as_str());
        entries
            .take_while(move |(name, _)| name.starts_with(&prefix))
            .map(|(_, copy)| copy)
    }

    /// Returns a user and the link to its home, if the user has a grant on a stream that the link's policy protects, or a
    /// token match that applies here.
    pub(super) fn carried(&self, name: &str) -> Option<(&Arc<UserView>, &Arc<LinkScope>)> {
        let home = self.sharing_link(split_user_name(name).0?)?;
        let user = &self.copies.users.get(name)?.user;
        let mut matches = user.record.credentials.iter().filter_map(token_match);
        (has_protected_grant(user, home) || matches.any(|token| self.shares_issuer(&home.cluster, token)))
            .then_some((user, home))
    }

    /// Returns whether a user is carried only because of a token match, and has no settings in this cluster.
    pub fn is_carried_without_grant(&self, name: &str) -> bool {
        self.user(name).is_none()
            && self
                .carried(name)
                .is_some_and(|(user, home)| !has_protected_grant(user, home))
    }

    /// Returns whether a token match of a user of the cluster `home` applies here.
    ///
    /// Two clusters can give the same name to different issuers, such as their own Kubernetes clusters. The local issuer
    /// must therefore list the user's home.
    fn shares_issuer(&self, home: &str, token: &v1::TokenMatch) -> bool {
        self.issuer(&token.issuer)
            .is_some_and(|issuer| issuer.carried_from.iter().any(|cluster| cluster == home))
    }

    /// Returns the local or carried user that `CLUSTER/NAME` has become by an adoption or a restore, unless that user is still
    /// carried. Both name the new user `NAME` or `CLUSTER-NAME`.
    pub fn successor(&self, former: &str) -> Option<&str> {
        let (cluster, name) = former.split_once('/')?;
        if self.carried(former).is_some() {
            return None;
        }
        for candidate in [name.to_owned(), format!("{cluster}-{name}")] {
            let links = self.copies.links.keys();
            let carried = links.filter_map(|link| Some(self.carried(&format!("{link}/{candidate}"))?.0));
            let mut users = self.user(&candidate).into_iter().chain(carried);
            if let Some(user) = users.find(|user| user.record.former_names.iter().any(|known| known == former)) {
                return Some(user.name());
            }
        }
        None
    }

    /// Returns whether a carried credential was revoked in this cluster.
    pub fn is_blocked(&self, credential: &v1::Credential) -> bool {
        let blocked = self.record.blocked_credentials.get(&credential.id);
        // A name can be registered again, but a revoked key never becomes safe.
        blocked.is_some_and(|created_us| credential_name(credential).is_none() || credential.created_us <= *created_us)
    }

    /// Returns whether this cluster accepts a credential of the carried user `name`.
    pub(super) fn accepts_carried(&self, name: &str, credential: &v1::Credential) -> bool {
        let home = split_user_name(name).0.unwrap_or_default();
        !self.is_blocked(credential) && token_match(credential).is_none_or(|token| self.shares_issuer(home, token))
    }

    fn carried_login(&self, key: &str, is_wanted: impl Fn(&v1::Credential) -> bool) -> Option<Login<'_>> {
        self.copies.holders(key).iter().find_map(|user| {
            self.carried(user.name())?;
            let credential = user.record.credentials.iter().find(|held| is_wanted(held))?;
            self.accepts_carried(user.name(), credential)
                .then_some((user, credential))
        })
    }

    /// Like [`credential`](Self::credential), but falls back to carried users.
    pub fn any_credential(&self, id: &str) -> Option<Login<'_>> {
        // Only the link to its home limits the rights of another cluster's user.
        let is_usable = |name| split_user_name(name).0.is_none() || self.carried(name).is_some();
        self.credential(id)
            .filter(|(user, _)| is_usable(user.name()))
            .or_else(|| self.carried_login(id, |held| held.id == id))
    }

    /// Returns the local or carried user who has the API key or nkey with this ID.
    pub fn key_holder(&self, id: &str) -> Option<&str> {
        let (user, held) = self.any_credential(id)?;
        (credential_name(held).is_none() && !is_password_id(id)).then(|| user.name())
    }

    /// Returns the IDs of the latest keys that were revoked in this cluster.
    pub fn revoked_keys(&self) -> &[String] {
        &self.record.revoked_keys
    }

    /// Returns whether this cluster remembers that it has revoked a credential, or removed it with its user.
    pub fn has_withdrawn(&self, credential: &v1::Credential) -> bool {
        let id = credential_id(credential);
        let is_listed = self.record.revoked_keys.contains(&id) || self.record.withdrawn_credentials.contains(&id);
        is_listed && self.any_credential(&id).is_none()
    }

    /// Like [`certificate`](Self::certificate), but falls back to carried users.
    pub fn any_certificate(&self, name: &str) -> Option<Login<'_>> {
        self.certificate(name)
            .or_else(|| self.carried_login(name, |held| certificate_name(held) == Some(name)))
    }

    /// Returns the passwords for a login name: those of the local user, and then those of the carried users that have
    /// that name here or at home.
    pub fn passwords(&self, name: &str) -> Vec<Login<'_>> {
        let names = self.copies.links.keys().map(|cluster| format!("{cluster}/{name}"));
        let carried = names
            .chain([name.to_owned()])
            .filter_map(|name| Some(self.carried(&name)?.0));
        self.user(name)
            .into_iter()
            .chain(carried)
            .flat_map(|user| &user.record.credentials)
            .filter(|held| is_password_id(&held.id))
            .filter_map(|held| {
                self.any_credential(&held.id)
                    .filter(|(_, found)| found.kind == held.kind)
            })
            .collect()
    }

    /// Blocks every carried copy of a revoked credential.
    pub(super) fn block(&mut self, id: &str) {
        let held = self.copies.holders(id).iter().filter_map(|user| user.credential(id));
        let Some(created_us) = held.map(|held| held.created_us).max() else {
            return;
        };
        let blocked = &mut self.record.blocked_credentials;
        if blocked.len() >= BLOCKED_PRUNE_LIMIT {
            blocked.retain(|id, _| !self.copies.holders(id).is_empty());
        }
        blocked.insert(id.to_owned(), created_us);
    }

    pub(super) fn load_copy(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let stored = pb::CarriedUser::decode(bytes).map_err(|error| LoadError::new("a carried user", error))?;
        self.copies
            .insert(stored)
            .map_err(|error| LoadError::new("a carried user", error))
    }
}

impl AccessRules {
    /// Derives the limits of carried users from the cluster record. Returns whether they have changed.
    pub fn derive_link_scopes(&mut self, cluster: &ClusterState) -> bool {
        let Some(record) = cluster.get() else {
            return false;
        };
        let sharing = record
            .remotes
            .iter()
            .filter(|remote| record.sharing(&remote.name).users);
        let links: BTreeMap<_, _> = sharing
            .map(|remote| (remote.name.clone(), Arc::new(LinkScope::new(record, remote))))
            .collect();
        let has_changed = links != self.view.copies.links;
        if has_changed {
            Arc::make_mut(&mut self.view).copies.links = links;
        }
        has_changed
    }

    pub fn carry_users(&mut self, sink: &mut dyn ShardSink, cluster: &ClusterState, carry: &pb::CarryUsers) -> Applied {
        let revision = cluster.revision().get() + 1;
        let cluster = &carry.cluster;
        let link = self.view.sharing_link(cluster);
        let (is_shared, cluster_id) = (link.is_some(), link.map_or("", |link| link.cluster_id.as_str()));
        // A delayed command of a former leader must not bring back a revoked key.
        if carry.base_revision != self.view.carried_revision(cluster) || carry.cluster_id != cluster_id {
            let why = format!("the link to cluster {cluster:?} or its users have changed");
            return Err(MetaRejection::BadChange { why });
        }
        let is_new = |user: &&v1::User| self.view.copies.users.get(user.name.as_str()).is_none();
        if self.view.copies_after(cluster, "").count() + carry.stored.iter().filter(is_new).count() > COPIES_MAX {
            return Err(MetaRejection::TooMany {
                what: "users of one linked cluster",
                max: COPIES_MAX as u64,
            });
        }
        for user in &carry.stored {
            let earlier = self.view.copies.users.get(user.name.as_str());
            if earlier.is_some_and(|copy| copy.user.record.created_us != user.created_us) {
                self.drop_local_keys(sink, &user.name)?;
            }
            let stored = pb::CarriedUser {
                user: Some(user.clone()),
                cluster_id: carry.cluster_id.clone(),
            };
            let bytes = stored.encode_to_vec();
            Arc::make_mut(&mut self.view).copies.insert(stored).map_err(bad_grant)?;
            sink.put_meta(MetaKind::Access, user.name.as_bytes(), &bytes);
        }
        for name in &carry.deleted {
            self.drop_copy(sink, name);
            self.drop_local_keys(sink, name)?;
        }
        let access = Arc::make_mut(&mut self.view);
        if is_shared || access.copies_after(cluster, "").next().is_some() {
            access.record.carried_revisions.insert(cluster.clone(), revision);
        } else {
            access.record.carried_revisions.remove(cluster);
        }
        Ok(Commit::Access(pb::AccessChange::default()))
    }

    /// Keeps the keys that this cluster gave to a carried user from working for a later user with the same name.
    fn drop_local_keys(&mut self, sink: &mut dyn ShardSink, name: &str) -> Result<(), MetaRejection> {
        let Some(mut local) = self.view.user(name).map(|local| local.record.clone()) else {
            return Ok(());
        };
        local.credentials.clear();
        self.put_user(sink, local).map(drop)
    }

    fn drop_copy(&mut self, sink: &mut dyn ShardSink, name: &str) {
        Arc::make_mut(&mut self.view).copies.remove(name);
        sink.drop_meta(MetaKind::Access, name.as_bytes());
    }

    /// Deletes a carried user whose home has been rebuilt. Returns false if the user is not carried.
    pub fn delete_orphan(&mut self, sink: &mut dyn ShardSink, name: &str) -> Result<bool, MetaRejection> {
        let (Some((_, home)), Some(copy)) = (self.view.carried(name), self.view.copies.users.get(name)) else {
            return Ok(false);
        };
        if *copy.cluster_id == *home.cluster_id {
            return Err(bad_user(format!(
                "user {name:?} is carried from cluster {:?}; remove it there, or disable it here with `mainstem user \
                 edit {name} --disable`",
                home.cluster
            )));
        }
        self.drop_copy(sink, name);
        Ok(true)
    }
}
