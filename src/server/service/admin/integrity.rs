//! Verification of stored data, and deletion of lost batches.

use std::sync::Arc;

use crate::admission::Admission;
use crate::broker::tier::Tier;
use crate::control::Control;
use crate::model::{Sequence, ShardId};
use crate::wire::v1;
use crate::{AuditLog, Permission, RequestContext, ServiceError};

/// Handles requests about damaged data and about the tier.
pub struct IntegrityHandler {
    pub(crate) control: Arc<Control>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) audit: Arc<AuditLog>,
    pub(crate) tier: Arc<Tier>,
}

impl IntegrityHandler {
    pub async fn verify_data(
        &self,
        context: &RequestContext,
        request: v1::VerifyDataRequest,
    ) -> Result<v1::VerifyDataResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OPERATE)?;
        Ok(self.control.integrity().verify(request).await)
    }

    /// Requires an administrator, because it overrides a stream's restrictions and the shard may have no stream.
    pub async fn accept_loss(
        &self,
        context: &RequestContext,
        request: v1::AcceptLossRequest,
    ) -> Result<v1::AcceptLossResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        let detail = format!("the batch at sequence {}", request.first_sequence);
        self.audit
            .record(context, "shard.accept_loss", request.shard_id.to_string(), detail)
            .await?;
        if request.object.is_empty() {
            let accepted = self.control.integrity().accept_loss(request).await;
            accepted.map_err(|error| ServiceError::new(error.reason(), error.to_string()))?;
        } else {
            Box::pin(
                self.tier
                    .accept_loss(ShardId::new(request.shard_id), Sequence::new(request.first_sequence)),
            )
            .await?;
        }
        Ok(v1::AcceptLossResponse::default())
    }
}
