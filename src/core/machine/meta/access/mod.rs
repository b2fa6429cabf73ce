//! The access rules in the catalog: the access mode, users, roles, issuers and namespace quotas.
//!
//! The catalog only stores the rules and keeps them consistent. The `service` layer enforces them.
//!
//! | Rule | Reason |
//! |---|---|
//! | A key ID or certificate name belongs to one user. | Authentication is one lookup. |
//! | A role cannot be deleted while a user has it. | A later role with the same name would apply to that user. |
//! | Only an administrator can close a cluster, and a closed cluster keeps one. | The operator would be locked out. |
//! | The catalog enforces the stream quota. | Concurrent requests on different nodes cannot exceed it. |
//!
//! The stream quota applies when a stream or mirror is created or restored, and removed streams do not count. The keys
//! of the last administrator can still expire, which requires a recovery key.

mod account;
mod carried;
mod issuers;
mod link_scope;
mod roles;
mod users;
mod validate;
mod view;

use std::sync::Arc;

use mainstem_protocol::feature::Feature;
use prost::Message;

use super::commit::{Applied, Commit};
use super::stream_table::StreamTable;
use super::{MetaOutcome, MetaRejection, audit};
use crate::machine::LoadError;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::Revision;
use crate::model::access::password::is_password_id;
use crate::model::limits::NAMESPACE_QUOTAS_MAX;
use crate::wire::access::{Grant, GrantSet, RevokeError, is_narrow, token_match};
use crate::wire::internal::v1::{self as pb, meta_command::Op};
use crate::wire::v1::{self, AccessMode};
pub use account::{Account, Route};
pub use link_scope::{LinkScope, Resource};
use validate::bad_grant;
pub use validate::{CARRY_USERS_MAX, check_carried_user};
pub use view::{AccessView, RoleView, UserView};
use view::{can_administer, is_valid};

/// The administrator that a closed cluster is created with, and that receives a recovered key.
pub const ADMIN_USER: &str = "admin";

/// Validates a command as far as possible without the catalog's state. Returns whether the command requires
/// `FrozenRule::AccessControl`.
pub fn check_access_command(op: &Op) -> Result<bool, MetaRejection> {
    match op {
        Op::CreateUser(user) => validate::new_user(user)?,
        Op::UpdateUser(update) => validate::user_update(update)?,
        Op::CarryUsers(carry) => validate::carried_users(carry)?,
        Op::DeleteUser(name) => validate::user_name(name)?,
        Op::CreateRole(role) => {
            validate::custom_role_name(&role.name)?;
            validate::grants(&role.grants)?;
        }
        Op::UpdateRole(update) => {
            validate::custom_role_name(&update.name)?;
            validate::grants(&update.add_grants)?;
            validate::grants(&update.remove_grants)?;
        }
        Op::DeleteRole(name) => validate::custom_role_name(name)?,
        Op::SetIssuer(request) => issuers::check_issuer(request.issuer.as_ref())?,
        Op::RefreshIssuer(refresh) => issuers::check_state(refresh.state.as_ref())?,
        Op::DeleteIssuer(name) => issuers::check_name(name)?,
        Op::SetAccessMode(mode) => validate::mode(*mode).map(drop)?,
        Op::SetNamespaceQuota(quota) => validate::quota_namespace(quota).map(drop)?,
        Op::UpdateRegionPolicy(_) | Op::UpdateLink(_) => {}
        Op::RecoverAdmin(key) => validate::admin_key(key)?,
        Op::RecordBackup(backup) => super::backups::check_record(backup)?,
        Op::ForgetBackup(name) => super::backups::check_name(name)?,
        Op::DropQuarantined(_) | Op::DropLostGroup(_) | Op::UpdateDirectory(_) => {}
        Op::RemoveLostNodes(_) | Op::RecoverGroups(_) => {}
        Op::RecordAudit(record) => audit::check_events(&record.events)?,
        Op::TrimAudit(_) | Op::EnsureAuditStream(_) => {}
        Op::InitCluster(init) => {
            if let Some(key) = &init.admin {
                validate::admin_key(key)?;
                if !FrozenRule::AccessControl.is_active(init.cluster_version) {
                    return Err(MetaRejection::UpgradeNeeded {
                        needed: FrozenRule::AccessControl.version(),
                        active: init.cluster_version.max(1),
                    });
                }
            }
            return Ok(false);
        }
        Op::RegisterNode(_)
        | Op::CreateStream(_)
        | Op::ActivateStream(_)
        | Op::UpdateStream(_)
        | Op::RemoveStream(_)
        | Op::UndeleteStream(_)
        | Op::ForgetStream(_)
        | Op::JoinNode(_)
        | Op::DrainNode(_)
        | Op::UndrainNode(_)
        | Op::RemoveNode(_)
        | Op::SetClusterVersion(_)
        | Op::Migrate(_)
        | Op::UpdateSettings(_)
        | Op::SetMetaVoters(_)
        | Op::ReplaceMetaReplica(_)
        | Op::GroupFormed(_)
        | Op::PlanReplicaChange(_)
        | Op::ReplicaCaughtUp(_)
        | Op::ChangeCommitted(_)
        | Op::AbortChange(_)
        | Op::ReplicaGone(_)
        | Op::PlanShardMove(_)
        | Op::SplitGroup(_)
        | Op::UpdateTier(_)
        | Op::ShardSealed(_)
        | Op::ShardAdopted(_)
        | Op::ShardMoveDone(_)
        | Op::AbortShardMove(_)
        | Op::GiveUpShardMove(_)
        | Op::ShardsUpdated(_)
        | Op::SetRemote(_)
        | Op::RemoveRemote(_)
        | Op::PinRemote(_)
        | Op::SetCopy(_)
        | Op::SetAside(_)
        | Op::Rescued(_) => return Ok(false),
    }
    Ok(true)
}

