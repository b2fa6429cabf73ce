//! Configuration and verification of the cluster's tier.

use mainstem_protocol::feature::Feature;

use super::integrity::IntegrityHandler;
use crate::base::reason;
use crate::broker::error::ReadError;
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError};

fn no_tier() -> ServiceError {
    ServiceError::new(
        reason::BAD_SETTINGS,
        "the cluster has no tier; set its location with `mainstem cluster tier set`",
    )
}

impl IntegrityHandler {
    async fn current_tier(&self) -> Result<Option<v1::Tier>, ServiceError> {
        self.control.catch_up().await?;
        let record = self.control.view().cluster().and_then(|cluster| cluster.tier);
        Ok(record.map(|tier| v1::Tier {
            location: tier.location,
            delete_after_us: tier.delete_after_us,
        }))
    }

    pub async fn get_tier(
        &self,
        context: &RequestContext,
        _: v1::GetTierRequest,
    ) -> Result<v1::GetTierResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OPERATE)?;
        Ok(v1::GetTierResponse {
            tier: self.current_tier().await?,
        })
    }

    /// Requires an administrator, because the owner of the location can read the messages.
    pub async fn set_tier(
        &self,
        context: &RequestContext,
        request: v1::SetTierRequest,
    ) -> Result<v1::SetTierResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        let current = self.current_tier().await?;
        if !Feature::Tiering.is_active(self.control.view().feature_level()) {
            return Err(ServiceError::new(
                reason::BAD_SETTINGS,
                "a tier needs cluster version 5; see `mainstem cluster upgrade`",
            ));
        }
        let location = match &request.location {
            Some(location) => Box::pin(self.tier.prepare(location)).await.map_err(ReadError::from)?,
            None => current.ok_or_else(no_tier)?.location,
        };
        let update = pb::UpdateTier {
            location: Some(location.clone()),
            delete_after_us: request.delete_after_us,
            swept_shards: Vec::new(),
        };
        let op = pb::meta_command::Op::UpdateTier(update);
        self.control
            .streams()
            .change_cluster(op, context.origin(String::new()))
            .await?;
        let tier = self.current_tier().await?;
        if request.claim {
            self.audit
                .record(context, "tier.claim", location, String::new())
                .await?;
            Box::pin(self.tier.claim()).await.map_err(ReadError::from)?;
        }
        Ok(v1::SetTierResponse { tier })
    }

    pub async fn verify_tier(
        &self,
        context: &RequestContext,
        request: v1::VerifyTierRequest,
    ) -> Result<v1::VerifyTierResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OPERATE)?;
        self.current_tier().await?.ok_or_else(no_tier)?;
        Ok(Box::pin(self.tier.verify(request)).await?)
    }
}
