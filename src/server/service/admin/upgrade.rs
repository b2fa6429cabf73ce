//! Inspection and control of cluster upgrades.

use std::sync::Arc;

use crate::admission::Admission;
use crate::base::reason;
use crate::control::upgrade::{UpgradeError, Upgrades};
use crate::wire::v1;
use crate::{Permission, RequestContext, ServiceError};

/// Handles requests that show, hold, release or finish an upgrade.
pub struct UpgradeHandler {
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) admission: Arc<Admission>,
}

impl UpgradeHandler {
    pub async fn get_upgrade(
        &self,
        context: &RequestContext,
        _: v1::GetUpgradeRequest,
    ) -> Result<v1::GetUpgradeResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        let upgrade = Some(self.upgrades.status().await);
        Ok(v1::GetUpgradeResponse { upgrade })
    }

    pub async fn update_upgrade(
        &self,
        context: &RequestContext,
        request: v1::UpdateUpgradeRequest,
    ) -> Result<v1::UpdateUpgradeResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let origin = context.origin(String::new());
        match request.action() {
            v1::UpgradeAction::Hold => self.upgrades.hold(origin).await?,
            v1::UpgradeAction::Release => self.upgrades.release(origin).await?,
            v1::UpgradeAction::Finish => self.upgrades.finish(origin).await?,
            v1::UpgradeAction::Unspecified => {
                let message = "specify the action: hold, release or finish";
                return Err(ServiceError::new(reason::BAD_REQUEST, message));
            }
        }
        let upgrade = Some(self.upgrades.status().await);
        Ok(v1::UpdateUpgradeResponse { upgrade })
    }
}

impl From<UpgradeError> for ServiceError {
    fn from(error: UpgradeError) -> Self {
        if let UpgradeError::Catalog(error) = error {
            return error.into();
        }
        Self::new(error.reason(), error.to_string())
    }
}
