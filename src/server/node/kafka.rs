//! Binds and starts the Kafka listener.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::config::Config;
use super::engine::Context;
use super::listener::BindError;
use super::tls::Callers;
use crate::base::clock::Clock;
use crate::base::metric_names::{KAFKA_OPEN_CONNECTIONS, KAFKA_REJECTED_CONNECTIONS_TOTAL};
use crate::base::net::BoundedListener;
use crate::base::tasks::Tasks;
use crate::bus::{Bus, LinkKind};
use crate::service::Service;

/// The listener, which is bound before the store is opened.
#[derive(Default)]
pub struct KafkaListener {
    pub address: Option<SocketAddr>,
    listener: Mutex<Option<BoundedListener>>,
}

impl KafkaListener {
    pub(super) async fn bind(config: &Config, clock: &Clock) -> Result<Arc<Self>, BindError> {
        let Some(address) = config.kafka.listen else {
            return Ok(Arc::default());
        };
        let listener = BoundedListener::bind(address, config.kafka.connections_max as usize).await;
        let listener = listener.map_err(BindError::of("Kafka clients", "--kafka-listen", address))?;
        let listener = listener.closing_after_pause(clock);
        Ok(Arc::new(Self {
            address: listener.local_addr().ok(),
            listener: Mutex::new(Some(listener.bounded_by("kafka.connections_max"))),
        }))
    }
}

pub(super) fn serve(context: &Context, service: Arc<Service>, bus: Arc<Bus>, work: &Tasks, sessions: &Tasks) {
    let (open, rejected) = (
        metrics::gauge!(KAFKA_OPEN_CONNECTIONS),
        metrics::counter!(KAFKA_REJECTED_CONNECTIONS_TOTAL),
    );
    let Some(listener) = context.kafka.listener.lock().take() else {
        return;
    };
    tracing::info!(advertised = bus.hello().kafka_address, "listening for Kafka clients");
    let options = mainstem_kafka::Options {
        node_id: bus.hello().node_id,
        brokers: Box::new(move || {
            let links = bus.links();
            let peers = links
                .iter()
                .filter(|link| link.kind == LinkKind::Route)
                .map(|link| &link.peer);
            let brokers = peers.chain([bus.hello()]).filter(|node| !node.kafka_address.is_empty());
            brokers.map(|node| (node.node_id, node.kafka_address.clone())).collect()
        }),
        tls: context
            .certificates
            .as_ref()
            .and_then(|all| all.acceptor(Callers::Clients))
            .map(super::nats::tls_upgrade),
        auto_create: context.config.kafka.auto_create,
        partitions: context.config.kafka.partitions,
        retention: context.config.kafka.retention,
    };
    let tasks = (work.clone(), sessions.clone());
    let listen = mainstem_kafka::listen(
        listener.metrics(open, rejected),
        service,
        options,
        tasks,
        context.draining.clone(),
    );
    work.spawn_cancellable("Kafka listener", listen);
}
