//! Damage to chosen messages of a stream that shares its Raft group with the workload.

use std::time::Duration;

use mainstem::client::{Client, Message, proto};

use super::sessions::Clients;
use super::world::World;
use crate::env::net::MS;
use crate::invariants::{Verdict, violation};

const STREAM: &str = "limited";
const MESSAGES: u64 = 6;

/// Returns an incompressible payload, so that it can be found on disk.
fn payload(number: u64) -> Vec<u8> {
    let word = |i: u64| xxhash_rust::xxh3::xxh3_64(&(number << 32 | i).to_le_bytes()).to_le_bytes();
    (0..500).flat_map(word).collect()
}

async fn publish(client: &Client, number: u64) -> Verdict {
    client
        .publish(STREAM, vec![Message::new(STREAM, payload(number))], None)
        .await?;
    Ok(())
}

impl World {
    /// Fills a stream to its limit, and stops all nodes once they have applied its messages.
    fn fill_and_stop(&mut self, clients: Clients) -> Verdict {
        self.complete("filling a stream", async move {
            let spec = proto::StreamSpec {
                name: STREAM.into(),
                replicas: 3,
                limits: Some(proto::Limits {
                    max_messages: Some(MESSAGES),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let client = clients.client()?;
            client.create_stream(spec).await?;
            for number in 1..=MESSAGES {
                publish(&client, number).await?;
            }
            Ok(())
        })?;
        self.run_for(3_000 * MS)?;
        self.stop_every_node()
    }

    /// Damages a different applied entry in the write-ahead log of each node.
    pub fn damage_applied_entries(&mut self, clients: &Clients) -> Verdict {
        self.fill_and_stop(clients.clone())?;
        for no in 1..=3 {
            self.damage_and_start(no, "log", &payload(no as u64)[..16]);
        }
        self.run_for(5_000 * MS)
    }

    /// Makes a publish trim a batch whose only good copy is on an offline node.
    pub fn lose_batch(&mut self, clients: &Clients) -> Verdict {
        self.fill_and_stop(clients.clone())?;
        let offline = self.rng.range(1, 4) as usize;
        for no in (1..=3).filter(|no| *no != offline) {
            self.damage_and_start(no, "blob", &payload(2)[..16]);
        }
        self.run_for(8_000 * MS)?;
        let publisher = clients.clone();
        self.complete("trimming the lost batch", async move {
            let client = publisher.client()?;
            let published = tokio::time::timeout(Duration::from_secs(6), publish(&client, MESSAGES + 1)).await;
            assert!(!matches!(published, Ok(Ok(()))), "the publish does not need the batch");
            Ok(())
        })?;
        let before = clients.acked();
        self.run_for(6_000 * MS)?;
        if clients.acked() == before {
            return Err(violation(
                "a lost batch affects only its shard",
                "another stream is blocked".to_owned(),
            ));
        }
        self.node(offline).restart_at = Some(crate::env::host::now());
        self.run_for(5_000 * MS)
    }
}
