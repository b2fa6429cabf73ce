//! Maintains one route to each other node of the cluster.
//!
//! Only nodes with a NATS listener open routes, so a cluster without any listener has none. If both nodes have a
//! listener, the route is the connection that the node with the lower ID opened.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::{Bus, LinkKind};
use crate::base::tasks::Tasks;
use crate::control::view::View;
use crate::model::NodeId;
use crate::raft::transport::Peers;
use crate::wire::internal::NodeState;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);

impl Bus {
    /// A Kafka listener learns the addresses of the reachable brokers from the routes.
    fn needs_routes(&self) -> bool {
        self.hello.has_listener || !self.hello.kafka_address.is_empty()
    }

    pub fn start_routes(self: &Arc<Self>, peers: Peers, view: Arc<View>, tasks: &Tasks) {
        let (bus, route_tasks) = (self.clone(), tasks.clone());
        peers.serve_tunnels(move |node, input| {
            if bus.needs_routes() && bus.hello.node_id < node.get() {
                return None;
            }
            let ((output, receiver), cluster) = (bus.open_link(LinkKind::Route), bus.hello.cluster.clone());
            route_tasks.spawn_cancellable("route", async move { receiver.run(&cluster, input).await });
            Some(output)
        });
        if self.needs_routes() {
            tasks.spawn_cancellable("routes", self.clone().open_routes(peers, view));
        }
    }

    async fn open_routes(self: Arc<Self>, peers: Peers, view: Arc<View>) {
        let (mut dialed, mut routes) = (HashSet::from([self.hello.node_id]), FuturesUnordered::new());
        let mut ticks = tokio::time::interval(RECONNECT_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(node) = routes.next() => {
                    dialed.remove(&node);
                    continue;
                }
                _ = ticks.tick() => {}
            }
            let links = self.links();
            for node in view.nodes() {
                let route = links
                    .iter()
                    .find(|link| link.kind == LinkKind::Route && link.peer.node_id == node.node_id);
                if node.state() == NodeState::Removed {
                    if let Some(route) = route {
                        route.outbox.abort(&[]);
                    }
                } else if route.is_none() && dialed.insert(node.node_id) {
                    routes.push(self.run_route(&peers, node.node_id));
                }
            }
        }
    }

    /// Opens a route, and returns `node` when the route has ended.
    async fn run_route(self: &Arc<Self>, peers: &Peers, node: u64) -> u64 {
        let (output, receiver) = self.open_link(LinkKind::Route);
        if let Some(input) = peers.open_tunnel(NodeId::new(node), output).await {
            receiver.run(&self.hello.cluster, input).await;
        }
        node
    }
}