/// Returns whether a command requires [`FrozenRule::Passwords`].
pub(super) fn adds_password(op: &Op) -> bool {
    let is_password = |added: &v1::Credential| {
        is_password_id(&added.id) && matches!(added.kind, Some(v1::credential::Kind::KeySha256(_)))
    };
    matches!(op, Op::CreateUser(user) if user.credentials.iter().any(is_password))
        || matches!(op, Op::UpdateUser(update) if update.add_credentials.iter().any(is_password))
}

/// Returns the features that must be active before an access command may enter the log or be applied.
pub fn access_features(op: &Op) -> impl Iterator<Item = Feature> + use<> {
    let tokens = needs_tokens(op).then_some(Feature::Tokens);
    let grants = has_narrow_grant(op).then_some(Feature::NarrowGrants);
    let owners = has_former_name(op).then_some(Feature::Owners);
    tokens.into_iter().chain(grants).chain(owners)
}

fn has_former_name(op: &Op) -> bool {
    matches!(op, Op::CreateUser(user) if !user.former_names.is_empty())
        || matches!(op, Op::CarryUsers(carry) if carry.stored.iter().any(|user| !user.former_names.is_empty()))
}

fn has_narrow_grant(op: &Op) -> bool {
    let has = |grants: &[v1::Grant]| grants.iter().any(is_narrow);
    matches!(op, Op::CreateUser(user) if has(&user.grants))
        || matches!(op, Op::UpdateUser(update) if has(&update.add_grants) || has(&update.remove_grants))
        || matches!(op, Op::CreateRole(role) if has(&role.grants))
        || matches!(op, Op::UpdateRole(update) if has(&update.add_grants) || has(&update.remove_grants))
        || matches!(op, Op::CarryUsers(carry) if carry.stored.iter().any(|user| has(&user.grants)))
}

fn needs_tokens(op: &Op) -> bool {
    let has_token = |added: &[v1::Credential]| added.iter().any(|added| token_match(added).is_some());
    matches!(op, Op::SetIssuer(_) | Op::RefreshIssuer(_) | Op::DeleteIssuer(_))
        || matches!(op, Op::CreateUser(user) if has_token(&user.credentials))
        || matches!(op, Op::UpdateUser(update) if has_token(&update.add_credentials))
        || matches!(op, Op::CarryUsers(carry) if carry.stored.iter().any(|user| has_token(&user.credentials)))
}

