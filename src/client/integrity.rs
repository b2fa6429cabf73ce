//! The tier, verification of stored data, and deletion of messages that no replica can read.

use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::{Channel, Idempotency};
use super::error::ClientError;
use crate::Client;
use crate::message;
use crate::wire::v1;
use crate::wire::v1::integrity_service_client::IntegrityServiceClient;
use crate::wire::v1::settings_service_client::SettingsServiceClient;
use crate::wire::v1::tier_service_client::TierServiceClient;

fn integrity(channel: Channel) -> IntegrityServiceClient<Channel> {
    IntegrityServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

fn tier(channel: Channel) -> TierServiceClient<Channel> {
    TierServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

impl Client {
    /// Makes every node verify its data now. Poll [`Client::verification`] until no node is running.
    pub async fn start_verification(&self) -> Result<v1::VerifyDataResponse, ClientError> {
        self.verify_data(message!(v1::VerifyDataRequest { start: true })).await
    }

    /// Returns every node's verification progress and damaged batches.
    pub async fn verification(&self) -> Result<v1::VerifyDataResponse, ClientError> {
        self.verify_data(message!(v1::VerifyDataRequest { start: false })).await
    }

    async fn verify_data(&self, request: v1::VerifyDataRequest) -> Result<v1::VerifyDataResponse, ClientError> {
        let call = async |c| integrity(c).verify_data(self.request(request)).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Returns the store for offloaded messages, if the cluster has one.
    pub async fn tier(&self) -> Result<Option<v1::Tier>, ClientError> {
        let call = async |c| {
            SettingsServiceClient::new(c)
                .get_tier(self.request(v1::GetTierRequest::default()))
                .await
        };
        Ok(self.connection.call(Idempotency::Safe, call).await?.tier)
    }

    /// Sets or changes the store for offloaded messages.
    pub async fn set_tier(&self, changes: v1::SetTierRequest) -> Result<v1::Tier, ClientError> {
        let call = async |c| {
            SettingsServiceClient::new(c)
                .set_tier(self.request(changes.clone()))
                .await
        };
        Ok(self
            .connection
            .call(Idempotency::Safe, call)
            .await?
            .tier
            .unwrap_or_default())
    }

    /// Verifies a part of the offloaded messages. Start with the default request, and continue with each response's `next`.
    pub async fn verify_tier(&self, part: v1::VerifyTierRequest) -> Result<v1::VerifyTierResponse, ClientError> {
        let call = async |c| integrity(c).verify_tier(self.request(part)).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Lists the next shards that a store describes.
    pub async fn list_stored_shards(
        &self,
        request: v1::ListStoredShardsRequest,
    ) -> Result<v1::ListStoredShardsResponse, ClientError> {
        let call = async |c| tier(c).list_stored_shards(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Copies the next objects of a stored shard into a stream that is being restored.
    pub async fn restore_stored_shard(
        &self,
        request: v1::RestoreStoredShardRequest,
    ) -> Result<v1::RestoreStoredShardResponse, ClientError> {
        let call = async |c| tier(c).restore_stored_shard(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Permanently deletes the next objects of a stored shard that the cluster no longer has.
    pub async fn delete_stored_shard(
        &self,
        request: v1::DeleteStoredShardRequest,
    ) -> Result<v1::DeleteStoredShardResponse, ClientError> {
        let call = async |c| tier(c).delete_stored_shard(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Starts a job on a shard's offloaded messages, or waits for it briefly.
    pub async fn run_tier_job(&self, request: v1::RunTierJobRequest) -> Result<v1::RunTierJobResponse, ClientError> {
        let call = async |c| tier(c).run_tier_job(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Copies the next objects to another location. Continue with each response's `next`.
    pub async fn move_tier(&self, request: v1::MoveTierRequest) -> Result<v1::MoveTierResponse, ClientError> {
        let call = async |c| tier(c).move_tier(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Removes the tier from the cluster.
    pub async fn unset_tier(&self, request: v1::UnsetTierRequest) -> Result<v1::UnsetTierResponse, ClientError> {
        let call = async |c| tier(c).unset_tier(self.request(request)).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Permanently deletes the messages of a batch that no replica can read.
    pub async fn accept_loss(&self, batch: &v1::DamagedBatch) -> Result<(), ClientError> {
        let request = message!(v1::AcceptLossRequest {
            shard_id: batch.shard_id,
            first_sequence: batch.first_sequence,
            object: batch.object.clone(),
        });
        let call = async |c| integrity(c).accept_loss(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }
}
