//! Version checks that keep requests away from servers that would ignore some of their fields.
//!
//! For example, a version 1 server would execute the deletion of a single message as a purge of the whole shard.

use std::sync::atomic::Ordering;

use mainstem_protocol::feature::Feature;
use tonic::Status;

use super::{Channel, Connection};
use crate::wire::v1::server_service_client::ServerServiceClient;
use crate::wire::{Requirement, v1, version_feature};

impl Connection {
    /// Fails if the server does not know the settings of a request.
    pub(crate) async fn require_settings(&self, channel: &Channel, newer: Option<&Requirement>) -> Result<(), Status> {
        if let Some(Requirement { version, settings, .. }) = newer {
            self.require_version(channel, *version, &settings.join(", ")).await?;
        }
        Ok(())
    }

    /// Fails if the server does not support a cluster version. Otherwise returns whether that version is active.
    pub(crate) async fn require_version(&self, channel: &Channel, version: u32, what: &str) -> Result<bool, Status> {
        // Check the feature, not only the version. After a rollback, an old binary still reports the newer cluster
        // version that is stored in its catalog.
        Ok(self.require_feature(channel, &version_feature(version), what).await? >= version)
    }

    /// Fails if the server does not report a feature. Otherwise returns the active cluster version.
    pub(crate) async fn require_feature(&self, channel: &Channel, feature: &str, what: &str) -> Result<u32, Status> {
        let mut request = tonic::Request::new(v1::GetServerInfoRequest::default());
        request.set_timeout(self.config.call_timeout);
        let mut server = ServerServiceClient::new(channel.clone());
        let info = server.get_server_info(request).await?.into_inner();
        if !info.features.iter().any(|reported| reported == feature) {
            let node = info.node_name;
            return Err(Status::unimplemented(format!(
                "node {node:?} is too old for {what}, so the request was not sent: upgrade every node first"
            )));
        }
        Ok(info.cluster_version)
    }

    /// Requires cluster version 2, but skips the check once that version is known to be active. Used for publishes,
    /// which are frequent.
    pub(crate) async fn require_version_2_cached(&self, channel: &Channel, what: &str) -> Result<(), Status> {
        let version = Feature::AtomicPublish.version();
        if !self.has_version_2.load(Ordering::Relaxed) && self.require_version(channel, version, what).await? {
            self.has_version_2.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::current::{Expectations, Message, RetryClass, proto};
    use crate::testing::MockServer;

    /// The mock server reports no features, like a version 1 server.
    #[tokio::test]
    async fn newer_requests_are_not_sent_to_old_server() {
        let server = MockServer::start(1).await;
        let mut client = server.client();
        client.pinned_stream_id = Some("its id".into());
        let queue = proto::StreamSpec {
            name: "q".into(),
            retention: proto::RetentionPolicy::WorkQueue.into(),
            ..proto::StreamSpec::default()
        };
        let republishing = proto::StreamSpec {
            name: "r".into(),
            republish: Some(proto::Republish::default()),
            ..proto::StreamSpec::default()
        };
        let atomic = client.publish_atomic("s", vec![Message::new("s", "1")], Expectations::new());
        for result in [
            client.delete_message("s", 0, 1).await.map(drop),
            client.create_stream(queue).await.map(drop),
            client.create_stream(republishing).await.map(drop),
            atomic.await.map(drop),
            client.increment("s", "s", 1).await.map(drop),
        ] {
            let error = result.expect_err("the request is rejected");
            assert!(error.message.contains("too old"), "{error}");
            assert_eq!(error.retry, RetryClass::CannotWork);
        }
    }
}
