//! Creates, updates and deletes users.
//!
//! A restore must not bring back a revoked credential. In the cluster that wrote a backup, a missing user must have been
//! removed, so `backup restore` restores it without credentials. For other backups, the catalog remembers the latest
//! credentials that were revoked or removed with their user, and a `CreateUser` that is marked as a restore omits them.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;
use prost::Message;

use super::validate::{bad_grant, bad_user, home_credentials, too_many_credentials, too_many_roles};
use super::view::{UserView, can_administer, certificate_name, has_admin_role, is_valid};
use super::{ADMIN_USER, AccessRules, changed_grants};
use crate::machine::meta::commit::{Applied, Commit};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{MetaKind, ShardSink};
use crate::machine::{MetaMachine, MetaRejection};
use crate::model::access::ROLE_ADMIN;
use crate::model::limits::{CREDENTIALS_MAX, USER_ROLES_MAX, USERS_MAX};
use crate::wire::access::{GrantSet, credential_id, credential_name, redacted, token_match};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{self, AccessMode, credential::Kind};

/// The number of recovery keys that the catalog remembers.
const RECOVERY_KEYS_MAX: usize = 256;
/// The number of revoked keys that the catalog remembers for linked clusters, and of withdrawn credentials for restores.
const REVOKED_KEYS_MAX: usize = 1_024;

/// Returns the first 8 bytes of a key's hash.
fn fingerprint(key: &v1::Credential) -> u64 {
    match &key.kind {
        Some(Kind::KeySha256(hash)) => hash.first_chunk().copied().map_or(0, u64::from_be_bytes),
        Some(Kind::CertificateName(_) | Kind::Nkey(_) | Kind::Token(_)) | None => 0,
    }
}

/// Appends credential IDs to a bounded list.
pub(super) fn remember(list: &mut Vec<String>, ids: Vec<String>) {
    for id in ids {
        list.retain(|other| *other != id);
        list.drain(..list.len().saturating_sub(REVOKED_KEYS_MAX - 1));
        list.push(id);
    }
}

/// Returns the quota to store. A quota without limits is stored as absent.
fn stored_quota(quota: Option<v1::UserQuota>) -> Option<v1::UserQuota> {
    quota.filter(|quota| *quota != v1::UserQuota::default())
}

/// Lists the fields in which two users differ.
fn difference(current: &v1::User, requested: &v1::User) -> Option<String> {
    let fields = [
        ("roles", current.roles != requested.roles),
        ("grants", current.grants != requested.grants),
        ("credentials", current.credentials != requested.credentials),
        ("quota", current.quota != requested.quota),
        ("disabled", current.disabled != requested.disabled),
        ("nats_namespace", current.nats_namespace != requested.nats_namespace),
    ];
    let differing: Vec<&str> = fields.iter().filter(|field| field.1).map(|field| field.0).collect();
    (!differing.is_empty()).then(|| differing.join(", "))
}

impl AccessRules {
    pub fn create_user(&mut self, sink: &mut dyn ShardSink, time_us: u64, requested: &v1::User) -> Applied {
        let grants = GrantSet::parse(&requested.grants).map_err(bad_grant)?;
        grants.check_limits().map_err(bad_grant)?;
        let mut user = v1::User {
            name: requested.name.clone(),
            grants: grants.to_proto(),
            quota: stored_quota(requested.quota),
            disabled: requested.disabled,
            nats_namespace: requested.nats_namespace.clone(),
            former_names: requested.former_names.clone(),
            created_us: time_us,
            ..v1::User::default()
        };
        self.add_roles(&mut user, &requested.roles)?;
        self.add_credentials(&mut user, &requested.credentials, time_us)?;
        if let Some(current) = self.view.user(&user.name) {
            return match difference(&current.record, &user) {
                None => Ok(Commit::Done(self.outcome(pb::AccessChange {
                    existed: true,
                    user: Some(redacted(&current.record)),
                    ..pb::AccessChange::default()
                }))),
                Some(difference) => Err(MetaRejection::UserDiffers {
                    name: user.name,
                    difference,
                }),
            };
        }
        if self.view.user_count() >= USERS_MAX {
            return Err(MetaRejection::TooMany {
                what: "users",
                max: USERS_MAX as u64,
            });
        }
        self.put_user(sink, user)
    }

    fn update_local_user(&mut self, sink: &mut dyn ShardSink, time_us: u64, update: &v1::UpdateUserRequest) -> Applied {
        let current = self.find_user(&update.name)?;
        let user = self.updated_user(&current, time_us, update)?;
        self.put_user(sink, user)
    }

