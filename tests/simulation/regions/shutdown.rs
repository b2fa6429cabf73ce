//! A node that stops while a background task waits for other nodes.

use mainstem::client::{Client, ClientConfig, proto};

use super::checks::eventually;
use super::node::CLIENT_PORT;
use super::world::World;
use crate::env::net::MS;
use crate::env::sockets::address;
use crate::invariants::{Verdict, violation};

const STREAM: &str = "jobs";

impl World {
    /// Stops a node during its check for inactive consumers. The exit code shows whether every task has ended in time.
    pub fn run_stalled_shutdown(&mut self) -> Verdict {
        self.bootstrap()?;
        let (sender, mut leader) = tokio::sync::oneshot::channel();
        self.complete("setup", async move {
            let client = Client::new(ClientConfig::new([address(1, CLIENT_PORT).to_string()]))?;
            let spec = proto::StreamSpec {
                name: STREAM.into(),
                shards: 3,
                replicas: 1,
                dedicated: true,
                ..Default::default()
            };
            eventually(|| async { Ok(client.create_stream(spec.clone()).await.map(drop)?) }).await?;
            for number in 0..20 {
                let idle = proto::ConsumerSpec {
                    name: format!("idle-{number}"),
                    inactive_us: Some(10_000_000),
                    ..Default::default()
                };
                client.create_consumer(STREAM, idle).await?;
            }
            let leader = client.get_stream(STREAM).await?.shards[0].leader_node;
            sender
                .send(leader)
                .map_err(|_| violation("setup", "the simulation has ended"))
        })?;
        let leader = leader.try_recv().unwrap().expect("the first shard has a leader") as usize;
        for node in self.nodes.iter_mut().filter(|node| node.no != leader) {
            node.run.as_mut().expect("the node runs").paused_until = u64::MAX;
        }
        // After the inactivity limit and two check intervals, the first shard's leader is querying the other shards. The
        // query for each consumer times out.
        self.run_for(21_000 * MS)?;
        let run = self.node(leader).run.as_mut().expect("the node runs");
        run.stop.cancel();
        run.deadline = Some(0);
        for _ in 0..600 {
            self.run_for(100 * MS)?;
            if self.node(leader).run.is_none() {
                return Ok(());
            }
        }
        Err(violation("a node stops on request", format!("n{leader} still runs")))
    }
}
