//! Key-value throughput on three replicas, with many concurrent synchronous callers.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use mainstem::client::BucketSettings;
use tokio::task::JoinSet;

use crate::compare::{Measure, run_alternating};
use crate::lab::Lab;
use crate::load::Meter;
use crate::mainstem::Server;
use crate::nats::{NatsServer, unavailable_reason};
use crate::payload::Payloads;
use crate::report::{Baseline, Goal, Row, Rows};

const NODES: usize = 3;
const BUCKET: &str = "b";
const VALUE_BYTES: usize = 128;
const KEYS: u64 = 10_000;
const CONNECTIONS: usize = 4;
/// Concurrent calls per connection.
const CALLS: usize = 16;

/// Makes one call, given the connection index and an operation number.
type Call = Arc<dyn Fn(usize, u64) -> BoxFuture<'static, Result<()>> + Send + Sync>;

fn key(number: u64) -> String {
    format!("k.{}", number % KEYS)
}

/// Returns the calls per second.
async fn rate(lab: &Lab, call: Call) -> Result<f64> {
    let workers = CONNECTIONS * CALLS;
    let meter = Meter::new(workers);
    let mut tasks = JoinSet::new();
    for worker in 0..workers {
        let (call, meter) = (call.clone(), meter.clone());
        tasks.spawn(async move {
            // Each worker starts at a different key.
            let mut number = worker as u64 * KEYS / workers as u64;
            while !meter.stopped() {
                call(worker % CONNECTIONS, number).await?;
                meter.add(worker, 1);
                number += 1;
            }
            anyhow::Ok(())
        });
    }
    let (rate, _) = meter.measure(lab.warmup, lab.measure, || ()).await;
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(rate)
}

async fn mainstem_calls(server: &Server, puts: bool) -> Result<Call> {
    let mut buckets = Vec::new();
    for _ in 0..CONNECTIONS {
        buckets.push(server.client().await?.bucket(BUCKET));
    }
    let payloads = Payloads::new(VALUE_BYTES, 0);
    Ok(Arc::new(move |connection, number| {
        let (bucket, value) = (buckets[connection].clone(), payloads.nth(number % KEYS));
        Box::pin(async move {
            if puts {
                bucket.put(&key(number), value).await?;
                return Ok(());
            }
            let found = bucket.get(&key(number)).await?.and_then(|entry| entry.value);
            ensure!(found == Some(value), "wrong value for {}", key(number));
            Ok(())
        })
    }))
}

async fn nats_calls(nats: &NatsServer, puts: bool) -> Result<Call> {
    let mut stores = Vec::new();
    for _ in 0..CONNECTIONS {
        stores.push(nats.bucket(BUCKET).await?);
    }
    let payloads = Payloads::new(VALUE_BYTES, 0);
    Ok(Arc::new(move |connection, number| {
        let (store, value) = (stores[connection].clone(), payloads.nth(number % KEYS));
        Box::pin(async move {
            if puts {
                store.put(key(number), value).await?;
                return Ok(());
            }
            let found: Option<Bytes> = store.get(key(number)).await?;
            ensure!(found == Some(value), "wrong value for {}", key(number));
            Ok(())
        })
    }))
}

/// Puts every key once, so that each has a value to read.
async fn fill(call: Call) -> Result<()> {
    let mut tasks = JoinSet::new();
    for worker in 0..CONNECTIONS * CALLS {
        let call = call.clone();
        tasks.spawn(async move {
            for number in (worker as u64..KEYS).step_by(CONNECTIONS * CALLS) {
                call(worker % CONNECTIONS, number).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done?.context("filling the bucket")?;
    }
    Ok(())
}

pub async fn put_and_get(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let nats_missing = unavailable_reason(lab, false);
    let mut server = None;
    if lab.includes("mainstem") {
        let started = Server::cluster(lab, NODES, None).await?;
        let settings = BucketSettings {
            replicas: NODES as u32,
            ..BucketSettings::default()
        };
        started.client().await?.create_bucket(BUCKET, settings).await?;
        fill(mainstem_calls(&started, true).await?).await?;
        server = Some(started);
    }
    let mut nats = None;
    if lab.includes("nats-default") && nats_missing.is_none() {
        let mut started = NatsServer::start(lab, false, NODES).await?;
        started.create_bucket(BUCKET).await?;
        fill(nats_calls(&started, true).await?).await?;
        nats = Some(started);
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("keys", KEYS);
    rows.condition("value_bytes", format!("{VALUE_BYTES} (random)"));
    rows.condition(
        "clients",
        format!("{CONNECTIONS} connections, {CALLS} calls at a time on each"),
    );
    for (what, puts) in [("put", true), ("get", false)] {
        let mainstem_run = server.as_ref().map(|server| -> Measure<'_> {
            Box::new(move |_| Box::pin(async move { rate(lab, mainstem_calls(server, puts).await?).await }))
        });
        let nats_run = nats.as_ref().map(|nats| -> Measure<'_> {
            Box::new(move |_| Box::pin(async move { rate(lab, nats_calls(nats, puts).await?).await }))
        });
        let [own, its] = run_alternating(lab, &format!("{what}s/s"), mainstem_run, nats_run).await?;
        let against = Some(Baseline {
            name: "nats-default",
            rounds: &its,
        });
        let (bar, stretch) = (Goal::RatioAtLeast(2.0), Goal::RatioAtLeast(5.0));
        let row = format!("{name}/{what}");
        rows.push(&row, "calls/s", &own, against, Some(bar), Some(stretch));
        if let Some(why) = &nats_missing {
            rows.note(why.clone());
        }
    }
    Ok(rows.done())
}