    /// Validates an update of a carried user, and stores it in a local record of the same name. The carried credentials
    /// that it removes are left to [`revoke_carried`](Self::revoke_carried).
    fn update_carried_user(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        update: &v1::UpdateUserRequest,
    ) -> Applied {
        let (name, mut update) = (&update.name, update.clone());
        let revoked = std::mem::take(&mut update.remove_credentials);
        let held = self.view.effective_user(name).unwrap_or_default().credentials;
        if let Some(id) = revoked.iter().find(|id| held.iter().all(|held| held.id != **id)) {
            let (user, id) = (name.clone(), id.clone());
            return Err(MetaRejection::CredentialNotFound { user, id });
        }
        let current = self.view.user(name).cloned().unwrap_or_else(|| {
            let record = v1::User {
                name: name.clone(),
                created_us: time_us,
                ..v1::User::default()
            };
            Arc::new(UserView {
                record,
                grants: Vec::new(),
            })
        });
        update.remove_credentials = revoked;
        update.remove_credentials.retain(|id| current.credential(id).is_some());
        let user = self.updated_user(&current, time_us, &update).map_err(|mut error| {
            if let MetaRejection::NotGranted { why } = &mut error {
                why.push_str(
                    " in this cluster; revoke a carried grant in the user's home cluster, or disable the user",
                );
            }
            error
        })?;
        if user == current.record {
            return Ok(Commit::Done(self.outcome(pb::AccessChange::default())));
        }
        self.put_user(sink, user)
    }

    /// Blocks the credentials that an update removes from a carried user, and reports the resulting user.
    fn revoke_carried(&mut self, update: &v1::UpdateUserRequest) -> Commit {
        for id in &update.remove_credentials {
            Arc::make_mut(&mut self.view).block(id);
        }
        let change = pb::AccessChange {
            user: self.view.effective_user(&update.name).as_ref().map(redacted),
            ..pb::AccessChange::default()
        };
        if update.remove_credentials.is_empty() {
            Commit::Done(self.outcome(change))
        } else {
            Commit::Access(change)
        }
    }

    /// Keeps the credentials that a local user loses from working as those of a carried user.
    fn block_removed_credentials(&mut self, name: &str, kept: &[v1::Credential]) {
        let current = self.view.user(name).cloned();
        for held in current.iter().flat_map(|user| &user.record.credentials) {
            if kept.iter().all(|kept| kept.id != held.id) {
                Arc::make_mut(&mut self.view).block(&held.id);
            }
        }
    }

    fn updated_user(
        &self,
        current: &UserView,
        time_us: u64,
        update: &v1::UpdateUserRequest,
    ) -> Result<v1::User, MetaRejection> {
        let mut user = current.record.clone();
        let name = &update.name;
        if let Some(role) = update.remove_roles.iter().find(|role| !user.roles.contains(role)) {
            return Err(MetaRejection::NotGranted {
                why: format!("user {name:?} does not have the role {role:?}"),
            });
        }
        user.roles.retain(|role| !update.remove_roles.contains(role));
        let is_missing = |id: &&String| current.credential(id).is_none();
        if let Some(id) = update.remove_credentials.iter().find(is_missing) {
            return Err(MetaRejection::CredentialNotFound {
                user: name.clone(),
                id: id.clone(),
            });
        }
        user.credentials
            .retain(|held| !update.remove_credentials.contains(&held.id));
        let roles = user.roles.iter().filter_map(|role| self.view.role(role));
        user.grants = changed_grants(
            &format!("user {name:?}"),
            &user.grants,
            (&update.remove_grants, &update.add_grants),
            roles.map(|role| &**role),
        )?;
        self.add_roles(&mut user, &update.add_roles)?;
        self.add_credentials(&mut user, &update.add_credentials, time_us)?;
        if update.quota.is_some() {
            user.quota = stored_quota(update.quota);
        }
        user.disabled = update.disabled.unwrap_or(user.disabled);
        user.nats_namespace = update.nats_namespace.clone().unwrap_or(user.nats_namespace);
        if !can_administer(&user, time_us) {
            self.check_other_administrator(current, time_us)?;
        }
        Ok(user)
    }

    fn delete_user(&mut self, sink: &mut dyn ShardSink, time_us: u64, name: &str) -> Applied {
        if !self.delete_orphan(sink, name)? || self.view.user(name).is_some() {
            let user = self.find_user(name)?;
            self.check_other_administrator(&user, time_us)?;
            self.block_removed_credentials(name, &[]);
            sink.drop_meta(MetaKind::User, name.as_bytes());
            Arc::make_mut(&mut self.view).remove_user(name);
        }
        Ok(Commit::Access(pb::AccessChange::default()))
    }

