//! Two nats-server clusters whose gateways use the same delayed link as Mainstem's.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream;

use crate::lab::Lab;
use crate::nats::{ClusterMember, NatsNode, NatsServer};
use crate::payload::Payloads;
use crate::process::free_ports;
use crate::regions::{Gate, NODES, delay_proxy};

const NAMES: [&str; 2] = ["eu", "us"];
const FORM_TIMEOUT: Duration = Duration::from_secs(90);

pub struct NatsRegions;

impl NatsRegions {
    /// Fills a stream in one region, mirrors it in the other, and returns the mirrored messages per second.
    pub async fn mirror(lab: &Lab, message_bytes: usize, messages: u64) -> Result<f64> {
        let (gate, mut servers) = start(lab).await?;
        let [eu, us] = &mut servers;
        eu.fill(&Payloads::new(message_bytes, 0), messages).await?;
        let context = us.context_within(FORM_TIMEOUT, 16).await?;
        let begin = Instant::now();
        let config = stream::Config {
            name: "copy".to_owned(),
            mirror: Some(stream::Source {
                name: crate::nats::STREAM.to_owned(),
                ..Default::default()
            }),
            num_replicas: NODES,
            placement: Some(placement("us")),
            ..Default::default()
        };
        let mut copy = context.create_stream(config).await.context("creating the mirror")?;
        while copy.info().await?.state.messages < messages {
            ensure!(
                begin.elapsed() < 2 * FORM_TIMEOUT,
                "nats-server's mirror did not catch up"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        drop(gate);
        Ok(messages as f64 / begin.elapsed().as_secs_f64())
    }
}

pub fn placement(cluster: &str) -> stream::Placement {
    stream::Placement {
        cluster: Some(cluster.to_owned()),
        tags: Vec::new(),
    }
}

async fn start(lab: &Lab) -> Result<(Gate, [NatsServer; 2])> {
    let gate = Gate::new(true);
    let binary = lab.nats.as_ref().context("nats-server was not found")?;
    let (routes, gateways) = (free_ports(2 * NODES)?, free_ports(2 * NODES)?);
    let mut advertised = Vec::new();
    for port in &gateways {
        advertised.push(delay_proxy(format!("127.0.0.1:{port}"), &gate).await?);
    }
    let remotes: Vec<String> = (NAMES.iter().zip(advertised.chunks(NODES)))
        .map(|(name, addresses)| {
            let urls: Vec<_> = addresses
                .iter()
                .map(|address| format!("\"nats://{address}\""))
                .collect();
            format!("{{name: {name}, urls: [{}]}}", urls.join(", "))
        })
        .collect();
    let mut clusters = Vec::new();
    for (region, name) in NAMES.iter().enumerate() {
        let own = region * NODES..(region + 1) * NODES;
        let nodes = own.clone().map(|node| {
            let place = ClusterMember {
                cluster: name,
                peers: &routes[own.clone()],
                own: node - own.start,
                extra_config: format!(
                    "gateway {{\n  name: {name}\n  listen: \"127.0.0.1:{}\"\n  advertise: \"{}\"\n  gateways: [{}]\n}}\n",
                    gateways[node],
                    advertised[node],
                    remotes.join(", ")
                ),
            };
            NatsNode::launch(binary, lab, false, Some(&place))
        });
        clusters.push(nodes.collect::<Result<Vec<_>>>()?);
    }
    let mut servers = Vec::new();
    for (nodes, name) in clusters.into_iter().zip(NAMES) {
        servers.push(NatsServer::from_nodes(nodes, Some(name)).await?);
    }
    let servers = servers.try_into().ok().context("expected two regions")?;
    Ok((gate, servers))
}
