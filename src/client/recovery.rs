//! Recovery of a cluster from its surviving nodes.

use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::Idempotency;
use super::error::ClientError;
use crate::Client;
use crate::wire::v1;
use crate::wire::v1::recovery_service_client::RecoveryServiceClient;

impl Client {
    /// Returns the plan of a recovery. If the request accepts the loss, also performs its next step.
    pub async fn recover(&self, request: v1::RecoverRequest) -> Result<v1::RecoverResponse, ClientError> {
        let call = async |channel| {
            let mut service = RecoveryServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
            service.recover(self.request(request.clone())).await
        };
        let response = self.connection.call(Idempotency::Safe, call).await?;
        if response.is_done {
            self.connection.clear_catalog_problem();
        }
        Ok(response)
    }
}
