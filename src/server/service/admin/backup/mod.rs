//! Backup and restore: exports shards as opaque pieces, stores such pieces in a new stream, and records successful
//! runs. The client-side library in `src/backup` stores the pieces.

mod consumers;
pub(crate) mod export;
pub mod import;
pub(crate) mod piece;
mod proposed_tails;
pub(crate) mod recovery;
pub(super) mod restore;
mod stored;

use std::sync::Arc;

use prost::Message;

use self::proposed_tails::ProposedTails;
use super::streams::{StreamHandler, check_request_id};
use crate::admission::Admission;
use crate::base::reason;
use crate::broker::Broker;
use crate::broker::tier::Tier;
use crate::consume::directory::ConsumerDirectory;
use crate::control::Control;
use crate::control::view::StreamView;
use crate::machine::meta::is_backup_overdue;
use crate::topology::Topology;
use crate::wire::v1;
use crate::{AuditLog, NamespaceQuotas, Permission, RequestContext, ServiceError};

/// A page of users ends once it has this size.
const USER_PAGE_BYTES: usize = 2 << 20;

/// Handles requests that back up and restore streams.
pub struct BackupHandler {
    pub(crate) broker: Arc<Broker>,
    pub(crate) control: Arc<Control>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) streams: Arc<StreamHandler>,
    pub(crate) directory: Arc<ConsumerDirectory>,
    pub(crate) namespace_quota: Arc<NamespaceQuotas>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) tier: Arc<Tier>,
    pub(crate) audit: Arc<AuditLog>,
    pub(crate) proposed_tails: ProposedTails,
}

fn bad_request(message: impl Into<String>) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, message)
}

impl BackupHandler {
    /// Looks up an active stream, which may be one that is being restored. Fails unless it has the expected ID.
    async fn stream_with_id(&self, namespace: &str, name: &str, id: &str) -> Result<Arc<StreamView>, ServiceError> {
        if id.is_empty() {
            return Err(bad_request("the request has no `stream_id`"));
        }
        let has_id = |stream: &StreamView| stream.id.to_string() == id;
        if let Ok(stream) = self.broker.stream(namespace, name)
            && has_id(&stream)
        {
            return Ok(stream);
        }
        self.control.catch_up().await?;
        let stream = self.broker.stream(namespace, name)?;
        if has_id(&stream) {
            return Ok(stream);
        }
        let message = format!("the name {name:?} now belongs to another stream");
        Err(ServiceError::new(reason::STREAM_NOT_FOUND, message))
    }

    pub async fn export_users(
        &self,
        context: &RequestContext,
        request: v1::ExportUsersRequest,
    ) -> Result<v1::ExportUsersResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::BACKUP)?;
        self.audit
            .record_hourly(context, "backup.export_users", String::new())
            .await?;
        // A stale copy of the catalog could put a revoked key into the backup.
        self.control.catch_up().await?;
        let access = self.control.view().access();
        let (mut response, mut bytes) = (v1::ExportUsersResponse::default(), 0);
        let users: Box<dyn Iterator<Item = v1::User>> = if request.carried {
            // An expired key counts, because its user may still own sources and schedules.
            let all = access
                .effective_users_after(&request.page_token)
                .filter(|user| user.name.contains('/') && !user.credentials.is_empty());
            Box::new(
                all.map(|user| super::access::shared::restorable(access.without_roles(user), self.admission.now_us())),
            )
        } else {
            Box::new(access.users_after(&request.page_token).map(|user| {
                let mut user = user.record.clone();
                // Another cluster's user cannot be created with keys. They are in the list of carried users.
                if user.name.contains('/') {
                    user.credentials.clear();
                }
                user
            }))
        };
        for user in users {
            if bytes >= USER_PAGE_BYTES {
                response.next_page_token = response.users.last().map(|last| last.name.clone()).unwrap_or_default();
                break;
            }
            bytes += user.encoded_len();
            response.users.push(user);
        }
        Ok(response)
    }

    pub async fn record_backup(
        &self,
        context: &RequestContext,
        request: v1::RecordBackupRequest,
    ) -> Result<v1::RecordBackupResponse, ServiceError> {
        let permission = context.either(Permission::OPERATE, Permission::BACKUP);
        self.admission.ensure_accepting_changes(context, permission)?;
        let backup = request
            .backup
            .ok_or_else(|| bad_request("the request has no `backup`"))?;
        let origin = context.origin(check_request_id(request.request_id)?);
        self.control.streams().record_backup(backup, origin).await?;
        Ok(v1::RecordBackupResponse {})
    }

    /// Returns the recorded backups, after a read barrier on the catalog.
    async fn recorded(&self) -> Result<Vec<v1::BackupRecord>, ServiceError> {
        self.control.catch_up().await?;
        Ok(self.broker.view().cluster().unwrap_or_default().backups)
    }

    pub async fn list_backups(
        &self,
        context: &RequestContext,
        _: v1::ListBackupsRequest,
    ) -> Result<v1::ListBackupsResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        let backups = self.recorded().await?;
        let now_us = self.admission.now_us();
        let overdue = backups.iter().filter(|backup| is_backup_overdue(backup, now_us));
        let overdue = overdue.map(|backup| backup.name.clone()).collect();
        Ok(v1::ListBackupsResponse { backups, overdue })
    }

    pub async fn forget_backup(
        &self,
        context: &RequestContext,
        request: v1::ForgetBackupRequest,
    ) -> Result<v1::ForgetBackupResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let origin = context.origin(check_request_id(request.request_id)?);
        if !self.recorded().await?.iter().any(|backup| backup.name == request.name) {
            let message = format!("the cluster has no record of a backup named {:?}", request.name);
            return Err(ServiceError::new(reason::BACKUP_NOT_FOUND, message));
        }
        self.control.streams().forget_backup(request.name, origin).await?;
        Ok(v1::ForgetBackupResponse {})
    }
}
