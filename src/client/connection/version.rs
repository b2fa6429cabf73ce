//! Keeps requests away from servers that would ignore some of their settings.

use tonic::Status;

use super::{Channel, Connection};
use crate::wire::v1::server_service_client::ServerServiceClient;
use crate::wire::{Requirement, v1, version_feature};

impl Connection {
    /// Fails if the server does not know the settings of a request.
    pub(crate) async fn require_settings(&self, channel: &Channel, newer: Option<&Requirement>) -> Result<(), Status> {
        let Some(Requirement { version, settings, .. }) = newer else {
            return Ok(());
        };
        let mut request = tonic::Request::new(v1::GetServerInfoRequest::default());
        request.set_timeout(self.config.call_timeout);
        let mut server = ServerServiceClient::new(channel.clone());
        let info = server.get_server_info(request).await?.into_inner();
        // Check the feature, not the active version. After a rollback, an old binary still reports the newer cluster
        // version that is stored in its catalog.
        if info.features.contains(&version_feature(*version)) {
            return Ok(());
        }
        let (node, what) = (info.node_name, settings.join(", "));
        Err(Status::unimplemented(format!(
            "node {node:?} is too old for {what}, so the request was not sent: upgrade every node first"
        )))
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::MockServer;
    use crate::{RetryClass, proto};

    /// The mock server reports no features.
    #[tokio::test]
    async fn unknown_setting_is_not_sent() {
        let server = MockServer::start(1).await;
        let spec = proto::StreamSpec {
            name: "s".into(),
            target_replicas: 3,
            ..proto::StreamSpec::default()
        };
        let created = server.client().create_stream(spec).await;
        let error = created.expect_err("the request is rejected");
        assert!(error.message.contains("too old for target_replicas"), "{error}");
        assert_eq!(error.retry, RetryClass::CannotWork);
    }
}
