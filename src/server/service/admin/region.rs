//! Administration of region policies and of the options of links.

use super::remotes::LinkHandler;
use super::streams::check_request_id;
use crate::base::reason;
use crate::wire::internal::update_region_policy::Change;
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError};

impl LinkHandler {
    pub async fn set_link_sharing(
        &self,
        context: &RequestContext,
        request: v1::SetLinkSharingRequest,
    ) -> Result<v1::SetLinkSharingResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let Some(v1::Sharing { names, users, .. }) = request.sharing else {
            return Err(ServiceError::new(reason::BAD_REQUEST, "specify the sharing options"));
        };
        if users
            != self
                .operations
                .record_with_link(&request.cluster)
                .await?
                .sharing(&request.cluster)
                .users
        {
            context.require(Permission::Admin)?;
        }
        let update = pb::UpdateLink {
            cluster: request.cluster,
            sharing: Some(pb::LinkSharing { names, users }),
            ..pb::UpdateLink::default()
        };
        let origin = context.origin(check_request_id(request.request_id)?);
        self.operations.update_link(update, origin).await?;
        Ok(v1::SetLinkSharingResponse::default())
    }

    pub async fn list_link_policies(
        &self,
        context: &RequestContext,
        _: v1::ListLinkPoliciesRequest,
    ) -> Result<v1::ListLinkPoliciesResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        Ok(v1::ListLinkPoliciesResponse {
            links: self.operations.link_policies(),
        })
    }

    pub async fn get_protection(
        &self,
        context: &RequestContext,
        request: v1::GetProtectionRequest,
    ) -> Result<v1::GetProtectionResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        Ok(self.operations.protection(&request.cluster).await?)
    }

    pub async fn record_failover(
        &self,
        context: &RequestContext,
        request: v1::RecordFailoverRequest,
    ) -> Result<v1::RecordFailoverResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let update = pb::UpdateLink {
            cluster: request.cluster.clone(),
            record_failover: Some(request),
            ..pb::UpdateLink::default()
        };
        self.operations
            .update_link(update, context.origin(String::new()))
            .await?;
        Ok(v1::RecordFailoverResponse::default())
    }

    pub async fn end_failover(
        &self,
        context: &RequestContext,
        request: v1::EndFailoverRequest,
    ) -> Result<v1::EndFailoverResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let update = pb::UpdateLink {
            cluster: request.cluster,
            end_failover: true,
            ..pb::UpdateLink::default()
        };
        self.operations
            .update_link(update, context.origin(String::new()))
            .await?;
        Ok(v1::EndFailoverResponse::default())
    }

    pub async fn protect_region(
        &self,
        context: &RequestContext,
        mut request: v1::ProtectRegionRequest,
    ) -> Result<v1::ProtectRegionResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        // The policy later creates streams whose names and subjects are not known yet.
        context.require(Permission::Cluster(v1::Action::Manage))?;
        let (cluster, request_id) = (request.cluster.clone(), std::mem::take(&mut request.request_id));
        let change = Change::Protect(request);
        let policy = self.change_policy(context, &cluster, change, request_id).await?;
        Ok(v1::ProtectRegionResponse { policy })
    }

    pub async fn unprotect_region(
        &self,
        context: &RequestContext,
        mut request: v1::UnprotectRegionRequest,
    ) -> Result<v1::UnprotectRegionResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let (cluster, request_id) = (request.cluster.clone(), std::mem::take(&mut request.request_id));
        let change = Change::Unprotect(request);
        let policy = self.change_policy(context, &cluster, change, request_id).await?;
        Ok(v1::UnprotectRegionResponse { policy })
    }

    async fn change_policy(
        &self,
        context: &RequestContext,
        cluster: &str,
        change: Change,
        request_id: String,
    ) -> Result<Option<v1::RegionPolicy>, ServiceError> {
        let origin = context.origin(check_request_id(request_id)?);
        let record = self.operations.update_region_policy(change, origin).await?;
        Ok(record.region_policy(cluster).and_then(|record| record.policy.clone()))
    }

    pub async fn lower_durability(
        &self,
        context: &RequestContext,
        request: v1::LowerDurabilityRequest,
    ) -> Result<v1::LowerDurabilityResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let (until_us, origin) = (
            self.admission.now_us().saturating_add(request.hold_us),
            context.origin(String::new()),
        );
        Ok(self.operations.lower_durability(&request, until_us, &origin).await?)
    }

    pub async fn get_region_status(
        &self,
        context: &RequestContext,
        request: v1::GetRegionStatusRequest,
    ) -> Result<v1::GetRegionStatusResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        Ok(self.operations.region_status(&request).await?)
    }
}
