//! Region policies, which mirror all matching streams of a linked cluster.

use super::Client;
use super::admin::{request_id, required};
use super::connection::{Channel, Idempotency};
use super::error::ClientError;
use crate::wire::v1;
use crate::wire::v1::region_service_client::RegionServiceClient;

fn regions(channel: Channel) -> RegionServiceClient<Channel> {
    RegionServiceClient::new(channel)
}

impl Client {
    /// Creates or extends the policy for a linked cluster. The request ID is filled in.
    ///
    /// The mirrors are created in the background; see [`region_status`](Self::region_status). Patterns have the form
    /// `NAMESPACE/STREAM`, and do not depend on the client's namespace.
    pub async fn protect_region(&self, request: v1::ProtectRegionRequest) -> Result<v1::RegionPolicy, ClientError> {
        let request = v1::ProtectRegionRequest {
            request_id: request_id(),
            ..request
        };
        let call = async |c| regions(c).protect_region(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.policy)
    }

    /// Narrows or removes a policy, and returns the remaining policy. Existing mirrors are kept. The request ID is
    /// filled in.
    pub async fn unprotect_region(
        &self,
        request: v1::UnprotectRegionRequest,
    ) -> Result<Option<v1::RegionPolicy>, ClientError> {
        let request = v1::UnprotectRegionRequest {
            request_id: request_id(),
            ..request
        };
        let call = async |c| regions(c).unprotect_region(self.request(request.clone())).await;
        Ok(self.connection.call(Idempotency::Safe, call).await?.policy)
    }

    /// Compares the streams of linked clusters with their copies in this cluster, in all namespaces.
    pub async fn region_status(
        &self,
        request: v1::GetRegionStatusRequest,
    ) -> Result<v1::GetRegionStatusResponse, ClientError> {
        let call = async |c| regions(c).get_region_status(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }
}