    fn record_revocations(&mut self, ids: Vec<String>) {
        if !ids.is_empty() {
            remember(&mut Arc::make_mut(&mut self.view).record.revoked_keys, ids);
        }
    }

    fn has_recovered_with(&self, key: &v1::Credential) -> bool {
        self.view.record.recovery_keys.contains(&fingerprint(key))
    }

    fn record_recovery(&mut self, key: &v1::Credential) -> Commit {
        let used = &mut Arc::make_mut(&mut self.view).record.recovery_keys;
        if used.len() >= RECOVERY_KEYS_MAX {
            used.remove(0);
        }
        used.push(fingerprint(key));
        Commit::Access(pb::AccessChange::default())
    }

    /// Stores the user `admin` as an enabled administrator that has `key`. No limit may prevent this, because it is
    /// the last way into a closed cluster.
    pub fn put_admin(&mut self, sink: &mut dyn ShardSink, time_us: u64, key: &v1::Credential) -> Applied {
        let mut user = match self.view.user(ADMIN_USER) {
            Some(current) => current.record.clone(),
            None => v1::User {
                name: ADMIN_USER.to_owned(),
                created_us: time_us,
                ..v1::User::default()
            },
        };
        if user.disabled || !has_admin_role(&user) {
            // The user may have been disabled or demoted because its credentials had leaked.
            user.credentials.clear();
            user.roles = vec![ROLE_ADMIN.to_owned()];
            user.disabled = false;
        }
        let is_new = user.credentials.iter().all(|held| held.id != key.id);
        if is_new && user.credentials.len() >= CREDENTIALS_MAX {
            let by_age = |held: &&v1::Credential| (is_valid(held, time_us), held.created_us);
            let evicted = user.credentials.iter().min_by_key(by_age).map(|held| held.id.clone());
            user.credentials.retain(|held| Some(&held.id) != evicted.as_ref());
        }
        self.add_credentials(&mut user, std::slice::from_ref(key), time_us)?;
        self.put_user(sink, user)
    }

    fn find_user(&self, name: &str) -> Result<Arc<UserView>, MetaRejection> {
        let user = self.view.user(name).cloned();
        user.ok_or_else(|| MetaRejection::UserNotFound { name: name.to_owned() })
    }

    fn add_roles(&self, user: &mut v1::User, roles: &[String]) -> Result<(), MetaRejection> {
        if let Some(name) = roles.iter().find(|role| self.view.role(role).is_none()) {
            return Err(MetaRejection::RoleNotFound { name: name.clone() });
        }
        user.roles.extend_from_slice(roles);
        user.roles.sort_unstable();
        user.roles.dedup();
        if user.roles.len() > USER_ROLES_MAX {
            return Err(too_many_roles());
        }
        Ok(())
    }

    /// Adds credentials to a user. Adding a credential that the user has replaces its expiry and description.
    fn add_credentials(
        &self,
        user: &mut v1::User,
        credentials: &[v1::Credential],
        time_us: u64,
    ) -> Result<(), MetaRejection> {
        for requested in credentials {
            let id = credential_id(requested);
            let taken = |owner: &str| MetaRejection::CredentialTaken {
                what: match (certificate_name(requested), token_match(requested)) {
                    (Some(name), _) => format!("certificate name {name:?}"),
                    (None, Some(token)) => format!("token {:?}", token.to_string()),
                    (None, None) => format!("key ID {id}"),
                },
                user: owner.to_owned(),
            };
            let stored = self.view.credential(&id);
            if let Some((owner, _)) = stored.filter(|(owner, _)| owner.name() != user.name) {
                return Err(taken(owner.name()));
            }
            let stored = stored.map(|(_, held)| held).filter(|held| held.kind == requested.kind);
            let credential = v1::Credential {
                id: id.clone(),
                created_us: stored.map_or(time_us, |held| held.created_us),
                ..requested.clone()
            };
            // An expired match keeps its tokens from selecting a group, so it is restored. A new one has no creation time.
            let is_restored_match = token_match(requested).is_some() && requested.created_us != 0;
            if !is_valid(&credential, time_us) && stored != Some(&credential) && !is_restored_match {
                return Err(bad_user(format!("the expiry time of credential {id} is in the past")));
            }
            match user.credentials.binary_search_by(|held| held.id.cmp(&id)) {
                Ok(at) if user.credentials[at].kind != credential.kind => return Err(taken(&user.name)),
                Ok(at) => user.credentials[at] = credential,
                Err(at) => user.credentials.insert(at, credential),
            }
        }
        if user.credentials.len() > CREDENTIALS_MAX {
            return Err(too_many_credentials());
        }
        Ok(())
    }

