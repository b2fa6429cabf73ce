//! The gRPC health service. It reports on the whole node (the empty service name) and on each service.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt as _};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_server};
use tonic_health::server::{HealthReporter, HealthService};

use super::descriptors;
use crate::wire::DESCRIPTOR_SET;

/// The state of the gRPC health service. Clones share it.
#[derive(Clone)]
pub struct Health {
    reporter: HealthReporter,
    service: Arc<HealthService>,
    services: Arc<[String]>,
    /// Cancelled on shutdown, to end the open `Watch` streams.
    ended: CancellationToken,
}

impl Health {
    pub(super) fn new() -> Self {
        let reporter = HealthReporter::new();
        let files = descriptors::files(DESCRIPTOR_SET);
        let services = files.iter().flat_map(|file| {
            let services = file.services.iter();
            services.map(|service| format!("{}.{}", file.package, service.name))
        });
        Self {
            service: Arc::new(HealthService::from_health_reporter(reporter.clone())),
            reporter,
            services: std::iter::once(String::new()).chain(services).collect(),
            ended: CancellationToken::new(),
        }
    }

    /// Reports the node and each of its services as serving or not serving.
    pub async fn set(&self, serving: bool) {
        let status = if serving {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        for service in self.services.iter() {
            self.reporter.set_service_status(service, status).await;
        }
    }

    /// Ends the `Watch` streams, so that they do not delay shutdown. `Check` requests are still served.
    pub fn end_watches(&self) {
        self.ended.cancel();
    }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        self.service.check(request).await
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let ended = self.ended.clone().cancelled_owned();
        let watch = self.service.watch(request).await?;
        Ok(watch.map(|statuses| Box::pin(statuses.take_until(ended)) as Self::WatchStream))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tonic_health::pb::health_check_response::ServingStatus as PbStatus;
    use tonic_health::pb::health_server::Health as _;

    use super::*;

    #[tokio::test]
    async fn all_services_are_reported_until_shutdown() {
        let health = Health::new();
        let ask = |service: &str| {
            Request::new(HealthCheckRequest {
                service: service.into(),
            })
        };
        health.set(true).await;
        let mut watch = health.watch(ask("mainstem.v1.ReadService")).await.unwrap().into_inner();
        assert_eq!(watch.next().await.unwrap().unwrap().status(), PbStatus::Serving);
        health.set(false).await;
        assert_eq!(watch.next().await.unwrap().unwrap().status(), PbStatus::NotServing);
        health.end_watches();
        assert!(watch.next().await.is_none());
        for service in ["", "mainstem.v1.ClusterService", "mainstem.v1.StreamService"] {
            let answer = health.check(ask(service)).await.unwrap().into_inner();
            assert_eq!(answer.status(), PbStatus::NotServing, "{service}");
        }
        assert!(health.check(ask("other")).await.is_err());
    }
}
