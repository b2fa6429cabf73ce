//! Administration of users, roles, issuers, quotas and the access mode. The catalog validates and applies the changes.

mod issuers;
mod page;
mod report;
pub(super) mod shared;

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::feature::Feature;

use self::page::Page;
use super::streams::check_request_id;
use crate::access::Denials;
use crate::admission::Admission;
use crate::base::reason;
use crate::control::Control;
use crate::control::operations::Operations;
use crate::control::view::AccessView;
use crate::model::access::{AUDIT_STREAM, SYSTEM_NAMESPACE, check_user_name};
use crate::namespace_quota::NamespaceQuotas;
use crate::wire::access::redacted;
use crate::wire::internal::meta_command::Op;
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError};

/// Maximum time that a change of the mode waits for the audit stream to be created.
const AUDIT_STREAM_TIMEOUT: Duration = Duration::from_secs(3);
/// Either action on all streams of a namespace allows viewing its quota.
pub(super) const VIEW_QUOTA_ACTIONS: &[v1::Action] = &[v1::Action::Observe, v1::Action::Manage];

fn required<T>(field: Option<T>, name: &str) -> Result<T, ServiceError> {
    field.ok_or_else(|| ServiceError::new(reason::BAD_REQUEST, format!("the request has no `{name}`")))
}

/// Handles requests that manage access control.
pub struct AccessHandler {
    control: Arc<Control>,
    operations: Arc<Operations>,
    admission: Arc<Admission>,
    namespace_quota: Arc<NamespaceQuotas>,
}

impl AccessHandler {
    /// Creates the handler, and offers this node's denials to the access reports of all nodes.
    pub(crate) fn new(
        operations: Arc<Operations>,
        admission: Arc<Admission>,
        namespace_quota: Arc<NamespaceQuotas>,
        denials: &Arc<Denials>,
    ) -> Arc<Self> {
        let control = operations.control().clone();
        // The reference is weak because the denial table may refer to the control plane.
        let denials = Arc::downgrade(denials);
        control.access().set_denial_source(move || {
            let counts = denials.upgrade().map(|denials| denials.snapshot());
            counts.map_or_else(pb::NodeDenials::default, |counts| pb::NodeDenials {
                rows: counts.denials,
                unlisted: counts.unlisted,
            })
        });
        Arc::new(Self {
            control,
            operations,
            admission,
            namespace_quota,
        })
    }

