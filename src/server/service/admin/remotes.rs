//! Administration of links to other clusters.

use std::sync::Arc;

use super::streams::check_request_id;
use crate::admission::Admission;
use crate::base::reason;
use crate::control::operations::Operations;
use crate::wire::v1;
use crate::{Permission, RequestContext, ServiceError};

/// Handles requests that manage links to other clusters.
pub struct LinkHandler {
    pub(crate) operations: Arc<Operations>,
    pub(crate) admission: Arc<Admission>,
}

impl LinkHandler {
    pub async fn set_remote(
        &self,
        context: &RequestContext,
        request: v1::SetRemoteRequest,
    ) -> Result<v1::SetRemoteResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let remote = request
            .remote
            .ok_or_else(|| ServiceError::new(reason::BAD_REQUEST, "specify the cluster to link"))?;
        let origin = context.origin(check_request_id(request.request_id)?);
        let remote = self.operations.set_remote(remote, request.renew, origin).await?;
        Ok(v1::SetRemoteResponse { remote: Some(remote) })
    }

    pub async fn remove_remote(
        &self,
        context: &RequestContext,
        request: v1::RemoveRemoteRequest,
    ) -> Result<v1::RemoveRemoteResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::OPERATE)?;
        let origin = context.origin(check_request_id(request.request_id)?);
        self.operations.remove_remote(request.name, origin).await?;
        Ok(v1::RemoveRemoteResponse {})
    }

    pub async fn list_remotes(
        &self,
        context: &RequestContext,
        _: v1::ListRemotesRequest,
    ) -> Result<v1::ListRemotesResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OBSERVE_CLUSTER)?;
        Ok(self.operations.remotes().await)
    }
}
