//! Quarantined shards: data that a node stores but that the catalog does not list, typically after a rescue.

use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::{Channel, Idempotency};
use super::error::ClientError;
use crate::Client;
use crate::message;
use crate::wire::v1;
use crate::wire::v1::quarantine_service_client::QuarantineServiceClient;

fn quarantine(channel: Channel) -> QuarantineServiceClient<Channel> {
    QuarantineServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

impl Client {
    /// Lists every node's quarantined copy of `shard_id`, or of all shards if it is `None`.
    pub async fn list_quarantined(&self, shard_id: Option<u64>) -> Result<v1::ListQuarantinedResponse, ClientError> {
        let request = message!(v1::ListQuarantinedRequest { shard_id });
        let call = async |c| quarantine(c).list_quarantined(self.request(request)).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Reads a page of messages from a copy that [`Client::list_quarantined`] returned.
    pub async fn read_quarantined(
        &self,
        copy: &v1::QuarantinedShard,
        from_sequence: u64,
    ) -> Result<v1::ReadQuarantinedResponse, ClientError> {
        let request = message!(v1::ReadQuarantinedRequest {
            shard_id: copy.shard_id,
            node_id: copy.node_id,
            from_sequence,
        });
        let call = async |c| quarantine(c).read_quarantined(self.request(request)).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Permanently deletes a quarantined shard from every node that stores it under the Raft group `group_id`.
    pub async fn drop_quarantined(&self, shard_id: u64, group_id: u64) -> Result<(), ClientError> {
        let request = message!(v1::DropQuarantinedRequest { shard_id, group_id });
        let call = async |c| quarantine(c).drop_quarantined(self.request(request)).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }
}
