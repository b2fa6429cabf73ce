//! Keeps requests from servers that would ignore a part of them. For a server of the first release, the removal of one message is a
//! purge of everything.

use std::sync::atomic::Ordering;

use tonic::Status;

use super::{Channel, Connection};
use crate::wire::v1::server_service_client::ServerServiceClient;
use crate::wire::{VERSION_2, v1};

impl Connection {
    /// Fails if the server does not know what came with cluster version 2. Returns whether that is in force.
    pub(crate) async fn needs_version_2(&self, channel: &Channel, what: &str) -> Result<bool, Status> {
        let mut request = tonic::Request::new(v1::GetServerInfoRequest {});
        request.set_timeout(self.config.call_timeout);
        let mut server = ServerServiceClient::new(channel.clone());
        let info = server.get_server_info(request).await?.into_inner();
        // The version alone does not tell: an old program that was put back reports that of its catalog.
        if !info.features.iter().any(|feature| feature == VERSION_2) {
            let node = info.node_name;
            return Err(Status::unimplemented(format!(
                "node {node:?} is too old for {what}, and was not asked: upgrade every node first"
            )));
        }
        Ok(info.cluster_version >= 2)
    }

    /// The same for publishes, which are many: nobody is asked any more once the version was seen in force.
    pub(crate) async fn publish_needs_version_2(&self, channel: &Channel, what: &str) -> Result<(), Status> {
        if !self.has_version_2.load(Ordering::Relaxed) && self.needs_version_2(channel, what).await? {
            self.has_version_2.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Peer;
    use crate::{Expectations, Message, RetryClass, proto};

    /// The peer names no features, like a server of the first release.
    #[tokio::test]
    async fn an_old_server_is_not_asked_for_what_it_would_misread() {
        let peer = Peer::start(1).await;
        let mut client = peer.client();
        client.meant = Some("its id".into());
        let queue = proto::StreamSpec {
            name: "q".into(),
            retention: proto::RetentionPolicy::WorkQueue.into(),
            ..proto::StreamSpec::default()
        };
        let atomic = client.publish_atomic("s", vec![Message::new("s", "1")], Expectations::new());
        for refused in [
            client.delete_message("s", 0, 1).await.map(drop),
            client.create_stream(queue).await.map(drop),
            atomic.await.map(drop),
            client.increment("s", "s", 1).await.map(drop),
        ] {
            let error = refused.expect_err("refused");
            assert!(error.message.contains("too old"), "{error}");
            assert_eq!(error.retry, RetryClass::CannotWork);
        }
    }
}
