//! Administration of links to other clusters.

use super::streams::check_request_id;
use crate::base::reason;
use crate::service::{Service, ServiceError};
use crate::wire::v1;

impl Service {
    pub async fn set_remote(&self, request: v1::SetRemoteRequest) -> Result<v1::SetRemoteResponse, ServiceError> {
        self.ensure_accepting_changes()?;
        let remote = request
            .remote
            .ok_or_else(|| ServiceError::new(reason::BAD_REQUEST, "specify the cluster to link"))?;
        let id = check_request_id(request.request_id)?;
        let remote = self.operations.set_remote(remote, request.renew, id).await?;
        Ok(v1::SetRemoteResponse { remote: Some(remote) })
    }

    pub async fn remove_remote(
        &self,
        request: v1::RemoveRemoteRequest,
    ) -> Result<v1::RemoveRemoteResponse, ServiceError> {
        self.ensure_accepting_changes()?;
        let id = check_request_id(request.request_id)?;
        self.operations.remove_remote(request.name, id).await?;
        Ok(v1::RemoveRemoteResponse {})
    }

    pub async fn list_remotes(&self, _: v1::ListRemotesRequest) -> Result<v1::ListRemotesResponse, ServiceError> {
        self.ensure_member()?;
        Ok(self.operations.remotes().await)
    }
}