/// Returns whether a command can only reduce what callers may do. No full table may block such a command.
pub(super) fn only_revokes(op: &Op) -> bool {
    if let Op::UpdateUser(update) = op {
        let adds = !update.add_roles.is_empty() || !update.add_grants.is_empty() || !update.add_credentials.is_empty();
        return !adds && update.quota.is_none() && update.disabled != Some(false);
    }
    matches!(
        op,
        Op::DeleteUser(_) | Op::DeleteRole(_) | Op::DeleteIssuer(_) | Op::RemoveRemote(_)
    ) || matches!(op, Op::UpdateRole(update) if update.add_grants.is_empty())
        || matches!(op, Op::SetAccessMode(mode) if *mode == i32::from(AccessMode::Closed))
}

/// Returns the grants of `holder` after removing and then adding grants. `roles` are used only to explain an error.
fn changed_grants<'a>(
    holder: &str,
    held: &[v1::Grant],
    (removed, added): (&[v1::Grant], &[v1::Grant]),
    mut roles: impl Iterator<Item = &'a RoleView>,
) -> Result<Vec<v1::Grant>, MetaRejection> {
    let mut grants = GrantSet::parse(held).map_err(bad_grant)?;
    match grants.remove(&GrantSet::parse(removed).map_err(bad_grant)?) {
        Ok(()) => {}
        Err(RevokeError::NotGranted { requested }) => {
            let includes = |grant: &Grant| {
                requested.actions.iter().all(|action| grant.actions.contains(action))
                    && grant.namespace.covers(&requested.namespace)
                    && grant.stream.covers(&requested.stream)
                    && requested.subjects.iter().all(|filter| grant.covers_subject(filter))
            };
            let why = match roles.find(|role| role.grants.iter().any(includes)) {
                Some(role) => format!(
                    "{holder} has {requested} through the role {:?}, not as its own grant",
                    role.record.name
                ),
                None => format!("{holder} has no grant of {requested}"),
            };
            return Err(MetaRejection::NotGranted { why });
        }
        Err(error @ (RevokeError::InsideBroader { .. } | RevokeError::Overlaps { .. })) => {
            return Err(bad_grant(error));
        }
    }
    // A removal can split a grant in two, but must succeed even at the limit.
    if !added.is_empty() {
        grants.add(added).map_err(bad_grant)?;
        grants.check_limits().map_err(bad_grant)?;
    }
    Ok(grants.to_proto())
}

/// The catalog's current access rules. A change copies only the entries that earlier snapshots still share.
#[derive(Debug, Default)]
pub(super) struct AccessRules {
    view: Arc<AccessView>,
}

impl AccessRules {
    pub fn view(&self) -> &Arc<AccessView> {
        &self.view
    }

    pub fn load_record(&mut self, key: &[u8], bytes: &[u8]) -> Result<(), LoadError> {
        if !key.is_empty() {
            return Arc::make_mut(&mut self.view).load_copy(bytes);
        }
        Arc::make_mut(&mut self.view).record =
            pb::AccessRecord::decode(bytes).map_err(|error| LoadError::new("the access mode", error))?;
        Ok(())
    }

    pub fn load_user(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let user = v1::User::decode(bytes).map_err(|error| LoadError::new("a user", error))?;
        Arc::make_mut(&mut self.view)
            .insert_user(user)
            .map_err(|error| LoadError::new("a user", error))
    }

    pub fn load_role(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let role = v1::Role::decode(bytes).map_err(|error| LoadError::new("a role", error))?;
        Arc::make_mut(&mut self.view)
            .insert_role(role)
            .map_err(|error| LoadError::new("a role", error))
    }

    pub fn load_quota(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let quota = v1::NamespaceQuota::decode(bytes).map_err(|error| LoadError::new("a quota", error))?;
        Arc::make_mut(&mut self.view)
            .quotas
            .insert(quota.namespace.as_str().into(), Arc::new(quota));
        Ok(())
    }

