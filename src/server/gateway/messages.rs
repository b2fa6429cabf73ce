//! Connects the bus to linked clusters. Core NATS messages cross a link only if both clusters grant the `messages` right.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::stream::{BoxStream, FuturesUnordered, StreamExt as _};
use tonic::{Request, Response, Status, Streaming};

use super::Gateway;
use super::inbound::caller_of;
use crate::base::tasks::Tasks;
use crate::bus::{Bus, LinkKind};
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::raft::transport::{chunks_of, frames_of};
use crate::service::nats_links::NatsHost;
use crate::wire::internal::gateway_bus_client::GatewayBusClient;
use crate::wire::internal::gateway_bus_server::{GatewayBus, GatewayBusServer};
use crate::wire::internal::{NatsSubjects, NatsSubjectsRequest, TunnelFrame};
use crate::wire::v1::RemoteRight;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub struct MessageLinks {
    pub(super) gateway: Arc<Gateway>,
    pub(super) host: Arc<OnceLock<Weak<dyn NatsHost>>>,
    bus: Arc<Bus>,
    tasks: Tasks,
}

impl MessageLinks {
    /// Starts the outbound links.
    pub fn start(gateway: Arc<Gateway>, bus: Arc<Bus>, tasks: &Tasks) -> Self {
        let links = Self {
            gateway,
            host: Arc::default(),
            bus,
            tasks: tasks.clone(),
        };
        if links.bus.hello().has_listener {
            tasks.spawn_cancellable("message links", links.clone().open_links());
        }
        links
    }

    /// Returns the gRPC service for the calls of other clusters.
    pub fn server(&self) -> GatewayBusServer {
        GatewayBusServer::new(self.clone()).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
    }

    async fn open_links(self) {
        let (mut dialed, mut links) = (HashSet::new(), FuturesUnordered::new());
        loop {
            for cluster in self.gateway.links.names() {
                if dialed.insert(cluster.clone()) {
                    links.push(async {
                        self.run_link(&cluster).await;
                        tokio::time::sleep(RECONNECT_INTERVAL).await;
                        cluster
                    });
                }
            }
            tokio::select! {
                Some(cluster) = links.next() => { dialed.remove(&cluster); }
                () = tokio::time::sleep(RECONNECT_INTERVAL) => {}
            }
        }
    }

    /// Returns when the link has ended, or could not be opened.
    async fn run_link(&self, cluster: &str) {
        let Ok(revoked) = self.gateway.access.authorize(cluster, RemoteRight::Messages) else {
            return;
        };
        let Ok(channel) = self.gateway.links.channel(cluster) else {
            return;
        };
        let (output, receiver) = self.bus.open_link(LinkKind::GatewayOut);
        let request = self.gateway.local.as_cluster(frames_of(output));
        let run = async {
            match GatewayBusClient::new(channel).message_session(request).await {
                Ok(response) => receiver.run(cluster, chunks_of(response.into_inner())).await,
                Err(status) => tracing::debug!(
                    cluster,
                    error = status.message(),
                    "cannot open a link for NATS messages"
                ),
            }
        };
        revoked.run_until_cancelled(run).await;
    }
}

impl GatewayBus for MessageLinks {
    type MessageSessionStream = BoxStream<'static, Result<TunnelFrame, Status>>;

    type JetStreamSessionStream = BoxStream<'static, Result<TunnelFrame, Status>>;

    async fn jet_stream_session(
        &self,
        request: Request<Streaming<TunnelFrame>>,
    ) -> Result<Response<Self::JetStreamSessionStream>, Status> {
        let responses = self.accept_tunnel(request).await?;
        Ok(Response::new(frames_of(responses).map(Ok).boxed()))
    }

    async fn jet_stream_subjects(
        &self,
        request: Request<NatsSubjectsRequest>,
    ) -> Result<Response<NatsSubjects>, Status> {
        self.own_subjects(&request).map(Response::new)
    }

    async fn message_session(
        &self,
        request: Request<Streaming<TunnelFrame>>,
    ) -> Result<Response<Self::MessageSessionStream>, Status> {
        let cluster = caller_of(&request)?;
        let revoked = self.gateway.access.authorize(&cluster, RemoteRight::Messages);
        let revoked = revoked.map_err(|error| Status::permission_denied(error.to_string()))?;
        let (output, receiver) = self.bus.open_link(LinkKind::GatewayIn);
        let input = chunks_of(request.into_inner());
        self.tasks.spawn_cancellable("message link", async move {
            revoked.run_until_cancelled(receiver.run(&cluster, input)).await;
        });
        Ok(Response::new(frames_of(output).map(Ok).boxed()))
    }
}
