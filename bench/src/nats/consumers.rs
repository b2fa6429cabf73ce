//! Consumer and key-value workloads for nats-server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::{self, consumer, kv};
use futures_util::StreamExt;
use tokio::task::JoinSet;

use crate::nats::{NatsServer, STREAM};

impl NatsServer {
    /// Consumes and acknowledges every message with several clients of one durable consumer. Returns the messages per
    /// second.
    pub async fn consume(&self, name: &str, clients: usize, messages: u64) -> Result<f64> {
        let stream = self.context(16).await?.get_stream(STREAM).await?;
        let config = consumer::pull::Config {
            durable_name: Some(name.to_owned()),
            ack_policy: consumer::AckPolicy::Explicit,
            max_ack_pending: 40_000,
            ..Default::default()
        };
        let mut created = stream.create_consumer(config).await?;
        let begin = Instant::now();
        let mut tasks = JoinSet::new();
        let done = Arc::new(AtomicU64::new(0));
        for _ in 0..clients {
            let client = self.client().await?;
            let stream = jetstream::new(client.clone()).get_stream(STREAM).await?;
            let consumer: consumer::PullConsumer =
                stream.get_consumer(name).await.map_err(|e| anyhow::anyhow!("{e}"))?;
            let done = done.clone();
            tasks.spawn(async move {
                let mut all = consumer.stream().max_messages_per_batch(10_000).messages().await?;
                while done.load(Ordering::Relaxed) < messages {
                    let next = tokio::time::timeout(Duration::from_millis(50), all.next()).await;
                    if let Ok(Some(message)) = next {
                        message?.ack().await.map_err(|e| anyhow::anyhow!("{e}"))?;
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                }
                client.flush().await?;
                anyhow::Ok(())
            });
        }
        while let Some(ended) = tasks.join_next().await {
            ended??;
        }
        while created.info().await?.num_ack_pending > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(messages as f64 / begin.elapsed().as_secs_f64())
    }

    /// Creates the stream and a durable pull consumer with explicit acks, both with a replica on every node. Returns
    /// the consumer's messages.
    pub async fn create_stream_with_consumer(&mut self, name: &str) -> Result<consumer::pull::Stream> {
        let stream = self.stream("s").await?;
        let config = consumer::pull::Config {
            durable_name: Some(name.to_owned()),
            ack_policy: consumer::AckPolicy::Explicit,
            max_ack_pending: 40_000,
            num_replicas: self.nodes(),
            ..Default::default()
        };
        let consumer = stream.create_consumer(config).await?;
        Ok(consumer.stream().max_messages_per_batch(10_000).messages().await?)
    }

    /// Reads `messages` messages of one subject from the beginning, and returns the messages per second.
    pub async fn read_subject(&self, subject: &str, messages: u64) -> Result<f64> {
        let stream = self.context(16).await?.get_stream(STREAM).await?;
        let config = consumer::pull::OrderedConfig {
            filter_subject: subject.to_owned(),
            ..Default::default()
        };
        let begin = Instant::now();
        let mut all = stream.create_consumer(config).await?.messages().await?;
        for _ in 0..messages {
            let message = all.next().await.context("the consumer ended early")??;
            ensure!(
                message.subject.as_str() == subject,
                "unexpected subject {}",
                message.subject
            );
        }
        Ok(messages as f64 / begin.elapsed().as_secs_f64())
    }

    /// Creates a bucket with a replica on every node and one value per key. Later clients connect to its leader.
    pub async fn create_bucket(&mut self, name: &str) -> Result<()> {
        // This waits until the cluster is ready.
        self.create_streams(0).await?;
        let config = kv::Config {
            bucket: name.to_owned(),
            num_replicas: self.nodes(),
            ..Default::default()
        };
        let store = self.context(16).await?.create_key_value(config).await?;
        if self.nodes() > 1 {
            self.connect_to_leader(store.stream).await?;
        }
        Ok(())
    }

    /// Opens a bucket on a new connection.
    pub async fn bucket(&self, name: &str) -> Result<kv::Store> {
        Ok(self.context(1_000).await?.get_key_value(name).await?)
    }
}