    pub fn store_revision(&mut self, sink: &mut dyn ShardSink, revision: Revision) {
        let record = &mut Arc::make_mut(&mut self.view).record;
        record.revision = revision.get();
        sink.put_meta(MetaKind::Access, b"", &record.encode_to_vec());
    }

    pub fn outcome(&self, change: pb::AccessChange) -> MetaOutcome {
        MetaOutcome::AccessChanged(Arc::new(pb::AccessChange {
            revision: self.view.revision(),
            ..change
        }))
    }

    pub fn set_mode(&mut self, time_us: u64, by: Option<&pb::Actor>, mode: i32) -> Applied {
        let (previous, mode) = (self.view.mode(), validate::mode(mode)?);
        let change = pb::AccessChange {
            previous_mode: previous.into(),
            ..pb::AccessChange::default()
        };
        if mode == previous {
            return Ok(Commit::Done(self.outcome(change)));
        }
        if mode == AccessMode::Closed {
            self.check_may_close(time_us, by)?;
        }
        let record = &mut Arc::make_mut(&mut self.view).record;
        record.set_mode(mode);
        record.mode_since_us = time_us;
        // The initial mode is open, so the first change is the one that leaves it.
        record.audited = true;
        Ok(Commit::Access(change))
    }

    /// Checks that the caller could open the cluster again. The credential may have been revoked since the proposing
    /// node authenticated it.
    fn check_may_close(&self, time_us: u64, by: Option<&pb::Actor>) -> Result<(), MetaRejection> {
        let reject = |why: &str| Err(MetaRejection::LastAdministrator { why: why.to_owned() });
        if self.view.administrators(time_us).next().is_none() {
            return reject(
                "the cluster cannot be closed, because it has no enabled administrator with a valid credential; run \
                 `mainstem user create NAME --role admin`",
            );
        }
        let is_administrator = |by: &pb::Actor| {
            self.view
                .credential(&by.credential_id)
                .is_some_and(|(user, credential)| {
                    user.name() == by.user && can_administer(&user.record, time_us) && is_valid(credential, time_us)
                })
        };
        if by.is_some_and(|by| !is_administrator(by)) {
            return reject(
                "only an administrator of this cluster can close it; repeat the request with an administrator's key \
                 or certificate",
            );
        }
        Ok(())
    }

    pub fn set_namespace_quota(&mut self, sink: &mut dyn ShardSink, requested: &v1::NamespaceQuota) -> Applied {
        let namespace = validate::quota_namespace(requested)?;
        let quota = (requested.streams > 0 || requested.bytes > 0).then(|| v1::NamespaceQuota {
            namespace: namespace.clone(),
            ..requested.clone()
        });
        let current = self.view.quota(&namespace);
        if current == quota.as_ref() {
            return Ok(Commit::Done(self.outcome(pb::AccessChange::default())));
        }
        if current.is_none() && self.view.quotas.len() >= NAMESPACE_QUOTAS_MAX {
            return Err(MetaRejection::TooMany {
                what: "namespace quotas",
                max: NAMESPACE_QUOTAS_MAX as u64,
            });
        }
        let quotas = &mut Arc::make_mut(&mut self.view).quotas;
        match quota {
            Some(quota) => {
                sink.put_meta(MetaKind::NamespaceQuota, namespace.as_bytes(), &quota.encode_to_vec());
                quotas.insert(namespace.into(), Arc::new(quota));
            }
            None => {
                sink.drop_meta(MetaKind::NamespaceQuota, namespace.as_bytes());
                quotas.remove(namespace.as_str());
            }
        }
        Ok(Commit::Access(pb::AccessChange::default()))
    }

    /// Checks that a namespace's quota allows one more stream. Removed streams do not count.
    pub fn check_stream_quota(&self, streams: &StreamTable, namespace: &str) -> Result<(), MetaRejection> {
        let max = self.view.quota(namespace).map_or(0, |quota| quota.streams);
        if max > 0 && streams.count_in(namespace) >= max as usize {
            return Err(MetaRejection::StreamQuota {
                namespace: namespace.to_owned(),
                max,
            });
        }
        Ok(())
    }
}
