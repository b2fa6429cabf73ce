//! Management of links and mirrors, and clients for linked clusters.

use super::admin::{request_id, required};
use super::connection::{Channel, Idempotency};
use super::error::ClientError;
use crate::Client;
use crate::message;
use crate::wire::v1;
use crate::wire::v1::gateway_service_client::GatewayServiceClient;

fn gateway(channel: Channel) -> GatewayServiceClient<Channel> {
    GatewayServiceClient::new(channel)
}

impl Client {
    /// Returns a client for a linked cluster. It connects to the same servers as this client, and they forward its
    /// calls.
    ///
    /// ```no_run
    /// # use mainstem_client::{Client, ClientError, Message};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let us = client.of_cluster("us")?;
    /// us.publisher("orders").open().await?.publish(&Message::new("orders.new", "hello")).await?.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn of_cluster(&self, name: &str) -> Result<Client, ClientError> {
        Ok(Client {
            connection: self.connection.via_link(name)?,
            consistency: self.consistency,
            pinned_stream_id: None,
            is_traced: self.is_traced,
        })
    }

    /// Lists the links to other clusters, with their status on each node of this cluster.
    pub async fn remotes(&self) -> Result<v1::ListRemotesResponse, ClientError> {
        let call = async |c| {
            gateway(c)
                .list_remotes(self.request(v1::ListRemotesRequest::default()))
                .await
        };
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Creates or updates the link to another cluster.
    ///
    /// If `renew` is set, the next cluster that responds under this name is accepted, even if it is not the cluster
    /// that was linked before.
    pub async fn set_remote(&self, remote: v1::Remote, renew: bool) -> Result<v1::Remote, ClientError> {
        let request = message!(v1::SetRemoteRequest {
            remote: Some(remote),
            renew,
            request_id: request_id(),
        });
        let call = async |c| gateway(c).set_remote(self.request(request.clone())).await;
        let response = self.connection.call(Idempotency::Safe, call).await?;
        required(response.remote)
    }

    /// Removes the link to another cluster.
    pub async fn remove_remote(&self, name: &str) -> Result<(), ClientError> {
        let request = message!(v1::RemoveRemoteRequest {
            name: name.to_owned(),
            request_id: request_id(),
        });
        let call = async |c| gateway(c).remove_remote(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await.map(drop)
    }

    /// Creates a local mirror of a stream in another cluster. The request ID is filled in.
    pub async fn create_mirror(&self, request: v1::CreateMirrorRequest) -> Result<v1::Mirror, ClientError> {
        let request = message!(v1::CreateMirrorRequest {
            namespace: self.namespace(),
            request_id: request_id(),
            ..request
        });
        let call = async |c| gateway(c).create_mirror(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.mirror)
    }

    /// Lists the streams whose writer is, or used to be, another cluster. If `name` is given, returns only that stream.
    pub async fn mirrors(&self, name: Option<&str>) -> Result<v1::ListMirrorsResponse, ClientError> {
        let request = message!(v1::ListMirrorsRequest {
            namespace: self.namespace(),
            name: name.unwrap_or_default().to_owned(),
        });
        let call = async |c| gateway(c).list_mirrors(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Promotes a mirror, making this cluster the writer of the stream. If `force` is set, the current writer is not
    /// contacted.
    pub async fn promote_mirror(&self, name: &str, force: bool) -> Result<v1::Mirror, ClientError> {
        self.promote(name, force, false).await
    }

    /// Forces a promotion even if another cluster is the stream's standby, which can lose mirrored messages.
    pub async fn promote_ignoring_standby(&self, name: &str) -> Result<v1::Mirror, ClientError> {
        self.promote(name, true, true).await
    }

    async fn promote(&self, name: &str, force: bool, ignore_standby: bool) -> Result<v1::Mirror, ClientError> {
        let request = message!(v1::PromoteMirrorRequest {
            ignore_standby,
            namespace: self.namespace(),
            name: name.to_owned(),
            force,
        });
        let call = async |c| gateway(c).promote_mirror(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Unsafe, call).await?.mirror)
    }

    /// Makes a stream a mirror of the cluster that has taken over as its writer.
    pub async fn rejoin_mirror(&self, name: &str) -> Result<v1::RejoinMirrorResponse, ClientError> {
        let request = message!(v1::RejoinMirrorRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
        });
        let call = async |c| gateway(c).rejoin_mirror(self.request(request.clone())).await;
        self.connection.call(Idempotency::Unsafe, call).await
    }

    /// Converts a mirror into an independent stream.
    pub async fn detach_mirror(&self, name: &str) -> Result<v1::Mirror, ClientError> {
        let request = message!(v1::DetachMirrorRequest {
            namespace: self.namespace(),
            name: name.to_owned(),
        });
        let call = async |c| gateway(c).detach_mirror(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Unsafe, call).await?.mirror)
    }
}
