//! Inspection and deletion of quarantined shards.

use std::sync::Arc;

use crate::admission::Admission;
use crate::control::Control;
use crate::wire::{internal as pb, v1};
use crate::{AuditLog, Permission, RequestContext, ServiceError};

/// Handles requests about quarantined shards. They require an administrator, because grants apply to stream names and a
/// quarantined shard may have no stream.
pub struct QuarantineHandler {
    pub(crate) control: Arc<Control>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) audit: Arc<AuditLog>,
}

impl QuarantineHandler {
    pub async fn list_quarantined(
        &self,
        context: &RequestContext,
        request: v1::ListQuarantinedRequest,
    ) -> Result<v1::ListQuarantinedResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::Admin)?;
        Ok(self.control.list_quarantined(request.shard_id).await)
    }

    pub async fn read_quarantined(
        &self,
        context: &RequestContext,
        request: v1::ReadQuarantinedRequest,
    ) -> Result<v1::ReadQuarantinedResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::Admin)?;
        let target = request.shard_id.to_string();
        let page = self.control.read_quarantined(request).await;
        let page = page.map_err(|error| ServiceError::new(error.reason(), error.to_string()))?;
        // A count needs no quorum, which a recovery may not have.
        self.audit.count(context, "quarantine.read", &target);
        Ok(page)
    }

    pub async fn drop_quarantined(
        &self,
        context: &RequestContext,
        request: v1::DropQuarantinedRequest,
    ) -> Result<v1::DropQuarantinedResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        let tombstone = pb::ShardTombstone {
            shard_id: request.shard_id,
            group_id: request.group_id,
        };
        // The command is idempotent, so it needs no request ID.
        self.control
            .drop_quarantined(tombstone, context.origin(String::new()))
            .await?;
        Ok(v1::DropQuarantinedResponse {})
    }
}
