//! Administration of links to other clusters.

use super::streams::known_as;
use super::{Refusal, Service};
use crate::base::reason;
use crate::wire::v1;

impl Service {
    pub async fn set_remote(&self, request: v1::SetRemoteRequest) -> Result<v1::SetRemoteResponse, Refusal> {
        self.accepting_changes()?;
        let remote = request
            .remote
            .ok_or_else(|| Refusal::new(reason::BAD_REQUEST, "specify the cluster to link"))?;
        let id = known_as(request.request_id)?;
        let remote = self.operations.set_remote(remote, request.renew, id).await?;
        Ok(v1::SetRemoteResponse { remote: Some(remote) })
    }

    pub async fn remove_remote(&self, request: v1::RemoveRemoteRequest) -> Result<v1::RemoveRemoteResponse, Refusal> {
        self.accepting_changes()?;
        let id = known_as(request.request_id)?;
        self.operations.remove_remote(request.name, id).await?;
        Ok(v1::RemoveRemoteResponse {})
    }

    pub async fn list_remotes(&self, _: v1::ListRemotesRequest) -> Result<v1::ListRemotesResponse, Refusal> {
        self.belongs()?;
        Ok(self.operations.remotes().await)
    }
}
