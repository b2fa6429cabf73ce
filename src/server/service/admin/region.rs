//! Administration of region policies.

use super::remotes::LinkHandler;
use super::streams::check_request_id;
use crate::wire::internal::update_region_policy::Change;
use crate::wire::v1;
use crate::{Permission, RequestContext, ServiceError};

impl LinkHandler {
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

    pub async fn get_region_status(
        &self,
        context: &RequestContext,
        request: v1::GetRegionStatusRequest,
    ) -> Result<v1::GetRegionStatusResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        Ok(self.operations.region_status(&request).await?)
    }
}
