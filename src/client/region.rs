//! Region policies, which mirror all matching streams of a linked cluster.

use super::admin::{request_id, required};
use super::connection::{Channel, Idempotency};
use super::error::ClientError;
use crate::Client;
use crate::message;
use crate::wire::v1;
use crate::wire::v1::link_policy_service_client::LinkPolicyServiceClient;
use crate::wire::v1::region_service_client::RegionServiceClient;

fn regions(channel: Channel) -> RegionServiceClient<Channel> {
    RegionServiceClient::new(channel)
}

fn links(channel: Channel) -> LinkPolicyServiceClient<Channel> {
    LinkPolicyServiceClient::new(channel)
}

impl Client {
    /// Replaces the sharing options of a link. An option takes effect only if the linked cluster sets it too.
    pub async fn set_link_sharing(&self, cluster: &str, sharing: v1::Sharing) -> Result<(), ClientError> {
        let request = message!(v1::SetLinkSharingRequest {
            cluster: cluster.to_owned(),
            sharing: Some(sharing),
            request_id: request_id(),
        });
        let call = async |c| links(c).set_link_sharing(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }

    /// Returns what this cluster shares with each linked cluster.
    pub async fn link_policies(&self) -> Result<Vec<v1::LinkPolicy>, ClientError> {
        let call = async |c| {
            links(c)
                .list_link_policies(self.request(v1::ListLinkPoliciesRequest::default()))
                .await
        };
        Ok(self.connection.call(Idempotency::Safe, call).await?.links)
    }

    /// Reports how a linked cluster protects the streams that this cluster writes, in all namespaces.
    pub async fn protection(&self, cluster: &str) -> Result<v1::GetProtectionResponse, ClientError> {
        let request = message!(v1::GetProtectionRequest {
            cluster: cluster.to_owned(),
        });
        let call = async |c| links(c).get_protection(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Records that mirrors are about to be promoted as part of a region failover or failback.
    pub async fn record_failover(&self, request: v1::RecordFailoverRequest) -> Result<(), ClientError> {
        let call = async |c| links(c).record_failover(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }

    /// Ends the failover from a linked cluster without moving its streams back.
    pub async fn end_failover(&self, cluster: &str) -> Result<(), ClientError> {
        let request = message!(v1::EndFailoverRequest {
            cluster: cluster.to_owned(),
        });
        let call = async |c| links(c).end_failover(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }

    /// Creates or extends the policy for a linked cluster. The request ID is filled in.
    ///
    /// The mirrors are created in the background; see [`region_status`](Self::region_status). Patterns have the form
    /// `NAMESPACE/STREAM`, and do not depend on the client's namespace.
    pub async fn protect_region(&self, request: v1::ProtectRegionRequest) -> Result<v1::RegionPolicy, ClientError> {
        let request = message!(v1::ProtectRegionRequest {
            request_id: request_id(),
            ..request
        });
        let call = async |c| regions(c).protect_region(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.policy)
    }

    /// Narrows or removes a policy, and returns the remaining policy. Existing mirrors are kept. The request ID is
    /// filled in.
    pub async fn unprotect_region(
        &self,
        request: v1::UnprotectRegionRequest,
    ) -> Result<Option<v1::RegionPolicy>, ClientError> {
        let request = message!(v1::UnprotectRegionRequest {
            request_id: request_id(),
            ..request
        });
        let call = async |c| regions(c).unprotect_region(self.request(request.clone())).await;
        Ok(self.connection.call(Idempotency::Safe, call).await?.policy)
    }

    /// Lets streams with mirrored durability acknowledge messages without their standby, until it has caught up.
    pub async fn lower_durability(
        &self,
        request: v1::LowerDurabilityRequest,
    ) -> Result<v1::LowerDurabilityResponse, ClientError> {
        let call = async |c| regions(c).lower_durability(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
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
