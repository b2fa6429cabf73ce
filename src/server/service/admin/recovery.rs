//! Recovery of a cluster from its surviving nodes.

mod copies;

use std::sync::Arc;

use crate::admission::Admission;
use crate::broker::tier::Tier;
use crate::control::operations::Operations;
use crate::control::recovery::RecoveryError;
use crate::wire::v1;
use crate::{Permission, RequestContext, ServiceError};

/// Handles requests that plan or perform a recovery. They work without a quorum, under the last known access rules.
pub struct RecoveryHandler {
    pub(crate) operations: Arc<Operations>,
    pub(crate) tier: Arc<Tier>,
    pub(crate) admission: Arc<Admission>,
}

impl RecoveryHandler {
    pub async fn recover(
        &self,
        context: &RequestContext,
        request: v1::RecoverRequest,
    ) -> Result<v1::RecoverResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::Admin)?;
        let (control, is_plan) = (self.operations.control(), !request.accept_loss);
        // Each step is idempotent, so it needs no request ID.
        let mut response = control.recover(request, context.origin(String::new())).await?;
        if is_plan {
            self.compare_copies(&mut response).await;
        }
        Ok(response)
    }
}

impl From<RecoveryError> for ServiceError {
    fn from(error: RecoveryError) -> Self {
        if let RecoveryError::Catalog(error) = error {
            return error.into();
        }
        Self::new(error.reason(), error.to_string())
    }
}