    /// Authorises and commits a change, and waits until the nodes have confirmed it.
    async fn change(
        &self,
        context: &RequestContext,
        request_id: String,
        op: Result<Op, ServiceError>,
    ) -> Result<(pb::AccessChange, Option<v1::Propagation>), ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        let origin = context.origin(check_request_id(request_id)?);
        let (change, propagation) = self.control.access().change(origin, op?).await?;
        Ok((change, Some(propagation)))
    }

    /// Authorises a read, and returns the access rules. They are this node's own copy, so that an administrator can
    /// inspect them while the catalog has no quorum. A change waits for all nodes, so that copy is normally current.
    fn read(&self, context: &RequestContext) -> Result<Arc<AccessView>, ServiceError> {
        self.admission.ensure_member(context, Permission::Admin)?;
        Ok(self.control.view().access())
    }

    /// Like [`read`](Self::read), for the rules that a backup contains.
    fn read_for_backup(&self, context: &RequestContext) -> Result<Arc<AccessView>, ServiceError> {
        let permission = context.either(Permission::BACKUP, Permission::Admin);
        self.admission.ensure_member(context, permission)?;
        Ok(self.control.view().access())
    }

    /// Removes the withdrawn and expired credentials from a user that is being restored, and the former names if the cluster
    /// cannot store them.
    async fn prepare_restore(&self, user: &mut v1::User) -> Result<(), ServiceError> {
        self.control.catch_up().await?;
        if !Feature::Owners.is_active(self.control.view().feature_level()) {
            user.former_names.clear();
        }
        user.former_names.sort_unstable();
        user.former_names.dedup();
        let (access, now_us) = (self.control.view().access(), self.admission.now_us());
        user.credentials.retain(|held| {
            // An unchanged user must not be reported as a conflict.
            let is_stored = access.credential(&held.id).is_some_and(|(_, stored)| stored == held);
            is_stored || (shared::is_worth_restoring(held, now_us) && !access.has_withdrawn(held))
        });
        Ok(())
    }

    fn administrators(&self, access: &AccessView) -> Vec<String> {
        let administrators = access.administrators(self.admission.now_us());
        administrators.map(|user| user.name().to_owned()).collect()
    }

    /// Waits until the catalog leader has created the audit stream, if the cluster needs one.
    async fn audit_stream_created(&self) {
        let view = self.control.view();
        let is_created = || {
            let stream = view.stream(SYSTEM_NAMESPACE, AUDIT_STREAM);
            stream.is_some_and(|stream| stream.state == v1::StreamState::Active)
        };
        let mut changes = view.watch();
        while view.access().is_audited() && !is_created() && changes.changed().await.is_ok() {}
    }

    pub async fn who_am_i(
        &self,
        context: &RequestContext,
        _: v1::WhoAmIRequest,
    ) -> Result<v1::WhoAmIResponse, ServiceError> {
        let access = self.control.view().access();
        let mut response = v1::WhoAmIResponse {
            user: context.user().to_owned(),
            credential_id: context.credential_id().to_owned(),
            mode: context.mode().into(),
            expires_us: context.expires_us(),
            token_subject: context.token_subject().to_owned(),
            login_issuers: crate::access::login_issuers(&access),
            ..v1::WhoAmIResponse::default()
        };
        if let Some(account) = context.account(&access).filter(|account| !account.is_disabled()) {
            let user = account.to_user(&access);
            response.roles.clone_from(&user.roles);
            response.quota = user.quota;
            response.grants = access.without_roles(user).grants;
        }
        Ok(response)
    }

    pub async fn renew_sessions(
        &self,
        context: &RequestContext,
        request: v1::RenewSessionsRequest,
    ) -> Result<v1::RenewSessionsResponse, ServiceError> {
        let renewed = context.renew_sessions(&request.renewal_id)?;
        Ok(v1::RenewSessionsResponse { renewed })
    }

    pub async fn set_access_mode(
        &self,
        context: &RequestContext,
        request: v1::SetAccessModeRequest,
    ) -> Result<v1::SetAccessModeResponse, ServiceError> {
        self.admission
            .ensure_accepting_changes(&context.uncounted(), Permission::Admin)?;
        let op = match self.control.access().find_mode_conflict(request.mode()).await {
            Some((node, conflict)) => Err(ServiceError::new(
                reason::BAD_REQUEST,
                format!("the mode was not changed, because of the configuration of node {node:?}: {conflict}"),
            )),
            None => Ok(Op::SetAccessMode(request.mode)),
        };
        let (change, propagation) = self.change(context, request.request_id, op).await?;
        // Let the caller read the audit stream next. The mode has changed even if the stream takes longer to create.
        let _ = tokio::time::timeout(AUDIT_STREAM_TIMEOUT, self.audit_stream_created()).await;
        Ok(v1::SetAccessModeResponse {
            previous_mode: change.previous_mode,
            administrators: self.administrators(&self.control.view().access()),
            propagation,
        })
    }

    pub async fn get_access_report(
        &self,
        context: &RequestContext,
        _: v1::GetAccessReportRequest,
    ) -> Result<v1::GetAccessReportResponse, ServiceError> {
        let access = self.read(context)?;
        let (tables, silent_nodes) = self.control.access().collect_denials().await;
        let (denials, unlisted) = report::merge(&access, tables);
        Ok(v1::GetAccessReportResponse {
            mode: access.mode().into(),
            mode_since_us: access.mode_since_us(),
            denials,
            unlisted,
            silent_nodes,
            administrators: self.administrators(&access),
        })
    }

    pub async fn create_user(
        &self,
        context: &RequestContext,
        request: v1::CreateUserRequest,
    ) -> Result<v1::CreateUserResponse, ServiceError> {
        let mut user = required(request.user, "user");
        if request.restored
            && let Ok(user) = &mut user
        {
            self.admission
                .ensure_accepting_changes(&context.uncounted(), Permission::Admin)?;
            self.prepare_restore(user).await?;
        } else if let Ok(user) = &user {
            self.check_issuers(context, &user.credentials).await?;
        }
        let op = user.map(Op::CreateUser);
        let (change, propagation) = self.change(context, request.request_id, op).await?;
        Ok(v1::CreateUserResponse {
            user: change.user,
            existed: change.existed,
            propagation,
        })
    }

    pub async fn get_user(
        &self,
        context: &RequestContext,
        request: v1::GetUserRequest,
    ) -> Result<v1::GetUserResponse, ServiceError> {
        let (mut access, name) = (self.read(context)?, &request.name);
        // Validate the name before it appears in an error, because it may be a key that was passed by mistake.
        check_user_name(name)
            .map_err(|why| ServiceError::new(reason::BAD_USER, format!("invalid user name: {why}")))?;
        if access.effective_user(name).is_none() {
            self.control.catch_up().await?;
            access = self.control.view().access();
        }
        let user = access.effective_user(name).ok_or_else(|| {
            let message = format!("there is no user {name:?}; `mainstem user ls` lists the users");
            ServiceError::new(reason::USER_NOT_FOUND, message)
        })?;
        Ok(v1::GetUserResponse {
            user: Some(redacted(&user)),
        })
    }

    pub async fn list_users(
        &self,
        context: &RequestContext,
        request: v1::ListUsersRequest,
    ) -> Result<v1::ListUsersResponse, ServiceError> {
        let access = self.read(context)?;
        let users = access.effective_users_after(&request.page_token).map(|mut user| {
            if request.local_grants_only {
                user.grants = access
                    .user(&user.name)
                    .map(|local| local.record.grants.clone())
                    .unwrap_or_default();
            }
            redacted(&user)
        });
        let page = Page::of(users, request.page_size, |user| &user.name)?;
        Ok(v1::ListUsersResponse {
            users: page.items,
            next_page_token: page.next_token,
        })
    }

    pub async fn update_user(
        &self,
        context: &RequestContext,
        mut request: v1::UpdateUserRequest,
    ) -> Result<v1::UpdateUserResponse, ServiceError> {
        self.check_issuers(context, &request.add_credentials).await?;
        let request_id = std::mem::take(&mut request.request_id);
        let (change, propagation) = self.change(context, request_id, Ok(Op::UpdateUser(request))).await?;
        Ok(v1::UpdateUserResponse {
            user: change.user,
            propagation,
        })
    }

    pub async fn delete_user(
        &self,
        context: &RequestContext,
        request: v1::DeleteUserRequest,
    ) -> Result<v1::DeleteUserResponse, ServiceError> {
        let op = Ok(Op::DeleteUser(request.name));
        let (_, propagation) = self.change(context, request.request_id, op).await?;
        Ok(v1::DeleteUserResponse { propagation })
    }

    pub async fn create_role(
        &self,
        context: &RequestContext,
        request: v1::CreateRoleRequest,
    ) -> Result<v1::CreateRoleResponse, ServiceError> {
        let op = required(request.role, "role").map(Op::CreateRole);
        let (change, propagation) = self.change(context, request.request_id, op).await?;
        Ok(v1::CreateRoleResponse {
            role: change.role,
            existed: change.existed,
            propagation,
        })
    }

    pub async fn list_roles(
        &self,
        context: &RequestContext,
        request: v1::ListRolesRequest,
    ) -> Result<v1::ListRolesResponse, ServiceError> {
        let access = self.read_for_backup(context)?;
        let roles = access.roles_after(&request.page_token).map(|role| role.record.clone());
        let page = Page::of(roles, request.page_size, |role| &role.name)?;
        Ok(v1::ListRolesResponse {
            roles: page.items,
            next_page_token: page.next_token,
        })
    }

    pub async fn update_role(
        &self,
        context: &RequestContext,
        mut request: v1::UpdateRoleRequest,
    ) -> Result<v1::UpdateRoleResponse, ServiceError> {
        let request_id = std::mem::take(&mut request.request_id);
        let (change, propagation) = self.change(context, request_id, Ok(Op::UpdateRole(request))).await?;
        Ok(v1::UpdateRoleResponse {
            role: change.role,
            propagation,
        })
    }

    pub async fn delete_role(
        &self,
        context: &RequestContext,
        request: v1::DeleteRoleRequest,
    ) -> Result<v1::DeleteRoleResponse, ServiceError> {
        let op = Ok(Op::DeleteRole(request.name));
        let (_, propagation) = self.change(context, request.request_id, op).await?;
        Ok(v1::DeleteRoleResponse { propagation })
    }

    pub async fn set_namespace_quota(
        &self,
        context: &RequestContext,
        request: v1::SetNamespaceQuotaRequest,
    ) -> Result<v1::SetNamespaceQuotaResponse, ServiceError> {
        let op = required(request.quota, "quota").map(Op::SetNamespaceQuota);
        let (_, propagation) = self.change(context, request.request_id, op).await?;
        Ok(v1::SetNamespaceQuotaResponse { propagation })
    }

    pub async fn list_namespace_quotas(
        &self,
        context: &RequestContext,
        _: v1::ListNamespaceQuotasRequest,
    ) -> Result<v1::ListNamespaceQuotasResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::Connect)?;
        let access = self.control.view().access();
        // Only a grant whose stream pattern is `*` matches this name, so the caller may see every stream in the usage.
        let is_visible =
            |quota: &&v1::NamespaceQuota| context.allows(Permission::any_of(VIEW_QUOTA_ACTIONS, &quota.namespace, "*"));
        let quotas: Vec<&v1::NamespaceQuota> = access.quotas().filter(is_visible).collect();
        let names: Vec<&str> = quotas.iter().map(|quota| quota.namespace.as_str()).collect();
        let usage = self.namespace_quota.usage(&names).await;
        let namespaces = quotas.into_iter().zip(usage).map(|(quota, usage)| v1::NamespaceUsage {
            quota: Some(quota.clone()),
            streams: usage.streams,
            bytes: usage.bytes,
        });
        Ok(v1::ListNamespaceQuotasResponse {
            namespaces: namespaces.collect(),
        })
    }
}
