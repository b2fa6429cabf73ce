//! Two regions for NATS clients. The gateways of nats-server use the same delayed link as Mainstem's.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream;

use crate::compare::RunResult;
use crate::lab::Lab;
use crate::load::PublishLoad;
use crate::nats::{ClusterMember, NatsNode, NatsServer};
use crate::payload::Payloads;
use crate::process::free_ports;
use crate::regions::{Gate, NODES, Regions, delay_proxy, until};

const NAMES: [&str; 2] = ["eu", "us"];
const FORM_TIMEOUT: Duration = Duration::from_secs(90);

/// A stream in `eu`, with clients in `us`.
pub struct NatsRegions {
    eu: NatsServer,
    us: NatsServer,
    stream: stream::Stream,
    _gate: Gate,
}

impl NatsRegions {
    pub async fn of_nats_server(lab: &Lab) -> Result<Self> {
        let (gate, [eu, us]) = start(lab).await?;
        Self::with_stream(eu, us, gate).await
    }

    pub async fn of_mainstem(lab: &Lab) -> Result<Self> {
        let Regions { eu, us, gate } = Regions::sharing(lab).await?;
        Self::with_stream(NatsServer::from_mainstem(eu)?, NatsServer::from_mainstem(us)?, gate).await
    }

    async fn with_stream(mut eu: NatsServer, us: NatsServer, gate: Gate) -> Result<Self> {
        let stream = eu.stream("s").await?;
        let context = &us.context_within(super::FORM_ATTEMPT_TIMEOUT, 16).await?;
        until("the other region can publish", || async move {
            Ok(context.publish("s.0", "probe".into()).await?.await.is_ok())
        })
        .await?;
        Ok(Self {
            eu,
            us,
            stream,
            _gate: gate,
        })
    }

    /// Publishes from `us`, and checks that `eu` has stored each message once. Measures the rate with `window` messages
    /// in flight per publisher, or without a window the latency of sequential publishes.
    pub async fn publish(&self, load: &PublishLoad, window: Option<usize>) -> Result<RunResult> {
        let before = self.stream.get_info().await?.state.messages;
        let (result, sent) = match window {
            Some(window) => self.us.publish_pipelined(load, window, Some(&self.eu)).await?,
            None => self.us.publish_sequentially(load, Some(&self.eu)).await?,
        };
        let stored = self.stream.get_info().await?.state.messages - before;
        ensure!(stored == sent, "{stored} messages stored, {sent} acknowledged");
        Ok(result)
    }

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
                relays: &[],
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