    /// Checks that a closed cluster keeps an administrator if `leaving` stops being one.
    fn check_other_administrator(&self, leaving: &UserView, time_us: u64) -> Result<(), MetaRejection> {
        let is_needed = self.view.mode() == AccessMode::Closed
            && can_administer(&leaving.record, time_us)
            && self
                .view
                .administrators(time_us)
                .all(|user| user.name() == leaving.name());
        if is_needed {
            return Err(MetaRejection::LastAdministrator {
                why: format!(
                    "user {:?} is the only enabled administrator with a valid credential, and a closed cluster needs \
                     one; first run `mainstem user create NAME --role admin`, or give this user another key{}",
                    leaving.name(),
                    if self.view.issuers.len() > 0 {
                        " (tokens do not count)"
                    } else {
                        ""
                    }
                ),
            });
        }
        Ok(())
    }

    /// Stores a user, unless it is unchanged.
    pub fn put_user(&mut self, sink: &mut dyn ShardSink, user: v1::User) -> Applied {
        let change = pb::AccessChange {
            user: Some(redacted(&user)),
            ..pb::AccessChange::default()
        };
        if self.view.user(&user.name).is_some_and(|current| current.record == user) {
            return Ok(Commit::Done(self.outcome(change)));
        }
        let (name, bytes) = (user.name.clone(), user.encode_to_vec());
        self.block_removed_credentials(&name, &user.credentials);
        Arc::make_mut(&mut self.view).insert_user(user).map_err(bad_grant)?;
        sink.put_meta(MetaKind::User, name.as_bytes(), &bytes);
        Ok(Commit::Access(change))
    }
}

impl MetaMachine {
    /// Applies the removals of an update, and then its additions.
    pub(in crate::machine::meta) fn update_user(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        update: &v1::UpdateUserRequest,
    ) -> Applied {
        let mut revoked = update.remove_credentials.clone();
        revoked.retain(|id| {
            self.cluster.has(FrozenRule::SharedRevocations)
                && self.access.view().key_holder(id).is_some()
                && update.add_credentials.iter().all(|added| credential_id(added) != *id)
        });
        let is_carried = self.access.view().carried(&update.name).is_some();
        let adds_name = update
            .add_credentials
            .iter()
            .any(|added| credential_name(added).is_some());
        if !is_carried || adds_name || !self.cluster.has(FrozenRule::CarriedUserKeys) {
            home_credentials(&update.name, &update.add_credentials)?;
        }
        let commit = if !is_carried {
            self.access.update_local_user(sink, time_us, update)?
        } else {
            let updated = self.access.update_carried_user(sink, time_us, update)?;
            self.commit(sink, updated);
            self.access.revoke_carried(update)
        };
        self.access.record_revocations(revoked);
        self.record_withdrawals(update.remove_credentials.clone());
        Ok(commit)
    }

    pub(in crate::machine::meta) fn delete_user(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        name: &str,
    ) -> Applied {
        let user = self.access.view().user(name).cloned();
        let commit = self.access.delete_user(sink, time_us, name)?;
        let held = user.iter().flat_map(|user| &user.record.credentials);
        self.record_withdrawals(held.map(|held| held.id.clone()).collect());
        Ok(commit)
    }

    /// Remembers those of the credentials that no longer work, so that a restore does not bring them back.
    fn record_withdrawals(&mut self, mut ids: Vec<String>) {
        ids.retain(|id| self.access.view().any_credential(id).is_none());
        if self.cluster.has(Feature::WithdrawnCredentials) && !ids.is_empty() {
            remember(
                &mut Arc::make_mut(&mut self.access.view).record.withdrawn_credentials,
                ids,
            );
        }
    }

    /// Gives `key` to the administrator `admin`, unless it was used for an earlier recovery. A node that keeps
    /// restarting with the same key file must not restore the key after it has been revoked.
    pub(in crate::machine::meta) fn recover_admin(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        key: &v1::Credential,
    ) -> Applied {
        if self.access.has_recovered_with(key) {
            return Ok(Commit::Done(self.access.outcome(pb::AccessChange::default())));
        }
        let admin = self.access.put_admin(sink, time_us, key)?;
        self.commit(sink, admin);
        Ok(self.access.record_recovery(key))
    }
}
