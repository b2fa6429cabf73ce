//! Recovery of a cluster from its surviving nodes.

use std::sync::Arc;

use crate::admission::Admission;
use crate::control::Control;
use crate::control::recovery::RecoveryError;
use crate::wire::v1;
use crate::{Permission, RequestContext, ServiceError};

/// Handles requests that plan or perform a recovery. They work without a quorum, under the last known access rules.
pub struct RecoveryHandler {
    pub(crate) control: Arc<Control>,
    pub(crate) admission: Arc<Admission>,
}

impl RecoveryHandler {
    pub async fn recover(
        &self,
        context: &RequestContext,
        request: v1::RecoverRequest,
    ) -> Result<v1::RecoverResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::Admin)?;
        // Each step is idempotent, so it needs no request ID.
        Ok(self.control.recover(request, context.origin(String::new())).await?)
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
