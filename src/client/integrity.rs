//! The tier, verification of stored data, and deletion of messages that no replica can read.

use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::{Channel, Idempotency};
use super::error::ClientError;
use crate::current::Client;
use crate::message;
use crate::wire::v1;
use crate::wire::v1::integrity_service_client::IntegrityServiceClient;
use crate::wire::v1::settings_service_client::SettingsServiceClient;

fn integrity(channel: Channel) -> IntegrityServiceClient<Channel> {
    IntegrityServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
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
